"""Norm clipping of deltas, with a limit derived from the deltas of recent exchanges.

Honest partners have similar delta norms. In short runs, delta norms stayed below 3.2 times the running median (9.1
times for single tensors) and rarely exceeded twice the median. Deltas above the limit are scaled down, and deltas far
above the limit are refused. A peer observes a large median norm if it has been offline for a long time or was on the
smaller side of a network partition. The weights of such a peer can therefore move toward those of the majority, while
clipping limits that peer's effect on the others.

An exchange with a larger byte budget captures more of the difference between two models. Because the dominant
directions are sent first, the squared norm of a delta grows at most linearly with the budget. Reference norms that were
measured with a smaller budget are therefore multiplied by the square root of the ratio of the two budgets. Reference
norms are never scaled down.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from peer.errors import Refusal

MAX_PARTNERS = 32
"""Maximum number of partners whose deltas determine the limit. Only the latest delta from each partner is kept."""

MIN_PARTNERS = 4
"""Minimum number of partners required to compute a median.

With fewer partners, the smallest delta serves as the reference and no delta is refused.
"""

FIRST_SHARE = 1 / 4
"""Maximum delta norm as a fraction of the model's norm, used until `MIN_PARTNERS` partners are known."""

NEAR_SHARE = 1 / 64
"""Deltas whose norm is at most this fraction of the model's norm are never clipped."""

MAX_RATIO = 2.0
"""Maximum ratio of a delta's norm to the typical norm. Larger deltas are scaled down to this limit.

The limit is deliberately low. With a ratio of 4, an attacker who controls a quarter of the swarm could cause the honest
peers to diverge, which would inflate the typical norm.
"""

MAX_TENSOR_RATIO = 16.0
"""Maximum ratio of a single tensor's delta norm to the typical delta norm for that tensor.

This limit is higher than `MAX_RATIO` because vectors and matrices are exchanged differently. Vectors are sent
infrequently and in full, whereas matrices are sent frequently as low-rank approximations.
"""

REFUSAL_RATIO = 2.0
"""Maximum factor by which a delta is scaled down. Deltas that would require a larger factor are refused."""


@dataclass(frozen=True)
class DeltaNorms:
    """The per-parameter L2 norms of a delta, together with the size of the exchange in bytes."""

    norms: Mapping[str, float]
    bytes: int

    @property
    def norm(self) -> float:
        """L2 norm over the whole model."""
        return math.hypot(*self.norms.values())

    def scale_to(self, other: DeltaNorms) -> float:
        """Return the factor by which to scale this delta's norm to account for another exchange's byte budget.

        The factor is at least 1.
        """
        return math.sqrt(max(1.0, other.bytes / max(1, self.bytes)))


class DeltaClipper:
    """Clips each delta based on the norms of recent deltas from other partners.

    `sizes` maps parameter names to element counts.
    """

    def __init__(self, sizes: Mapping[str, int]) -> None:
        self._even = {name: math.sqrt(size / sum(sizes.values())) for name, size in sizes.items()}
        self._last: OrderedDict[str, DeltaNorms] = OrderedDict()

    def is_outlier(self, delta: DeltaNorms, model_norm: float) -> bool:
        """Return whether a delta should be checked on the validation set. Call this method before `clip`.

        A delta is an outlier if its norm exceeds `MAX_RATIO` times the median norm. If fewer than `MIN_PARTNERS`
        partners are known, the minimum norm is used instead of the median. The first delta is always treated as an
        outlier.
        """
        if len(self._last) >= MIN_PARTNERS:
            return self._excess(delta, model_norm) > 1
        return not self._last or delta.norm > MAX_RATIO * self._smallest(delta, model_norm)

    def clip(self, partner: str, delta: DeltaNorms, model_norm: float, may_refuse: bool = True) -> float | Refusal:
        """Record the norms of a delta and compute its scale factor.

        The result is a factor in (0, 1]. If the delta is too large, a refusal is returned instead.

        For an averaging weight w ≤ 1, the L2 norm of the resulting weight change is at most w × `MAX_RATIO` ×
        max(median norm, `NEAR_SHARE` × `model_norm`), regardless of `may_refuse`.
        """
        enough = len(self._last) >= MIN_PARTNERS
        excess = self._excess(delta, model_norm) if enough else self._first_excess(delta, model_norm)
        self._last[partner] = delta
        self._last.move_to_end(partner)
        if len(self._last) > MAX_PARTNERS:
            self._last.popitem(last=False)
        if may_refuse and enough and excess > REFUSAL_RATIO:
            detail = f"the delta was discarded because its norm is {excess:.0f} times the outlier threshold"
            return Refusal("proportion", detail)
        return 1 / max(1.0, excess)

    def _excess(self, delta: DeltaNorms, model_norm: float) -> float:
        """Return the largest ratio between a norm and its limit.

        Both the norm of the whole delta and the norms of the individual tensors are considered.
        """
        last = [(each, each.scale_to(delta)) for each in self._last.values()]
        typical = max(NEAR_SHARE * model_norm, _median(each.norm * scale for each, scale in last)) or 1
        ratios = [delta.norm / typical / MAX_RATIO]
        for name, norm in delta.norms.items():
            typical_norm = _median(each.norms[name] * scale for each, scale in last if each.norms.get(name))
            ratios.append(norm / max(typical_norm, self._even[name] * typical) / MAX_TENSOR_RATIO)
        return max(ratios)

    def _first_excess(self, delta: DeltaNorms, model_norm: float) -> float:
        """Return the ratio of a delta's norm to the limit that applies until `MIN_PARTNERS` partners are known."""
        limit = min(FIRST_SHARE * model_norm, REFUSAL_RATIO * MAX_RATIO * self._smallest(delta, model_norm))
        return delta.norm / (limit or 1)

    def _smallest(self, delta: DeltaNorms, model_norm: float) -> float:
        smallest = min((last.norm * last.scale_to(delta) for last in self._last.values()), default=math.inf)
        return max(NEAR_SHARE * model_norm, smallest)


def _median(norms: Iterable[float]) -> float:
    """Return the lower median, or 0 if there are fewer than `MIN_PARTNERS` values."""
    found = sorted(norms)
    return found[(len(found) - 1) // 2] if len(found) >= MIN_PARTNERS else 0.0
