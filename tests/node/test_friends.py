"""Friends who each bring their own data, and who are not always online together."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

import peer
from peer.run.definition import ExchangeConfig
from peer.system import runtime
from tests.support.memory_swarm import MemorySwarm
from tests.support.script import STEP_S, Script, take_step

pytestmark = pytest.mark.virtual

NAMES = ("ann", "ben", "cat")
LR = 0.03
FORGETTING = 0.05
"""Rate at which a step unlearns the data of the other friends, relative to the rate at which it learns its own."""


class Friend(Script):
    """Trains a model that has one row per friend, which is 1 if that friend's data has been learned completely."""

    def __init__(self, swarm: MemorySwarm, name: str, **settings: Any) -> None:
        super().__init__(swarm, name, **settings)
        self.model = nn.ParameterList([torch.zeros(len(NAMES), 16)])

    @property
    def learned(self) -> list[float]:
        return self.weights.view(len(NAMES), -1).mean(1).tolist()

    def main(self) -> bool:
        (rows,) = self.model.parameters()
        target = torch.eye(len(NAMES))[NAMES.index(self.name), :, None]
        opt = peer.Optimizer(self.swarm, self.model, torch.optim.SGD([rows], lr=LR))
        while not opt.finished:
            runtime.sleep(STEP_S)
            take_step(self.model, opt, (target.clamp(min=FORGETTING) * (rows - target).square()).sum() / 2)
            self.steps += 1
        return opt.finish()


async def test_idling_does_not_slow_the_exchanges_that_it_waits_for(tmp_path: Path) -> None:
    exchange = ExchangeConfig(non_iid=True, max_steps_per_sweep=2)
    swarm = MemorySwarm(tmp_path, peer.Run("paced", rounds=50, inner_steps=500, exchange=exchange))
    ann, _ = (Friend(swarm, name) for name in NAMES[:2])
    await asyncio.sleep(600)
    before = ann.steps
    await asyncio.sleep(300)
    steps = ann.steps - before
    await swarm.stop()
    sweeps = 300 / (500 * STEP_S) * exchange.per_round  # One exchange covers this model.
    assert steps == pytest.approx(2 * sweeps, rel=0.3)
