"""Decides whether a peer has ended on the model of its swarm.

A peer's *quorum* consists of the peers that it has trained with. Each of them votes with the fingerprint of its final
weights, which no longer change. A model is confirmed if a strict majority of the quorum holds it, so two groups that
have lost contact with each other cannot both succeed.

The quorum follows the swarm by dynamic voting (Jajodia and Mutchler, ACM TODS 15(2), 1990): a peer that has vanished is
forgotten only while most of the quorum is still online. Peers can thus come and go for weeks, whereas the smaller side
of a partition, or a peer that was away over the end, keeps counting the peers that it has lost.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from statistics import median_low
from typing import Any

from peer.core.fingerprint import MAX_DISTANCE, MAX_FROZEN_DISTANCE, Fingerprint, Projection
from peer.core.liveness import is_fresh
from peer.core.member import Member
from peer.core.summary import StateSummary
from peer.units import counted
from peer.wire.peer_pb2 import Summary

TARGET_DISTANCE = MAX_DISTANCE / 4
"""Distance at which the final averaging stops. The margin covers the deltas that arrive after a measurement."""

MAX_VOTERS = 1024
MAX_LISTED = 4

_ADVICE = "To end on one model, run the same command again on all peers, with --serve (in Python, serve=True)"


class Outcome(StrEnum):
    """How a peer's part in a run has ended."""

    ONE_MODEL = "one-model"
    """Most peers were measured to hold this peer's model."""

    UNCONFIRMED = "unconfirmed"
    """Training has ended, but this peer's model may not be that of the swarm."""

    UNFINISHED = "unfinished"
    """The peer has left before the end of the run."""


@dataclass(frozen=True)
class Verdict:
    """An outcome, and a sentence for the user that explains it."""

    outcome: Outcome
    detail: str

    @property
    def is_one_model(self) -> bool:
        """Whether this peer's model is confirmed to be that of the swarm."""
        return self.outcome is Outcome.ONE_MODEL


class Presence(StrEnum):
    """What a voter's record says about its whereabouts."""

    ONLINE = "online"
    OVERDUE = "overdue"  # The record has not been renewed on time.
    VANISHED = "vanished"  # The record has expired.
    WITHDRAWN = "withdrawn"  # The peer has announced that it leaves.


@dataclass(frozen=True)
class Voter:
    """Another peer of the quorum, as it was last seen."""

    summary: StateSummary
    presence: Presence

    @property
    def is_excused(self) -> bool:
        """Whether the peer has stopped before the end of the run, and so has no vote. A paused peer keeps its vote."""
        return self.presence is Presence.WITHDRAWN and self.summary.is_done and not self.summary.is_final


