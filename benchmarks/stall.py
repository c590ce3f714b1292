#!/usr/bin/env python3
"""Measure the fraction of time that training waits for other peers, at different bandwidths.

Two peers on an emulated network with a round-trip time of 100 ms: `peer join`, and DiLoCo over hivemind. README.md in
this folder explains the table.
"""

from __future__ import annotations

import math
import sys
from argparse import ArgumentParser, Namespace
from dataclasses import replace
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

from benchmarks import diloco_baseline
from benchmarks.harness import EmulatedSwarm, Report, log, run_benchmark, training_totals
from peer.lm.manifest import Manifest
from tests.wan import Line

MODEL = "gpt-10m"
PEERS = 2
LATENCY_MS = 25.0
"""One-way latency of each host's connection; a round trip takes four times as long."""

RATES_MBIT, ROUNDS, ROUND_S = (1000.0, 100.0, 20.0, 5.0), 3, 15.0
QUICK_RATES_MBIT, QUICK_ROUNDS, QUICK_ROUND_S = (20.0,), 2, 10.0
JUMBO_MBIT, JUMBO_BYTES, PACKET_BYTES = 100.0, 9000, 1500
"""Larger packets are used at this rate and above, to reduce the CPU cost of emulation."""

COLUMNS = {
    "Mbit/s": ("mbit", "g"),
    "method": ("method", ""),
    "rounds": ("rounds", ""),
    "steps": ("steps", ""),
    "steps/s": ("steps_per_s", ".2f"),
    "vs alone": ("share_of_alone", ".0%"),
    "waiting": ("waiting_share", ".2%"),
    "exchanges": ("exchanges", ".1f"),
    "up MB": ("sent_mb", ".2f"),
    "down MB": ("received_mb", ".2f"),
}


def main() -> None:
    """Run the benchmark."""
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--mbit", type=float, action="append", help=f"only this rate; repeatable ({RATES_MBIT})")
    parser.add_argument("--rounds", type=int, help=f"rounds after the warm-up (default: {ROUNDS})")
    parser.add_argument("--round-seconds", type=float, help=f"training time per round (default: {ROUND_S:g})")
    parser.add_argument("--quick", action="store_true", help="20 Mbit/s, two rounds of 10 s; about two minutes")
    run_benchmark(parser, measure)


def measure(options: Namespace, folder: Path) -> Report:
    """Return a baseline row for peers that train alone, followed by the rows for each rate."""
    rounds = options.rounds or (QUICK_ROUNDS if options.quick else ROUNDS)
    round_s = options.round_seconds or (QUICK_ROUND_S if options.quick else ROUND_S)
    rates = options.mbit or (QUICK_RATES_MBIT if options.quick else RATES_MBIT)
    alone = train("alone", math.inf, rounds, round_s, folder)
    rows = [alone | {"mbit": None, "exchanges": None, "sent_mb": None, "received_mb": None}]
    for mbit in rates:
        rows += [train("peerloom", mbit, rounds, round_s, folder), train("DiLoCo, hivemind", mbit, 1, round_s, folder)]
    for row in rows:
        row["share_of_alone"] = row["steps_per_s"] / alone["steps_per_s"]
    title = f"{PEERS} peers of {MODEL}, {4 * LATENCY_MS:g} ms RTT, rounds of {round_s:g} s; one torch thread each"
    return Report(title, COLUMNS, rows)


def train(method: str, mbit: float, rounds: int, round_s: float, folder: Path) -> dict[str, Any]:
    """Train two peers for several rounds after a warm-up round, and return their row."""
    log(f"{method}{'' if math.isinf(mbit) else f', {mbit:g} Mbit/s'}: {rounds} rounds after the first")
    baseline = method.startswith("DiLoCo")
    run = replace(run_config(round_s), rounds=1 + rounds if baseline else 1000)
    lines = [Line(up_mbit=mbit, down_mbit=mbit, latency_ms=LATENCY_MS)] * PEERS
    mtu = JUMBO_BYTES if mbit >= JUMBO_MBIT else PACKET_BYTES
    with EmulatedSwarm(run, folder / f"{method.split(',')[0]}-{mbit:g}", lines, mtu) as swarm:
        start_peers(swarm, method)
        swarm.wait_for_rounds(1 + rounds, timeout_s=120 + (1 + rounds) * (4 * round_s + 120))
        diloco_baseline.check_averages(swarm.peers)
        return {"mbit": mbit, "method": method, **training_totals(swarm.peers)}


def start_peers(swarm: EmulatedSwarm, method: str) -> None:
    """Start both peers; without a bootstrap node each trains alone."""
    if method.startswith("DiLoCo"):
        diloco_baseline.start_peers(swarm, PEERS)
        return
    if method != "alone":
        swarm.start_bootstrap()
    for host in range(1, PEERS + 1):
        swarm.start_peer(host)


def run_config(round_s: float) -> Manifest:
    """Return a run with small batches, so that a step takes about as long on a CPU as a large one on a GPU."""
    run = Manifest.preset(MODEL).with_bundled_text()
    return replace(
        run,
        round_seconds=round_s,
        inner_steps=None,
        data=replace(run.data, batch=2, sequence_length=128),
        schedule=replace(run.schedule, kind="constant", warmup_rounds=1.0),
    ).check()


if __name__ == "__main__":
    main()
