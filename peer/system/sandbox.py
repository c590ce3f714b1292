"""Runs untrusted computations in a child process whose CPU time, memory and output are bounded.

The parent calls a `Sandbox`, and the child's module calls `serve`. They exchange one line of JSON in each direction.
The kernel enforces the limits, so they also hold inside a single operation such as ``10 ** 10 ** 10``.
"""

import atexit
import json
import os
import resource
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import psutil

from peer.errors import PeerError

CPU_S = 5.0
"""CPU time per request, in seconds."""

MEMORY_BYTES = 512 << 20
"""Memory that the child may allocate in addition to what it needs to start."""

_READY = b"ready\n"
_OUT_OF_MEMORY = 3
_ENVIRONMENT = {"PYTHONHASHSEED": "0", "TZ": "UTC", "OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}


class LimitExceeded(Exception):
    """Raised when a request is not answered within the limits. The message says what it "needs"."""


class Sandbox:
    """A child process that runs ``module``. It starts on first use, and again after it has exceeded a limit.

    This class is thread-safe. The child exits when its parent does.
    """

    def __init__(self, module: str) -> None:
        self._module = module
        self._lock = threading.Lock()
        self._process: subprocess.Popen[bytes] | None = None
        atexit.register(self._close)

    def call(self, request: bytes, max_bytes: int) -> Any:
        """Send a request, which is JSON on one line, and return the decoded response.

        Raises:
            LimitExceeded: If the child exceeds a limit, or its response is longer than ``max_bytes``.
            PeerError: If the child cannot be started.
        """
        with self._lock:
            try:
                return self._exchange(request, max_bytes)
            except BaseException:  # After an interrupt, the next call must not receive this response.
                self._close()
                raise

    def _exchange(self, request: bytes, max_bytes: int) -> Any:
        process = self._process if self._process and self._process.poll() is None else self._start()
        assert process.stdin and process.stdout
        with suppress(BrokenPipeError):
            process.stdin.write(request + b"\n")
            process.stdin.flush()
        response = process.stdout.readline(max_bytes)
        if response.endswith(b"\n"):
            return json.loads(response)
        if len(response) == max_bytes:
            raise LimitExceeded(f"needs more than {max_bytes:,} bytes for its output")
        status = process.wait()
        if status == -signal.SIGPROF:
            raise LimitExceeded(f"needs more than {CPU_S:g} seconds of CPU time")
        if status == _OUT_OF_MEMORY:
            raise LimitExceeded(f"needs more than {MEMORY_BYTES >> 20} MB of memory")
        raise LimitExceeded(f"ended its process with status {status}")

    def _start(self) -> subprocess.Popen[bytes]:
        self._close()
        command = [sys.executable, "-P", "-m", self._module]
        try:
            self._process = subprocess.Popen(
                command,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.DEVNULL,
                env=os.environ | _ENVIRONMENT,
                process_group=0,  # Ctrl-C is for the parent.
            )
        except OSError as error:
            raise PeerError(f"cannot start a process ({error.strerror}); close other programs") from error
        assert self._process.stdout
        if _READY not in self._process.stdout:  # Libraries may print when they are imported.
            raise PeerError(f"a child process did not start; to see why, run: {' '.join(command)}")
        return self._process

    def _close(self) -> None:
        if process := self._process:
            self._process = None
            with suppress(BrokenPipeError), process:  # Leaving the block closes the pipes and waits.
                process.kill()


def serve(respond: Callable[[Any], Any]) -> None:
    """Restrict this process, and respond to the requests of a `Sandbox` until it exits.

    The process can no longer open files or sockets, so everything that ``respond`` needs must have been imported.
    """
    limits = {
        resource.RLIMIT_AS: psutil.Process().memory_info().vms + MEMORY_BYTES,
        **dict.fromkeys(
            (resource.RLIMIT_CORE, resource.RLIMIT_FSIZE, resource.RLIMIT_NPROC, resource.RLIMIT_NOFILE), 0
        ),
    }
    for kind, limit in limits.items():
        _, inherited = resource.getrlimit(kind)
        lowest = limit if inherited == resource.RLIM_INFINITY else min(limit, inherited)
        resource.setrlimit(kind, (lowest, lowest))
    os.environ.clear()
    signal.signal(signal.SIGPROF, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGPROF])
    print(f"\n{_READY.decode()}", end="", flush=True)
    try:
        for request in sys.stdin.buffer:
            signal.setitimer(signal.ITIMER_PROF, CPU_S)
            print(json.dumps(respond(json.loads(request))), flush=True)
    except MemoryError:
        os._exit(_OUT_OF_MEMORY)
