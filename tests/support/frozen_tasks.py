"""Suspends one peer's tasks, like SIGSTOP, while the clock and the other peers keep running.

Wake-ups that occur in the meantime, such as responses and timeouts, are delivered when the tasks resume.
"""

from __future__ import annotations

import asyncio
import types
from collections.abc import Awaitable, Generator
from contextvars import ContextVar
from typing import Any

_CURRENT: ContextVar[Freezer | None] = ContextVar("freezer", default=None)


class Freezer:
    """Runs one peer's coroutines and all tasks that they create."""

    def __init__(self) -> None:
        self._thawed = asyncio.Event()
        self._thawed.set()

    def freeze(self) -> None:
        """Suspend all tasks."""
        self._thawed.clear()

    def thaw(self) -> None:
        """Resume all tasks."""
        self._thawed.set()

    async def run(self, work: Awaitable[Any]) -> Any:
        """Run a coroutine as part of this peer."""
        _CURRENT.set(self)
        return await self._drive(work.__await__())

    @types.coroutine
    def _drive(self, work: Generator[Any, Any, Any]) -> Generator[Any, Any, Any]:
        error: BaseException | None = None
        while True:
            while not self._thawed.is_set():
                try:
                    yield from self._thawed.wait().__await__()
                except asyncio.CancelledError as cancelled:  # including by a timeout
                    error = cancelled
            try:
                awaited = work.send(None) if error is None else work.throw(error)
            except StopIteration as end:
                return end.value
            error = None
            try:
                yield awaited
            except BaseException as raised:  # noqa: BLE001  every exception is forwarded to the coroutine
                error = raised


def create_task(loop: asyncio.AbstractEventLoop, work: Any, **options: Any) -> asyncio.Task[Any]:
    """Create a task that inherits the current task's freezer; for `loop.set_task_factory`."""
    freezer = _CURRENT.get()
    has_own = getattr(work, "cr_code", None) is Freezer.run.__code__  # it serves another peer's stream
    task = asyncio.Task(work if has_own or freezer is None else freezer.run(work), loop=loop, **options)
    task.add_done_callback(lambda _: work.close())  # the task was cancelled before it started
    return task
