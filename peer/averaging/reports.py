"""What members tell an auxiliary peer in their offers, and what it concludes from that.

An auxiliary peer takes no steps and has no gradients. It takes its round and the lag of its momentum from the median
member.
"""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median_low
from typing import NamedTuple

from peer.net.records.summary import StateSummary
from peer.net.wire.peer_pb2 import Offer
from peer.progress.stage import Stage

MIN_LAG_S, MAX_LAG_S = 1e-3, 1e9
"""Range to which a reported lag is clamped, since a member can send any value."""


class Report(NamedTuple):
    """A member's progress, the lag of its outer momentum, and its `AuxiliaryShare.diverted`."""

    round: int
    stage: Stage
    lag_s: float
    diverted: float = 0.0

    @classmethod
    def of(cls, offer: Offer, summary: StateSummary) -> Report:
        """Return the report in an offer, with all values within bounds."""
        lag_s = min(offer.lag_s, MAX_LAG_S) if offer.lag_s > MIN_LAG_S else MIN_LAG_S
        return cls(summary.round, summary.stage, lag_s, min(offer.diverted, 1.0) if offer.diverted > 0 else 0.0)


def median_report(reports: Sequence[Report]) -> Report:
    """Return the median of each value, which a few members that are far ahead or behind do not move."""
    return Report(*map(median_low, zip(*reports, strict=True)))
