"""Multi-peer tests of the library: on the in-memory network."""

import asyncio
import subprocess
import sys
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.testing import assert_close

import peer
from peer.monitoring.status import read_status
from peer.net.memory_network import MemoryHub, MemoryNetwork
from peer.run.definition import ExchangeConfig
from peer.statesync.blocks import WEIGHT_BITS
from peer.swarm import AsyncSwarm
from peer.system.home import Home
from tests.support.memory_swarm import VIRTUAL_DEADLINE_S
from tests.support.small_cnn import batch_loss, small_cnn

pytestmark = pytest.mark.virtual

RUN = peer.Run("cnn", rounds=10_000, inner_steps=10, exchange=ExchangeConfig(per_round=4))
STEP_S = 1.0


class User:
    """A training loop that takes steps only when the test asks for them."""

    async def join(self, stack: AsyncExitStack, hub: MemoryHub, home: Path, seed: int, measures: bool = False) -> User:
        self.model, self.records, self.batches = small_cnn(seed), list[Any](), iter(range(10**6 * seed, 10**9))
        swarm = AsyncSwarm(
            RUN, home, organize=False, network=MemoryNetwork(hub, home.name), on_event=self.records.append
        )
        await stack.enter_async_context(swarm)
        inner = torch.optim.Adagrad(self.model.parameters(), lr=0.02)
        eval_fn = (lambda: batch_loss(self.model, 0) + seed) if measures else None  # as if on private data
        self.opt = await asyncio.to_thread(peer.Optimizer, swarm, self.model, inner, eval_fn=eval_fn)
        return self

    async def train(self, steps: int) -> None:
        for _ in range(steps):
            self.opt.zero_grad()
            torch.autograd.backward(batch_loss(self.model, next(self.batches)))
            await asyncio.sleep(STEP_S)
            await asyncio.to_thread(self.opt.step)

    def count(self, kind: str) -> int:
        return sum(each["event"] == kind for each in self.records)


async def test_joiner_gets_the_full_model_from_an_idle_peer(tmp_path: Path) -> None:
    async with asyncio.timeout(VIRTUAL_DEADLINE_S), AsyncExitStack() as stack:
        ann = await User().join(stack, hub := MemoryHub(), tmp_path / "ann", seed=1)
        await ann.train(20)
        ben = await User().join(stack, hub, tmp_path / "ben", seed=2)
        largest = max(float(each.abs().max()) for each in ann.model.state_dict().values())
        assert_close(ben.model.state_dict(), ann.model.state_dict(), rtol=0, atol=largest / 2 ** (WEIGHT_BITS - 1))
        assert ben.opt.progress.round == 2 and ben.opt.shard != ann.opt.shard
        await ben.train(1)


@pytest.mark.slow
async def test_status_follows_a_training_loop_that_hangs_and_recovers(tmp_path: Path) -> None:

    async def train_until(state: str, *users: User) -> None:
        while read_status(Home(tmp_path / "ann")).state != state:
            await asyncio.gather(asyncio.sleep(STEP_S), *(user.train(1) for user in users))

    async with asyncio.timeout(VIRTUAL_DEADLINE_S), AsyncExitStack() as stack:
        ann = await User().join(stack, hub := MemoryHub(), tmp_path / "ann", seed=1)
        await ann.train(20)
        await train_until("stalled")
        await train_until("alone", ann)
        ben = await User().join(stack, hub, tmp_path / "ben", seed=2)
        await train_until("training", ann, ben)
        await train_until("stalled", ben)


@pytest.mark.slow
@pytest.mark.parametrize(("lead", "measures"), [(0, False), (100, False), (0, True)])
async def test_peers_with_different_initial_weights_converge(tmp_path: Path, lead: int, measures: bool) -> None:
    (hub := MemoryHub()).partition(["ann"])
    async with asyncio.timeout(VIRTUAL_DEADLINE_S), AsyncExitStack() as stack:
        ann, ben = [
            await User().join(stack, hub, tmp_path / name, seed, measures) for seed, name in enumerate(["ann", "ben"])
        ]
        await asyncio.gather(ann.train(10 + lead), ben.train(10))
        hub.partition()
        while ann.count("exchange") < 5:
            await asyncio.gather(ann.train(1), ben.train(1))
    assert bool(ann.opt.progress.revision) != bool(ben.opt.progress.revision)
    assert not (lead and ann.opt.progress.revision)
    one, other = (torch.nn.utils.parameters_to_vector(each.model.parameters()) for each in (ann, ben))
    assert (one - other).norm() < 0.2 * one.norm()  # 1.4 for independent models


@pytest.mark.slow
def test_import_has_no_side_effects_and_loads_no_language_model_code() -> None:
    script = """
import logging, os, signal, sys, threading, warnings
def snapshot():
    return dict(os.environ), logging.root.handlers[:], warnings.filters[:], signal.getsignal(2), threading.enumerate()
before = snapshot()
import peer
assert snapshot() == before and "torch" not in sys.modules and len({*peer.__all__} - {"integrations"}) <= 12
from peer import *
assert peer.integrations.connect
assert not {"transformers", "datasets", "lightning", "peer.lm", "peer.lm.daemon"} & sys.modules.keys()
"""
    subprocess.run([sys.executable, "-c", script], check=True)
