"""Decides which of the offered slices a peer has time and bandwidth for, so that no partner crowds out the others."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence
from functools import partial
from statistics import median_low
from typing import NamedTuple

from cachetools import FIFOCache

from peer.averaging.negotiation import check_offer, choose_slices
from peer.averaging.open_exchanges import BUSY, OpenExchanges
from peer.averaging.outcomes import ExchangeStats
from peer.averaging.pacing import Pacer
from peer.averaging.partners import LONGEST_REST_S
from peer.averaging.reports import Report, median_report
from peer.errors import Refusal
from peer.membership.member_list import MemberList
from peer.net.records.summary import StateSummary
from peer.net.wire.peer_pb2 import Offer
from peer.progress.stage import Stage
from peer.progress.token_count import partner_pull
from peer.replica.auxiliary import AuxiliaryReplica
from peer.replica.replica import Replica
from peer.system import runtime

MAX_TURNS = 4
"""Number of exchanges with other peers after which it is a partner's turn again.

Until then, its offers are served only from spare bandwidth. In a small swarm, the number is at most half the number of
live peers.
"""

RECENT_OFFERS = 16
"""Number of recent offers from which a peer counts the initiators that compete for its bandwidth."""

FASTER_RATIO = 1.5
"""An initiator may be told to wait if its allowance exceeds this multiple of the rate that this peer can use."""

MAX_REPORTS, RECENT_REPORTS = 512, 33
"""Number of members whose reports an auxiliary peer stores, and the most that it takes the median of."""

REPORT_ROUNDS, MIN_REPORT_S = 2, 5.0
"""The progress in a member's report expires after this many rounds or this many seconds, whichever is longer."""

MAX_SERVED_RATIO, SHARE_PERIOD_S = 3.0, 60.0
"""Limit on the number of slices that an auxiliary peer exchanges with one member in a period.

The limit is one sweep plus `MAX_SERVED_RATIO` times the number for the median member. The median includes only the
members that have been served in the same period, because those that have left would pull it down to zero.
"""

OVERLOADED = (
    "this auxiliary peer cannot keep up with its members, which take most of their exchanges to each other instead. "
    "Give it more upload bandwidth (--max-upload) or more cores, or add another one with: peer run appoint HOST"
)

NO_BUDGET = Refusal("budget", "no bandwidth to spare; retry later")
CROWDED = Refusal("busy", "the offered slices are in too many other exchanges; retry later")


class _Received(NamedTuple):
    """A report, with the revision of this peer's state and the time at which it has arrived."""

    report: Report
    revision: int
    time_s: float


