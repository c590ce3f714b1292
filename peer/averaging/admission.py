"""Decides which of the offered slices a peer has time and bandwidth for, so that no partner crowds out the others."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

from peer.averaging.negotiation import choose_slices
from peer.averaging.open_exchanges import BUSY, OpenExchanges
from peer.averaging.outcomes import ExchangeStats
from peer.averaging.pacing import Pacer
from peer.averaging.partners import LONGEST_REST_S
from peer.errors import Refusal
from peer.membership.member_list import MemberList
from peer.replica.replica import Replica
from peer.wire.peer_pb2 import Offer

MAX_TURNS = 4
"""A partner's offers have low priority until this many other exchanges, or one per two live peers, have completed."""

RECENT_OFFERS = 16
"""Number of recent offers whose senders take turns when this peer has nothing to spare."""

FASTER_RATIO = 1.5
"""Ratio of an initiator's allowance to the rate that this peer can use, above which the initiator has to take turns."""

NO_BUDGET = Refusal("budget", "no bandwidth to spare; retry later")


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

    def record_offer(self, partner: str) -> None:
        """Record that an offer has arrived, whether or not it is valid."""
        self._stats.trust.record_offer(partner)
        self._initiators.append(partner)

    def choose_slices(self, partner: str, offer: Offer) -> Sequence[int] | Refusal:
        """Return the slices to accept, or the reason for declining all of them."""
        exchanges = self._exchanges
        if not (count := min(offer.max_slices, self._pacer.slices_to_accept(self._is_early(partner, offer)))):
            return NO_BUDGET
        # If two offers cross, the peer with the smaller id keeps the slices that it has offered.
        yielded = exchanges.unanswered(partner) if partner < self._members.peer_id else ()
        free = exchanges.slices_for(partner, except_for=yielded)
        # Unanswered offers do not count, because peers that are dialing each other would all decline.
        quota = exchanges.slice_quota(partner, exchanges.accepted)
        slices = choose_slices(offer.slices, free, min(count, quota))
        return slices if slices and not exchanges.is_busy else BUSY

    def retry_after_s(self, partner: str, offer: Offer, refusal: Refusal | None) -> float:
        """Return how long an initiator should wait after its offer has been declined, or accepted and opened."""
        if refusal is NO_BUDGET:
            return min(self._pacer.refill_s(self._is_early(partner, offer)) + self._turn_s(offer), LONGEST_REST_S)
        is_exhausted = refusal is BUSY if refusal else self._pacer.is_in_debt or not self._exchanges.free_slices()
        return min(self._turn_s(offer), LONGEST_REST_S) if is_exhausted else 0.0

    def _turn_s(self, offer: Offer) -> float:
        """Return the time for which an initiator should wait if this peer has nothing to spare.

        Faster peers would otherwise keep asking, and leave it no bandwidth for the partners of its own choice. They
        wait until it can have exchanged with each of the other initiators, and made as many offers itself.
        """
        status = self._replica.status
        pacer = self._pacer
        sweep_s = max(pacer.sweep_s, 0.0 if status.is_done else status.step_s)  # A delta waits for a step.
        allowed_bits = pacer.sweep_s * pacer.allowance
        if offer.allowance_bits_per_s * sweep_s <= FASTER_RATIO * allowed_bits:
            return 0.0
        return 2 * (len(set(self._initiators)) - 1) * sweep_s * min(0.5, pacer.min_slices / pacer.slices)

    def _is_early(self, partner: str, offer: Offer) -> bool:
        """Return whether a partner's turn has not come yet, in which case it is served only from spare bandwidth.

        Its turn comes later the less it contributes.
        """
        ratio = self._replica.run.exchange.cap_weight(offer.summary.work_weight) / self._replica.work_weight
        weight = min(1.0, self._stats.relative_weight(partner, ratio))
        turns = min(MAX_TURNS, len(self._members.live) // 2, self._stats.counts.exchanges)
        return round(weight * self._stats.scores.exchanges_since(partner)) < turns
