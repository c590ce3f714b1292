"""However a script pauses or ends its loop, the run ends on one model, or the peers say that it did not."""

import asyncio
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.testing import assert_close

import peer
from peer.net.memory_network import MemoryHub, MemoryNetwork
from peer.replica.checkpoints import checkpoint, checkpoint_list
from peer.statesync.blocks import BlockLayout
from peer.statesync.download import Download
from peer.statesync.state_file import StateFile
from peer.swarm import EXIT_TIMEOUT_S
from peer.system import runtime
from tests.support.memory_swarm import MemorySwarm
from tests.support.messages import collect_messages
from tests.support.process_swarm import DEADLINE_S
from tests.support.script import Script, flatten
from tests.support.small_cnn import batch_loss, small_cnn

pytestmark = pytest.mark.virtual

RUN = peer.Run("ending", rounds=16, round_seconds=5, exchange=peer.ExchangeConfig(per_round=4))
NON_IID = replace(RUN, exchange=replace(RUN.exchange, non_iid=True))


def start(folder: Path, names: str, run: peer.Run = RUN, **settings: Any) -> tuple[MemorySwarm, list[Script]]:
    swarm = MemorySwarm(folder, run)
    return swarm, [Script(swarm, name, **settings) for name in names.split()]


async def results(*scripts: Script) -> list[bool]:
    return list(await asyncio.gather(*(each.result for each in scripts)))


def distance(one: Script, other: Script, initial: nn.Module | None = None) -> float:
    """Return the distance between two models, relative to the distance trained."""
    return float((one.weights - other.weights).norm() / (one.weights - flatten(initial or small_cnn())).norm())


async def assert_one_model(*scripts: Script) -> None:
    assert all(await results(*scripts))
    assert all(distance(scripts[0], other) < 0.05 for other in scripts[1:])


def ignore_deltas(script: Script) -> None:
    assert script.swarm.node.components is not None
    script.swarm.node.components.replica.add_delta = lambda delta, factor: None  # type: ignore[method-assign]


# ---------------------------------------------------------------- pauses


@pytest.mark.parametrize(
    ("steps", "until_round"),
    [pytest.param(0, 9, marks=pytest.mark.slow), (0, 16), pytest.param(20, 11, marks=pytest.mark.slow), (20, 16)],
)
@pytest.mark.slow
async def test_a_script_that_stalls_ends_on_the_model_of_the_swarm(
    tmp_path: Path, steps: int, until_round: int
) -> None:
    messages = collect_messages()
    swarm, (ann, ben) = start(tmp_path, "ann ben")
    ben.may_step = lambda: ben.steps < steps or ann.round >= until_round
    await assert_one_model(ann, ben)
    assert not [each for each in messages if "too slow" in each]
    await assert_one_model(Script(swarm, "ann"), ben)  # after a restart


@pytest.mark.slow
async def test_a_script_that_stalls_until_the_others_are_gone_has_downloaded_their_model(tmp_path: Path) -> None:
    _, (ann, ben) = start(tmp_path, "ann ben")
    ben.may_step = ann.result.done
    assert await results(ann, ben) == [False, True]  # Ann cannot know what Ben is going to do.
    assert_close(ben.weights, ann.weights)


@pytest.mark.slow
async def test_peers_that_miss_each_other_and_the_public_node_say_so_until_they_meet_again(tmp_path: Path) -> None:
    run = replace(RUN, rounds=5)  # Ben is never far enough behind to download a model.
    swarm, (ann, ben) = start(tmp_path, "ann ben", run)
    await ben.reach(2)
    swarm.hub.public_node = "a node that is down"
    ben.process.suspend()
    assert not await ann.result
    ben.process.resume()
    assert not await ben.result
    assert not await Script(swarm, "ben").result
    await assert_one_model(Script(swarm, "ann"), Script(swarm, "ben"))


@pytest.mark.slow
@pytest.mark.parametrize("stopped_round", [2, 5])
async def test_a_peer_that_has_missed_the_end_gets_the_model_once_it_is_served(
    tmp_path: Path, stopped_round: int
) -> None:
    run = replace(RUN, rounds=5)
    swarm, (ann, ben) = start(tmp_path, "ann ben", run)
    await ben.reach(stopped_round)
    ben.swarm.stop()
    assert await results(ann, ben) == [True, False]
    ann, ben = (Script(swarm, name, serve=True) for name in ("ann", "ben"))
    await ann.until(lambda: ann.phase == ben.phase == "serving")
    ann.swarm.stop()
    ben.swarm.stop()
    await assert_one_model(ann, ben)


