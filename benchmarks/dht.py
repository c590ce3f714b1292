#!/usr/bin/env python3
"""Measure the availability of records in a real DHT under churn.

README.md in this folder explains the table.
"""

from __future__ import annotations

import asyncio
import sys
import time
from argparse import ArgumentParser, Namespace
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from statistics import median, quantiles
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script


from benchmarks.harness import BenchmarkError, Report, log, run_benchmark
from peer.net.addresses import parse_multiaddr, with_key
from peer.net.dht import dht_key, sign_record
from peer.net.dht_time import DhtClock
from peer.net.hivemind_node import HivemindNode
from peer.net.identity import Identity
from peer.net.records.liveness import LIFE_S
from peer.net.records.member import Member
from peer.system.files import raise_file_limit
from tests.net.lone_node import LoneTransport

REPLACED = 0.1
"""Fraction of nodes that are stopped and replaced."""

RENEW_S, LOOK_UP_S, SYNC_S = 25.0, 8.0, 1.0
"""Intervals at which a node stores its record, looks up another one, and checks its neighbors."""

STARTS = 3
"""Number of nodes started concurrently."""

TIMEOUT_S = 30.0
ATTEMPTS = 5
SECOND_TRIES = 3
"""Number of nodes that retry a failed lookup before the record counts as lost."""

COLUMNS = {
    "nodes": ("nodes", ","),
    "replaced": ("replaced", ","),
    "lookups": ("lookups", ","),
    "found": ("found", ".2%"),
    "lost": ("lost", ".2%"),
    "median ms": ("lookup_ms", ",.0f"),
    "95 % ms": ("slow_lookup_ms", ",.0f"),
}


def main() -> None:
    """Run the benchmark."""
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--nodes", type=int, default=100, help="(default: %(default)s)")
    parser.add_argument("--minutes", type=float, default=3.0, help="time for 10%% churn (default: %(default)s)")
    run_benchmark(parser, lambda options, _: asyncio.run(measure(options)))


async def measure(options: Namespace) -> Report:
    """Return one row."""
    raise_file_limit()
    swarm = Swarm()
    try:
        await swarm.grow(options.nodes)
        row = await swarm.replace_nodes(options.minutes * 60)
    finally:
        await swarm.close()
    return Report(f"{options.nodes} nodes of hivemind's DHT for {options.minutes:g} minutes", COLUMNS, [row])


@dataclass(eq=False)
class Peer:
    """A DHT node and its background activity."""

    identity: Identity
    transport: LoneTransport
    node: HivemindNode
    clock: DhtClock
    tasks: list[asyncio.Task[None]] = field(default_factory=list)


class Swarm:
    """In-process nodes that renew and look up records."""

    def __init__(self) -> None:
        self._random = Random(0)
        self._peers: list[Peer] = []
        self._stored: dict[str, tuple[str, float]] = {}  # peer id → DHT key and expiry of its last record
        self._measuring = False
        self._lookups_s: list[float] = []
        self._missed = self._lost = 0

    async def join(self) -> Peer:
        """Start a node, and connect it to another one."""
        clock = DhtClock()
        identity = Identity.generate()
        transport = await LoneTransport(identity).listen()
        node = await HivemindNode.start(
            transport, lambda signed, expires_s: dht_key(signed, expires_s, clock.now()), clock
        )
        peer = Peer(identity, transport, node, clock)
        for _ in range(ATTEMPTS if self._peers else 0):
            known = self._random.choice(self._peers).transport
            if await node.connect(parse_multiaddr(known.multiaddr), TIMEOUT_S):
                break
        else:
            if self._peers:
                await transport.close()
                raise BenchmarkError("no node responded to a new node; the machine may be overloaded")
        self._peers.append(peer)
        return peer

    async def grow(self, size: int) -> None:
        """Add nodes until there are `size`, and start their workload."""
        while missing := size - len(self._peers):
            await asyncio.gather(*(self.join() for _ in range(min(STARTS, missing) if self._peers else 1)))
            log(f"{len(self._peers)} nodes")
        for peer in self._peers:
            self._work(peer)

    def _work(self, peer: Peer) -> None:
        jobs = ((RENEW_S, self._renew), (LOOK_UP_S, self._look_up), (SYNC_S, lambda peer: peer.node.check_neighbors()))
        peer.tasks = [asyncio.create_task(self._repeat(every_s, job, peer)) for every_s, job in jobs]

    async def _repeat(self, every_s: float, job: Any, peer: Peer) -> None:
        await asyncio.sleep(every_s * self._random.random())
        while True:
            await job(peer)
            await asyncio.sleep(every_s)

    async def _renew(self, peer: Peer) -> None:
        """Store a new record of a node."""
        expires_s = peer.clock.now() + LIFE_S
        address = with_key(peer.identity.public_key, "127.0.0.1:1")
        record = Member("benchmark", peer.identity.peer_id, (address,), 0, 0, expires_s)
        signed = sign_record(record, peer.identity)
        place = dht_key(signed, expires_s, peer.clock.now())
        assert place is not None
        if await peer.node.store(*place, signed, expires_s):
            self._stored[record.peer_id] = place[0], expires_s

    async def _look_up(self, peer: Peer) -> None:
        """Look up a stored record, whose author may have died."""
        live = [
            (peer_id, key) for peer_id, (key, end_s) in self._stored.items() if end_s > peer.clock.now() + TIMEOUT_S / 3
        ]
        if not live:
            return
        wanted, began_s = self._random.choice(live), time.monotonic()
        found = await self._finds(peer, *wanted)
        if not self._measuring:
            return
        self._lookups_s.append(time.monotonic() - began_s)
        if not found:
            self._missed += 1
            others = self._random.sample(self._peers, SECOND_TRIES)
            self._lost += not any([await self._finds(other, *wanted) for other in others])

    @staticmethod
    async def _finds(peer: Peer, peer_id: str, key: str) -> bool:
        return peer_id in (await peer.node.get([key], TIMEOUT_S)).get(key, {})

    async def replace_nodes(self, seconds: float) -> dict[str, Any]:
        """Replace nodes one at a time, and return the measurements."""
        size, replaced = len(self._peers), max(1, round(REPLACED * len(self._peers)))
        await asyncio.sleep(2 * RENEW_S)
        self._measuring = True
        for number in range(replaced):
            await asyncio.sleep(seconds / replaced)
            victim = self._peers.pop(self._random.randrange(size))
            await self._stop(victim)
            self._work(await self.join())
            log(f"{number + 1} of {replaced} nodes replaced, {len(self._lookups_s)} lookups, {self._missed} missed")
        lookups = len(self._lookups_s)
        return {
            "nodes": size,
            "replaced": replaced,
            "lookups": lookups,
            "found": 1 - self._missed / lookups,
            "lost": self._lost / lookups,
            "lookup_ms": 1000 * median(self._lookups_s),
            "slow_lookup_ms": 1000 * quantiles(self._lookups_s, n=20)[-1],
        }

    @staticmethod
    async def _stop(peer: Peer) -> None:
        for task in peer.tasks:
            task.cancel()
        await asyncio.gather(*peer.tasks, return_exceptions=True)
        await peer.transport.close()

    async def close(self) -> None:
        """Stop all nodes."""
        await asyncio.gather(*map(self._stop, self._peers))


if __name__ == "__main__":
    main()
