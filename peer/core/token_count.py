"""The work of a swarm: its total, which ends a run with a token budget, and each peer's weight in averages.

A peer counts its own tokens exactly. Other peers' counts are self-reported, so they are only used through medians or
after being capped.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from statistics import fmean, median_low

MAX_TOKENS = 10**18
MIN_CLAIMS = 3
LIGHT_PULL = 0.5
"""A partner with a lower `partner_pull` is low-weight: it has less than a third of this peer's work weight."""

MIN_WORK_WEIGHT, MAX_WORK_WEIGHT = 1e-12, 1e15
MAX_SPEED_RATIO = 10.0
"""A peer that claims to be faster than this one counts as at most this many peers of median speed. Honest GPUs
differ by up to this factor, and peers agree on the learning rate only while none of them is capped."""


def combined_speed(own: float, claims: Sequence[float | None], peers: int) -> float:
    """Return the combined throughput of all other peers in tokens per second.

    Args:
        own: This peer's speed.
        claims: Speeds of a random sample of the others. None (a peer in its first round) counts as the median.
        peers: Number of other peers.
    """
    typical = median_low([own, *(own if claim is None else claim for claim in claims)])
    cap = max(own, MAX_SPEED_RATIO * typical)
    return peers * fmean(typical if claim is None else min(claim, cap) for claim in claims) if claims else 0.0


def max_plausible_weight(own: float, claims: Sequence[float]) -> float:
    """Return the work weight above which a claim is an outlier, or infinity if too few peers are known."""
    return MAX_SPEED_RATIO * max(own, median_low([own, *claims])) if len(claims) >= MIN_CLAIMS else math.inf


def bound_weight(claimed: float) -> float:
    """Clamp a claimed work weight to a positive, finite value."""
    return min(claimed, MAX_WORK_WEIGHT) if claimed > MIN_WORK_WEIGHT else MIN_WORK_WEIGHT


def partner_pull(own: float, partner: float) -> float:
    """Return the scale (0 to 2) of this peer's side of a delta, which is 1 for a partner of equal work weight.

    Since ``a * partner_pull(a, b) == b * partner_pull(b, a)``, any delta preserves the weighted mean.
    """
    own, partner = bound_weight(own), bound_weight(partner)
    return 2 * partner / (own + partner)


def tokens_at_round(round: int, claims: Iterable[tuple[int, int]]) -> int:
    """Return the median of several (round, tokens) claims, each scaled to the given round, or 0 if empty."""
    scaled = [tokens * max(1, round) // max(1, at) for at, tokens in claims]
    return min(MAX_TOKENS, median_low(scaled or [0]))
