"""Bounds on the work and the speed that peers report, and the weights with which their models are averaged.

The work in a model is counted by `peer.membership.work_counter`. Speeds only set the averaging weights, the step size
and the forecasts. When models are averaged, each peer is weighted by the square root of its recent speed.
"""

from collections.abc import Iterable, Sequence
from statistics import median_low

MAX_TOKENS = 10**18
MIN_WORK_WEIGHT, MAX_WORK_WEIGHT = 1e-12, 1e15

MIN_ROUNDS = 20
"""Approximate minimum number of rounds in a run with a token budget or a duration.

If a run would otherwise have fewer rounds, the rounds are shortened to reach this minimum.
"""


def bound_speeds(claims: Sequence[float | None], max_speed: float) -> list[float]:
    """Return the speed that is assumed for each of some peers, in work per second.

    Args:
        claims: The speeds that they report. A peer reports None during its first round, and then has the median speed.
        max_speed: See `peer.Run.max_speed`.
    """
    typical = median_low([each for each in claims if each is not None] or [0.0])
    return [min(typical if each is None else each, max_speed) for each in claims]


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
