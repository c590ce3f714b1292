#!/usr/bin/env python3
"""Run real daemons and a server for two hours while members come and go, and check that their resources stay flat.

The server and one member never restart. Of the others, one leaves and one arrives every minute: they stop or are killed
in turn, and every third arrival is newly invited. The model is tiny and the rounds are short, so that a leak per round,
exchange, checkpoint or member would show. The daemons are forked from a process that has imported torch, and their
steps are padded by sleeping. All traffic stays on loopback. Requires Linux. Exits with 1 if memory, open files, threads
or disk usage grow in the second half, if a command fails, or if a process outlives its daemon.
"""

import json
import os
import random
import signal
import sys
import time
import urllib.request
from argparse import ArgumentParser, Namespace
from collections import Counter, deque
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from itertools import count
from pathlib import Path
from statistics import median
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

import psutil

from benchmarks.harness import ROOT, BenchmarkError, Report, log, run_benchmark
from benchmarks.record import git
from peer.lm.manifest import Manifest
from peer.net.ports import find_free_port
from peer.system import event_log
from tests.support.process_swarm import DEADLINE_S, Processes, children, gone, tiny_config

SERVER, STEADY, ORGANIZER = "server", "steady", "organizer"
REGULARS = ("ada", "ben", "cat", "dan")
VISITORS = 2
"""Number of members that are online beside the steady one."""

ROUND_S, STEP_S, SAMPLE_S = 5.0, 1.0, 10.0
SAMPLES_PER_TURN, TURNS_PER_SHOW, TURNS_PER_NEWCOMER = 6, 5, 3
LOCAL = ("--listen", "127.0.0.1")
MEMBER = (*LOCAL, "--no-lan", "--no-port-mapping", "--device", "cpu")
NEEDS_ATTENTION = 3
"""Exit status of `peer run show`, which a tiny model that overfits may cause."""

Row = dict[str, Any]


@dataclass(frozen=True)
class Resource:
    """A key of the samples, and by how much its median may rise from the third quarter of the run to the last.

    The first half is the warm-up, because the DHT's cache of verified records takes about 50 minutes to fill.
    """

    key: str
    label: str
    unit: float
    max_growth: float


RESOURCES = (
    Resource("rss_bytes", "memory, MB", 1e6, 5.0),
    Resource("files", "open files", 1, 2),
    Resource("threads", "threads", 1, 2),
    Resource("disk_bytes", "disk without the log, MB", 1e6, 0.25),
)
MAX_LOG_BYTES = event_log.KEPT_FILES * event_log.LIMIT_BYTES
"""The event log grows by design until it has been rotated often enough, so it is only held to its limit."""

QUARTERS = ("first", "second", "third", "last")
COLUMNS = {
    "home": ("home", ""),
    "resource": ("resource", ""),
    "first quarter": ("first", ".1f"),
    "second": ("second", ".1f"),
    "third": ("third", ".1f"),
    "last": ("last", ".1f"),
    "peak": ("peak", ".1f"),
    "growth": ("growth", "+.1f"),
    "allowed": ("allowed", "g"),
}


# ------------------------------------------------------------------ the run


