"""A task that keeps improving for a week, and whose weights show which steps they contain.

The objective is a noisy quadratic whose curvatures span five orders of magnitude (Zhang et al., arXiv:1907.04164), so
its loss falls as a power of the training time.

In addition, the tracer of every step (see `tests.histories.work`) is a weight of its own, which only that step moves.
Exchanges, downloads and checkpoints carry tracers like any other weight. They are too small to affect any decision.
"""

import math
from collections.abc import Callable
from functools import partial

import torch
from torch import Tensor, nn

from peer.statesync.quantization import GROUP_ELEMENTS
from peer.system import runtime
from tests.histories.task import LR, Model, Task
from tests.histories.week.scale import BLOCKS, ROUND_S
from tests.histories.week.schedule import Week
from tests.histories.work import Ledger, Work

MIN_LOSS = 3.0
"""The loss starts at about 4 and approaches this value, so relative margins mean what they do for a language model."""

TRACER = 1e-5

_ROWS = [13 * step % BLOCKS for step in range(BLOCKS)]
"""The rows of the tracers of consecutive steps, which are spread over the slices and over the duration of a download.

In ascending order, a download that is faster than the steps would read every block just before its tracer is set.
"""

_CURVATURES = torch.logspace(0, -5, GROUP_ELEMENTS)
_DISTANCES = _CURVATURES**-0.4
_NOISE = _CURVATURES.sqrt()
_INITIAL_ERROR = float((_CURVATURES * _DISTANCES**2).mean())


class TracedTask(Task):
    """The model is one matrix. Each row is a block of a download: one quantization group of weights, and then tracers.

    Attributes:
        ledger: The steps that all peers have taken. Its periods are rounds.
    """

    def __init__(self, week: Week, max_tracers: int) -> None:
        seed = week.seed
        peers = len(week.volunteers)
        super().__init__(seed, peers, 1, 1, 30.0, 2.0, 0.2 if week.non_iid else 0.0, same_init=True, has_frozen=False)
        normal = partial(torch.randn, BLOCKS, GROUP_ELEMENTS, generator=torch.Generator().manual_seed(seed))
        self._steps_per_tracer = week.steps_per_tracer
        self._steps = [0] * peers
        steps_s = [week.steps_per_tracer * ROUND_S / each.steps_per_round for each in week.volunteers]
        self.ledger = Ledger([week.steps_per_tracer * each.batch for each in week.volunteers], steps_s, ROUND_S)
        self._start = torch.zeros(BLOCKS, GROUP_ELEMENTS * (1 + math.ceil(max_tracers / BLOCKS / GROUP_ELEMENTS)))
        self._start[:, :GROUP_ELEMENTS] = self.norm * normal()
        self._common = self._start[:, :GROUP_ELEMENTS] + _DISTANCES * normal()
        self._own = [self._common + self.heterogeneity * _DISTANCES * normal() for _ in range(peers)]

    @property
    def parameters(self) -> int:
        """The size of the model."""
        return self._start.numel()

    def backward(self, model: nn.ParameterDict, peer: int, generator: torch.Generator, size: float) -> float:
        errors = self._errors(dict(model.items()), self._own[peer])
        noise = self.noise * _NOISE * torch.randn(errors.shape, generator=generator)
        gradient = model["w"].grad = torch.zeros_like(self._start)
        gradient[:, :GROUP_ELEMENTS] = size * _CURVATURES * errors + math.sqrt(size) * noise
        self._steps[peer] += 1
        if (self._steps[peer] + peer) % self._steps_per_tracer == 0:
            column, index = divmod(self.ledger.add_step(peer, runtime.uptime()), BLOCKS)
            gradient[_ROWS[index], GROUP_ELEMENTS + column] = -TRACER / LR
        return _loss(errors)

    def measure_work(self, model: Model) -> Work:
        """Return the steps that a model contains."""
        tracers = model["w"].numpy()[_ROWS, GROUP_ELEMENTS:].T.ravel()
        return self.ledger.trace(tracers[: len(self.ledger.peers)] / TRACER)

    def predict_loss(self, steps: float) -> float:
        """Return the expected loss of one machine after some steps with the largest batch, on its own data."""
        remaining = (1 - LR * _CURVATURES.double()) ** (2 * steps)
        variance = LR * self.noise**2 / (2 - LR * _CURVATURES) + (self.heterogeneity * _DISTANCES) ** 2
        initial = self._errors(self._initial(0), self._common)
        return _loss((remaining * initial**2 + (1 - remaining) * variance).sqrt())

    def eval_fn(self, model: nn.ParameterDict, peer: int | None) -> Callable[[], float]:
        return lambda: _loss(self._errors(dict(model.items()), self._optimum(peer)))

    def loss(self, model: Model, peer: int | None = None) -> float:
        return _loss(self._errors(model, self._optimum(peer)))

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
