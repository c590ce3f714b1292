"""Utilities for handling shutdown signals and for exiting the process without joining threads."""

import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from types import FrameType
from typing import Any, NoReturn
from weakref import WeakSet

WARNING_SIGNALS = (signal.SIGUSR1, signal.SIGUSR2)
"""Signals with which a scheduler such as Slurm announces that a job is about to end."""

STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, *WARNING_SIGNALS)
"""All signals on which a peer saves and leaves: Ctrl-C, `kill`, a closed terminal, and a scheduler's warnings."""

FORCED_STATUS = 130

DEBOUNCE_S = 0.1
"""Interval in seconds within which repeated signals are treated as a single signal.

This is needed because the `timeout` command signals both the process and its process group.
"""

WORKER_THREADS = ("training", "loading", "logging", "data ")
"""Name prefixes of threads that may still be running when the process exits."""

_delaying_handlers: WeakSet[Callable[..., object]] = WeakSet()


class Interrupts:
    """Context manager that counts shutdown signals instead of exiting.

    This class must be used from the main thread. Only Ctrl-C raises the count above one, because the other
    signals repeat without anyone being impatient: the terminal and the shell both send SIGHUP, and Slurm and torchrun
    both send SIGTERM. Under nohup, SIGHUP is ignored.

    Args:
        on_interrupt: Callback that is invoked with the updated signal count each time the count increases.
            The callback may raise exceptions.
        signals: The signals to handle.
    """

    def __init__(
        self, on_interrupt: Callable[[int], None] | None = None, signals: Sequence[signal.Signals] = STOP_SIGNALS
    ) -> None:
        self.count = 0
        self._on_interrupt = on_interrupt
        self._signals = signals
        self._before: dict[signal.Signals, Any] = {}

    def __enter__(self) -> Interrupts:
        for number in self._signals:
            if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:
                self._before[number] = signal.signal(number, self._handle)
        return self

    def __exit__(self, *_: object) -> None:
        for number, before in self._before.items():
            signal.signal(number, before)

    def _handle(self, number: int, frame: FrameType | None) -> None:
        if not self.count or number == signal.SIGINT:
            self.count += 1
            if self._on_interrupt is not None:
                self._on_interrupt(self.count)


def interrupt_main_thread(count: int) -> NoReturn:
    """Raise KeyboardInterrupt so that temporary files are cleaned up.

    This function is a callback for `Interrupts`. If an import is in progress, the process exits immediately instead,
    because torch and transformers would catch the exception.
    """
    if _importing():
        _exit_now(FORCED_STATUS)
    raise KeyboardInterrupt


@contextmanager
def repeating_lost_interrupts() -> Iterator[None]:
    """Context manager that repeats a KeyboardInterrupt that was raised in a finalizer, where Python discards it."""
    previous = sys.unraisablehook

    def repeat(unraisable: Any) -> None:
        if issubclass(unraisable.exc_type, KeyboardInterrupt):
            threading.Timer(DEBOUNCE_S, signal.raise_signal, [signal.SIGINT]).start()
        else:
            previous(unraisable)

    sys.unraisablehook = repeat
    try:
        yield
    finally:
        sys.unraisablehook = previous


@contextmanager
def on_shutdown_signal(leave: Callable[[], object]) -> Iterator[None]:
    """Call `leave` on the running event loop when a shutdown signal arrives.

    After that, Ctrl-C terminates the process immediately.
    """
    import asyncio  # Imported lazily to keep the startup of every command fast.

    loop, first_s = asyncio.get_running_loop(), time.monotonic()

    def handle(count: int) -> None:
        nonlocal first_s
        if count == 1:
            first_s = time.monotonic()
            loop.call_soon_threadsafe(leave)
        elif time.monotonic() - first_s > DEBOUNCE_S:
            _exit_now(FORCED_STATUS)

    with Interrupts(handle):
        yield


