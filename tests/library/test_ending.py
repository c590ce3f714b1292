"""However a script pauses or ends its loop, the run ends on one model, or every peer says that it did not."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.testing import assert_close

import peer
from peer.simulation.memory_network import MemoryHub, MemoryNetwork
from peer.storage import checkpoint
from peer.swarm import final_averaging
from peer.swarm.verdict import Evidence, judge
from peer.system.runtime import run_in_thread
from tests.support.memory_swarm import DEADLINE_S
from tests.support.messages import collect_messages
from tests.support.small_cnn import batch_loss, small_cnn

RUN = peer.Run("ending", rounds=16, round_seconds=0.5)


class Script:
    """A training script in a thread of its own. It stops before each step for as long as `may_step` returns False."""

    def __init__(self, hub: MemoryHub, home: Path, run: peer.Run, steps: int = 10**9, **options: Any) -> None:
        self.records = list[Any]()
        self.seed = sum(home.name.encode())
        self.model = small_cnn(self.seed).to(memory_format=options.get("memory_format", torch.contiguous_format))  # type: ignore[call-overload]
        self.may_step: Callable[[], bool] = options.get("may_step", lambda: True)
        self.steps = steps
        self.taken = 0
        self._cancelled = threading.Event()
        network = MemoryNetwork(hub, home.name)
        self.swarm = peer.Swarm(run, home, organize=False, network=network, on_event=self.records.append)
        self.result = asyncio.create_task(self._run())

    async def _run(self) -> bool:
        async with asyncio.timeout(DEADLINE_S), self.swarm:
            try:
                return await run_in_thread("training", self._train)
            finally:
                self._cancelled.set()

    def _train(self) -> bool:
        opt = peer.Optimizer(self.swarm, self.model, torch.optim.AdamW(self.model.parameters(), lr=0.003))
        while self.taken < self.steps and not opt.finished:
            if not self._cancelled.wait(0.01) and self.may_step():
                torch.autograd.backward(batch_loss(self.model, 10**6 * self.seed + self.taken))
                opt.step()
                opt.zero_grad()
                self.taken += 1
        return opt.finish()

    @property
    def round(self) -> int:
        return int(max((each["round"] for each in self.records[:] if each["event"] == "round"), default=0))

    @property
    def weights(self) -> Tensor:
        return torch.cat([each.detach().flatten() for each in self.model.parameters()])

    async def reach(self, round: int) -> None:
        while self.round < round and not self.result.done():
            await asyncio.sleep(0.02)


async def assert_one_model(*scripts: Script) -> None:
    assert all(await asyncio.gather(*(each.result for each in scripts)))
    for other in scripts[1:]:
        assert (other.weights - scripts[0].weights).norm() < 0.01 * scripts[0].weights.norm()


@pytest.mark.slow
@pytest.mark.parametrize(("steps", "until_round"), [(0, 9), (0, 16), (40, 11), (40, 16)])
async def test_a_peer_that_pauses_ends_on_the_model_of_the_swarm(tmp_path: Path, steps: int, until_round: int) -> None:
    messages = collect_messages()
    ann = Script(hub := MemoryHub(), tmp_path / "ann", RUN)
    await ann.reach(1)
    ben: Script = Script(hub, tmp_path / "ben", RUN, may_step=lambda: ben.taken < steps or ann.round >= until_round)
    await assert_one_model(ann, ben)
    assert not [each for each in messages if "too slow" in each]
    await assert_one_model(Script(hub, tmp_path / "ann", RUN), ben)  # after a restart


@pytest.mark.slow
async def test_a_peer_that_pauses_until_the_others_are_gone_has_downloaded_their_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(final_averaging, "MIN_STRAGGLER_S", 10.0)
    ann = Script(hub := MemoryHub(), tmp_path / "ann", RUN)
    await ann.reach(1)
    ben = Script(hub, tmp_path / "ben", RUN, may_step=ann.result.done)
    assert not await ann.result  # Ann cannot know what Ben is going to do.
    assert await ben.result
    assert_close(ben.weights, ann.weights)


@pytest.mark.slow
async def test_peers_that_miss_each_other_at_the_end_both_say_so(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(final_averaging, "MIN_STRAGGLER_S", 1.0)
    messages = collect_messages()
    run = replace(RUN, rounds=5)  # Ben is never far enough behind to download a model.
    ann = Script(hub := MemoryHub(), tmp_path / "ann", run)
    await ann.reach(1)
    ben: Script = Script(hub, tmp_path / "ben", run, may_step=lambda: ben.taken < 5 or ann.result.done())
    assert not any(await asyncio.gather(ann.result, ben.result))
    assert sum("on one model" in each for each in messages) == 2
    assert not await Script(hub, tmp_path / "ben", run).result  # A restart does not forget it.


@pytest.mark.slow
async def test_loops_of_different_lengths_and_memory_formats_end_on_one_model(tmp_path: Path) -> None:
    run = replace(RUN, rounds=10_000)
    ann: Script = Script(hub := MemoryHub(), tmp_path / "ann", run)
    await ann.reach(1)
    ben = Script(hub, tmp_path / "ben", run, steps=30, memory_format=torch.channels_last)
    while ben.taken < 30 and not ben.result.done():
        await asyncio.sleep(0.02)
    await ann.reach(ann.round + 2 * run.exchange.max_lag)
    assert not ben.result.done()
    ann.steps = 0
    await assert_one_model(ann, ben)
    assert sum(each["event"] == "state-decision" for each in ben.records) == 1  # Ben has followed by averaging.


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
from peer.simulation.memory_network import MemoryHub, MemoryNetwork
swarm = peer.Swarm(peer.Run("flat", rounds=9, inner_steps=9), sys.argv[1], network=MemoryNetwork(MemoryHub(), "ann"))
model = torch.nn.Linear(2, 2)
opt = peer.Optimizer(swarm, model, torch.optim.SGD(model.parameters()))
for x in torch.utils.data.DataLoader(torch.ones(3, 2), num_workers=1):
    model(x).sum().backward()
    opt.step()
"""


