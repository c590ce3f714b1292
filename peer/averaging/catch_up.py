"""Decides how far each side of an exchange moves if one of them has missed work that the other holds.

Work weights preserve the swarm's weighted mean, which is right for peers that have been averaging all along. A peer
that returns from a pause or a partition was no part of that mean. Its weight would pull its partners back to its old
model, and erase work that stays counted.

The two work counters show who lacks what. Gossip takes time, so each peer always lacks some work that is *in transit*.
What it lacks beyond that is its *backlog*. If peer a lacks the work L_a, of which B_a is its backlog, it moves by

    pull_a (1 − (B_a + B_b) / (L_a + L_b))  +  B_a / (L_a + L_b)

of the way toward peer b, where pull_a follows from the work weights. Both end at the same point, and without a backlog
the weighted mean is preserved. The second term moves the anchor too, as a download does, so that the outer momentum
does not continue it. A lossy codec carries only a part of a backlog. The rest is not counted, so it is the backlog of
the next exchange.
"""

import math
from dataclasses import dataclass
from typing import NamedTuple

from peer.errors import ProtocolError
from peer.membership.work_counter import WorkCounter
from peer.net.wire.peer_pb2 import Mixing

TRANSIT_SWEEPS = 3
"""A peer may lack what the other members do in this many sweeps of the slower partner, without having a backlog."""


class Side(NamedTuple):
    """What both partners know about one side of an exchange.

    Attributes:
        pull: The fraction of the way by which the work weights move this side.
    """

    peer_id: str
    work: WorkCounter
    mixing: Mixing
    pull: float

    def count_in_transit(self, partner: Side) -> float:
        """Return how much of the work that this side lacks of its partner's is explained by the delay of gossip.

        That excludes its own work, which it can only have lost. Work in transit stays diluted if its author leaves, so
        a heavier side that holds little work has little in transit. If it is only behind, its partner then keeps at
        least half of its work.
        """
        transit_s = TRANSIT_SWEEPS * max(self.mixing.sweep_s, partner.mixing.sweep_s)
        lost = max(0, partner.work.work_of(self.peer_id) - self.work.work_of(self.peer_id))
        excess = partner.pull - self.pull
        harmless = self.work.total / excess if excess > 0 else math.inf
        return min(transit_s * self.mixing.others_per_s, self.work.count_missing(partner.work) - lost, harmless)


@dataclass(frozen=True)
class Gap:
    """The work that only one side of an exchange holds in the exchanged slices.

    Attributes:
        lacking: The work that only the partner holds.
        lead: The work that only this peer holds.
        own_transit: The part of `lacking` that is in transit.
        partner_transit: The part of `lead` that is in transit.
    """

    lacking: int = 0
    lead: int = 0
    own_transit: float = 0.0
    partner_transit: float = 0.0

    @classmethod
    def between(cls, own: Side, partner: Side) -> Gap:
        """Compare the two sides' counters. The partner arrives at the same result, with the roles exchanged."""
        return cls(
            lacking=own.work.count_missing(partner.work),
            lead=partner.work.count_missing(own.work),
            own_transit=own.count_in_transit(partner),
            partner_transit=partner.count_in_transit(own),
        )

    @property
    def averaged(self) -> float:
        """The fraction of the delta that is split by the work weights. It is 1 if neither side has a backlog."""
        return 1 - self.catch_up(self.lacking) - self._share(self.lead - self.partner_transit)

    def catch_up(self, lacking: int) -> float:
        """Return the fraction of the delta that this peer takes over in full, given the work that it still lacks."""
        return self._share(min(lacking, self.lacking) - self.own_transit)

    def count_arrived(self, own: WorkCounter, partner: WorkCounter, captured: float) -> WorkCounter:
        """Return the work that this peer holds after a delta that has captured a fraction of the difference."""
        backlog = self.lacking - self.own_transit
        return own.toward(partner, 1 - (1 - captured) * backlog / self.lacking) if backlog > 0 else partner

    def _share(self, backlog: float) -> float:
        return backlog / (self.lacking + self.lead) if backlog > 0 else 0.0


def check_mixing(mixing: Mixing) -> None:
    """Raise `ProtocolError` if a partner has sent a negative or non-finite value."""
    if not (0 <= mixing.sweep_s < math.inf and 0 <= mixing.others_per_s < math.inf):
        raise ProtocolError("malformed", "the sweep duration or the swarm's speed is out of range")