@pytest.mark.slow
@pytest.mark.parametrize("run", [RUN, NON_IID], ids=["iid", "non-iid"])
@pytest.mark.parametrize("paused_round", [3, 14])
async def test_a_peer_that_is_paused_over_the_end_takes_the_served_model(
    tmp_path: Path, run: peer.Run, paused_round: int
) -> None:
    swarm, (ann, ben) = start(tmp_path, "ann ben", run, serve=True)
    cat = Script(swarm, "cat")
    for script in (ann, ben, cat):
        script.options["eval_fn"] = lambda script=script: batch_loss(script.model, script.seed if run is NON_IID else 0)
    await cat.reach(paused_round)
    cat.home.pause()
    await ann.until(lambda: ann.phase == ben.phase == "serving")
    cat.home.resume()
    await cat.result
    ann.swarm.stop()
    ben.swarm.stop()
    await assert_one_model(ann, ben, cat)


async def test_a_pause_is_a_goodbye(tmp_path: Path) -> None:
    messages = collect_messages()
    swarm, (ann, ben) = start(tmp_path, "ann ben", replace(RUN, rounds=4))
    swarm.hub.public_node = "a node that is down"
    await ben.reach(2)
    ben.home.pause()
    assert await ann.result
    assert any("absent: 1 peer (ben)" in each for each in messages)
    await ben.stop()


# ---------------------------------------------------------------- peers that come and go


@pytest.mark.slow
async def test_a_late_joiner_is_not_given_the_snapshot_of_an_earlier_export(tmp_path: Path) -> None:
    """The model is large enough for its snapshot to be kept until the run ends."""
    run = replace(RUN, rounds=8, round_seconds=1.0)
    swarm, (ann, ben) = start(tmp_path, "ann ben", run)
    ben.may_step = lambda: ann.phase != "finishing" or cat.result.done()  # Ann keeps waiting for Ben.

    def add_frozen_tensor(script: Script) -> None:
        script.model.register_parameter("table", nn.Parameter(torch.zeros(4_000_000), requires_grad=False))

    add_frozen_tensor(ann)
    add_frozen_tensor(ben)
    await ann.reach(1)
    components = ann.swarm.node.components
    assert components is not None
    await (exporter := MemoryNetwork(swarm.hub, "exporter")).start(lambda stream: asyncio.sleep(0))
    file = StateFile(tmp_path / "export", BlockLayout.of(components.replica.state, is_exact=True))
    await Download(exporter, run, file, lambda donor, size: None).fetch_from(swarm.hub.records[run.run_id, "ann"])
    await ann.until(lambda: ann.phase == "finishing")
    await ben.crash()
    assert components.state_server.snapshot is not None
    cat = Script(swarm, "cat")
    add_frozen_tensor(cat)
    await cat.until(lambda: cat.events("state-decision"))
    assert_close(cat.weights, ann.weights)
    await results(ann, cat)


async def test_a_peer_whose_partner_has_said_goodbye_ends_with_the_model_of_the_run(tmp_path: Path) -> None:
    swarm, (ann, ben) = start(tmp_path, "ann ben")
    await ben.reach(5)
    assert not await ben.stop()
    assert await ann.result
    assert (ann.verdict, ben.verdict) == ("one-model", "unfinished")
    assert await Script(swarm, "ann").result


@pytest.mark.slow
async def test_goodbyes_still_count_after_a_restart(tmp_path: Path) -> None:
    swarm, (ann, ben, *others) = start(tmp_path, "ann ben cat dan eve fay", replace(RUN, rounds=8))
    swarm.hub.public_node = "a node that is down"
    await ann.reach(2)
    await asyncio.gather(*(each.stop() for each in others))
    await ann.reach(5)
    await asyncio.gather(ann.stop(), ben.stop())
    await asyncio.sleep(1000)
    await assert_one_model(Script(swarm, "ann"), Script(swarm, "ben"))


