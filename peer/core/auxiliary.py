"""The weight of an *auxiliary peer*, which is a member with a fast connection that trains nothing (as in DeDLOC).

An exchange with an equal partner removes half of a peer's noise. An auxiliary peer weighs as much as several peers and
stays close to their mean, so an exchange with it removes most of that noise. Its weight also slows the swarm's mean,
which the outer optimizer makes up for. The auxiliary peer and the members compute it by the same rule.
"""

from __future__ import annotations

WEIGHT_RATIO = 4.0
"""The work weight of an auxiliary peer, as a multiple of that of the fastest member."""

MIN_SHARE, MAX_SHARE = 1 / 8, 1 / 3
"""Bounds on that weight as a fraction of the members' total.

A larger swarm needs a heavier partner, because the number of exchanges that can be open on one slice without
overshooting grows with the weight.
"""

FIXED_GAIN_SHARE = 1 / 16
"""Replaces both bounds in a run whose gain is fixed, and which therefore cannot make up for a heavy peer."""


def auxiliary_share(total_weight: float, is_gain_fixed: bool = False) -> float:
    """Return the work weight of one auxiliary peer, as a fraction of the members' total.

    Args:
        total_weight: The members' total work weight, in units of the largest one. A member that trains alone has no
            noise to average out, so its auxiliary peer weighs nothing and merely follows it.
        is_gain_fixed: Whether the run sets `OuterConfig.gain` to a number.
    """
    share = FIXED_GAIN_SHARE if is_gain_fixed else min(max(WEIGHT_RATIO / total_weight, MIN_SHARE), MAX_SHARE)
    return share * (1 - 1 / total_weight)
