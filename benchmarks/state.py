#!/usr/bin/env python3
"""Measure the time and the memory that it takes to move the whole state of a large model.

Real peers whose steps do no computation. README.md in this folder explains the table.
"""

import gc
import json
import os
import shutil
import sys
import time
from argparse import ArgumentParser, Namespace
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from statistics import median
from threading import Event, Thread
from typing import Any
from unittest.mock import patch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

import psutil
import torch
from torch import nn

import peer
from benchmarks.harness import (
    STARTUP_TIMEOUT_S,
    BenchmarkError,
    EmulatedPeer,
    EmulatedSwarm,
    Report,
    alternate,
    log,
    run_benchmark,
    run_in_process,
)
from peer.events import EventRecord
from peer.net.memory_network import MemoryHub, MemoryNetwork
from peer.progress.validation import Validation
from peer.replica.checkpoints import staging
from peer.run.definition import ExchangeConfig
from peer.statesync import blocks
from peer.system import memory
from peer.system.cpu import release_freed_memory
from peer.system.units import counted
from tests.wan import Line

MILLIONS = 720
"""The number of parameters of `gpt-720m`, in millions."""

STEPS_PER_ROUND = 4
RUN = peer.Run("state", rounds=10_000, inner_steps=STEPS_PER_ROUND)
SAMPLE_S = 0.05

JOIN_RUN = peer.Run("join", rounds=10_000, inner_steps=STEPS_PER_ROUND, exchange=ExchangeConfig(per_round=0))
LATENCY_MS = 10.0
"""One-way latency of each host's connection; a round trip takes four times as long."""

JOINS = {"1": (1, False), "3": (3, False), "killed": (3, True)}
"""The number of donors of each join, and whether the joiner is killed halfway and restarted."""

Row = dict[str, Any]

COLUMNS = {
    "operation": ("operation", ""),
    "stall s": ("stall_s", ".2f"),
    "vs torch.save": ("stall_ratio", ".2f"),
    "longest step s": ("longest_step_s", ".2f"),
    "total s": ("total_s", ".2f"),
    "speed-up": ("speedup", ".2f"),
    "bytes/parameter": ("bytes_per_parameter", ".2f"),
    "with headers": ("wire_bytes_per_parameter", ".2f"),
    "available GB": ("available_gb", ".1f"),
    "extra GB": ("extra_gb", ".2f"),
    "bound GB": ("bound_gb", ".2f"),
    "peak RSS GB": ("peak_rss_gb", ".2f"),
}


def main() -> None:
    """Run the benchmark."""
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--part", action="append", choices=PARTS, help="only this part; repeatable")
    parser.add_argument("--millions", type=int, default=MILLIONS, help=f"millions of parameters (default: {MILLIONS})")
    parser.add_argument("--repeats", type=int, default=3, help="measurements per checkpoint row (default: 3)")
    parser.add_argument(
        "--available-gb", type=float, default=12.0, help="memory that is left for saving a checkpoint (default: 12)"
    )
    parser.add_argument("--step-seconds", type=float, default=3.0, help="duration of a step (default: 3)")
    parser.add_argument("--join", action="append", choices=JOINS, help="only this number of donors; repeatable")
    parser.add_argument("--mbit", type=float, default=20.0, help="upload rate of each donor (default: 20)")
    run_benchmark(parser, measure)


def measure(options: Namespace, folder: Path) -> Report:
    """Return the rows of the selected parts."""
    rows = [row for part in options.part or PARTS for row in PARTS[part](options, folder / part)]
    columns = {heading: column for heading, column in COLUMNS.items() if any(column[0] in row for row in rows)}
    return Report(f"{options.millions} M parameters on the CPU", columns, rows)


# ------------------------------------------------------------------ a peer that does not compute


def build_model(millions: int) -> nn.Module:
    """Return a model with matrices of one million parameters."""
    values = torch.randn(1000, 1000)
    return nn.ParameterList(values + number for number in range(millions))


class IdleOptimizer(torch.optim.Optimizer):
    """Changes nothing, but has as much state as Muon in `gpt-720m`: one moment, and two for a tenth of the weights."""

    def __init__(self, model: nn.Module) -> None:
        super().__init__(model.parameters(), {"lr": 1e-3})

    def step(self, closure: Any = None) -> None:  # type: ignore[override]
        """Allocate the state in the first step, as PyTorch's optimizers do."""
        if self.state:
            return
        for number, weight in enumerate(self.param_groups[0]["params"]):
            self.state[weight]["exp_avg"] = weight.detach().clone()
            if number % 10 == 0:
                self.state[weight]["exp_avg_sq"] = weight.detach().clone()