@pytest.mark.slow
@pytest.mark.parametrize("public_node", [None, "ann"])
@pytest.mark.parametrize("round", [2, 4])
async def test_those_who_stay_succeed_if_most_peers_vanish(tmp_path: Path, round: int, public_node: str | None) -> None:
    messages = collect_messages()
    swarm, (ann, ben, *others) = start(tmp_path, "ann ben cat dan eve", replace(RUN, rounds=4))
    swarm.hub.public_node = public_node
    await ann.reach(round)
    await asyncio.gather(*(each.crash() for each in others))
    await assert_one_model(ann, ben)
    assert sum("absent: 3 peers (cat, dan, eve)" in each for each in messages) == 2


@pytest.mark.slow
@pytest.mark.parametrize(
    "cut_off",
    ["dan", "cat dan", "ben cat dan"],
)
async def test_only_the_side_of_the_public_node_succeeds_in_a_partition(tmp_path: Path, cut_off: str) -> None:
    swarm, scripts = start(tmp_path, "ann ben cat dan", replace(RUN, rounds=6))
    await scripts[0].reach(3)
    swarm.hub.partition(cut_off.split())
    assert await results(*scripts) == [each.name not in cut_off for each in scripts]
    assert scripts[-1].verdict == "unconfirmed"


@pytest.mark.slow
async def test_loops_of_different_lengths_and_memory_formats_end_on_one_model(tmp_path: Path) -> None:
    run = replace(RUN, rounds=10_000)
    _, (ann, ben) = start(tmp_path, "ann ben", run)
    ben.model.to(memory_format=torch.channels_last)
    ben.max_steps = 15
    await ann.reach(3 + 4 * run.exchange.max_lag)
    assert not ben.result.done()
    ann.max_steps = 0
    await assert_one_model(ann, ben)
    assert not ben.events("state-decision")  # Ben has followed by averaging.


# ---------------------------------------------------------------- what counts as one model


async def test_models_with_different_frozen_parameters_are_not_one_model(tmp_path: Path) -> None:
    messages = collect_messages()
    _, (ann, ben) = start(tmp_path, "ann ben", replace(RUN, rounds=4))
    ann.options = ben.options = {"share_frozen": False}  # A shared one that changes is refused during training.
    await ben.reach(1)
    ben.model.get_parameter("4.bias").add_(0.05)
    assert await results(ann, ben) == [False, False]
    assert sum("frozen parameters" in each for each in messages) == 2


@pytest.mark.slow
async def test_fine_tunes_that_stay_apart_are_not_one_model_however_little_they_have_moved(tmp_path: Path) -> None:
    _, scripts = start(tmp_path, "ann ben cat", replace(RUN, rounds=4))
    for script in scripts:
        script.model[1].eval()  # type: ignore[index]
        script.lr = 1e-4
    await scripts[0].until(lambda: all(each.events("start") for each in scripts))
    for script in scripts:
        ignore_deltas(script)
    assert not any(await results(*scripts))
    assert (scripts[0].weights - scripts[1].weights).norm() < 0.01 * scripts[0].weights.norm()


@pytest.mark.slow
async def test_models_that_start_from_zero_exchange_before_their_first_step(tmp_path: Path) -> None:
    _, (ann, ben) = start(tmp_path, "ann ben", replace(RUN, rounds=3, round_seconds=30, exchange=peer.ExchangeConfig()))
    for script in (ann, ben):
        script.model = nn.Linear(8, 8)
        script.loss_of = lambda model, step: (model(x := torch.randn(4, 8)) - x).square().mean()
        for weight in script.model.parameters():
            nn.init.zeros_(weight)
    ann.polls = ben.polls = True
    ann.may_step = lambda: runtime.monotonic() > 15
    ben.may_step = lambda: runtime.monotonic() > 8
    assert all(await results(ann, ben))
    assert not [each for script in (ann, ben) for each in script.events("skip") if each["outcome"] == "failed"]


