"""Clipping of deltas to a radius that follows from the distances to recent partners.

This is centered clipping (Karimireddy et al., arXiv:2012.10333) with an adaptive radius. Honest partners are at similar
distances, so a minority cannot move a peer much farther than an honest partner does. A peer that has been offline, or
on the smaller side of a network partition, is far from most partners. Its radius therefore grows until it can move
toward the majority, while its effect on the others remains limited.

Exchanges cover different parts of the model, so distances are measured as the root mean square (RMS) of each tensor. A
small tensor is exchanged only once per sweep, and its own history would be several sweeps old. Its radius therefore
also grows with the RMS of whole deltas, which every exchange measures.

An honest partner that is much faster than the others makes more progress between exchanges, so it is farther away. With
the common radius, the slow majority would discard its work. It therefore has a radius of its own (`FastPartners`).
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping, Set

from cachetools import LRUCache

from peer.averaging.partner_median import MAX_PARTNERS, PartnerMedian

MAX_RATIO = 2.0
"""Ratio of the radius to the median distance."""

FALLOFF = 3
"""A delta whose length is k > 1 times the radius is divided by k to this power.

Ordinary clipping has a power of 1. With a higher power, a partner has less effect the farther away it is.
"""

FIRST_RADIUS = 1 / 4
MIN_RADIUS = 1 / 32
"""The radius for a tensor's first delta and the smallest radius, as fractions of the RMS of the model."""

FAST_WEIGHT_RATIO = 1.4
"""A partner is fast if its work weight exceeds this multiple of the median, which means about twice the speed."""


class DeltaClipper:
    """Tracks the radius of each tensor.

    In `clip` and `record`, `norms` holds the L2 norm of the delta of each tensor, `sizes` its number of exchanged
    elements, and `model_rms` is the RMS of all of this peer's weights.
    """

    def __init__(self) -> None:
        self._distance = 0.0  # the median of `_distances`, limited in its growth
        self._distances = PartnerMedian()  # RMS of whole deltas
        self._absolute = defaultdict[str, PartnerMedian](PartnerMedian)  # RMS of each tensor
        self._relative = defaultdict[str, PartnerMedian](PartnerMedian)  # the same, divided by `_distance` at the time

    def clip(self, norms: Mapping[str, float], sizes: Mapping[str, int], model_rms: float) -> dict[str, float]:
        """Return the factor in (0, 1] by which each tensor of a delta is multiplied."""
        ratios = {name: norm / math.sqrt(sizes[name]) / self._radius(name, model_rms) for name, norm in norms.items()}
        return {name: min(1.0, 1 / ratio) ** FALLOFF if ratio else 1.0 for name, ratio in ratios.items()}

    def record(self, partner: str, norms: Mapping[str, float], sizes: Mapping[str, int], model_rms: float) -> None:
        """Update the radii with the size of a delta.

        The recorded size is limited to the current radius, so one delta can at most double a radius, even if there are
        no other partners to outvote it.
        """
        limited = {
            name: min(norm / math.sqrt(sizes[name]), self._radius(name, model_rms)) for name, norm in norms.items()
        }
        if not (rms := math.hypot(*norms.values()) / math.sqrt(sum(sizes.values()))):
            return  # Equal weights, as before the first step, say nothing about the distances that follow.
        self._distances.add(partner, rms)
        max_distance = max(MAX_RATIO * self._distance, MIN_RADIUS * (model_rms or 1.0))
        self._distance = min(self._distances.value or rms, max_distance if self._distance else math.inf)
        for name, value in limited.items():
            self._absolute[name].add(partner, value)
            self._relative[name].add(partner, value / self._distance)

    def forget(self, partners: Set[str]) -> None:
        """Stop counting the distances to some partners, from the next call to `record` on."""
        for median in (self._distances, *self._absolute.values(), *self._relative.values()):
            median.forget(partners)

    def _radius(self, name: str, model_rms: float) -> float:
        model_rms = model_rms or 1.0
        if (absolute := self._absolute[name].value) is None:
            return FIRST_RADIUS * model_rms
        scaled = (self._relative[name].value or 0.0) * self._distance
        return max(MAX_RATIO * max(absolute, scaled), MIN_RADIUS * model_rms)


class FastPartners:
    """Keeps a separate `DeltaClipper` for each fast partner, whose radius can double with each of its deltas."""

    def __init__(self) -> None:
        self._weights = PartnerMedian()
        self._clippers = LRUCache[str, DeltaClipper](MAX_PARTNERS)

    def find_clipper(self, partner: str, weight: float) -> DeltaClipper | None:
        """Record the work weight of a partner, and return its clipper if it is fast."""
        self._weights.add(partner, weight)
        if weight <= FAST_WEIGHT_RATIO * (self._weights.value or weight):
            return None
        return self._clippers.setdefault(partner, DeltaClipper())

    def forget(self, partners: Set[str]) -> None:
        """Stop comparing speeds with those of some partners."""
        self._weights.forget(partners)
