"""A script whose loss keeps falling for thousands of steps, so that it shows how well a swarm trains."""

from collections.abc import Callable

import torch
from torch import Tensor, nn

import peer
from peer.net.memory_network import Connection, MemoryNetwork
from peer.node.components import Components
from peer.system import runtime
from tests.support.memory_swarm import MemorySwarm
from tests.support.script import Script, take_step

BATCH = 16
FEATURES = 32
TEACHER = torch.randn(FEATURES, 16, generator=torch.Generator().manual_seed(0)) / 4


def regression_loss(model: nn.Module, seed: int, size: int = BATCH) -> Tensor:
    """Return the error of a model in imitating a noisy teacher, on a batch that the seed determines."""
    generator = torch.Generator().manual_seed(seed)
    inputs = torch.randn(size, FEATURES, generator=generator)
    targets = (inputs @ TEACHER).sin() + 0.5 * torch.randn(size, 16, generator=generator)
    return nn.functional.mse_loss(model(inputs), targets)


class Learner(Script):
    """A script that trains a small network.

    Attributes:
        steps_per_batch: Number of consecutive steps on the same batch.
        after_step: Function that is called after each step.
    """

    def __init__(self, swarm: MemorySwarm, name: str, step_s: float = 1.0, up_bits_per_s: float = 20e6) -> None:
        super().__init__(swarm, name, network=MemoryNetwork(swarm.hub, name, Connection(up_bits_per_s, 100e6, 0.02)))
        torch.manual_seed(0)
        self.model = nn.Sequential(nn.Linear(FEATURES, 256), nn.Tanh(), nn.Linear(256, 16))
        self.loss_of = regression_loss
        self.step_s = step_s
        self.steps_per_batch = 1
        self.after_step: Callable[[], object] = lambda: None

    @property
    def node(self) -> Components:
        """The internals of the peer."""
        return self._world.node(self.name)

    def create_optimizer(self) -> torch.optim.Optimizer:
        """Return the inner optimizer."""
        return torch.optim.AdamW(self.model.parameters(), lr=0.003)

    def main(self) -> bool:
        opt = peer.Optimizer(self.swarm, self.model, self.create_optimizer(), **self.options)
        while not opt.finished:
            runtime.sleep(self.step_s)
            take_step(self.model, opt, self.loss_of(self.model, self.seed + self.steps // self.steps_per_batch))
            self.steps += 1
            self.after_step()
        return opt.finish()
