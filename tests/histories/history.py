"""What has been observed from outside while a plan was carried out. Times are virtual seconds since its start."""

import math
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Literal, NamedTuple

from peer.events import EventRecord
from peer.membership.work_counter import WorkCounter
from peer.replica.checkpoints.history import CountJump
from peer.run.amendment import Amendment
from peer.system import runtime
from tests.histories.faults import Fault, LostDisk
from tests.histories.generate import Plan
from tests.histories.task import Model
from tests.histories.work import Work

MORE_WORK = 0.10
"""A peer keeps its model instead of the final one if it has this much more work."""


class Entry(NamedTuple):
    """One line of the timeline. `content` is a record of the event log if `kind` is "event", and text otherwise."""

    time_s: float
    who: str
    kind: Literal["fault", "process", "message", "event"]
    content: str | EventRecord


@dataclass(eq=False)
class Life:
    """One execution of a peer's script, from its start until it exits or is killed.

    Attributes:
        name: The peer's name, followed by the number of the life if it has been restarted.
        events: The event log, with the time of each record.
        progress: `Task.progress` of the model when the optimizer was created and after each step, with the time.
        generations: For each entry of `progress`, the rollback that the model had followed.
        adopted: The time, the source and the `Task.progress` of each state that has replaced the peer's own.
        counts: The time, the count and the traced work of each tensor, after each step, round and replacement.
        copies_s: The time of each replacement after which the old model was found on the disk.
        counter: The work counter of `model`.
        generation: The rollback that `model` has followed.
        jumps: The counts that the peer's home holds in doubt at the end.
        discarded_steps: For each generation, the steps that were taken while it was known but not followed.
        resumable: The model in the checkpoint that was on disk at the start.
        model: The model after the script's `with` block.
        saved: The model in the checkpoint that was on disk at the end.
        momentum: The inner optimizer's state when the optimizer was created, and when the script ended.
        has_ended_early: Whether the training loop has ended before the run.
        is_one_model: What the peer has reported.
        ending: "finished" if the script has ended by itself, or was stopped only after the history was over.
        error: The exception that has ended the script.
        injected: The time and the site of each exception that has been injected.
    """

    name: str
    peer: int
    peer_id: str
    started_s: float
    ended_s: float = math.inf
    events: list[tuple[float, EventRecord]] = field(default_factory=list)
    progress: list[tuple[float, float]] = field(default_factory=list)
    generations: list[int] = field(default_factory=list)
    adopted: list[tuple[float, str, float]] = field(default_factory=list)
    counts: list[tuple[float, int, list[Work]]] = field(default_factory=list)
    copies_s: list[float] = field(default_factory=list)
    counter: WorkCounter = field(default_factory=WorkCounter)
    generation: int = 0
    jumps: tuple[CountJump, ...] = ()
    discarded_steps: Counter[int] = field(default_factory=Counter)
    resumable: Model | None = None
    model: Model | None = None
    saved: Model | None = None
    momentum: list[list[float]] = field(default_factory=list)
    has_ended_early: bool = False
    is_one_model: bool = False
    ending: Literal["finished", "stopped", "crashed", "failed"] = "finished"
    error: Exception | None = None
    injected: list[tuple[float, str]] = field(default_factory=list)

    def logged(self, kind: str, **fields: object) -> list[tuple[float, EventRecord]]:
        """Return the records of one kind that have the given values."""
        wanted = {"event": kind, **fields}.items()
        return [
            (time_s, record) for time_s, record in self.events if record["event"] == kind and wanted <= record.items()
        ]

    def phase_at(self, time_s: float) -> str:
        """Return the last phase that the peer had logged by a given time."""
        phases = [record["phase"] for at_s, record in self.logged("activity") if at_s <= time_s]
        return str(phases[-1]) if phases else "starting"

    def phases_between(self, start_s: float, end_s: float) -> set[str]:
        """Return the phases in which the peer was during a period."""
        later = {record["phase"] for at_s, record in self.logged("activity") if start_s < at_s <= end_s}
        return {self.phase_at(start_s), *later}

    def has_alarm_at(self, time_s: float) -> bool:
        """Return whether an alarm was on that explains why the peer does not exchange."""
        states = {record["what"]: record["on"] for at_s, record in self.logged("alarm") if at_s <= time_s}
        return bool(states.get("no-exchanges"))

    def is_warned(self, time_s: float) -> bool:
        """Return whether the alarm was on that a member is offline with a model that has more work."""
        states = [record["on"] for at_s, record in self.logged("alarm", what="further-model-offline") if at_s <= time_s]
        return bool(states and states[-1])

    @property
    def trained_until_s(self) -> float:
        """When the peer last stopped training, or when it started if it has never trained."""
        ends = [record for record in pairwise(self.logged("activity")) if record[0][1]["phase"] == "training"]
        return ends[-1][1][0] if ends else self.started_s

    @property
    def amendment_version(self) -> int:
        """Version of the last amendment that the peer has applied, or 0."""
        return max((record["version"] for _, record in self.logged("amendment")), default=0)


