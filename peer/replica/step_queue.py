"""A queue through which other threads send commands to a replica.

The training thread runs the commands between two inner steps, so no copy of the model is needed.
"""

import asyncio
from collections.abc import Callable, Hashable
from concurrent.futures import Future
from threading import Event

from peer.errors import Unreachable
from peer.replica.weights_lock import WeightsLock
from peer.system import runtime
from peer.system.profiling import profiled
from peer.system.signals import defer_interrupt


class StepQueue:
    """Jobs that the training thread runs in order between two inner steps, with the weights lock held.

    Attributes:
        owner: Lock held by the training thread. Other threads acquire it only at shutdown.
        turns: Number of calls to `serve`. Other threads watch it to tell whether the training loop is still responsive.
        is_idle: Whether the training thread is waiting for jobs.
    """

    def __init__(self, lock: WeightsLock) -> None:
        self.owner = runtime.current().condition()
        self.turns = 0
        self.is_idle = False
        self._lock = lock
        self._changed = runtime.current().condition()
        self._jobs: dict[Hashable, Callable[[], object]] = {}  # oldest first

    def send(self, key: Hashable, job: Callable[[], object]) -> None:
        """Queue a job in place of any waiting job with the same key. Its exception is raised in the training thread."""
        with self._changed:
            self._jobs.pop(key, None)
            self._jobs[key] = job
            self._changed.notify_all()

    def post[T](self, job: Callable[[], T]) -> Future[T]:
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

        self.send(future, run)
        return future

    async def run[T](self, job: Callable[[Callable[[], bool]], T]) -> T:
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
        if self._jobs:
            with defer_interrupt(), self.owner, self._lock.for_update():
                while (job := self._take()) is not None:
                    job()

    def serve_until(self, predicate: Callable[[], bool]) -> None:
        """Run jobs as they arrive until `predicate` is true. It is checked after each job and each call to `wake`."""
        self.serve()
        while not predicate():
            try:
                self.is_idle = True
                with self._changed:
                    self._changed.wait_for(lambda: bool(self._jobs) or predicate())
            finally:
                self.is_idle = False
            self.serve()

    def serve_while(self, seconds_left: Callable[[], float]) -> None:
        """Run jobs as they arrive until `seconds_left`, which is called after each job, has run out."""
        while (timeout_s := seconds_left()) > 1e-3:
            try:
                self.is_idle = True
                with self._changed:
                    self._changed.wait_for(lambda: bool(self._jobs), timeout_s)
            finally:
                self.is_idle = False
            self.serve()

    def wake(self) -> None:
        """Make `serve_until` check its predicate."""
        with self._changed:
            self._changed.notify_all()

    def _take(self) -> Callable[[], object] | None:
        with self._changed:
            return self._jobs.pop(next(iter(self._jobs))) if self._jobs else None