def open_swarm(home: Path, events: list[EventRecord]) -> peer.Swarm:
    """Return a swarm without other peers that appends its events to a list."""
    return peer.Swarm(RUN, home, organize=False, network=MemoryNetwork(MemoryHub(), "peer"), on_event=events.append)


def private_bytes(process: psutil.Process) -> int:
    """Return the resident memory of a process without mapped files, which the system can evict. Linux only."""
    info = process.memory_info()
    return int(info.rss - info.shared)


@contextmanager
def measured(operation: str, pid: int | None = None) -> Iterator[Row]:
    """Yield a row that receives the duration of the block, and the peak memory of this or another process."""
    row: Row = {"operation": operation}
    process = psutil.Process(pid)
    samples = [(private_bytes(process), process.memory_info().rss)]
    done = Event()

    def sample() -> None:
        while not done.wait(SAMPLE_S):
            samples.append((private_bytes(process), process.memory_info().rss))

    sampler = Thread(target=sample, daemon=True)
    sampler.start()
    began_s = time.perf_counter()
    try:
        yield row
    finally:
        done.set()
    row["total_s"] = time.perf_counter() - began_s
    sampler.join()
    # The memory of another process is compared with its beginning, because it is not known when it has been freed.
    baseline_bytes = private_bytes(process) if pid is None else samples[0][0]
    row["extra_gb"] = max(0, max(private for private, _ in samples) - baseline_bytes) / 1e9
    row["peak_rss_gb"] = max(rss for _, rss in samples) / 1e9


# ------------------------------------------------------------------ checkpoints


def measure_checkpoints(options: Namespace, folder: Path) -> list[Row]:
    """Return the rows for `torch.save`, a periodic and a final checkpoint, and resuming in a new process."""
    folder.mkdir(parents=True)
    rows = run_in_process(compare_saving, options, folder)
    return [*rows, run_in_process(resume, options.millions, folder / "home")]


def compare_saving(options: Namespace, folder: Path) -> list[Row]:
    """Save the same state alternately with `torch.save` and as a peer, and return the medians."""
    torch.set_num_threads(1)
    model = build_model(options.millions)
    pairs = alternate(
        lambda: [save_with_torch(model, folder / "state.pt", options)],
        lambda: save_as_peer(model, folder / "home", options),
        options.repeats,
    )
    trials: list[list[Row]] = []
    for (baseline,), rows in pairs:
        trials.append([row | {"stall_ratio": row["stall_s"] / baseline["stall_s"]} for row in (baseline, *rows)])
    return [medians_of(same) for same in zip(*trials, strict=True)]


def medians_of(trials: Sequence[Row]) -> Row:
    """Combine the trials of one operation. The JSON output also lists each trial."""
    medians = {key: median(row[key] for row in trials) for key in trials[0] if key != "operation"}
    return {"operation": trials[0]["operation"], **medians, "trials": trials}


@contextmanager
def occupied_memory(available_gb: float) -> Iterator[None]:
    """Occupy all but `available_gb` of the available memory, so that neither a buffer nor the page cache can use it."""
    ballast = staging.Blocks()
    ballast.preallocate(memory.available_bytes() - int(available_gb * 1e9))
    yield


def save_with_torch(model: nn.Module, path: Path, options: Namespace) -> Row:
    """Measure `torch.save` and fsync for the weights, the inner optimizer's state and an anchor."""
    log("torch.save")
    gc.collect()
    release_freed_memory()
    anchor = [weight.detach().clone() for weight in model.parameters()]
    inner = IdleOptimizer(model)
    inner.step()
    with occupied_memory(options.available_gb), measured("torch.save and fsync") as row, path.open("wb") as file:
        torch.save({"weights": model.state_dict(), "inner": inner.state_dict(), "anchor": anchor}, file)
        file.flush()
        os.fsync(file.fileno())
    path.unlink()
    return row | {"stall_s": row["total_s"]}


