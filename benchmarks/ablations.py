#!/usr/bin/env python3
"""Repeat swarms of speedup.toml with one mechanism turned off, to show what it is worth.

`--keep` reuses finished runs, including those of `peer simulate compare benchmarks/speedup.toml --out FOLDER`.
"""

from __future__ import annotations

import sys
from argparse import ArgumentParser, Namespace
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple
from unittest.mock import patch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

import torch

from benchmarks.harness import ROOT, Report, log, run_benchmark
from peer.averaging.pacing import Pacer
from peer.simulation import results
from peer.simulation.config import Grid, folder_name
from peer.simulation.runner import Job, Simulation, load_corpora, plan

CPU = torch.device("cpu")
COLUMNS = {
    "swarm": ("swarm", ""),
    "without": ("without", ""),
    "seeds": ("seeds", "d"),
    "sweeps": ("sweeps", ".0f"),
    "validation loss": ("loss", ".3f"),
    "speed-up": ("speedup", ".2f"),
}


class Ablation(NamedTuple):
    """A swarm of the grid, and a context in which one mechanism is off."""

    swarm: str
    seeds: tuple[int, ...]
    mechanism: str
    turn_off: Callable[[], AbstractContextManager[object]]


@contextmanager
def toy_proportions() -> Iterator[None]:
    """Send whole frames, and save up three slices for an offer, as the simulator of 0.8.0 did with this model."""
    with (
        patch("peer.simulation.virtual_swarm.PACKETS_PER_SWEEP", 1),
        patch.object(Pacer, "min_slices", property(lambda _: 3, lambda *_: None), create=True),
    ):
        yield


ABLATIONS = (
    Ablation("8 equal peers", (0,), "a real model's proportions", toy_proportions),
    Ablation(
        "20 unequal peers in shifts",
        (0, 1, 2),
        "a joiner's estimate of the second moments",
        partial(patch, "peer.replica.replica.estimate_second_moments"),
    ),
)


def simulate(job: Job) -> results.Outcome:
    """Return the outcome of a job, which runs in this process unless it has been saved."""
    if (saved := job.result()) is not None:
        return saved.outcome
    log(f"simulating {job.file}")
    with Simulation(job.experiment, load_corpora(job.experiment), CPU) as simulation:
        return simulation.run(partial(results.write, job.file)).outcome


def measure(options: Namespace, folder: Path) -> Report:
    """Return two rows for each ablation: with the mechanism, and without it."""
    grid = Grid.load(ROOT / "benchmarks" / "speedup.toml", options.data)

    def run(label: str, seeds: tuple[int, ...], folder: Path) -> dict[str, Any]:
        outcomes = list(map(simulate, plan(grid.chosen([label], seeds), folder, CPU)))
        return {
            "seeds": len(outcomes),
            "seconds": fmean(each.seconds_simulated for each in outcomes),
            "sweeps": fmean(each.sweeps for each in outcomes),
            "loss": fmean(each.heldout_average for each in outcomes),
        }

    alone = [run(label, (), folder) for label in sorted({each.label for each in grid.chosen(["alone*"], ())})]
    rows = []
    for swarm, seeds, mechanism, turn_off in ABLATIONS:
        label = f"{swarm}, peerloom"
        rows.append(run(label, seeds, folder) | {"swarm": swarm})
        with turn_off():
            rows.append(run(label, seeds, folder / folder_name(f"without {mechanism}")) | {"without": mechanism})
    baselines = [(each["seconds"], each["loss"]) for each in alone]
    for row in rows:
        row["speedup"] = results.interpolate_speedup(row["seconds"], row["loss"], baselines)
    return Report("swarms of speedup.toml, with 35 thousand parameters", COLUMNS, rows)


if __name__ == "__main__":
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--data", metavar="PATH", help="training text (default: the bundled novel)")
    run_benchmark(parser, measure)
