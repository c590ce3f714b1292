"""Limits on the time spent saving checkpoints and on the amount of data written to disk."""

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from peer.system import runtime

SAVING_SHARE = 0.05
"""Maximum fraction of wall-clock time during which periodic checkpoints are being written."""

MAX_BYTES_PER_DAY = 140e9
"""Maximum size of all periodic and best checkpoints in any 24 hours, chosen to limit SSD wear."""

BEST_SHARE = 1 / 7
"""Fraction of `MAX_BYTES_PER_DAY` that is reserved for new best weights between two periodic checkpoints."""

DAY_S = 86_400.0


class WriteBudget:
    """A token bucket for disk writes. The first write is always allowed.

    Args:
        bytes_per_day: Maximum total size of the allowed writes in any 24 hours. If a write is so large that two of them
            plus a burst would exceed this size, one write per day is allowed.
        burst_share: Fraction of `bytes_per_day` that may be written at once.
        clock: Function that returns monotonic time in seconds.
    """

    def __init__(self, bytes_per_day: float, burst_share: float, clock: Callable[[], float]) -> None:
        self._bytes_per_day = bytes_per_day
        self._burst_bytes = burst_share * bytes_per_day
        self._clock = clock
        self._due_s = -math.inf

    @property
    def is_due(self) -> bool:
        """Whether another write is allowed."""
        return self._clock() >= self._due_s

    def charge(self, size_bytes: int) -> None:
        """Count a write, and postpone the next one accordingly.

        If the write was not due, such as the checkpoint before a pause, the wait starts again from now. The remainder
        of the previous wait is not added to it.
        """
        now_s = self._clock()
        # A window of 24 hours can start with a burst and end with a write whose wait falls outside the window. Both are
        # subtracted from the refill rate, so that no window exceeds the limit.
        daily_bytes = self._bytes_per_day - self._burst_bytes - size_bytes
        if size_bytes > daily_bytes:
            self._due_s = now_s + DAY_S
            return
        bytes_per_s = daily_bytes / DAY_S
        paid_until_s = max(self._due_s, now_s - self._burst_bytes / bytes_per_s)
        self._due_s = min(paid_until_s, now_s) + size_bytes / bytes_per_s


class SaveSchedule:
    """Limits how often checkpoints are saved, based on their size and the time it takes to save them.

    Attributes:
        periodic: The write budget of full checkpoints.
        best: The write budget of the best weights. It allows a large burst, so that a short run can save each new best
            model. Short runs are the most likely to overfit, and thus to need these weights.
    """

    def __init__(
        self, clock: Callable[[], float] = runtime.monotonic, bytes_per_day: float = MAX_BYTES_PER_DAY
    ) -> None:
        self.periodic = WriteBudget((1 - BEST_SHARE) * bytes_per_day, 1 / 60, clock)
        self.best = WriteBudget(BEST_SHARE * bytes_per_day, 1 / 2, clock)
        self._clock = clock
        self._time_due_s = -math.inf

    @property
    def is_due(self) -> bool:
        """Whether the time budget and the write budget both allow another periodic checkpoint."""
        return self._clock() >= self._time_due_s and self.periodic.is_due

    @contextmanager
    def charge_time(self) -> Iterator[None]:
        """Context manager that counts the duration of the enclosed block against the time budget."""
        began_s = self._clock()
        try:
            yield
        finally:
            self._time_due_s = began_s + (self._clock() - began_s) / SAVING_SHARE
