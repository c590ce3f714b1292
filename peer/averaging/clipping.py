"""Norm clipping of deltas, with a limit derived from the deltas of recent exchanges.

Honest partners have similar delta norms. Deltas above the limit are scaled down, and deltas far above the limit are
refused. A peer observes a large median norm if it has been offline for a long time or was on the smaller side of a
network partition. The weights of such a peer can therefore move toward those of the majority, while clipping limits
that peer's effect on the others.

Exchanges cover different parts of the model, so deltas are compared by the root mean square (RMS) of each tensor.
Distances between peers grow with the learning rate, so recorded values are scaled up as the learning rate warms up.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping
from statistics import median_low
from typing import NamedTuple

MAX_PARTNERS = 9
"""Number of recent partners whose deltas determine the limit. Only the latest delta from each partner is kept."""

MIN_PARTNERS = 4
"""Minimum number of partners required to compute a median.

With fewer partners, the smallest delta serves as the reference, the limit is `REFUSAL_RATIO` times as high, and no
delta is refused.
"""

FIRST_SHARE = 1 / 4
"""Maximum RMS of a delta as a fraction of the RMS of the weights, used until `MIN_PARTNERS` partners are known."""

NEAR_SHARE = 1 / 64
"""Deltas whose RMS is at most this fraction of the RMS of the weights are never clipped."""

MAX_RATIO = 2.0
"""Maximum ratio of a delta's norm to the typical norm. Larger deltas are scaled down to this limit.

The limit is deliberately low. With a ratio of 4, an attacker who controls a quarter of the swarm could cause the honest
peers to diverge, which would inflate the typical norm.
"""

MAX_TENSOR_RATIO = 16.0
"""Maximum ratio of a single tensor's delta to its typical delta, which keeps an attack from focusing on one tensor."""

REFUSAL_RATIO = 2.0
"""Maximum factor by which a delta is scaled down. Deltas that would require a larger factor are refused."""


class Verdict(NamedTuple):
    """How a delta compares with recent deltas.

    Attributes:
        factor: The factor in (0, 1] by which the delta has to be scaled down.
        is_outlier: Whether the delta should be checked on the validation set.
        is_excessive: Whether the delta is so large that it should be refused.
    """

    factor: float
    is_outlier: bool
    is_excessive: bool


class DeltaClipper:
    """Clips each delta based on recent deltas of the same tensors."""

    def __init__(self) -> None:
        self._recent: dict[str, dict[str, float]] = defaultdict(dict)  # tensor name → partner → RMS, oldest first
        self._peak_lr = 0.0

    def judge(self, partner: str, norms: Mapping[str, float], sizes: Mapping[str, int], model_rms: float) -> Verdict:
        """Compare a delta with recent ones, and record it.

        Args:
            partner: Peer id of the partner.
            norms: L2 norm of the delta of each tensor.
            sizes: Number of exchanged elements of each tensor.
            model_rms: RMS of all of this peer's weights.
        """
        known = min(len(self._recent[name]) for name in norms)
        root_size = math.sqrt(sum(sizes.values()))
        rms = {name: norm / math.sqrt(sizes[name]) for name, norm in norms.items()}
        whole_rms = math.hypot(*norms.values()) / root_size
        usual = {name: self._usual_rms(name) for name in norms}
        whole_usual = math.hypot(*(usual[name] * math.sqrt(sizes[name]) for name in norms)) / root_size
        whole_usual = max(whole_usual, NEAR_SHARE * model_rms) or 1.0
        for name, value in rms.items():
            self._record(name, partner, value)

        if known < MIN_PARTNERS:
            limit = min(FIRST_SHARE * model_rms, REFUSAL_RATIO * MAX_RATIO * whole_usual) or 1.0
            return Verdict(1 / max(1.0, whole_rms / limit), not known or whole_rms > MAX_RATIO * whole_usual, False)
        tensor_ratio = max(rms[name] / max(usual[name], whole_usual) for name in norms)
        excess = max(whole_rms / whole_usual / MAX_RATIO, tensor_ratio / MAX_TENSOR_RATIO)
        return Verdict(1 / max(1.0, excess), excess > 1, excess > REFUSAL_RATIO)

    def follow_lr(self, lr: float) -> None:
        """Scale the recorded deltas if the learning rate has reached a new maximum."""
        if lr > self._peak_lr:
            if self._peak_lr:
                for recent in self._recent.values():
                    recent.update({partner: rms * lr / self._peak_lr for partner, rms in recent.items()})
            else:
                self._recent.clear()  # Deltas from before the first step say nothing about those that follow.
            self._peak_lr = lr

    def _usual_rms(self, name: str) -> float:
        values = self._recent[name].values()
        return median_low(values) if len(values) >= MIN_PARTNERS else min(values, default=math.inf)

    def _record(self, name: str, partner: str, rms: float) -> None:
        recent = self._recent[name]
        recent.pop(partner, None)
        recent[partner] = rms
        if len(recent) > MAX_PARTNERS:
            del recent[next(iter(recent))]
