"""Averaging with an auxiliary peer: everything in which it differs from averaging between two members.

A member prefers an auxiliary peer to its neighbors, because an exchange with it removes more noise (see
`peer.replica.auxiliary`). The auxiliary peer only answers offers, since every member can dial it. It takes no steps and
has no gradients, so it takes its round and the lag of its momentum from what the median member reports in its offers.

    `WithAuxiliary`       the rules of an exchange for the member
    `AuxiliaryShare`      how much of its exchanges the member takes there
    `ServerOrder`         to which of several auxiliary peers it takes them
    `AsAuxiliary`         the rules of an exchange for the auxiliary peer
    `AuxiliaryAdmission`  which offers it accepts, and what it learns from them
"""

import math
from collections import deque
from collections.abc import Iterable, Sequence
from functools import partial
from statistics import median_high, median_low
from typing import NamedTuple

from cachetools import FIFOCache

from peer.averaging.admission import NO_BUDGET, Admission
from peer.averaging.codec import ONE_BIT_RATIO
from peer.averaging.exchange import Exchange
from peer.averaging.gate import Gate
from peer.averaging.negotiation import check_offer
from peer.averaging.observer import SwarmObserver
from peer.averaging.open_exchanges import BUSY, OpenExchanges
from peer.averaging.outcomes import ExchangeStats
from peer.averaging.pacing import Pacer
from peer.averaging.partners import LONGEST_REST_S, PartnerTable
from peer.averaging.policy import Policy
from peer.errors import Refusal
from peer.membership.member_list import MemberList
from peer.net.records.summary import StateSummary
from peer.net.wire.peer_pb2 import Answer, Offer
from peer.progress.stage import Stage
from peer.progress.token_count import bound_weight, partner_pull
from peer.replica.auxiliary import AuxiliaryReplica
from peer.replica.replica import Replica
from peer.system import runtime

LIMITED_SHARE, AMPLE_SHARE = 0.9, 0.1
"""Fraction of its upload that a peer spends on auxiliary peers, if its upload is the limit and if it is not.

The rest goes to its neighbors. This keeps their scores up to date, and lets averaging continue if an auxiliary
peer fails.
"""

RECENT_EXCHANGES = 64
"""Number of exchanges over which that fraction and `AuxiliaryShare.diverted` are measured."""

AWAY = ("unreachable", "starting", "stopping")
"""Reasons for a prompt refusal which show that an auxiliary peer is down, rather than overloaded."""

TIMED_EXCHANGES = 8
"""Number of recent exchanges with neighbors with whose duration those with an auxiliary peer are compared."""

MIN_WINDOW, MAX_GROWTH = 1 / 16, 4.0
"""The smallest `SliceWindow`, and the largest factor by which one grows while its slices are exchanged once."""

SERVERS_PER_SHORTAGE, TOLERATED_SHORTAGES = 1 / 8, 1 / 64
"""How much a `ServerOrder` widens when the one-bit codec is refused, and the share of refusals at which it settles."""

MAX_AUXILIARY_OPEN = 256
"""Maximum number of open exchanges of an auxiliary peer, which serves many members at once."""

MIN_LAG_S, MAX_LAG_S = 1e-3, 1e9
"""Range to which a reported lag is clamped, since a member can send any value."""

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

CROWDED = Refusal("busy", "the offered slices are in too many other exchanges; retry later")


# ---------------------------------------------------------------------- the member's side


