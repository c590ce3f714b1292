#!/usr/bin/env python3
"""Measure the cost of hole punching and relaying, and of a swarm in which most peers are behind NAT.

Hosts are network namespaces on this machine, some behind routers with NAT. README.md in this folder explains the
tables.
"""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
import time
from argparse import ArgumentParser, Namespace
from collections.abc import Sequence
from contextlib import AsyncExitStack, ExitStack, closing
from dataclasses import replace
from pathlib import Path
from statistics import median
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

from benchmarks.harness import BenchmarkError, Report, log, run_benchmark
from peer.errors import Unreachable
from peer.lm.daemon.local_swarm import heldout_tokens
from peer.lm.manifest import Manifest
from peer.lm.training.evaluation import measure_losses
from peer.net.base import Stream
from peer.net.identity import Identity
from peer.net.network import Endpoint, InternetNetwork
from peer.net.wire.peer_pb2 import Ack, Frame, Message
from peer.replica.checkpoints import checkpoint
from tests.support.process_swarm import ProcessSwarm
from tests.wan.nat_topology import Nat, NatTopology, Node, missing_requirement

ROOT = Path(__file__).resolve().parents[1]
TIMEOUT_S = 60.0
FRAME = Message(frame=Frame(payload=bytes(1 << 20)))
MB = len(FRAME.frame.payload) / 1e6
REPETITIONS = 5

PEERS, PUBLIC_PEERS = 8, 2
ROUNDS, ROUND_S = 16, 20.0
SWARM_TIMEOUT_S = 1200.0

WAYS: dict[str, tuple[Nat | None, Nat | None]] = {
    "direct": (None, None),
    "punched": ("port-restricted", "port-restricted"),
    "relayed": ("symmetric", "port-restricted"),
}
"""Maps each route to the pair of routers that causes it."""

CONNECTION_COLUMNS = {
    "way": ("way", ""),
    "seconds to connect": ("connect_s", ".2f"),
    "seconds to the first answer": ("answer_s", ".2f"),
    "MB/s": ("mb_per_s", ".0f"),
    "relayed": ("relayed_share", ".0%"),
}
SWARM_COLUMNS = {
    "peers behind routers": ("hidden", ""),
    "rounds": ("rounds", ".1f"),
    "exchanges": ("exchanges", ""),
    "val loss": ("loss", ".3f"),
    "vs none": ("times_open", ".3f"),
    "relayed MB": ("relayed_mb", ".1f"),
    "MB of all exchanges": ("exchanged_mb", ".1f"),
}


def main() -> None:
    """Run the benchmark."""
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--swarm", action="store_true", help=f"{PEERS} daemons, without and with routers")
    parser.add_argument("--rounds", type=int, default=ROUNDS, help="swarm rounds (default: %(default)s)")
    parser.add_argument("--mb", type=int, default=100, help="MB to send per connection (default: %(default)s)")
    run_benchmark(parser, measure)


def measure(options: Namespace, folder: Path) -> Report:
    """Return the connection table or the swarm table."""
    if missing := missing_requirement():
        raise BenchmarkError(missing)
    if options.swarm:
        rows = [train(hidden, options.rounds, folder / f"behind-{hidden}") for hidden in (0, PEERS - PUBLIC_PEERS)]
        rows = [row | {"times_open": row["loss"] / rows[0]["loss"]} for row in rows]
        return Report(f"{PEERS} daemons of gpt-nano, {options.rounds} rounds of {ROUND_S:g} s", SWARM_COLUMNS, rows)
    rows = [connect(way, *routers, options.mb, folder) for way, routers in WAYS.items()]
    return Report(f"Connections between two hosts, median of {REPETITIONS}", CONNECTION_COLUMNS, rows)


# ------------------------------------------------------------------ connections


def connect(way: str, caller: Nat | None, callee: Nat | None, mb: int, folder: Path) -> dict[str, Any]:
    """Connect two hosts repeatedly, and return the row for this route."""
    log(way)
    with NatTopology() as internet:
        relay, listening, calling = internet.host(), internet.host(behind=callee), internet.host(behind=caller)
        bootstrap = start(relay, folder / f"{way}-relay", "relay")
        address = start(listening, folder / f"{way}-callee", "callee", bootstrap)
        before = relay.carried_bytes()
        found: dict[str, Any] = json.loads(
            start(calling, folder / f"{way}-caller", "caller", bootstrap, address, str(mb))
        )
        carried_mb = (relay.carried_bytes() - before) / 2e6
    return {"way": way, "relayed_share": min(1.0, carried_mb / found.pop("total_mb")), **found}


