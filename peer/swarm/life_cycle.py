"""The phases that a node passes through, as a state machine without I/O.

                                                    ┌────────── PAUSED ◄──┐
                                                    ▼                     │
    WAITING ─► CONNECTING ─► LOADING ─► JOINING ─► ACTIVE ─► LEAVING ─► SYNCING ─► STOPPING ─► STOPPED
       │                                            ▲                     │           ▲
       │                                            └─────────────────────┘           │
       └─► RESTORING ─────────────────────────────────────────────────────────────────┘

The diagram omits the early exits to STOPPING. ACTIVE has none, because LEAVING saves the peer's progress.
"""

from __future__ import annotations

from enum import Enum


class Phase(Enum):
    """What a node is doing. docs/concepts.md describes each phase."""

    WAITING = "waiting"
    RESTORING = "restoring"
    CONNECTING = "connecting"
    LOADING = "loading"
    JOINING = "joining"
    ACTIVE = "active"
    LEAVING = "leaving"
    SYNCING = "syncing"
    PAUSED = "paused"
    STOPPING = "stopping"
    STOPPED = "stopped"


class Trigger(Enum):
    """The reason for which a phase ends."""

    DONE = "done"
    UNAVAILABLE = "unavailable"
    RUN_OVER = "run over"
    ROUND_LIMIT = "round limit"
    STOP = "stop"
    FAILURE = "failure"


TABLE: dict[tuple[Phase, Trigger], Phase] = {
    (Phase.WAITING, Trigger.DONE): Phase.CONNECTING,
    (Phase.WAITING, Trigger.RUN_OVER): Phase.RESTORING,
    (Phase.WAITING, Trigger.STOP): Phase.STOPPING,
    (Phase.WAITING, Trigger.FAILURE): Phase.STOPPING,
    (Phase.RESTORING, Trigger.DONE): Phase.STOPPING,
    (Phase.RESTORING, Trigger.STOP): Phase.STOPPING,
    (Phase.RESTORING, Trigger.FAILURE): Phase.STOPPING,
    (Phase.CONNECTING, Trigger.DONE): Phase.LOADING,
    (Phase.CONNECTING, Trigger.STOP): Phase.STOPPING,
    (Phase.CONNECTING, Trigger.FAILURE): Phase.STOPPING,
    (Phase.LOADING, Trigger.DONE): Phase.JOINING,
    (Phase.LOADING, Trigger.STOP): Phase.STOPPING,
    (Phase.LOADING, Trigger.FAILURE): Phase.STOPPING,
    (Phase.JOINING, Trigger.DONE): Phase.ACTIVE,
    (Phase.JOINING, Trigger.RUN_OVER): Phase.STOPPING,
    (Phase.JOINING, Trigger.STOP): Phase.STOPPING,
    (Phase.JOINING, Trigger.FAILURE): Phase.STOPPING,
    (Phase.ACTIVE, Trigger.DONE): Phase.LEAVING,
    (Phase.LEAVING, Trigger.DONE): Phase.SYNCING,
    (Phase.LEAVING, Trigger.FAILURE): Phase.STOPPING,
    (Phase.SYNCING, Trigger.DONE): Phase.ACTIVE,
    (Phase.SYNCING, Trigger.UNAVAILABLE): Phase.PAUSED,
    (Phase.SYNCING, Trigger.RUN_OVER): Phase.STOPPING,
    (Phase.SYNCING, Trigger.ROUND_LIMIT): Phase.STOPPING,
    (Phase.SYNCING, Trigger.STOP): Phase.STOPPING,
    (Phase.SYNCING, Trigger.FAILURE): Phase.STOPPING,
    (Phase.PAUSED, Trigger.DONE): Phase.ACTIVE,
    (Phase.PAUSED, Trigger.STOP): Phase.STOPPING,
    (Phase.PAUSED, Trigger.FAILURE): Phase.STOPPING,
    (Phase.STOPPING, Trigger.DONE): Phase.STOPPED,
}
"""Maps a phase and a trigger to the next phase. Any other transition is illegal."""


class LifeCycle:
    """The current phase of a node. Only the event loop advances it, but any thread may read it.

    Attributes:
        phase: The current phase.
        cause: The trigger that ruled out any further training, or None if the peer may still train.
    """

    def __init__(self) -> None:
        self.phase = Phase.WAITING
        self.cause: Trigger | None = None

    def advance(self, trigger: Trigger) -> None:
        """Move to the next phase.

        Raises:
            RuntimeError: If `trigger` cannot occur in the current phase. The phase is then unchanged.
        """
        after = TABLE.get((self.phase, trigger))
        if after is None:
            raise RuntimeError(f"'{trigger.value}' cannot end the phase '{self.phase.value}'; please report this error")
        if self.cause is None and after in (Phase.RESTORING, Phase.STOPPING):
            self.cause = trigger
        self.phase = after
