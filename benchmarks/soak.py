#!/usr/bin/env python3
"""Check that a long run with churn leaks no memory, files, threads or disk space, and ends on one model.

Six real daemons and a bootstrap node on the loopback interface. The steps are padded with sleep, so the CPU is mostly
idle. README.md in this folder explains the table and when the exit status is 1.
"""

from __future__ import annotations

import csv
import os
import signal
import subprocess
import sys
import time
from argparse import ArgumentParser, Namespace
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from itertools import cycle
from pathlib import Path
from random import Random
from statistics import median
from typing import Any, NamedTuple

import psutil

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

from benchmarks.harness import STARTUP_TIMEOUT_S, BenchmarkError, Report, log, padded_steps, run_benchmark, unix_s
from peer.cli.main import main as run_peer
from peer.events import EventRecord
from peer.lm.manifest import Manifest
from peer.lm.training.evaluation import WeightSpread
from peer.replica.checkpoints import checkpoint
from peer.system import event_log
from peer.system.home import Home
from peer.system.subprocesses import ChildProcess, exit_with_parent, start_peer

ROUND_S = 10.0
STEP_S = 1.0
EXCHANGES_PER_ROUND = 8
STEADY_PEERS = 3
PEERS = STEADY_PEERS + 3

MIN_MINUTES = 5.0
SAMPLE_S = 5.0
PROGRESS_S = 60.0
CHURN_S = 120.0
"""Interval between disruptions. It is shorter if the run would otherwise not contain every kind."""

QUIET_S = 300.0
MAX_QUIET_SHARE = 0.25
"""Time without disruptions at the end, in which restarted peers must catch up, and its maximum share of the run."""

EXIT_TIMEOUT_S = 60.0
FINISH_TIMEOUT_S = 600.0

MAX_GROWTH = {"rss_mb": 10.0, "files": 4, "threads": 4, "disk_mb": 2.0}
MAX_LOG_MB = (1 + event_log.KEPT_FILES) * event_log.LIMIT_BYTES / 1e6
MAX_DISTANCE = 0.01

COLUMNS = {
    "": ("name", ""),
    "starts": ("starts", ""),
    "round": ("round", ""),
    "exchanges": ("exchanges", ""),
    "RSS MB": ("rss_mb", ".1f"),
    "Δ RSS": ("rss_mb_growth", "+.1f"),
    "files": ("files", ".0f"),
    "Δ files": ("files_growth", "+.0f"),
    "threads": ("threads", ".0f"),
    "Δ threads": ("threads_growth", "+.0f"),
    "disk MB": ("disk_mb", ".1f"),
    "Δ disk": ("disk_mb_growth", "+.1f"),
    "log MB": ("log_mb", ".1f"),
    "loss": ("loss", ".3f"),
    "distance": ("distance", ".3%"),
}


def main() -> None:
    """Run the benchmark."""
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--minutes", type=float, default=120.0, help="duration of the run (default: %(default)g)")
    parser.add_argument("--seed", type=int, default=0, help="seed of the outages' durations (default: %(default)s)")
    run_benchmark(parser, measure)


def measure(options: Namespace, folder: Path) -> Report:
    """Run the soak, and return a row for each process that is part of the swarm at the end."""
    if options.minutes < MIN_MINUTES:
        raise BenchmarkError(f"the run is too short for every kind of churn; use at least --minutes {MIN_MINUTES:g}")
    if folder.exists() and any(folder.iterdir()):
        raise BenchmarkError(f"'{folder}' is not empty; pass a new folder to --keep")
    run = run_config(round(60 * options.minutes / ROUND_S))
    with closing(Soak(run, folder)) as soak:
        soak.start()
        soak.churn(Random(options.seed))
        soak.finish()
    distances = measure_distances(run, soak.peers)
    rows = [describe(each) | {"distance": distances.get(each.name)} for each in (*soak.peers, soak.bootstrap)]
    failures = [*soak.failures, *(failure for row in rows for failure in check_limits(row))]
    failures += [f"{peer.name} has no checkpoint" for peer in soak.peers if peer.name not in distances]
    notes = [
        "churn: " + ", ".join(f"{count} × {kind}" for kind, count in soak.disruptions.items()),
        f"CPU: {soak.cores:.2f} cores on average for all processes, including restarts",
        "Δ is the median of the last quarter minus that of the second quarter; distance is from the mean model",
        "FAILED" if failures else "passed",
    ]
    return Report(f"{PEERS} daemons, {options.minutes:g} minutes with churn", COLUMNS, rows, notes, failures)


