#!/usr/bin/env python3
"""Run examples/nanogpt.py with its defaults and 1 to 8 peers. Exits with 1 unless all beat nanoGPT's published loss."""

import re
import subprocess
import sys
from argparse import ArgumentParser, Namespace
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

from benchmarks.harness import ROOT, BenchmarkError, Report, log, run_benchmark
from peer.system import event_log
from peer.system.home import Home

PUBLISHED_LOSS = 1.88
TIMEOUT_S = 3600

COLUMNS = {
    "peers": ("peers", ""),
    "total steps": ("total_steps", ","),
    "steps of the fastest": ("steps", ","),
    "validation loss": ("loss", ".3f"),
}


def train(peers: int, home: Path) -> dict[str, Any]:
    """Run the example, and return the highest loss that a peer prints and the steps that the peers have taken."""
    log(f"{peers} peers")
    command = [sys.executable, str(ROOT / "examples" / "nanogpt.py"), f"--peers={peers}", f"--home={home}"]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S)
    losses = [float(each) for each in re.findall(r"validation loss: ([\d.]+)", ended.stdout)]
    if ended.returncode or len(losses) != peers:
        raise BenchmarkError(f"the example has failed with {peers} peers:\n{ended.stderr[-2000:]}")
    steps = [count_steps(Home(each)) for each in (home, *home.glob("peer-*"))]
    return {"peers": peers, "loss": max(losses), "total_steps": sum(steps), "steps": max(steps)}


def count_steps(home: Home) -> int:
    """Return the number of steps in a peer's event log."""
    return sum(each["steps"] for each in event_log.read(home.events) if each["event"] == "round")


def measure(options: Namespace, folder: Path) -> Report:
    """Return a row for each number of peers."""
    rows = [train(peers, folder.resolve() / f"peers-{peers}") for peers in options.peers]
    failures = [f"{row['peers']} peers end above {PUBLISHED_LOSS}" for row in rows if not row["loss"] < PUBLISHED_LOSS]
    return Report("The example with its default settings", COLUMNS, rows, failures=failures)


if __name__ == "__main__":
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--peers", type=int, nargs="+", default=[1, 2, 4, 8], help="(default: %(default)s)")
    run_benchmark(parser, measure)
