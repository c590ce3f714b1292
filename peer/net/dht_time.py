"""A shared clock that keeps DHT nodes synchronized even if their system clocks differ.

Record expiry times are absolute Unix timestamps, so all nodes that store or read records must agree on the current
time.

A node reads its machine's clock once, at startup, and then adopts the time of its first *source*. From then on, it
follows the median of its sources, so it can tolerate a minority of incorrect clocks. If a node has only one source, it
chooses at random between the two times.

The sources are the node's bootstrap nodes, and the neighbors that prove that they have the run's join link.
"""

from __future__ import annotations

import math
import random
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from datetime import timedelta
from statistics import median_low

TOLERANCE_S = 2.0
"""Largest clock difference that is left uncorrected, in seconds.

The tolerance is small relative to the one-minute lifetime of a record, but large enough to account for the response
latency of a busy neighbor.
"""

WARNING_OFFSET_S = 30.0
"""Minimum difference, in seconds, between the system time and the DHT's time that triggers a warning."""

REFRESH_S = 20.0
"""Interval, in seconds, at which all neighbors are queried for their current time.

Neighbors that do not respond are removed from the routing table.
"""

MAX_TIME_SOURCES = 16


class DhtClock:
    """One node's estimate of the DHT's time.

    Args:
        wall: Function that returns the current Unix time. The function is called only once, at construction.
        monotonic: Function that returns the time of a monotonic clock, in seconds.
        chance: Function that returns a uniform random number in [0, 1).
    """

    def __init__(
        self,
        wall: Callable[[], float] = time.time,
        monotonic: Callable[[], float] = time.monotonic,
        chance: Callable[[], float] | None = None,
    ) -> None:
        self._monotonic = monotonic
        self._chance = chance or random.Random().random
        self._offset_s = wall() - monotonic()
        self._neighbor_offsets_s: dict[str, float] = {}
        self._fresh: set[str] = set()
        self._asked: set[str] = set()
        self._refresh_s = monotonic() + REFRESH_S

    def now(self) -> float:
        """Return the DHT's current time as a Unix timestamp."""
        return self._monotonic() + self._offset_s

    def due_neighbors(self, neighbors: Collection[str]) -> list[str]:
        """Return the neighbors whose time should be queried.

        New neighbors are queried immediately, until there are enough sources. Known ones are queried again every
        `REFRESH_S` seconds and whenever the clock is adjusted, beginning with the sources.
        """
        if self._monotonic() > self._refresh_s:
            self._fresh = set()
            self._refresh_s = self._monotonic() + REFRESH_S
        self._fresh &= set(neighbors)
        self._asked &= set(neighbors)
        sources = self._neighbor_offsets_s = {
            key: offset_s for key, offset_s in self._neighbor_offsets_s.items() if key in neighbors
        }
        new = [key for key in neighbors if key not in self._asked][: MAX_TIME_SOURCES - len(sources)]
        known = [*sources, *(key for key in neighbors if key in self._asked and key not in sources)]
        return [*new, *(key for key in known[:MAX_TIME_SOURCES] if key not in self._fresh)]

    def record_time(self, neighbor: str, time_s: float | None) -> None:
        """Record the current time of a neighbor as a Unix timestamp, or None if the neighbor is not a source."""
        self._fresh.add(neighbor)
        self._asked.add(neighbor)
        sources = self._neighbor_offsets_s
        if time_s is not None and math.isfinite(time_s) and (neighbor in sources or len(sources) < MAX_TIME_SOURCES):
            sources[neighbor] = time_s - self._monotonic()

    def adopt(self, neighbor: str) -> bool:
        """Adopt a neighbor's time if it is the only source so far, and return whether the clock was adjusted."""
        return set(self._neighbor_offsets_s) == {neighbor} and self._set_offset(self._neighbor_offsets_s[neighbor])

    def update(self) -> bool:
        """Adopt the median time of this node and its neighbors, and return whether the clock was adjusted."""
        others = list(self._neighbor_offsets_s.values())
        if len(others) == 1 and self._chance() < 0.5:
            return self._set_offset(others[0])
        if len(others) == 1 and abs(others[0] - self._offset_s) > TOLERANCE_S:
            # Query the neighbor again, because it may have adopted this node's time in the meantime.
            self._fresh = set()
            return False
        return self._set_offset(median_low([self._offset_s, *others]))

    def _set_offset(self, offset_s: float) -> bool:
        if abs(offset_s - self._offset_s) <= TOLERANCE_S:
            return False
        self._offset_s = offset_s
        self._fresh = set()
        return True

    @contextmanager
    def use(self) -> Iterator[None]:
        """Context manager that makes `dht_time` use this clock, including in tasks created within the context."""
        token = _CLOCK.set(self)
        try:
            yield
        finally:
            _CLOCK.reset(token)


def clock_warning(own_s: float, dht_s: float) -> str | None:
    """Return a warning if this machine's clock differs too much from the DHT's time.

    Args:
        own_s: This machine's Unix time.
        dht_s: The DHT's Unix time.

    Returns:
        The text of the warning, or None if the difference is less than `WARNING_OFFSET_S`.
    """
    offset_s = own_s - dht_s
    if abs(offset_s) < WARNING_OFFSET_S:
        return None
    where = "ahead of" if offset_s > 0 else "behind"
    return (
        f"the system clock is {where} the other peers' clocks by {timedelta(seconds=round(abs(offset_s)))}, so peer "
        "discovery uses their time. If the clock is wrong, synchronize it, e.g. with: sudo timedatectl set-ntp true"
    )


_CLOCK: ContextVar[DhtClock | None] = ContextVar("dht_clock", default=None)


def dht_time() -> float:
    """Return the time of the active `DhtClock`, or the system time if no clock is active.

    This function replaces hivemind's `get_dht_time`.
    """
    clock = _CLOCK.get()
    return time.time() if clock is None else clock.now()