class WithAuxiliary(Policy):
    """How a member averages with an auxiliary peer."""

    has_gradients = False
    is_mutual = False
    may_hold_all_slices = True  # The organizer has appointed it, and a `SliceWindow` limits it if it is slow.
    is_partner_paced = False
    is_partner_the_mean = True

    def __init__(self, share: AuxiliaryShare) -> None:
        self._share = share

    def slices_to_reserve(self, count: int) -> int:
        """Return `count`. The partner shares its slices among members, and may keep the offer waiting in a queue."""
        return count

    def extend_offer(self, offer: Offer, replica: Replica, pacer: Pacer) -> None:
        """Offer the one-bit codec if the download bandwidth allows it, and add the values of a `Report`."""
        offer.one_bit = pacer.download_allowance >= ONE_BIT_RATIO * pacer.allowance
        offer.lag_s = replica.outer.lag_steps * replica.status.step_s
        offer.diverted = self._share.diverted

    def record_acceptance(self, offer: Offer, answer: Answer) -> None:
        """Record whether the partner has had the upload for the one-bit codec."""
        if offer.one_bit and answer.swapped:
            self._share.order.record(is_short=not answer.one_bit)

    def weigh_partner(self, replica: Replica, claimed_weight: float) -> float:
        """Return the claimed weight, since the partner has no training speed and is meant to outweigh any member."""
        return bound_weight(claimed_weight)

    def lead_ratio(self, own_weight: float, partner_weight: float) -> float:
        """Return at most 1. The partner is not ahead if it is heavier, but is still catching up if it is lighter."""
        return min(1.0, super().lead_ratio(own_weight, partner_weight))


class SliceWindow:
    """The number of slices that a member may have in open exchanges with one auxiliary peer.

    An auxiliary peer that is short of upload without knowing it accepts every offer, and then keeps the slices waiting
    in its queue, where no neighbor can have them. Like a delay-based congestion window in TCP, this window shrinks
    until exchanges take no longer than a target. Below one slice, the member pauses between its exchanges, so that the
    queue stays short however many members there are.

    Args:
        slices: Number of slices of the model, at which the window starts.
    """

    def __init__(self, slices: int) -> None:
        self._max_slices = slices
        self._slices = float(slices)
        self._pause_end_s = -math.inf

    def room(self, held: int, now_s: float) -> int:
        """Return the number of slices that a new exchange may have, if open exchanges hold `held` slices."""
        if self._slices == self._max_slices:
            return self._max_slices
        return 0 if now_s < self._pause_end_s else max(0, math.ceil(self._slices) - held)

    def record(self, slices: int, seconds: float, target_s: float, now_s: float, max_pause_s: float) -> None:
        """Record an exchange. The exchanges of a whole window scale it by the ratio of the target to their duration."""
        ratio = target_s / max(seconds, target_s / MAX_GROWTH)
        scaled = self._slices * ratio ** min(1.0, slices / self._slices)
        self._slices = min(self._max_slices, max(MIN_WINDOW, scaled))
        self._pause_end_s = now_s + min(max_pause_s, target_s * (1 / self._slices - 1))


class ServerOrder:
    """Concentrates a member's exchanges on as few auxiliary peers as can carry them.

    An auxiliary peer is the closer to the swarm's mean, the more members it hears from. All members therefore fill them
    in the same order, and use more of them while those in use are short of upload. One that is busy, slow or down is
    skipped anyway. The others are *spares*, which get just enough exchanges to stay as current as a member.
    """

    def __init__(self) -> None:
        self._ids: list[str] = []
        self._used = 1.0

    def update(self, auxiliaries: Iterable[str]) -> None:
        """Set the ids of the live auxiliary peers."""
        self._ids = sorted(auxiliaries)

    def record(self, is_short: bool) -> None:
        """Record whether an auxiliary peer was short of upload when it accepted an offer."""
        used = self._used + SERVERS_PER_SHORTAGE * (is_short - TOLERATED_SHORTAGES)
        self._used = max(1.0, min(used, len(self._ids)))

    def preference(self, auxiliary: str, members: int) -> float:
        """Return how often a live auxiliary peer should be chosen, relative to the first, in a swarm of `members`."""
        return min(1.0, max(1 / members, self._used - self._ids.index(auxiliary)))


