"""The lock that orders updates of the weights and reads by other threads.

The training thread holds `WeightsLock` while it applies an inner step, a delta or an outer step. Exchanges hold the
lock while they read the weights. The lock is not held during forward and backward passes, so readers rarely wait. On a
GPU, where operations run asynchronously, `SideStream` enforces the same ordering.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from weakref import WeakSet

import torch

from peer.system import runtime
from peer.system.graph_capture import ignoring_other_captures


class SideStream:
    """The CUDA stream on which exchanges read the weights concurrently with training.

    This class is a no-op on non-CUDA devices.

        training      ─ forward, backward ─┬─ update ─┬─ forward, backward ─┬─ update ─
                                     read ─┘          └─ read ──────────────┘

    Each read waits for the last queued update, and each update waits for the last queued read. The synchronization uses
    CUDA events, so it does not block the host. Temporary tensors are used and freed only on the side stream. All
    methods but `computing` must be called with `WeightsLock` held.

    Buffers are different, because a forward pass may write or replace them at any time. They are therefore read on the
    training stream, after everything that has been queued there.
    """

    def __init__(self, device: torch.device) -> None:
        self.stream: torch.cuda.Stream | None = None
        self._admitted = WeakSet[torch.UntypedStorage]()
        if device.type == "cuda":
            self.stream = torch.cuda.Stream(device)  # type: ignore[no-untyped-call]
            self._read = self.stream.record_event()
            self._training = torch.cuda.current_stream(device)
            # Record an event so that the first read waits until the weights have been initialized.
            self._update = self._training.record_event()

    @contextmanager
    def computing(self) -> Iterator[None]:
        """Run the enclosed operations on the side stream, without affecting other devices or the script's thread."""
        if self.stream is None:
            yield
            return
        # A new thread's current device is the first GPU, on which restoring the stream would create a context.
        with ignoring_other_captures(), torch.cuda.device(self.stream.device), torch.cuda.stream(self.stream):
            yield

    @contextmanager
    def reading(self, has_buffers: bool) -> Iterator[None]:
        """Run the enclosed operations between two updates. Their results may be used on the side stream."""
        if self.stream is None:
            yield
            return
        with self.computing():
            self.stream.wait_event(self._update)
            try:
                with torch.cuda.stream(self._training if has_buffers else None):
                    yield
            finally:
                if has_buffers:
                    self.stream.wait_event(self._training.record_event())
                self._read = self.stream.record_event()

    def admit(self, weight: torch.Tensor) -> None:
        """Prepare a read of a weight, whose memory the script fills and frees without the lock when it converts it."""
        if self.stream is not None and (storage := weight.untyped_storage()) not in self._admitted:
            self._admitted.add(storage)
            self.stream.wait_event(self._training.record_event())
            weight.record_stream(self.stream)

    @contextmanager
    def updating(self) -> Iterator[None]:
        """Run the enclosed operations on the training stream, after all queued reads."""
        if self.stream is None:
            yield
            return
        self._training = training = torch.cuda.current_stream(self.stream.device)
        training.wait_event(self._read)
        try:
            yield
        finally:
            self._update = training.record_event()


CPU = torch.device("cpu")


class WeightsLock:
    """Reentrant lock on the weights that gives training priority over readers.

    Attributes:
        is_withheld: Function that returns True while the weights must not be sent to other peers.
    """

    def __init__(self, device: torch.device = CPU) -> None:
        self.side = SideStream(device)
        self._runtime = runtime.current()
        self._lock = self._runtime.condition()
        self._holder: int | None = None
        # Number of updates that hold the lock or are waiting for it. New readers wait until it is 0.
        self._wanted = 0
        self._waited_s = 0.0
        self.is_withheld: Callable[[], bool] = bool

    def withhold_while(self, condition: Callable[[], bool]) -> None:
        """Set `is_withheld`, which is called from other threads."""
        self.is_withheld = condition

    @contextmanager
    def for_update(self) -> Iterator[None]:
        """Return a context manager that holds the lock while the weights are modified."""
        began = runtime.monotonic()
        try:
            self._wanted += 1
            with self._lock:
                self._waited_s += runtime.monotonic() - began
                with self._holding(), self.side.updating():
                    yield
        finally:
            with self._lock:
                self._wanted -= 1
                self._lock.notify_all()

    @contextmanager
    def for_read(self, has_buffers: bool = False) -> Iterator[None]:
        """Hold the lock while reading the weights or modifying state that training reads only between steps.

        Args:
            has_buffers: Whether any of the tensors that are read is a buffer (see `SideStream`).
        """
        # The thread that already holds the lock must not wait. Either the training thread is waiting for this thread,
        # or this is the training thread and it has already queued its update.
        if self._holder == self._runtime.thread_id():
            yield
            return
        with self._lock:
            self._lock.wait_for(lambda: self._wanted <= 0)
            with self._holding(), self.side.reading(has_buffers):
                yield

    def take_waited_s(self) -> float:
        """Return the time that the training thread spent waiting for the lock since the last call, in seconds."""
        waited_s, self._waited_s = self._waited_s, 0.0
        return waited_s

    @contextmanager
    def _holding(self) -> Iterator[None]:
        before, self._holder = self._holder, self._runtime.thread_id()
        try:
            yield
        finally:
            self._holder = before
