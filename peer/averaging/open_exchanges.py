"""The exchanges that a peer has in progress, and the slices that they hold.

A slice takes part in only one exchange at a time, so concurrent exchanges are independent. Only an auxiliary peer
shares a slice among several exchanges, each of which moves it by a small part of the way.

A group of projected matrices also takes part in only one exchange at a time. A weight can still be changed by two
concurrent exchanges, once as part of a slice and once by a projection. The two deltas together may overshoot the mean,
but they cannot increase the distance between two peers.
"""

import math
import random
from collections.abc import Iterator, Sequence

from peer.averaging.delta_queue import DeltaQueue
from peer.averaging.exchange import Exchange
from peer.averaging.projection import GROUPS
from peer.averaging.slices import SliceOrder
from peer.errors import Refusal
from peer.membership.member_list import MemberList
from peer.replica.replica import Replica
from peer.system import runtime

MAX_PER_PARTNER = 6
"""Maximum number of open exchanges with one partner. `Policy.max_open` limits their total."""

MAX_TOTAL_PULL = 1.0
"""Limit on the sum of `Exchange.pull` over the exchanges that share a slice.

Each of them has read the weights before the others' deltas arrive, so a larger sum would overshoot.
"""

ORDER_JITTER = 3.0
"""Maximum random offset that is added to a slice's position in the order of preference.

Three peers with the same order that make offers at the same time would otherwise all pick the same slice, and abort.
"""

MIN_HOLD_S = 10.0
"""An exchange holds its slices for one round or this many seconds, whichever is longer.

A stalling partner therefore cannot block them. If a slower exchange completes after all, its delta is outdated but
still preserves the mean of the weights.
"""

BUSY = Refusal("busy", "busy with other exchanges; retry later")


class OpenExchanges:
    """The exchanges between their offer and their end, oldest first.

    Args:
        deltas: Holds the exchanges that have ended, but whose deltas have not been applied yet.
        slices: Number of slices of the model.
        max_open: Maximum number of open exchanges.
        generator: Randomizes the order in which slices are offered and accepted.

    Attributes:
        is_suspended: Whether the state is being replaced, so that no exchange may read it.
    """

    def __init__(
        self,
        members: MemberList,
        replica: Replica,
        deltas: DeltaQueue,
        slices: int,
        max_open: int,
        generator: random.Random,
    ) -> None:
        self.is_suspended = False
        self._members = members
        self._replica = replica
        self._deltas = deltas
        self._slices = slices
        self._max_open = max_open
        self._exchanges: list[Exchange] = []
        self._order = SliceOrder(slices, generator)
        self._projection_order = SliceOrder(GROUPS, generator)

    def __iter__(self) -> Iterator[Exchange]:
        return iter(self._exchanges)

    def __len__(self) -> int:
        return len(self._exchanges)

    def add(self, exchange: Exchange) -> None:
        """Add an exchange that has been offered or accepted."""
        self._exchanges.append(exchange)

    def remove(self, exchange: Exchange) -> None:
        """Remove an exchange that has ended."""
        self._exchanges.remove(exchange)

    @property
    def active(self) -> list[Exchange]:
        """The exchanges that can still produce a delta."""
        return [each for each in self if each.active]

    @property
    def accepted(self) -> list[Exchange]:
        """The exchanges whose offer has been accepted."""
        return [each for each in self if each.protocol is not None]

    @property
    def is_busy(self) -> bool:
        """Whether no further exchange may be opened."""
        status = self._replica.status
        return self.is_suspended or status.is_stalled or status.is_starting or len(self) >= self._max_open

    @property
    def jobs(self) -> int:
        """Number of exchanges that are waiting for this machine's CPU, rather than for the partner."""
        computing = [each for each in self if each.protocol and (each.protocol.has_work or each.applied)]
        return len(computing) + len(self._deltas.pending)

    def unanswered(self, partner: str) -> list[Exchange]:
        """Return the offers to a partner that are waiting for its answer."""
        return [each for each in self if each.partner == partner and each.protocol is None]

    def hold(self, exchange: Exchange) -> None:
        """Record an accepted exchange in the order of slices, and reserve them."""
        exchange.held_until_s = runtime.monotonic() + max(MIN_HOLD_S, self._replica.status.round_s)
        self._order.record(exchange.partner, exchange.slices)
        self._projection_order.record(exchange.partner, exchange.projections)

    def evict_stalled(self) -> None:
        """If all slots are taken, abort the oldest exchange that no longer holds its slices."""
        if len(self) < self._max_open or len(active := self.active) < self._max_open:
            return
        if overdue := [each for each in active if each.held_until_s <= runtime.monotonic()]:
            overdue[0].abandon(Refusal("silent", "the exchange was too slow, and its slot was needed"))

    @property
    def has_free_slices(self) -> bool:
        """Whether any slice is neither held by an exchange nor waiting for a delta."""
        return len({index for each in self._holding for index in each.slices}) < self._slices

    def free_slices(self, partner: str, except_for: Sequence[Exchange] = ()) -> list[int]:
        """Return the free slices, in the order of preference for an exchange with a partner."""
        held = {index for each in self._holding if each not in except_for for index in each.slices}
        return self._order.for_partner(partner, held, ORDER_JITTER if len(self._members.live) > 1 else 0.0)

    def free_projections(self, partner: str) -> list[int]:
        """Return the groups of projected matrices that are free, like `free_slices`."""
        held = {index for each in self._holding for index in each.projections}
        return self._projection_order.for_partner(partner, held)

    def shareable_slices(self, pull: float) -> set[int]:
        """Return the slices that are free, or that can take part in another exchange with the given pull."""
        totals = [0.0] * self._slices
        for exchange in self._holding:
            for index in exchange.slices:
                totals[index] += exchange.pull
        return {index for index, total in enumerate(totals) if not total or total + pull <= MAX_TOTAL_PULL}

    def slice_quota(self, partner: str, counted: Sequence[Exchange]) -> int:
        """Return the maximum number of slices for another exchange with a partner, given the `counted` exchanges.

        An exchange covers at most half of the model. If there are other peers, so do all exchanges with one partner,
        because a partner that stalls would otherwise block all averaging, unless their `Policy` allows more.
        """
        shared = [each for each in counted if each.partner == partner]
        if len(shared) >= MAX_PER_PARTNER:
            return 0
        is_limited = len(self._members.live) > 1 and not any(each.policy.may_hold_all_slices for each in shared)
        held = sum(len(each.slices) for each in shared) if is_limited else 0
        return max(0, math.ceil(self._slices / 2) - held)

    @property
    def _holding(self) -> list[Exchange]:
        return [*(each for each in self.active if each.held_until_s > runtime.monotonic()), *self._deltas.pending]