@pytest.mark.slow
@pytest.mark.parametrize(("ending", "status"), [("", 0), ("1 / 0", 1)])
def test_a_flat_script_saves_its_progress_when_it_exits(tmp_path: Path, ending: str, status: int) -> None:
    command = [sys.executable, "-c", FLAT_SCRIPT + ending, str(tmp_path)]
    root = Path(__file__).parents[2]
    done = subprocess.run(command, cwd=root, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    assert (done.returncode, done.stderr.count("Traceback")) == (status, status), done.stderr
    assert checkpoint.select(tmp_path, "latest").step == 3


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


@pytest.mark.parametrize(
    ("evidence", "is_one_model"),
    [
        (Evidence([("eve", 0.3), ("ben", 0.001), ("cat", 0.001)], finished=3), True),
        (Evidence([("ben", each) for each in (0.16, 0.0003, 0.001, 0.0001)], finished=1), False),  # unchanged slices
        (Evidence([("cat", 0.001)], finished=0), True),  # The partner has left first.
        (Evidence([("cat", 0.001)], finished=5, unfinished=["ben"]), True),
        (Evidence(is_downloaded=True), True),
        (Evidence(had_partners=False), True),
        (Evidence([("cat", 0.07)], finished=1), False),
        (Evidence([("cat", 0.001)], unfinished=["ben"]), False),
        (Evidence([("cat", 0.001)], finished=1, is_restored=True), False),
        (Evidence(finished=1, had_partners=False), False),
        (Evidence(), False),
    ],
)
def test_one_model_is_reported_only_with_evidence(evidence: Evidence, is_one_model: bool) -> None:
    assert judge(evidence).is_one_model == is_one_model
