"""A queue through which other threads modify the state.

The training thread runs the jobs between two inner steps, so no copy of the model is needed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import Future
from queue import SimpleQueue
from threading import Event
from typing import TypeVar

from peer.errors import Unreachable
from peer.replica.weights_lock import WeightsLock
from peer.system import runtime
from peer.system.profiling import profiled
from peer.system.signals import defer_interrupt

T = TypeVar("T")


class StepQueue:
    """Jobs that the training thread runs between two inner steps, with the weights lock held.

    Attributes:
        owner: Lock held by the training thread. Other threads acquire it only at shutdown.
        turns: Number of calls to `serve`. It does not change while the training loop is paused.
    """

    def __init__(self, lock: WeightsLock) -> None:
        self.owner = runtime.current().condition()
        self._lock = lock
        self.turns = 0
        self._jobs: SimpleQueue[Callable[[], None]] = SimpleQueue()

    def post(self, job: Callable[[], T]) -> Future[T]:
        """Queue a job. The job runs even if the returned future is no longer awaited."""
        future: Future[T] = Future()
        future.set_running_or_notify_cancel()

        @profiled("queued_job")
        def run() -> None:
            try:
                future.set_result(job())
            except Exception as error:  # noqa: BLE001  as in any executor, the future receives it
                future.set_exception(error)
            except KeyboardInterrupt:
                future.set_exception(Unreachable("interrupted twice; exiting without saving a new checkpoint"))
                raise

        self._jobs.put(run)
        return future

    async def run(self, job: Callable[[Callable[[], bool]], T]) -> T:
        """Queue a job and await its result.

        The job is passed a function that returns True once the caller has been canceled.

        There is no timeout, since a training loop may pause for any length of time.
        """
        cancelled = Event()
        try:
            return await asyncio.wrap_future(self.post(lambda: job(cancelled.is_set)))
        finally:
            cancelled.set()

    def serve(self) -> None:
        """Run all queued jobs."""
        self.turns += 1
        if not self._jobs.empty():
            with self.owner, defer_interrupt(), self._lock.for_update():
                while not self._jobs.empty():
                    self._jobs.get_nowait()()
