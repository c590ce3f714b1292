"""Utilities for running `peer` commands in child processes.

Child processes exit when their parent exits, even if the parent is killed.
"""

import multiprocessing
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NoReturn

GRACE_S = 15.0
"""Seconds to wait after SIGTERM before sending SIGKILL. A daemon needs at most ten seconds to leave its swarm."""

CHECKPOINT_GRACE_S = 300.0
"""Replaces `GRACE_S` for a daemon whose last checkpoint matters, since a large one takes long to write."""

LOG_TAIL_LINES = 6
LOG_TAIL_BYTES = 4096
STDIN, STDERR = 0, 2

_CODE = "from peer.system import subprocesses; subprocesses.exit_with_parent(); from peer.cli.main import main; main()"
_COMMAND = ("-P", "-c", _CODE)
_TIE_THREAD = "exit-with-parent"


@dataclass(frozen=True)
class ChildProcess:
    """A child process whose output is redirected to a log file."""

    process: subprocess.Popen[bytes]
    log: Path

    def last_lines(self) -> list[str]:
        """Return the last lines of the log file."""
        with self.log.open("rb") as file:
            file.seek(max(0, self.log.stat().st_size - LOG_TAIL_BYTES))
            return file.read().decode(errors="replace").splitlines()[-LOG_TAIL_LINES:]

    def log_tail(self) -> str:
        """Return `last_lines`, formatted for appending to an error message."""
        if not (lines := self.last_lines()):
            return f"; the log file '{self.log}' is empty"
        return f"; the log file '{self.log}' ends with:\n" + "\n".join(f"  {line}" for line in lines)


class ChildProcesses:
    """Context manager that starts `peer` commands as child processes and stops them on exit.

    Args:
        folder: Directory in which a home folder is created for each child process.
        threads: Number of torch threads per child process.
        grace_s: Seconds that the child processes get to exit.
    """

    def __init__(self, folder: Path, threads: int, grace_s: float = GRACE_S) -> None:
        self._folder = folder
        self._grace_s = grace_s
        # If the total number of torch threads exceeds the number of cores, each step is 10 to 100 times slower.
        self._environment = {**os.environ, "OMP_NUM_THREADS": str(threads)}
        self._children: list[ChildProcess] = []

    def __enter__(self) -> ChildProcesses:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop(self._children)

    def start(self, name: str, *arguments: str) -> ChildProcess:
        """Run `peer ARGUMENTS` in a new home folder, FOLDER/NAME, and write the output to FOLDER/NAME/log.txt."""
        home = self._folder / name
        home.mkdir(mode=0o700)
        return self.launch(home / "log.txt", *arguments, "--home", str(home))

    def launch(self, log: Path, *arguments: str, environment: Mapping[str, str] | None = None) -> ChildProcess:
        """Run `peer ARGUMENTS` in a child process.

        Args:
            log: File to which the output is written. An existing file is overwritten.
            *arguments: Command-line arguments for `peer`.
            environment: Additional environment variables for the child process.
        """
        with log.open("wb") as output:
            process = start_peer(
                *arguments,
                env={**self._environment, **(environment or {})},
                stdout=output,
                stderr=subprocess.STDOUT,
            )
        child = ChildProcess(process, log)
        self._children.append(child)
        return child

    def stop(self, children: list[ChildProcess]) -> None:
        """Terminate child processes with SIGTERM, and kill any that are still running after `grace_s` seconds."""
        for child in children:
            child.process.send_signal(signal.SIGTERM)
        deadline = time.monotonic() + self._grace_s
        for child in children:
            _reap(child.process, max(0.0, deadline - time.monotonic()))


def _reap(process: subprocess.Popen[bytes], timeout_s: float) -> None:
    """Wait for a process to terminate, and kill it if the timeout expires."""
    try:
        process.wait(timeout_s)
    except subprocess.TimeoutExpired:
        process.kill()
        # SIGKILL cannot terminate a process that is blocked in a driver call.
        with suppress(subprocess.TimeoutExpired):
            process.wait(GRACE_S)
    if process.stdin is not None:
        process.stdin.close()


@contextmanager
def running_peer(*arguments: str) -> Iterator[subprocess.Popen[bytes]]:
    """Context manager that runs `peer ARGUMENTS` in a child process.

    On exit, the child receives SIGTERM, followed by SIGKILL if it is still running after `GRACE_S` seconds.
    """
    process = start_peer(*arguments)
    try:
        yield process
    finally:
        process.terminate()
        _reap(process, GRACE_S)


def start_peer(*arguments: str, **options: Any) -> subprocess.Popen[bytes]:
    """Start `peer ARGUMENTS` in a child process that exits when the current process exits.

    Keyword arguments are passed to `subprocess.Popen`.
    """
    return subprocess.Popen(
        [sys.executable, *_COMMAND, *arguments],
        stdin=subprocess.PIPE,  # The child receives EOF when this process exits.
        process_group=0,  # Use a separate process group so that Ctrl-C does not signal the child twice.
        **options,
    )


def replace_with_peer(*arguments: str, environment: Mapping[str, str]) -> NoReturn:
    """Execute `peer ARGUMENTS` in place of this process. It keeps its id, and its tie to a parent if it has one."""
    is_tied = any(each.name == _TIE_THREAD for each in threading.enumerate())
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError):
            stream.flush()
    for descriptor in map(int, os.listdir("/dev/fd")):  # A driver's files would keep its memory allocated.
        with suppress(OSError):
            os.set_inheritable(descriptor, descriptor <= STDERR)
    program = _COMMAND if is_tied else ("-P", "-m", "peer.cli")
    os.execve(sys.executable, [sys.executable, *program, *arguments], environment)


def core_count() -> int:
    """Return the number of cores that this process may use."""
    return os.process_cpu_count() or 1


def worker_pool(processes: int, prepare: Callable[[], None] | None = None) -> ProcessPoolExecutor:
    """Return a pool whose workers first call `prepare`, and exit if this process dies instead of keeping their GPU."""
    return ProcessPoolExecutor(processes, multiprocessing.get_context("spawn"), _start_worker, (prepare,))


def _start_worker(prepare: Callable[[], None] | None) -> None:
    parent = multiprocessing.parent_process()
    assert parent is not None

    def wait_and_exit() -> None:
        parent.join()
        os._exit(1)

    threading.Thread(target=wait_and_exit, name="exit-with-pool", daemon=True).start()
    if prepare is not None:
        prepare()


def exit_with_parent() -> None:
    """Terminate this process when its parent exits.

    Standard input is a pipe that only the parent holds open, so it reaches EOF when the parent exits. A background
    thread waits for EOF and then sends SIGTERM to this process. The kernel's parent-death signal is not used because it
    is available only on Linux and is tied to the parent thread rather than the parent process.
    """
    threading.Thread(target=_terminate_at_eof, name=_TIE_THREAD, daemon=True).start()


def _terminate_at_eof() -> None:
    # Bypass `sys.stdin`, because a thread must not hold its lock during interpreter shutdown.
    while os.read(STDIN, 4096):
        pass
    os.kill(os.getpid(), signal.SIGTERM)