class Admission:
    """Answers the valid offers that a peer receives."""

    def __init__(
        self, members: MemberList, replica: Replica, stats: ExchangeStats, exchanges: OpenExchanges, pacer: Pacer
    ) -> None:
        self._members = members
        self._replica = replica
        self._stats = stats
        self._exchanges = exchanges
        self._pacer = pacer
        self._initiators: deque[str] = deque(maxlen=RECENT_OFFERS)

    def record_offer(self, partner: str, offer: Offer) -> None:
        """Record that an offer has arrived, whether or not it is valid."""
        self._stats.table.touch(partner)
        self._initiators.append(partner)

    def observe(self) -> None:
        """Draw conclusions from the recent offers. Only an auxiliary peer has any to draw."""

    def choose_slices(self, partner: str, offer: Offer) -> Sequence[int] | Refusal:
        """Return the slices to accept, or the reason for declining all of them."""
        exchanges = self._exchanges
        if not (count := min(offer.max_slices, self._pacer.slices_to_accept(self._is_early(partner, offer)))):
            return NO_BUDGET
        # If two peers make offers to each other at the same time, each offer holds slices that the other one asks for.
        # To break the tie, the peer with the larger id treats the slices of its own offer as free.
        yielded = exchanges.unanswered(partner) if partner < self._members.peer_id else ()
        free = exchanges.free_slices(partner, except_for=yielded)
        # Only accepted exchanges count toward the quota. If unanswered offers counted too, two peers that are dialing
        # each other would both decline.
        quota = exchanges.slice_quota(partner, exchanges.accepted)
        slices = choose_slices(offer.slices, free, min(count, quota))
        return slices if slices and not exchanges.is_busy else BUSY

    def choose_one_bit(self, offer: Offer) -> bool:
        """Return whether to use `ONE_BIT_CODECS`, with which this peer sends more bits and the initiator fewer."""
        return False

    def retry_after_s(self, partner: str, offer: Offer, refusal: Refusal | None) -> float:
        """Return the time that an initiator should wait before its next offer, in seconds.

        `refusal` is None if the present offer has been accepted, in which case its exchange must already be open.
        """
        if refusal is NO_BUDGET:
            return min(self._pacer.refill_s(self._is_early(partner, offer)) + self._turn_wait_s(offer), LONGEST_REST_S)
        is_exhausted = refusal is BUSY if refusal else self._pacer.is_in_debt or not self._exchanges.has_free_slices
        return min(self._turn_wait_s(offer), LONGEST_REST_S) if is_exhausted else 0.0

    def _turn_wait_s(self, offer: Offer) -> float:
        """Return the time for which an initiator should wait if this peer has nothing to spare.

        Faster peers would otherwise keep sending offers, and leave this peer no bandwidth for the partners of its own
        choice. The wait is long enough for this peer to complete one minimal exchange with each of the other recent
        initiators, and as many exchanges of its own. An initiator that is not much faster does not have to wait.
        """
        status = self._replica.status
        pacer = self._pacer
        # Deltas are applied only between steps, so a sweep takes at least one step, however high the allowance is.
        sweep_s = max(pacer.sweep_s, 0.0 if status.stage > Stage.TRAINING else status.busy_s)
        allowed_bits = pacer.sweep_s * pacer.allowance
        if offer.allowance_bits_per_s * sweep_s <= FASTER_RATIO * allowed_bits:
            return 0.0
        return 2 * (len(set(self._initiators)) - 1) * sweep_s * min(0.5, pacer.min_slices / pacer.slices)

    def _is_early(self, partner: str, offer: Offer) -> bool:
        """Return whether a partner's turn has not come yet, in which case it is served only from spare bandwidth.

        A partner with a lower work weight has to wait longer for its turn. Work weights are ignored
        during the final averaging, because slow peers need it as much as fast ones.
        """
        ratio = self._replica.cap_weight(offer.summary.work_weight) / self._replica.work_weight
        if self._replica.stage >= Stage.ENDED:
            ratio = 1.0
        weight = min(1.0, ratio)
        turns = min(MAX_TURNS, len(self._members.live) // 2, self._stats.counts.exchanges)
        return round(weight * self._stats.table.exchanges_since(partner)) < turns


class AuxiliaryAdmission(Admission):
    """Answers the offers to an auxiliary peer, which serves many members concurrently instead of in turns."""

    _replica: AuxiliaryReplica

    def __init__(
        self, members: MemberList, replica: Replica, stats: ExchangeStats, exchanges: OpenExchanges, pacer: Pacer
    ) -> None:
        super().__init__(members, replica, stats, exchanges, pacer)
        self._reports = FIFOCache[str, _Received](MAX_REPORTS)
        self._diverted = 0.0
        self._period_end_s = runtime.monotonic()

    def record_offer(self, partner: str, offer: Offer) -> None:
        """Record an offer, and its report if it comes from a member that holds this peer's model."""
        super().record_offer(partner, offer)
        replica = self._replica
        if check_offer(offer, replica.run.run_id, replica.summary, replica.limits.max_lag, self._pacer.slices) is None:
            summary = StateSummary.from_wire(offer.summary)
            if self._members.is_possible(summary):
                self._reports[partner] = _Received(
                    Report.of(offer, summary), replica.status.revision, runtime.monotonic()
                )

    def observe(self) -> None:
        """Pass the median report on to the replica, and raise an alarm if it shows that this peer is overloaded."""
        replica = self._replica
        revision = replica.status.revision
        current = list(self._find_current_reports().values())
        current.sort(key=lambda each: each.time_s)  # Otherwise, the members that have joined last would decide alone.
        if recent := [each.report for each in current if each.revision == revision]:
            median = median_report(recent[-RECENT_REPORTS:])
            replica.queue.send("report", partial(self._follow_report, median, revision))
            self._diverted = median.diverted
        if replica.stage > Stage.TRAINING or not self._members.trainers:
            self._diverted = 0.0
        served_per_diverted = 1 / self._diverted - 1 if self._diverted else math.inf
        self._stats.check_minimum("overloaded", served_per_diverted, 1.0, OVERLOADED)

    def choose_slices(self, partner: str, offer: Offer) -> Sequence[int] | Refusal:
        """Return the slices to accept, or the reason for declining all of them."""
        exchanges = self._exchanges
        if not (count := min(offer.max_slices, self._pacer.slices_to_accept(False))) or self._is_greedy(partner):
            return NO_BUDGET
        if exchanges.is_busy or exchanges.jobs >= self._replica.max_jobs:
            return BUSY
        pull = partner_pull(self._replica.work_weight, self._replica.cap_weight(offer.summary.work_weight))
        # The slices are chosen in the partner's order of preference. This peer's own order hardly matters, because it
        # exchanges each slice far more often than the partner does.
        shareable = exchanges.shareable_slices(pull)
        slices = [index for index in offer.slices if index in shareable]
        if slices := slices[: min(count, exchanges.slice_quota(partner, exchanges.accepted))]:
            self._stats.table.touch(partner).served_slices += len(slices)
        return slices or (BUSY if shareable.intersection(offer.slices) else CROWDED)

    def choose_one_bit(self, offer: Offer) -> bool:
        """Return whether to use `ONE_BIT_CODECS`. They cost this peer more upload, so it must have some to spare."""
        return offer.one_bit and self._pacer.has_surplus

    def retry_after_s(self, partner: str, offer: Offer, refusal: Refusal | None) -> float:
        """Return how long an initiator should wait after its offer has been declined."""
        return min(self._pacer.refill_s(False), LONGEST_REST_S) if refusal is NO_BUDGET else 0.0

    def _find_current_reports(self) -> dict[str, _Received]:
        """Return the recent reports of the members that are present and within `max_lag` rounds of this peer.

        Other reports are left out, because a member that has stopped would keep the median round from advancing.
        """
        replica = self._replica
        since_s = runtime.monotonic() - max(MIN_REPORT_S, REPORT_ROUNDS * replica.status.round_s)
        absent = self._members.quorum.absent
        recent = {name: each for name, each in self._reports.items() if each.time_s > since_s and name not in absent}
        round = replica.status.round
        return {name: each for name, each in recent.items() if replica.limits.are_near(each.report.round, round)}

    def _follow_report(self, report: Report, revision: int) -> None:
        """Apply the median report to the replica, unless its state has been replaced since the reports arrived."""
        if self._replica.revision == revision:
            self._replica.follow_progress(report.round, report.stage)
            self._replica.follow_momentum(report.lag_s)

    def _is_greedy(self, partner: str) -> bool:
        """Return whether a partner has had far more than its share, which would leave the others too little."""
        table = self._stats.table
        if (now_s := runtime.monotonic()) >= self._period_end_s:
            self._period_end_s = now_s + SHARE_PERIOD_S
            for row in table.values():
                row.served_slices = 0
        served = [row.served_slices for row in table.values() if row.served_slices]
        excess = table.get(partner).served_slices - self._pacer.slices
        return len(served) > 2 and excess > MAX_SERVED_RATIO * median_low(served)
