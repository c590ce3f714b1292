"""Simulated fine-tuning: a pretrained model, adapters, and peers with data of their own."""

import json
import random
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import AutoModelForCausalLM

from benchmarks.facts import turns, write_chats
from peer.averaging.pacing import UPLOAD_SHARE
from peer.errors import ConfigError
from peer.lm.models.packing import token_ids
from peer.node.absence import ABSENCE_TIMEOUT_S
from peer.replica.state import size_of
from peer.replica.step_throttling import MAX_LEAD, MAX_SLOWDOWN, min_step_s
from peer.simulation import results
from peer.simulation.config import Experiment, experiment
from peer.simulation.network_model import Change, Link, Links
from peer.simulation.runner import Simulation, load_corpora
from peer.system import runtime
from tests.lm.families import FAMILIES
from tests.simulation.simulate_command import TEXT, simulate
from tests.simulation.tiny_world import CPU, MakeSwarm, make_experiment, make_world, timed

MARKS = "@$^"
"""Each friend's answers consist of one of these characters, which occur nowhere else."""

FILES = [f"{at}.jsonl" for at in range(len(MARKS))]


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("fine-tuning")
    FAMILIES["gemma3_text"].save(folder / "base")
    (folder / "text.txt").write_text(TEXT)
    draw = random.Random(0)
    for name, mark in zip(FILES, MARKS, strict=True):
        write_chats(folder / name, (turns(f"{mark} {draw.random():.4f}", 8 * mark) for _ in range(30)))
    return folder


def make(folder: Path, **table: Any) -> Experiment:
    return experiment("test", 0, {"init": "base", "data": {"corpus": FILES}} | table, folder)


@pytest.mark.parametrize("lora", [None, 4])
def test_peers_start_from_the_pretrained_model_and_exchange_only_what_they_train(
    folder: Path, lora: int | None
) -> None:
    found = make(folder, lora=lora, peers=2, data={"corpus": "text.txt"})
    base = AutoModelForCausalLM.from_pretrained(folder / "base", dtype=torch.float32)
    with Simulation(found, load_corpora(found), CPU) as simulation:
        inputs = torch.arange(20)[None]
        for peer in simulation.world.peers:
            torch.testing.assert_close(peer.model(inputs).logits, base(inputs).logits)
    layers = [each for each in base.base_model.modules() if isinstance(each, torch.nn.Linear)]
    adapters = sum(4 * (lora or 0) * (each.in_features + each.out_features) for each in layers)
    assert simulation.world.model_bytes == (adapters or size_of(dict(base.named_parameters())))


@pytest.mark.slow
@pytest.mark.parametrize(("peers", "shares"), [(1, ["@$^"]), (2, ["@^", "$"]), (4, ["@", "$", "^", "@"])])
def test_sources_are_dealt_out_to_the_peers(folder: Path, peers: int, shares: list[str]) -> None:
    found = make(folder, lora=4, peers=peers)
    tokenizer = found.run.load_tokenizer()
    with Simulation(found, load_corpora(found), CPU) as simulation:
        for peer, share in zip(simulation.world.peers, shares, strict=True):
            batches = torch.cat([peer.read_batch() for _ in range(20)]).flatten().numpy()
            assert set(tokenizer.decode(token_ids(batches).tolist())) & set(MARKS) == set(share)


@pytest.mark.slow
@pytest.mark.parametrize("lora", [None, 4])
def test_friends_with_different_data_take_more_passes_than_one_machine(folder: Path, lora: int | None) -> None:
    def passes(peers: int) -> float:
        found = make(folder, lora=lora, peers=peers)
        return (found.run.tokens or 0) / sum(len(each.train) - 1 for each in load_corpora(found))

    assert passes(len(FILES)) == pytest.approx(len(FILES) ** 0.5 * passes(1), rel=0.15)


@pytest.mark.parametrize(
    ("table", "advice"),
    [
        ({"init": None, "lora": 4}, "add init"),
        ({"data": {}}, "add --data"),
        ({"rounds": 4, "epochs": 2}, "either rounds or epochs"),
        ({"non_iid": True, "lora": 4}, "remove it"),
    ],
)
def test_contradictory_settings_are_refused(folder: Path, table: dict[str, Any], advice: str) -> None:
    with pytest.raises(ConfigError, match=advice):
        make(folder, **table)


