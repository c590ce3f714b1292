#!/usr/bin/env python3
"""Race peerloom against torchft's DiLoCo, hivemind and PyTorch's DDP, with nanoGPT's model on emulated networks.

Every method trains for the same time, and is judged by the validation loss of the model that it then delivers.
Computation is padded to a fixed time per step, as if each peer had its own GPU. The time for which a method blocks is
added to that. See README.md in this folder.
"""

import gc
import hashlib
import json
import math
import multiprocessing
import os
import shutil
import signal
import sys
import time
from argparse import ArgumentParser, Namespace
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import asdict, dataclass, replace
from functools import partial
from multiprocessing.connection import Connection, wait
from pathlib import Path
from statistics import fmean
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

import safetensors.torch
import torch

from benchmarks.contestants import BATCH, CONTESTANTS, Contestant, Job
from benchmarks.harness import BenchmarkError, Report, ResourceMeter, log, run_benchmark
from examples import nanogpt
from peer.system.cpu import keep_freed_memory
from tests.wan import Line, Lines, Wan
from tests.wan.host import DEVICE
from tests.wan.network_namespace import NetworkNamespace

Row = dict[str, Any]

ALONE = "alone"
SLOW_HOST, SLOWDOWN = 1, 4
RELIABLE_TIMEOUT_S = 30.0
"""Failure timeout on networks without a crash, where a short one could only do harm."""

REAL_PARAMETERS, REAL_STEP_S = 123.6e6, 3.0
"""The run that the race stands for: gpt-125m on GPUs that train on 11 thousand tokens per second."""

FINALISTS = 2
"""Number of methods on each network whose best setting is repeated with further seeds."""

SNAPSHOTS = 10
"""Number of equal parts of a run, after each of which the loss is measured."""


@dataclass(frozen=True)
class Network:
    """The connection of every peer in the real run. The race has the same bits per parameter and step, and the same
    round trips per step.

    Attributes:
        has_faults: Whether one peer is slow, and the last one is killed at half time.
    """

    upload_mbit: float
    download_mbit: float
    round_trip_ms: float
    mtu: int = 1500
    has_faults: bool = False


NETWORKS = {
    "fast": Network(10_000, 10_000, 1, mtu=65_535),
    "slow": Network(20, 100, 50),
    "faulty": Network(20, 100, 50, has_faults=True),
}


def diloco(lr: float, steps: int, fragments: int, delay: int, momentum: float) -> Row:
    """Return a setting of DiLoCo."""
    return {"lr": lr, "steps": steps, "fragments": fragments, "delay": delay, "outer_lr": 1.0, "momentum": momentum}


def hivemind(lr: float, bits: int, steps: int = 24, part_kb: int = 64) -> Row:
    """Return a setting of hivemind."""
    return {"lr": lr, "steps": steps, "bits": bits, "part_kb": part_kb}


def power_sgd(lr: float, batches: int, rank: int) -> Row:
    """Return a setting of DDP with PowerSGD."""
    return {"lr": lr, "batches": batches, "rank": rank}


CANDIDATES: dict[str, dict[str, list[Row]]] = {
    ALONE: {"none": [{"lr": lr} for lr in (0.002, 0.001, 0.004)]},
    "peerloom": {name: [{"lr": lr} for lr in (0.002, 0.003, 0.004)] for name in NETWORKS},
    "diloco": {
        "fast": [diloco(0.003, 8, 1, 0, 0.5), diloco(0.003, 8, 1, 0, 0.8), diloco(0.005, 4, 1, 0, 0.3)],
        "slow": [diloco(0.002, 32, 4, 7, 0.6), diloco(0.002, 32, 4, 7, 0.8), diloco(0.003, 32, 4, 7, 0.8)],
        "faulty": [diloco(0.003, 32, 2, 12, 0.8), diloco(0.003, 32, 2, 12, 0.6), diloco(0.002, 32, 2, 12, 0.9)],
    },
    "hivemind": {
        "fast": [hivemind(0.002, 16, 24, 512), hivemind(0.003, 16, 12, 512), hivemind(0.004, 16, 12, 512)],
        "slow": [hivemind(0.004, 8), hivemind(0.002, 8), hivemind(0.002, 16)],
        "faulty": [hivemind(0.002, 16), hivemind(0.003, 16), hivemind(0.0014, 16)],
    },
    "ddp": {
        "fast": [{"lr": lr, "batches": 1} for lr in (0.004, 0.006, 0.005)],
        "slow": [power_sgd(0.003, 1, 1), power_sgd(0.003, 2, 4), power_sgd(0.005, 2, 4)],
        "faulty": [power_sgd(0.003, 2, 4), power_sgd(0.006, 2, 4), power_sgd(0.005, 1, 4)],
    },
}
"""Method → network → settings. Later settings were chosen with the results of the earlier ones in view."""

