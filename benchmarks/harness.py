"""Benchmark utilities: reports, worker processes, resource usage, and peers on an emulated network."""

import gc
import json
import os
import platform
import re
import subprocess
import sys
import tempfile
import time
from argparse import ArgumentParser, Namespace
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import AbstractContextManager
from dataclasses import asdict, dataclass, field, replace
from datetime import datetime
from multiprocessing import get_context
from pathlib import Path
from typing import Any
from unittest.mock import patch

import psutil
import torch

from peer.errors import ConfigError
from peer.events import EventRecord
from peer.net.join_link import JoinLink
from peer.run import invitations, organizer
from peer.run.amendment_store import AmendmentStore
from peer.run.definition import Run
from peer.system.cpu import release_freed_memory
from peer.system.event_log import Tail
from peer.system.home import Home
from peer.system.subprocesses import ChildProcess, core_count
from tests.wan import Line, Lines, Wan

ROOT = Path(__file__).resolve().parents[1]
PEER = (sys.executable, "-c", "from peer.cli.main import main; main()")
BOOTSTRAP = 0
"""Index of the bootstrap node's emulated host; the peers use the following hosts."""

STARTUP_TIMEOUT_S = 900.0
POLL_S = 0.2
_ADDRESS = re.compile(r"--bootstrap (/\S+)")


class BenchmarkError(Exception):
    """Raised when a measurement fails and there are no results to report."""


# ------------------------------------------------------------------ reports


@dataclass
class Report:
    """Result of a benchmark: a table, or the same rows as JSON.

    Attributes:
        columns: Maps each heading to a row key and a format. Missing values are left blank.
        failures: Failed checks. If there are any, the exit status is 1.
    """

    title: str
    columns: dict[str, tuple[str, str]]
    rows: list[dict[str, Any]]
    notes: list[str] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)

    def __str__(self) -> str:
        machine = describe_machine()
        about = f"{machine['cores']} cores, torch {machine['torch']}, load {machine['load']:.1f} at the end"
        return "\n".join([self.title, about, "", self._table(), *([""] if self.notes else []), *self.notes])

    def to_json(self) -> str:
        """Return the whole report, including the values that have no column."""
        return json.dumps(asdict(self) | {"machine": describe_machine()}, indent=2)

    def _table(self) -> str:
        """Return the table with text aligned left and numbers aligned right."""
        cells = [
            ["" if row.get(key) is None else format(row[key], form) for key, form in self.columns.values()]
            for row in self.rows
        ]
        widths = [max(map(len, column)) for column in zip(self.columns, *cells, strict=True)]
        aligns = ["<" if any(isinstance(row.get(key), str) for row in self.rows) else ">" for key, _ in self._keys()]
        lines = [
            "  ".join(
                f"{cell:{align}{width}}" for cell, align, width in zip(line, aligns, widths, strict=True)
            ).rstrip()
            for line in [list(self.columns), *cells]
        ]
        return "\n".join([lines[0], "─" * max(map(len, lines)), *lines[1:]])

    def _keys(self) -> list[tuple[str, str]]:
        return list(self.columns.values())


def run_benchmark(parser: ArgumentParser, measure: Callable[[Namespace, Path], Report]) -> None:
    """Parse the command line, run the benchmark in a folder for logs and homes, print the report, and exit."""
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="folder in which to keep logs and homes")
    parser.add_argument("--json", action="store_true", help="print JSON instead of a table")
    options = parser.parse_args()
    torch.set_num_threads(1)
    try:
        with tempfile.TemporaryDirectory(prefix="peer-benchmark-") as folder:
            report = measure(options, options.keep or Path(folder))
    except (BenchmarkError, ConfigError) as error:
        sys.exit(f"{parser.prog}: {error}")
    print(report.to_json() if options.json else report, flush=True)
    sys.exit("\n".join(report.failures) or None)


def log(line: str) -> None:
    """Print progress on standard error."""
    print(line, file=sys.stderr, flush=True)


def check_out(commit: str, folder: Path) -> Path:
    """Copy the repository as of a commit into a new folder, and return it. It is ready to be put on PYTHONPATH."""
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, stdout=subprocess.PIPE)
    if archive.returncode:
        raise BenchmarkError(f"cannot check out {commit}; run this in a clone with the whole history")
    folder.mkdir(parents=True)
    subprocess.run(["tar", "-x"], cwd=folder, input=archive.stdout, check=True)
    (folder / "cli").rename(folder / "peer" / "cli")  # as in an installation
    return folder


