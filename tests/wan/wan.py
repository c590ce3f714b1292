"""Public interface of the emulated WAN."""

import contextlib
import json
import os
import shutil
import subprocess
import sys
import threading
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from types import TracebackType
from typing import Any

from peer.errors import ConfigError
from tests.wan.host import TUN
from tests.wan.lines import Lines
from tests.wan.relay import Traffic

ROOT = Path(__file__).parents[2]
END_WITHIN_S = 10.0
_TOOLS = {"ip": "iproute2", "nsenter": "util-linux"}


class Wan:
    """Context manager for emulated hosts, which are removed on exit or when this process dies.

    Hosts are indexed from 0 and can only reach each other. Several `Wan` instances can run concurrently in isolation.
    Thread-safe.
    """

    def __init__(self, lines: Lines) -> None:
        self._lines = lines
        self._lock = threading.Lock()
        self._processes: list[subprocess.Popen[Any]] = []

    def __enter__(self) -> Wan:
        """Start the router and the hosts; raises `ConfigError` if a prerequisite is missing."""
        _require()
        # Use a separate process group, so that Ctrl-C does not reach it directly.
        self._router = subprocess.Popen(
            [sys.executable, "-m", "tests.wan.router"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            cwd=ROOT,
            process_group=0,
        )
        try:
            made = self._ask(asdict(self._lines))
        except BaseException:
            self.close()
            raise
        self._addresses, self._namespaces = made["addresses"], made["namespaces"]
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        """Close the network."""
        self.close()

    @property
    def router_pid(self) -> int:
        """The pid of the router process."""
        return self._router.pid

    def address(self, host: int) -> str:
        """Return a host's IPv4 address."""
        address: str = self._addresses[host]
        return address

    def namespace(self, host: int) -> str:
        """Return the path of a host's network namespace."""
        return str(self._namespaces[host])

    def popen(self, host: int, command: Sequence[str | Path], **options: Any) -> subprocess.Popen[Any]:
        """Start a command on a host with the options of `subprocess.Popen`; the pid is the command's own."""
        enter = ["nsenter", f"--net={self._namespaces[host]}", "--", *command]
        process = subprocess.Popen(enter, **options)
        self._processes.append(process)
        return process

    def partition(self, *groups: Sequence[int]) -> None:
        """Isolate each group from all other hosts until the next call; with no groups, heal the partition."""
        islands = {host: number for number, group in enumerate(groups, 1) for host in group}
        for host in range(len(self._addresses)):
            self._command("set_island", host, islands.get(host, 0))

    def traffic(self, host: int) -> Traffic:
        """Return a host's traffic so far."""
        return Traffic(**self._command("traffic", host))

    def close(self) -> None:
        """Kill all processes on the hosts, and remove the hosts; idempotent."""
        assert self._router.stdin is not None and self._router.stdout is not None
        with contextlib.suppress(BrokenPipeError):
            self._router.stdin.close()
        try:
            self._router.wait(END_WITHIN_S)
        except subprocess.TimeoutExpired:
            self._router.kill()
            self._router.wait()
        self._router.stdout.close()
        for process in self._processes:
            process.kill()
            process.wait()

    def _command(self, order: str, host: int, *arguments: Any) -> Any:
        return self._ask([order, range(len(self._addresses))[host], *arguments])

    def _ask(self, words: Any) -> Any:
        assert self._router.stdin is not None and self._router.stdout is not None
        with self._lock:
            with contextlib.suppress(BrokenPipeError):  # the missing response is handled below
                self._router.stdin.write(json.dumps(words) + "\n")
                self._router.stdin.flush()
            answer = self._router.stdout.readline()
        if not answer:
            raise RuntimeError(f"the router has ended with status {self._router.wait()}; its error is printed above")
        response = json.loads(answer)
        if "error" in response:
            raise ConfigError(response["error"])
        return response["result"]


def _require() -> None:
    if not sys.platform.startswith("linux"):
        raise ConfigError("an emulated WAN needs Linux")
    if os.geteuid() != 0:
        raise ConfigError("an emulated WAN needs network namespaces: run as root")
    if not Path(TUN).exists():
        raise ConfigError(f"an emulated WAN needs {TUN}: run 'modprobe tun', or give it to the container")
    for tool, package in _TOOLS.items():
        if shutil.which(tool) is None:
            raise ConfigError(f"an emulated WAN needs the command '{tool}': run 'apt-get install {package}'")
