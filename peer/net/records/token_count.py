"""Track the amount of work done by a swarm.

The total work determines when a run with a token budget ends. When models are averaged, each peer is weighted by the
square root of its recent training speed.

The local token count is exact. The counts of other peers are self-reported, so they are always either capped or
aggregated with a median.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from statistics import median_low

MAX_TOKENS = 10**18
MIN_WORK_WEIGHT, MAX_WORK_WEIGHT = 1e-12, 1e15
MAX_SPEED_RATIO = 12.0
"""Cap on another peer's self-reported speed, as a multiple of the fastest speed outside the fastest quarter of peers.

It leaves room for a GPU among CPUs that are ten times slower. A peer that is honestly faster still is undercounted by
the others, unless the run's `max_speed` says that such devices are expected.
"""

MIN_ROUNDS = 20
"""Approximate minimum number of rounds in a run with a token budget or a duration.

If a run would otherwise have fewer rounds, the rounds are shortened to reach this minimum.
"""

MAX_GROWTH = 32.0
"""Multiple of its mean speed so far that a swarm is believed to have had while a peer was away."""

MAX_STEP_RATIO = 4.0
"""The tighter cap for the speeds that set the step size, where an overstatement does more harm than an undercount."""


def plausible_speeds(
    own: float, claims: Sequence[float | None], max_speed: float | None = None, max_ratio: float = MAX_SPEED_RATIO
) -> list[float]:
    """Return the speed that this peer assumes for each of some other peers, in work per second.

    Args:
        own: This peer's speed.
        claims: Self-reported speeds of a random sample of the other peers. A peer reports None during its first round,
            in which case the median speed is used instead.
        max_speed: The run's cap on each claim. If None, `max_ratio` applies, but the cap is at least `own`.
        max_ratio: See `MAX_SPEED_RATIO`.
    """
    speeds = sorted([own, *(own if claim is None else claim for claim in claims)])
    cap = max_speed or max(own, max_ratio * speeds[3 * len(speeds) // 4 - 1])
    return [min(median_low(speeds) if claim is None else claim, cap) for claim in claims]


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