class Soak(Processes):
    """An invitation-only run, whose organizer never trains. Whatever happens is appended to FOLDER/samples.jsonl."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.step_s = STEP_S
        self._began_s = time.monotonic()
        self._random = random.Random(0)
        self._online: deque[str] = deque()
        self._links: dict[str, str] = {}
        self._metrics_ports: dict[str, int] = {}
        self._orphans: set[int] = set()

    def note(self, kind: str, **values: object) -> None:
        """Append a record to the samples."""
        with (self.folder / "samples.jsonl").open("a") as file:
            print(json.dumps({"kind": kind, "s": round(time.monotonic() - self._began_s, 1), **values}), file=file)

    def open_run(self) -> None:
        """Define the run, and start the server and the first members."""
        (self.folder / "tiny.json").write_text(tiny_config(64))
        run = Manifest.preset(str(self.folder / "tiny.json"))
        run = replace(run, tokenizer="bytes", rounds=100_000, inner_steps=None, round_seconds=ROUND_S)
        run = replace(run, data=replace(run.data, sequence_length=64, batch=4))
        run = replace(run, exchange=replace(run.exchange, per_round=2))
        draft, signed = self.folder / "draft.toml", self.folder / "run.toml"
        draft.write_text(run.to_toml())
        self._organize("new", signed, "--invitation-only", "--run", draft)
        link = self._organize("appoint", f"127.0.0.1:{find_free_port()}", "--run", signed).split()[-1]
        self.start(SERVER, "auxiliary", link, *LOCAL, *self._serve_metrics(SERVER), "--home", self.folder / SERVER)
        self.until(lambda: "TCP port" in self.log(SERVER))
        self._organize("start", "--run", signed)
        self._invite(STEADY, *REGULARS)
        self._join(STEADY, *self._serve_metrics(STEADY))
        self.until(lambda: self.events(STEADY, "round"))
        for name in REGULARS[:VISITORS]:
            self._arrive(name)

    def play(self, seconds: float) -> None:
        """Take samples, and replace a member at every turn. Ends early if the server or the steady member exits."""
        self._began_s = time.monotonic()
        for number in count(1):
            time.sleep(SAMPLE_S)
            if exited := [name for name in (SERVER, STEADY) if self.processes[name].poll() is not None]:
                self.note("failure", what=f"{exited[0]} has exited: {self.log(exited[0])[-300:]}")
                return
            self._sample()
            if time.monotonic() - self._began_s >= seconds:
                return
            if number % SAMPLES_PER_TURN == 0:
                self._take_turn(number // SAMPLES_PER_TURN)

    def _take_turn(self, turn: int) -> None:
        if not gone(self._orphans):
            self.note("failure", what="a process has outlived its daemon by a minute")
        away = [name for name in REGULARS if name not in self._online]
        self._leave(self._online.popleft(), signal.SIGKILL if turn % 2 else signal.SIGTERM)
        if turn % TURNS_PER_NEWCOMER:
            self._arrive(self._random.choice(away))
        else:
            self._invite(name := f"guest{turn // TURNS_PER_NEWCOMER}")
            self._arrive(name)
        if turn % TURNS_PER_SHOW == 0:
            self._organize("show")
            log(f"{(time.monotonic() - self._began_s) / 60:.0f} min")

    def _arrive(self, name: str) -> None:
        self.note("arrival", home=name, is_new=name in self._links)
        self._join(name)
        self._online.append(name)

    def _leave(self, name: str, number: signal.Signals) -> None:
        process = self.processes[name]
        with suppress(psutil.NoSuchProcess):
            self._orphans = children(process.pid)
        process.send_signal(number)
        status = process.wait(DEADLINE_S)
        self.note("departure", home=name, signal=number.name, status=status)
        if status != (-number if number == signal.SIGKILL else 0):
            self.note("failure", what=f"{name} has exited with the status {status}: {self.log(name)[-300:]}")

    def _join(self, name: str, *options: str) -> None:
        """Start a daemon. A member uses its invitation until it has trained once."""
        if self.events(name, "start"):
            self._links.pop(name, None)
        link = [self._links[name]] if name in self._links else []
        self.start(name, "join", *link, *MEMBER, *options, "--home", self.folder / name)

    def _invite(self, *names: str) -> None:
        lines = self._organize("invite", *names).splitlines()
        self._links |= dict(line.split("\tpeer join ") for line in lines)

    def _organize(self, *arguments: str | Path) -> str:
        """Run a `peer run` command in the organizer's home, and return its output."""
        output = self.folder / "output.txt"
        with output.open("wb") as file:
            command = self.start(ORGANIZER, "run", *arguments, "--home", self.folder / ORGANIZER, stdout=file)
            status = command.wait(DEADLINE_S)
        if status not in (0, NEEDS_ATTENTION):
            raise BenchmarkError(f"peer run {arguments[0]} has failed: {self.log(ORGANIZER)[-500:]}")
        return output.read_text()

    def _serve_metrics(self, name: str) -> tuple[str, str]:
        self._metrics_ports[name] = find_free_port()
        return "--metrics", str(self._metrics_ports[name])

    def _sample(self) -> None:
        for name in (SERVER, STEADY, *self._online):
            with suppress(psutil.NoSuchProcess):  # a child process has just exited
                usage = measure_processes(self.processes[name].pid)
                self.note("sample", home=name, **usage, **measure_disk(self.folder / name))
        for name, port in self._metrics_ports.items():
            try:
                with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=DEADLINE_S) as page:
                    page.read()
            except OSError as error:
                self.note("failure", what=f"{name} has not served its metrics: {error}")


