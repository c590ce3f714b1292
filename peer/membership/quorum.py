"""Who is entitled to vote, and what most of them hold.

Every decision that rests on other peers' word is made by `count_votes`: whether to skip ahead to their model, whether a
download is genuine, whether a run has ended on one model, which model to export, and which round the organizer sees.

**Every member counts, whether or not it answers.** A member that is silent, cut off or untrained supports nothing, so
two groups that have lost contact cannot both be a majority. A peer's `Quorum` remembers the members, and follows the
swarm by dynamic voting (Jajodia and Mutchler, ACM TODS 15(2), 1990): a member is forgotten only while a majority is
online. In a large swarm, it holds a secret sample, whose majority has to exceed the sampling error.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Any, NamedTuple, TypeVar

from peer.net.dht_keys import key_distance
from peer.net.records.liveness import LIFE_S, is_fresh
from peer.net.records.member import Member
from peer.net.records.summary import StateSummary
from peer.net.wire.peer_pb2 import Summary

MAX_VOTERS = 64
"""Number of other members above which only a sample of them votes."""

SIGMAS = 3.0
"""Standard errors by which a sample's majority must exceed one half. An even split passes 0.1% of the time."""

T = TypeVar("T")


class Result(StrEnum):
    """Whether most members hold something."""

    YES = "yes"
    NO = "no"
    UNKNOWN = "unknown"


class Vote(NamedTuple):
    """The result of a vote, the ids of those who have voted for it, and the counts in words."""

    result: Result
    holders: frozenset[str]
    reason: str

    @property
    def is_majority(self) -> bool:
        """Whether most members are known to be holders."""
        return self.result is Result.YES


def count_votes(ballots: Mapping[str, bool | None], members: float = 0, sigmas: float = SIGMAS) -> Vote:
    """Return whether a strict majority of the members holds something.

    Args:
        ballots: Whether each member that was asked is a holder, or None if it has not answered.
        members: Number of members, if those that were asked are a random sample of them.
        sigmas: See `SIGMAS`.
    """
    asked = len(ballots)
    members = max(members, asked)
    error = math.sqrt(asked * (members - asked) / max(1, members - 1)) / 2  # of a hypergeometric distribution
    threshold = min(asked / 2 + sigmas * error, members / 2)
    holders = frozenset(name for name, ballot in ballots.items() if ballot)
    silent = sum(ballot is None for ballot in ballots.values())
    reason = f"{len(holders)} of {asked} members agree"
    if members > asked:
        reason += f" in a sample of about {members:.0f}"
    if silent:
        reason += f", and {silent} did not answer"
    if len(holders) > threshold:
        return Vote(Result.YES, holders, reason)
    is_outvoted = asked and asked - silent - len(holders) >= threshold
    return Vote(Result.NO if is_outvoted else Result.UNKNOWN, holders, reason)


def find_majority(ballots: Mapping[str, T | None], are_same: Callable[[T, T], bool]) -> Vote:
    """Return the vote on the value that has the most support. A member that has not answered has the value None."""

    def vote_on(center: T | None) -> Vote:
        return count_votes(
            {name: None if each is None or center is None else are_same(center, each) for name, each in ballots.items()}
        )

    best = vote_on(None)
    for center in ballots.values():
        if not best.is_majority:
            best = max(best, vote_on(center), key=lambda vote: len(vote.holders))
    return best


class Presence(StrEnum):
    """What a member's record says about its whereabouts."""

    ONLINE = "online"
    SILENT = "silent"  # The record has not been renewed on time.
    WITHDRAWN = "withdrawn"  # The peer has announced that it leaves.


@dataclass(frozen=True)
class Voter:
    """Another member, as it was last seen. `expires_s` is the expiry time of that record."""

    summary: StateSummary
    presence: Presence
    expires_s: float = 0.0

    @property
    def is_entitled(self) -> bool:
        """Whether the member has a vote. It gives up its vote by stopping before the end, but not by pausing."""
        return self.presence is not Presence.WITHDRAWN or self.summary.is_final or not self.summary.is_done

    @property
    def is_current(self) -> bool:
        """Whether `summary` still describes the member's model."""
        return self.presence is Presence.ONLINE or self.summary.is_final