@dataclass(frozen=True)
class ExportResult:
    """A completed export, and the donor's model when it began."""

    donor: Life
    began_s: float
    ended_s: float
    held: Model
    downloaded: Model


@dataclass(frozen=True)
class SwarmExport:
    """An export that has given no warning, and the models of the peers that were online when it began and ended."""

    began_s: float
    ended_s: float
    held: list[Model]
    exported: Model


@dataclass
class History:
    """The observations of one history.

    Attributes:
        lives: The lives of the peers that train.
        auxiliary_lives: The lives of the honest auxiliary peers. They are stopped once all other peers have finished.
        intruder_lives: The lives of the dishonest members.
        intrusion_s: When they joined.
        restored: The model to which the organizer has rolled back after blocking them, if that predates them.
            Otherwise, the one with which the organizer had left.
        faults: Each fault that has begun, and when it was over. A permanent fault is over once it has been caused.
        groups: After each change, its time and the groups of peers that were online and could reach each other.
        can_agree: Whether all machines work in the end, and their models can be merged.
        reunion_s: When all peers were started again with `serve`, because some had not confirmed their model.
        unfinished: The peers that had not finished when the time was up.
        leftovers: The tasks and threads that remained after all peers had exited.
        errors: The exceptions that no caller has received.
    """

    plan: Plan
    timeline: list[Entry] = field(default_factory=list)
    lives: list[Life] = field(default_factory=list)
    auxiliary_lives: list[Life] = field(default_factory=list)
    intruder_lives: list[Life] = field(default_factory=list)
    intrusion_s: float = math.inf
    restored: Model | None = None
    faults: dict[Fault, float] = field(default_factory=dict)
    amendments: list[tuple[float, Amendment]] = field(default_factory=list)
    exports: list[ExportResult] = field(default_factory=list)
    swarm_exports: list[SwarmExport] = field(default_factory=list)
    groups: list[tuple[float, list[set[Life]]]] = field(default_factory=list)
    can_agree: bool = False
    reunion_s: float = math.inf
    unfinished: list[str] = field(default_factory=list)
    leftovers: list[str] = field(default_factory=list)
    errors: list[BaseException] = field(default_factory=list)

    @property
    def now_s(self) -> float:
        """The present time, while the history is running."""
        return runtime.uptime()

    @property
    def generation(self) -> int:
        """The generation of the latest rollback."""
        return self.amendments[-1][1].generation if self.amendments else 0

    @property
    def has_lost_its_model(self) -> bool:
        """Whether the only copy of the run's model, or of a rollback's, was on a disk that has been destroyed."""
        lost_s = max((each.at_s for each in self.faults if isinstance(each, LostDisk)), default=None)
        if lost_s is None:
            return False
        survivors = [each for each in (*self.lives, *self.auxiliary_lives) if each.peer or each.started_s > lost_s]
        return not any(each.saved is not None and each.generation == self.generation for each in survivors)

    def note(self, who: str, kind: Literal["fault", "process", "message", "event"], content: str | EventRecord) -> None:
        """Add a line to the timeline."""
        self.timeline.append(Entry(self.now_s, who, kind, content))

    def has_kept_more_work(self, life: Life) -> bool:
        """Return whether a peer has ended unconfirmed, with clearly more work than a model that was confirmed."""
        final = [each for each in self.lives if each.is_one_model and each.generation == life.generation]
        has_more = any(life.counter.total > (1 + MORE_WORK) * each.counter.total for each in final)
        return has_more and not life.is_one_model

    def find_harm_verdicts(self) -> Iterator[str | None]:
        """For each peer that has exchanged, yield the first time that it was refused as harmful, or None."""
        for life in self.lives:
            if refusals := life.logged("skip", reason="harmful"):
                time_s, record = refusals[0]
                yield f"at {time_s:.0f} s, one of {life.name} and {record['partner'][:8]} refuses the other as harmful"
            elif life.logged("exchange"):
                yield None

    def contacts(self, one: Life, other: Life) -> Iterator[tuple[float, float]]:
        """Yield the start and the end of each period in which two peers were online and could reach each other."""
        since_s = None
        for time_s, groups in [*self.groups, (math.inf, [])]:
            is_connected = any({one, other} <= group for group in groups)
            if is_connected and since_s is None:
                since_s = time_s
            elif not is_connected and since_s is not None:
                yield since_s, time_s
                since_s = None

    def contact_s(self, one: Life, other: Life, start_s: float, end_s: float) -> float:
        """Return the length of the longest contact between two peers within a period."""
        overlaps = [min(end_s, until_s) - max(start_s, since_s) for since_s, until_s in self.contacts(one, other)]
        return max([0.0, *overlaps])