def save_as_peer(model: nn.Module, home: Path, options: Namespace) -> list[Row]:
    """Train until the first periodic checkpoint is on disk, then leave, and return a row for each checkpoint."""
    log("checkpoints")
    shutil.rmtree(home, ignore_errors=True)
    gc.collect()
    release_freed_memory()
    events: list[EventRecord] = []
    inner = IdleOptimizer(model)
    with open_swarm(home, events) as swarm, ExitStack() as stack:
        optimizer = peer.Optimizer(swarm, model, inner)
        inner.step()
        stack.enter_context(occupied_memory(options.available_gb))
        available_bytes = memory.available_bytes()
        steps_s = []
        with torch.autograd.profiler.profile() as profiler, measured("periodic checkpoint") as periodic:
            while not (saved := [event for event in events if event["event"] == "checkpoint"]):
                if alarms := [event["detail"] for event in events if event["event"] == "alarm"]:
                    raise BenchmarkError(alarms[0])
                time.sleep(options.step_seconds)
                began_s = time.perf_counter()
                optimizer.step()
                steps_s.append(time.perf_counter() - began_s)
        with measured("final checkpoint") as final:
            swarm.stop()
            while not optimizer.finished:
                optimizer.poll()
                time.sleep(SAMPLE_S)
    staging_us = [each.cpu_time_total for each in profiler.function_events if each.name == "peer::stage_checkpoint"]
    periodic["stall_s"] = max(staging_us) / 1e6
    periodic["longest_step_s"] = max(steps_s)
    periodic["total_s"] = saved[0]["seconds"]
    periodic["available_gb"] = available_bytes / 1e9
    periodic["bound_gb"] = staging.host_bytes(saved[0]["size_bytes"], available_bytes) / 1e9
    return [periodic, final | {"stall_s": final["total_s"]}]


def resume(millions: int, home: Path) -> Row:
    """Measure how a new optimizer loads the latest checkpoint."""
    log("resuming")
    torch.set_num_threads(1)
    model = build_model(millions)
    inner = torch.optim.SGD(model.parameters())
    with open_swarm(home, []) as swarm:
        with measured("resume") as row:
            peer.Optimizer(swarm, model, inner)
        # Skip the final checkpoint, which has already been measured.
        assert swarm.node.components is not None
        swarm.node.components.replica.weights_status = "initial"
    return row


# ------------------------------------------------------------------ joining


def measure_joins(options: Namespace, folder: Path) -> list[Row]:
    """Return a row for each join, and one for the donor that takes part in all of them."""
    joins = {name: JOINS[name] for name in JOINS if name in (options.join or JOINS)}
    count = max(donors for donors, _ in joins.values())
    lines = [*[Line(up_mbit=options.mbit, latency_ms=LATENCY_MS)] * count, Line(latency_ms=LATENCY_MS)]
    rows = []
    with EmulatedSwarm(JOIN_RUN, folder, lines, mtu=9000 if options.mbit >= 100 else 1500) as swarm:
        swarm.start_bootstrap()
        donors = [start(swarm, "run_donor", host, options.millions, f"donor-{host}") for host in range(1, count + 1)]
        swarm.wait(lambda: all(donor.events_of("start") for donor in donors), STARTUP_TIMEOUT_S)
        with measured("donor", donors[0].child.process.pid) as served:
            for name, (used, is_killed) in joins.items():
                log(f"joining: {name}")
                for donor in donors[:used]:
                    (donor.home.path / "ready").touch()
                    swarm.wait(partial(has_reported, donor, "ready"), STARTUP_TIMEOUT_S)
                rows.append(join(swarm, count + 1, f"joiner-{name}", options, is_killed))
        served["stall_s"] = max((event["seconds"] for event in donors[0].events_of("waited")), default=0.0)
    model_bytes = 4 * options.millions * 10**6
    for row in rows:
        row["bound_gb"] = (blocks.TRANSFER_BYTES + 2 * model_bytes) / 1e9
        if "1" in joins and "total_s" in row:
            row["speedup"] = rows[0]["total_s"] / row["total_s"]
    del served["total_s"]
    return [*rows, served | {"bound_gb": blocks.TRANSFER_BYTES / 1e9}]


def join(swarm: EmulatedSwarm, host: int, name: str, options: Namespace, is_killed: bool) -> Row:
    """Run a joiner until it has adopted a state, and return its row."""
    parameters = options.millions * 10**6
    before_bytes = swarm.network.traffic(host).received_bytes

    def received_bytes() -> int:
        return swarm.network.traffic(host).received_bytes - before_bytes

    timeout_s = STARTUP_TIMEOUT_S + 32 * options.millions / options.mbit
    joiner = start(swarm, "run_joiner", host, options.millions, name)
    if is_killed:
        swarm.wait(lambda: received_bytes() > parameters, timeout_s)
        swarm.peers.remove(joiner)
        joiner.child.process.kill()
        joiner.child.process.wait()
        joiner = start(swarm, "run_joiner", host, options.millions, name)
    swarm.wait(partial(has_reported, joiner, "joined"), timeout_s)
    if [event["replaced"] for event in joiner.events_of("state-decision")] != [True]:
        raise BenchmarkError(f"the joiner did not adopt its first download{joiner.child.log_tail()}")
    (download,) = joiner.events_of("state-sync")
    (row,) = joiner.events_of("joined")
    operation = f"join from {counted(download['donors'], 'donor')}"
    return {
        "operation": f"{operation}, after kill -9" if is_killed else operation,
        **({} if is_killed else {"total_s": download["seconds"]}),
        "bytes_per_parameter": download["size_bytes"] / parameters,
        "wire_bytes_per_parameter": received_bytes() / parameters,
        "extra_gb": row["extra_gb"],
        "peak_rss_gb": row["peak_rss_gb"],
    }


