"""Who is entitled to vote, and what most of them hold.

`count_votes` makes the decisions that rest on most peers' word, above all whether they have agreed on one final model.

**Members that have left do not count.** A peer's `Quorum` forgets a member as soon as it says goodbye. Silence is
ambiguous, because the observer may be the one that is cut off. The run's public node breaks the tie, like the witness
of a failover cluster: only a peer that reaches it can forget a silent member, or decide without one.
"""

import math
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import asdict, dataclass, field, replace
from enum import StrEnum
from typing import Any, NamedTuple

from peer.net.dht_keys import key_distance
from peer.net.records.liveness import is_fresh
from peer.net.records.member import Member
from peer.net.records.summary import StateSummary
from peer.progress.fingerprint import Fingerprint
from peer.progress.stage import Stage
from peer.progress.validation import Validation

MAX_VOTERS = 64
"""Number of other members above which only a sample of them votes."""

MAX_ABSENT = 256
"""Number of former members whose ids are kept."""

ABSENCE_S = 90.0
"""Time for which a member must be missing before it is forgotten. It lets members reconnect to a restarted node."""

SIGMAS = 3.0
"""Standard errors by which a sample's majority must exceed one half. An even split passes 0.1% of the time."""


class QuorumResult(StrEnum):
    """Whether most members hold something."""

    YES = "yes"
    NO = "no"
    UNKNOWN = "unknown"


class Vote(NamedTuple):
    """The result of a vote, the ids of those who have voted for it, and the counts in words."""

    result: QuorumResult
    holders: frozenset[str]
    reason: str

    @property
    def is_majority(self) -> bool:
        """Whether most members are known to be holders."""
        return self.result is QuorumResult.YES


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
        return Vote(QuorumResult.YES, holders, reason)
    is_outvoted = asked and asked - silent - len(holders) >= threshold
    return Vote(QuorumResult.NO if is_outvoted else QuorumResult.UNKNOWN, holders, reason)


def find_majority[T](ballots: Mapping[str, T | None], are_same: Callable[[T, T], bool]) -> Vote:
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
    """What is known about a member's whereabouts."""

    ONLINE = "online"
    SILENT = "silent"  # Its record has not been renewed on time.
    MISSING = "missing"  # It has been silent while the public node was reachable.
    WITHDRAWN = "withdrawn"  # It has left after its final averaging, and keeps its vote.


@dataclass(frozen=True)
class Voter:
    """Another member, as it was last seen, and the time for which it has been missing."""

    summary: StateSummary
    presence: Presence
    missing_s: float = 0.0

    @property
    def is_current(self) -> bool:
        """Whether `summary` still describes the member's model."""
        return self.presence is Presence.ONLINE or self.summary.stage >= Stage.UNCONFIRMED


