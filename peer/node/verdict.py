"""Decides whether a peer has ended on the model of its swarm.

Each member votes with the fingerprint of its weights. The run ends on the first model that a majority of a peer's
quorum holds, provided that this peer is not cut off (see `peer.membership.quorum`). After that, a peer succeeds only
with that model (see `peer.membership.final_model`).
"""

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from enum import StrEnum
from statistics import median_low

from peer.membership.quorum import Presence, Quorum
from peer.net.records.summary import NON_IID_ADVICE, StateSummary
from peer.progress.fingerprint import MAX_DISTANCE, MAX_FROZEN_DISTANCE, Projection
from peer.system.units import counted

TARGET_DISTANCE = MAX_DISTANCE / 4
"""Distance at which the final averaging stops. The margin covers the deltas that arrive after a measurement."""

MAX_LISTED = 12

_ADVICE = "To end on one model, run the same command again on all peers, with --serve (in Python, serve=True)"

SWEEP_FACTOR = 2 / 3
"""Typical factor by which a sweep reduces the distance between peers."""

PROGRESS_FACTOR = 0.8
"""Factor by which the distance must fall to count as progress."""

CEILING = 2.0
"""Larger distances count as this one, which bounds the number of times that a partner can show progress."""


class Outcome(StrEnum):
    """How a peer's part in a run has ended."""

    ONE_MODEL = "one-model"
    """Most peers were measured to hold this peer's model."""

    UNCONFIRMED = "unconfirmed"
    """Training has ended, but this peer's model may not be that of the swarm."""

    DEGRADED = "degraded"
    """The final model is far worse than an earlier one."""

    UNFINISHED = "unfinished"
    """The peer has left before the end of the run."""


@dataclass(frozen=True)
class Verdict:
    """An outcome, and a sentence for the user that explains it."""

    outcome: Outcome
    detail: str


def has_agreed(quorum: Quorum, finishers: Mapping[str, StateSummary], own: StateSummary, origin: Projection) -> bool:
    """Return whether further averaging is pointless. See `judge` for the arguments.

    This peer must be close to the final model if there is one. Otherwise, it must be close to a majority that includes
    all peers that are online. Frozen tensors are ignored, because averaging does not change them.
    """
    if quorum.is_cut_off:
        return False
    if finishers:
        return any(own.distance(each, origin) <= MAX_DISTANCE for each in finishers.values())
    close = quorum.find_holders(lambda each: own.distance(each, origin) <= TARGET_DISTANCE)
    is_unanimous = close.issuperset(quorum.select(Presence.ONLINE))
    return is_unanimous and quorum.count(close).is_majority


def judge(
    quorum: Quorum,
    finishers: Mapping[str, StateSummary],
    own: StateSummary,
    origin: Projection,
    names: Mapping[str, str],
) -> Verdict:
    """Return the verdict on this peer's model.

    Args:
        quorum: The other members.
        finishers: The holders of the model on which the run has already ended, if it has.
        own: This peer's state, with the fingerprint of its weights.
        origin: The projection of the initial weights.
        names: The names of the invited members, keyed by peer id.
    """
    voters = {name: each.summary for name, each in quorum.known.items()}
    same = quorum.find_holders(lambda each: own.has_same_model(each, origin))
    if finishers and not any(own.has_same_model(each, origin) for each in finishers.values()):
        return Verdict(Outcome.UNCONFIRMED, _explain_other_end(own, finishers, origin, names))
    if quorum.is_cut_off:  # Even a finisher may be a newcomer on this side, which has never seen the other.
        detail = (
            f"this peer has lost contact with {_name(quorum.select(Presence.SILENT), names)} and with the node of the "
            "join link, so others may have ended on another model. Check this machine's connection, ask the organizer "
            "to start that node, and run the same command again"
        )
        return Verdict(Outcome.UNCONFIRMED, detail)
    if not finishers and not (vote := quorum.count(same)).is_majority:
        why = _explain(own, {name: each for name, each in voters.items() if name not in same}, origin, names)
        return Verdict(Outcome.UNCONFIRMED, f"the peers did not end on one model: {vote.reason}; {why}")
    detail = "no other peer has finished together with this one"
    if distances := [own.distance(each, origin) for each in (*map(voters.__getitem__, same), *finishers.values())]:
        detail = f"the peers ended on one model (their weights differ by {max(distances):.2%} of the distance trained)"
    if others := quorum.find_holders(lambda each: not own.has_same_model(each, origin)):
        detail += f", except for {_name(others, names)}"
    if absent := [*quorum.select(Presence.MISSING), *quorum.absent]:
        detail += f"; absent: {_name(absent, names)}. They get this model only from a peer that serves it (--serve)"
    return Verdict(Outcome.ONE_MODEL, detail)


