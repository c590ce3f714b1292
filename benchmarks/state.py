#!/usr/bin/env python3
"""Measure the time and the memory that it takes to move the whole state of a large model.

A real `peer.Optimizer` whose steps do no computation. README.md in this folder explains the table.
"""

from __future__ import annotations

import gc
import os
import shutil
import sys
import time
from argparse import ArgumentParser, Namespace
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from threading import Event, Thread
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

import psutil
import torch
from torch import nn

import peer
from benchmarks.harness import BenchmarkError, Report, alternate, log, run_benchmark, run_in_process
from peer.monitoring.events import Record
from peer.storage import staging
from peer.system import memory
from peer.system.cpu import release_freed_memory
from tests.support.memory_network import MemoryHub, MemoryNetwork

MILLIONS = 720
"""The number of parameters of `gpt-720m`, in millions."""

STEPS_PER_ROUND = 4
RUN = peer.Run("state", rounds=10_000, inner_steps=STEPS_PER_ROUND)
SAMPLE_S = 0.05

Row = dict[str, Any]

COLUMNS = {
    "operation": ("operation", ""),
    "stall s": ("stall_s", ".2f"),
    "vs torch.save": ("stall_ratio", ".2f"),
    "longest step s": ("longest_step_s", ".2f"),
    "total s": ("total_s", ".2f"),
    "extra GB": ("extra_gb", ".2f"),
    "bound GB": ("bound_gb", ".2f"),
    "peak RSS GB": ("peak_rss_gb", ".2f"),
}


def main() -> None:
    """Run the benchmark."""
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--part", action="append", choices=PARTS, help="only this part; repeatable")
    parser.add_argument("--millions", type=int, default=MILLIONS, help=f"millions of parameters (default: {MILLIONS})")
    parser.add_argument("--repeats", type=int, default=3, help="measurements per row (default: 3)")
    parser.add_argument("--step-seconds", type=float, default=3.0, help="duration of a step (default: 3)")
    run_benchmark(parser, measure)


def measure(options: Namespace, folder: Path) -> Report:
    """Return the rows of the selected parts."""
    rows = [row for part in options.part or PARTS for row in PARTS[part](options, folder / part)]
    return Report(f"{options.millions} M parameters on the CPU; medians of {options.repeats}", COLUMNS, rows)


# ------------------------------------------------------------------ a peer that does not compute


def build_model(millions: int) -> nn.Module:
    """Return a model with matrices of one million parameters."""
    values = torch.randn(1000, 1000)
    return nn.ParameterList(values + number for number in range(millions))


class IdleOptimizer(torch.optim.Optimizer):
    """Changes nothing, but has as much state as Muon in `gpt-720m`: one moment, and two for a tenth of the weights."""

    def __init__(self, model: nn.Module) -> None:
        super().__init__(model.parameters(), {"lr": 1e-3})
        for number, weight in enumerate(model.parameters()):
            self.state[weight]["exp_avg"] = weight.detach().clone()
            if number % 10 == 0:
                self.state[weight]["exp_avg_sq"] = weight.detach().clone()

    def step(self, closure: Any = None) -> None:  # type: ignore[override]
        """Do nothing."""


def open_swarm(home: Path, events: list[Record]) -> peer.Swarm:
    """Return a swarm without other peers that appends its events to a list."""
    return peer.Swarm(RUN, home, organize=False, network=MemoryNetwork(MemoryHub(), "peer"), on_event=events.append)


def private_bytes() -> int:
    """Return the resident memory of this process without mapped files, which the system can evict. Linux only."""
    info = psutil.Process().memory_info()
    return int(info.rss - info.shared)


@contextmanager
def measured(operation: str) -> Iterator[Row]:
    """Yield a row that receives the duration and the peak memory of the block."""
    row: Row = {"operation": operation}
    process = psutil.Process()
    samples = [(private_bytes(), process.memory_info().rss)]
    done = Event()

    def sample() -> None:
        while not done.wait(SAMPLE_S):
            samples.append((private_bytes(), process.memory_info().rss))

    sampler = Thread(target=sample, daemon=True)
    sampler.start()
    began_s = time.perf_counter()
    try:
        yield row
    finally:
        done.set()
    row["total_s"] = time.perf_counter() - began_s
    sampler.join()
    row["extra_gb"] = max(0, max(private for private, _ in samples) - private_bytes()) / 1e9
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
    inner = IdleOptimizer(model)
    pairs = alternate(
        lambda: [save_with_torch(model, inner, folder / "state.pt")],
        lambda: save_as_peer(model, inner, folder / "home", options.step_seconds),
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


def save_with_torch(model: nn.Module, inner: torch.optim.Optimizer, path: Path) -> Row:
    """Measure `torch.save` and fsync for the weights, the inner optimizer's state and an anchor."""
    log("torch.save")
    gc.collect()
    anchor = [weight.detach().clone() for weight in model.parameters()]
    with measured("torch.save and fsync") as row, path.open("wb") as file:
        torch.save({"weights": model.state_dict(), "inner": inner.state_dict(), "anchor": anchor}, file)
        file.flush()
        os.fsync(file.fileno())
    path.unlink()
    return row | {"stall_s": row["total_s"]}


def save_as_peer(model: nn.Module, inner: torch.optim.Optimizer, home: Path, step_s: float) -> list[Row]:
    """Train until the first periodic checkpoint is on disk, then leave, and return a row for each checkpoint."""
    log("checkpoints")
    shutil.rmtree(home, ignore_errors=True)
    gc.collect()
    release_freed_memory()
    events: list[Record] = []
    with open_swarm(home, events) as swarm:
        optimizer = peer.Optimizer(swarm, model, inner)
        available_bytes = memory.available_bytes()
        steps_s = []
        with torch.autograd.profiler.profile() as profiler, measured("periodic checkpoint") as periodic:
            while not (saved := [event for event in events if event["event"] == "checkpoint"]):
                if alarms := [event["detail"] for event in events if event["event"] == "alarm"]:
                    raise BenchmarkError(alarms[0])
                time.sleep(step_s)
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


PARTS: dict[str, Callable[[Namespace, Path], list[Row]]] = {"checkpoint": measure_checkpoints}
"""The parts of the benchmark. Each receives the options and a folder of its own, and returns rows of `COLUMNS`."""

if __name__ == "__main__":
    main()
