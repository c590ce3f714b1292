"""Progress messages for long-running operations.

`Heartbeat` logs the current `activity` when there is no other output, and limits the rate of all progress lines if the
output is not a terminal. A line is marked as progress by logging it with `log_progress`.
"""

import gc
import logging
import math
import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from threading import Event, RLock, Thread

from peer.system.units import duration

MAX_SILENCE_S = 25.0

FILE_INTERVAL_S = 30.0
"""Minimum time between two progress lines if the output is not a terminal, in seconds."""

logger = logging.getLogger(__name__)


def log_progress(topic: str, line: str, level: int = logging.INFO) -> None:
    """Log a line that the next line on the same topic makes obsolete."""
    logger.log(level, "%s", line, extra={"topic": topic})


def topic_of(record: logging.LogRecord) -> str:
    """Return the topic that was passed to `log_progress`, or an empty string for any other message."""
    return str(getattr(record, "topic", ""))


def is_printed(source: logging.Logger, level: int) -> bool:
    """Return whether a logger's messages of a level are known to reach standard output or standard error."""
    handlers = list(source.handlers)
    current = source
    while current.propagate and current.parent is not None:
        current = current.parent
        handlers += current.handlers
    plain = [each for each in handlers if isinstance(each, logging.StreamHandler) and each.level <= level]
    return source.isEnabledFor(level) and any(each.stream in (sys.stdout, sys.stderr) for each in plain)


class Heartbeat:
    """Logs the most recently started activity whenever nothing has been printed for `MAX_SILENCE_S` seconds.

    Attributes:
        min_interval_s: Minimum time between two progress lines. It is set by `running`.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self.min_interval_s = 0.0
        self._output_s = clock()
        self._progress_s = -math.inf
        self._postponed: dict[str, str] = {}
        self._lock = RLock()
        self._activities: dict[object, Callable[[], str]] = {}

    @contextmanager
    def activity(self, what: str | Callable[[], str]) -> Iterator[None]:
        """Set the progress message for a block or a decorated function. This method is thread-safe.

        Args:
            what: A phrase such as "loading the model", or a function that returns the complete message. An empty
                string suppresses the message, which is useful for intentional waits.
        """
        key, began_s = object(), self._clock()
        self._activities[key] = (
            what if callable(what) else lambda: what and f"still {what} ({duration(self._clock() - began_s)})"
        )
        try:
            yield
        finally:
            del self._activities[key]

    def admit_line(self, line: str, topic: str = "") -> bool:
        """Return whether a line is to be printed now.

        A progress line, which has a topic, is postponed if it comes too soon. The topics then take turns, each with its
        latest line. Any other line is printed, and discards the postponed ones, which would seem to be newer.
        """
        with self._lock:
            if not topic:
                self._postponed.clear()
            elif self._is_progress_due:
                self._postponed.pop(topic, None)
                self._progress_s = self._clock()
            else:
                self._postponed[topic] = line
                return False
            self._output_s = self._clock()
            return True

    def filter(self, record: logging.LogRecord) -> bool:
        """Apply `admit_line` to a log record. This makes the object a filter for the handler that prints messages."""
        return self.admit_line(record.getMessage(), topic_of(record))

    def poll(self) -> None:
        """Log a postponed line, or else the current activity if nothing has been printed for a while."""
        if not self._is_progress_due:
            return
        with self._lock:
            postponed = next(iter(self._postponed.items()), None)
        activities = list(self._activities.values())
        if postponed:
            log_progress(*postponed)
        elif activities and self._clock() - self._output_s >= MAX_SILENCE_S and (line := activities[-1]()):
            self._output_s = self._clock()
            log_progress("activity", line)

    @property
    def _is_progress_due(self) -> bool:
        return self._clock() - self._progress_s >= self.min_interval_s

    @contextmanager
    def running(self) -> Iterator[None]:
        """Call `poll` in a background thread so that messages are not delayed by long steps or a blocked event loop."""
        stopped = Event()

        def run() -> None:
            while not stopped.wait(1.0):
                self.poll()

        self.admit_line("")
        self._progress_s = -math.inf
        self.min_interval_s = 0.0 if os.isatty(1) and os.isatty(2) else FILE_INTERVAL_S
        thread = Thread(target=run, name="heartbeat", daemon=True)
        thread.start()
        try:
            yield
        finally:
            stopped.set()
            thread.join(1.0)
            self.min_interval_s = 0.0


heartbeat = Heartbeat()
activity = heartbeat.activity


@contextmanager
def loading_torch(is_announced: bool = True) -> Iterator[None]:
    """Wrap the block in which a command imports torch, which can take minutes on a busy machine."""
    is_first = "torch" not in sys.modules
    if is_first and is_announced:
        logger.info("loading torch, which takes a few seconds")
    with activity("loading torch"), _sparing_garbage_collector() if is_first else nullcontext():
        yield


@contextmanager
def _sparing_garbage_collector() -> Iterator[None]:
    """Keep the garbage collector away from all objects that exist at the end of a block.

    Large libraries create about a million objects that live forever, and visiting them takes seconds. No reference
    cycle among those objects is ever freed, so the block must end before any large tensor is created.
    """
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()
