#!/usr/bin/env python3
"""Measure how much of a fast connection two peers use, and what that costs their training loop.

The model is sent uncompressed, so that the transport is measured and not the codec, which a GPU would run. Requires
Linux and root. README.md in this folder says exactly what is measured.
"""

import json
import os
import subprocess
import sys
import time
from argparse import ArgumentParser, Namespace
from contextlib import ExitStack
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

from benchmarks.harness import ROOT, BenchmarkError, Report, check_out, log, run_benchmark
from benchmarks.upload import share_within
from tests.wan import Line, Lines, Wan
from tests.wan.programs import DRAIN, FLOOD

RATES_MBIT = (20, 100, 1000)
RTT_MS = 40

MBIT_PER_LAYER, MIN_LAYERS, MAX_LAYERS = 8, 2, 48
"""The model has layers of a million weights, and grows with the connection so that exchanges can fill it."""

JUMBO_MBIT = 100
"""Faster connections have packets of 9,000 bytes, because the emulator could not forward enough ordinary ones.

On slower ones, the versions run at the same time, because the speed of a shared machine varies from minute to minute.
"""

TCP_WARM_UP_S, TCP_S = 3.0, 4.0

COLUMNS = {
    "Mbit/s": ("mbit", ","),
    "version": ("version", ""),
    "one TCP connection, Mbit/s": ("tcp_mbit", ".0f"),
    "exchanges, Mbit/s": ("exchange_mbit", ".0f"),
    "relative to TCP": ("tcp_share", ".0%"),
    "cores": ("cores", ".2f"),
    "CPU ms per MB": ("cpu_ms_per_mb", ".1f"),
    "relative to the baseline": ("cpu_ratio", ".2f"),
    "time of tiny operations": ("slowdown", "+.0%"),
    "failed": ("failed", ""),
}


def main() -> None:
    """Run the benchmark."""
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--mbit", type=int, action="append", help="only this bandwidth; repeatable")
    parser.add_argument("--baseline", metavar="COMMIT", help="also measure this commit")
    parser.add_argument("--seconds", type=float, default=15.0, help="duration of each of the two measurements")
    run_benchmark(parser, measure)


def measure(options: Namespace, folder: Path) -> Report:
    """Return one row for each bandwidth and version."""
    folder = folder.resolve()
    trees = {options.baseline: check_out(options.baseline, folder / "baseline")} if options.baseline else {}
    trees["current"] = ROOT
    rows = []
    for mbit in options.mbit or RATES_MBIT:
        tcp_mbit = measure_tcp(mbit)
        groups = [[each] for each in trees.values()] if mbit > JUMBO_MBIT else [list(trees.values())]
        results = [each for group in groups for each in run_pairs(mbit, group, folder, options.seconds)]
        for version, result in zip(trees, results, strict=True):
            row = summarize(result)
            row |= {"mbit": mbit, "version": version if options.baseline else None, "tcp_mbit": tcp_mbit}
            row["tcp_share"] = row["exchange_mbit"] / tcp_mbit
            log(str(row))
            rows.append(row)
        if options.baseline:
            rows[-1]["cpu_ratio"] = rows[-1]["cpu_ms_per_mb"] / rows[-2]["cpu_ms_per_mb"]
    return Report(f"two peers without a codec, at a round-trip time of {RTT_MS} ms", COLUMNS, rows)


def connect_hosts(mbit: int) -> Wan:
    """Return a network of two hosts."""
    line = Line(mbit, mbit, RTT_MS / 4)
    return Wan(Lines((line, line), mtu=9000 if mbit > JUMBO_MBIT else 1500))


def measure_tcp(mbit: int) -> float:
    """Return the rate of one TCP connection in one direction, in Mbit/s including headers."""
    with connect_hosts(mbit) as network:
        read_line(network.popen(0, [sys.executable, "-c", DRAIN], stdout=subprocess.PIPE, text=True))
        flood = [sys.executable, "-c", FLOOD, network.address(0), str(2 * (TCP_WARM_UP_S + TCP_S))]
        network.popen(1, flood, stderr=subprocess.DEVNULL)
        time.sleep(TCP_WARM_UP_S)
        before_bytes = network.traffic(0).received_bytes
        time.sleep(TCP_S)
        return 8e-6 * (network.traffic(0).received_bytes - before_bytes) / TCP_S


def run_pairs(mbit: int, trees: list[Path], folder: Path, seconds: float) -> list[dict[str, Any]]:
    """Run two peers with the package in each of the folders `trees`, and return what the second ones have measured."""
    layers = max(MIN_LAYERS, min(MAX_LAYERS, mbit // MBIT_PER_LAYER))
    folder.mkdir(parents=True, exist_ok=True)
    with ExitStack() as stack, (folder / "peers.log").open("a") as errors:
        networks = {tree: stack.enter_context(connect_hosts(mbit)) for tree in trees}

        def start_peer(tree: Path, host: int, *link: str) -> subprocess.Popen[str]:
            home = folder / f"{tree.name}-{mbit}-{host}"
            command = list(map(str, [sys.executable, ROOT / "tests/wan/metered_peer.py", home, layers, seconds, *link]))
            env = os.environ | {"PYTHONPATH": str(tree), "OMP_NUM_THREADS": "1"}
            env.pop("GRPC_EXPERIMENTS", None)  # This process has set it, but the baseline may not.
            pipe = subprocess.PIPE
            return networks[tree].popen(host, command, env=env, stdin=pipe, stdout=pipe, stderr=errors, text=True)

        organizers = {tree: start_peer(tree, 0) for tree in trees}
        peers = [start_peer(tree, 1, read_line(each)) for tree, each in organizers.items()]
        for action in (read_line, begin_phase, read_line):
            for each in peers:
                action(each)
        results = []
        for each in peers:  # Tiny operations need a whole core, so they take turns.
            begin_phase(each)
            results.append(json.loads(read_line(each)))
    return results


def summarize(result: dict[str, Any]) -> dict[str, Any]:
    """Return the columns that follow from the measurements of a peer."""
    begin_s, end_s = result["begin_s"], result["end_s"]
    exchanges = [each for each in result["events"] if each["event"] == "exchange"]
    sent_mb = sum(each["bytes_sent"] * share_within(each, begin_s, end_s) for each in exchanges) / 1e6
    control_s, own_s = map(sum, zip(*result["pairs_s"], strict=True))
    return {
        "exchange_mbit": 8 * sent_mb / (end_s - begin_s),
        "cores": result["cpu_s"] / (end_s - begin_s),
        "cpu_ms_per_mb": 1000 * result["cpu_s"] / sent_mb,
        "slowdown": own_s / control_s - 1,
        "failed": sum(each.get("outcome") == "failed" for each in result["events"]),
    }


def begin_phase(process: subprocess.Popen[str]) -> None:
    """Let a peer begin its next measurement."""
    print(file=process.stdin, flush=True)


def read_line(process: subprocess.Popen[str]) -> str:
    """Return the next line that a process prints."""
    assert process.stdout is not None
    if not (line := process.stdout.readline()):
        raise BenchmarkError("a process has failed; run again with --keep FOLDER, and read peers.log there")
    return str(line).strip()


if __name__ == "__main__":
    main()