def start(node: Node, home: Path, role: str, *arguments: str) -> str:
    """Run `take_part` on a host, and return the first line that it prints."""
    home.mkdir(parents=True)
    code = "import sys; from benchmarks.reach import take_part; take_part(*sys.argv[1:])"
    process = node.popen(
        [sys.executable, "-c", code, role, home, *arguments], stdout=subprocess.PIPE, text=True, cwd=ROOT
    )
    assert process.stdout is not None
    line = str(process.stdout.readline())
    if not line:
        raise BenchmarkError(f"the {role} exited with status {process.wait()}")
    return line.strip()


def take_part(role: str, home: str, *arguments: str) -> None:
    """Run as the relay, the callee or the caller."""
    asyncio.run(_take_part(role, Path(home), *arguments))


async def _take_part(role: str, home: Path, bootstrap: str = "", address: str = "", mb: str = "") -> None:
    network = InternetNetwork(Identity.load(home), home, Endpoint([bootstrap] if bootstrap else []))
    async with AsyncExitStack() as undo:
        undo.push_async_callback(network.close)
        await network.start(_acknowledge)
        if role == "caller":
            print(json.dumps(await _call(network, address, int(mb))), flush=True)
            return
        while bootstrap and network.reachability.route == "unknown":  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        print(network.addresses[0] if role == "callee" else network.bootstraps[0], flush=True)
        await asyncio.Event().wait()


async def _acknowledge(stream: Stream) -> None:
    received = 0
    while (message := await stream.receive(TIMEOUT_S)) is not None:
        received += len(message.frame.payload)
        await stream.send(Message(ack=Ack(received_bytes=received)), TIMEOUT_S)


async def _call(network: InternetNetwork, address: str, mb: int) -> dict[str, float]:
    """Connect several times, sending a few megabytes each time."""
    connects, answers, rates = [], [], []
    for _ in range(REPETITIONS):
        began_s = time.monotonic()
        stream = await network.dial(address, TIMEOUT_S)
        connects.append(time.monotonic() - began_s)
        await stream.send(Message(frame=Frame(payload=b"?")), TIMEOUT_S)
        await stream.receive(TIMEOUT_S)
        answers.append(time.monotonic() - began_s)
        began_s = time.monotonic()
        for _ in range(round(mb / MB)):
            await stream.send(FRAME, TIMEOUT_S)
            if await stream.receive(TIMEOUT_S) is None:
                raise Unreachable("the other side closed the stream")
        rates.append(mb / (time.monotonic() - began_s))
        await stream.close()
    figures = {"connect_s": median(connects), "answer_s": median(answers), "mb_per_s": median(rates)}
    return figures | {"total_mb": float(mb * REPETITIONS)}


# ------------------------------------------------------------------ a swarm


class HostedSwarm(ProcessSwarm):
    """Daemons on separate hosts, by name."""

    def __init__(self, folder: Path, hosts: dict[str, Node]) -> None:
        self.hosts = hosts
        super().__init__(folder)

    def popen(self, name: str, command: Sequence[str | Path], **options: Any) -> subprocess.Popen[bytes]:
        return self.hosts[name].popen(command, **options)


def train(hidden: int, rounds: int, folder: Path) -> dict[str, Any]:
    """Train with `hidden` of the daemons behind NAT, and return the row."""
    log(f"{hidden} of {PEERS} peers behind routers")
    folder.mkdir(parents=True)
    names = [f"peer{number}" for number in range(PEERS)]
    with NatTopology() as internet, ExitStack() as stack:
        hosts = {
            name: internet.host(behind="port-restricted" if number < hidden else None)
            for number, name in enumerate(names)
        }
        swarm = stack.enter_context(closing(HostedSwarm(folder, hosts | {"bootstrap": internet.host()})))
        run = replace(Manifest.preset("gpt-nano"), rounds=rounds, inner_steps=None, round_seconds=ROUND_S)
        swarm.run.write_text(run.to_toml())
        for name in names:
            swarm.join(name)
            swarm.until(lambda name=name: bool(swarm.events(name, "start")))  # type: ignore[misc]
        swarm.until(lambda: all(swarm.events(name, "stop") for name in names), SWARM_TIMEOUT_S)
    weights = []
    for name in names:
        loaded = checkpoint.load(folder / name, run.run_id)
        if loaded is None:
            raise BenchmarkError(f"{name} saved no checkpoint")
        weights.append(loaded.state.weights)
    losses = measure_losses(run, heldout_tokens(run), weights)
    exchanges = [event for name in names for event in swarm.events(name, "exchange")]
    ends = [swarm.events(name, "round")[-1:] for name in names]
    if not all(ends):
        raise BenchmarkError("the run finished before the last peer started; increase --rounds")
    last = [end for [end] in ends]
    return {
        "hidden": hidden,
        "rounds": sum(event["round"] for event in last) / PEERS,
        "exchanges": len(exchanges) // 2,
        "loss": losses.average,
        "relayed_mb": sum(event["relayed_bytes"] for event in last) / 1e6,
        "exchanged_mb": sum(event["bytes_sent"] for event in exchanges) / 1e6,
    }


if __name__ == "__main__":
    main()
