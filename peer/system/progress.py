"""Progress messages for long-running operations.

`Heartbeat` logs the current `activity` when there is no other output.
"""

from __future__ import annotations

import logging
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from threading import Event, Thread

from peer.system.units import duration

MAX_SILENCE_S = 25.0

logger = logging.getLogger(__name__)


class Heartbeat:
    """Logs the most recently started activity whenever nothing has been printed for `MAX_SILENCE_S` seconds."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._output_s = clock()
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

    def record_output(self) -> None:
        """Record that output was just printed."""
        self._output_s = self._clock()

    def poll(self) -> None:
        """Log the current activity if nothing has been printed for `MAX_SILENCE_S` seconds."""
        activities = list(self._activities.values())
        if activities and self._clock() - self._output_s >= MAX_SILENCE_S and (line := activities[-1]()):
            self.record_output()
            logger.info("%s", line)

    @contextmanager
    def running(self) -> Iterator[None]:
        """Call `poll` in a background thread so that messages are not delayed by long steps or a blocked event loop."""
        stopped = Event()

        def run() -> None:
            while not stopped.wait(1.0):
                self.poll()

        self.record_output()
        thread = Thread(target=run, name="heartbeat", daemon=True)
        thread.start()
        try:
            yield
        finally:
            stopped.set()
            thread.join(1.0)


heartbeat = Heartbeat()
activity = heartbeat.activity


@contextmanager
def loading_torch() -> Iterator[None]:
    """Announce a block that imports torch, which can take minutes on a busy machine."""
    if "torch" not in sys.modules:
        logger.info("loading torch, which takes a few seconds")
    with activity("loading torch"):
        yield