@dataclass(frozen=True)
class Quorum:
    """The other members that are entitled to vote.

    Attributes:
        secret: Determines the sample of a large swarm. It never changes, so a minority cannot wait for a lucky sample.
        known: The members, keyed by peer id. Each presence is sampled separately, so that those who are gone do not
            displace those who are online.
        size: Number of members that are online if `known` has only a sample of them, and 0 otherwise.
        absent: The ids of the members that have left without voting, starting with the most recent.
    """

    secret: int = 0
    known: Mapping[str, Voter] = field(default_factory=dict)
    size: float = 0
    absent: tuple[str, ...] = ()

    @property
    def is_cut_off(self) -> bool:
        """Whether this peer has lost contact with a member, and has not reached the public node since."""
        return bool(self.select(Presence.SILENT))

    def select(self, *presences: Presence) -> list[str]:
        """Return the ids of the members that have one of the given presences."""
        return [name for name, each in self.known.items() if each.presence in presences]

    def find_holders(self, holds: Callable[[StateSummary], bool]) -> set[str]:
        """Return the ids of the voters for whose current summaries `holds` is true."""
        return {name for name, each in self.known.items() if each.is_current and holds(each.summary)}

    def count(self, holders: Collection[str]) -> Vote:
        """Return whether `holders` are a majority together with this peer."""
        ballots = {name: name in holders or (False if each.is_current else None) for name, each in self.known.items()}
        return count_votes({**ballots, "": True}, self.size)

    def observe(self, records: Iterable[Member], now_s: float, size: float = 0, is_complete: bool = True) -> Quorum:
        """Return the quorum after reading records.

        Args:
            records: The unexpired records of other members, including the tombstones of those that have left.
            now_s: The DHT's time.
            size: The estimated number of members that are online.
            is_complete: Whether the records of all voters have just been looked up. Otherwise, silence means nothing.
        """
        known = dict(self.known)
        if is_complete:
            for name in self.select(Presence.ONLINE):
                summary = known[name].summary
                has_voted = summary.stage >= Stage.UNCONFIRMED
                known[name] = Voter(summary, Presence.WITHDRAWN if has_voted else Presence.SILENT)
            known = {name: each for name, each in known.items() if each.missing_s < ABSENCE_S}
        for record in records:
            if record.addresses and is_fresh(record, now_s):
                known[record.peer_id] = Voter(record.summary, Presence.ONLINE)
            elif record.summary.stage >= Stage.UNCONFIRMED:
                known[record.peer_id] = Voter(record.summary, Presence.WITHDRAWN)
            elif record.addresses:
                known.setdefault(record.peer_id, Voter(record.summary, Presence.SILENT))
            else:
                known.pop(record.peer_id, None)
        absent = tuple(name for name in (*self.known, *self.absent) if name not in known)
        ranked = sorted(known, key=lambda name: key_distance(name, self.secret))
        pools = {presence: [name for name in ranked if known[name].presence is presence] for presence in Presence}
        sample = {name: known[name] for pool in pools.values() for name in pool[:MAX_VOTERS]}
        online = len(pools[Presence.ONLINE])
        return Quorum(self.secret, sample, max(size, online + 1) if online >= MAX_VOTERS else 0, absent[:MAX_ABSENT])

    def count_absence(self, reachable_s: float) -> Quorum:
        """Return the quorum after the public node has answered, and has been reachable for another `reachable_s`."""
        known = dict(self.known)
        for name in self.select(Presence.SILENT):
            known[name] = replace(known[name], presence=Presence.MISSING)
        for name in self.select(Presence.MISSING):
            known[name] = replace(known[name], missing_s=known[name].missing_s + reachable_s)
        return replace(self, known=known)

    def without(self, is_excluded: Callable[[str, StateSummary], bool]) -> Quorum:
        """Return the quorum without the members for whose id and summary `is_excluded` is true."""
        return replace(
            self, known={name: each for name, each in self.known.items() if not is_excluded(name, each.summary)}
        )

    def state_dict(self) -> dict[str, Any]:
        """Return the quorum as a checkpoint stores it. Another form needs a migration."""
        known = {
            name: {"summary": _store_summary(each.summary), "presence": each.presence.value}
            for name, each in self.known.items()
        }
        return {"secret": self.secret, "known": known, "size": self.size, "absent": list(self.absent)}

    @classmethod
    def from_state_dict(cls, state: Mapping[str, Any]) -> Quorum:
        """Restore the result of `state_dict`."""
        known = {
            name: Voter(_restore_summary(each["summary"]), Presence(each["presence"]))
            for name, each in state["known"].items()
        }
        return cls(state["secret"], known, state["size"], tuple(state["absent"]))


_PLAIN_FIELDS = ("round", "generation", "weights", "tokens", "recent_tokens", "init_hash", "work_weight")
"""The fields of a voter's summary that are stored as they are."""


def _store_summary(summary: StateSummary) -> dict[str, Any]:
    fingerprint = summary.fingerprint
    return {
        **{name: getattr(summary, name) for name in _PLAIN_FIELDS},
        "validation": summary.validation and asdict(summary.validation),
        "stage": summary.stage.name.lower(),
        "fingerprint": fingerprint and {name: list(each) for name, each in asdict(fingerprint).items()},
        "rejected": list(summary.rejected),
    }


def _restore_summary(stored: Mapping[str, Any]) -> StateSummary:
    fingerprint = stored["fingerprint"]
    return StateSummary(
        **{name: stored[name] for name in _PLAIN_FIELDS},
        validation=stored["validation"] and Validation(**stored["validation"]),
        stage=Stage[stored["stage"].upper()],
        fingerprint=fingerprint and Fingerprint(**{name: tuple(each) for name, each in fingerprint.items()}),
        rejected=tuple(stored["rejected"]),
    )