COLUMNS = {
    "network": ("network", ""),
    "method": ("method", ""),
    "setting": ("description", ""),
    "seed": ("seed", "d"),
    "validation loss": ("loss", ".3f"),
    "batches": ("batches", ",.0f"),
    "blocked": ("blocked_share", ".0%"),
    "short of CPU": ("overrun_share", ".0%"),
    "cores used": ("cores", ".1f"),
    "s after the deadline": ("finish_s", ".0f"),
    "MB sent per peer": ("sent_mb", ".1f"),
    "sweeps": ("sweeps", ".0f"),
}


@dataclass(frozen=True)
class Entry:
    """All that determines the result of a run, apart from the code."""

    method: str
    network: str
    setting: Mapping[str, Any]
    peers: int
    seconds: float
    step_s: float
    upload_mbit: float | None
    round_trip_ms: float | None
    timeout_s: float
    seed: int = 0

    @property
    def name(self) -> str:
        """A name for the run's files."""
        digest = hashlib.sha256(json.dumps(asdict(self), sort_keys=True).encode()).hexdigest()
        return f"{self.network}-{self.method}-{digest[:8]}"


# ------------------------------------------------------------------ a peer's process


class Snapshots:
    """Saves a model after each of the `SNAPSHOTS` parts of a run. The last snapshot is the delivered model."""

    def __init__(self, model: torch.nn.Module, folder: Path) -> None:
        folder.mkdir(exist_ok=True)
        self._model, self._folder, self._count = model, folder, 0

    def take(self, position: float) -> None:
        """Save the snapshots that are due. `position` goes from 0 to 1 during the run."""
        while self._count < math.floor(SNAPSHOTS * position):
            self._count += 1
            safetensors.torch.save_model(self._model, str(self._folder / f"{self._count}.safetensors"))


def run_peer(referee: Connection, method: str, totals: Any) -> None:
    """Follow the referee's messages, and answer each when it is done. The last answer means that the model is saved."""
    namespace, job, rendezvous = referee.recv()
    # The hosts have no DNS, so a lookup of their names must fail at once.
    os.environ.update(GLOO_SOCKET_IFNAME=DEVICE, RES_OPTIONS="attempts:0")
    with NetworkNamespace(namespace).entered():
        contestant = CONTESTANTS[method](job, rendezvous)
        plain_step_s = warm_up()
        referee.send(contestant.rendezvous)
        referee.recv()
        contestant.connect()
        referee.send(None)
        snapshots = Snapshots(contestant.model, job.home)
        train(contestant, referee.recv(), plain_step_s, totals, snapshots)
        contestant.finish()
        if job.host == 0:
            snapshots.take(1.0)
            referee.send(None)
        signal.pause()


def warm_up() -> float:
    """Train a spare model briefly, and return the CPU time of a plain optimizer step."""
    model = nanogpt.GPT()
    optimizer = nanogpt.create_adamw(model, nanogpt.LR)
    nanogpt.compute_gradients(model, torch.Generator(), BATCH)
    optimizer.step()
    began_s = time.thread_time()
    optimizer.step()
    return time.thread_time() - began_s


def train(contestant: Contestant, start_s: float, plain_step_s: float, totals: Any, snapshots: Snapshots) -> None:
    """Take padded steps until the deadline. A step that is late for lack of CPU time shortens the following ones.

    `totals` holds the number of batches, the time blocked, and the delay that has not been made up.
    """
    job = contestant.job
    batches = contestant.batch / BATCH
    due_s = start_s
    while (position := (time.monotonic() - start_s) / job.seconds) < 1:
        snapshots.take(position)
        nanogpt.set_lr(contestant.inner, position)
        due_s += batches * job.step_s * job.slowdown
        blocked_s = contestant.compute_gradients(due_s)
        due_s += blocked_s
        totals[2] = max(0.0, time.monotonic() - due_s)
        time.sleep(max(0.0, due_s - time.monotonic()))
        began_s = time.monotonic()
        contestant.step()
        added_s = max(0.0, time.monotonic() - began_s - plain_step_s)
        due_s += added_s
        totals[0] += batches
        totals[1] += blocked_s + added_s


