#!/usr/bin/env python3
"""Count the exchanges that honest swarms refuse, for each size and inner optimizer, with and without a server.

Exits with 1 if a swarm refuses 2% of its exchanges, or if an alarm names one of its peers.
"""

import sys
from argparse import ArgumentParser, Namespace
from dataclasses import asdict
from itertools import product
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

from benchmarks.harness import Report, log, run_benchmark
from tests.support.letter_swarm import MAX_REFUSED, OPTIMIZERS, Setting, train

SIZES = (2, 3, 4, 6, 30)

COLUMNS = {
    "peers": ("peers", "d"),
    "optimizer": ("optimizer", ""),
    "server": ("server", ""),
    "exchanges": ("exchanges", ",d"),
    "refused": ("refused", ".1%"),
    "peers named": ("accused", "d"),
    "models replaced": ("replacements", "d"),
    "loss": ("loss", ".3f"),
}


def main() -> None:
    """Run the benchmark."""
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--peers", action="append", type=int, help=f"repeatable (default: {SIZES})")
    parser.add_argument("--optimizer", action="append", choices=OPTIMIZERS, help="repeatable (default: all)")
    parser.add_argument("--thin", action="store_true", help="give the peers uplinks on which a sweep takes a round")
    parser.add_argument("--unequal", action="store_true", help="let the peers' speeds differ by a factor of up to 16")
    parser.add_argument("--rounds", type=int, default=12, help="(default: %(default)s)")
    parser.add_argument("--seed", type=int, default=0, help="(default: %(default)s)")
    run_benchmark(parser, measure)


def measure(options: Namespace, folder: Path) -> Report:
    """Return one row per swarm."""
    rows = [
        measure_swarm(
            Setting(peers, optimizer, has_server, options.thin, options.unequal, options.rounds, options.seed)
        )
        for peers, optimizer, has_server in product(
            options.peers or SIZES, options.optimizer or OPTIMIZERS, (False, True)
        )
    ]
    failures = [
        "{peers} peers with {optimizer}, server {server}: {refused:.1%} refused, {accused} named".format(**row)
        for row in rows
        if row["refused"] >= MAX_REFUSED or row["accused"]
    ]
    peers = "unequal" if options.unequal else "equal"
    uplinks = "thin" if options.thin else "fast"
    title = f"Honest, {peers} peers on {uplinks} uplinks, {options.rounds} rounds, seed {options.seed}"
    return Report(title, COLUMNS, rows, failures=failures)


def measure_swarm(setting: Setting) -> dict[str, Any]:
    """Run a swarm, and return its row."""
    outcome = train(setting)
    log(f"{setting}: {outcome}")
    return asdict(setting) | outcome._asdict() | {"server": "yes" if setting.has_server else "no"}


if __name__ == "__main__":
    main()
