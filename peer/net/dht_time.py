"""The time by which records expire: the system clock, corrected by at most one offset.

Expiry times are Unix timestamps, so a peer with a wrong clock would find nobody. It therefore measures its offset to
one node of its join link. No other node has any influence on its time.
"""

import math
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from datetime import timedelta

from peer.system import runtime

TOLERANCE_S = 2.0
"""Largest clock difference that is left uncorrected, in seconds.

The tolerance is small relative to the one-minute lifetime of a record, but large enough to account for the response
latency of a busy node.
"""

WARNING_OFFSET_S = 30.0
"""Minimum difference, in seconds, between the system time and the DHT's time that triggers a warning."""


class DhtClock:
    """The system clock plus an offset, which is dropped when the system clock is set.

    Args:
        wall: Returns the Unix time of the system clock.
        uptime: Returns the time of a clock that cannot be set, and that keeps running during a suspend.
    """

    def __init__(self, wall: Callable[[], float] = runtime.time, uptime: Callable[[], float] = runtime.uptime) -> None:
        self._wall = wall
        self._uptime = uptime
        self._offset_s = 0.0
        self._boot_s = 0.0  # according to the system clock, when the offset was measured

    def now(self) -> float:
        """Return the DHT's current time as a Unix timestamp."""
        wall_s = self._wall()
        # The boot time that the system clock implies changes only if that clock is set. The offset is then outdated.
        was_set = abs(wall_s - self._uptime() - self._boot_s) > TOLERANCE_S
        return wall_s if was_set else wall_s + self._offset_s

    def correct(self, time_s: float, round_trip_s: float) -> None:
        """Follow the time that a node has just reported, unless a suspend or a delay has made its answer useless."""
        if math.isfinite(time_s) and round_trip_s <= 2 * TOLERANCE_S:
            offset_s = time_s + round_trip_s / 2 - self._wall()
            self._offset_s = offset_s if abs(offset_s) > TOLERANCE_S else 0.0
            self._boot_s = self._wall() - self._uptime()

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
        f"the system clock is {where} the bootstrap node's by {timedelta(seconds=round(abs(offset_s)))}, so this peer "
        "uses that node's time. Synchronize the clock that is wrong, e.g. with: sudo timedatectl set-ntp true"
    )


_CLOCK: ContextVar[DhtClock | None] = ContextVar("dht_clock", default=None)


def dht_time() -> float:
    """Return the time of the active `DhtClock`, or the system time if no clock is active.

    This function replaces hivemind's `get_dht_time`.
    """
    clock = _CLOCK.get()
    return time.time() if clock is None else clock.now()
