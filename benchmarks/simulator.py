#!/usr/bin/env python3
"""Measure the simulator's CPU time, optionally relative to another checkout.

README.md in this folder explains the table.
"""

from __future__ import annotations

import os
import sys
import time
from argparse import ArgumentParser, Namespace
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from multiprocessing import get_context
from pathlib import Path
from typing import Any, NamedTuple

# A worker imports the checkout that it measures.
sys.path.insert(0, os.environ.get("PEER_BENCHMARK_CHECKOUT") or str(Path(__file__).resolve().parents[1]))

import torch

from benchmarks.harness import Report, log, run_benchmark
from peer.simulation.config import Grid
from peer.simulation.runner import Simulation, load_corpora

ROOT = Path(__file__).resolve().parents[1]
GRID = ROOT / "benchmarks" / "grids" / "speed.toml"
COLUMNS = {
    "run": ("label", ""),
    "ms per step": ("step_ms", ".1f"),
    "baseline": ("baseline_step_ms", ".1f"),
    "speed-up": ("speedup", ".2f"),
    "training loss": ("loss", ".3f"),
    "baseline's": ("baseline_loss", ".3f"),
}


class Round(NamedTuple):
    """The CPU time, the inner steps of all peers and the mean training loss of a simulated round."""

    cpu_s: float
    steps: int
    loss: float | None


def simulate(label: str, data: str | None, tokens: Path) -> Iterator[Round]:
    """Yield the rounds of one run of the grid."""
    torch.set_num_threads(1)
    experiment = next(each for each in Grid.load(GRID, data).experiments if each.label == label)
    with Simulation(experiment, load_corpora(experiment, tokens), torch.device("cpu")) as simulation:
        peers = simulation.world.peers
        while True:
            before = sum(each.tokens for each in peers)
            began_s = time.process_time()
            loss = simulation.advance()
            steps = (sum(each.tokens for each in peers) - before) // experiment.run.tokens_per_step
            yield Round(time.process_time() - began_s, steps, loss)


_rounds: Any = None
"""In a worker, the generator of the current run."""


def begin(label: str, data: str | None, tokens: Path) -> None:
    """Let a worker begin a run."""
    global _rounds
    _rounds = simulate(label, data, tokens)


def advance() -> Any:
    """Let a worker simulate a round."""
    return next(_rounds)


def end() -> None:
    """Let a worker stop its run."""
    _rounds.close()


def summarize(rounds: list[Round], prefix: str) -> dict[str, Any]:
    """Return the CPU time per step and the last loss."""
    step_ms = 1000 * sum(each.cpu_s for each in rounds) / sum(each.steps for each in rounds)
    return {f"{prefix}step_ms": step_ms, f"{prefix}loss": rounds[-1].loss}


def measure(options: Namespace, folder: Path) -> Report:
    """Simulate the first rounds of each run. The checkouts take turns, so that other load slows both down equally."""
    checkouts = {"": ROOT} | ({"baseline_": options.baseline.resolve()} if options.baseline else {})
    rows = []
    with ExitStack() as stack:
        workers = {}
        for prefix, checkout in checkouts.items():
            os.environ["PEER_BENCHMARK_CHECKOUT"] = str(checkout)
            workers[prefix] = stack.enter_context(ProcessPoolExecutor(1, get_context("spawn")))
            workers[prefix].submit(os.getpid).result()  # Start the process while the variable has this value.
        for label in options.only or [each.label for each in Grid.load(GRID).experiments]:
            for worker in workers.values():
                worker.submit(begin, label, options.data, folder).result()
            turns = [
                {prefix: worker.submit(advance).result() for prefix, worker in workers.items()}
                for _ in range(options.warmup + options.rounds)
            ]
            row: dict[str, Any] = {"label": label}
            for prefix, worker in workers.items():
                worker.submit(end).result()
                row |= summarize([turn[prefix] for turn in turns[options.warmup :]], prefix)
            if options.baseline:
                row["speedup"] = row["baseline_step_ms"] / row["step_ms"]
            log(str(row))
            rows.append(row)
    return Report("CPU time of the simulator", COLUMNS, rows)


if __name__ == "__main__":
    parser = ArgumentParser(description=__doc__)
    parser.add_argument("--baseline", type=Path, metavar="FOLDER", help="a checkout of another commit")
    parser.add_argument("--data", metavar="PATH", help="the corpus; by default, the bundled novel")
    parser.add_argument("--only", action="append", metavar="LABEL", help="a run of grids/speed.toml; may be repeated")
    parser.add_argument("--warmup", type=int, default=6, help="rounds in which the peers join, which are not timed")
    parser.add_argument("--rounds", type=int, default=4, help="rounds that are timed")
    run_benchmark(parser, measure)