def _explain_other_end(
    own: StateSummary, finishers: Mapping[str, StateSummary], origin: Projection, names: Mapping[str, str]
) -> str:
    """Return why this peer does not have the model on which the run has ended, and what the user can do."""
    final = next(iter(finishers.values()))
    if own.distance(final, origin) <= MAX_DISTANCE:  # Only the frozen tensors differ.
        return f"the peers did not end on one model: {_explain(own, finishers, origin, names)}"
    problem = f"{_name(finishers, names)} already finished this run on another model"
    if own.has_clearly_more_work(final):
        return (
            f"{problem}, with a count of {final.tokens:,}. This peer keeps its own, which has {own.tokens:,}, and can "
            "export it. To make it the final model, the organizer can extend the run while this peer is online: peer "
            f"run amend --rounds {max(own.round, final.round) + 1}"
        )
    return (
        f"{problem}. To get it, ask one of them to start their peer with --serve (in Python, serve=True), and then run "
        "the same command again. If that model is lost or worse, this peer's can still be exported, and an organizer "
        "can extend the run, or block those peers and roll it back"
    )


def _explain(
    own: StateSummary, others: Mapping[str, StateSummary], origin: Projection, names: Mapping[str, str]
) -> str:
    """Return why the given voters do not confirm this peer's model, and what the user can do."""
    assert own.fingerprint is not None
    final = {name: each.fingerprint for name, each in others.items() if each.fingerprint}
    if frozen := [name for name, each in final.items() if own.fingerprint.frozen_distance(each) > MAX_FROZEN_DISTANCE]:
        return (
            f"the frozen parameters or buffers of {_name(frozen, names)} differ from this peer's. Load the same "
            "values on all peers, and choose a role for each buffer that changes with peer.Optimizer(buffers=...)"
        )
    if unrelated := [name for name in final if others[name].init_hash != own.init_hash]:
        return (
            f"{_name(unrelated, names)} started from other weights, and neither side has found the other's model as "
            f"good as its own; in a new run, initialize all peers from the same seed or file. {NON_IID_ADVICE}"
        )
    if final:
        apart = median_low(own.fingerprint.distance(each, origin) for each in final.values())
        return (
            f"the weights of {_name(final, names)} differ from this peer's by {apart:.0%} of the distance trained. "
            f"{_ADVICE}. If the peers were online together, also raise --max-upload or --share"
        )
    return f"{_name(others, names) if others else 'most peers'} did not complete the final averaging. {_ADVICE}"


def _name(peer_ids: Collection[str], names: Mapping[str, str]) -> str:
    """Return the number of peers and a list of them, in which invited members come first."""
    listed = sorted(names[each] for each in peer_ids if each in names)
    listed += sorted(each[:8] for each in peer_ids if each not in names)
    more = ", …" if len(listed) > MAX_LISTED else ""
    return f"{counted(len(listed), 'peer')} ({', '.join(listed[:MAX_LISTED])}{more})"


class Convergence:
    """Fits an exponential decay to the distances from the other peers, relative to the distance trained.

    Attributes:
        distance: The latest measurement, or infinity if there is none.
    """

    def __init__(self) -> None:
        self.distance = math.inf
        self._milestone = math.inf
        self._peak = 0.0
        self._peak_s = 0.0

    def add(self, distance: float, now_s: float) -> bool:
        """Record a measurement, and return whether it shows progress."""
        self.distance = min(max(distance, TARGET_DISTANCE), CEILING)
        if self.distance > self._peak:
            self._peak = self.distance
            self._peak_s = now_s
        if self.distance > PROGRESS_FACTOR * self._milestone:
            return False
        self._milestone = self.distance
        return True

    def estimate_left_s(self, now_s: float, sweep_s: float) -> float:
        """Return the time until the target is reached. `sweep_s` is used until the decay has been measured."""
        if self.distance > PROGRESS_FACTOR * self._peak:
            return sweep_s * math.log(TARGET_DISTANCE / self.distance, SWEEP_FACTOR)
        return (now_s - self._peak_s) * math.log(TARGET_DISTANCE / self.distance, self.distance / self._peak)