def run_config(rounds: int) -> Manifest:
    """Return a tiny run. Its learning rate is constant, so only averaging can bring the peers together."""
    run = Manifest.preset("gpt-nano")
    return replace(
        run,
        name="soak",
        config=run.config | {"n_layer": 1, "n_embd": 64, "n_head": 2, "n_positions": 32},
        rounds=rounds,
        inner_steps=None,
        round_seconds=ROUND_S,
        peers=PEERS,
        data=replace(run.data, sequence_length=32, batch=4),
        inner=replace(run.inner, lr=1e-3),
        schedule=replace(run.schedule, kind="constant"),
        exchange=replace(run.exchange, per_round=EXCHANGES_PER_ROUND),
    ).check()


# ------------------------------------------------------------------ one process


class Sample(NamedTuple):
    """The resources of a process and its children. `disk_mb` is the size of its home without the event log."""

    rss_mb: float
    files: int
    threads: int
    disk_mb: float
    log_mb: float


class Member:
    """A home and the process that uses it. The constructor starts the process.

    Attributes:
        is_expected: Whether the process should be running.
        starts: Number of times that the process has been started.
        descendants: All child processes that have been seen.
    """

    def __init__(self, home: Home, launch: Callable[..., subprocess.Popen[bytes]], arguments: Sequence[str]) -> None:
        self.home = home
        self.name = home.path.name
        self.samples: list[Sample] = []
        self.descendants: set[psutil.Process] = set()
        self.starts = 0
        self._launch = launch
        self._arguments = [*arguments, "--home", str(home.path), "--listen", "127.0.0.1", "--no-port-mapping"]
        self._tail = event_log.Tail(home.events)
        self._events: list[EventRecord] = []
        self.start()

    def start(self) -> None:
        """Start the process, and append its output to NAME.log."""
        path = self.home.path.with_suffix(".log")
        # `peer join` selects a single arena before it imports torch, but this script has already imported torch.
        environment = {**os.environ, "OMP_NUM_THREADS": "1", "MALLOC_ARENA_MAX": "1"}
        with path.open("ab") as output:
            process = self._launch(*self._arguments, env=environment, stdout=output, stderr=subprocess.STDOUT)
        self.child = ChildProcess(process, path)
        self.is_expected = True
        self.starts += 1

    def stop(self, number: signal.Signals) -> int:
        """Send a signal and return the exit status. The process is killed if it does not exit in time."""
        self.is_expected = False
        process = self.child.process
        process.send_signal(number)
        with suppress(subprocess.TimeoutExpired):
            process.wait(EXIT_TIMEOUT_S)
        process.kill()
        status = process.wait()
        if process.stdin is not None:
            process.stdin.close()
        return status

    def events(self, kind: str) -> list[EventRecord]:
        """Return the events of one kind that all processes in this home have logged, oldest first."""
        self._events += self._tail.new()
        return [event for event in self._events if event["event"] == kind]

    def processes(self) -> list[psutil.Process]:
        """Return the process and its descendants, or an empty list if it has exited."""
        if self.child.process.poll() is not None:
            return []
        process = psutil.Process(self.child.process.pid)
        children = process.children(recursive=True)
        self.descendants.update(children)
        return [process, *children]

    def take_sample(self) -> Sample | None:
        """Record and return the resource usage, or return None if a process or a file has just disappeared."""
        with suppress(psutil.Error, FileNotFoundError):
            if processes := self.processes():
                memory = [each.memory_info() for each in processes]
                sizes = {path: path.stat().st_size for path in self.home.path.rglob("*")}
                log_bytes = sum(sizes.pop(path, 0) for path in event_log.log_files(self.home.events))
                sample = Sample(
                    # Mapped files are excluded, because their eviction would hide a leak.
                    rss_mb=sum(each.rss - each.shared for each in memory) / 1e6,
                    files=sum(each.num_fds() for each in processes),
                    threads=sum(each.num_threads() for each in processes),
                    disk_mb=sum(sizes.values()) / 1e6,
                    log_mb=log_bytes / 1e6,
                )
                self.samples.append(sample)
                return sample
        return None


