"""Time of `peer status` and `peer top` with a full event log.

The same events are logged with and without snapshots, and the whole command is run on both logs alternately.
"""

from __future__ import annotations

import resource
import subprocess
import sys
import time
from argparse import ArgumentParser, Namespace
from contextlib import closing
from pathlib import Path
from statistics import median
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

from benchmarks.harness import PEER, Report, alternate, ratio_with_spread, run_benchmark
from peer.lm.manifest import Manifest
from peer.monitoring.status import open_log
from peer.system.event_log import EventLog, log_files
from peer.system.home import Home
from tests.support.sample_events import START, busy_rounds

MAX_STATUS_S = 1.0

COLUMNS = {
    "command": ("command", ""),
    "log MB": ("log_mb", ".0f"),
    "whole log: CPU s": ("whole_cpu_s", ".2f"),
    "whole log: wall s": ("whole_wall_s", ".2f"),
    "CPU s": ("cpu_s", ".2f"),
    "wall s": ("wall_s", ".2f"),
    "CPU ratio": ("ratio", ".2f"),
}


def main() -> None:
    """Run the benchmark."""
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--days", type=float, default=7.0, help="duration of the gpt-125m run (default: 7)")
    parser.add_argument("--pairs", type=int, default=5, help="runs per variant (default: 5)")
    run_benchmark(parser, measure)


def measure(options: Namespace, folder: Path) -> Report:
    """Return a row for each command."""
    run = Manifest.preset("gpt-125m")
    rounds = int(options.days * 86_400 / (run.round_seconds or 1.0))
    whole = Home(folder / "whole")
    summarized = Home(folder / "summarized")
    for home, log in ((whole, EventLog(whole.events)), (summarized, open_log(summarized))):
        home.create()
        with closing(log):
            for event in (START, *busy_rounds(rounds, run.exchange.per_round)):
                log.write(event)
    rows = [compare(command, whole, summarized, options.pairs) for command in ("status", "top")]
    failures = [f"peer status took more than {MAX_STATUS_S:g} s"] if rows[0]["wall_s"] > MAX_STATUS_S else []
    return Report(f"Commands after {options.days:g} days of gpt-125m", COLUMNS, rows, failures=failures)


def compare(command: str, whole: Home, summarized: Home, pairs: int) -> dict[str, Any]:
    """Run a command on both homes alternately, and return the medians."""
    results = alternate(lambda: time_command(command, whole), lambda: time_command(command, summarized), pairs)
    return {
        "command": f"peer {command}",
        "log_mb": sum(each.stat().st_size for each in log_files(summarized.events) if each.exists()) / 1e6,
        "whole_cpu_s": median(first[0] for first, _ in results),
        "whole_wall_s": median(first[1] for first, _ in results),
        "cpu_s": median(second[0] for _, second in results),
        "wall_s": median(second[1] for _, second in results),
        **ratio_with_spread([(first[0], second[0]) for first, second in results]),
    }


def time_command(command: str, home: Home) -> tuple[float, float]:
    """Return the CPU time and the wall time of a command, in seconds."""
    before_s = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
    began_s = time.monotonic()
    subprocess.run([*PEER, command, "--home", str(home.path)], stdout=subprocess.DEVNULL, check=True)
    return sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before_s, time.monotonic() - began_s


if __name__ == "__main__":
    main()