@pytest.mark.slow
def test_fast_peers_spend_the_budget_and_learn_every_friends_data(folder: Path) -> None:
    data = [word for name in FILES for word in ("--data", name)]
    # At this speed, the budget would be spent in a second, and the swarm would end on the first peer's model.
    (folder / "gpus.toml").write_text("step_s = 0.01\n[[peers]]\nup_mbit = 0.1\n")
    options = ("--init", "base", "--lora", "4", "--peers", "3", "--epochs", "2", "--links", "gpus.toml")
    done = simulate(folder, *options, *data, "--out", "friends", "--json")
    assert done.exit_code == 0
    result = results.read(folder / "friends" / results.FILE)
    assert json.loads(done.stdout)["tokens"] == pytest.approx(result.settings["run"]["tokens"], rel=0.15)
    before, after = result.points[0].heldout_sources, result.points[-1].heldout_sources
    assert [last < first - 0.1 for first, last in zip(before, after, strict=True)] == [True] * len(FILES)


# ---------------------------------------------------------------- the settings for different data


def test_with_equal_weights_a_slow_peer_still_takes_larger_steps(make_swarm: MakeSwarm) -> None:
    found = timed(make_experiment("peerloom", 2, peers=2), 4, 8.0)
    run = replace(found.run, exchange=replace(found.run.exchange, equal_weights=True))
    run = replace(run, outer=replace(run.outer, max_lr_scale=8))
    swarm = make_swarm(make_world(replace(found, run=run), Links((Link(step_s=0.5), Link(step_s=2)))))
    swarm.simulate_round(2)
    fast, slow = (each.replica.outer for each in swarm.peers)
    assert (fast.lr_scale / fast.swarm_lr_scale, slow.lr_scale / slow.swarm_lr_scale) == pytest.approx((1, 2))


STEP_S, SWEEP_S, ROUND_S = 0.25, 4.0, 10.0


def steps_per_round(
    make_swarm: MakeSwarm, max_steps: float | None, sweep_s: float, speed: float = 1.0, leave_s: float = 1e9
) -> list[int]:
    """Return the steps of a peer in its third to sixth round. Its partner has the given relative speed."""
    # This model is so small that one exchange holds nearly all of it, and its sides use their uplinks in turns.
    sweeps = 2 * UPLOAD_SHARE * 9 * ROUND_S / sweep_s
    found = timed(make_experiment("peerloom", 4, "modulo", peers=2, sweeps=sweeps), 9, ROUND_S)
    run = replace(found.run, exchange=replace(found.run.exchange, non_iid=True, max_steps_per_sweep=max_steps))
    found = replace(found, run=run, links={"step_s": STEP_S, "peers": [{}, {"speed": speed}]})
    swarm = make_swarm(make_world(found, found.load_links(), (Change(leave_s, 1, False),)))
    steps: list[int] = []
    swarm.peers[0].event_hooks.append(lambda each: steps.append(each["steps"]) if each["event"] == "round" else None)
    swarm.simulate_round(6)
    return steps[2:6]


@pytest.mark.parametrize(
    ("max_steps", "sweep_s", "speed", "step_s"),
    [
        pytest.param(2, SWEEP_S, 1, SWEEP_S / 2, id="thin connection"),
        pytest.param(None, SWEEP_S, 1 / 4, STEP_S, id="not throttled", marks=pytest.mark.slow),
        pytest.param(100, SWEEP_S, 1, STEP_S, id="enough sweeps", marks=pytest.mark.slow),
        pytest.param(1, 100 * ROUND_S, 1, ROUND_S, id="at most a round", marks=pytest.mark.slow),
        pytest.param(100, SWEEP_S, 1 / 4, 4 * STEP_S / MAX_LEAD, id="slow partner", marks=pytest.mark.slow),
        pytest.param(100, SWEEP_S, 1 / 20, MAX_SLOWDOWN * STEP_S, id="far slower partner", marks=pytest.mark.slow),
    ],
)
def test_a_throttled_peer_idles_for_its_exchanges_and_for_a_slow_partner(
    make_swarm: MakeSwarm, max_steps: float | None, sweep_s: float, speed: float, step_s: float
) -> None:
    assert steps_per_round(make_swarm, max_steps, sweep_s, speed) == pytest.approx([ROUND_S / step_s] * 4, abs=1)


