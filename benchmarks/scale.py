#!/usr/bin/env python3
"""Measure the traffic of peer sampling and the quality of partner selection with 100 to 10,000 peers.

Virtual peers with the daemon's own peer sampling and partner choice, on a virtual clock and an idealized DHT. README.md
in this folder explains the table.
"""

import heapq
import itertools
import math
import sys
import time
from argparse import ArgumentParser, Namespace
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from statistics import median
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

import numpy as np

from benchmarks.harness import BenchmarkError, Report, log, run_benchmark
from peer.averaging.neighbors import Neighbors
from peer.averaging.partners import PartnerTable, choose_partner
from peer.errors import Refusal
from peer.membership.sampling import PeerSample
from peer.net.dht_keys import MAX_PER_KEY, SwarmSize, key_of
from peer.net.records.liveness import LIFE_S, refresh_interval_s
from peer.net.records.member import Member

SIZES, SMALLEST = (100, 1000, 10_000), 2
RECORD_BYTES = 421
"""Size of a signed record with one address, and the DHT's overhead."""

REPLICAS = 5
NEAREST, NODE_BYTES = 20, 62
"""Number of nearest nodes in a lookup response, and the size of each entry in bytes."""

BEAM, SPLIT_BITS, ID_BITS, SEARCHES = 8, 5, 64, 20
"""A lookup ends after querying the 8 nearest nodes; routing tables split to depths that are multiples of 5."""

JOIN_S, SETTLE_S, MEASURE_S = 60.0, 90.0, 90.0
"""Durations of the join phase and of the warm-up."""

ROUND_S, CHURN = 60.0, 0.1
OFFER_S, EXCHANGE_S, SPEED_SPREAD = 30.0, 10.0, 0.6
"""A peer of speed 1 offers a 10 s exchange every 30 s; speeds are log-normal with this standard deviation."""

MAX_ACTIVE, TRIES = 3, 2
DIMENSIONS, NOISE = 8, 0.1
"""Number of weights per peer, and their divergence per tick of training."""

TICK_S = 5.0
KNOWN_BY = 10

COLUMNS = {
    "peers": ("peers", ","),
    "sent B/s": ("sent", ",.0f"),
    "received B/s": ("received", ",.0f"),
    "messages/s": ("messages", ".2f"),
    "busiest key B/s": ("busiest_key", ",.0f"),
    "known": ("known", ".0f"),
    "partner in 2": ("partner_found", ".1%"),
    "mixing": ("mixing", ".3f"),
    "dispersion": ("dispersion", ".2f"),
    "size error": ("size_error", ".1%"),
    "known after s": ("known_after_s", ".0f"),
    "forgotten after s": ("forgotten_after_s", ".0f"),
}


def main() -> None:
    """Run the benchmark."""
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("sizes", nargs="*", type=int, metavar="PEERS", help="swarm sizes (default: 100 1000 10000)")
    parser.add_argument("--seed", type=int, default=0, help="(default: %(default)s)")
    run_benchmark(parser, measure)


def measure(options: Namespace, folder: Path) -> Report:
    """Return a row for each size."""
    if min(options.sizes, default=SMALLEST) < SMALLEST:
        raise BenchmarkError(f"the minimum swarm size is {SMALLEST} peers")
    rows = [Swarm(size, options.seed).run() for size in options.sizes or SIZES]
    return Report(f"Peer sampling, seed {options.seed}", COLUMNS, rows)


