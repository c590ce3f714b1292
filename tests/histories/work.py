"""Measures the work in a model without trusting any peer's count.

Every step has a *tracer*: a number that is 0 in all models until that step raises it to 1 in one of them, and that is
then averaged and copied like a weight. A model contains the steps whose tracers it has at about the expected size.
"""

import math
from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

MIN_TRACE = 1 / 4
"""A model contains a step if it has this fraction of what the weighted mean of all peers would have of it."""

COUNT_TOLERANCE = 1 / 4
UNCOUNTED_SWEEPS = 3
"""A count may differ from the traced work by this fraction, and by the work of this many sweeps."""


class Ledger:
    """All steps of a history, which are numbered in the order in which they were taken.

    Args:
        batches: The work in one step of each peer.
        steps_s: The duration of one step of each peer.
        period_s: The unit in which the age of a step is measured.

    Attributes:
        peers: The peer that has taken each step.
        periods: The period in which each step was taken.
    """

    def __init__(self, batches: Sequence[int], steps_s: Sequence[float], period_s: float) -> None:
        self.peers = np.zeros(0, np.int64)
        self.periods = np.zeros(0, np.int64)
        self._period_s = period_s
        self._batches = batches
        self._steps_s = steps_s
        weights = np.sqrt(np.divide(batches, steps_s))
        self._thresholds = MIN_TRACE * weights / weights.sum()
        self._by_peer = [0] * len(batches)
        self._by_period = defaultdict[int, int](int)

    def add_step(self, peer: int, time_s: float) -> int:
        """Record a step, and return its number."""
        number = len(self.peers)
        period = int(time_s // self._period_s)
        self.peers = np.append(self.peers, peer)
        self.periods = np.append(self.periods, period)
        self._by_peer[peer] |= 1 << number
        self._by_period[period] |= 1 << number
        return number

    def trace(self, tracers: NDArray[np.floating]) -> Work:
        """Return the steps of a model that has the given tracers for the first steps, and none for the later ones."""
        return self.select(tracers > self._thresholds[self.peers[: len(tracers)]])

    def find_arriving(self, tracers: NDArray[np.floating]) -> int:
        """Return the steps that have begun to reach a model, and follow within a few periods on those that it contains.

        An exchange moves the whole count, but only a part of the difference between the weights. If the peer that took
        these steps then leaves, the rest never arrives.
        """
        peers = self.peers[: len(tracers)]
        periods = self.periods[: len(tracers)]
        is_contained = tracers > self._thresholds[peers]
        is_arriving = np.zeros(len(tracers), np.bool_)
        for peer in np.unique(peers):
            last = np.flatnonzero(is_contained & (peers == peer)).max(initial=-1)
            begun = last + 1 + np.flatnonzero(((tracers > 0) & (peers == peer))[last + 1 :])
            is_arriving[begun] = periods[begun] < periods[begun[:1]].sum() + UNCOUNTED_SWEEPS
        return self.select(is_arriving).steps

    def select(self, is_chosen: NDArray[np.bool_]) -> Work:
        """Return the steps for which a mask is True."""
        return Work(self, int.from_bytes(np.packbits(is_chosen, bitorder="little").tobytes(), "little"))

    def sum_work(self, steps: int) -> int:
        """Return the work of a bit set of steps."""
        return sum(batch * (steps & own).bit_count() for batch, own in zip(self._batches, self._by_peer, strict=True))

    def sum_time_s(self, steps: int) -> float:
        """Return the time that a bit set of steps has taken."""
        return sum(each * (steps & own).bit_count() for each, own in zip(self._steps_s, self._by_peer, strict=True))

    def count_peers(self, steps: int) -> int:
        """Return the number of peers that have contributed to a bit set of steps."""
        return sum(bool(steps & own) for own in self._by_peer)

    def find_concurrent(self, steps: int, periods: float) -> int:
        """Return the steps of all peers in the last few periods in which any of the given steps was taken."""
        found = 0
        for _ in range(math.ceil(periods)):
            if earlier := steps & ~found:
                found |= self._by_period[int(self.periods[earlier.bit_length() - 1])]
        return found


class Work(NamedTuple):
    """The steps that a model contains, as a bit set of their numbers. All amounts are weighted by the batch size.

    Attributes:
        arriving: The result of `Ledger.find_arriving`.
        partial: The steps that have arrived only in part, or ahead of their count.
    """

    ledger: Ledger
    steps: int
    arriving: int = 0
    partial: int = 0

    @property
    def total(self) -> int:
        """The work of all steps."""
        return self.ledger.sum_work(self.steps)

    def count_recent(self, periods: float) -> int:
        """Return the work of the last few periods in which this model was trained."""
        return self.ledger.sum_work(self.steps & self.ledger.find_concurrent(self.steps, periods))

    def count_missing(self, other: Work) -> int:
        """Return how much of another model's work this one lacks."""
        return self.ledger.sum_work(other.steps & ~self.steps)

    def bound_count(self, sweep_periods: float) -> tuple[float, float]:
        """Return the lowest and the highest true count, which may or may not include any step of the last sweeps."""
        recent = self.ledger.find_concurrent(self.steps, UNCOUNTED_SWEEPS * sweep_periods)
        return (
            (1 - COUNT_TOLERANCE) * self.ledger.sum_work(self.steps & ~recent & ~self.partial),
            (1 + COUNT_TOLERANCE) * self.ledger.sum_work(self.steps | recent | self.arriving),
        )
