"""Suspends a peer's work on the event loop while the peer is unavailable."""

import asyncio
import logging
from collections.abc import Callable, Coroutine
from typing import Any

from peer.errors import Refusal
from peer.system.progress import activity
from peer.system.tasks import Notifier, run_until

logger = logging.getLogger(__name__)


class AvailabilityGate:
    """Blocks a peer while it is unavailable.

    Args:
        check: Function that returns the reason the peer is unavailable, or None if the peer is available.
        on_wait: Function that is called whenever the reason for waiting changes, and with None when the wait ends.

    Attributes:
        refusal: The result of the last check.
        closed: Event that is set while the peer is unavailable.
    """

    def __init__(self, check: Callable[[], Refusal | None], on_wait: Callable[[Refusal | None], None]) -> None:
        self.refusal: Refusal | None = None
        self.closed = asyncio.Event()
        self._check = check
        self._on_wait = on_wait
        self._changed = Notifier()

    def update(self) -> None:
        """Check whether the peer is available, and open or close the gate accordingly."""
        self.refusal = self._check()
        if self.refusal is None:
            self.closed.clear()
        else:
            self.closed.set()
        self._changed.notify()

    async def wait(self) -> None:
        """Wait until the peer is available. Another task must keep calling `update`."""
        self.update()
        reported: Refusal | None = None
        while (refusal := self.refusal) is not None:
            if refusal != reported:
                reported = refusal
                self._on_wait(refusal)
                logger.info("training is suspended: %s", refusal.detail)
            with activity(""):
                await self._changed.wait()
        if reported is not None:
            self._on_wait(None)
            logger.info("resuming")

    async def run[T](self, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Return the result of `work`, which must not be None. A pause cancels the work, and it is then repeated."""
        while True:
            await self.wait()
            if (result := await run_until(self.closed, work())) is not None:
                return result