def start_padded_peer(*arguments: str, **options: Any) -> subprocess.Popen[bytes]:
    """Like `start_peer`, but each training step takes `STEP_S` seconds."""
    command = [sys.executable, __file__, "padded", *arguments]
    return subprocess.Popen(command, stdin=subprocess.PIPE, process_group=0, **options)


# ------------------------------------------------------------------ the swarm


class Soak:
    """A bootstrap node and six daemons. Call `start`, `churn`, `finish` and `close`, in this order.

    Attributes:
        peers: The steady peers, followed by those that are interrupted, killed and replaced.
        cores: Mean CPU usage of all processes from the start of training until `finish` has returned.
    """

    def __init__(self, run: Manifest, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "run.toml").write_text(run.to_toml(), encoding="utf-8")
        self._run = run
        self._folder = folder
        self._duration_s = run.rounds * ROUND_S
        self._began_s = time.monotonic()
        self._began_cpu_s = 0.0
        self._progress_s = PROGRESS_S
        self._steady = cycle(range(STEADY_PEERS))
        self._retired: list[Member] = []
        self._samples_file = (folder / "samples.csv").open("w", buffering=1, newline="")
        self._csv = csv.writer(self._samples_file)
        self._csv.writerow(["seconds", "name", *Sample._fields])
        self.bootstrap = Member(Home(folder / "bootstrap"), start_peer, ["bootstrap", "--port", "0"])
        self.peers: list[Member] = []
        self.disruptions: Counter[str] = Counter()
        self.failures: list[str] = []
        self.cores = 0.0

    def start(self) -> None:
        """Start the daemons, and wait until all of them have joined."""
        log(f"starting {PEERS} daemons in {self._folder}")
        self._wait_for_startup(self.bootstrap.home.read_address)
        steady = [f"steady-{number + 1}" for number in range(STEADY_PEERS)]
        for name in (*steady, "interrupted", "killed", "replaced-0"):
            self.peers.append(self._join(name))
        self._wait_for_startup(lambda: all(peer.events("start") for peer in self.peers))
        self._began_s = time.monotonic()
        self._began_cpu_s = self._cpu_s()

    def churn(self, random: Random) -> None:
        """Disrupt one peer at a time, and sample the resource usage until shortly before the last round."""
        kinds = {
            "Ctrl-C": self._interrupt,
            "kill -9": self._kill,
            "new identity": self._replace,
            "SIGSTOP": self._suspend,
            "pause": self._pause,
        }
        churn_s = self._duration_s - min(QUIET_S, MAX_QUIET_SHARE * self._duration_s)
        count = max(len(kinds), int(churn_s / CHURN_S))
        interval_s = churn_s / count
        for number, kind in zip(range(count), cycle(kinds)):
            self._sample_until((number + 0.3) * interval_s)
            # With the default interval, some outages last longer than `max_lag` rounds and the lifetime of a record.
            outage_s = random.uniform(0.1, 0.7) * interval_s
            with kinds[kind]() as peer:
                self._log(f"{kind}: {peer.name} is away for {outage_s:.0f} s")
                self._sample_until(self._elapsed_s + outage_s)
            self.disruptions[kind] += 1
        self._sample_until(self._duration_s - 2 * ROUND_S)

    def finish(self) -> None:
        """Wait until the daemons have finished the run, and check how they ended."""
        self._log("waiting for the last round and the final averaging")
        last_quarter_s = time.time() - self._duration_s / 4
        end_s = time.monotonic() + FINISH_TIMEOUT_S
        while any(peer.child.process.poll() is None for peer in self.peers) and time.monotonic() < end_s:
            time.sleep(1.0)
        self.cores = (self._cpu_s() - self._began_cpu_s) / self._elapsed_s
        for peer in self.peers:
            status = peer.child.process.poll()
            stops = [(event["reason"], event["round"]) for event in peer.events("stop")]
            if status != 0 or stops[-1:] != [("finished", self._run.rounds)]:
                self._fail(peer, "is still running" if status is None else f"did not finish (exit status {status})")
            if not any(unix_s(event) > last_quarter_s for event in peer.events("exchange")):
                self._fail(peer, "has not exchanged in the last quarter of the run")
        for peer in (*self._retired, self.peers[-1]):
            if peer.name != "replaced-0" and not peer.events("state-sync"):
                self._fail(peer, "has not downloaded the state")
        if self.bootstrap.is_expected:
            self._stop(self.bootstrap)
        for member in (*self.peers, *self._retired, self.bootstrap):
            if member.child.process.poll() is not None and any(map(is_alive, member.descendants)):
                self._fail(member, "has left a child process behind")

    def close(self) -> None:
        """Kill all remaining processes."""
        for member in (*self.peers, *self._retired, self.bootstrap):
            member.stop(signal.SIGKILL)
            send_signal(list(member.descendants), signal.SIGKILL)
        self._samples_file.close()

    # ------------------------------------------------------------------ disruptions, which last for a `with` block

    @contextmanager
    def _interrupt(self) -> Iterator[Member]:
        peer = self.peers[STEADY_PEERS]
        self._stop(peer)
        yield peer
        peer.start()

    @contextmanager
    def _kill(self) -> Iterator[Member]:
        peer = self.peers[STEADY_PEERS + 1]
        peer.stop(signal.SIGKILL)
        yield peer
        peer.start()

    @contextmanager
    def _replace(self) -> Iterator[Member]:
        peer = self.peers[-1]
        self._stop(peer)
        yield peer
        self._retired.append(peer)
        self.peers[-1] = self._join(f"replaced-{len(self._retired)}")

    @contextmanager
    def _suspend(self) -> Iterator[Member]:
        peer = self.peers[next(self._steady)]
        processes = peer.processes()
        send_signal(processes, signal.SIGSTOP)
        yield peer
        send_signal(processes, signal.SIGCONT)

    @contextmanager
    def _pause(self) -> Iterator[Member]:
        peer = self.peers[next(self._steady)]
        peer.home.pause()
        yield peer
        peer.home.resume()

    # ------------------------------------------------------------------

    @property
    def _elapsed_s(self) -> float:
        return time.monotonic() - self._began_s

    def _join(self, name: str) -> Member:
        where = ["--run", str(self._folder / "run.toml"), "--bootstrap", self.bootstrap.home.read_address()]
        options = ["--device", "cpu", "--no-lan"]
        return Member(Home(self._folder / name), start_padded_peer, ["join", *where, *options])

    def _stop(self, member: Member) -> None:
        was_running = member.is_expected
        if (status := member.stop(signal.SIGINT)) != 0 and was_running:
            self._fail(member, f"did not exit cleanly after Ctrl-C (exit status {status})")

    def _wait_for_startup(self, condition: Callable[[], object]) -> None:
        while not condition():
            for member in (self.bootstrap, *self.peers):
                if member.child.process.poll() is not None:
                    raise BenchmarkError(f"{member.name} did not start{member.child.log_tail()}")
            if self._elapsed_s > STARTUP_TIMEOUT_S:
                raise BenchmarkError("the daemons did not start in time; use --keep to see their logs")
            time.sleep(1.0)

    def _sample_until(self, end_s: float) -> None:
        """Take samples and report the progress until `end_s` seconds after the start of training."""
        while (left_s := end_s - self._elapsed_s) > 0:
            time.sleep(min(SAMPLE_S, left_s))
            for member in (*self.peers, self.bootstrap):
                if member.is_expected and (status := member.child.process.poll()) is not None:
                    member.is_expected = False
                    self._fail(member, f"exited unexpectedly with status {status}")
                if (sample := member.take_sample()) is not None:
                    self._csv.writerow([round(self._elapsed_s), member.name, *sample])
            if self._elapsed_s >= self._progress_s:
                self._progress_s += PROGRESS_S
                self._log_progress()

    def _log_progress(self) -> None:
        rounds = " ".join(str(last_value(peer.events("round"), "round") or "-") for peer in self.peers)
        latest = [peer.samples[-1] for peer in self.peers[:STEADY_PEERS] if peer.samples]
        usage = "; ".join(f"{each.rss_mb:.0f} MB, {each.files} files, {each.threads} threads" for each in latest)
        self._log(f"rounds {rounds} of {self._run.rounds}; steady peers: {usage}")

    def _cpu_s(self) -> float:
        """Return the CPU time of this process and its descendants, including those that have been waited for."""
        total_s = 0.0
        for process in (psutil.Process(), *psutil.Process().children(recursive=True)):
            with suppress(psutil.NoSuchProcess):
                times = process.cpu_times()
                total_s += times.user + times.system + times.children_user + times.children_system
        return total_s

    def _fail(self, member: Member, problem: str) -> None:
        self._log(f"FAILURE: {member.name} {problem}")
        self.failures.append(f"{member.name} {problem}{member.child.log_tail()}")

    def _log(self, line: str) -> None:
        log(f"{self._elapsed_s / 60:5.1f} min  {line}")