@dataclass(frozen=True)
class Quorum:
    """The other peers whose final models decide a verdict, keyed by peer id."""

    voters: Mapping[str, Voter] = field(default_factory=dict)

    def observe(self, records: Sequence[Member], now_s: float, is_sample: bool = False) -> Quorum:
        """Return the quorum after reading the current records.

        Args:
            records: The unexpired records of other peers, including those of peers that have withdrawn.
            now_s: The DHT's time.
            is_sample: Whether the records are a random sample of a large swarm, which then replaces the last one.
        """
        voters = {
            peer_id: voter if voter.presence is Presence.WITHDRAWN else replace(voter, presence=Presence.VANISHED)
            for peer_id, voter in self.voters.items()
        }
        for record in records:
            if record.addresses:
                presence = Presence.ONLINE if is_fresh(record, now_s) else Presence.OVERDUE
                voters[record.peer_id] = Voter(record.summary, presence)
            elif record.peer_id in voters or record.summary.is_final:
                voters[record.peer_id] = Voter(record.summary, Presence.WITHDRAWN)
        sampled = [each.peer_id for each in records if each.addresses or each.summary.is_final]
        if is_sample and sampled:
            return Quorum({name: voters[name] for name in sampled})
        online = sum(voter.presence is Presence.ONLINE for voter in voters.values())
        if 2 * (1 + online) > 1 + len(voters):
            kept = (Presence.ONLINE, Presence.OVERDUE)
            voters = {name: each for name, each in voters.items() if each.presence in kept or each.summary.is_final}
        return Quorum(dict(list(voters.items())[-MAX_VOTERS:]))

    def without(self, is_void: Callable[[str, StateSummary], bool]) -> Quorum:
        """Return the quorum without the voters for whose id and summary `is_void` is true."""
        return Quorum({name: each for name, each in self.voters.items() if not is_void(name, each.summary)})

    def after_absence(self) -> Quorum:
        """Return the quorum of a peer that has been away. Those who had withdrawn may have returned in the meantime."""
        return Quorum({name: replace(each, presence=Presence.VANISHED) for name, each in self.voters.items()})

    def has_agreed(self, own: StateSummary, origin: Projection) -> bool:
        """Return whether further averaging is pointless, so that this peer can make its weights final.

        A majority must be close to this peer. Either it includes all peers that are online, or one of its members has
        already given up on the others. Frozen tensors are ignored, because averaging does not change them.
        """

        def is_close(other: StateSummary) -> bool:
            return own.distance(other, origin) <= (MAX_DISTANCE if other.is_final else TARGET_DISTANCE)

        voters = self._entitled.values()
        close = [each for each in voters if is_close(each.summary)]
        close = [each for each in close if each.presence is Presence.ONLINE or each.summary.is_final]
        is_unanimous = all(is_close(each.summary) for each in voters if each.presence is Presence.ONLINE)
        return self._is_majority(len(close)) and (is_unanimous or any(each.summary.is_final for each in close))

    def judge(self, own: StateSummary, origin: Projection) -> Verdict:
        """Return the verdict on this peer's model.

        Args:
            own: This peer's state, with the fingerprint of its final weights.
            origin: The projection of the initial weights.
        """
        assert own.fingerprint is not None
        voters = self._entitled
        if not voters:
            return Verdict(Outcome.ONE_MODEL, "no other peer has trained until the end of this run")
        final = {name: each.summary.fingerprint for name, each in voters.items() if each.summary.is_final}
        models = {name: each for name, each in final.items() if each is not None}
        same = [name for name, each in models.items() if own.fingerprint.matches(each, origin)]
        if self._is_majority(len(same)):
            apart = max(own.fingerprint.distance(models[name], origin) for name in same)
            detail = f"their weights differ by {apart:.2%} of the distance trained"
            others = [name for name, each in voters.items() if not own.has_same_model(each.summary, origin)]
            rest = f", except for {_name(others)}" if others else ""
            return Verdict(Outcome.ONE_MODEL, f"the peers ended on one model ({detail}){rest}")
        why = self._explain(own.fingerprint, {name: models[name] for name in models if name not in same}, origin)
        return Verdict(Outcome.UNCONFIRMED, f"the peers did not end on one model: {why}")

    def state_dict(self) -> dict[str, Any]:
        """Return the quorum in a form that a checkpoint can hold."""
        return {
            name: [each.summary.to_wire().SerializeToString().hex(), each.presence is Presence.WITHDRAWN]
            for name, each in self.voters.items()
        }

    @classmethod
    def from_state_dict(cls, state: Mapping[str, Any]) -> Quorum:
        """Restore the result of `state_dict`."""
        voters = {}
        for name, (encoded, has_withdrawn) in state.items():
            summary = StateSummary.from_wire(Summary.FromString(bytes.fromhex(encoded)))
            voters[name] = Voter(summary, Presence.WITHDRAWN if has_withdrawn else Presence.VANISHED)
        return cls(voters)

    @property
    def _entitled(self) -> dict[str, Voter]:
        return {name: each for name, each in self.voters.items() if not each.is_excused}

    def _explain(self, own: Fingerprint, differing: Mapping[str, Fingerprint], origin: Projection) -> str:
        """Return why votes are missing and what the user can do, given the final models that differ from `own`."""
        if frozen := [name for name, each in differing.items() if own.frozen_distance(each) > MAX_FROZEN_DISTANCE]:
            return (
                f"the frozen parameters or buffers of {_name(frozen)} differ from this peer's. Load the same values on "
                "all peers, or make these tensors trainable"
            )
        if differing:
            apart = median_low(own.distance(each, origin) for each in differing.values())
            return (
                f"the weights of {_name(differing)} differ from this peer's by {apart:.0%} of the distance trained. "
                f"{_ADVICE}. If the peers were online together, also raise --max-upload or --share"
            )
        absent = [name for name, each in self._entitled.items() if not each.summary.is_final]
        return (
            f"{_name(absent)} did not take part in the final averaging. {_ADVICE}. If they will not return, use this "
            "peer's model"
        )

    def _is_majority(self, others: int) -> bool:
        """Return whether this peer and `others` voters are a strict majority."""
        return 2 * (1 + others) > 1 + len(self._entitled)


def _name(peer_ids: Iterable[str]) -> str:
    names = sorted(each[:8] for each in peer_ids)
    return f"{counted(len(names), 'peer')} ({', '.join(names[:MAX_LISTED])}{', …' if len(names) > MAX_LISTED else ''})"
