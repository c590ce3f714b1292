"""Decides whose offers a peer accepts, and which slices it has time and bandwidth for without crowding out others."""

from collections import deque
from collections.abc import Sequence

from peer.averaging.gate import HARMFUL, Gate
from peer.averaging.negotiation import choose_slices
from peer.averaging.open_exchanges import BUSY, OpenExchanges
from peer.averaging.outcomes import TRANSIENT, ExchangeStats
from peer.averaging.pacing import Pacer
from peer.averaging.partners import LONGEST_REST_S, PartnerTable
from peer.errors import Refusal
from peer.membership.member_list import MemberList
from peer.net.wire.peer_pb2 import Answer, Offer
from peer.progress.stage import Stage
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

NO_BUDGET = Refusal("budget", "no bandwidth to spare; retry later")


class Admission:
    """Decides on the offers that a peer receives through one connection."""

    def __init__(
        self,
        members: MemberList,
        replica: Replica,
        table: PartnerTable,
        gate: Gate,
        stats: ExchangeStats,
        exchanges: OpenExchanges,
        pacer: Pacer,
    ) -> None:
        self._members = members
        self._replica = replica
        self._table = table
        self._gate = gate
        self._stats = stats
        self._exchanges = exchanges
        self._pacer = pacer
        self._initiators: deque[str] = deque(maxlen=RECENT_OFFERS)

    def record_offer(self, partner: str, offer: Offer) -> None:
        """Record that an offer has arrived, whether or not it is valid."""
        self._table.touch(partner)
        self._initiators.append(partner)

    def observe(self) -> None:
        """Draw conclusions from the recent offers. Only an auxiliary peer has any to draw."""

    def check_initiator(self, partner: str) -> Refusal | None:
        """Return the reason why this peer accepts no offer from a partner, if there is one."""
        if self._replica.stage is Stage.FINAL:
            return Refusal("finished", "the run has finished, so this peer no longer accepts exchanges")
        if partner == self._members.peer_id:
            return Refusal("self", "the offer uses this peer's own id; give each daemon a separate home folder")
        if self._table.is_banned(partner, runtime.monotonic()):
            return Refusal("banned", "temporarily banned after too many refused deltas; try another peer")
        return HARMFUL if self._gate.is_harmful(partner) else None

    def decline(self, partner: str, offer: Offer, refusal: Refusal) -> Answer:
        """Count a refusal, and return the answer that tells the initiator of it."""
        if refusal.reason not in (*TRANSIENT, "banned"):  # The initiator counts those.
            self._stats.declined(partner, refusal)
        wait_ms = int(1000 * self.retry_after_s(partner, offer, refusal))
        round = self._replica.summary.round
        return Answer(reason=refusal.reason, detail=refusal.detail, round=round, retry_after_ms=wait_ms)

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
        return round(weight * self._table.exchanges_since(partner)) < turns