def send_signal(processes: Sequence[psutil.Process], number: signal.Signals) -> None:
    """Send a signal to those processes that still exist."""
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.send_signal(number)


def is_alive(process: psutil.Process) -> bool:
    """Return whether a process exists and is not a zombie."""
    with suppress(psutil.NoSuchProcess):
        return bool(process.is_running() and process.status() != psutil.STATUS_ZOMBIE)
    return False


# ------------------------------------------------------------------ results


def measure_growth(values: Sequence[float]) -> tuple[float, float]:
    """Return the median of the last quarter of at least four values, and its change from the second quarter."""
    quarter = len(values) // 4
    late = median(values[-quarter:])
    return late, late - median(values[quarter : 2 * quarter])


def describe(member: Member) -> dict[str, Any]:
    """Return a table row. Growth is given only for resources that have existed during the whole run."""
    row: dict[str, Any] = {
        "name": member.name,
        "starts": member.starts,
        "round": last_value(member.events("stop"), "round"),
        "exchanges": len(member.events("exchange")) or None,
        "loss": last_value(member.events("validation"), "loss"),
    }
    if len(member.samples) < 4:
        return row
    is_first_home = not member.name.startswith("replaced")
    for resource in Sample._fields:
        row[resource], growth = measure_growth([getattr(each, resource) for each in member.samples])
        if resource in MAX_GROWTH and is_first_home and (member.starts == 1 or resource == "disk_mb"):
            row[f"{resource}_growth"] = growth
    return row