def start(swarm: EmulatedSwarm, function: str, host: int, millions: int, name: str) -> EmulatedPeer:
    """Start `run_donor` or `run_joiner` on a host."""
    settings = {"announce": swarm.network.address(host), "bootstrap": [swarm.bootstrap_address], "lan": False}
    code = f"from benchmarks.state import {function} as run; run({millions}, {str(swarm.folder / name)!r}, {settings})"
    return swarm.start_peer(host, (sys.executable, "-c", code), name)


def has_reported(process: EmulatedPeer, kind: str) -> bool:
    """Return whether a peer has printed an event of this kind."""
    return bool(process.events_of(kind))


def report(record: EventRecord) -> None:
    """Print an event."""
    sys.stdout.write(json.dumps({"time": datetime.now(UTC).isoformat(), **record}) + "\n")
    sys.stdout.flush()


def initial_matrix() -> torch.Tensor:
    """Return the value of every matrix before training. Training adds 1."""
    return torch.randn(1000, 1000, generator=torch.Generator().manual_seed(0))


def run_donor(millions: int, home: str, settings: dict[str, Any]) -> None:
    """Serve a trained model once HOME/ready exists, and report how long training waits for the weights lock.

    All matrices and their anchors share one tensor, so the state takes no CPU memory, as if it were on a GPU.
    """
    values = initial_matrix()
    model = nn.ParameterList(nn.Parameter(values) for _ in range(millions))

    def share_anchor(weights: dict[str, torch.Tensor], *_: object) -> dict[str, torch.Tensor]:
        return {name: each.detach() for name, each in weights.items()}

    with ExitStack() as stack:
        stack.enter_context(patch("peer.replica.replica._create_anchor", share_anchor))
        # Donors that are not ready must not join.
        stack.enter_context(patch("peer.statesync.sync.StateSync.poll", return_value=False))
        swarm = stack.enter_context(peer.Swarm(JOIN_RUN, home, organize=False, on_event=report, **settings))
        peer.Optimizer(swarm, model, torch.optim.SGD(model.parameters()))
        assert swarm.node.components is not None
        replica = swarm.node.components.replica
        while not Path(home, "ready").exists():
            time.sleep(SAMPLE_S)
        values += 1
        replica.state.round = 1
        replica.state.validation = Validation(1.0, 1, "benchmark")
        replica.weights_status = "trained"
        report({"event": "ready"})
        longest_s = 0.0
        while True:
            time.sleep(SAMPLE_S)
            began_s = time.perf_counter()
            with replica.lock.for_update():
                waited_s = time.perf_counter() - began_s
            if waited_s > longest_s:
                longest_s = waited_s
                report({"event": "waited", "seconds": waited_s})


def run_joiner(millions: int, home: str, settings: dict[str, Any]) -> None:
    """Download, measure and adopt a state, report the memory, and exit without a checkpoint."""
    values = initial_matrix()
    model = nn.ParameterList(values.clone() for _ in range(millions))

    def loss() -> float:
        """Return 1 for the trained weights and 2 for the initial ones, judging by a sample of each matrix."""
        errors = [(weight[::100] - values[::100] - 1).square().mean() for weight in model.parameters()]
        return 1 + float(torch.stack(errors).mean())

    with (
        patch("peer.replica.checkpoints.checkpointer.Checkpointer.save_in_background"),
        peer.Swarm(JOIN_RUN, home, organize=False, on_event=report, **settings) as swarm,
    ):
        with measured("join") as row:
            optimizer = peer.Optimizer(swarm, model, torch.optim.SGD(model.parameters()), eval_fn=loss)
        optimizer._swarm.node._parts.replica.weights_status = "initial"  # Skip the final checkpoint.
    report({"event": "joined", **row})


PARTS: dict[str, Callable[[Namespace, Path], list[Row]]] = {"checkpoint": measure_checkpoints, "join": measure_joins}
"""The parts of the benchmark. Each receives the options and a folder of its own, and returns rows of `COLUMNS`."""

if __name__ == "__main__":
    main()