@dataclass(frozen=True)
class Quorum:
    """The other members that a peer knows of.

    Attributes:
        secret: Determines the sample of a large swarm. It never changes, so a minority cannot wait for a lucky sample.
        known: The members, keyed by peer id.
        size: Number of members if `known` is a sample, and 0 otherwise.
    """

    secret: int = 0
    known: Mapping[str, Voter] = field(default_factory=dict)
    size: float = 0

    @property
    def voters(self) -> dict[str, Voter]:
        """The members that are entitled to vote."""
        return {name: each for name, each in self.known.items() if each.is_entitled}

    def find_holders(self, holds: Callable[[StateSummary], bool]) -> set[str]:
        """Return the ids of the voters for whose current summaries `holds` is true."""
        return {name for name, each in self.voters.items() if each.is_current and holds(each.summary)}

    def count(self, holders: Collection[str], own: bool | None) -> Vote:
        """Return whether `holders` are a majority. `own` is this peer's ballot, or None to count only the others."""
        ballots = {name: name in holders or (False if each.is_current else None) for name, each in self.voters.items()}
        return count_votes(ballots if own is None else {**ballots, "": own}, self.size)

    def observe(self, records: Iterable[Member], now_s: float, size: float = 0, is_complete: bool = True) -> Quorum:
        """Return the quorum after reading records.

        Args:
            records: The unexpired records of other members, including the tombstones of those that have left.
            now_s: The DHT's time.
            size: The estimated number of members that are online.
            is_complete: Whether the records of all voters have just been looked up. Otherwise, nobody is forgotten.
        """
        known = dict(self._mark_silent(Presence.ONLINE).known)
        for record in records:
            if record.addresses:
                presence = Presence.ONLINE if is_fresh(record, now_s) else Presence.SILENT
                known[record.peer_id] = Voter(record.summary, presence, record.expires_s)
            elif record.peer_id in known or record.summary.is_final:
                known[record.peer_id] = Voter(record.summary, Presence.WITHDRAWN)
        sample = sorted(known, key=lambda name: key_distance(name, self.secret))[:MAX_VOTERS]
        size = max(size, len(known) + 1)
        size = size if size > MAX_VOTERS + 1 else 0
        quorum = Quorum(self.secret, {name: known[name] for name in sample}, max(size, self.size))
        online = {name: each.presence is Presence.ONLINE for name, each in quorum.known.items()}
        if not (is_complete and count_votes({**online, "": True}, quorum.size).is_majority):
            return quorum
        # Records do not all expire at once, so the first members that a partition cuts off must not be forgotten yet.
        kept = {name: each for name, each in quorum.known.items() if each.is_current or now_s < each.expires_s + LIFE_S}
        return Quorum(self.secret, kept, size)

    def without(self, is_excluded: Callable[[str, StateSummary], bool]) -> Quorum:
        """Return the quorum without the members for whose id and summary `is_excluded` is true."""
        return replace(
            self, known={name: each for name, each in self.known.items() if not is_excluded(name, each.summary)}
        )

    def after_absence(self) -> Quorum:
        """Return the quorum of a peer that has been away. Those who had withdrawn may have returned in the meantime."""
        return self._mark_silent(Presence.WITHDRAWN)

    def state_dict(self) -> dict[str, Any]:
        """Return the quorum in a form that a checkpoint can hold."""
        known = {
            name: [each.summary.to_wire().SerializeToString().hex(), each.presence.value]
            for name, each in self.known.items()
        }
        return {"secret": self.secret, "known": known, "size": self.size}

    @classmethod
    def from_state_dict(cls, state: Mapping[str, Any]) -> Quorum:
        """Restore the result of `state_dict`."""
        known = {
            name: Voter(StateSummary.from_wire(Summary.FromString(bytes.fromhex(encoded))), Presence(presence))
            for name, (encoded, presence) in state["known"].items()
        }
        return cls(state["secret"], known, state["size"])._mark_silent(Presence.ONLINE)

    def _mark_silent(self, presence: Presence) -> Quorum:
        marked = {
            name: replace(each, presence=Presence.SILENT)
            for name, each in self.known.items()
            if each.presence is presence
        }
        return replace(self, known={**self.known, **marked})
