"""A user's training script with a real `peer.Swarm`, in a virtual process. Its tests must be marked `virtual`."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

import peer
from peer.events import EventRecord
from peer.net.memory_network import MemoryHub, MemoryNetwork
from peer.simulation.virtual_runtime import VirtualProcess
from peer.system import runtime
from peer.system.home import Home
from tests.support.small_cnn import batch_loss, small_cnn

STEP_S = 1.0
DEADLINE_S = 3600.0


class Script:
    """Trains `model` until the peer has finished. Attributes that are set before the next await take effect.

    Args:
        hub: The network.
        home: The home folder, whose name is the peer id.
        run: The run.
        **settings: Passed to `peer.Swarm`.

    Attributes:
        max_steps: Number of steps after which the loop ends.
        may_load: Function that returns False for as long as the script is busy before it creates its optimizer.
        may_step: Function that returns False for as long as the script is busy with something other than training.
        polls: Whether the script calls `Optimizer.poll` while it is not training.
        options: Passed to `peer.Optimizer`.
        result: The result of `Optimizer.finish`.
    """

    def __init__(self, hub: MemoryHub, home: Path, run: peer.Run, **settings: Any) -> None:
        self.name = home.name
        self.home = Home(home)
        self.home.create()
        self.network = settings.pop("network", None) or MemoryNetwork(hub, self.name)
        self.records: list[EventRecord] = []
        settings = {"organize": False, **settings}
        self.swarm = peer.Swarm(run, self.home, network=self.network, on_event=self.records.append, **settings)
        self.model: nn.Module = small_cnn()
        self.loss_of: Callable[[nn.Module, int], Tensor] = batch_loss
        self.lr = 0.01
        self.seed = 10**6 * sum(self.name.encode())
        self.max_steps = math.inf
        self.may_load: Callable[[], bool] = lambda: True
        self.may_step: Callable[[], bool] = lambda: True
        self.polls = False
        self.options: dict[str, Any] = {}
        self.steps = 0
        self.process = VirtualProcess(self.name)
        self.result = self.process.start_thread(self._run)
        self._hub = hub

    def _run(self) -> bool:
        with self.swarm:
            while not (self.may_load() or self.swarm.node.has_left):
                runtime.sleep(STEP_S)
            inner = torch.optim.AdamW(self.model.parameters(), lr=self.lr)
            opt = peer.Optimizer(self.swarm, self.model, inner, **self.options)
            while self.steps < self.max_steps and not opt.finished:
                runtime.sleep(STEP_S)
                if self.may_step():
                    take_step(self.model, opt, self.loss_of(self.model, self.seed + self.steps))
                    self.steps += 1
                elif self.polls:
                    opt.poll()
            return opt.finish()

    def events(self, kind: str) -> list[EventRecord]:
        return [each for each in self.records if each["event"] == kind]

    def alarms(self, what: str) -> list[EventRecord]:
        return [each for each in self.events("alarm") if each["what"] == what]

    @property
    def round(self) -> int:
        return int(max((each["round"] for each in self.events("round")), default=0))

    @property
    def phase(self) -> str:
        """The phase of the node, or "" before the swarm has been opened."""
        return self.swarm.node.phase.value if self.records else ""

    @property
    def verdict(self) -> str:
        return str(self.events("stop")[-1]["verdict"])

    @property
    def weights(self) -> Tensor:
        return flatten(self.model)

    async def until(self, condition: Callable[[], object]) -> None:
        """Wait for a condition, which must hold before the script ends."""
        async with asyncio.timeout(DEADLINE_S):
            while not condition():
                assert not self.result.done(), self.result.result()
                await asyncio.sleep(STEP_S / 4)

    async def reach(self, round: int) -> None:
        await self.until(lambda: self.round >= round)

    async def stop(self) -> bool:
        self.swarm.stop()
        return await self.result

    async def crash(self) -> None:
        """Vanish from the network without a tombstone."""
        self._hub.kill(self.name)
        await self.stop()


def take_step(model: nn.Module, opt: torch.optim.Optimizer, loss: Tensor) -> None:
    model.zero_grad()
    torch.autograd.backward(loss)
    opt.step()


def flatten(model: nn.Module) -> Tensor:
    return torch.cat([each.detach().flatten() for each in model.parameters()])