def measure_commit(commit: str, folder: Path, script: str, *arguments: object) -> list[dict[str, Any]]:
    """Run a commit's own copy of a benchmark, and return its rows, with the commit as their "version"."""
    tree = check_out(commit, folder.resolve() / "baseline")
    command = [sys.executable, f"benchmarks/{script}", "--json", *map(str, arguments)]
    ended = subprocess.run(command, cwd=tree, env=os.environ | {"PYTHONPATH": str(tree)}, stdout=subprocess.PIPE)
    if ended.returncode:
        raise BenchmarkError(f"the benchmark of {commit} has failed")
    return [dict(row, version=commit) for row in json.loads(ended.stdout)["rows"]]


def describe_machine() -> dict[str, Any]:
    """Return the machine properties that affect the results."""
    return {
        "cores": core_count(),
        "load": os.getloadavg()[1],
        "system": platform.platform(),
        "python": platform.python_version(),
        "torch": str(torch.__version__),
    }


# ------------------------------------------------------------------ paired comparisons


def alternate[T](first: Callable[[], T], second: Callable[[], T], times: int) -> list[tuple[T, T]]:
    """Run two variants alternately and return their results in pairs.

    The order changes with every pair, so that other load on the machine slows both down equally.
    """
    pairs = []
    for number in range(times):
        if number % 2:
            later = second()
            pairs.append((first(), later))
        else:
            pairs.append((first(), second()))
    return pairs


# ------------------------------------------------------------------ worker processes


def run_in_process[T](function: Callable[..., T], *args: object) -> T:
    """Call a function in a new process and return its result."""
    with ProcessPoolExecutor(1, get_context("spawn")) as pool:
        return pool.submit(function, *args).result()


class ResourceMeter:
    """CPU time and peak memory of this process and its children since construction. Linux only."""

    def __init__(self) -> None:
        gc.collect()
        release_freed_memory()
        self._processes = [psutil.Process(), *psutil.Process().children(recursive=True)]
        for process in self._processes:
            Path(f"/proc/{process.pid}/clear_refs").write_text("5")  # resets the peak resident set size, VmHWM
        self._rss_bytes = sum(process.memory_info().rss for process in self._processes)
        self._cpu_s = self._total_cpu_s()

    def read(self) -> tuple[float, int]:
        """Return the CPU time in seconds, and the peak memory in bytes above the initial resident size."""
        status = (Path(f"/proc/{process.pid}/status").read_text() for process in self._processes)
        peak_bytes = sum(1024 * int(text.partition("VmHWM:")[2].split()[0]) for text in status)
        return self._total_cpu_s() - self._cpu_s, max(0, peak_bytes - self._rss_bytes)

    def _total_cpu_s(self) -> float:
        return sum(sum(process.cpu_times()[:2]) for process in self._processes)


# ------------------------------------------------------------------ peers on an emulated network


@dataclass
class EmulatedPeer:
    """A peer's process on its emulated host, and the events that it has printed so far."""

    host: int
    home: Home
    child: ChildProcess
    tail: Tail
    events: list[EventRecord] = field(default_factory=list)

    def events_of(self, kind: str) -> list[EventRecord]:
        """Return the events of one kind, oldest first."""
        return [event for event in self.events if event["event"] == kind]


