#!/usr/bin/env python3
"""Measure whether deltas should enter the outer momentum, and what the lookahead contributes.

Simulates the eight peers of speedup.toml on home connections with three variants of the outer step, each with honest
peers only and with two peers that pull the others in one direction.
"""

from __future__ import annotations

import sys
from argparse import ArgumentParser, Namespace
from pathlib import Path
from statistics import fmean
from unittest.mock import patch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

import torch

from benchmarks.harness import ROOT, Report, log, run_benchmark
from benchmarks.poison import HONEST, collude, make_dishonest, presenting
from peer.replica.replica import Replica, WeightDelta
from peer.simulation.config import Experiment, Grid
from peer.simulation.runner import Simulation, load_corpus
from peer.simulation.virtual_swarm import VirtualSwarm


def add_to_weights_only(replica: Replica, delta: WeightDelta, factor: float) -> None:
    """Apply a delta as GASLoC does, so that it enters the momentum."""
    delta.add_(factor, replica.state.weights)


VARIANTS: dict[str, dict[str, object]] = {
    "default": {"lookahead": Replica.lookahead},
    "no lookahead": {"lookahead": 0.0},
    "deltas enter the momentum": {"lookahead": 0.0, "add_delta": add_to_weights_only},
}
"""The attributes of `Replica` that each variant replaces."""

COLUMNS = {"variant": ("variant", ""), "8 honest peers": ("honest", ".3f"), "2 of them hostile": ("attacked", ".3f")}


def main() -> None:
    """Run the benchmark."""
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--data", metavar="PATH", help="training text (default: the bundled novel)")
    run_benchmark(parser, measure)


def measure(options: Namespace, folder: Path) -> Report:
    """Return a row for each variant."""
    grid = Grid.load(ROOT / "benchmarks" / "speedup.toml", options.data)
    (experiment,) = grid.chosen(["8 peers, bits_per_token 130"], [0])
    rows = []
    for variant, attributes in VARIANTS.items():
        with patch.multiple(Replica, **attributes):  # type: ignore[call-overload]
            rows.append({"variant": variant, "honest": train(experiment, False), "attacked": train(experiment, True)})
        log(str(rows[-1]))
    return Report("Validation loss of the honest peers", COLUMNS, rows)


def train(experiment: Experiment, is_attacked: bool) -> float:
    """Return the mean validation loss of the first `HONEST` peers."""
    with Simulation(experiment, load_corpus(experiment), torch.device("cpu")) as simulation:
        assert isinstance(simulation.algorithm, VirtualSwarm)
        peers = simulation.algorithm.peers
        for peer in peers[HONEST:] if is_attacked else ():
            make_dishonest(peer, presenting(collude), peers[:HONEST])
        while not simulation.over:
            simulation.advance()
        return fmean(simulation.measure().heldout_peers[:HONEST])


if __name__ == "__main__":
    main()