def run_alone(referee: Connection, entry: Entry, folder: Path) -> None:
    """Take as many steps as one machine would, without padding them, and save the model."""
    torch.manual_seed(entry.seed)
    model = nanogpt.GPT()
    optimizer = nanogpt.create_adamw(model, entry.setting["lr"])
    generator = torch.Generator().manual_seed(entry.seed)
    snapshots = Snapshots(model, folder / "peer-0")
    steps = round(entry.seconds / entry.step_s)
    for step in range(steps):
        nanogpt.set_lr(optimizer, step / steps)
        nanogpt.compute_gradients(model, generator, BATCH)
        optimizer.step()
        snapshots.take((step + 1) / steps)
    referee.send(steps)
    signal.pause()


# ------------------------------------------------------------------ the referee


class Worker:
    """A function that runs in a forked process group, and gets a connection to the referee as its first argument.

    Forking saves the time of the imports. It is safe because the referee neither starts threads nor trains.
    """

    def __init__(self, log_path: Path, function: Callable[..., None], *arguments: object) -> None:
        self.log_path = log_path
        self.connection, theirs = multiprocessing.Pipe()

        def main() -> None:
            os.setpgid(0, 0)
            self.connection.close()
            with log_path.open("w") as output:
                os.dup2(output.fileno(), 1)
                os.dup2(output.fileno(), 2)
            function(theirs, *arguments)

        self.process = multiprocessing.get_context("fork").Process(target=main)
        self.process.start()
        theirs.close()

    def kill(self) -> None:
        """Send SIGKILL to the process and its children, and remove the shared memory that they leave behind."""
        assert self.process.pid is not None
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.kill()
        self.process.join()
        for path in Path("/dev/shm").glob(f"torch_{self.process.pid}_*"):
            path.unlink(missing_ok=True)


def watch(workers: Sequence[Worker], until_s: float, speaker: Worker | None = None) -> Any:
    """Return the next message of `speaker`, or wait until `until_s` if there is none.

    Raises:
        BenchmarkError: If a worker exits, or the message is late.
    """
    while time.monotonic() < until_s:
        for worker in workers:
            if not worker.process.is_alive():
                last_line = worker.log_path.read_text(errors="replace").strip().rpartition("\n")[2]
                raise BenchmarkError(f"{worker.log_path.stem} has exited: {last_line[:200]}")
        if wait([speaker.connection] if speaker else [], 0.1) and speaker:
            with suppress(EOFError, ConnectionError):  # The next iteration reports the exit.
                return speaker.connection.recv()
    if speaker:
        raise BenchmarkError(f"{speaker.log_path.stem} has timed out")
    return None


def race_alone(entry: Entry, folder: Path, patience_s: float) -> Row:
    """Train on one machine."""
    worker = Worker(folder / "alone.log", run_alone, entry, folder)
    try:
        return {"batches": watch([worker], time.monotonic() + entry.seconds + patience_s, worker)}
    finally:
        worker.kill()


def connect_workers(workers: list[Worker], deadline_s: float) -> None:
    """Wait until the workers after the first have started too, and then until all have connected to each other."""
    for worker in workers[1:]:
        watch(workers, deadline_s, worker)
    for worker in workers:
        worker.connection.send(None)
    for worker in workers:
        watch(workers, deadline_s, worker)


