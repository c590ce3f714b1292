#!/usr/bin/env python3
"""Measure what real peers are worth on nanoGPT's recipe, relative to one machine and to data-parallel training.

The peers are the processes of examples/nanogpt.py, with the library's defaults. The baselines use the same recipe in
one process, since data-parallel training equals one machine with a larger batch. `--keep` reuses finished runs.
"""

from __future__ import annotations

import json
import re
import subprocess
import sys
from argparse import ArgumentParser, Namespace
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

import torch

from benchmarks.harness import BenchmarkError, Report, log, run_benchmark
from examples import nanogpt
from peer.simulation.results import interpolate_speedup
from peer.system.event_log import Tail
from peer.system.home import Home

Row = dict[str, Any]

TIMEOUT_S = 3600

BASELINES = {
    (1, 250): (2e-3, 4e-3, 8e-3),
    (1, 500): (4e-3, 8e-3, 12e-3),
    (1, 1000): (5e-3, 8e-3, 12e-3),
    (1, 2000): (1e-3, 4e-3, 8e-3),
    (4, 500): (5e-3, 8e-3, 12e-3),
    (4, 700): (8e-3,),
    (8, 250): (5e-3,),
}
"""Maps the number of machines and their steps to the learning rates that are tried."""

VARIANTS = {
    4: [(2000, nanogpt.LR), (2000, 8e-3)],
    8: [(2000, nanogpt.LR)],
}
"""Maps a number of peers to the total steps and learning rates that are tried besides the example's defaults."""

COLUMNS = {
    "method": ("method", ""),
    "machines": ("machines", ""),
    "total steps": ("total_steps", ","),
    "steps of the fastest": ("steps", ","),
    "learning rate": ("lr", "g"),
    "validation loss": ("loss", ".3f"),
    "speed-up": ("speedup", ".1f"),
}


def train_baseline(machines: int, steps: int, lr: float) -> Row:
    """Train with the batch of several machines, and return the result."""
    torch.manual_seed(0)
    model = nanogpt.GPT()
    optimizer = nanogpt.create_adamw(model, lr)
    generator = torch.Generator().manual_seed(0)
    for step in range(steps):
        nanogpt.set_lr(optimizer, step / steps)
        nanogpt.compute_gradients(model, generator, machines * nanogpt.BATCH)
        optimizer.step()
    method = "data-parallel" if machines > 1 else "one machine"
    loss = nanogpt.measure_validation_loss(model)
    row = {"method": method, "machines": machines, "lr": lr, "loss": loss}
    return row | {"total_steps": machines * steps, "steps": steps}


def train_peers(peers: int, total_steps: int | None, lr: float, folder: Path) -> Row:
    """Run the example, and return the highest loss that a peer prints and the steps that the peers have taken.

    If `total_steps` is None, the run has the example's default length.
    """
    command = [sys.executable, nanogpt.__file__, f"--peers={peers}", f"--lr={lr}", f"--home={folder}"]
    if total_steps is not None:
        command.append(f"--steps={total_steps}")
    ended = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S)
    losses = [float(each) for each in re.findall(r"validation loss: ([\d.]+)", ended.stdout)]
    if ended.returncode or len(losses) != peers:
        raise BenchmarkError(f"the example has failed with {peers} peers:\n{ended.stderr[-2000:]}")
    steps = [count_steps(Home(each)) for each in (folder, *folder.glob("peer-*"))]
    row = {"method": "peerloom", "machines": peers, "lr": lr, "loss": max(losses)}
    return row | {"total_steps": sum(steps), "steps": max(steps), "steps_by_peer": steps}


def count_steps(home: Home) -> int:
    """Return the number of steps in a peer's event log."""
    return sum(each["steps"] for each in Tail(home.events).new() if each["event"] == "round")


def measure(options: Namespace, folder: Path) -> Report:
    """Return a row for each run."""
    folder.mkdir(parents=True, exist_ok=True)
    runs: dict[str, Callable[[], Row]] = {}
    for (machines, steps), rates in BASELINES.items():
        runs |= {f"baseline-{machines}-{steps}-{lr}": partial(train_baseline, machines, steps, lr) for lr in rates}
    for peers in options.peers:
        for total_steps, lr in [*VARIANTS.get(peers, []), (None, nanogpt.LR)]:
            name = f"peers-{peers}-{total_steps or 'default'}-{lr}"
            runs[name] = partial(train_peers, peers, total_steps, lr, folder / name)
    rows = []
    for name, train in runs.items():
        path = folder / f"{name}.json"
        if not path.exists():
            path.write_text(json.dumps(train()))
        rows.append(json.loads(path.read_text()))
        log(json.dumps(rows[-1]))
    alone = [(row["steps"], row["loss"]) for row in rows if row["method"] == "one machine"]
    for row in rows:
        if row["method"] != "one machine":
            row["speedup"] = interpolate_speedup(row["steps"], row["loss"], alone)
    return Report("nanoGPT's recipe for CPUs, with 0.8M parameters", COLUMNS, rows)


if __name__ == "__main__":
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--peers", type=int, nargs="*", default=[1, 2, 4, 8], help="(default: %(default)s)")
    run_benchmark(parser, measure)
