#!/usr/bin/env python3
"""Measure how continual process, disk and network faults affect training.

Real daemons on an emulated network, first with faults drawn from a seed, then without. The exit status is 1 when a
daemon hung or failed, or when only one side of an exchange applied it.

A fault is injected about every 15 seconds: a killed or suspended process, a connection reset, a full disk, a partition,
the failure of a bootstrap node, or the replacement of a peer. The run without faults has as many live peers on average.
"""

import contextlib
import ctypes
import math
import signal
import subprocess
import sys
import time
from argparse import ArgumentParser, Namespace
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from statistics import median_low
from typing import Any

import psutil

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

import numpy as np

from benchmarks.harness import EmulatedPeer, EmulatedSwarm, Report, log, run_benchmark, unix_s
from peer.errors import ConfigError, PeerError
from peer.events import EventRecord
from peer.lm.daemon.local_swarm import heldout_tokens
from peer.lm.manifest import Manifest
from peer.lm.training.evaluation import WeightSpread, measure_losses
from peer.replica.checkpoints import checkpoint
from peer.replica.state import Tensors
from peer.system.home import Home
from tests.wan import Line
from tests.wan.forecast import Fault, forecast

MODEL = "gpt-nano"
ROUND_S = 10.0
LR = 7e-4
LINE = Line(up_mbit=5, down_mbit=20, latency_ms=20)
DISK_BYTES = 160 << 20
STARTING_AT_ONCE = 2
STARTUP_TIMEOUT_S = 1800.0
SHUTDOWN_TIMEOUT_S = 30.0
RECOVERY_S = 60.0
"""Time for which measurement continues after the last fault."""

HANG_S = 90.0
"""Maximum time without a finished round; doubled at startup, since the bootstrap node may be down."""

SAMPLE_S = 30.0
SETTLED_SAMPLES, LONG_SAMPLES = 4, 20
"""Number of memory samples for the warm-up, and for detecting growth."""

KILL_MARGIN_S = 15.0
"""Exchanges within this time of a partner's death or the run's end may be missing from its events."""

APPLIED = "applied"
CHOICES = ("proportion",)
"""Reasons for which one side may refuse a delta that the other applies."""

CLONE_NEWNS = 0x00020000
Action = Callable[[], Any]

COLUMNS = {
    "": ("name", ""),
    "peers": ("peers", ""),
    "live": ("live", ".1f"),
    "rounds/min": ("rounds_per_min", ".2f"),
    "steps/min": ("steps_per_min", ".1f"),
    "exchanges": ("exchanges", ""),
    "failed": ("failed", ""),
    "half applied": ("half_applied", ""),
    "hung": ("hung", ""),
    "loss": ("loss", ".3f"),
}


def main() -> None:
    """Run the benchmark."""
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--peers", type=int, default=12, help="(default: %(default)s)")
    parser.add_argument("--minutes", type=float, default=30.0, help="duration of each run (default: %(default)g)")
    parser.add_argument("--every", type=float, default=15.0, help="seconds between faults (default: %(default)g)")
    parser.add_argument("--seed", type=int, default=0, help="seed of the faults (default: %(default)s)")
    parser.add_argument("--no-calm", action="store_true", help="skip the run without faults")
    run_benchmark(parser, measure)


def measure(options: Namespace, folder: Path) -> Report:
    """Return a row with faults, and one without for as many peers as were alive on average."""
    seconds = 60 * options.minutes
    with_faults = train(folder / "faults", options.peers, seconds, forecast(options.seed, seconds, options.every))
    results = {"faults": with_faults}
    if not options.no_calm:
        results["no faults"] = train(folder / "no-faults", max(2, round(with_faults.live)), seconds, [])
    notes = [f"{name}: {line}" for name, result in results.items() for line in result.notes]
    if not options.no_calm:
        notes += compare_losses(with_faults, results["no faults"])
    failures = [failure for result in results.values() for failure in result.failures]
    rows = [{"name": name, **result.row} for name, result in results.items()]
    return Report(f"{MODEL}, {options.minutes:g} minutes of faults", COLUMNS, rows, notes, failures)


