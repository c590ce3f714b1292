"""A run's length depends on its options and data, not on the number or speed of its peers."""

import asyncio
import math
import shlex
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch
from click.testing import CliRunner

from peer.cli import run as run_commands
from peer.errors import ConfigError
from peer.lm.daemon.plan import ProgressReporter
from peer.lm.manifest import Manifest
from peer.membership.member_list import MemberList
from peer.net.memory_network import MemoryNetwork
from peer.net.records.member import Claims
from peer.net.records.summary import StateSummary
from peer.progress.stage import Stage
from peer.replica.outer_rule import MAX_SPEED_RATIO, PeerSpeed, SwarmSpeeds
from peer.run.amendment import Amendment
from peer.run.organizer import with_finish, with_rounds, with_tokens
from peer.run.schedule import ScheduleConfig
from tests.lm.join_command import start
from tests.support.false_claims import counter_of
from tests.support.manual_replica import ManualReplica
from tests.support.memory_swarm import CORPUS, MemorySwarm, tiny_run

TRAINING_BYTES = 0.95 * 20_000


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("small.txt").write_text("x = x + 1\n" * 2000)


@pytest.mark.parametrize(
    ("options", "key", "tokens", "seconds"),
    [
        ("", "", 4 * TRAINING_BYTES, None),
        ("--epochs 10", "epochs = 10", 10 * TRAINING_BYTES, None),
        ("--tokens 2.5B", 'tokens = "2.5B"', 2.5e9, None),
        ("--duration 1h30m", 'duration = "90min"', None, 5400),
        ("--duration 60s --tokens 1e6", 'duration = "1m"\ntokens = 1_000_000', 1e6, 60),
    ],
)
def test_options_and_manifests_give_the_same_length(
    options: str, key: str, tokens: int | None, seconds: int | None
) -> None:
    Path("a.toml").write_text(f'model = "gpt-nano"\n{key}\n[data]\ncorpus = "small.txt"')
    command = f"--model gpt-nano --data small.txt {options}"
    CliRunner().invoke(run_commands.new, shlex.split(f"b.toml --home cat {command}"), catch_exceptions=False)
    for name, arguments in (("ann", command), ("ben", "--run a.toml"), ("cat", "--run b.toml")):
        run = start(name, arguments)[1]
        assert run.tokens == (tokens and pytest.approx(tokens, rel=0.01))
        assert (run.round_seconds and run.rounds * run.round_seconds) == seconds
        assert {start(name, each)[1].run_id for each in (arguments, options, "")} == {run.run_id}
        with pytest.raises(ConfigError, match="--tokens"):
            start(name, "--tokens 7M")


@pytest.mark.parametrize("epochs", [0.001, 1, 3.3])
def test_epochs_are_rounded_to_whole_steps(epochs: float) -> None:
    run = start("ann", f"--model gpt-nano --data small.txt --epochs {epochs}")[1]
    assert run.tokens and run.tokens % run.tokens_per_step == 0
    assert run.tokens == pytest.approx(epochs * TRAINING_BYTES, abs=run.tokens_per_step)


@pytest.mark.parametrize("steps", [0, 1])
def test_a_round_without_steps_is_not_reported_as_done(steps: int) -> None:
    """A step that is longer than a round is still running when the round's time is up."""
    progress = Mock(round=1, rounds=4, fraction=1.0, steps=steps, step_s=120.0, round_s=120.0, work=0, budget=None)
    progress.configure_mock(left_s=240.0)
    line = ProgressReporter(Mock(), tiny_run(), Mock(), Mock(progress=progress, param_groups=[])).describe_progress()
    assert ("100% done" in line) == bool(steps) and "the run ends in 4 min" in line


def test_explicit_rounds_have_no_budget() -> None:
    Path("a.toml").write_text('model = "gpt-125m"\nrounds = 5000')
    assert start("ann", "--run a.toml --data small.txt")[1].tokens is None


@pytest.mark.parametrize(("step_s", "peers"), [(0.05, 1), (0.05, 20), (100.0, 1), (100.0, 20)])
def test_the_budget_is_spent_and_the_decay_complete_at_any_speed(step_s: float, peers: int) -> None:
    run = tiny_run(inner_steps=None, round_seconds=120.0).with_length(50 * 128 * peers, None, None)
    replica, rates = ManualReplica(run, {"w": torch.zeros(1)}), []
    clock = replica.clock
    while clock.stage < Stage.ENDED:
        replica.now_s += step_s
        replica.count_exchange(counter_of((peers - 1) * 128 * replica.state.step), [0], 1)
        replica.step(work=128)
        if clock.round_is_over:
            replica.end_round()
            rates.append(replica.lr_factor)
    assert 50 <= replica.state.step <= 52 and clock.expected_rounds == clock.round > 15
    assert max(rates) > 0.9 and rates[-1] == pytest.approx(run.schedule.floor)


