#!/usr/bin/env python3
"""Measure the time to a joiner's first step, before and just after most peers have vanished.

Library peers with a linear model run in network namespaces, with the real DHT. Requires Linux and root.
"""

from __future__ import annotations

import sys
import time
from argparse import ArgumentParser, Namespace
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

from benchmarks.harness import ROOT, BenchmarkError, Report, run_benchmark
from tests.wan.linear_swarm import LinearSwarm
from tests.wan.nat_topology import NatTopology, missing_requirement

DELAYS_S = (0.0, 5.0, 15.0)
COLUMNS = {"joins": ("when", ""), "first step s": ("first_step_s", ".1f"), "state": ("how", "")}


def main() -> None:
    """Run the benchmark."""
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--vanishing", type=int, default=24, help="(default: %(default)s)")
    run_benchmark(parser, measure)


def measure(options: Namespace, folder: Path) -> Report:
    """Return one row per joiner."""
    if missing := missing_requirement():
        raise BenchmarkError(missing)
    folder.mkdir(exist_ok=True)
    joiners = [f"{delay_s:g} s after" for delay_s in DELAYS_S]
    with NatTopology() as internet, closing(LinearSwarm(folder)) as swarm:

        def join(name: str, delay_s: float = 0.0) -> dict[str, Any]:
            time.sleep(delay_s)
            began_s = time.monotonic()
            swarm.join(name)
            first_step_s = time.monotonic() - began_s
            return {"when": name, "first_step_s": first_step_s, "how": swarm.events(name, "start")[0]["how"]}

        swarm.launch(internet.host(), "ann", "ben")
        swarm.launch(internet.host(), "before", *joiners)
        swarm.join("ann")
        swarm.join("ben")
        host = internet.host()
        process = host.popen([sys.executable, ROOT / "tests" / "wan" / "crowd.py", folder, str(options.vanishing)])
        swarm.until(lambda: all((folder / f"{name}.ready").exists() for name in ("crowd", "before")))
        rows = [join("before")]
        swarm.join("crowd")
        with host.unplugged(), ThreadPoolExecutor(len(joiners)) as pool:
            process.kill()
            rows += pool.map(join, joiners, DELAYS_S)
    return Report(f"{options.vanishing} peers vanish at once, and 3 stay", COLUMNS, rows)


if __name__ == "__main__":
    main()