@dataclass
class Result:
    """Result of one run. `losses` holds (total tokens, sequential steps, validation loss of the mean weights)."""

    live: float
    row: dict[str, Any]
    losses: np.ndarray[Any, Any]
    notes: list[str]
    failures: list[str]


def train(folder: Path, peers: int, seconds: float, faults: Sequence[Fault]) -> Result:
    """Train with faults, followed by a recovery period."""
    run, samples, steps = run_config(), list[tuple[int, int, Tensors]](), 0
    log(f"starting {peers} peers; then {seconds / 60:g} minutes with {len(faults)} faults")
    with FaultySwarm(run, folder, peers) as swarm:
        start_s, before = time.monotonic(), swarm.totals()
        pending: list[tuple[float, float, Action]] = [
            (fault.at_s, fault.lasts_s, partial(swarm.inject, fault)) for fault in faults
        ]
        next_sample_s = SAMPLE_S
        while (now_s := time.monotonic() - start_s) < seconds + RECOVERY_S or pending:
            for due in [entry for entry in pending if entry[0] <= now_s]:
                pending.remove(due)
                if repair := due[2]():
                    pending.append((now_s + due[1], 0.0, repair))
            swarm.update()
            if now_s >= next_sample_s:
                next_sample_s += SAMPLE_S
                steps += swarm.steps_since_sample()
                tokens = sum(member.tokens for member in swarm.members)
                samples += [(tokens, steps, mean) for mean in [swarm.mean_weights()] if mean]
                swarm.sample_usage()
            time.sleep(0.2)
        rounds, all_steps, live_s = (np.array(swarm.totals()) - before).tolist()
        exchanges, failed, half_applied = swarm.compare_outcomes(time.time())
    losses = measure_losses(run, heldout_tokens(run), [mean for _, _, mean in samples])
    table = [(0, 0, losses.start), *((*sample[:2], loss) for sample, loss in zip(samples, losses.peers, strict=True))]
    row = {
        "peers": peers,
        "live": live_s / now_s,
        "faults": dict(swarm.faults),
        "rounds_per_min": 60 * rounds / live_s,
        "steps_per_min": 60 * all_steps / live_s,
        "exchanges": exchanges,
        "failed": sum(failed.values()),
        "half_applied": len(half_applied),
        "hung": len(swarm.failures),
        "first_loss": losses.start,
        "loss": table[-1][2],
    }
    notes = [f"{count} × {kind}" for kind, count in [*swarm.faults.most_common(), *failed.most_common()]]
    notes = [", ".join(notes) or "no exchange failed", swarm.describe_growth()]
    return Result(row["live"], row, np.array(table, dtype=float), notes, half_applied + swarm.failures)


def compare_losses(faults: Result, calm: Result) -> list[str]:
    """Compare the losses at equal tokens and at equal sequential steps, since more peers take fewer steps each."""
    lines = []
    for column, unit in enumerate(("total tokens", "sequential steps")):
        amount = min(faults.losses[-1, column], calm.losses[-1, column])
        ours, theirs = (np.interp(amount, each.losses[:, column], each.losses[:, 2]) for each in (faults, calm))
        change = ours / theirs - 1
        lines.append(f"loss after {amount:,.0f} {unit}: {ours:.3f}, without faults {theirs:.3f} ({change:+.1%})")
    return lines


def run_config() -> Manifest:
    """Return the preset with short timed rounds and a constant learning rate."""
    run = Manifest.preset(MODEL)
    return replace(
        run,
        rounds=100_000,
        inner_steps=None,
        round_seconds=ROUND_S,
        inner=replace(run.inner, lr=LR),
        schedule=replace(run.schedule, kind="constant"),
    ).check()


# ------------------------------------------------------------------ peers that fail


