#!/usr/bin/env python3
"""Measure what each mechanism is worth to 32 simulated peers with 200 sweeps, by taking it out.

Each row trains the model of speedup.toml for 1,024 steps with one change, and takes several minutes of CPU time.
"""

from __future__ import annotations

import math
import sys
from argparse import ArgumentParser, Namespace
from collections.abc import Callable, Mapping
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

import torch

from benchmarks.harness import Report, log, run_benchmark
from benchmarks.poison import SHORT_RUN, disable_protection
from peer.averaging.clipping import DeltaClipper
from peer.replica import outer_rule
from peer.replica.replica import Replica
from peer.simulation.config import experiment
from peer.simulation.runner import Simulation, load_corpora
from peer.system import toml
from peer.system.subprocesses import core_count

SETTINGS = SHORT_RUN | {"peers": 32, "sweeps": 200}
MEASURED_ROUNDS = 16
"""The divergence is measured after each of the first rounds, in which it reaches its peak."""

COLUMNS = {"without": ("without", ""), "validation loss": ("loss", ".3f"), "peak divergence": ("divergence", ".0%")}


class Ablation(NamedTuple):
    """A change to the code of the process that simulates the swarm, and to the settings of the run."""

    patch: Callable[[], None] = lambda: None
    settings: dict[str, Any] | None = None


def main() -> None:
    """Run the benchmark."""
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--without", action="append", choices=list(ABLATIONS), help="run only this row; repeatable")
    parser.add_argument("--data", type=Path, help="corpus of the simulations (default: the bundled novel)")
    parser.add_argument("--seed", action="append", type=int, help="repeatable (default: 0)")
    parser.add_argument("--jobs", type=int, default=core_count(), help="number of simulations at a time")
    run_benchmark(parser, measure)


def measure(options: Namespace, folder: Path) -> Report:
    """Return one row per ablation, averaged over the seeds."""
    seeds = options.seed or [0]
    with ProcessPoolExecutor(options.jobs, get_context("spawn"), max_tasks_per_child=1) as pool:
        runs = {
            name: pool.map(partial(simulate, name, options.data), seeds) for name in options.without or list(ABLATIONS)
        }
        means = {name: [fmean(each) for each in zip(*results, strict=True)] for name, results in runs.items()}
    rows = [{"without": name, "loss": loss, "divergence": divergence} for name, (loss, divergence) in means.items()]
    return Report(f"32 peers, 200 sweeps, seeds {seeds}", COLUMNS, rows)


def simulate(name: str, data: Path | None, seed: int) -> tuple[float, float]:
    """Return the final validation loss and the peak divergence. This changes the code of the calling process."""
    torch.set_num_threads(1)
    ablation = ABLATIONS[name]
    ablation.patch()
    settings = toml.merge(SETTINGS, ablation.settings or {})
    if data is not None:
        settings = toml.merge(settings, {"data": {"corpus": str(data.absolute())}})
    config = experiment(name, seed, settings)
    peak = 0.0
    with Simulation(config, load_corpora(config), torch.device("cpu")) as simulation:
        while not simulation.over:
            simulation.advance()
            if simulation.round <= MEASURED_ROUNDS:
                peak = max(peak, measure_divergence(simulation))
        loss = simulation.measure().heldout_average
    log(f"without {name}, seed {seed}: {loss:.3f}")
    return loss, peak


def measure_divergence(simulation: Simulation) -> float:
    """Return the divergence, without the validation losses that make `Simulation.measure` slow."""
    peers = simulation.world.peers
    weights = torch.stack([torch.cat([each.detach().flatten() for each in peer.weights.values()]) for peer in peers])
    return float(weights.var(0, correction=0).sum().sqrt() / weights.mean(0).norm())


def add_deltas_to_anchor() -> None:
    """Keep deltas out of the outer momentum."""
    add_delta = Replica.add_delta

    def add_to_both(replica: Replica, delta: Any, factor: float) -> None:
        add_delta(replica, delta, factor)
        delta._sample = None
        delta.add_(factor, replica.state.anchor)

    Replica.add_delta = add_to_both  # type: ignore[assignment, method-assign]


def fix_step_size() -> None:
    """Take full steps at any divergence, with a gain of 4."""
    outer_rule._follow_divergence = lambda previous, conditions: conditions.speeds.growth / 4


def slow_down_clipping() -> None:
    """Set each tensor's radius from its own history only, so that it needs five sweeps to double."""

    def record(self: DeltaClipper, partner: str, norms: Mapping[str, float], sizes: Any, model_rms: float) -> None:
        for name, norm in norms.items():
            if norm:
                self._absolute[name].add(partner, min(norm / math.sqrt(sizes[name]), self._radius(name, model_rms)))

    DeltaClipper.record = record  # type: ignore[method-assign]


ABLATIONS = {
    "nothing": Ablation(),
    "deltas in the momentum": Ablation(add_deltas_to_anchor),
    "the feedback loop": Ablation(fix_step_size),
    "the higher weight decay": Ablation(settings={"inner": {"weight_decay": 0.028}}),
    "orthogonalization": Ablation(settings={"outer": {"orthogonalize": False}}),
    "the fast radius": Ablation(slow_down_clipping),
    "clipping and trust": Ablation(disable_protection),
}


if __name__ == "__main__":
    main()
