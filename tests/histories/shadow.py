"""The tracers of the short histories, which are kept beside the weights because a lossy codec would spoil them.

Each tensor has its own tracers. An applied delta moves them by the factor with which it moves the tensor. A state that
is loaded, from a donor or from a disk, gets the tracers of the most similar weights that any peer has held. Nothing
here reads a count, a round or a record. Unlike the tracers of a week, these do not notice a delta with wrong contents.

A lossy delta carries only a part of a difference, so each tracer has a *fidelity* beside it: the part of the step that
has arrived together with its count. It approaches 1 with every further exchange. The counters are sent before the
weights are read, so a step that is taken during an exchange gains no fidelity from it.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Collection

import numpy as np
import torch
from numpy.typing import NDArray

from peer.averaging.delta import Delta
from tests.histories.generate import Plan
from tests.histories.history import Life
from tests.histories.task import BUFFER, Model
from tests.histories.work import Ledger, Work

MIN_FIDELITY = 0.9
"""A step must be counted in full once this much of it has arrived, which takes two exchanges."""

Tracers = NDArray[np.float64]
"""The tracers and their fidelities, of shape (2, tensors, steps). Steps of zeros at the end may be missing."""


class ShadowTracers:
    """The tracers of all models of an honest history. A period of the ledger is one sweep."""

    def __init__(self, plan: Plan) -> None:
        self._ledger = Ledger([each.batch for each in plan.peers], [each.step_s for each in plan.peers], plan.sweep_s)
        self._names = plan.task.averaged
        self._tracers = defaultdict[Life, Tracers](lambda: np.zeros((2, len(self._names), 0)))
        self._read: dict[Life, Tracers] = {}
        self._exchanges: dict[object, dict[Life, Tracers]] = {}
        self._deltas: dict[object, Tracers] = {}
        self._steps_s: list[float] = []
        self._held: list[tuple[torch.Tensor, Tracers]] = []

    def add_step(self, life: Life, time_s: float) -> None:
        """Give a model the tracer of a new step."""
        number = self._ledger.add_step(life.peer, time_s)
        self._steps_s.append(time_s)
        self._tracers[life] = self._pad(self._tracers[life])
        self._tracers[life][..., number] = 1.0

    def read(self, life: Life, names: Collection[str]) -> None:
        """Record that an exchange has read some tensors of a model."""
        own = self._pad(self._tracers[life])
        is_read = np.array([[name in names] for name in self._names])
        self._read[life] = np.where(is_read, own, self._pad(self._read.get(life, own)))

    def compute_delta(self, exchange_id: object, delta: Delta, life: Life, partner: Life, began_s: float) -> None:
        """Record the difference between the tensors that two peers have read for an exchange."""
        before = self._exchanges.setdefault(
            exchange_id, {each: self._read.get(each, self._tracers[each]) for each in (life, partner)}
        )
        theirs = next(tracers for each, tracers in before.items() if each.peer != life.peer)
        is_exchanged = np.array([[name in delta.norms] for name in self._names])
        self._deltas[delta] = is_exchanged * (self._pad(theirs) - self._pad(before[life]))
        self._deltas[delta][1, :, bisect_left(self._steps_s, began_s) :] = 0.0

    def add_delta(self, life: Life, delta: Delta, factor: float) -> None:
        """Move a model's tracers toward those of its partner."""
        tracers, fidelities = self._pad(self._deltas.pop(delta))
        change = np.stack([abs(factor) * tracers, delta.layout.captured * fidelities.clip(min=0)])
        self._tracers[life] = self._pad(self._tracers[life]) + change

    def remember(self, life: Life, model: Model) -> None:
        """Record the weights that belong to a model's present tracers."""
        self._held.append((self._flatten(model), self._tracers[life]))

    def recognize(self, life: Life, model: Model) -> None:
        """Give a model that has been loaded the tracers of its origin."""
        held = self._held[::-1]
        distances = (torch.stack([weights for weights, _ in held]) - self._flatten(model)).norm(dim=1)
        self._tracers[life] = held[int(distances.argmin())][1]

    def measure_work(self, life: Life) -> list[Work]:
        """Return the steps in each tensor of a model."""
        ledger = self._ledger
        return [
            ledger.trace(tracers)._replace(
                arriving=ledger.find_arriving(tracers), partial=ledger.select(fidelities < MIN_FIDELITY).steps
            )
            for tracers, fidelities in zip(*self._tracers[life], strict=True)
        ]

    def _flatten(self, model: Model) -> torch.Tensor:
        return torch.cat([model[name].detach() for name in self._names if name != BUFFER])

    def _pad(self, tracers: Tracers) -> Tracers:
        padded = np.zeros((2, len(self._names), len(self._ledger.peers)))
        padded[..., : tracers.shape[-1]] = tracers
        return padded
