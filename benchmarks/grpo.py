#!/usr/bin/env python3
"""Measure what two and four peers gain over one in reinforcement learning.

Runs examples/trl_grpo.py, in which SmolLM2-135M-Instruct learns to continue arithmetic sequences. Every peer takes the
same number of steps, as if each had its own GPU. For comparison, one peer also takes twice as many. Each repetition
draws other prompts.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import time
from argparse import ArgumentParser, Namespace
from contextlib import ExitStack
from pathlib import Path
from statistics import fmean

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

from benchmarks.harness import POLL_S, ROOT, BenchmarkError, Report, log, run_benchmark

RUNS = ((1, 1), (1, 2), (2, 1), (4, 1))
"""The number of peers, and the multiple of the steps that each takes."""

EXAMPLE = ROOT / "examples" / "trl_grpo.py"
ROUND_STEPS = 2
COLUMNS = {
    "peers": ("peers", "d"),
    "steps per peer": ("steps", "d"),
    "correct answers": ("mean", ".1%"),
    "lowest": ("lowest", ".1%"),
    "highest": ("highest", ".1%"),
}


def main() -> None:
    """Run the benchmark."""
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=8, help="length of the shortest run (default: %(default)s)")
    parser.add_argument("--lr", type=float, default=3e-4, help="learning rate (default: %(default)s)")
    parser.add_argument("--repeats", type=int, default=3, help="runs per row (default: %(default)s)")
    run_benchmark(parser, measure)


def measure(options: Namespace, folder: Path) -> Report:
    """Return a row for each size of the swarm and length of the run."""
    rows = []
    for peers, times in RUNS:
        rounds = times * options.rounds
        shares = []
        for repeat in range(options.repeats):
            shares.append(train(folder / f"{peers}-peers-{rounds}-rounds-{repeat}", peers, rounds, options.lr))
            log(f"{peers} peers, {rounds} rounds: {shares[-1]:.1%} correct")
        spread = {"mean": fmean(shares), "lowest": min(shares), "highest": max(shares)}
        rows.append({"peers": peers, "steps": rounds * ROUND_STEPS, **spread})
    return Report("Share of correct samples for held-out prompts, averaged over the peers", COLUMNS, rows)


def train(folder: Path, peers: int, rounds: int, lr: float) -> float:
    """Run the example on each peer, and return the mean share of correct answers."""
    folder.mkdir(parents=True)
    logs = [folder / f"{number}.log" for number in range(peers)]
    options = ["--rounds", str(rounds), "--inner-steps", str(ROUND_STEPS), "--peers", str(peers)]
    processes = []
    with ExitStack() as running:
        for path in logs:
            command = [sys.executable, str(EXAMPLE), str(path.with_suffix("")), "--lr", str(lr), *options]
            output = running.enter_context(path.open("wb"))
            environment = {**os.environ, "OMP_NUM_THREADS": "1"}
            processes.append(subprocess.Popen(command, stdout=output, stderr=output, env=environment))
            running.callback(processes[-1].kill)
            if path == logs[0]:
                options = ["--link", read_from_log(processes[0], path, r"peerloom:\w+(?=\s)")]
        found = [
            read_from_log(*each, r"(?<=correct answers: )[\d.]+(?=%)") for each in zip(processes, logs, strict=True)
        ]
    return fmean(map(float, found)) / 100


def read_from_log(process: subprocess.Popen[bytes], path: Path, pattern: str) -> str:
    """Wait until a process has printed a pattern, and return the match."""
    while True:
        has_ended = process.poll() is not None
        if match := re.search(pattern, path.read_text(errors="replace")):
            return match[0]
        if has_ended:
            raise BenchmarkError(f"a peer has failed: {path.read_text(errors='replace')[-1000:]}")
        time.sleep(POLL_S)


if __name__ == "__main__":
    main()