@dataclass
class Member:
    """A home on a small disk, and the history of its daemons.

    Attributes:
        active: Whether a daemon should be running and making progress.
        progress_s: Unix time of the last round or start.
        frozen_s: Time spent suspended since then.
        outages: Intervals of Unix time without a daemon.
        freezes: Intervals of Unix time in which the daemon was suspended.
    """

    peer: EmulatedPeer
    progress_s: float
    active: bool = True
    training: bool = False
    counted: int = 0
    peer_id: str = ""
    frozen_s: float = 0.0
    round_s: float = ROUND_S
    live_s: float = 0.0
    rounds: int = 0
    steps: int = 0
    sampled_steps: int = 0
    tokens: int = 0
    outages: list[tuple[float, float]] = field(default_factory=list)
    freezes: list[tuple[float, float]] = field(default_factory=list)
    outcomes: dict[str, tuple[str, str, float]] = field(default_factory=dict)  # exchange → outcome, partner, Unix time
    usage: dict[int, list[tuple[float, int, int]]] = field(default_factory=dict)  # pid → MB, files, threads

    @property
    def name(self) -> str:
        """The name of its home."""
        return self.peer.home.path.name

    def was_killed_near(self, time_s: float, margin_s: float) -> bool:
        """Return whether an outage lies within `margin_s` seconds of the given Unix time.

        A suspended daemon cannot complete an exchange, so only the time in which it was running counts.
        """

        def running_s(until_s: float) -> float:
            frozen_s = sum(max(0.0, min(end_s, until_s) - max(start_s, time_s)) for start_s, end_s in self.freezes)
            return until_s - time_s - frozen_s

        return any(running_s(start_s) <= margin_s and time_s <= end_s + margin_s for start_s, end_s in self.outages)

    def count_new_events(self) -> None:
        """Add the daemon's new events to the totals."""
        for event in self.peer.events[self.counted :]:
            self._count(event)
        self.counted = len(self.peer.events)

    def _count(self, event: EventRecord) -> None:
        now_s = unix_s(event)
        if event["event"] in ("start", "round"):
            if event["event"] == "round":
                self.live_s += now_s - self.progress_s - self.frozen_s
                self.rounds += 1
                self.round_s = event["seconds"]
                self.steps += event["steps"]
                self.tokens += event["tokens"]
            else:
                self.peer_id = event["peer_id"]
            self.training, self.progress_s, self.frozen_s = True, now_s, 0.0
        elif event["event"] == "exchange":
            self.outcomes[event["exchange_id"]] = (APPLIED, event["partner"], now_s)
        elif event["event"] == "skip" and event["outcome"] == "failed" and event["exchange_id"]:
            self.outcomes.setdefault(event["exchange_id"], (event["reason"], event["partner"], now_s))


