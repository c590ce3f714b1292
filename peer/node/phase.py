"""The phases of a node's life cycle."""

from enum import StrEnum

TICK_S = 1.0
"""Interval at which the node checks what sends no notification, such as the time of day and the files in its home."""


class Phase(StrEnum):
    """What a node is doing. docs/concepts.md describes each phase."""

    PAUSED = "paused"
    STARTING = "starting"
    SEARCHING = "searching"
    SYNCING = "syncing"
    WAITING = "waiting"
    TRAINING = "training"
    FINISHING = "finishing"
    SERVING = "serving"
    LEAVING = "leaving"

    @property
    def is_active(self) -> bool:
        """Whether the peer publishes its record, exchanges and serves its state."""
        return self in (Phase.WAITING, Phase.TRAINING, Phase.FINISHING, Phase.SERVING)
