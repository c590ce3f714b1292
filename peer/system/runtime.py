"""The source of the library's time, randomness and threads.

The library never calls `time`, `random` or `threading` for anything that affects its behavior. It asks the current
`Runtime`, which is a context variable like asyncio's current task, so tasks inherit it. By default, this is the
operating system. `peer.simulation.virtual_runtime` provides a virtual clock on which a swarm replays from a seed.
"""

import asyncio
import random
import selectors
import sys
import threading
import time as system_time
from collections.abc import Callable, Iterator
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, suppress
from contextvars import ContextVar
from datetime import datetime
from typing import Any, Protocol

CLOSE_TIMEOUT_S = 30.0


class Condition(Protocol):
    """The subset of `threading.Condition` that the library uses. It also serves as a reentrant lock."""

    def __enter__(self) -> object: ...

    def __exit__(self, kind: Any, error: Any, traceback: Any, /) -> None: ...

    def wait_for[T](self, predicate: Callable[[], T], timeout: float | None = None) -> T:
        """Release the lock until `predicate` is true or the timeout expires, and return the predicate's last value."""

    def notify_all(self) -> None:
        """Wake all waiting threads. The lock must be held."""


class Runtime:
    """The clocks, randomness and threads of the operating system. A subclass can replace them."""

    def __init__(self) -> None:
        self.rng: random.Random = random.SystemRandom()

    def monotonic(self) -> float:
        """See `time.monotonic`. This clock stands still while the machine is suspended."""
        return system_time.monotonic()

    def uptime(self) -> float:
        """Like `monotonic`, but including the time for which the machine was suspended."""
        return system_time.clock_gettime(getattr(system_time, "CLOCK_BOOTTIME", system_time.CLOCK_MONOTONIC))

    def time(self) -> float:
        """See `time.time`."""
        return system_time.time()

    def thread_time(self) -> float:
        """See `time.thread_time`."""
        return system_time.thread_time()

    def sleep(self, seconds: float) -> None:
        """See `time.sleep`."""
        system_time.sleep(seconds)

    def thread_id(self) -> int:
        """See `threading.get_ident`."""
        return threading.get_ident()

    def show(self, text: str) -> None:
        """Write a line to the terminal, regardless of how logging is configured, and without passing it to a log."""
        with suppress(OSError, ValueError):  # The terminal or the stream may have been closed.
            print(text, file=sys.stderr, flush=True)

    def condition(self) -> Condition:
        """Return a new condition variable."""
        return threading.Condition()

    def executor(self, name: str, torch_threads: int = 1) -> Executor:
        """Return an executor that runs its jobs in order on a new thread, where torch uses `torch_threads` cores."""
        import torch  # Imported lazily, because most commands do not need it.

        return ThreadPoolExecutor(1, name, initializer=torch.set_num_threads, initargs=(torch_threads,))

    def start_daemon(self, name: str, work: Callable[[], object]) -> None:
        """Run `work` in a thread that does not keep the process from exiting."""
        threading.Thread(target=work, name=name, daemon=True).start()

    def event_loop(self) -> AbstractContextManager[asyncio.AbstractEventLoop]:
        """Return a context manager for an event loop that runs concurrently with the caller."""
        return _background_loop()


_SYSTEM = Runtime()

CURRENT: ContextVar[Runtime] = ContextVar("runtime", default=_SYSTEM)

current = CURRENT.get
"""Return the current runtime."""


def monotonic() -> float:
    """Return the monotonic time in seconds."""
    return current().monotonic()


def uptime() -> float:
    """Return the monotonic time in seconds, including suspends. All virtual processes share this clock."""
    return current().uptime()


def time() -> float:
    """Return the Unix time in seconds."""
    return current().time()


def local_time() -> datetime:
    """Return the time in the local time zone."""
    return datetime.fromtimestamp(time()).astimezone()


def sleep(seconds: float) -> None:
    """Block the calling thread."""
    current().sleep(seconds)


def rng() -> random.Random:
    """Return a generator that other peers cannot predict. It is independent of the global random state."""
    return current().rng


def wait[T](future: Future[T]) -> T:
    """Block until a future is done, and return its result or raise its exception."""
    changed = current().condition()

    def notify(_: object) -> None:
        with changed:
            changed.notify_all()

    future.add_done_callback(notify)
    with changed:
        changed.wait_for(future.done)
    return future.result()


def run_in_thread[T](name: str, work: Callable[[], T]) -> asyncio.Future[T]:
    """Run `work` in a new thread that inherits the caller's torch thread count.

    The thread does not block the shutdown of the event loop.
    """
    import torch

    executor = current().executor(name, torch.get_num_threads())
    future = asyncio.wrap_future(executor.submit(work))
    executor.shutdown(wait=False)
    return future


class _BatchingSelector(selectors.DefaultSelector):
    """A selector that polls the sockets only every `POLL_S` seconds while the event loop has callbacks to run.

    asyncio polls between any two callbacks of a chain, which is several times for each message. Each poll releases the
    global interpreter lock, and getting it back interrupts the training thread.
    """

    POLL_S = 0.002
    _polled_s = 0.0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if timeout == 0 and system_time.monotonic() < self._polled_s + self.POLL_S:
            return []
        ready = super().select(timeout)
        self._polled_s = system_time.monotonic()
        return ready


@contextmanager
def _background_loop() -> Iterator[asyncio.AbstractEventLoop]:
    """Run an event loop in a thread. On exit, the loop's remaining tasks are cancelled and awaited."""
    import torch

    loop = asyncio.SelectorEventLoop(_BatchingSelector())
    done = asyncio.Event()
    torch_threads = torch.get_num_threads()

    def run() -> None:
        with asyncio.Runner(loop_factory=lambda: loop) as runner:
            runner.run(done.wait())

    thread = threading.Thread(target=run, name="swarm", daemon=True)
    thread.start()
    try:
        yield loop
    finally:
        loop.call_soon_threadsafe(done.set)
        thread.join(CLOSE_TIMEOUT_S)
        # Restore the default torch thread count, which was changed by the event loop's worker threads.
        torch.set_num_threads(torch_threads)
