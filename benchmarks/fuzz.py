#!/usr/bin/env python3
"""Fuzz the network parsers for crashes, excessive CPU time and memory growth.

Mutated messages are passed to every parser that handles network input. Exits with 1 if an input raises an unexpected
exception or takes too much CPU time, or if memory grows too much.
"""

import faulthandler
import gc
import sys
import time
from argparse import ArgumentParser, Namespace
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

import psutil

from benchmarks.harness import Report, log, run_benchmark
from peer.system.cpu import release_freed_memory
from tests.fuzz.parsers import PARSERS, Parser, Tally, storm

MAX_CPU_S = 2.0
"""Time limit per input; most take less than 1 % of it."""

HANG_TIMEOUT_S = 120.0
MAX_GROWTH_MB = 32.0
BATCH = 5000
"""Number of inputs per call of hypothesis, which keeps them in memory."""

COLUMNS = {
    "parser": ("parser", ""),
    "inputs": ("inputs", ","),
    "refused": ("refused", ","),
    "accepted": ("accepted", ","),
    "slowest ms": ("slowest_ms", ".1f"),
    "MB before": ("before_mb", ".0f"),
    "MB after": ("after_mb", ".0f"),
    "seconds": ("seconds", ".0f"),
}


def main() -> None:
    """Run the benchmark."""
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--inputs", type=int, default=100_000, help="total number of inputs (default: %(default)s)")
    parser.add_argument("--only", choices=[each.name for each in PARSERS], help="test one parser")
    parser.add_argument("--seed", type=int, default=0, help="(default: %(default)s)")
    run_benchmark(parser, measure)


def measure(options: Namespace, folder: Path) -> Report:
    """Return a row for each parser. Unexpected exceptions are raised with a minimal failing input."""
    parsers = [parser for parser in PARSERS if options.only in (None, parser.name)]
    share = options.inputs / sum(1 / parser.cost for parser in parsers)
    report = Report(f"Damaged input, seed {options.seed}", COLUMNS, [])
    for parser in parsers:
        row = fuzz(parser, max(1, round(share / parser.cost)), options.seed)
        report.rows.append(row)
        if row["slowest_ms"] > 1000 * MAX_CPU_S:
            report.failures.append(f"{parser.name}: {row['slowest_ms']:.0f} ms for {row['slowest_input']}")
        if (growth_mb := row["after_mb"] - row["before_mb"]) > MAX_GROWTH_MB:
            report.failures.append(f"{parser.name}: memory grew by {growth_mb:.0f} MB")
    return report


def fuzz(parser: Parser, inputs: int, seed: int) -> dict[str, Any]:
    """Run a parser on `inputs` generated inputs and return its row."""
    log(parser.name)
    storm(parser, min(inputs, BATCH), Tally(), seed)  # warm up caches
    before_mb, began_s, tally = resident_mb(), time.monotonic(), Tally()
    for first in range(0, inputs, BATCH):
        faulthandler.dump_traceback_later(HANG_TIMEOUT_S * parser.cost, exit=True)
        storm(parser, min(BATCH, inputs - first), tally, seed + 1 + first)
    faulthandler.cancel_dump_traceback_later()
    return {
        "parser": parser.name,
        "inputs": tally.refused + tally.accepted,
        "refused": tally.refused,
        "accepted": tally.accepted,
        "slowest_ms": 1000 * tally.slowest_s,
        "slowest_input": tally.slowest,
        "before_mb": before_mb,
        "after_mb": resident_mb(),
        "seconds": time.monotonic() - began_s,
    }


def resident_mb() -> float:
    """Return this process's memory usage after releasing free memory to the OS."""
    gc.collect()
    release_freed_memory()
    return float(psutil.Process().memory_info().rss) / 1e6


if __name__ == "__main__":
    main()
