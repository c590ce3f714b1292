"""A task that keeps improving for a week, and whose weights show which steps they contain.

The objective is a noisy quadratic whose curvatures span five orders of magnitude (Zhang et al., arXiv:1907.04164), so
its loss falls as a power of the training time.

In addition, every step has a weight of its own, its *tracer*, which is zero until that step moves it. Exchanges,
downloads and checkpoints carry tracers like any other weight. The work in a model can therefore be read from its
weights, without trusting any peer's count. Tracers are too small to affect any decision.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from peer.run.definition import ExchangeConfig
from peer.statesync.quantization import GROUP_ELEMENTS
from peer.system import runtime
from tests.histories.task import LR, Model, Task
from tests.histories.week.scale import BLOCKS, ROUND_S, SWEEP_ROUNDS

MIN_LOSS = 3.0
"""The loss starts at about 4 and approaches this value, so relative margins mean what they do for a language model."""

TRACER = 1e-5
MIN_TRACE = 1 / 100
"""A model contains a step if it has this fraction of the step's movement. The mean of 40 peers has at least 1/40."""

RECENT_ROUNDS = 2 * ExchangeConfig.max_lag
"""A model's steps are recent for this many rounds of training: `max_lag`, and as much again to reach a partner."""

_CURVATURES = torch.logspace(0, -5, GROUP_ELEMENTS)
_DISTANCES = _CURVATURES**-0.4
_NOISE = _CURVATURES.sqrt()
_INITIAL_ERROR = float((_CURVATURES * _DISTANCES**2).mean())


class Work(NamedTuple):
    """The steps that a model contains.

    Attributes:
        steps: A bit set of their numbers.
        recent: How many of them were taken in the last `RECENT_ROUNDS` rounds in which this model was trained.
        spreading: How many of them gossip cannot have carried to all peers yet. For two peers, these are the same.
    """

    steps: int
    recent: int
    spreading: int

    @property
    def total(self) -> int:
        """The number of steps."""
        return self.steps.bit_count()

    @property
    def settled(self) -> int:
        """The number of steps that are not recent."""
        return self.total - self.recent

    def count_missing(self, other: Work) -> int:
        """Return how many steps of another model this one lacks."""
        return (other.steps & ~self.steps).bit_count()


class TracedTask(Task):
    """The model is one matrix. Each row is a block of a download: one quantization group of weights, and then tracers.

    Attributes:
        steps: Number of steps that all peers have taken.
    """

    def __init__(self, seed: int, peers: int, max_steps: int, non_iid: bool) -> None:
        super().__init__(seed, peers, 1, 1, 30.0, 2.0, 0.2 if non_iid else 0.0, same_init=True, has_frozen=False)
        normal = partial(torch.randn, BLOCKS, GROUP_ELEMENTS, generator=torch.Generator().manual_seed(seed))
        self.steps = 0
        self._start = torch.zeros(BLOCKS, GROUP_ELEMENTS * (1 + math.ceil(max_steps / BLOCKS / GROUP_ELEMENTS)))
        self._start[:, :GROUP_ELEMENTS] = self.norm * normal()
        self._common = self._start[:, :GROUP_ELEMENTS] + _DISTANCES * normal()
        self._own = [self._common + self.heterogeneity * _DISTANCES * normal() for _ in range(peers)]
        self._rounds = np.zeros(self.parameters, np.int64)  # the time of each step, in units of `ROUND_S`
        self._last_rounds = np.zeros(peers, np.int64)  # the same for the last step of each peer

    @property
    def parameters(self) -> int:
        """The size of the model."""
        return self._start.numel()

    def backward(self, model: nn.ParameterDict, peer: int, generator: torch.Generator) -> float:
        errors = self._errors(dict(model.items()), self._own[peer])
        noise = self.noise * _NOISE * torch.randn(errors.shape, generator=generator)
        gradient = model["w"].grad = torch.zeros_like(self._start)
        gradient[:, :GROUP_ELEMENTS] = _CURVATURES * errors + noise
        column, row = divmod(self.steps, BLOCKS)
        gradient[row, GROUP_ELEMENTS + column] = -TRACER / LR
        self._rounds[self.steps] = self._last_rounds[peer] = runtime.time() // ROUND_S
        self.steps += 1
        return _loss(errors)

    def measure_work(self, model: Model) -> Work:
        """Return the steps that a model contains."""
        is_present = model["w"].numpy()[:, GROUP_ELEMENTS:].T.ravel()[: self.steps] > MIN_TRACE * TRACER
        _, per_round = np.unique(self._rounds[: self.steps][is_present], return_counts=True)
        steps = int.from_bytes(np.packbits(is_present, bitorder="little").tobytes(), "little")
        peers = max(2, int((self._last_rounds >= self._last_rounds.max() - RECENT_ROUNDS).sum()))
        # A rumor reaches n peers after log₂ n + ln n turns (Pittel, 1987), and each weight has one turn per sweep.
        spread_rounds = ExchangeConfig.max_lag + round(SWEEP_ROUNDS * (math.log2(peers) + math.log(peers)))
        return Work(steps, int(per_round[-RECENT_ROUNDS:].sum()), int(per_round[-spread_rounds:].sum()))

    def eval_fn(self, model: nn.ParameterDict, peer: int | None) -> Callable[[], float]:
        return lambda: _loss(self._errors(dict(model.items()), self._optimum(peer)))

    def loss(self, model: Model) -> float:
        return _loss(self._errors(model, self._common))

    def progress(self, model: Model) -> float:
        return MIN_LOSS + 1 - self.loss(model)

    def _errors(self, model: Model, optimum: Tensor) -> Tensor:
        return model["w"].detach()[:, :GROUP_ELEMENTS] - optimum

    def _optimum(self, peer: int | None) -> Tensor:
        return self._common if peer is None else self._own[peer]

    def _initial(self, peer: int) -> dict[str, Tensor]:
        return {"w": self._start}


def _loss(errors: Tensor) -> float:
    return MIN_LOSS + float((_CURVATURES * errors.square()).mean()) / _INITIAL_ERROR
