"""Follows the distance between the peers during the final averaging, to tell whether it progresses and when it ends."""

from __future__ import annotations

import math

from peer.node.verdict import TARGET_DISTANCE

SWEEP_FACTOR = 2 / 3
"""Typical factor by which a sweep reduces the distance between peers."""

PROGRESS_FACTOR = 0.8
"""Factor by which the distance must fall to count as progress."""

CEILING = 2.0
"""Larger distances count as this one, which bounds the number of times that a partner can show progress."""


class Convergence:
    """Fits an exponential decay to the distances from the other peers, relative to the distance trained.

    Attributes:
        distance: The latest measurement, or infinity if there is none.
    """

    def __init__(self) -> None:
        self.distance = math.inf
        self._milestone = math.inf
        self._peak = 0.0
        self._peak_s = 0.0

    def add(self, distance: float, now_s: float) -> bool:
        """Record a measurement, and return whether it shows progress."""
        self.distance = min(max(distance, TARGET_DISTANCE), CEILING)
        if self.distance > self._peak:
            self._peak = self.distance
            self._peak_s = now_s
        if self.distance > PROGRESS_FACTOR * self._milestone:
            return False
        self._milestone = self.distance
        return True

    def estimate_left_s(self, now_s: float, sweep_s: float) -> float:
        """Return the time until the target is reached. `sweep_s` is used until the decay has been measured."""
        if self.distance > PROGRESS_FACTOR * self._peak:
            return sweep_s * math.log(TARGET_DISTANCE / self.distance, SWEEP_FACTOR)
        return (now_s - self._peak_s) * math.log(TARGET_DISTANCE / self.distance, self.distance / self._peak)
