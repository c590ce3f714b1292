#!/usr/bin/env python3
"""Measure whether slow daemons speed up a fast one.

Trains the model of speedup.toml with real `peer join` processes: one alone, then with partners at 1/8 of its speed.
Steps are paced by sleeping, so that the peers' speeds do not depend on the cores that they share.
"""

from __future__ import annotations

import sys
from argparse import ArgumentParser, Namespace
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

from benchmarks.harness import ROOT, BenchmarkError, Report, padded_steps, run_benchmark
from peer.cli.main import main as run_peer
from peer.lm.daemon.local_swarm import run_swarm
from peer.simulation.config import Grid
from peer.system.subprocesses import exit_with_parent

STEP_S, SLOWDOWN, ROUND_STEPS = 0.15, 8, 16

COLUMNS = {
    "slow peers": ("slow", "d"),
    "fast peer's tokens": ("tokens", ",d"),
    "all tokens": ("all_tokens", ",d"),
    "its exchanges": ("exchanges", "d"),
    "its validation loss": ("loss", ".3f"),
}


def main() -> None:
    """Run the benchmark."""
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--slow", type=int, default=7, help="number of slow peers (default: %(default)s)")
    run_benchmark(parser, measure)


def measure(options: Namespace, folder: Path) -> Report:
    """Return a row for the fast peer alone, and one with its partners."""
    run = Grid.load(ROOT / "benchmarks" / "speedup.toml").chosen(["1 peer"])[0].run
    run, rows = replace(run, model="qwen3", round_seconds=ROUND_STEPS * STEP_S, shards=options.slow + 1), []
    for slow in (0, options.slow):
        with patch("peer.system.subprocesses._COMMAND", (__file__, "paced")):
            report = run_swarm(run, 1 + slow, folder / str(slow), lambda peers: None, device="cpu")
        if not report.successful:
            raise BenchmarkError(f"a daemon did not finish: {report.failures}")
        fast, all_tokens = report.peers[0].status, sum(peer.status.total_tokens for peer in report.peers)
        counts = {"slow": slow, "tokens": fast.total_tokens, "all_tokens": all_tokens, "exchanges": fast.exchanges}
        rows.append({**counts, "loss": report.assessment.peers[0]})
    return Report(f"One fast daemon with partners at 1/{SLOWDOWN} of its speed, {run.rounds} rounds", COLUMNS, rows)


def run_paced(arguments: list[str]) -> None:
    """Run a `peer` command whose last argument is its home, with inner steps of a fixed duration."""
    step_s = STEP_S if arguments[-1].endswith("peer-1") else SLOWDOWN * STEP_S
    exit_with_parent()
    with padded_steps(step_s):
        run_peer([*arguments, "--no-lan"] if arguments[0] == "join" else arguments)


if __name__ == "__main__":
    if sys.argv[1:2] == ["paced"]:
        run_paced(sys.argv[2:])
    else:
        main()
