"""What a peer knows of a run's past: the checkpoints to which it could return, the loss, and doubts about members.

The organizer reads this from a server or a member, and chooses a checkpoint by it (see `choice`). The checkpoints are
described by their own files. The rest is in `Home.history`, which `peer.node.history_recorder` writes.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Annotated

from pydantic import Field, TypeAdapter

from peer.errors import ConfigError
from peer.membership.work_counter import WorkCounter
from peer.progress.token_count import MAX_TOKENS
from peer.progress.validation import Validation
from peer.replica.checkpoints import checkpoint_list
from peer.replica.checkpoints.checkpoint_list import CheckpointEntry
from peer.replica.checkpoints.retention import Kind
from peer.run.access import AccessList
from peer.run.amendment import MAX_ROUNDS, Amendment
from peer.system import formats
from peer.system.home import Home

MAX_POINTS, MAX_JUMPS, MAX_REFUSED, MAX_CHECKPOINTS = 512, 64, 64, 64

MAX_NAMED = 64
"""Number of members that are named for each checkpoint, besides those that are blocked or in doubt."""

OTHERS = ""
"""Takes the place of a peer id for the work of all members that are not named."""

_PeerId = Annotated[str, Field(pattern=r"^[\w-]{0,32}$")]
_Round = Annotated[int, Field(ge=0, le=MAX_ROUNDS)]
_Work = Annotated[int, Field(ge=0, le=MAX_TOKENS)]
_Time = Annotated[float, Field(ge=0, le=1e11)]


@dataclass(frozen=True)
class CurvePoint:
    """A validation loss that a member has measured on the run's model, whose count was about `tokens`."""

    time_s: _Time
    generation: int
    tokens: _Work
    peer_id: _PeerId
    validation: Validation


@dataclass(frozen=True)
class CountJump:
    """A rise in a member's count that its speed does not explain (see `peer.membership.count_audit.Excess`)."""

    time_s: _Time
    generation: int
    round: _Round
    peer_id: _PeerId
    clean_work: _Work
    work: _Work


@dataclass(frozen=True)
class RefusedPartner:
    """A member whose exchanges this peer has kept refusing (see `Gate.list_refused`), most recently at `time_s`."""

    time_s: _Time
    generation: int
    peer_id: _PeerId
    reason: Annotated[str, Field(pattern="^[a-z-]{1,32}$")]
    first_round: _Round
    last_round: _Round


@dataclass(frozen=True)
class CheckpointSummary:
    """A checkpoint, as the organizer sees it.

    Attributes:
        sha256: The hash of its weights.
        tokens: Its count.
        validation: Its loss, or else the point of the curve that is nearest to it.
        is_measured: Whether the checkpoint was saved with that loss.
        added: The work of each member since the previous checkpoint from which this one descends.
        suspects: The members whose count in it is in doubt.
        is_abandoned: Whether a rollback has left it behind. Only `RunHistory.after_rollbacks` sets this.
    """

    sha256: Annotated[str, Field(pattern="^[0-9a-f]{64}$")]
    round: _Round
    generation: int
    time_s: _Time
    tokens: _Work
    kind: Kind
    validation: Validation | None
    is_measured: bool
    added: dict[_PeerId, _Work]
    suspects: tuple[_PeerId, ...]
    is_abandoned: bool = False

    @property
    def name(self) -> str:
        """The name that `peer run rollback` takes. Unlike a round's number, it stands for one checkpoint."""
        return f"{self.round}-{self.sha256[:6]}"


@dataclass(frozen=True)
class RunHistory:
    """One peer's history of a run. All entries are ordered from the oldest to the newest."""

    checkpoints: Annotated[tuple[CheckpointSummary, ...], Field(max_length=MAX_CHECKPOINTS)] = ()
    curve: Annotated[tuple[CurvePoint, ...], Field(max_length=MAX_POINTS)] = ()
    jumps: Annotated[tuple[CountJump, ...], Field(max_length=MAX_JUMPS)] = ()
    refused: Annotated[tuple[RefusedPartner, ...], Field(max_length=MAX_REFUSED)] = ()

    def after_rollbacks(self, amendment: Amendment) -> RunHistory:
        """Mark the checkpoints that the rollbacks have abandoned, and drop the losses of those models."""
        checkpoints = [
            replace(each, is_abandoned=amendment.has_abandoned(each.generation, each.round))
            for each in self.checkpoints
        ]
        curve = [each for each in self.curve if not amendment.has_abandoned(each.generation, each.validation.round)]
        return replace(self, checkpoints=tuple(checkpoints), curve=tuple(curve))


def rank_servers(histories: Mapping[str, RunHistory]) -> list[str]:
    """Return the ids of some servers, starting with the one whose checkpoints the organizer sees and chooses from."""
    return sorted(histories, key=lambda each: (-len(histories[each].checkpoints), each))