class AuxiliaryShare:
    """Gives the auxiliary peers their share of a member's upload, as far as they keep up with it.

    Attributes:
        diverted: The fraction of its recent offers that this peer has taken to neighbors while its upload was the limit
            and an auxiliary peer was serving. It is at most about 1 - `LIMITED_SHARE` unless they are overloaded.
        order: Divides the share among the auxiliary peers.
    """

    def __init__(self, replica: Replica) -> None:
        self.diverted = 0.0
        self.order = ServerOrder()
        self._replica = replica
        self._share = AMPLE_SHARE
        self._excess_bytes = 0.0  # what the auxiliary peers have recently received beyond their share
        self._neighbor_s: deque[float] = deque(maxlen=TIMED_EXCHANGES)
        self._windows: dict[str, SliceWindow] = {}  # of the auxiliary peers that have served this peer
        self._serving: set[str] = set()  # those that have done so since they were last away

    def is_due(self, pacer: Pacer) -> bool:
        """Return whether the auxiliary peers have received no more than their share of the recent upload."""
        self._share = LIMITED_SHARE if pacer.is_upload_limited else AMPLE_SHARE
        return self._excess_bytes <= 0

    def room(self, partner: str, held: int) -> float:
        """Return the number of slices that a new exchange with a partner may have, besides the `held` ones."""
        window = self._windows.get(partner)
        return math.inf if window is None else window.room(held, runtime.monotonic())

    def keep_only(self, auxiliaries: set[str], has_neighbors: bool) -> None:
        """Forget the auxiliary peers that have left. Without working neighbors, even a slow one is used in full."""
        self.order.update(auxiliaries)
        self._windows = {name: each for name, each in self._windows.items() if has_neighbors and name in auxiliaries}
        self._serving &= self._windows.keys()
        if not self._serving:
            self.diverted = 0.0

    def record(self, exchange: Exchange, pacer: Pacer, shares_bandwidth: bool) -> None:
        """Record an exchange that has ended, on the connection that leads to the auxiliary peers or on another."""
        if isinstance(exchange.policy, WithAuxiliary):
            self._record_auxiliary(exchange, pacer)
        else:
            self._record_neighbor(exchange, shares_bandwidth)

    def _record_neighbor(self, exchange: Exchange, shares_bandwidth: bool) -> None:
        if not exchange.applied:
            return
        self._neighbor_s.append(runtime.monotonic() - exchange.began_s)
        if shares_bandwidth:
            self._record_upload(exchange.bytes[0], is_auxiliary=False)
            if exchange.role == "initiator" and self._serving:
                self._record_offer(is_diverted=self._share == LIMITED_SHARE)

    def _record_auxiliary(self, exchange: Exchange, pacer: Pacer) -> None:
        """Record an exchange with an auxiliary peer that has ended.

        A failed one counts with its planned size. Otherwise, an auxiliary peer that keeps failing would never use up
        its share, and would always be tried first.
        """
        self._record_upload(exchange.bytes[0] if exchange.applied else exchange.reserved_bytes, is_auxiliary=True)
        now_s = runtime.monotonic()
        seconds = now_s - exchange.began_s
        target_s = self._target_s(pacer, exchange.pull)
        is_late = bool(exchange.slices) and seconds > target_s  # Also an unanswered offer holds slices.
        if (exchange.applied or is_late) and target_s < math.inf:
            window = self._windows.setdefault(exchange.partner, SliceWindow(pacer.slices))
            # An auxiliary peer learns the round from the offers, so a pause lasts no longer than that.
            window.record(len(exchange.slices), seconds, target_s, now_s, self._replica.status.round_s)
        if exchange.applied:
            self._serving.add(exchange.partner)
            self._record_offer(is_diverted=False)
        elif not is_late and exchange.refusal().reason in AWAY:
            self._serving.discard(exchange.partner)

    def _target_s(self, pacer: Pacer, pull: float) -> float:
        """Return for how long an exchange may hold its slices before a neighbor would make better use of them.

        An exchange with a neighbor has a pull of 1/2, so one with a higher pull may take longer in proportion.
        Slices are not scarce while an exchange is shorter than half a sweep, the interval between offers, or a step.
        """
        neighbor_s = median_high(self._neighbor_s or [math.inf])
        return max(max(1.0, 2 * pull) * neighbor_s, pacer.sweep_s / 2, pacer.interval_s, self._replica.status.step_s)

    def _record_upload(self, size_bytes: float, is_auxiliary: bool) -> None:
        """Count an exchange, as in deficit round robin.

        The excess is at most one exchange. A burst would otherwise be paid for with a pause of many rounds, in which
        the auxiliary peer falls behind and has to download the model.
        """
        added_bytes = (is_auxiliary - self._share) * size_bytes
        kept_bytes = self._excess_bytes * (1 - 1 / RECENT_EXCHANGES)
        self._excess_bytes = added_bytes + (min(kept_bytes, 0.0) if is_auxiliary and size_bytes else kept_bytes)

    def _record_offer(self, is_diverted: bool) -> None:
        self.diverted += (is_diverted - self.diverted) / RECENT_EXCHANGES


