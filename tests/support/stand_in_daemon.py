"""The `peer` command with a stand-in for the GPU, so that several daemons with a large model fit on one machine.

A step sleeps, and pulls a part of the weights toward a target that all peers share, with noise of its own. The loss is
the distance from that target. There are no gradients, so partners are not scored. Everything else is real.
"""

import itertools
import math
import random
import sys
import time
from unittest.mock import patch

import torch
from torch import Tensor, nn

from peer import Optimizer
from peer.cli.main import main
from peer.lm.training.gradient_accumulation import GradientAccumulator
from peer.lm.training.trainer import Trainer

STEP_S = 1.0
PARTS = 16
RATE = 0.3
"""A step moves one of `PARTS` parts of the weights by this fraction of the way, at the peak learning rate."""

CHUNK, SAMPLE = 2**16, 256
TARGET = 0.03 * torch.randn(CHUNK, generator=torch.Generator().manual_seed(1))
NOISE = 0.008 * torch.randn(16 * CHUNK, generator=torch.Generator().manual_seed(random.getrandbits(32)))

_steps = itertools.count()


def split_matrices(model: nn.Module) -> list[Tensor]:
    return [
        chunk for each in model.parameters() if each.ndim > 1 for chunk in torch.split(each.detach().view(-1), CHUNK)
    ]


def measure_loss(model: nn.Module) -> float:
    sample = torch.stack([each[:SAMPLE] for each in split_matrices(model) if len(each) >= SAMPLE])
    return 3 + 1000 * float((sample - TARGET[:SAMPLE]).square().mean()) + random.gauss(0, 0.003)


def step(trainer: Trainer, optimizer: Optimizer) -> None:
    time.sleep(STEP_S)
    replica = optimizer._swarm.node._parts.replica
    rate = min(1.0, RATE * replica.lr_factor)
    with replica.lock.for_update():
        for chunk in split_matrices(trainer.model)[next(_steps) % PARTS :: PARTS]:
            noise = NOISE[random.randrange(len(NOISE) - CHUNK) :]
            chunk.lerp_(TARGET[: len(chunk)] + noise[: len(chunk)], rate)
    optimizer.step(loss=measure_loss(trainer.model), work=trainer._run.tokens_per_step)


if __name__ == "__main__":
    with (
        patch.object(Trainer, "step", step),
        patch.object(GradientAccumulator, "loss", lambda self, _: measure_loss(self.model)),
        patch(
            "peer.averaging.bandwidth_account.CPU_SHARE", math.inf
        ),  # With a GPU, the codec does not compete with training.
    ):
        main(sys.argv[1:])
