"""Structured concurrency for asyncio: no task outlives the block that started it, and no exception is dropped."""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import asynccontextmanager, nullcontext, suppress
from typing import Any

logger = logging.getLogger(__name__)


@asynccontextmanager
async def task_group() -> AsyncIterator[asyncio.TaskGroup]:
    """An `asyncio.TaskGroup` that raises its first exception instead of an `ExceptionGroup`."""
    try:
        async with asyncio.TaskGroup() as group:
            yield group
    except BaseExceptionGroup as errors:
        first, *others = errors.exceptions
    else:
        return
    for other in others:
        first.add_note(f"A concurrent task raised {other!r}")
    # Inside the handler, the group would become the context of its own member, and IPython cannot show such a cycle.
    raise first


@asynccontextmanager
async def background(*work: Coroutine[Any, Any, None]) -> AsyncIterator[None]:
    """Run coroutines for the duration of a block. If one of them fails, the block is cancelled and raises its error."""
    async with task_group() as group:
        tasks = [group.create_task(each) for each in work]
        yield
        for task in tasks:
            task.cancel()


async def run_until[T](event: asyncio.Event, work: Coroutine[Any, Any, T]) -> T | None:
    """Return the result of `work`, or cancel it, await its cleanup and return None if `event` is set first."""
    async with task_group() as group:
        task = group.create_task(work)
        waiting = group.create_task(event.wait())
        task.add_done_callback(lambda _: waiting.cancel())
        waiting.add_done_callback(lambda _: task.cancelling() or task.cancel())
    return None if task.cancelled() else task.result()


async def run_to_completion[T](work: Coroutine[Any, Any, T]) -> T:
    """Await `work`. If the caller is cancelled, the cancellation takes effect only after `work` has completed."""
    task = asyncio.create_task(work)
    cancellation: asyncio.CancelledError | None = None
    while not task.done():
        try:
            await asyncio.wait([task])
        except asyncio.CancelledError as error:
            cancellation = error
    result = task.result()
    if cancellation is not None:
        raise cancellation
    return result


@asynccontextmanager
async def cleaning_up(cleanup: Callable[[], Awaitable[None]]) -> AsyncIterator[None]:
    """Await `cleanup` after a block. Unlike in a `finally` clause, a cancellation cannot replace the block's error."""
    has_failed = False
    try:
        yield
    except Exception:
        has_failed = True
        raise
    finally:
        with suppress(asyncio.CancelledError) if has_failed else nullcontext():
            await cleanup()


def start_service(work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
    """Start a task that its owner only cancels, and that the peer can do without. Its failure is logged at once."""

    def report(task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            message = "%s has failed, which may cut this peer off; restart the peer, and please report this error"
            logger.error(message, getattr(work, "__qualname__", work), exc_info=error)

    task = asyncio.create_task(work)
    task.add_done_callback(report)
    return task


class Notifier:
    """Wakes the tasks that are waiting for a change. Unlike `asyncio.Condition`, it needs no lock."""

    def __init__(self) -> None:
        self._event = asyncio.Event()

    def notify(self) -> None:
        """Wake all waiting tasks."""
        self._event.set()
        self._event.clear()

    async def wait(self, timeout_s: float | None = None) -> None:
        """Wait for the next change, but at most `timeout_s` seconds."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._event.wait()

    async def wait_for(self, predicate: Callable[[], object], timeout_s: float | None = None) -> None:
        """Wait until `predicate` is true, but at most `timeout_s` seconds. It is checked after each change."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while not predicate():
                    await self._event.wait()