class Kademlia:
    """Models fully populated hivemind routing tables, to count the requests per lookup."""

    def __init__(self, nodes: int, random: Random) -> None:
        self._random, self._ids = random, sorted(random.getrandbits(ID_BITS) for _ in range(nodes))

    def mean_requests(self, until_found: bool) -> float:
        """Return the mean requests per lookup. With `until_found`, stop at the first node that has the key."""
        return sum(self._search(until_found) for _ in range(SEARCHES)) / SEARCHES

    def _search(self, until_found: bool) -> int:
        key, start = self._random.getrandbits(ID_BITS), self._random.choice(self._ids)
        holders = set(heapq.nsmallest(REPLICAS, self._ids, key=key.__xor__))
        asked, known = {start}, self._nearest(start, key)
        while left := [node for node in heapq.nsmallest(BEAM, known - {start}, key=key.__xor__) if node not in asked]:
            asked.add(left[0])
            if until_found and left[0] in holders:
                break
            known |= self._nearest(left[0], key)
        return len(asked) - 1

    def _nearest(self, node: int, key: int) -> set[int]:
        """Return the nodes nearest to a key in a node's routing table."""
        shared_bits = ID_BITS - (node ^ key).bit_length()
        depth, found, tables = SPLIT_BITS * (shared_bits // SPLIT_BITS + 1), set[int](), Random(node)
        while len(found) < NEAREST and depth >= 0:
            first = key >> (ID_BITS - depth) << (ID_BITS - depth)
            start, end = (bisect_left(self._ids, first + offset) for offset in (0, 1 << (ID_BITS - depth)))
            found.update(tables.sample(self._ids[start:end], min(NEAREST, end - start)))
            depth -= 1
        return set(heapq.nsmallest(NEAREST, found - {node}, key=key.__xor__))


class IdealDht:
    """Keys with expiring subkeys. Lookups always succeed, and are charged for the nodes that they query."""

    def __init__(self, nodes: int, random: Random) -> None:
        kademlia = Kademlia(nodes, random)
        self._get_requests, self._store_requests = map(kademlia.mean_requests, (True, False))
        self._answer_bytes = min(NEAREST, nodes) * NODE_BYTES
        self._values: defaultdict[int, dict[str, Member]] = defaultdict(dict)
        self.reset()

    def reset(self) -> None:
        """Reset the counters."""
        self.bytes, self.messages = 0.0, 0.0
        self.key_bytes: Counter[int] = Counter()

    def store(self, record: Member) -> None:
        """Store a record at its key."""
        self._values[key_of(record.peer_id, record.swarm_size)][record.peer_id] = record
        self.bytes += self._store_requests * self._answer_bytes + REPLICAS * RECORD_BYTES
        self.messages += self._store_requests + REPLICAS

    def get(self, key: int, now_s: float) -> list[Member]:
        """Return the live records at a key."""
        stored = self._values[key] = {
            peer_id: record for peer_id, record in self._values[key].items() if record.expires_s > now_s
        }
        self.bytes += self._get_requests * self._answer_bytes + len(stored) * RECORD_BYTES
        self.messages += self._get_requests
        self.key_bytes[key] += len(stored) * RECORD_BYTES
        return list(stored.values())


@dataclass(eq=False, slots=True)
class Peer:
    """A virtual peer. `place` is its row in the weight matrix."""

    name: str
    place: int
    speed: float
    joined_s: float
    sample: PeerSample
    table: PartnerTable
    neighbors: Neighbors
    swarm: SwarmSize = field(default_factory=SwarmSize)
    partners: list[str] = field(default_factory=list)  # of the open exchanges
    alive: bool = True


class Swarm:
    """Virtual peers that are replaced at the rate `CHURN`."""

    def __init__(self, size: int, seed: int) -> None:
        self._size, self._random = size, Random(seed)
        self._numbers = np.random.default_rng(seed)
        self._weights = self._numbers.normal(size=(size, DIMENSIONS))
        self._dht = IdealDht(size, self._random)
        self._events: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self._order = itertools.count()
        self._now_s, self._mean, self._variance = 0.0, np.zeros(DIMENSIONS), 0.0
        self._peers: dict[str, Peer] = {}
        self._measuring = False
        self._found, self._offers, self._sent_along = 0, 0, 0
        self._shrunk, self._shrunk_ideal = 0.0, 0.0
        self._known_after: dict[str, float] = {}
        self._died: dict[str, float] = {}
        self._forgotten_after: list[float] = []

    def run(self) -> dict[str, Any]:
        """Run the simulation and return the measurements."""
        for place in range(self._size):
            self._at(JOIN_S * place / self._size, self._join, place)
        self._at(TICK_S, self._tick)
        began_s = shown_s = time.monotonic()
        end_s = JOIN_S + SETTLE_S + MEASURE_S
        while self._events[0][0] < end_s:
            self._now_s, _, action, arguments = heapq.heappop(self._events)
            if not self._measuring and self._now_s >= JOIN_S + SETTLE_S:
                self._measuring = True
                self._dht.reset()
            action(*arguments)
            if time.monotonic() > shown_s + 5:
                shown_s = time.monotonic()
                log(f"{self._size} peers: {self._now_s / end_s:.0%} after {shown_s - began_s:.0f} s")
        return self._figures()

    def _at(self, time_s: float, action: Callable[..., None], *arguments: Any) -> None:
        heapq.heappush(self._events, (time_s, next(self._order), action, arguments))

    # ---------------------------------------------------------------- one peer

    def _join(self, place: int) -> None:
        """Add a peer with a copy of another peer's weights."""
        name = f"{self._random.getrandbits(160):040x}"
        speed = self._random.lognormvariate(0, SPEED_SPREAD)
        table = PartnerTable()
        peer = Peer(
            name, place, speed, self._now_s, PeerSample(name, self._random), table, Neighbors(table, self._random)
        )
        self._peers[name] = peer
        self._weights[place] = self._weights[self._random.randrange(self._size)]
        self._refresh(peer)
        self._at(self._now_s + self._random.random() * OFFER_S / speed, self._offer, peer)
        self._at(self._now_s + self._random.expovariate(CHURN / ROUND_S), self._leave, peer)

    def _leave(self, peer: Peer) -> None:
        """Remove a peer without notifying the others."""
        peer.alive = False
        del self._peers[peer.name]
        if self._measuring:
            self._died[peer.name] = self._now_s
        self._join(peer.place)

    def _refresh(self, peer: Peer) -> None:
        """Read some keys, and publish the peer's own record."""
        if not peer.alive:
            return
        records, some = list[Member](), list[Member]()
        while True:
            keys = peer.swarm.next_keys(self._random)
            for key in keys:
                found = self._dht.get(key, self._now_s)
                records += found
                some += self._random.sample(found, min(MAX_PER_KEY, len(found)))
            peer.swarm.record_read(records, len(keys), self._now_s)
            if records or peer.swarm.size == 1:
                break
        peer.sample.add(some, self._now_s)
        expires_s = self._now_s + LIFE_S
        record = Member("run", peer.name, ("address",), 0, 0, expires_s, swarm_size=peer.swarm.size)
        self._dht.store(record)
        self._at(self._now_s + refresh_interval_s(peer.swarm.size), self._refresh, peer)

    def _offer(self, peer: Peer) -> None:
        """Offer an exchange, retrying with another peer if the first is dead or busy."""
        if not peer.alive:
            return
        self._at(self._now_s + self._random.expovariate(peer.speed / OFFER_S), self._offer, peer)
        if len(peer.partners) >= MAX_ACTIVE:
            return
        self._offers += self._measuring
        for _ in range(TRIES):
            live = peer.sample.live(self._now_s)
            neighbors = peer.neighbors.select(live, True, lambda name: not peer.table.backoff(name).failures)
            # A daemon's concurrent exchanges with one partner cover different slices, but this model has only one.
            free = [each for each in neighbors if each.peer_id not in peer.partners]
            chosen = choose_partner(free, peer.name, 0, 0, peer.table, self._now_s, self._random)
            if isinstance(chosen, Refusal):
                return
            partner = self._peers.get(chosen.peer_id)
            if partner is None:
                peer.table.record_failure(chosen.peer_id, self._now_s, chosen.expires_s)
            elif len(partner.partners) >= MAX_ACTIVE:
                peer.table.record_busy(chosen.peer_id, self._now_s)
            else:
                self._found += self._measuring
                self._begin_exchange(peer, partner)
                return

    def _begin_exchange(self, peer: Peer, partner: Peer) -> None:
        records = partner.sample.select(self._now_s)
        self._sent_along += len(records) * self._measuring
        peer.sample.add(records, self._now_s, partner.name)
        peer.partners.append(partner.name)
        partner.partners.append(peer.name)
        self._at(self._now_s + EXCHANGE_S / min(peer.speed, partner.speed), self._end_exchange, peer, partner)

    def _end_exchange(self, peer: Peer, partner: Peer) -> None:
        """Average two peers' weights, unless one has died."""
        for side, other in ((peer, partner), (partner, peer)):
            side.partners.remove(other.name)
            side.table.record_exchange(other.name)
        partner.neighbors.accept(peer.name)
        if peer.alive and partner.alive:
            own, others = self._weights[peer.place], self._weights[partner.place]
            if self._measuring:
                # mean over all others u of |own - u|², which a uniformly random partner would give
                own_distance = float(np.sum((own - self._mean) ** 2))
                self._shrunk_ideal += (own_distance + self._variance) * self._size / (self._size - 1)
                self._shrunk += float(np.sum((own - others) ** 2))
            self._weights[peer.place] = self._weights[partner.place] = (own + others) / 2

    # ---------------------------------------------------------------- the swarm

    def _tick(self) -> None:
        """Simulate the divergence caused by training, and record how widely each peer is known."""
        self._weights += NOISE * self._numbers.normal(size=self._weights.shape)
        self._mean = self._weights.mean(axis=0)
        self._variance = float(np.mean(np.sum((self._weights - self._mean) ** 2, axis=1)))
        self._at(self._now_s + TICK_S, self._tick)
        if self._measuring:
            known_by = self._count_known()
            for name, peer in self._peers.items():
                is_new = peer.joined_s > JOIN_S + SETTLE_S and name not in self._known_after
                if is_new and known_by[name] >= KNOWN_BY:
                    self._known_after[name] = self._now_s - peer.joined_s
            for name in [name for name in self._died if not known_by[name]]:
                self._forgotten_after.append(self._now_s - self._died.pop(name))

    def _count_known(self) -> Counter[str]:
        known_by: Counter[str] = Counter()
        for peer in self._peers.values():
            known_by.update([record.peer_id for record in peer.sample.live(self._now_s)])
        return known_by

    def _figures(self) -> dict[str, Any]:
        known_by = self._count_known()
        settled = [known_by[name] for name, peer in self._peers.items() if peer.joined_s < self._now_s - LIFE_S]
        sizes = [peer.swarm.size / self._size - 1 for peer in self._peers.values()]
        peer_seconds = self._size * MEASURE_S
        a_second = (self._dht.bytes + self._sent_along * RECORD_BYTES) / peer_seconds
        return {
            "peers": self._size,
            "sent": a_second,
            "received": a_second,
            "messages": self._dht.messages / peer_seconds,
            "busiest_key": max(self._dht.key_bytes.values()) / MEASURE_S,
            "known": sum(known_by.values()) / self._size,
            "partner_found": self._found / self._offers,
            "mixing": self._shrunk / self._shrunk_ideal,
            "dispersion": float(np.var(settled) / np.mean(settled)),
            "size_error": math.sqrt(sum(error**2 for error in sizes) / len(sizes)),
            "known_after_s": median(self._known_after.values()) if self._known_after else None,
            "forgotten_after_s": max(self._forgotten_after, default=None),
        }


if __name__ == "__main__":
    main()
