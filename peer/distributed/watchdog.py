"""Decides from the ranks' heartbeats whether one of them has hung.

A job in which nothing happens is not necessarily stuck: the peer may be paused, or all ranks may be evaluating. A rank
hangs only if another one is waiting for it, that is, has entered a collective operation that the first has not.
"""

from collections.abc import Iterable
from typing import NamedTuple


class Position(NamedTuple):
    """How far a rank has come in the sequence of operations that all ranks perform.

    Attributes:
        gathers: Number of its calls to `Job.gather`.
        collectives: Number of collectives that it has started in the default process group since the last such call.
    """

    gathers: int = 0
    collectives: int = 0


class Watchdog:
    """Tracks the positions of some ranks, including the caller's own.

    Time passes only in `check`, so a job that is suspended as a whole does not count as hung.
    """

    def __init__(self, ranks: Iterable[int]) -> None:
        self._positions = dict.fromkeys(ranks, Position())
        self._silent_s = dict.fromkeys(self._positions, 0.0)
        self._behind_s = dict.fromkeys(self._positions, 0.0)
        self._departed: set[int] = set()

    def record_heartbeat(self, rank: int, position: Position) -> None:
        """Record that a rank is alive, and where it is."""
        if position != self._positions[rank]:
            self._behind_s[rank] = 0.0
        self._positions[rank] = position
        self._silent_s[rank] = 0.0

    def record_departure(self, rank: int) -> None:
        """Record that a rank has left without an error. That is harmless unless another rank waits for it."""
        self._departed.add(rank)

    def check(self, elapsed_s: float, timeout_s: float) -> str | None:
        """Let `elapsed_s` seconds pass, and return a description of the fault, if there is one."""
        front = max(self._positions.values())
        for rank, position in self._positions.items():
            if rank in self._departed:
                if position < front:
                    return describe_departure(rank)
                continue
            self._silent_s[rank] += elapsed_s
            self._behind_s[rank] = self._behind_s[rank] + elapsed_s if position < front else 0.0
            if self._silent_s[rank] > timeout_s:
                return f"rank {rank} has not responded for {timeout_s:.0f} s"
            if self._behind_s[rank] > timeout_s:
                return (
                    f"rank {rank} has kept the others waiting for {timeout_s:.0f} s. Check that all ranks take the "
                    "same number of steps. If one is only busy, raise the timeout of init_process_group"
                )
        return None


def describe_departure(rank: int) -> str:
    """Describe a rank that has left too early."""
    return f"rank {rank} has left while the others were still training"
