"""Decides whether a peer has ended on the model of its swarm.

Each member votes with the fingerprint of its final weights, which no longer change. A model is confirmed if a majority
of the peer's quorum holds it (see `peer.membership.quorum`).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import StrEnum
from statistics import median_low

from peer.membership.quorum import Presence, Quorum
from peer.net.records.fingerprint import MAX_DISTANCE, MAX_FROZEN_DISTANCE, Projection
from peer.net.records.summary import NON_IID_ADVICE, StateSummary
from peer.system.units import counted

TARGET_DISTANCE = MAX_DISTANCE / 4
"""Distance at which the final averaging stops. The margin covers the deltas that arrive after a measurement."""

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


def has_agreed(quorum: Quorum, own: StateSummary, origin: Projection) -> bool:
    """Return whether further averaging is pointless, so that this peer can make its weights final.

    A majority must be close to this peer. Either it includes all peers that are online, or one of its members has
    already given up on the others. Frozen tensors are ignored, because averaging does not change them.
    """

    def is_close(other: StateSummary) -> bool:
        return own.distance(other, origin) <= (MAX_DISTANCE if other.is_final else TARGET_DISTANCE)

    close = quorum.find_holders(is_close)
    is_unanimous = all(name in close for name, each in quorum.voters.items() if each.presence is Presence.ONLINE)
    has_given_up = any(quorum.known[name].summary.is_final for name in close)
    return quorum.count(close, own=True).is_majority and (is_unanimous or has_given_up)


def judge(quorum: Quorum, own: StateSummary, origin: Projection) -> Verdict:
    """Return the verdict on this peer's model.

    Args:
        quorum: The other members.
        own: This peer's state, with the fingerprint of its final weights.
        origin: The projection of the initial weights.
    """
    voters = {name: each.summary for name, each in quorum.voters.items()}
    if not voters:
        return Verdict(Outcome.ONE_MODEL, "no other peer has trained until the end of this run")
    same = quorum.find_holders(lambda each: each.is_final and own.has_same_model(each, origin))
    vote = quorum.count(same, own=True)
    if not vote.is_majority:
        why = _explain(own, {name: each for name, each in voters.items() if name not in same}, origin)
        return Verdict(Outcome.UNCONFIRMED, f"the peers did not end on one model: {vote.reason}; {why}")
    apart = max(own.distance(voters[name], origin) for name in same)
    others = [name for name, each in voters.items() if not own.has_same_model(each, origin)]
    rest = f", except for {_name(others)}" if others else ""
    detail = f"their weights differ by {apart:.2%} of the distance trained"
    return Verdict(Outcome.ONE_MODEL, f"the peers ended on one model ({detail}){rest}")


def _explain(own: StateSummary, others: Mapping[str, StateSummary], origin: Projection) -> str:
    """Return why the given voters do not confirm this peer's model, and what the user can do."""
    assert own.fingerprint is not None
    final = {name: each.fingerprint for name, each in others.items() if each.is_final and each.fingerprint}
    if frozen := [name for name, each in final.items() if own.fingerprint.frozen_distance(each) > MAX_FROZEN_DISTANCE]:
        return (
            f"the frozen parameters or buffers of {_name(frozen)} differ from this peer's. Load the same values on "
            "all peers, or make these tensors trainable"
        )
    if unrelated := [name for name in final if others[name].init_hash != own.init_hash]:
        return (
            f"{_name(unrelated)} started from other weights, and neither side has found the other's model as good as "
            f"its own. {NON_IID_ADVICE}"
        )
    if final:
        apart = median_low(own.fingerprint.distance(each, origin) for each in final.values())
        return (
            f"the weights of {_name(final)} differ from this peer's by {apart:.0%} of the distance trained. "
            f"{_ADVICE}. If the peers were online together, also raise --max-upload or --share"
        )
    return (
        f"{_name(others) if others else 'most peers'} did not take part in the final averaging. {_ADVICE}. If they "
        "will not return, use this peer's model"
    )


def _name(peer_ids: Iterable[str]) -> str:
    names = sorted(each[:8] for each in peer_ids)
    return f"{counted(len(names), 'peer')} ({', '.join(names[:MAX_LISTED])}{', …' if len(names) > MAX_LISTED else ''})"