@pytest.mark.slow
async def test_a_model_that_a_partner_ruins_in_the_final_averaging_is_no_success_and_a_good_one_is_kept(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peer.averaging.gate.MIN_FAR_DIVERGENCE", 10.0)  # as for a change that is too small to refuse
    # Eve's pause would otherwise make her so light that her deltas have no effect.
    _, (ann, eve) = start(tmp_path, "ann eve", replace(RUN, exchange=replace(RUN.exchange, equal_weights=True)))
    ann.options["eval_fn"] = lambda: batch_loss(ann.model, 0)
    eve.may_step = lambda: ann.round < RUN.rounds - 1 or ann.phase == "finishing"
    await ann.until(lambda: ann.phase == "finishing")
    ignore_deltas(eve)
    eve.model.get_parameter("4.weight").detach().neg_()
    await results(ann, eve)
    assert ann.verdict == "degraded"
    best = checkpoint_list.select(ann.home.path, "best").validation
    assert best is not None and best.loss < 0.5  # Guessing has a loss of 0.69.


# ---------------------------------------------------------------- the end of a script


async def test_a_script_that_exits_without_finishing_does_not_wait_for_the_run(tmp_path: Path) -> None:
    swarm, (ann,) = start(tmp_path, "ann", replace(RUN, rounds=1000))

    def train_and_exit() -> float:
        model = small_cnn()
        ben = peer.Swarm(swarm.run, tmp_path / "ben", organize=False, network=MemoryNetwork(swarm.hub, "ben"))
        opt = peer.Optimizer(ben, model, torch.optim.SGD(model.parameters()))
        for _ in range(10):
            runtime.sleep(1)
            opt.step()
        began_s = runtime.monotonic()
        ben._leave_at_exit()
        assert ben.end is not None and ben.end.verdict == "unfinished"
        return runtime.monotonic() - began_s

    await ann.reach(1)
    assert await runtime.run_in_thread("ben", train_and_exit) <= EXIT_TIMEOUT_S + 2
    await ann.stop()


def test_steps_after_the_end_of_the_run_do_not_change_the_model(tmp_path: Path) -> None:
    run = peer.Run("short", rounds=2, inner_steps=2)
    model = small_cnn()
    swarm = peer.Swarm(run, tmp_path, network=MemoryNetwork(MemoryHub(), "ann"))
    opt = peer.Optimizer(swarm, model, torch.optim.SGD(model.get_submodule("0").parameters(), lr=0.1))
    second = torch.optim.SGD(model.get_submodule("4").parameters(), lr=0.1)
    for step in range(10):
        model.zero_grad()
        torch.autograd.backward(batch_loss(model, step))
        second.step()
        opt.step()
    assert opt.finish()
    loaded = checkpoint.load(tmp_path, swarm.run.run_id)
    assert loaded and loaded.state.step == 4
    assert_close({name: model.state_dict()[name] for name in loaded.state.weights}, loaded.state.weights)


FLAT_SCRIPT = """
import sys, torch, peer
from peer.net.memory_network import MemoryHub, MemoryNetwork
swarm = peer.Swarm(peer.Run("flat", rounds=9, inner_steps=9), sys.argv[1], network=MemoryNetwork(MemoryHub(), "ann"))
model = torch.nn.Linear(2, 2)
opt = peer.Optimizer(swarm, model, torch.optim.SGD(model.parameters()))
for x in torch.utils.data.DataLoader(torch.ones(3, 2), num_workers=1):
    model(x).sum().backward()
    opt.step()
"""


@pytest.mark.slow
@pytest.mark.parametrize(("ending", "status"), [("", 0), ("1 / 0", 1), ("sys.exit(3)", 3)])
def test_a_flat_script_saves_its_progress_when_it_exits(tmp_path: Path, ending: str, status: int) -> None:
    command = [sys.executable, "-c", FLAT_SCRIPT + ending, str(tmp_path)]
    root = Path(__file__).parents[2]
    # A forked program would skip the teardown of the interpreter.
    done = subprocess.run(command, cwd=root, capture_output=True, text=True, timeout=DEADLINE_S)
    assert (done.returncode, done.stderr.count("Traceback")) == (status, status == 1), done.stderr
    assert checkpoint_list.select(tmp_path, "latest").step == 3


def test_a_failed_constructor_releases_the_home(tmp_path: Path) -> None:
    def train(model: nn.Module) -> None:
        swarm = peer.Swarm(replace(RUN, rounds=999), tmp_path, network=MemoryNetwork(MemoryHub(), "ann"))
        opt = peer.Optimizer(swarm, model, torch.optim.SGD(model.parameters()))
        opt.step()
        opt.finish()

    train(nn.Linear(2, 2))
    with pytest.raises(peer.PeerError, match="another model"):
        train(nn.Linear(3, 3))
    train(nn.Linear(2, 2))