def race(entry: Entry, folder: Path, patience_s: float) -> Row:
    """Train on the emulated network, and return the measurements other than the loss."""
    network = NETWORKS[entry.network]
    survivors = entry.peers - network.has_faults
    assert entry.upload_mbit is not None and entry.round_trip_ms is not None
    up_mbit = entry.upload_mbit * CONTESTANTS[entry.method].BANDWIDTH_FACTOR
    down_mbit = up_mbit * network.download_mbit / network.upload_mbit
    line = Line(up_mbit, down_mbit, latency_ms=entry.round_trip_ms / 4, queue_ms=300)
    totals = [multiprocessing.RawArray("d", 3) for _ in range(entry.peers)]
    began_s = time.monotonic()
    with ExitStack() as stack:
        # The workers come first, or they would inherit the pipe whose end tells the router to kill them.
        workers = []
        for host in range(entry.peers):
            workers.append(Worker(folder / f"peer-{host}.log", run_peer, entry.method, totals[host]))
            stack.callback(workers[-1].kill)
        wan = stack.enter_context(Wan(Lines((line,) * entry.peers, mtu=network.mtu)))

        def count_sent_bytes() -> int:
            return sum(wan.traffic(host).sent_bytes for host in range(survivors))

        rendezvous = ""
        for host, worker in enumerate(workers):
            job = Job(
                host=host,
                address=wan.address(host),
                peers=entry.peers,
                survivors=survivors,
                seconds=entry.seconds,
                step_s=entry.step_s,
                slowdown=SLOWDOWN if network.has_faults and host == SLOW_HOST else 1,
                timeout_s=entry.timeout_s,
                setting=entry.setting,
                seed=entry.seed,
                home=folder / f"peer-{host}",
            )
            worker.connection.send((wan.namespace(host), job, rendezvous))
            rendezvous = rendezvous or watch(workers, began_s + patience_s, worker)
        connect_workers(workers, began_s + patience_s)

        sent_bytes = count_sent_bytes()
        meter = ResourceMeter()
        start_s = time.monotonic()
        for worker in workers:
            worker.connection.send(start_s)
        watch(workers, start_s + entry.seconds / 2)
        cores = meter.read()[0] / (entry.seconds / 2)
        for worker in workers[survivors:]:
            worker.kill()
        watch(workers[:survivors], start_s + entry.seconds + patience_s, workers[0])
        return {
            "batches": sum(each[0] for each in totals),
            "blocked_share": sum(each[1] for each in totals[:survivors]) / survivors / entry.seconds,
            "overrun_share": sum(each[2] for each in totals[:survivors]) / survivors / entry.seconds,
            "finish_s": time.monotonic() - start_s - entry.seconds,
            "sent_mb": (count_sent_bytes() - sent_bytes) / survivors / 1e6,
            "startup_s": start_s - began_s,
            "cores": cores,
            "sweeps": CONTESTANTS[entry.method].count_sweeps(folder / "peer-0"),
        }


def run_entry(entry: Entry, folder: Path, patience_s: float) -> Row:
    """Return the row of a run, which has an "error" if the run has failed."""
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    row = asdict(entry) | {"description": ", ".join(f"{name} {value}" for name, value in entry.setting.items())}
    try:
        row |= (race_alone if entry.method == ALONE else race)(entry, folder, patience_s)
    except (BenchmarkError, ConnectionError) as error:
        return row | {"loss": None, "error": str(error)}
    return row | {"loss": measure_loss(folder, SNAPSHOTS)}


def measure_loss(folder: Path, snapshot: int) -> float | None:
    """Return the validation loss of one of the first peer's snapshots, or None if it has diverged."""
    model = nanogpt.GPT()
    safetensors.torch.load_model(model, folder / "peer-0" / f"{snapshot}.safetensors")
    loss = nanogpt.measure_validation_loss(model)
    return loss if math.isfinite(loss) else None


def list_entries(options: Namespace) -> list[Entry]:
    """Return the selected runs. Every method's first candidate comes before any second one."""
    parameters = sum(each.numel() for each in nanogpt.GPT().parameters())
    time_scale = options.step_seconds / REAL_STEP_S
    bandwidth_scale = parameters / REAL_PARAMETERS / time_scale
    entries = []
    for number in range(options.candidates):
        for name in ("none", *options.networks):
            network = NETWORKS.get(name)
            for method in (each for each in options.methods if number < len(CANDIDATES[each].get(name, ()))):
                entry = Entry(
                    method=method,
                    network=name,
                    setting=CANDIDATES[method][name][number],
                    peers=options.peers if network else 1,
                    seconds=options.steps * options.step_seconds,
                    step_s=options.step_seconds,
                    upload_mbit=network.upload_mbit * bandwidth_scale if network else None,
                    round_trip_ms=network.round_trip_ms * time_scale if network else None,
                    timeout_s=options.timeout if network and network.has_faults else RELIABLE_TIMEOUT_S,
                )
                entries.append(entry)
    return entries


def preload(methods: Sequence[str]) -> None:
    """Do once what every worker would otherwise do at its start."""
    for method in (each for each in methods if each != ALONE):
        try:
            CONTESTANTS[method].preload()
        except ImportError as error:
            raise BenchmarkError(f"{error}; to install it, see race.py in benchmarks/README.md") from error
    nanogpt.create_adamw(nanogpt.GPT(), nanogpt.LR)  # The first optimizer imports much of torch.
    gc.freeze()
    keep_freed_memory()  # Saves all methods a tenth of their CPU time.


