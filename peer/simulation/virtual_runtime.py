"""A deterministic `peer.system.runtime.Runtime`, on which real peers run in one thread and on a virtual clock.

As in the simulator of FoundationDB (Zhou et al., SIGMOD 2021, section 4), the code under test is unchanged:

* The event loop never waits. When nothing is ready, its clock jumps to the next timer.
* A thread is a greenlet. It runs ordinary blocking code, and yields to the event loop only when it sleeps or waits.
  Computation takes no virtual time, so a training loop calls `peer.system.runtime.sleep` for the duration of a step.
* All randomness derives from one seed.

Example:
    ```python
    async def main() -> None:
        await asyncio.gather(*(VirtualProcess(name).start_thread(train) for name in ("ann", "ben")))

    run_virtual(main(), seed=1)
    ```
"""

import asyncio
import heapq
import itertools
import math
import operator
import random
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import Executor, Future
from contextlib import AbstractContextManager, nullcontext
from contextvars import Context, copy_context
from functools import partial
from typing import Any, NamedTuple, Self

import torch
from greenlet import getcurrent, greenlet

from peer.system import runtime
from peer.system.runtime import Runtime

EPOCH_S = 1_800_000_000.0
"""The Unix time at which every simulation starts."""

BACKTRACE_FRAMES = 64
"""Number of C frames that torch walks for each of its errors. It may crash beyond those of the current greenlet."""


class Deadlock(RuntimeError):
    """Raised if every task and thread is waiting, and no timer is left to wake any of them."""


def run_virtual[T](main: Coroutine[Any, Any, T], seed: int = 0) -> T:
    """Run a coroutine on a virtual clock, like `asyncio.run`.

    Raises:
        Deadlock: If `main` can never complete.
        BaseException: The first exception that asyncio would only have logged, such as that of an unawaited task.
    """
    with VirtualRunner(seed) as runner:
        return runner.run(main)


class VirtualRunner:
    """Runs several coroutines on one virtual clock, like `asyncio.Runner`. The clock stands still between two calls."""

    def __init__(self, seed: int = 0) -> None:
        self.loop = VirtualLoop(seed)
        self._runner = asyncio.Runner(loop_factory=lambda: self.loop)
        self._context = VirtualProcess("main", self.loop).context

    def run[T](self, main: Coroutine[Any, Any, T]) -> T:
        """Run all processes until `main` is complete, and return its result."""
        return self._runner.run(main, context=self._context)

    def __enter__(self) -> Self:
        self._runner.__enter__()
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self.loop.resume_all()
        try:
            self._runner.close()
        finally:
            self.loop.kill_threads()
        if error is None and self.loop.errors:
            raise self.loop.errors[0]