@pytest.mark.parametrize("steps", [1, 2.2, 30])
@pytest.mark.parametrize("limit", ["tokens", "duration", "rounds"])
def test_every_step_trains_even_the_first_and_the_last(limit: str, steps: float) -> None:
    schedule = ScheduleConfig("wsd", warmup_rounds=0.1, decay_rounds=0.7, floor=0.0)
    run = tiny_run(rounds=1, inner_steps=None, round_seconds=10.0 * steps, schedule=schedule)
    if limit == "tokens":
        run = run.with_length(int(128 * steps), None, None)
    elif limit == "rounds":
        run = replace(run, inner_steps=math.ceil(steps), round_seconds=None)
    replica, rates = ManualReplica(run, {"w": torch.zeros(1)}), []
    replica.optimizer.register_step_pre_hook(lambda it, *_: rates.append(it.param_groups[0]["lr"] / it.defaults["lr"]))
    while replica.clock.stage < Stage.ENDED:
        replica.now_s += 10.0
        replica.step(work=128)
        if replica.clock.round_is_over:
            replica.end_round()
    assert len(rates) == math.ceil(steps) and min(rates) > 0.5 / 30


def test_peers_agree_on_the_step_size_of_a_swarm_whatever_their_own_speed() -> None:
    speeds = [PeerSpeed(each) for each in (1000, 50, *[1] * 9)]
    growths = [SwarmSpeeds.of(own, speeds[:at] + speeds[at + 1 :], 10).growth for at, own in enumerate(speeds)]
    assert growths == pytest.approx([growths[0]] * 11)


def test_the_false_speed_of_a_minority_at_most_doubles_the_learning_rate() -> None:
    claims = [PeerSpeed(100)] * 5 + [PeerSpeed(1e12)] * 2
    assert math.sqrt(SwarmSpeeds.of(PeerSpeed(100), claims, 7, max_ratio=MAX_SPEED_RATIO).slowdown) == 2


def test_a_short_duration_keeps_a_warm_up() -> None:
    run = Manifest.preset("gpt-125m").with_length(None, None, 600)
    assert run.schedule.warmup_rounds / run.rounds == pytest.approx(0.1)


def test_a_run_with_a_budget_can_be_extended_and_finished_early() -> None:
    run = tiny_run(rounds=100, schedule=ScheduleConfig("wsd", 1, 20, 0)).with_length(10**6, None, None)
    assert run.has_ended(Amendment(), 50, 10**6)
    for longer in (with_tokens(Amendment(), 10**6, 2 * 10**6), with_rounds(Amendment(), run, 50, 100)):
        assert [run.has_ended(longer, at, at * 20_000) for at in (99, 100)] == [False, True]
        assert [run.lr_factor(longer, at, at * 20_000) for at in (50, 90, 100)] == pytest.approx([1, 0.5, 0])
    early = with_finish(Amendment(), run, 10, 4, 200_000)
    assert [run.lr_factor(early, at, at * 20_000) for at in (9, 10, 12, 14)] == pytest.approx([1, 1, 0.5, 0])
    assert run.has_ended(early, 14, 0)


@pytest.mark.slow
@pytest.mark.virtual
async def test_peer_resumes_its_token_count_and_ignores_false_claims(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, tiny_run().with_length(40 * 128, None, None))
    swarm.step_s["ann"] = 0.5  # The run ends before the liar's record expires.
    await swarm.join("ann", rounds=5)
    network = MemoryNetwork(swarm.hub, "liar")
    await network.start(lambda _: asyncio.sleep(0))
    await MemberList(network, swarm.run).publish(5, 0, Claims(tokens_per_s=0, state=StateSummary(tokens=10**15)))
    for _ in range(2):  # the second start finds the run finished
        assert (await swarm.join("ann")).reason == "finished"
    await network.close()
    rounds = swarm.events("ann", "round")
    assert rounds[-1]["peers"] == 1 and sum(each["steps"] for each in rounds) == 40
    assert rounds[-1]["epoch"] == pytest.approx(40 * 128 / (0.95 * CORPUS.stat().st_size), rel=0.02)


@pytest.mark.virtual
@pytest.mark.slow
async def test_every_peer_including_a_late_joiner_counts_all_tokens(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, tiny_run(inner_steps=None, round_seconds=8.0).with_length(10**8, None, None))
    await swarm.join_and_exchange("ann", "ben")
    await swarm.train(6, "ann", "ben")
    swarm.join("cat")
    await swarm.train(6, "cat")
    await swarm.stop()
    states = [swarm.node(name).replica.state for name in swarm.peers]
    total = sum(state.step for state in states) * swarm.run.tokens_per_step
    assert [state.tokens for state in states] == pytest.approx([total] * 3, rel=0.4)