@pytest.mark.slow
def test_a_peer_stops_idling_when_its_slow_partner_leaves(make_swarm: MakeSwarm) -> None:
    steps = steps_per_round(make_swarm, 8, SWEEP_S, speed=1 / 8, leave_s=3.5 * ROUND_S)
    assert (steps[0], steps[-1]) == pytest.approx((MAX_LEAD * ROUND_S / (8 * STEP_S), ROUND_S / STEP_S), abs=1)


@pytest.mark.parametrize("return_s", [100.0, pytest.param(1e6, marks=pytest.mark.slow)])
def test_peers_wait_for_an_absent_friend_but_not_forever(make_swarm: MakeSwarm, return_s: float) -> None:
    found = timed(make_experiment("peerloom", 1, peers=2), 9, 4.0)
    exchange = replace(found.run.exchange, non_iid=True, max_steps_per_sweep=100)
    changes = (Change(10.0, 1, False), Change(return_s, 1, True))
    swarm = make_swarm(make_world(replace(found, run=replace(found.run, exchange=exchange)), None, changes))
    swarm.simulate_round(6)
    waited_s = min(return_s - 10, ABSENCE_TIMEOUT_S)
    assert swarm.world.now_s == pytest.approx(7 * 4.0 + waited_s, abs=15)


@pytest.mark.slow
def test_a_simulation_ends_if_the_rest_of_the_budget_belongs_to_a_peer_that_never_returns(
    make_swarm: MakeSwarm,
) -> None:
    found = timed(make_experiment("peerloom", 4, peers=2), 1000, 4.0)
    exchange = replace(found.run.exchange, non_iid=True, max_steps_per_sweep=100)
    run = replace(found.run, exchange=exchange, tokens=100 * found.run.tokens_per_step)
    swarm = make_swarm(make_world(replace(found, run=run), None, (Change(10.0, 1, False),)))
    swarm.finish()
    assert swarm.peers[0].replica.state.step == pytest.approx(50, abs=2)


@pytest.mark.slow
def test_sequences_grow_for_a_friend_with_longer_conversations(folder: Path) -> None:
    write_chats(folder / "long.jsonl", (turns(f"{at} " + 60 * "long ", "yes") for at in range(30)))
    found, short = (
        make(folder, lora=4, peers=2, data={"corpus": [FILES[0], each]}) for each in ("long.jsonl", FILES[1])
    )
    assert not any(each.rows.problems for each in load_corpora(found))
    assert len({(each.run.tokens or 0) // each.run.tokens_per_step for each in (found, short)}) == 1


def test_a_peer_on_a_thin_connection_takes_its_first_step_at_once(make_swarm: MakeSwarm) -> None:
    found = timed(make_experiment("peerloom", 4, "modulo", peers=3, sweeps=1), 9, ROUND_S)
    exchange = replace(found.run.exchange, equal_weights=True, max_steps_per_sweep=1)
    found = replace(found, run=replace(found.run, exchange=exchange))
    swarm = make_swarm(make_world(found, found.load_links()))
    began_s: list[float] = []
    for peer in swarm.peers:
        peer.start_hooks.append(lambda: began_s.append(runtime.monotonic()))
    swarm.simulate_round(0)
    assert len(began_s) == 3 and max(began_s) < ROUND_S / 2


def test_peers_that_follow_each_other_speed_up_once_the_slowest_has_left() -> None:
    step_s = min_step_s(100, busy_s=1.0, sweep_s=1.0, slowest_step_s=1e9)
    for _ in range(8):
        step_s = min_step_s(100, busy_s=1.0, sweep_s=1.0, slowest_step_s=step_s)
    assert step_s <= 1.0  # The steps take that long anyway, so the peers no longer idle.
