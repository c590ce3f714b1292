"""Validation of offers and answers, and the choice of the slices to exchange.

The initiator offers its free slices, and states how many of them its bandwidth allows. The responder chooses those that
rank highest for both. The checks return None on success, or a `Refusal` that states the reason.
"""

import math
from collections.abc import Sequence

from peer.averaging.catch_up import check_mixing
from peer.averaging.projection import GROUPS
from peer.errors import ProtocolError, Refusal, refusal_from_peer
from peer.net.records.summary import StateSummary, check_lag, check_partner
from peer.net.version import check_protocol
from peer.net.wire.peer_pb2 import Answer, Offer

EXCHANGE_ID_BYTES = 16

MAX_COMPUTE_MS = 60_000
"""Maximum compute time that a partner may announce, in milliseconds.

A partner may remain silent for twice the announced time, and it occupies an exchange slot throughout that period.
"""

SWAP_RATIO = 1.25
"""Ratio of the responder's allowance to the initiator's, above which the responder sends the largest leg.

By default, the initiator sends that leg. Peers with similar allowances share its cost, since both make offers.
"""


def check_offer(offer: Offer, run_id: str, own: StateSummary, max_lag: int, slices: int) -> Refusal | None:
    """Check that an offer is well formed and comes from a peer whose weights can be averaged with this peer's.

    The refusal reasons are, in order of precedence: "protocol", "run", "malformed", the reasons of
    `peer.net.records.summary.check_partner`, and "lag".

    Args:
        offer: The initiator's offer.
        run_id: The id of this peer's run.
        own: This peer's state.
        max_lag: Maximum difference between the round numbers of two partners.
        slices: Number of slices of the model.
    """
    if refusal := check_protocol(offer.protocol):
        return refusal
    if offer.run_id != run_id:
        detail = f"the offer is for run {offer.run_id[:12]!a}, not run {run_id[:12]!a}; join with the same manifest"
        return Refusal("run", detail)
    try:
        other = StateSummary.from_wire(offer.summary)
        check_mixing(offer.mixing)
    except ProtocolError as error:
        return Refusal(error.reason, error.detail)
    if fault := _find_fault(offer, slices):
        return Refusal("malformed", f"the offer is malformed: {fault}; upgrade the initiator")
    return check_partner(own, other) or check_lag(own, other, max_lag)


def _find_fault(offer: Offer, slices: int) -> str | None:
    if len(offer.exchange_id) != EXCHANGE_ID_BYTES:
        return f"exchange_id must have {EXCHANGE_ID_BYTES} bytes, but got {len(offer.exchange_id)}"
    if offer.compute_ms > MAX_COMPUTE_MS:
        return f"compute_ms must be at most {MAX_COMPUTE_MS}, but got {offer.compute_ms}"
    if not offer.summary.init_hash:
        return "the summary has no init_hash"
    if not _is_subset(offer.slices, range(slices)) or not 0 < offer.max_slices <= len(offer.slices):
        return f"it must list at least max_slices distinct slices from 0 to {slices - 1}"
    if not _is_subset(offer.projections, range(GROUPS)):
        return f"it must list distinct projections from 0 to {GROUPS - 1}"
    return None


def check_answer(offer: Offer, answer: Answer) -> Refusal | None:
    """Return None if the responder has accepted the offer with a valid choice of slices, or a refusal otherwise."""
    if not answer.slices:
        return refusal_from_peer(answer.reason, answer.detail)
    if len(answer.slices) > offer.max_slices or not _is_subset(answer.slices, offer.slices):
        return Refusal("malformed", "the answer is malformed: it lists slices that were not offered")
    if len(answer.projections) > len(answer.slices) or not _is_subset(answer.projections, offer.projections):
        return Refusal("malformed", "the answer is malformed: it lists projections that were not offered")
    if answer.one_bit and not (offer.one_bit and answer.swapped):
        return Refusal("malformed", "the answer is malformed: it selects a codec that was not offered")
    return None


def _is_subset(slices: Sequence[int], allowed: Sequence[int]) -> bool:
    """Return whether the slices are distinct and allowed."""
    return len(slices) <= len(allowed) and len(set(slices).intersection(allowed)) == len(slices)


def choose_slices(offered: Sequence[int], free: Sequence[int], count: int) -> list[int]:
    """Choose up to `count` slices that are free on both sides, preferring those that rank highest for both.

    Args:
        offered: The initiator's free slices, in its order of preference (see `peer.averaging.slices.SliceOrder`).
        free: The responder's free slices, in the same kind of order.
        count: Maximum number of slices.
    """
    ranks = {index: rank + free.index(index) for rank, index in enumerate(offered) if index in free}
    return sorted(ranks, key=ranks.__getitem__)[:count]


def should_swap(offer: Offer, allowance_bits_per_s: float) -> bool:
    """Return whether a responder with the given allowance sends the largest leg in place of the initiator."""
    return 0 < SWAP_RATIO * offer.allowance_bits_per_s < allowance_bits_per_s


def check_norm(norm: float, model_norm: float, size: int = 0) -> Refusal | None:
    """Check the L2 norm of a delta of `size` weights, and return a refusal if neither side may apply the delta.

    The reason is "non-finite" if either norm is NaN or infinite. The reason is "proportion" if `norm` exceeds twice
    `model_norm`, which is the maximum distance between two models of that norm. The limit is at least 2 √`size`,
    because a model that is initialized with zeros would otherwise refuse every delta. `peer.averaging.gate` sets a
    closer limit.
    """
    if not (math.isfinite(norm) and math.isfinite(model_norm)):
        return Refusal("non-finite", "the delta contains NaN or infinity; it was discarded")
    if norm > 2 * max(model_norm, math.sqrt(size)):
        detail = f"discarded a delta whose norm ({norm:.3g}) exceeds twice the model norm ({model_norm:.3g})"
        return Refusal("proportion", detail)
    return None
