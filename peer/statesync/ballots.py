"""Ask the voters which models they hold now.

The *voters* are the members in this peer's quorum (see `peer.membership.quorum`) and the auxiliary peers. A *ballot* is
a voter's state summary. The summaries in the DHT are not enough, because a record may be several rounds old or belong
to a dead peer.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

from peer.errors import ProtocolError, Unreachable
from peer.membership.member_list import MemberList
from peer.net.records.liveness import LIFE_S, is_fresh
from peer.net.records.member import Member
from peer.net.records.summary import StateSummary, check_lag
from peer.net.wire.peer_pb2 import Message, SummaryRequest
from peer.replica.replica import Replica
from peer.system import runtime
from peer.system.tasks import task_group

MAX_ASKED = 16
"""Maximum number of voters that are called.

Calls are limited because each one may need a relay. For the remaining voters, the summary in their record is used.
"""

TIMEOUT_S = 15.0
MIN_GRACE_S, MAX_GRACE_S = 2.0, 6.0
"""Bounds on the *grace period*, which is a tenth of a round, in seconds.

After this period, a peer stops waiting for voters that are unlikely to report a better model than those that have
answered. Such a voter is then not used as a donor, so the upper bound leaves enough time to connect through a relay.
"""


class Ballots(NamedTuple):
    """The result of `collect_ballots`.

    Attributes:
        voters: The voters with their latest summaries. The addresses of those that were called but did not answer are
            removed, so that they are not chosen as donors.
        answers: The voters that have answered.
    """

    voters: list[Member]
    answers: list[Member]


def read_ballots(members: MemberList, replica: Replica) -> list[Member]:
    """Return the records of the voters that are live, with their rounds brought up to the current time."""
    latest_s = members.now() + LIFE_S
    return [_extrapolate_round(each, max(0.0, latest_s - each.expires_s), replica) for each in members.live_voters]


async def collect_ballots(members: MemberList, replica: Replica) -> Ballots:
    """Look up all voters and call some of them. A silent voter still votes for as long as its record is fresh."""
    await members.refresh(voters=True)
    # Call the voters with fresh records and the most work first, because their claims may lead to a download.
    records = sorted(
        read_ballots(members, replica), key=lambda each: (not is_fresh(each, members.now()), -each.summary.tokens)
    )
    asked = records[:MAX_ASKED]
    began_s = runtime.uptime()  # This clock also runs during a suspend.
    answers = await _request_summaries(members, asked, replica)
    # If the requests took a long time, the earliest responses are outdated and must be requested again.
    if runtime.uptime() - began_s > max(1.0, replica.status.round_s):
        answers = await _request_summaries(members, answers, replica)
    fresh = {each.peer_id: each for each in read_ballots(members, replica) if is_fresh(each, members.now())}
    silent = {each.peer_id: replace(fresh[each.peer_id], addresses=()) for each in asked if each.peer_id in fresh}
    return Ballots(list((fresh | silent | {each.peer_id: each for each in answers}).values()), answers)


def _extrapolate_round(member: Member, seconds: float, replica: Replica) -> Member:
    """Return a member with the round that it has probably reached in the `seconds` since its record was written.

    Its count of work is not extrapolated. Instead, `recent_tokens` is increased, which widens the range of counts that
    are taken for the same model. If the member is not training or the run's rounds have no fixed duration, it is
    returned unchanged.
    """
    if not (round_s := member.claims.tokens_per_s and replica.run.round_seconds):
        return member
    summary = member.summary
    rounds = max(0, min(int(seconds / round_s), replica.status.rounds - summary.round))
    recent = summary.recent_tokens + summary.recent_tokens * rounds // (replica.limits.max_lag + 1)
    return member.with_summary(replace(summary, round=summary.round + rounds, recent_tokens=recent))


async def _request_summaries(members: MemberList, voters: Sequence[Member], replica: Replica) -> list[Member]:
    async def ask(voter: Member) -> Member | None:
        with suppress(Unreachable, ProtocolError, TimeoutError):
            async with asyncio.timeout(TIMEOUT_S):
                answer = await members.request(voter, Message(summary_request=SummaryRequest()), TIMEOUT_S)
            if answer is not None and answer.HasField("summary"):
                return voter.with_summary(StateSummary.from_wire(answer.summary))
        return None

    def is_near(one: Member, other: Member) -> bool:
        return check_lag(one.summary, other.summary, replica.limits.max_lag) is None

    def is_redundant(voter: Member) -> bool:
        """Return whether a voter is not worth waiting for, because it seems dead or is not ahead of an answer."""
        if not is_fresh(voter, members.now()):
            return bool(answers)
        return any(voter.summary.tokens <= each.summary.tokens or is_near(voter, each) for each in answers)

    grace_s = min(max(replica.status.round_s / 10, MIN_GRACE_S), MAX_GRACE_S)
    answers: list[Member] = []
    async with task_group() as group:
        calls = {group.create_task(ask(each)): each for each in voters}
        pending = set(calls)
        while not all(is_redundant(calls[each]) for each in pending):
            _, pending = await asyncio.wait(pending, timeout=grace_s)
            answers = [answer for each in calls if each not in pending and (answer := each.result())]
        for call in pending:
            call.cancel()
    return answers