def run_until_signal[T](work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine in a new event loop. A shutdown signal cancels the coroutine and raises KeyboardInterrupt."""
    import asyncio

    async def run() -> T:
        task = asyncio.create_task(work)
        with on_shutdown_signal(task.cancel):
            return await task

    try:
        return asyncio.run(run())
    except asyncio.CancelledError:
        raise KeyboardInterrupt from None


class _DeferringHandler:
    """Calls a signal's handler, and keeps its exception until `is_deferring` is cleared. See `defer_interrupt`."""

    def __init__(self, handler: Callable[[int, FrameType | None], object]) -> None:
        self.handler = handler
        self.error: BaseException | None = None
        self.is_deferring = True
        self._pid = os.getpid()

    def __call__(self, number: int, frame: FrameType | None) -> None:
        try:
            self.handler(number, frame)
        except BaseException as error:
            is_impatient = number == signal.SIGINT and self.error is not None
            if is_impatient or not self.is_deferring or os.getpid() != self._pid:
                self.error = None
                raise
            self.error = error


@contextmanager
def defer_interrupt(signals: Sequence[signal.Signals] = (signal.SIGCHLD, *STOP_SIGNALS)) -> Iterator[None]:
    """Context manager that defers the exceptions of signal handlers until the block has completed.

    Python raises them on the main thread, between any two instructions. Examples are KeyboardInterrupt, the SystemExit
    of a script's handler, and the RuntimeError with which PyTorch reports that a worker of a DataLoader has died.
    The handlers themselves run at once. A second Ctrl-C interrupts the block immediately.
    """
    from peer.system import runtime  # Imported lazily, because it loads asyncio.

    wrappers: dict[signal.Signals, _DeferringHandler] = {}
    try:
        for number in signals if runtime.current().thread_id() == threading.main_thread().ident else ():
            handler = signal.getsignal(number)
            is_deferred = isinstance(handler, _DeferringHandler) and handler.is_deferring
            if callable(handler) and not is_deferred and handler not in _delaying_handlers:
                wrappers[number] = _DeferringHandler(handler)
                signal.signal(number, wrappers[number])
        yield
    finally:
        for number, wrapper in reversed(wrappers.items()):
            wrapper.is_deferring = False
            previous = wrapper.handler
            if signal.getsignal(number) is wrapper:
                signal.signal(number, previous)
    for wrapper in reversed(wrappers.values()):
        if wrapper.error is not None:
            raise wrapper.error


@contextmanager
def delay_termination(leave: Callable[[Callable[[], None]], object], number: int = signal.SIGTERM) -> Iterator[None]:
    """Context manager that lets a peer leave before a signal takes its usual effect, such as ending the process.

    It does nothing outside the main thread, or if the program ignores the signal. Nor does it replace the program's
    handler for one of the `WARNING_SIGNALS`, which may have a purpose other than stopping.

    Args:
        leave: Function that is called in a new thread when the signal arrives, because the main thread may be in the
            middle of a long step. It must call its argument once the signal may take effect.
        number: The signal.
    """
    from peer.system import runtime

    previous = signal.getsignal(number)
    if runtime.current().thread_id() != threading.main_thread().ident or not _may_handle(number):
        yield
        return
    pid = os.getpid()
    is_received = threading.Event()
    is_over = threading.Event()

    def pass_on() -> None:
        is_over.set()
        # A handler that has replaced this one and then called it, as Lightning's does, has seen the signal already.
        if signal.getsignal(number) is handle:
            signal.pthread_kill(threading.main_thread().ident or 0, number)

    def handle(_: int, frame: FrameType | None) -> None:
        if not is_over.is_set() and os.getpid() == pid:
            if not is_received.is_set():
                _ignore_children_until(is_over)
                is_received.set()
                threading.Thread(target=leave, args=(pass_on,), name="closing").start()
        elif callable(previous):
            previous(number, frame)
        elif signal.getsignal(number) is handle:
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)

    _delaying_handlers.add(handle)
    signal.signal(number, handle)
    try:
        yield
    finally:
        is_over.set()
        is_main = threading.current_thread() is threading.main_thread()
        if is_main and signal.getsignal(number) is handle and not is_received.is_set():
            signal.signal(number, previous)


def _ignore_children_until(is_over: threading.Event) -> None:
    """Let the main thread complete its step, although a signal to the whole job has killed a DataLoader's workers."""
    handler = signal.getsignal(signal.SIGCHLD)
    if callable(handler):
        signal.signal(signal.SIGCHLD, lambda number, frame: handler(number, frame) if is_over.is_set() else None)


def release_warning_signal(number: int) -> None:
    """Undo `delay_termination` for a warning signal, for a framework that only handles signals without a handler."""
    if number in WARNING_SIGNALS and signal.getsignal(number) in _delaying_handlers:
        signal.signal(number, signal.SIG_DFL)


def _may_handle(number: int) -> bool:
    handler = signal.getsignal(number)
    if number not in WARNING_SIGNALS:
        return handler not in (None, signal.SIG_IGN)
    if handler != signal.SIG_DFL:
        return handler in _delaying_handlers
    # Python does not know of handlers that C code has installed, such as that of `faulthandler.register`.
    with suppress(OSError, IndexError):
        caught = int(Path("/proc/self/status").read_bytes().split(b"SigCgt:")[1].split()[0], 16)
        return not caught & (1 << (number - 1))
    return True


def has_worker_threads() -> bool:
    """Return whether a worker thread is still running. Such a thread could block or crash interpreter shutdown."""
    return any(thread.name.startswith(WORKER_THREADS) for thread in threading.enumerate())


def exit_process(status: int) -> NoReturn:
    """Flush stdout and stderr, and exit the process immediately.

    This skips interpreter shutdown, which takes several seconds when torch is loaded.
    """
    for stream in filter(None, (sys.stdout, sys.stderr)):
        with suppress(OSError):
            stream.flush()
    _exit_now(status)


def _exit_now(status: int) -> NoReturn:
    """Like `os._exit`, but remove the named semaphores of multiprocessing, whose leak would print a warning.

    The lock of tqdm is such a semaphore.
    """
    with suppress(KeyError, AttributeError):  # The module may not be loaded, or its private function may be gone.
        sys.modules["multiprocessing.util"]._run_finalizers(0)
    os._exit(status)


def _importing() -> bool:
    frame = sys._getframe()
    while frame.f_back is not None:
        frame = frame.f_back
        if frame.f_globals.get("__name__") == "importlib._bootstrap":
            return True
    return False
