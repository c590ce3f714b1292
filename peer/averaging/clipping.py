"""Clipping of deltas to a radius that follows from the distances to recent partners.

This is centered clipping (Karimireddy et al., arXiv:2012.10333) with an adaptive radius. Honest partners are at similar
distances, so a minority cannot move a peer much farther than an honest partner does. A peer that has been offline, or
on the smaller side of a network partition, is far from most partners. Its radius therefore grows until it can move
toward the majority, while its effect on the others remains limited.

Exchanges cover different parts of the model, so distances are measured as the root mean square (RMS) of each tensor.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from statistics import median_low

from cachetools import FIFOCache

MAX_PARTNERS = 9
"""Number of recent partners that determine the radius. Only the latest delta from each partner counts."""

MAX_RATIO = 2.0
"""Ratio of the radius to the median distance."""

FAR_RADII = 2.0
"""Beyond this many radii, the norm of the clipped delta decreases in inverse proportion to the distance."""

FIRST_RADIUS = 1 / 4
MIN_RADIUS = 1 / 32
"""The radius for a tensor's first delta and the smallest radius, as fractions of the RMS of the model."""


class DeltaClipper:
    """Tracks the radius of each tensor."""

    def __init__(self) -> None:
        # tensor name → partner → RMS
        self._recent = defaultdict[str, FIFOCache[str, float]](lambda: FIFOCache(MAX_PARTNERS))
        self._peak_lr = 0.0

    def clip(self, rms: Mapping[str, float], model_rms: float) -> dict[str, float]:
        """Return the factor in (0, 1] by which each tensor of a delta is multiplied.

        Args:
            rms: RMS of the delta of each tensor, keyed by name.
            model_rms: RMS of all of this peer's weights.
        """
        ratios = {name: value / self._radius(name, model_rms) for name, value in rms.items()}
        return {name: 1 / max(1.0, ratio, ratio * ratio / FAR_RADII) for name, ratio in ratios.items()}

    def record(self, partner: str, rms: Mapping[str, float], model_rms: float) -> None:
        """Record the RMS of each tensor of a delta, limited to the radius. A delta thus at most doubles a radius."""
        for name, value in rms.items():
            limited = min(value, self._radius(name, model_rms))
            self._recent[name].pop(partner, None)  # so that `follow_lr` visits the partners from oldest to newest
            self._recent[name][partner] = limited

    def follow_lr(self, lr: float) -> None:
        """Scale up the recorded distances if the learning rate has reached a new maximum, as during the warm-up."""
        if lr > self._peak_lr:
            if not self._peak_lr:
                self._recent.clear()  # Distances from before the first step say nothing about those that follow.
            for recent in self._recent.values():
                recent.update({partner: rms * lr / self._peak_lr for partner, rms in recent.items()})
            self._peak_lr = lr

    def _radius(self, name: str, model_rms: float) -> float:
        model_rms = model_rms or 1.0
        if not (recent := self._recent[name]):
            return FIRST_RADIUS * model_rms
        return max(MAX_RATIO * median_low(recent.values()), MIN_RADIUS * model_rms)