class FaultySwarm(EmulatedSwarm):
    """Daemons with small disks that can be killed, suspended, partitioned and replaced."""

    def __init__(self, run: Manifest, folder: Path, count: int) -> None:
        super().__init__(run, folder, [LINE] * count)
        self.members: list[Member] = []
        self.faults: Counter[str] = Counter()
        self.failures: list[str] = []
        self._run, self._count, self._partitions = run, count, 0

    def __enter__(self) -> FaultySwarm:
        super().__enter__()
        try:
            mount_privately()
            self._bootstrap = self.start_bootstrap()
            for host in range(1, self._count + 1):
                self._add_member(host)
                self._wait_for_members(starting=STARTING_AT_ONCE - 1)
            self._wait_for_members(starting=0)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        super().__exit__()
        for member in self.members:
            subprocess.run(["umount", "--lazy", str(member.peer.home.path)], check=False, capture_output=True)

    def update(self) -> None:
        """Read new events, and record daemons that have failed or hung."""
        exited = [member for member in self.members if member.peer.child.process.poll() is not None]
        self.read_events()
        for member in self.members:
            member.count_new_events()
            limit_s = self.slowdown() * (HANG_S if member.training else 2 * HANG_S)
            silent_s = time.time() - member.progress_s - member.frozen_s
            if member.active and (member in exited or silent_s > limit_s):
                how = "exited" if member in exited else f"has made no progress for {silent_s:.0f} s"
                self.failures.append(f"{member.name} {how}{member.peer.child.log_tail()}")
                member.active = False
                member.outages.append((time.time(), math.inf))

    def slowdown(self) -> float:
        """Return the ratio of actual to planned round duration, which scales timeouts on a busy machine."""
        return max(1.0, float(np.median([member.round_s for member in self.members])) / ROUND_S)

    # ------------------------------------------------------------------ faults

    def inject(self, fault: Fault) -> Action | None:
        """Inject a fault and return the function that repairs it; None if it does not apply."""
        targets = [member for member in self.members if member.active and member.training]
        if not targets:
            return None
        faults: dict[str, Callable[[Member], Action | None]] = {
            "kill": self._kill,
            "freeze": self._freeze,
            "reset": self._reset_connections,
            "partition": self._partition,
            "bootstrap": self._kill_bootstrap,
            "disk": self._fill_disk,
            "newcomer": self._replace,
        }
        repair = faults[fault.kind](targets[int(fault.whom * len(targets))])
        if repair:
            self.faults[fault.kind] += 1
            log(f"{fault.kind} for {fault.lasts_s:.0f} s")
        return repair

    def _kill(self, member: Member) -> Action:
        killed_s, member.active = time.time(), False
        member.peer.child.process.kill()
        member.peer.child.process.wait()

        def restart() -> None:
            self.restart_peer(member.peer)
            member.outages.append((killed_s, time.time()))
            member.active, member.training, member.progress_s, member.frozen_s = True, False, time.time(), 0.0

        return restart

    def _freeze(self, member: Member) -> Action:
        frozen_s, member.active, pid = time.time(), False, member.peer.child.process.pid
        processes = [psutil.Process(pid), *psutil.Process(pid).children(recursive=True)]

        def send(number: int) -> None:
            for process in processes:
                with suppress(psutil.NoSuchProcess):
                    process.send_signal(number)

        send(signal.SIGSTOP)

        def resume() -> None:
            send(signal.SIGCONT)
            member.frozen_s += time.time() - frozen_s
            member.freezes.append((frozen_s, time.time()))
            member.active = True

        return resume

    def _reset_connections(self, member: Member) -> Action:
        command = ("ss", "--kill", "--tcp", "state", "established")
        self.network.popen(member.peer.host, command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL).wait()
        return nothing

    def _partition(self, member: Member) -> Action:
        """Partition the hosts into two halves, replacing any earlier partition."""
        self._partitions += 1
        number, count = self._partitions, self._count
        self.network.partition([1 + (member.peer.host + offset) % count for offset in range(count // 2)])
        return lambda: self.network.partition() if number == self._partitions else None

    def _kill_bootstrap(self, _: Member) -> Action | None:
        if self._bootstrap.poll() is not None:
            return None
        self._bootstrap.kill()
        self._bootstrap.wait()

        def restart() -> None:
            self._bootstrap = self.start_bootstrap()

        return restart

    def _fill_disk(self, member: Member) -> Action:
        path = member.peer.home.path / "filler"
        with path.open("wb", buffering=0) as file, contextlib.suppress(OSError):
            while True:
                file.write(bytes(1 << 16))
        return lambda: path.unlink(missing_ok=True)

    def _replace(self, member: Member) -> Action:
        """Replace a peer with a new one on the same host."""
        member.active = False
        member.outages.append((time.time(), math.inf))
        member.peer.child.process.terminate()
        try:
            status = member.peer.child.process.wait(SHUTDOWN_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            member.peer.child.process.kill()
            status = None
        if status != 0:
            self.failures.append(f"{member.name} did not shut down: {status}{member.peer.child.log_tail()}")
        self._add_member(member.peer.host)
        return nothing

    def _add_member(self, host: int) -> None:
        home = Home(self.folder / f"peer-{host}-{len(self.members)}")
        home.create()
        options = f"size={DISK_BYTES},mode=700"
        subprocess.run(["mount", "-t", "tmpfs", "-o", options, "peer", str(home.path)], check=True, capture_output=True)
        self.members.append(Member(self.start_peer(host, name=home.path.name), time.time()))

    def _wait_for_members(self, starting: int) -> None:
        """Wait until at most `starting` daemons are still starting."""

        def started() -> bool:
            self.update()
            return sum(not member.training for member in self.members) <= starting

        self.wait(started, STARTUP_TIMEOUT_S)

    # ------------------------------------------------------------------ results

    def totals(self) -> tuple[int, int, float]:
        """Return the rounds, the steps, and the seconds of training of all daemons."""
        members = self.members
        return sum(m.rounds for m in members), sum(m.steps for m in members), sum(m.live_s for m in members)

    def steps_since_sample(self) -> int:
        """Return the maximum number of steps taken by any daemon since the last call."""
        steps = max(member.steps - member.sampled_steps for member in self.members)
        for member in self.members:
            member.sampled_steps = member.steps
        return steps

    def mean_weights(self) -> Tensors:
        """Return the mean of the latest checkpoints, excluding peers far behind."""
        states = []
        for member in self.members:
            if member.active and member.training:
                with contextlib.suppress(PeerError):  # the first one is being written
                    if loaded := checkpoint.load(member.peer.home.path, self._run.run_id, ("weights",)):
                        states.append(loaded.state)
        spread, middle = WeightSpread(), median_low([state.round for state in states] or [0])
        for state in states:
            if abs(state.round - middle) <= self._run.exchange.max_lag:
                spread.add(state.weights)
        return spread.mean

    def compare_outcomes(self, end_s: float) -> tuple[int, Counter[str], list[str]]:
        """Return the number of applied exchanges, the reasons of failed ones, and those that only one side applied."""
        reasons, half_applied, margin_s = dict[str, str](), list[str](), self.slowdown() * KILL_MARGIN_S
        members = {member.peer_id: member for member in self.members}
        for member in self.members:
            for exchange, (outcome, partner_id, time_s) in member.outcomes.items():
                if reasons.get(exchange) != APPLIED:
                    reasons[exchange] = outcome
                partner = members.get(partner_id)
                if outcome != APPLIED or partner is None or time_s > end_s - margin_s:
                    continue
                other = partner.outcomes.get(exchange, ("missing",))[0]
                if other not in (APPLIED, *CHOICES) and not partner.was_killed_near(time_s, margin_s):
                    half_applied.append(
                        f"{member.name} applied an exchange with {partner.name} at {time_s}, which logs: {other}; "
                        f"it was down during {partner.outages}, and suspended during {partner.freezes}"
                    )
        counts = Counter(reasons.values())
        return counts.pop(APPLIED, 0), counts, half_applied

    def sample_usage(self) -> None:
        """Record the daemons' private memory, open files and threads."""
        for member in self.members:
            if member.active and member.training:
                process = psutil.Process(member.peer.child.process.pid)
                memory = process.memory_info()
                usage = ((memory.rss - memory.shared) / 1e6, process.num_fds(), process.num_threads())
                member.usage.setdefault(process.pid, []).append(usage)

    def describe_growth(self) -> str:
        """Describe the initial and final resource usage of long-lived daemons."""
        lives = [usage for member in self.members for usage in member.usage.values() if len(usage) >= LONG_SAMPLES]
        if not lives:
            return "no daemon ran long enough to measure memory growth"
        first, last = (np.median([usage[at] for usage in lives], axis=0) for at in (SETTLED_SAMPLES, -1))
        changes = zip(("MB", "files", "threads"), first, last, strict=True)
        return f"{len(lives)} daemons used " + ", ".join(f"{a:.0f} → {b:.0f} {unit}" for unit, a, b in changes)


def nothing() -> None:
    """Do nothing; used for faults that need no repair."""


def mount_privately() -> None:
    """Hide later mounts from all processes but this one and its children."""
    library = ctypes.CDLL(None, use_errno=True)
    if library.unshare(CLONE_NEWNS):
        raise ConfigError("mounting small disks requires root, and --privileged in a container")
    subprocess.run(["mount", "--make-rprivate", "/"], check=True, capture_output=True)


if __name__ == "__main__":
    main()
