"""Starts Python programs by forking a process that has already imported torch, transformers and peerloom.

Importing these modules and destroying them at exit takes most of the CPU time of a short-lived program, so a forked one
does neither. It is otherwise an ordinary process, with its own process group, environment, signal handlers and exit
status. Unlike the fork server of `multiprocessing`, this one runs the exit handlers, in which the library saves.
"""

import atexit
import ctypes
import gc
import json
import os
import runpy
import select
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import IO, Any

PEER = Path(sys.executable).with_name("peer")
LIBRARIES = (
    "torch._dynamo",
    "transformers.models.auto.modeling_auto",
    "transformers.models.auto.tokenization_auto",
    "transformers.models.gpt2.modeling_gpt2",
    "peft",
)
PRELOADED = (*LIBRARIES, "peer.cli.join", "peer.cli.main", "peer.lm.daemon.daemon", "peer.optimizer")
READ_AT_IMPORT = ("HOME", "HF_", "XDG_", "PYTHON", "OMP_", "CUDA_", "TORCHDYNAMO_", "TWIN_")
"""Prefixes of the environment variables that the server may have read. Other values need another server."""

MAX_SERVERS = 2  # for the usual environment, and for that of the current test
MAX_REQUEST_BYTES = 1 << 18


class ForkedProcess:
    """The subset of `subprocess.Popen` that the tests use. `channel` delivers the process id, then the exit status."""

    def __init__(self, channel: socket.socket) -> None:
        self._channel = channel
        self.pid = int(channel.recv(32))
        self.returncode: int | None = None

    def poll(self) -> int | None:
        with suppress(subprocess.TimeoutExpired):
            self.wait(0)
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        if self.returncode is None:
            if not select.select([self._channel], [], [], timeout)[0]:
                raise subprocess.TimeoutExpired(f"process {self.pid}", timeout or 0)
            with self._channel:
                self.returncode = int(self._channel.recv(32))
        return self.returncode

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


Process = ForkedProcess | subprocess.Popen[bytes]


class _Server:
    """A server process, which exits when its socket is closed. Its programs are not affected by that."""

    def __init__(self, environment: Mapping[str, str]) -> None:
        self.socket, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        environment = {**environment, "JE_ARROW_MALLOC_CONF": "background_thread:false"}  # Threads cannot be forked.
        with theirs:
            self._process = subprocess.Popen([sys.executable, "-P", __file__], stdin=theirs.fileno(), env=environment)

    def close(self) -> None:
        self.socket.close()
        self._process.wait()


_servers: dict[frozenset[tuple[str, str]], _Server] = {}


@atexit.register
def _close_servers() -> None:
    while _servers:
        _servers.popitem()[1].close()


def start(
    command: Sequence[str | Path],
    stdout: IO[Any],
    stderr: IO[Any],
    *,
    cwd: Path | None = None,
    env: Mapping[str, str] | None = None,
    network: str | None = None,
    step_s: float = 0.0,
) -> Process:
    """Start a command in its own process group, and in the network namespace at the path `network` if one is given.

    Only `peer ...`, `python [-P] SCRIPT ...` and `python [-P] -c CODE ...` are forked. Other commands are executed.
    CODE imports peerloom itself, so that it can patch a module before others use it.
    Each backward pass of a forked program sleeps for `step_s` seconds, as if it waited for a GPU. A daemon that trains
    while a test waits for something else then leaves the CPU to the other processes.
    """
    words = [str(each) for each in ([sys.executable, *command] if command[0] == PEER else command)]
    if words[0] != sys.executable or "-m" in words[1:3]:
        enter = ["nsenter", f"--net={network}", "--"] if network else []
        return subprocess.Popen([*enter, *words], stdout=stdout, stderr=stderr, cwd=cwd, env=env, process_group=0)
    env = dict(env or os.environ)
    key = frozenset(each for each in env.items() if each[0].startswith(READ_AT_IMPORT))
    _servers[key] = _servers.pop(key) if key in _servers else _Server(env)
    if len(_servers) > MAX_SERVERS:
        _servers.pop(next(iter(_servers))).close()
    request = {"arguments": words[1:], "cwd": str(cwd or Path.cwd()), "env": env, "network": network, "step_s": step_s}
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with theirs:
        descriptors = [each.fileno() for each in (theirs, stdout, stderr)]
        socket.send_fds(_servers[key].socket, [json.dumps(request).encode()], descriptors)
    return ForkedProcess(ours)