# ---------------------------------------------------------------------- the auxiliary peer's side


class AsAuxiliary(Policy):
    """How an auxiliary peer averages with a member."""

    is_server = True
    max_open = MAX_AUXILIARY_OPEN
    has_gradients = False
    may_hold_all_slices = True
    decodes_in_advance = True  # Many deltas arrive at once, and worker threads can decode them on several cores.

    def lead_ratio(self, own_weight: float, partner_weight: float) -> float:
        """Return 1, since this peer's weight says nothing about its progress."""
        return 1.0


class Report(NamedTuple):
    """A member's progress, the lag of its outer momentum, and 1 - `AuxiliaryShare.diverted`."""

    round: int
    stage: Stage
    lag_s: float
    served: float = 1.0

    @classmethod
    def of(cls, offer: Offer, summary: StateSummary) -> Report:
        """Return the report in an offer, with all values within bounds."""
        lag_s = min(offer.lag_s, MAX_LAG_S) if offer.lag_s > MIN_LAG_S else MIN_LAG_S
        return cls(summary.round, summary.stage, lag_s, 1 - min(offer.diverted, 1.0) if offer.diverted > 0 else 1.0)


def median_report(reports: Sequence[Report]) -> Report:
    """Return the median of each value, which a few members that are far ahead or behind do not move."""
    return Report(*map(median_low, zip(*reports, strict=True)))


class _Received(NamedTuple):
    """A report, with the revision of this peer's state and the time at which it has arrived."""

    report: Report
    revision: int
    time_s: float


class AuxiliaryAdmission(Admission):
    """Answers the offers to an auxiliary peer, which serves many members concurrently instead of in turns."""

    _replica: AuxiliaryReplica

    def __init__(
        self,
        members: MemberList,
        replica: Replica,
        table: PartnerTable,
        gate: Gate,
        stats: ExchangeStats,
        exchanges: OpenExchanges,
        pacer: Pacer,
        observer: SwarmObserver,
    ) -> None:
        super().__init__(members, replica, table, gate, stats, exchanges, pacer)
        self._observer = observer
        self._reports = FIFOCache[str, _Received](MAX_REPORTS)
        self._served = 1.0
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
            self._served = median.served
        if replica.stage > Stage.TRAINING or not self._members.trainers:
            self._served = 1.0
        served_per_diverted = self._served / (1 - self._served) if self._served < 1 else math.inf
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
            self._table.touch(partner).served_slices += len(slices)
            return slices
        if shareable.intersection(offer.slices):
            return BUSY
        # This peer's work weight grows with its rate of sweeps, and a higher weight lets more exchanges share a slice.
        # Counting the declined slices as exchanged lets the weight grow until it meets the demand.
        self._observer.sweeps.record(min(offer.max_slices, len(offer.slices)), runtime.monotonic())
        return CROWDED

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
        table = self._table
        if (now_s := runtime.monotonic()) >= self._period_end_s:
            self._period_end_s = now_s + SHARE_PERIOD_S
            for row in table.values():
                row.served_slices = 0
        served = [row.served_slices for row in table.values() if row.served_slices]
        excess = table.get(partner).served_slices - self._pacer.slices
        return len(served) > 2 and excess > MAX_SERVED_RATIO * median_low(served)
