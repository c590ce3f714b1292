"""Track the amount of work done by a swarm.

The total work determines when a run with a token budget ends. When models are averaged, each peer is weighted by its
recent training speed.

The local token count is exact. The counts of other peers are self-reported, so they are always either capped or
aggregated with a median.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from statistics import fmean, median_low

MAX_TOKENS = 10**18
MIN_CLAIMS = 3
LIGHT_PULL = 0.25
"""Value of `partner_pull` below which a partner is considered to have a low work weight.

The work weight of such a partner is less than one third of this peer's work weight.
"""

MIN_WORK_WEIGHT, MAX_WORK_WEIGHT = 1e-12, 1e15
MAX_SPEED_RATIO = 10.0
"""Cap on another peer's self-reported speed, as a multiple of the median speed.

The cap is never lower than this peer's own speed. The ratio is large enough to cover typical speed differences between
GPUs. If a correctly reported speed were capped, the peers would compute different learning rates.
"""


def combined_speed(own: float, claims: Sequence[float | None], peers: int) -> float:
    """Return the combined throughput of all other peers in tokens per second.

    Args:
        own: This peer's speed in tokens per second.
        claims: Self-reported speeds of a random sample of the other peers. A peer reports None during its first round,
            in which case the median speed is used instead.
        peers: Number of other peers.
    """
    typical = median_low([own, *(own if claim is None else claim for claim in claims)])
    cap = max(own, MAX_SPEED_RATIO * typical)
    return peers * fmean(typical if claim is None else min(claim, cap) for claim in claims) if claims else 0.0


def max_plausible_weight(own: float, claims: Sequence[float]) -> float:
    """Return the largest plausible work weight, or infinity if too few peers are known."""
    return MAX_SPEED_RATIO * max(own, median_low([own, *claims])) if len(claims) >= MIN_CLAIMS else math.inf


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