def run(
    command: Sequence[str | Path], timeout_s: float, *, cwd: Path | None = None, env: Mapping[str, str] | None = None
) -> subprocess.CompletedProcess[str]:
    """Run a command to completion and capture its output, like `subprocess.run`."""
    with tempfile.TemporaryFile("w+") as stdout, tempfile.TemporaryFile("w+") as stderr:
        process = start(command, stdout, stderr, cwd=cwd, env=env)
        try:
            process.wait(timeout_s)
        finally:
            process.kill()
            status = process.wait()
        stdout.seek(0)
        stderr.seek(0)
        return subprocess.CompletedProcess(command, status, stdout.read(), stderr.read())


# ---------------------------------------------------------------- the server


def _serve() -> dict[str, Any]:
    """Fork for each request on standard input. Returns only in the forked processes, with their request."""
    gc.disable()
    inherited = dict(os.environ)
    for name in PRELOADED:
        import_module(name)
    gc.freeze()  # Collections would otherwise copy the shared pages.
    gc.enable()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    with socket.socket(fileno=os.dup(0)) as requests:
        while True:
            message, descriptors, _, _ = socket.recv_fds(requests, MAX_REQUEST_BYTES, 3)
            if not message:
                os._exit(0)
            if os.fork() == 0:
                break
            for each in descriptors:
                os.close(each)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    channel, stdout, stderr = descriptors
    for number, source in enumerate((os.open(os.devnull, os.O_RDONLY), stdout, stderr)):
        os.dup2(source, number)
        os.close(source)
    _fork_and_report(channel)
    request = dict(json.loads(message))
    request["env"] |= {name: value for name, value in os.environ.items() if name not in inherited}  # set by imports
    return request


def _fork_and_report(channel: int) -> None:
    """Fork again. The parent reports the child's process id and exit status, and only the child returns."""
    if pid := os.fork():
        with suppress(OSError):
            os.setpgid(pid, pid)
            os.write(channel, b"%d" % pid)
            os.write(channel, b"%d" % os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
        os._exit(0)
    os.close(channel)


def _delay_backward(seconds: float) -> None:
    autograd: Any = import_module("torch.autograd")
    backward = autograd.backward

    def delayed(*args: Any, **kwargs: Any) -> None:
        time.sleep(seconds)
        backward(*args, **kwargs)

    autograd.backward = delayed


def _run_program(arguments: list[str], cwd: str, env: dict[str, str], network: str | None, step_s: float) -> None:
    if step_s:
        _delay_backward(step_s)
    if network:
        with open(network) as namespace:
            assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0
    os.chdir(cwd)
    os.environ.clear()
    os.environ.update(env)
    tempfile.tempdir = None
    import_module("torch").seed()
    import_module("numpy.random").seed()
    if arguments[0] == "-P":
        del arguments[0]
    else:
        sys.path.insert(0, "" if arguments[0] == "-c" else os.path.dirname(arguments[0]))
    sys.argv = arguments
    if arguments[0] == "-c":
        for name in [each for each in sys.modules if each.partition(".")[0] == "peer"]:
            del sys.modules[name]
        exec(arguments.pop(1), {"__name__": "__main__"})
    else:
        runpy.run_path(arguments[0], run_name="__main__")


def _main() -> None:
    status = 0

    @atexit.register  # The first handler runs last.
    def exit_at_once() -> None:
        for stream in (sys.stdout, sys.stderr):
            with suppress(OSError, ValueError):
                stream.flush()
        if status < 0:
            signal.signal(-status, signal.SIG_DFL)
            signal.raise_signal(-status)
        os._exit(status)

    try:
        _run_program(**_serve())
    except SystemExit as error:
        status = (error.code or 0) % 256 if isinstance(error.code, int | None) else 1
        raise
    except BaseException as error:
        status = -signal.SIGINT if isinstance(error, KeyboardInterrupt) else 1
        raise


if __name__ == "__main__":
    _main()
