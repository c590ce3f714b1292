"""Validates the work counter that a partner sends with an exchange, and reports a leap of the count."""

import logging
from collections.abc import Sequence
from statistics import fmean

from peer.errors import ProtocolError
from peer.membership.member_list import MemberList
from peer.membership.work_counter import WorkCounter
from peer.net.records.summary import StateSummary
from peer.net.wire import peer_pb2
from peer.replica.replica import Replica

LEAP_FACTOR = 10
"""Multiple of the swarm's recent work above which the work that one exchange brings to a slice is a leap."""

NEWCOMER_FACTOR = 1000
"""Factor by which a member whose speed this peer does not know yet may be faster than the rest of the swarm."""

logger = logging.getLogger(__name__)


def parse_partner_work(members: MemberList, own: WorkCounter, message: peer_pb2.WorkCounter) -> WorkCounter:
    """Parse a partner's counter for the slices of an exchange, for which this peer has the counter `own`.

    If the time does not even allow this peer's own count, the bound is wrong, as it is after the organizer has lowered
    ``max_speed``. It is not applied then.

    Raises:
        ProtocolError: If the counter is malformed, or would raise the count beyond what the time allows.
    """
    theirs = WorkCounter.from_wire(message)
    merged = own.total + own.count_missing(theirs)
    if members.is_possible(StateSummary(tokens=own.total)) and not members.is_possible(StateSummary(tokens=merged)):
        raise ProtocolError("malformed", f"the run has not lasted long enough for a count of {merged:,}")
    return theirs


def report_new_work(
    members: MemberList, replica: Replica, partner: str, work: WorkCounter, slices: Sequence[int], slice_count: int
) -> int:
    """Return the amount by which an exchange raises the count, and log a warning if that is a leap."""
    before = replica.state.counter
    after = replica.merge_work(before, work, slices, slice_count)
    gain = after.total - before.total
    if _is_leap(members, replica, before, after, len(slices) / slice_count):
        logger.warning(
            f"an exchange with peer {partner[:8]} has raised the count from {before.total:,} to "
            f"{after.total:,} {replica.run.unit}, far more than the members' speeds explain. That peer has "
            "made this claim or passed it on; if it is false, the organizer can block its source and roll back"
        )
    return gain


def _is_leap(members: MemberList, replica: Replica, before: WorkCounter, after: WorkCounter, sweeps: float) -> bool:
    """Return whether an exchange of the fraction `sweeps` of the model brings far more work than can be in transit."""
    speeds = {each.peer_id: each.claims.tokens_per_s for each in members.trainers if each.claims.tokens_per_s}
    swarm_per_s = replica.clock.work_per_s + members.count * fmean(speeds.values() or [0.0])
    recent = max(replica.summary.recent_tokens, replica.spreading_rounds * replica.clock.round_s * swarm_per_s)
    limit = LEAP_FACTOR * sweeps * recent
    gain = after.total - before.total
    if not 0 < limit < gain:
        return False
    return gain > NEWCOMER_FACTOR * limit or sum(after.work_of(each) - before.work_of(each) for each in speeds) > limit
