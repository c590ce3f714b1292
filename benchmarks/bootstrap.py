#!/usr/bin/env python3
"""Measure the cost of requests and joins for one `peer bootstrap`."""

import asyncio
import sys
import time
from argparse import ArgumentParser, Namespace
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

import psutil

from benchmarks.harness import STARTUP_TIMEOUT_S, BenchmarkError, Report, log, run_benchmark
from peer.net.addresses import Multiaddr, parse_multiaddr
from peer.net.dht_time import DhtClock
from peer.net.hivemind_node import HivemindNode
from peer.net.identity import Identity
from peer.system.home import Home
from peer.system.subprocesses import ChildProcesses
from tests.net.lone_node import LoneTransport

TIMEOUT_S = 60.0

COLUMNS = {
    "what": ("what", ""),
    "number": ("number", ","),
    "CPU ms": ("cpu_ms", ".1f"),
    "per core-second": ("a_second", ",.0f"),
    "total MB": ("memory_mb", ",.0f"),
}


def main() -> None:
    """Run the benchmark."""
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--requests", type=int, default=1000, help="(default: %(default)s)")
    parser.add_argument("--joins", type=int, default=10, help="(default: %(default)s)")
    run_benchmark(parser, lambda options, folder: asyncio.run(measure(options, folder)))


async def measure(options: Namespace, folder: Path) -> Report:
    """Return a row for each kind of load."""
    if min(options.requests, options.joins) < 1:
        raise BenchmarkError("at least one request and one join are required")
    folder.mkdir(parents=True, exist_ok=True)
    with ChildProcesses(folder, 1) as children:
        child = children.start("bootstrap", "bootstrap", "--port", "0", "--announce", "127.0.0.1")
        file, deadline = Home(folder / "bootstrap").address, time.monotonic() + STARTUP_TIMEOUT_S
        while not file.exists():
            if child.process.poll() is not None or time.monotonic() > deadline:
                raise BenchmarkError(f"the bootstrap node did not start{child.log_tail()}")
            await asyncio.sleep(0.1)
        address, meter = parse_multiaddr(file.read_text().strip()), Meter(child.process.pid)

        transport, node = await join(address)  # it knows no other node, so the bootstrap node gets all requests
        await node.get(["nothing"], TIMEOUT_S)
        meter.row("", 1)
        for number in range(options.requests):
            await node.get([f"nothing/{number}"], TIMEOUT_S)
        rows = [meter.row("request", options.requests)]
        await transport.close()

        for _ in range(options.joins):
            transport, _ = await join(address)
            await transport.close()
        rows.append(meter.row("join", options.joins))
    return Report("Load on `peer bootstrap`", COLUMNS, rows)


class Meter:
    """CPU time and memory of a process and its children."""

    def __init__(self, pid: int) -> None:
        self._processes = [psutil.Process(pid), *psutil.Process(pid).children(recursive=True)]
        self._cpu_ms = 0.0

    def row(self, what: str, number: int) -> dict[str, Any]:
        """Return the CPU time per event since the last call, and the resident memory."""
        cpu_ms = 1000 * sum(sum(process.cpu_times()[:2]) for process in self._processes)
        memory_mb = sum(process.memory_info().rss for process in self._processes) / 1e6
        each_ms = (cpu_ms - self._cpu_ms) / number
        self._cpu_ms = cpu_ms
        log(f"{what or 'warm-up'}: {each_ms:.1f} ms, {memory_mb:.0f} MB")
        per_second = 1000 / max(each_ms, 1e-9)
        return {"what": what, "number": number, "cpu_ms": each_ms, "a_second": per_second, "memory_mb": memory_mb}


async def join(address: Multiaddr) -> tuple[LoneTransport, HivemindNode]:
    """Start a node, and connect it as a peer does."""
    transport = await LoneTransport(Identity.generate()).listen()
    node = await HivemindNode.start(transport, lambda value, expires_s: None, DhtClock())
    if not await node.connect(address, TIMEOUT_S):
        raise BenchmarkError("the bootstrap node did not respond")
    return transport, node


if __name__ == "__main__":
    main()
