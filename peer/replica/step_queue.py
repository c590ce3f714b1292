"""Coordinate access to the weights between the training thread and other threads.

The training thread holds `WeightsLock` while it applies an inner step, a delta or an outer step. Exchanges hold the
lock while they read the weights. The lock is not held during forward and backward passes, so readers rarely wait, and
training waits for at most a few milliseconds. On a GPU, where operations run asynchronously, `SideStream` enforces the
same ordering.

`StepQueue` holds jobs submitted by other threads that need to modify the state. The training thread runs
these jobs between two inner steps, so no copy of the model is needed.

`WeightsView` gives exchanges read access to the live weights. The weights may change between two reads. Such changes
are harmless because both peers still apply the same delta.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from functools import partial
from queue import SimpleQueue
from threading import Event, RLock, get_ident
from typing import TypeVar

import torch
from torch import Tensor

from peer.core.state import State, is_out_of_memory
from peer.errors import ProtocolError, Unreachable
from peer.system.profiling import profiled
from peer.system.signals import defer_interrupt

T = TypeVar("T")


class StepQueue:
    """Jobs that the training thread runs between two inner steps, with the weights lock held.

    Attributes:
        owner: Lock held by the training thread. Other threads acquire it only at shutdown.
    """

    def __init__(self, lock: WeightsLock) -> None:
        self.owner, self._lock = RLock(), lock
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
        if not self._jobs.empty():
            with self.owner, defer_interrupt(), self._lock.for_update():
                while not self._jobs.empty():
                    self._jobs.get_nowait()()


class SideStream:
    """The CUDA stream on which exchanges read the weights concurrently with training.

    This class is a no-op on non-CUDA devices.

        training      ─ forward, backward ─┬─ update ─┬─ forward, backward ─┬─ update ─
                                     read ─┘          └─ read ──────────────┘

    Each read waits for the last queued update, and each update waits for the last queued read. The synchronization uses
    CUDA events, so it does not block the host. Calling `record_stream` is unnecessary because the weights outlive every
    read, and temporary tensors are used and freed only on the side stream. Both `reading` and `updating` must be called
    with `WeightsLock` held.
    """

    def __init__(self, device: torch.device) -> None:
        self.stream: torch.cuda.Stream | None = None
        if device.type == "cuda":
            self.stream = torch.cuda.Stream(device)  # type: ignore[no-untyped-call]
            self._read = self.stream.record_event()
            # Record an event so that the first read waits until the weights have been initialized.
            self._update = torch.cuda.current_stream(device).record_event()

    @contextmanager
    def reading(self) -> Iterator[None]:
        """Run the enclosed operations on the side stream, between two updates."""
        if self.stream is None:
            yield
            return
        self.stream.wait_event(self._update)
        try:
            with torch.cuda.stream(self.stream):
                yield
        finally:
            self._read = self.stream.record_event()

    @contextmanager
    def updating(self) -> Iterator[None]:
        """Run the enclosed operations on the training stream, after all queued reads."""
        if self.stream is None:
            yield
            return
        training = torch.cuda.current_stream(self.stream.device)
        training.wait_event(self._read)
        try:
            yield
        finally:
            self._update = training.record_event()


CPU = torch.device("cpu")
READER_BACKOFF_S = 0.0005


class WeightsLock:
    """Reentrant lock on the weights that gives training priority over readers."""

    def __init__(self, device: torch.device = CPU) -> None:
        self.side = SideStream(device)
        self._lock = RLock()
        self._holder: int | None = None
        self._wanted = 0
        self._waited_s = 0.0

    @contextmanager
    def for_update(self) -> Iterator[None]:
        """Return a context manager that holds the lock while the weights are modified."""
        began = time.perf_counter()
        try:
            self._wanted += 1
            with self._lock:
                self._waited_s += time.perf_counter() - began
                with self._holding(), self.side.updating():
                    yield
        finally:
            self._wanted -= 1

    @contextmanager
    def for_read(self) -> Iterator[None]:
        """Hold the lock while reading the weights or modifying state that training reads only between steps."""
        # The thread that already holds the lock must not wait. Either the training thread is waiting for this thread,
        # or this is the training thread and it has already queued its update.
        if self._holder == get_ident():
            yield
            return
        while self._wanted > 0:
            time.sleep(READER_BACKOFF_S)
        with self._lock, self._holding(), self.side.reading():
            yield

    def take_waited_s(self) -> float:
        """Return the time that the training thread spent waiting for the lock since the last call, in seconds."""
        waited_s, self._waited_s = self._waited_s, 0.0
        return waited_s

    @contextmanager
    def _holding(self) -> Iterator[None]:
        before, self._holder = self._holder, get_ident()
        try:
            yield
        finally:
            self._holder = before


# ---------------------------------------------------------------- reads by exchanges


class WeightsView:
    """Gives exchanges read access to the weights and the anchor.

    Args:
        state: The live state.
        lock: The lock that protects the state.
        lookahead: Function that returns the current value of `Replica.lookahead`.
    """

    def __init__(self, state: State, lock: WeightsLock, lookahead: Callable[[], float] = lambda: 0.0) -> None:
        self._lookahead = lookahead
        self._state = state
        self._lock = lock
        self._norm = 0.0
        self._norm_round = -1

    @contextmanager
    def computing(self) -> Iterator[None]:
        """Run the enclosed operations on the side stream, so that they do not wait for the training step.

        Raises:
            ProtocolError: If the device runs out of memory. This aborts an exchange without penalizing either peer.
        """
        try:
            with torch.cuda.stream(self._lock.side.stream):
                yield
        except (RuntimeError, MemoryError) as error:
            if not is_out_of_memory(error):
                raise
            detail = "this peer's device is out of memory; the exchange will be retried later"
            raise ProtocolError("busy", detail) from None

    def read(self, function: Callable[[State, float], Tensor]) -> Tensor:
        """Apply `function` to the state and the lookahead. The result may be used only inside `computing`.

        `function` runs under the weights lock and should take at most a few milliseconds. It must not synchronize with
        the GPU. It must also not return a view of a weight, because the weight may change afterward.
        """
        with self._lock.for_read():
            return function(self._state, self._lookahead())

    def norm(self, recompute: bool = False) -> float:
        """Return the L2 norm of the weights.

        A finite norm is cached until the end of the round. Pass ``recompute=True`` to bypass the cache.
        """
        if recompute or self._norm_round != self._state.round or not math.isfinite(self._norm):
            with self.computing():
                norms = [self.read(partial(_norm_of, name)) for name in self._state.weights]
                self._norm = math.hypot(*torch.stack(norms).tolist())
            self._norm_round = self._state.round
        return self._norm


def _norm_of(name: str, state: State, lookahead: float) -> Tensor:
    norm: Tensor = torch.linalg.vector_norm(state.weights[name].detach())
    return norm