def repeat_finalists(first_rows: Sequence[Row], repeat: Callable[[str], list[Row]]) -> list[Row]:
    """Return further runs of the methods with the lowest mean loss.

    Those runs can change the order, in which case the method that has moved up is repeated too.

    Args:
        first_rows: Each method's best run with the first seed. A run without a loss ranks last.
        repeat: Runs a method with the further seeds.
    """
    means = {row["method"]: row["loss"] or math.inf for row in first_rows}
    further: dict[str, list[Row]] = {}
    while waiting := [each for each in sorted(means, key=means.__getitem__)[:FINALISTS] if each not in further]:
        method = waiting[0]
        further[method] = repeat(method)
        means[method] = fmean([means[method], *(row["loss"] or math.inf for row in further[method])])
    return [row for rows in further.values() for row in rows]


def measure(options: Namespace, folder: Path) -> Report:
    """Return a row for each network, method, setting and seed. Rows that are saved in the folder are reused.

    The row of each method's best setting on a network also has its "curve": the loss of each snapshot.
    """
    if options.peers < 3 and "faulty" in options.networks:
        raise BenchmarkError("the faulty network needs three peers; pass --peers 3, or select other --networks")
    preload(options.methods)

    def get_row(entry: Entry, with_curve: bool = False) -> Row:
        path = folder.resolve() / f"{entry.name}.json"
        row: Row = json.loads(path.read_text()) if path.exists() else {}
        if not row or (options.retry and not with_curve and "error" in row):
            row = run_entry(entry, path.with_suffix(""), options.patience)
            log(f"{entry.name}: {json.dumps(row)}")
        if with_curve and row["loss"] and "curve" not in row:
            row["curve"] = [*(measure_loss(path.with_suffix(""), each) for each in range(1, SNAPSHOTS)), row["loss"]]
        path.write_text(json.dumps(row))
        return row

    def repeat(best: Mapping[str, Entry], method: str) -> list[Row]:
        return [get_row(replace(best[method], seed=seed)) for seed in range(1, options.seeds)]

    entries = list_entries(options)
    losses = {entry.name: get_row(entry)["loss"] or math.inf for entry in entries}
    rows = []
    for network in ("none", *options.networks):
        ranked = sorted((each for each in entries if each.network == network), key=lambda each: losses[each.name])
        best = {entry.method: next(each for each in ranked if each.method == entry.method) for entry in ranked}
        rows += [get_row(each, with_curve=each is best[each.method]) for each in ranked]
        rows += repeat_finalists([get_row(each) for each in best.values()], partial(repeat, best))
    rows.sort(key=lambda row: (["none", *NETWORKS].index(row["network"]), list(CANDIDATES).index(row["method"])))
    title = (
        f"nanoGPT's model; {options.peers} peers have time for {options.steps:,} steps of {options.step_seconds:g} s"
    )
    failures = [
        f"{row['method']} on the {row['network']} network, {row['description']}: {row['error']}"
        for row in rows
        if "error" in row
    ]
    return Report(title, COLUMNS, rows, failures=failures)


if __name__ == "__main__":
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    add = parser.add_argument
    add("--methods", nargs="+", choices=CANDIDATES, default=list(CANDIDATES), help="(default: all)")
    add("--networks", nargs="+", choices=NETWORKS, default=list(NETWORKS), help="(default: all)")
    add("--candidates", type=int, choices=(1, 2, 3), default=3, help="settings per method and network (default: 3)")
    add("--seeds", type=int, default=3, help="seeds of the two best methods on each network (default: %(default)s)")
    add("--peers", type=int, default=4, help="(default: %(default)s)")
    add("--steps", type=int, default=2100, help="steps of a peer that never waits (default: %(default)s)")
    add("--step-seconds", type=float, default=0.12, help="duration of a padded step (default: %(default)s)")
    add("--timeout", type=float, default=5.0, help="rivals' failure timeout on the faulty network (default: 5 s)")
    add("--patience", type=float, default=150.0, help="time limit for starting, and for finishing (default: 150 s)")
    add("--retry", action="store_true", help="repeat the runs in --keep that have failed")
    run_benchmark(parser, measure)
