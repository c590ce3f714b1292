"""Find out which models the voters hold now. Their records may be several rounds old, or belong to dead peers."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

from peer.errors import ProtocolError, Unreachable
from peer.membership.member_list import MemberList
from peer.net.records.liveness import LIFE_S, is_fresh
from peer.net.records.member import Member
from peer.net.records.summary import StateSummary
from peer.net.wire.peer_pb2 import Message, SummaryRequest
from peer.replica.replica import Replica
from peer.system import runtime

MAX_ASKED = 16
"""Number of voters that are called. The others vote with their records, because a call may need a relay."""

TIMEOUT_S = 15.0


class Ballots(NamedTuple):
    """The voters with their latest summaries, and those of them that have answered. A silent one has no addresses."""

    voters: list[Member]
    answers: list[Member]


def read_ballots(members: MemberList, replica: Replica) -> list[Member]:
    """Return the records of the voters that are live, with their rounds extrapolated to the current time."""

    def advance(member: Member) -> Member:
        age_s = max(0.0, members.now() + LIFE_S - member.expires_s)
        return member.with_summary(replace(member.summary, round=round_after(member.round, age_s, member, replica)))

    return [advance(each) for each in members.live_voters]


async def collect_ballots(members: MemberList, replica: Replica) -> Ballots:
    """Look up all voters and call some of them. A silent voter still votes for as long as its record is fresh."""
    await members.refresh(voters=True)
    asked = sorted(members.live_voters, key=lambda each: not is_fresh(each, members.now()))[:MAX_ASKED]
    began_s = runtime.monotonic()
    answers = await _request_summaries(members, asked)
    # If the requests took a long time, the earliest responses are outdated and must be requested again.
    if runtime.monotonic() - began_s > max(1.0, replica.status.round_s):
        answers = await _request_summaries(members, answers)
    fresh = {each.peer_id: each for each in read_ballots(members, replica) if is_fresh(each, members.now())}
    silent = {each.peer_id: replace(fresh[each.peer_id], addresses=()) for each in asked if each.peer_id in fresh}
    return Ballots(list((fresh | silent | {each.peer_id: each for each in answers}).values()), answers)


def round_after(start: int, seconds: float, member: Member, replica: Replica) -> int:
    """Estimate which round a member will have reached `seconds` after round `start`.

    If the member is not training or the run's rounds have no fixed duration, `start` is returned unchanged.
    """
    round_s = member.claims.tokens_per_s and replica.run.round_seconds
    return max(start, min(start + round(seconds / round_s), replica.status.rounds)) if round_s else start


async def _request_summaries(members: MemberList, voters: Sequence[Member]) -> list[Member]:
    async def ask(voter: Member) -> Member | None:
        with suppress(Unreachable, ProtocolError, TimeoutError):
            async with asyncio.timeout(TIMEOUT_S):
                answer = await members.request(voter, Message(summary_request=SummaryRequest()), TIMEOUT_S)
            if answer is not None and answer.HasField("summary"):
                return voter.with_summary(StateSummary.from_wire(answer.summary))
        return None

    return [each for each in await asyncio.gather(*map(ask, voters)) if each is not None]
