#!/usr/bin/env python3
"""Repeat swarms of speedup.toml with one change each: a mechanism is turned off, or an alternative is tried.

`--keep` reuses finished runs, including those of `peer simulate compare benchmarks/speedup.toml --out FOLDER`.
"""

import sys
from argparse import ArgumentParser, Namespace
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple
from unittest.mock import patch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

import torch

from benchmarks.harness import ROOT, Report, log, run_benchmark
from peer.simulation import results
from peer.simulation.config import Grid, folder_name
from peer.simulation.runner import GridJob, Simulation, load_corpora, plan

CPU = torch.device("cpu")
COLUMNS = {
    "swarm": ("swarm", ""),
    "change": ("change", ""),
    "seeds": ("seeds", "d"),
    "sweeps": ("sweeps", ".0f"),
    "validation loss": ("loss", ".3f"),
}


class Ablation(NamedTuple):
    """A swarm of the grid, its seeds, and a context for each change with which it is repeated."""

    swarm: str
    seeds: tuple[int, ...]
    changes: Mapping[str, Callable[[], AbstractContextManager[object]]]


ABLATIONS = (
    Ablation(
        "20 unequal peers in shifts",
        (0, 1, 2),
        {"joiners start without second moments": partial(patch, "peer.replica.replica.estimate_second_moments")},
    ),
)


def simulate(job: GridJob) -> results.SimulationOutcome:
    """Return the outcome of a job, which runs in this process unless it has been saved."""
    if (saved := job.result()) is not None:
        return saved.outcome
    log(f"simulating {job.file}")
    with Simulation(job.experiment, load_corpora(job.experiment), CPU) as simulation:
        return simulation.run(partial(results.write, job.file)).outcome


def measure(options: Namespace, folder: Path) -> Report:
    """Return a row for each swarm as it is, followed by one for each change."""
    grid = Grid.load(ROOT / "benchmarks" / "speedup.toml", options.data)

    def run(label: str, seeds: tuple[int, ...], folder: Path) -> dict[str, Any]:
        outcomes = list(map(simulate, plan(grid.chosen([label], seeds), folder, CPU)))
        return {
            "seeds": len(outcomes),
            "seconds": fmean(each.seconds_simulated for each in outcomes),
            "sweeps": fmean(each.sweeps for each in outcomes),
            "loss": fmean(each.heldout_average for each in outcomes),
        }

    rows = []
    for swarm, seeds, changes in ABLATIONS:
        label = f"{swarm}, peerloom"
        rows.append(run(label, seeds, folder) | {"swarm": swarm})
        for change, context in changes.items():
            with context():
                rows.append(run(label, seeds, folder / folder_name(change)) | {"change": change})
    return Report("swarms of speedup.toml, with 35 thousand parameters", COLUMNS, rows)


if __name__ == "__main__":
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--data", metavar="PATH", help="training text (default: the bundled novel)")
    run_benchmark(parser, measure)
