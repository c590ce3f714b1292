"""Reads the windows of a streamed source ahead of training, in a background thread."""

import itertools
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

import numpy as np

from peer.errors import Cancelled
from peer.lm.data.retries import Outage, SourceUnavailable, backoff_s, waiting
from peer.lm.data.sampler import DataCursor, Ints, Tokens, never
from peer.lm.data.streaming import Documents, TokenWindow
from peer.system import memory, runtime

REMOTE_AHEAD_S = 600.0
"""Training time for which a remote source is buffered. This is twice as long as the Hub's rate limit can last."""

MIN_AHEAD_TOKENS, MIN_AHEAD = 1 << 20, 8
"""The number of tokens and of windows that are buffered at least."""

MAX_MEMORY_SHARE = 1 / 32
"""Limit on a buffer, as a fraction of the RAM."""

IDLE_TIMEOUT_S = 10.0
"""A remote source is considered unavailable if it delivers no data for this many seconds."""

_WINDOW_OVERHEAD_BYTES = 400
_MEASURED_READS = 32
_TICK_S = 0.05


@dataclass(frozen=True)
class _Read:
    """The time of a read, and the number of windows that were consumed since the previous one."""

    time_s: float
    consumed: int


class Prefetcher:
    """Prefetches windows in a background thread, which waits out any outage.

    The buffer follows the speed of training, so a slow peer downloads little that it would discard when it stops.

    Args:
        documents: The source.
        timeout_s: The time without data after which the source is reported as unavailable.
        ahead_s: The training time for which windows are buffered.
        preview: Is called with the first window that is read.
    """

    def __init__(
        self,
        documents: Documents,
        timeout_s: float,
        ahead_s: float = 0.0,
        preview: Callable[[Tokens], None] | None = None,
    ) -> None:
        self._documents = documents
        self._timeout_s = timeout_s
        self._ahead_s = ahead_s
        self._preview = preview
        self._buffer: _Buffer | None = None
        self._reads = deque[_Read](maxlen=_MEASURED_READS)

    @property
    def bad_rows(self) -> int:
        """Number of rows skipped or truncated so far."""
        return self._documents.filter.skipped.total()

    @property
    def lost(self) -> str:
        """The reason why the source is currently unavailable, or an empty string if it is available."""
        return self._buffer.lost if self._buffer else ""

    def read(
        self, shard: int, place: DataCursor, count: int, given_up: Callable[[], bool] = never
    ) -> tuple[Ints, DataCursor]:
        """Return the next ``count`` windows and the advanced read position.

        Fewer windows are returned if the source is unavailable. The buffer is kept if a read continues the previous
        one, or repeats it, as after an abandoned step. Any exception that terminated the thread is re-raised.

        Raises:
            Cancelled: If ``given_up`` returns True while this method is waiting for data.
        """
        if self._buffer is None or (consumed := self._buffer.seek(shard, place)) is None:
            self.close()
            self._buffer = _Buffer(self._documents, shard, place)
            consumed = 0
        self._reads.append(_Read(runtime.monotonic(), consumed))
        windows = self._buffer.peek(count, self._count_ahead(), self._timeout_s, given_up)
        if windows and self._preview:
            self._preview(windows[0].tokens)
            self._preview = None
        return np.array([each.tokens for each in windows], np.int64), windows[-1].place if windows else place

    def close(self) -> None:
        """Signal the background thread to stop, without waiting for it. This method is idempotent."""
        if self._buffer is not None:
            self._buffer.close()
        self._buffer = None

    def _count_ahead(self) -> int:
        """Return the number of windows that training consumes in `ahead_s` at its recent speed."""
        first, *later = self._reads
        elapsed_s = self._reads[-1].time_s - first.time_s
        windows_per_s = sum(each.consumed for each in later) / elapsed_s if elapsed_s > 0 else 0.0
        return max(MIN_AHEAD, MIN_AHEAD_TOKENS // self._documents.length, round(windows_per_s * self._ahead_s))


class _Buffer:
    """The windows that follow a position in a shard, and the thread that appends to them."""

    def __init__(self, documents: Documents, shard: int, place: DataCursor) -> None:
        self._shard = shard
        self._start = place
        self._windows = deque[TokenWindow]()
        self._peeked = 0  # The first windows, which the latest read has returned.
        self._needed = self._ahead = 0
        self._max_bytes = MAX_MEMORY_SHARE * memory.installed_bytes()
        self._outage = ""
        self._error: BaseException | None = None
        self._is_closed = False
        self._changed = runtime.current().condition()
        runtime.current().start_daemon("prefetch", lambda: self._fill(documents, place))

    @property
    def lost(self) -> str:
        """The reason for an outage that has outlasted the buffer, or an empty string."""
        return self._outage if len(self._windows) <= self._peeked and self._error is None else ""

    def seek(self, shard: int, place: DataCursor) -> int | None:
        """Drop the windows before a position and return their number, or None if it is not next to the latest read."""
        with self._changed:
            is_next = self._peeked > 0 and place == self._windows[self._peeked - 1].place
            if shard != self._shard or not (is_next or place == self._start):
                return None
            consumed = self._peeked if is_next else 0
            for _ in range(consumed):
                self._windows.popleft()
            self._start = place
            self._peeked = 0
            return consumed

    def peek(self, count: int, ahead: int, timeout_s: float, given_up: Callable[[], bool]) -> list[TokenWindow]:
        """Return up to ``count`` windows as `Prefetcher.read` does, and let the thread read ``ahead`` further ones."""
        with self._changed:
            self._needed = count
            self._ahead = ahead
            self._changed.notify_all()
        known, progress_s = len(self._windows), runtime.monotonic()
        while True:
            with self._changed:
                self._changed.wait_for(lambda: len(self._windows) >= count or self._error or self._outage, _TICK_S)
                if len(self._windows) < count and self._error is not None:
                    raise self._error
                if len(self._windows) >= count or self._outage:
                    self._peeked = min(count, len(self._windows))
                    return list(itertools.islice(self._windows, count))
                if len(self._windows) > known:
                    known, progress_s = len(self._windows), runtime.monotonic()
                elif runtime.monotonic() - progress_s > timeout_s:
                    self._outage = f"no data received for {timeout_s:.0f} s"
            if given_up():
                raise Cancelled

    def close(self) -> None:
        """Let the thread end, and release the memory."""
        with self._changed:
            self._is_closed = True
            self._windows.clear()
            self._changed.notify_all()

    def _fill(self, documents: Documents, place: DataCursor) -> None:
        failures = 0
        with waiting(self._wait_out):
            while not self._is_closed:
                try:
                    for window in documents.windows(self._shard, place):
                        place = window.place
                        failures = 0
                        if not self._append(window):
                            return
                except SourceUnavailable as error:  # from a disk, or from the lookup of the units
                    failures += 1
                    self._pause(str(error), max(backoff_s(failures), error.retry_s))
                except BaseException as error:  # noqa: BLE001  (a panic in the tokenizer is not an Exception)
                    with self._changed:
                        self._error = error
                        self._changed.notify_all()
                    return

    def _append(self, window: TokenWindow) -> bool:
        """Add a window, wait until there is room for another one, and return whether the buffer is still open."""
        max_ahead = self._max_bytes // (window.tokens.nbytes + _WINDOW_OVERHEAD_BYTES)
        with self._changed:
            self._windows.append(
                TokenWindow(window.tokens.copy(), window.place)
            )  # A view would keep its whole document.
            self._outage = ""
            self._changed.notify_all()
            self._changed.wait_for(
                lambda: self._is_closed or len(self._windows) < self._needed + min(self._ahead, max_ahead)
            )
        return not self._is_closed

    def _wait_out(self, outage: Outage) -> None:
        self._pause(str(outage.error), outage.delay_s)
        if self._is_closed:
            raise outage.error

    def _pause(self, reason: str, delay_s: float) -> None:
        with self._changed:
            self._outage = reason
            self._changed.notify_all()
            self._changed.wait_for(lambda: self._is_closed, delay_s)