class VirtualProcess(Runtime):
    """A group of tasks and threads that share a random generator, and that can be suspended together.

    Args:
        name: Determines the process's randomness, together with the seed of the simulation.
        loop: The event loop. Defaults to the running one.

    Attributes:
        context: The context in which this process is the current runtime.
        max_job_s: Upper bound on the random duration of each `asyncio.to_thread` job, which varies the order of events.
    """

    def __init__(self, name: str, loop: VirtualLoop | None = None) -> None:
        running = loop or asyncio.get_running_loop()
        assert isinstance(running, VirtualLoop), "a virtual process must be created inside of run_virtual"
        self.name = name
        self.loop = running
        self.rng = random.Random(f"{running.seed} {name}")
        self.max_job_s = 0.0
        self._monotonic_s = 0.0  # at the last suspend
        self._resumed_s = 0.0
        self.context = copy_context()
        self.context.run(runtime.CURRENT.set, self)

    def start_task[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run a coroutine in this process."""
        return self.loop.create_task(work, context=self.context.copy())

    def start_thread[T](self, work: Callable[[], T]) -> asyncio.Future[T]:
        """Run blocking code in this process."""
        return asyncio.wrap_future(self.executor(self.name).submit(work), loop=self.loop)

    def show(self, text: str) -> None:
        """Do nothing, because a virtual process has no terminal."""

    def suspend(self) -> None:
        """Suspend the machine, as on Linux: tasks, threads, timers and `monotonic` stop, while `time` runs on."""
        self._monotonic_s = self.monotonic()
        self.loop.suspended.setdefault(self, [])

    def resume(self) -> None:
        """Undo `suspend`."""
        if self in self.loop.suspended:
            self._resumed_s = self.uptime()
            self.loop.resume(self)

    def uptime_at(self, monotonic_s: float) -> float:
        """Return the earliest `uptime` at which `monotonic` can reach a value."""
        uptime_s = self._resumed_s + (monotonic_s - self._monotonic_s)
        while self._monotonic_at(uptime_s) < monotonic_s:  # A rounding error must not make a timer fire early.
            uptime_s = math.nextafter(uptime_s, math.inf)
        return uptime_s

    def _monotonic_at(self, uptime_s: float) -> float:
        return self._monotonic_s + (uptime_s - self._resumed_s)

    def monotonic(self) -> float:
        return self._monotonic_s if self in self.loop.suspended else self._monotonic_at(self.loop.now_s)

    def uptime(self) -> float:
        return self.loop.now_s

    def time(self) -> float:
        return EPOCH_S + self.loop.now_s

    def thread_time(self) -> float:
        return 0.0

    def sleep(self, seconds: float) -> None:
        thread = _current_thread()
        self.loop.call_later(seconds, thread.wake)
        thread.block()

    def thread_id(self) -> int:
        return id(getcurrent())

    def condition(self) -> runtime.Condition:
        return _Condition()

    def executor(self, name: str, torch_threads: int = 1) -> Executor:
        return _Executor(self, name)

    def start_daemon(self, name: str, work: Callable[[], object]) -> None:
        VirtualThread(self, name, work)

    def event_loop(self) -> AbstractContextManager[asyncio.AbstractEventLoop]:
        return nullcontext(self.loop)


class VirtualLoop(asyncio.BaseEventLoop):
    """An event loop without I/O, whose clock jumps to the next timer when it is idle.

    Attributes:
        now_s: The time since the start of the simulation.
        threads: The threads that have not ended.
        errors: The exceptions that no caller has received.
        suspended: The callbacks that each suspended process will run when it is resumed.
    """

    _ready: Any
    _scheduled: list[asyncio.TimerHandle]

    def __init__(self, seed: int) -> None:
        super().__init__()
        self.seed = seed
        self.threads: dict[VirtualThread, None] = {}  # an ordered set
        self.errors: list[BaseException] = []
        self.suspended: dict[Runtime | None, list[asyncio.Handle]] = {}
        self.now_s = 0.0
        self._selector = self
        numbers = itertools.count()
        self.set_task_factory(lambda loop, work, **options: _NumberedTask(next(numbers), work, loop=loop, **options))
        self.set_exception_handler(lambda _, context: self.errors.append(_exception_of(context)))

    def time(self) -> float:
        """Return the monotonic time of the calling process."""
        process = runtime.current()
        return process.monotonic() if isinstance(process, VirtualProcess) else self.now_s

    def call_at(self, when: float, callback: Any, *args: Any, context: Context | None = None) -> asyncio.TimerHandle:  # type: ignore[override]
        process = runtime.current()
        if not isinstance(process, VirtualProcess):
            return super().call_at(when, callback, *args, context=context)
        timer = _Timer(process, when, callback, args, context)
        timer.schedule()
        return timer

    def select(self, timeout_s: float | None) -> list[Any]:
        """Advance the clock instead of waiting for I/O."""
        if timeout_s is None:
            raise Deadlock(f"no timer is left, and these threads are blocked: {[each.name for each in self.threads]}")
        if timeout_s > 0:
            self.now_s = self._scheduled[0].when()
        return []

    def call_soon(self, callback: Any, *args: Any, context: Context | None = None) -> asyncio.Handle:  # type: ignore[override]
        context = copy_context() if context is None else context
        handle = asyncio.Handle(callback, args, self, context)
        queue: Any = self.suspended.get(context.get(runtime.CURRENT), self._ready)
        queue.append(handle)
        return handle

    call_soon_threadsafe = call_soon  # type: ignore[assignment]

    def run_in_executor[T](self, executor: Any, function: Callable[..., T], *args: Any) -> asyncio.Future[T]:  # type: ignore[override]
        process = runtime.current()
        assert isinstance(process, VirtualProcess)

        def run() -> T:
            if process.max_job_s:
                process.sleep(process.rng.uniform(0.0, process.max_job_s))
            return function(*args)

        return asyncio.wrap_future((executor or process.executor("background")).submit(run), loop=self)

    def resume(self, process: Runtime | None) -> None:
        """Run the callbacks of a process again."""
        self._ready.extend(self.suspended.pop(process, ()))

    def resume_all(self) -> None:
        """Resume every suspended process."""
        for process in list(self.suspended):
            assert isinstance(process, VirtualProcess)
            process.resume()

    def kill_threads(self) -> None:
        """Unwind the threads that are still blocked when the simulation ends."""
        while self.threads:
            next(iter(self.threads)).kill()

    def set_default_executor(self, executor: Executor) -> None:
        """Ignore the executor, because its threads would not be virtual."""

    def _process_events(self, events: list[Any]) -> None:
        pass

    def _write_to_self(self) -> None:
        pass


class _Timer(asyncio.TimerHandle):
    """A timer on the monotonic clock of a process. It is postponed by the time for which the process is suspended."""

    def __init__(
        self, process: VirtualProcess, monotonic_s: float, callback: Any, args: Any, context: Context | None
    ) -> None:
        super().__init__(monotonic_s, callback, args, process.loop, context)
        self._process = process
        self._monotonic_s = monotonic_s

    def schedule(self) -> None:
        """Add this timer to the event loop."""
        self._when = self._process.uptime_at(self._monotonic_s)
        self._scheduled = True
        heapq.heappush(self._process.loop._scheduled, self)

    def _run(self) -> None:
        if (waiting := self._process.loop.suspended.get(self._process)) is not None:
            waiting.append(self)
        elif self._process.uptime_at(self._monotonic_s) > self._when:
            self.schedule()
        else:
            super()._run()


class _TorchMode(NamedTuple):
    """The gradient mode and the CPU's autocast mode, with the defaults of a new thread.

    torch stores them per thread of the operating system, which all greenlets share.
    """

    is_grad_enabled: bool = True
    is_autocast_enabled: bool = False
    autocast_dtype: torch.dtype = torch.bfloat16

    def swap(self) -> _TorchMode:
        """Make this mode the current one, and return the previous one."""
        before = _TorchMode(torch.is_grad_enabled(), torch.is_autocast_enabled("cpu"), torch.get_autocast_dtype("cpu"))
        torch.set_grad_enabled(self.is_grad_enabled)
        torch.set_autocast_enabled("cpu", self.is_autocast_enabled)
        torch.set_autocast_dtype("cpu", self.autocast_dtype)
        return before


class VirtualThread(greenlet):
    """A thread of a virtual process. It starts in the next iteration of the event loop."""

    def __init__(self, process: VirtualProcess, name: str, work: Callable[[], object]) -> None:
        super().__init__()
        self.name = name
        self.loop = process.loop
        self.gr_context = process.context.copy()
        self._process = process
        self._work = work
        self._torch_mode = _TorchMode()
        self._is_blocked = True
        self.loop.threads[self] = None
        self.wake()

    def run(self) -> None:
        calls: Iterator[object] = map(operator.call, [self._work])
        for _ in range(BACKTRACE_FRAMES):  # Each iterator adds a frame to the C stack.
            calls = enumerate(calls)
        try:
            next(calls)
        finally:
            del self.loop.threads[self]

    def block(self) -> None:
        """Yield to the event loop until `wake` is called."""
        if self.loop.is_closed():
            raise Deadlock("the simulation has ended")
        self._is_blocked = True
        assert self.parent is not None
        self.parent.switch()

    def wake(self) -> None:
        """Let this thread continue, if it is blocked."""
        if self._is_blocked:
            self._is_blocked = False
            self.loop.call_soon(self._continue, self.switch, context=self._process.context)

    def kill(self) -> None:
        """Raise `GreenletExit` in this thread."""
        self._continue(self.throw)
        self.loop.threads.pop(self, None)

    def _continue(self, enter: Callable[[], object]) -> None:
        self.parent = getcurrent()
        parent_mode = self._torch_mode.swap()
        try:
            enter()
        finally:
            self._torch_mode = parent_mode.swap()


class _Condition:
    """A reentrant lock and condition variable for virtual threads. The event loop may take it only while it is free."""

    def __init__(self) -> None:
        self._owner: greenlet | None = None
        self._depth = 0
        self._acquiring: list[VirtualThread] = []
        self._waiting: list[VirtualThread] = []

    def __enter__(self) -> None:
        while self._owner not in (None, getcurrent()):
            thread = _current_thread()
            self._acquiring.append(thread)
            thread.block()
        self._owner = getcurrent()
        self._depth += 1

    def __exit__(self, *_: object) -> None:
        self._depth -= 1
        if not self._depth:
            self._owner = None
            _wake_all(self._acquiring)

    def wait_for[T](self, predicate: Callable[[], T], timeout: float | None = None) -> T:
        end_s = None if timeout is None else runtime.monotonic() + timeout
        while not (result := predicate()) and (end_s is None or runtime.monotonic() < end_s - 1e-9):
            self._wait(end_s)
        return result

    def notify_all(self) -> None:
        _wake_all(self._waiting)

    def _wait(self, end_s: float | None) -> None:
        thread = _current_thread()
        timer = None if end_s is None else thread.loop.call_at(end_s, thread.wake)
        depth = self._depth
        self._depth = 1
        self.__exit__()
        self._waiting.append(thread)
        try:
            thread.block()
        finally:
            if timer is not None:
                timer.cancel()
            if thread in self._waiting:
                self._waiting.remove(thread)
            self.__enter__()
            self._depth = depth


class _Executor(Executor):
    """Runs jobs in order. A thread exists only while there are jobs."""

    def __init__(self, process: VirtualProcess, name: str) -> None:
        self._process = process
        self._name = name
        self._jobs: list[tuple[Future[Any], Callable[[], Any]]] = []

    def submit[T](self, function: Callable[..., T], /, *args: Any, **options: Any) -> Future[T]:
        future: Future[T] = Future()
        if not self._jobs:
            VirtualThread(self._process, self._name, self._run_jobs)
        self._jobs.append((future, partial(function, *args, **options)))
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        if wait and self._jobs:
            runtime.wait(self.submit(lambda: None))

    def _run_jobs(self) -> None:
        while self._jobs:
            future, job = self._jobs[0]
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(job())
                except BaseException as error:  # noqa: BLE001  as in any executor, the future receives it
                    if not self._process.loop.is_closed():
                        future.set_exception(error)
            del self._jobs[0]


class _NumberedTask(asyncio.Task[Any]):
    """A task whose hash does not depend on its address, so that sets of tasks have a reproducible order."""

    def __init__(self, number: int, work: Any, **options: Any) -> None:
        self._number = number
        super().__init__(work, **options)

    def __hash__(self) -> int:
        return self._number


def _current_thread() -> VirtualThread:
    thread = getcurrent()
    if not isinstance(thread, VirtualThread):
        raise RuntimeError("this call would block the event loop; make it in a thread")
    return thread


def _wake_all(threads: list[VirtualThread]) -> None:
    while threads:
        threads.pop(0).wake()


def _exception_of(context: dict[str, Any]) -> BaseException:
    return context.get("exception") or RuntimeError(context["message"])