class EmulatedSwarm:
    """A bootstrap node and peers, each on its own emulated host. Requires Linux and root.

    Use it as a context manager, which kills all processes on exit. `lines` describes the peers' connections.
    """

    def __init__(self, run: Run, folder: Path, lines: Sequence[Line], mtu: int = 1500) -> None:
        self.folder = folder
        self.run_file = folder / "run.toml"
        self.peers: list[EmulatedPeer] = []
        self.bootstrap_address = ""
        self.network = Wan(Lines((Line(latency_ms=lines[0].latency_ms), *lines), mtu=mtu))
        folder.mkdir(parents=True)
        self.run_file.write_text(run.to_toml(), encoding="utf-8")

    def __enter__(self) -> EmulatedSwarm:
        self.network.__enter__()
        return self

    def __exit__(self, *_: object) -> None:
        self.network.close()

    def start_bootstrap(self, command: Sequence[str] | None = None) -> subprocess.Popen[bytes]:
        """Start the bootstrap node, or another command that prints its address in the same way, and wait for it."""
        where = ("--port", "7700", "--announce", self.network.address(BOOTSTRAP), "--home", str(self.folder / "node"))
        child = self._launch(BOOTSTRAP, "node", command or [*PEER, "bootstrap", *where])
        self.bootstrap_address = self._wait_for_output(child, _ADDRESS)
        return child.process

    def start_auxiliary(self, link: JoinLink, *options: str) -> subprocess.Popen[bytes]:
        """Start an auxiliary peer in place of the bootstrap node, and wait until it listens."""
        child = self._launch(
            BOOTSTRAP, "node", [*PEER, "auxiliary", str(link), "--home", str(self.folder / "node"), *options]
        )
        self._wait_for_output(child, re.compile("TCP port"))
        self.bootstrap_address = link.bootstraps[0]
        return child.process

    def start_peer(self, host: int, command: Sequence[str] | None = None, name: str = "") -> EmulatedPeer:
        """Start `peer join`, or a command that prints the same events, on a host with the home `name`."""
        name = name or f"peer-{host}"
        home = Home(self.folder / name)
        child = self._launch(host, name, command or self.join_command(host, home))
        self.peers.append(EmulatedPeer(host, home, child, Tail(child.log)))
        return self.peers[-1]

    def restart_peer(self, peer: EmulatedPeer) -> None:
        """Start `peer join` again with the same home."""
        peer.child = self._launch(peer.host, peer.home.path.name, self.join_command(peer.host, peer.home))

    def join_command(self, host: int, home: Home, program: Sequence[str] = PEER) -> list[str]:
        """Return the `peer join` command for a host; without a bootstrap node, the peer trains alone."""
        where = ["--home", str(home.path), "--announce", self.network.address(host), "--device", "cpu", "--no-lan"]
        where += ["--bootstrap", self.bootstrap_address] if self.bootstrap_address else []
        return [*program, "join", "--run", str(self.run_file), "--json", *where]

    def wait(self, condition: Callable[[], bool], timeout_s: float) -> None:
        """Read events until a condition holds; raises `BenchmarkError` when a peer fails, or after a timeout."""
        deadline = time.monotonic() + timeout_s
        while True:
            exited = [peer for peer in self.peers if peer.child.process.poll()]  # before reading, so logs are complete
            self.read_events()
            if condition():
                return
            if exited or time.monotonic() > deadline:
                peer, why = (exited[0], "failed") if exited else (self.peers[0], f"timed out after {timeout_s} s")
                raise BenchmarkError(f"{peer.home.path.name} {why}{peer.child.log_tail()}")
            time.sleep(POLL_S)

    def wait_for_rounds(self, rounds: int, timeout_s: float) -> None:
        """Wait until every peer has completed `rounds` rounds."""
        self.wait(lambda: all(len(peer.events_of("round")) >= rounds for peer in self.peers), timeout_s)

    def read_events(self) -> None:
        """Read the events printed since the last call."""
        for peer in self.peers:
            peer.events += peer.tail.new()

    def _wait_for_output(self, child: ChildProcess, pattern: re.Pattern[str]) -> str:
        deadline = time.monotonic() + STARTUP_TIMEOUT_S
        while not (found := pattern.findall(child.log.read_text(errors="replace"))):
            if child.process.poll() is not None or time.monotonic() > deadline:
                raise BenchmarkError(f"the bootstrap node did not start{child.log_tail()}")
            time.sleep(POLL_S)
        return str(found[0])

    def _launch(self, host: int, name: str, command: Sequence[str]) -> ChildProcess:
        """Start a command on a host, and append its output to the named log."""
        path = self.folder / f"{name}.log"
        with path.open("ab") as output:
            process = self.network.popen(
                host,
                command,
                cwd=ROOT,
                env={**os.environ, "OMP_NUM_THREADS": "1"},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                process_group=0,
            )
        return ChildProcess(process, path)


def appoint_auxiliary(run: Run, home: Home, host: str, port: int) -> JoinLink:
    """Appoint an auxiliary peer in the organizer's home as `peer run appoint` does, and return its link."""
    store = AmendmentStore(run, home.amendment(run.run_id))
    draft = organizer.draft_amendment(run, store.current, confirmed=True, start_over=False)
    access, _, link = invitations.appoint(draft.access, run, home, host, port)
    organizer.sign_and_save(store, replace(draft, access=access), organizer.organizer_key(home, run))
    return link


def padded_steps(step_s: float) -> AbstractContextManager[object]:
    """Return a context manager in which a daemon's steps take `step_s` seconds, however many peers share its cores."""
    end_s = 0.0

    def wait(_: object) -> None:
        nonlocal end_s
        end_s = max(end_s + step_s, time.monotonic() - step_s) if end_s else time.monotonic() + step_s
        time.sleep(max(0.0, end_s - time.monotonic()))

    return patch("peer.lm.training.gradient_accumulation.GradientAccumulator.wait_for_forward", wait)


def unix_s(event: EventRecord) -> float:
    """Return the Unix time of an event."""
    return datetime.fromisoformat(event["time"]).timestamp()
