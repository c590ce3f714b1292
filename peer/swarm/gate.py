"""Suspends a peer's work on the event loop while the peer is unavailable, and ends it when the peer is stopped."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import TypeVar

from peer.errors import Refusal
from peer.net.base import cancel_tasks
from peer.system.progress import activity

CHECK_S = 1.0

T = TypeVar("T")
logger = logging.getLogger(__name__)


class Gate:
    """Blocks a peer while it is unavailable.

    Args:
        check: Function that returns the reason the peer is unavailable, or None if the peer is available.
        on_wait: Function that is called whenever the reason for waiting changes, and with None when the wait ends.

    Attributes:
        refusal: The result of the last check.
        stopping: Event that is set once the peer is shutting down.
        closed: Event that is set while the peer is shutting down or unavailable.
    """

    def __init__(self, check: Callable[[], Refusal | None], on_wait: Callable[[Refusal | None], None]) -> None:
        self._check, self._on_wait = check, on_wait
        self.refusal: Refusal | None = None
        self.stopping, self.closed = asyncio.Event(), asyncio.Event()

    def stop(self) -> None:
        """Mark the peer as shutting down, which closes the gate permanently."""
        self.stopping.set()
        self.closed.set()

    def update(self) -> Refusal | None:
        """Check whether the peer is available, and set or clear the `closed` event accordingly."""
        self.refusal = self._check()
        if self.refusal is not None:
            self.closed.set()
        elif not self.stopping.is_set():
            self.closed.clear()
        return self.refusal

    async def wait(self) -> bool:
        """Wait until the peer is available.

        Returns:
            True once the peer is available, or False if the peer is stopped while waiting.
        """
        reported: Refusal | None = None
        while not self.stopping.is_set():
            if (refusal := self.update()) is None:
                if reported is not None:
                    self._on_wait(None)
                    logger.info("resuming")
                return True
            if refusal != reported:
                reported = refusal
                self._on_wait(refusal)
                logger.info("training is suspended: %s", refusal.detail)
            with activity(""):
                await asyncio.sleep(CHECK_S)
        return False

    async def run(self, work: Callable[[], Awaitable[T]]) -> T | None:
        """Run `work`, restarting it after each pause.

        Returns:
            The result of `work`, or None if the peer is stopped first.
        """
        while await self.wait():
            if (result := await run_until(self.closed, work())) is not None:
                return result
        return None


async def run_until(event: asyncio.Event, work: Awaitable[T]) -> T | None:
    """Run `work` until it completes or `event` is set.

    Returns:
        The result of `work`, or None if it was cancelled because the event was set first.
    """
    task, interrupted = asyncio.ensure_future(work), asyncio.create_task(event.wait())
    try:
        await asyncio.wait({task, interrupted}, return_when=asyncio.FIRST_COMPLETED)
        return task.result() if task.done() else None
    finally:
        await cancel_tasks((interrupted, task))
