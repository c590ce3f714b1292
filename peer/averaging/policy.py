"""The rules of an exchange that depend on who takes part. `peer.averaging.auxiliary` has the exceptions."""

from peer.averaging.pacing import Pacer
from peer.net.wire.peer_pb2 import Answer, Offer
from peer.progress.token_count import bound_weight
from peer.replica.replica import Replica

MAX_OPEN = 16
"""Maximum number of open exchanges of a member.

An exchange takes about 20 round trips, most of them in TCP slow start, so a peer with a long delay needs many
concurrent exchanges to use its allowance. Otherwise, the token bucket keeps their number far below this limit.
"""

MIN_RESERVED_SLICES = 4
"""Minimum number of slices that an unanswered offer to a member reserves."""


class Policy:
    """How one member averages with another.

    Each peer has a policy of its own, which applies to all its exchanges unless the partner calls for another.

    Attributes:
        is_server: Whether this peer only answers offers, on a connection that is too fast for a partner to measure.
        max_open: Maximum number of exchanges that this peer has open.
        has_gradients: Whether both sides train. Only then do exchanges include projections, and is the effect of a
            delta on the loss measured.
        is_mutual: Whether the partner also makes offers to this peer.
        may_hold_all_slices: Whether the exchanges with one partner may together hold more than half of the model.
        is_partner_paced: Whether the partner limits its rate, so that the arrival times of its frames do not measure
            this peer's download bandwidth.
        is_partner_the_mean: Whether the partner's weights stand for the swarm's mean.
        decodes_in_advance: Whether a worker thread decodes the delta, instead of the thread that applies it.
    """

    is_server = False
    max_open = MAX_OPEN
    has_gradients = True
    is_mutual = True
    may_hold_all_slices = False
    is_partner_paced = True
    is_partner_the_mean = False
    decodes_in_advance = False

    def slices_to_reserve(self, count: int) -> int:
        """Return the number of slices that an offer for `count` reserves. The partner may be using some of them."""
        return max(2 * count, MIN_RESERVED_SLICES)

    def extend_offer(self, offer: Offer, replica: Replica, pacer: Pacer) -> None:
        """Set the fields of an offer that only this kind of partner reads."""

    def record_acceptance(self, offer: Offer, answer: Answer) -> None:
        """Read the fields of an answer that only this kind of partner sets."""

    def weigh_partner(self, replica: Replica, claimed_weight: float) -> float:
        """Return the work weight that the partner gets."""
        return replica.cap_weight(claimed_weight)

    def lead_ratio(self, own_weight: float, partner_weight: float) -> float:
        """Return the ratio of the work weights by which `Gate.max_divergence` allows for one side being ahead."""
        return partner_weight / bound_weight(own_weight)
