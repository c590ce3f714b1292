"""A peer that has not measured its speed yet does not lose its work in its first exchange."""

from pathlib import Path

import pytest
import torch
from torch import nn

import peer
from peer.system import runtime
from tests.support.memory_swarm import MemorySwarm
from tests.support.script import STEP_S, Script

pytestmark = pytest.mark.virtual

RUN = peer.Run("first", rounds=100, round_seconds=4, exchange=peer.ExchangeConfig(per_round=4))


class Tracer(Script):
    """Each step raises a tensor that no other peer changes by 1."""

    def __init__(self, swarm: MemorySwarm, name: str, first_step_s: float = STEP_S) -> None:
        super().__init__(swarm, name)
        self.first_step_s = first_step_s
        self.model = nn.ParameterDict({each: torch.zeros(64) for each in ("ann", "ben")})

    def trace(self, name: str) -> float:
        """Return how much of a peer's work is in this peer's weights."""
        return float(self.model.get_parameter(name).detach().mean())

    def main(self) -> bool:
        opt = peer.Optimizer(self.swarm, self.model, torch.optim.SGD(self.model.parameters(), lr=1.0))
        while self.steps < self.max_steps and not opt.finished:
            runtime.sleep(STEP_S if self.steps else self.first_step_s)
            for name, weight in self.model.named_parameters():
                weight.grad = torch.full_like(weight, -float(name == self.name))
            opt.step()
            self.steps += 1
        return opt.finish()


def was_overwritten(script: Script) -> bool:
    """Return whether an exchange has moved a peer almost all the way to its partner's weights."""
    return bool(max(each["weight"] for each in script.events("exchange")) > 0.9)


async def test_no_exchange_overwrites_the_first_step_of_a_joiner(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, RUN)
    await Tracer(swarm, "ann").reach(1)
    ben = Tracer(swarm, "ben", first_step_s=4 * STEP_S)
    await ben.until(lambda: ben.steps > 1 and ben.events("exchange"))
    await swarm.stop()
    assert not was_overwritten(ben)


async def test_a_restarted_peer_keeps_the_work_that_only_it_holds(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, RUN)
    ann, ben = Tracer(swarm, "ann"), Tracer(swarm, "ben")
    await ann.reach(3)
    await ann.stop()
    await ben.reach(5)
    await ben.stop()
    shared = ann.trace("ben")
    unshared = ben.trace("ben") - shared
    assert unshared > 3

    ann = Tracer(swarm, "ann")
    await ann.reach(5)
    ben = Tracer(swarm, "ben")
    ann.max_steps = ann.steps + 4
    ben.max_steps = 0
    assert await swarm.end() == {"ann": True, "ben": True}
    assert not was_overwritten(ben)
    assert ann.trace("ben") > shared + unshared / 3