def check_limits(row: dict[str, Any]) -> list[str]:
    """Return a message for each value of a row that exceeds its limit."""
    limits = {f"{resource}_growth": limit for resource, limit in MAX_GROWTH.items()}
    limits |= {"log_mb": MAX_LOG_MB, "distance": MAX_DISTANCE}
    return [
        f"{row['name']}: {key} is {row[key]:.3g}, but the limit is {limit:g}"
        for key, limit in limits.items()
        if row.get(key) is not None and row[key] > limit
    ]


def measure_distances(run: Manifest, peers: Sequence[Member]) -> dict[str, float]:
    """Return the relative distance of each peer's latest checkpoint from their mean, omitting peers without one."""
    loaded = {peer.name: checkpoint.load(peer.home.path, run.run_id, ("weights",)) for peer in peers}
    models = {name: each.state.weights for name, each in loaded.items() if each is not None}
    spread = WeightSpread()
    for weights in models.values():
        spread.add(weights)
    return {name: spread.distance(weights) for name, weights in models.items()}


def last_value(events: Sequence[EventRecord], key: str) -> Any:
    """Return a field of the last event, or None if there are no events."""
    return events[-1][key] if events else None


if __name__ == "__main__":
    if sys.argv[1:2] == ["padded"]:
        exit_with_parent()
        with padded_steps(STEP_S):
            run_peer(sys.argv[2:])
    else:
        main()