@dataclass(frozen=True)
class Observations:
    """The content of `Home.history`.

    Attributes:
        peer_ids: The members that have work in the model. A counter holds only the hashes of their ids.
        speeds: The highest speed that each of them has reported.
    """

    curve: tuple[CurvePoint, ...] = ()
    jumps: tuple[CountJump, ...] = ()
    peer_ids: tuple[str, ...] = ()
    speeds: dict[str, float] = field(default_factory=dict)
    refused: tuple[RefusedPartner, ...] = ()

    @staticmethod
    def load(home: Home) -> Observations:
        """Read the file. One that is missing or damaged counts as empty."""
        with suppress(OSError, ValueError):
            return _JSON.validate_python(formats.HISTORY.read(home.history))
        return Observations()

    def save(self, home: Home) -> None:
        """Write the file, or raise `OSError`."""
        formats.HISTORY.write(home.history, _JSON.dump_python(self, mode="json"))

    def with_point(self, point: CurvePoint) -> Observations:
        """Extend the curve. If it is full, drop the point whose neighbors are closest, so that it stays even."""
        curve = [*self.curve, point]
        if len(curve) > MAX_POINTS:
            older = range(1, MAX_POINTS * 3 // 4)  # The latest points are all kept.
            del curve[min(older, key=lambda at: abs(curve[at + 1].validation.round - curve[at - 1].validation.round))]
        return replace(self, curve=tuple(curve))


_JSON = TypeAdapter(Observations)


def read_history(home: Home, run_id: str, access: AccessList) -> RunHistory:
    """Return the history in a home. No tensors are read, and the losses that blocked members have sent are omitted."""
    observed = Observations.load(home)
    observed = replace(observed, curve=tuple(each for each in observed.curve if each.peer_id not in access.blocked))
    peer_ids = {*observed.peer_ids, *access.invited, *access.blocked}
    summaries: dict[str, CheckpointSummary] = {}
    earlier: list[WorkCounter] = []
    for entry, counter in _read_counters(home, run_id):
        # After a rollback or a replacement, the previous checkpoint holds work that this one lacks.
        parent = next((each for each in reversed(earlier) if _descends(counter, each)), WorkCounter())
        if entry.validation and entry.validation.is_private:
            entry = replace(entry, validation=None, measured=False)
        work = counter.work_by_peer(peer_ids)
        jumps = [each for each in observed.jumps if each.generation == entry.generation]
        suspects = {each.peer_id for each in jumps if work.get(each.peer_id, 0) > each.clean_work}
        summary = CheckpointSummary(
            sha256=entry.sha256,
            round=entry.round,
            generation=entry.generation,
            time_s=entry.time,
            tokens=entry.tokens,
            kind=entry.kind,
            validation=entry.validation if entry.measured else _find_nearest_loss(entry, observed.curve),
            is_measured=entry.measured,
            added=_count_added(parent, counter, peer_ids, access.blocked | suspects),
            suspects=tuple(sorted(suspects)),
        )
        if summary.name not in summaries:  # Copies of the same weights are listed once, as they were first saved.
            summaries[summary.name] = summary
            earlier.append(counter)
    return RunHistory(tuple(summaries.values())[-MAX_CHECKPOINTS:], observed.curve, observed.jumps, observed.refused)


def _read_counters(home: Home, run_id: str) -> list[tuple[CheckpointEntry, WorkCounter]]:
    """Return the checkpoints of a run with their counters, starting with the oldest."""
    found = []
    for entry in reversed(checkpoint_list.entries(home.path)):
        with suppress(ConfigError):  # It has just been deleted.
            if entry.run_id == run_id:
                found.append((entry, WorkCounter.from_state_dict(checkpoint_list.describe(entry.path)["counter"])))
    return found


def _descends(counter: WorkCounter, earlier: WorkCounter) -> bool:
    """Return whether a model has kept an earlier one's work, apart from less than it has gained."""
    return counter.count_missing(earlier) <= min(earlier.count_missing(counter), earlier.total // 100)


def _count_added(
    parent: WorkCounter, counter: WorkCounter, peer_ids: set[str], notable: frozenset[str]
) -> dict[str, int]:
    """Return `CheckpointSummary.added`, starting with the largest amount."""
    before = parent.work_by_peer(peer_ids)
    work = counter.work_by_peer(peer_ids)
    added = {peer_id: each - before.get(peer_id, 0) for peer_id, each in work.items()}
    ranked = sorted((each for each in added if added[each] > 0), key=lambda each: (-added[each], each))
    named = {each: added[each] for rank, each in enumerate(ranked) if rank < MAX_NAMED or each in notable}
    rest = parent.count_missing(counter) - sum(named.values())
    return named | {OTHERS: rest} if rest > len(work) else named  # Each member's work is rounded.


def _find_nearest_loss(entry: CheckpointEntry, curve: Sequence[CurvePoint]) -> Validation | None:
    """Return the loss of the point with the nearest count. Unlike the round, the count tells forks apart."""
    points = [each for each in curve if each.generation == entry.generation]
    nearest = min(points, key=lambda each: abs(each.tokens - entry.tokens), default=None)
    return nearest.validation if nearest else entry.validation
