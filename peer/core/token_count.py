"""Track the amount of work done by a swarm.

The total work determines when a run with a token budget ends. When models are averaged, each peer is weighted by the
square root of its recent training speed.

The local token count is exact. The counts of other peers are self-reported, so they are always either capped or
aggregated with a median.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from statistics import median_low

MAX_TOKENS = 10**18
MIN_WORK_WEIGHT, MAX_WORK_WEIGHT = 1e-12, 1e15
MAX_SPEED_RATIO = 4.0
"""Cap on another peer's self-reported speed, as a multiple of the fastest speed outside the fastest quarter of peers.

A peer that is honestly faster than this is undercounted by the others, which then finish a token budget after it.
"""

MIN_VOTERS = 4
SMALL_SWARM_SPEED_RATIO = 10.0
"""The ratio for fewer than `MIN_VOTERS` peers. Such a swarm often consists of one fast and one or two slow devices."""


def plausible_speeds(own: float, claims: Sequence[float | None], max_ratio: float = MAX_SPEED_RATIO) -> list[float]:
    """Return the speed that this peer assumes for each of some other peers, in work per second.

    Args:
        own: This peer's speed.
        claims: Self-reported speeds of a random sample of the other peers. A peer reports None during its first round,
            in which case the median speed is used instead.
        max_ratio: Cap on each claim (see `MAX_SPEED_RATIO`). The cap is never lower than `own`.
    """
    speeds = sorted([own, *(own if claim is None else claim for claim in claims)])
    typical = median_low(speeds)
    cap = max(own, speed_cap(speeds, max_ratio))
    return [typical if claim is None else min(claim, cap) for claim in claims]


def speed_cap(speeds: Sequence[float], max_ratio: float = MAX_SPEED_RATIO) -> float:
    """Return the highest plausible speed, given the speeds of some peers (see `MAX_SPEED_RATIO`)."""
    ratio = max_ratio if len(speeds) >= MIN_VOTERS else max(max_ratio, SMALL_SWARM_SPEED_RATIO)
    return math.inf if math.isinf(ratio) else ratio * sorted(speeds)[3 * len(speeds) // 4 - 1]


def bound_weight(claimed: float) -> float:
    """Clamp a self-reported work weight to a positive, finite value."""
    return min(claimed, MAX_WORK_WEIGHT) if claimed > MIN_WORK_WEIGHT else MIN_WORK_WEIGHT


def partner_pull(own: float, partner: float) -> float:
    """Return the fraction of the way by which this peer moves toward its partner in an exchange.

    The fraction is ½ if both peers have the same work weight.

    Since ``a * partner_pull(a, b) == b * partner_pull(b, a)``, any delta preserves the weighted mean.
    """
    own, partner = bound_weight(own), bound_weight(partner)
    return partner / (own + partner)


def tokens_at_round(round: int, claims: Iterable[tuple[int, int]]) -> int:
    """Estimate the token count at a round from several self-reported (round, tokens) pairs.

    Returns:
        The median of the token counts after they have been scaled linearly to `round`, or 0 if `claims` is empty.
    """
    scaled = [tokens * max(1, round) // max(1, at) for at, tokens in claims]
    return min(MAX_TOKENS, median_low(scaled or [0]))
