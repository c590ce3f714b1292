"""A user's training script with a real `peer.Swarm`, in a virtual process. Its tests must be marked `virtual`."""

import math
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

import peer
from peer.net.memory_network import MemoryNetwork
from peer.system import runtime
from tests.support.memory_swarm import MemorySwarm, VirtualPeer
from tests.support.small_cnn import batch_loss, small_cnn

STEP_S = 1.0


class Script(VirtualPeer):
    """Trains `model` until the peer has finished. Attributes that are set before the next await take effect.

    Args:
        swarm: See `VirtualPeer`.
        name: See `VirtualPeer`.
        run: Another run than the swarm's.
        network: See `VirtualPeer`.
        **settings: Passed to `peer.Swarm`.

    Attributes:
        max_steps: Number of steps after which the loop ends.
        may_load: Function that returns False for as long as the script is busy before it creates its optimizer.
        may_step: Function that returns False for as long as the script is busy with something other than training.
        polls: Whether the script calls `Optimizer.poll` while it is not training.
        options: Passed to `peer.Optimizer`.
        result: The result of `Optimizer.finish`.
    """

    def __init__(
        self,
        swarm: MemorySwarm,
        name: str,
        run: peer.Run | None = None,
        network: MemoryNetwork | None = None,
        **settings: Any,
    ) -> None:
        super().__init__(swarm, name, network or swarm.network_class(swarm.hub, name))
        settings = {"organize": False, **settings}
        self.swarm = peer.Swarm(run or swarm.run, self.home, network=self.network, on_event=self._record, **settings)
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
        self.result = self.process.start_thread(self._run)

    @property
    def weights(self) -> Tensor:
        """The model's parameters as one vector."""
        return flatten(self.model)

    def main(self) -> bool:
        """Run the body of the script. A subclass may replace it."""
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

    def _run(self) -> bool:
        with self.swarm:
            return self.main()


def take_step(model: nn.Module, opt: torch.optim.Optimizer, loss: Tensor) -> None:
    model.zero_grad()
    torch.autograd.backward(loss)
    opt.step()


def flatten(model: nn.Module) -> Tensor:
    return torch.cat([each.detach().flatten() for each in model.parameters()])