def measure_processes(pid: int) -> Row:
    """Return the resources of a daemon together with its child processes, and those of the children alone."""
    daemon = psutil.Process(pid)
    parts = [
        {
            "rss_bytes": each.memory_info().rss,
            "shared_bytes": each.memory_info().shared,
            "files": each.num_fds(),
            "threads": each.num_threads(),
            "cpu_s": round(sum(each.cpu_times()[:2]), 2),
        }
        for each in (daemon, *daemon.children(recursive=True))
    ]
    return {key: sum(part[key] for part in parts) for key in parts[0]} | {"children": parts[1:]}


def measure_disk(home: Path) -> Row:
    """Return the size of a home's event log, and that of its other files."""
    sizes = {"disk_bytes": 0, "log_bytes": 0}
    for folder, _, names in os.walk(home):
        for name in names:
            with suppress(FileNotFoundError):
                size_bytes = Path(folder, name).lstat().st_size
                sizes["log_bytes" if name.startswith("events.jsonl") else "disk_bytes"] += size_bytes
    return sizes


def run_soak(folder: Path, minutes: float) -> None:
    """Play the run in a folder."""
    # A daemon without a GPU lowers the priority of its training, which would then get no time on a busy machine.
    os.environ.update(PYTHONPATH=f"{ROOT / 'tests' / 'support' / 'same_priority'}:{ROOT}", OMP_NUM_THREADS="1")
    folder.mkdir(parents=True, exist_ok=True)
    with closing(Soak(folder)) as soak:
        soak.note("start", commit=git("rev-parse", "HEAD"))
        soak.open_run()
        soak.play(60 * minutes)
        soak.note("end")


# ------------------------------------------------------------------ the analysis


def measure(options: Namespace, folder: Path) -> Report:
    """Return the trend of each resource. A run that the folder already has is reused, even if it is still going on."""
    if not (folder / "samples.jsonl").exists():
        run_soak(folder.resolve(), options.minutes)
    records = [json.loads(line) for line in (folder / "samples.jsonl").read_text().splitlines()]
    samples = [each for each in records if each["kind"] == "sample"]
    rows = [
        summarize(name, resource, [each for each in samples if each["home"] == name])
        for name in (SERVER, STEADY)
        for resource in RESOURCES
    ]
    failures = [each["what"] for each in records if each["kind"] == "failure"]
    failures += [] if records[-1]["kind"] == "end" else ["the run is not complete"]
    failures += [f"{row['home']} is not flat: {row['resource']}" for row in rows if row["growth"] > row["allowed"]]
    failures += ["a log has exceeded its limit"] if max(each["log_bytes"] for each in samples) > MAX_LOG_BYTES else []
    arrivals = Counter(each["is_new"] for each in records if each["kind"] == "arrival")
    departures = Counter(each["signal"] for each in records if each["kind"] == "departure")
    notes = [
        f"{arrivals[True]} members joined, {arrivals[False]} returned, "
        f"{departures['SIGTERM']} stopped and {departures['SIGKILL']} were killed",
        *(describe_work(folder / name) for name in (SERVER, STEADY)),
        f"the daemons ran commit {records[0]['commit'][:8]}",
    ]
    title = f"A server and a member that run for {samples[-1]['s'] / 60:.0f} minutes while others come and go"
    return Report(title, COLUMNS, rows, notes, failures)


def describe_work(home: Path) -> str:
    """Return how often a daemon has done the things that could leak, and the size of the log that says so."""
    events = Counter(each["event"] for each in event_log.read(home / "events.jsonl"))
    return (
        f"{home.name}: {events['round']:,} rounds, {events['exchange']:,} exchanges, {events['checkpoint']:,} "
        f"checkpoints; its log has {measure_disk(home)['log_bytes'] / 1e6:.1f} MB of at most {MAX_LOG_BYTES / 1e6:.0f}"
    )


def summarize(name: str, resource: Resource, samples: list[Row]) -> Row:
    """Return the median of a resource in each quarter of the run."""
    values = [each[resource.key] / resource.unit for each in samples]
    if len(values) < len(QUARTERS):
        raise BenchmarkError("the run has too few samples; let it run for longer")
    trend = {key: median(values[len(values) * n // 4 : len(values) * (n + 1) // 4]) for n, key in enumerate(QUARTERS)}
    trend |= {"peak": max(values), "growth": trend["last"] - trend["third"]}
    return {"home": name, "resource": resource.label, **trend, "allowed": resource.max_growth}


if __name__ == "__main__":
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--minutes", type=float, default=120, help="length of the run (default: %(default)s)")
    run_benchmark(parser, measure)
