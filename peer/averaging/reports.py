"""What members tell an auxiliary peer in their offers, and what it concludes from that.

An auxiliary peer takes no steps and has no gradients. It takes its round and the lag of its momentum from the median
member, and learns from the members' own scores (see `peer.averaging.trust`) whose deltas are harmful.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from statistics import median_low
from typing import NamedTuple

from peer.averaging.neighbors import DEGREE
from peer.net.records.summary import Stage, StateSummary
from peer.net.wire.peer_pb2 import Offer

MIN_LAG_S, MAX_LAG_S = 1e-3, 1e9
"""Range to which a reported lag is clamped, since a member can send any value."""

CONFLICT_SHARE = 1 / 3
MIN_CONFLICTS = 2
"""A member is declined if it is in conflict with this fraction of a full set of neighbors, and with at least this many.

Two members are in conflict if either of them accuses the other.
"""


class Report(NamedTuple):
    """A member's progress, the lag of its outer momentum, and the partners that it accuses of harmful deltas."""

    round: int
    stage: Stage
    lag_s: float
    accused: frozenset[str] = frozenset()

    @classmethod
    def of(cls, offer: Offer, summary: StateSummary) -> Report:
        """Return the report in an offer, with all values within bounds."""
        lag_s = min(offer.lag_s, MAX_LAG_S) if offer.lag_s > MIN_LAG_S else MIN_LAG_S
        accused = frozenset(each[:32] for each in offer.accused[:DEGREE])
        return cls(summary.round, summary.stage, lag_s, accused)


def median_report(reports: Sequence[Report]) -> Report:
    """Return the median of each value, which a dishonest minority cannot move outside the honest members' range."""
    return Report(*map(median_low, zip(*(each[:-1] for each in reports), strict=True)))


def find_suspects(accusations: Mapping[str, Collection[str]], members: int) -> set[str]:
    """Return the few members whose removal settles most conflicts, as in a greedy vertex cover.

    An accusation shows only that one of two members is at fault, so it counts against both. A member that falsely
    accuses many others thus becomes the first suspect itself. The auxiliary peer declines a suspect's offers, but the
    suspect can still exchange with its neighbors. An honest suspect is therefore no worse off than in a swarm without
    an auxiliary peer.

    Args:
        accusations: For each member that is online, the ids of the partners that it accuses. Accusations of members
            that have left do not count against those who stay.
        members: Number of members.
    """
    conflicts = defaultdict[str, set[str]](set)
    for accuser, accused in accusations.items():
        for other in accused:
            conflicts[other].add(accuser)
            if other in accusations:
                conflicts[accuser].add(other)
    min_conflicts = max(MIN_CONFLICTS, math.ceil(CONFLICT_SHARE * min(DEGREE, members - 1)))
    suspects: set[str] = set()
    while conflicts:
        worst = max(sorted(conflicts), key=lambda name: len(conflicts[name] - suspects))
        if len(conflicts.pop(worst) - suspects) < min_conflicts:
            break
        suspects.add(worst)
    return suspects
