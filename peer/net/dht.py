"""Peer discovery through signed, expiring records in a distributed hash table (DHT).

The records of a run are distributed across the keys "RUN_ID/0", "RUN_ID/1", and so on. Each key maps peer ids to signed
records. The number of keys grows with the size of the swarm, so each node's storage and traffic remain bounded. A peer
reads a few random keys at a time (`peer.net.dht_keys`). A node accepts and stores a value only if it is valid and
belongs to the given key.

Only a *server* stores values. A node that cannot be dialed is a *client*, because nobody could read what it stores.

The node recovers from failures automatically. If p2pd exits, it is restarted with the same key and port. Connections to
unreachable bootstrap nodes are retried. The addresses of other nodes are saved, so that a swarm survives the loss of
its bootstrap nodes.

Records are defined by SignedRecord and Record in proto/peer.proto. Any node can store another peer's record, but no
node can modify it. All fields have size or range limits and are validated before use.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import math
import random
import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path

from google.protobuf.message import DecodeError

from peer.errors import ConfigError, ProtocolError, Unreachable
from peer.net.addresses import Multiaddr, location_of, parse_address, parse_multiaddr, with_key
from peer.net.base import LONGEST_LIFE_S, BootstrapFailure, Claims, Member, cancel_tasks
from peer.net.dht_keys import SwarmSize, key_of
from peer.net.dht_time import DhtClock
from peer.net.hivemind_node import STARTUP_TIMEOUT_S, Credentials, HivemindNode
from peer.net.identity import Identity, peer_id_of, verify
from peer.net.lookup import look_up
from peer.net.records.liveness import LIFE_S
from peer.net.records.summary import StateSummary
from peer.net.records.token_count import MAX_TOKENS
from peer.net.tickets import PEER_ID
from peer.net.version import PROTOCOL, Version
from peer.net.wire.peer_pb2 import Record, SignedRecord
from peer.system import files
from peer.system.tasks import start_service

ENVELOPE = 2
_ENVELOPE_FIELDS = frozenset(
    ("envelope", "protocol", "release", "run_id", "peer_id", "addresses", "expires_s", "node", "swarm_size", "ticket")
)
"""Record fields that every protocol version can read.

These fields and their validation rules must be the same in all versions, as must `RECORD_DOMAIN`, `MAX_RECORD_BYTES`,
and `MAX_ADDRESSES`.
"""

RECORD_DOMAIN = b"peerloom record v1\0"
MAX_RECORD_BYTES = 2048
MAX_ADDRESSES = 8
MAX_PARTNERS = 4
_MEASURES = {"loss": 1e4, "tokens_per_s": 1e12, "up_bits_per_s": 1e15, "step_work": 1e15, "sweep_s": 1e9}
"""Mapping from each numeric field of `Claims` to its highest plausible value."""

MAX_ROUND = MAX_SWARM_SIZE = 10**9
_RECORD_RUN_ID = re.compile(r"[A-Za-z0-9._-]{1,128}")
_RELEASE = re.compile(r"[0-9A-Za-z.+!-]{0,32}")
_PUBLIC_KEY = re.compile("[0-9a-f]{64}")


def sign_record(member: Member, identity: Identity) -> bytes:
    """Serialize and sign a member's record.

    Raises:
        ProtocolError: If the record would fail validation by `open_record`.
    """
    claims = member.claims
    record = Record(
        envelope=ENVELOPE,
        protocol=member.version.protocol,
        release=member.version.release,
        run_id=member.run_id,
        peer_id=member.peer_id,
        addresses=map(location_of, member.addresses),
        round=member.round,
        shard=member.shard,
        expires_s=member.expires_s,
        node=member.node,
        swarm_size=member.swarm_size,
        ticket=member.ticket,
        summary=claims.state.to_wire(),
        work=min(claims.work, MAX_TOKENS),
        overloaded=claims.is_overloaded,
        **{name: getattr(claims, name) for name in _MEASURES if _is_plausible(name, getattr(claims, name))},
        partners=[partner for partner in claims.partners if PEER_ID.fullmatch(partner)][:MAX_PARTNERS],
    ).SerializeToString()
    signed = SignedRecord(
        record=record, public_key=identity.public_key, signature=identity.sign(RECORD_DOMAIN + record)
    ).SerializeToString()
    open_record(signed)
    return signed


def open_record(data: bytes, envelope_only: bool = False) -> Member:
    """Validate a signed record and return its content.

    This function does not check whether the record has expired. A record without addresses is a tombstone. If
    `envelope_only` is set or the record uses a different protocol version, all fields outside the envelope are ignored.

    Raises:
        ProtocolError: If the record is too large, is malformed, or has an invalid signature.
    """
    if len(data) > MAX_RECORD_BYTES:
        raise ProtocolError("bad-record", f"the record size of {len(data)} bytes exceeds {MAX_RECORD_BYTES} bytes")
    try:
        signed = SignedRecord.FromString(data)
        record = Record.FromString(signed.record)
    except DecodeError as error:
        raise ProtocolError("bad-record", "the record cannot be decoded") from error
    if record.peer_id != peer_id_of(signed.public_key):
        raise ProtocolError("bad-record", "the peer id does not match the public key")
    if not verify(signed.public_key, RECORD_DOMAIN + signed.record, signed.signature):
        raise ProtocolError("bad-record", "the signature is invalid")
    if envelope_only or record.protocol != PROTOCOL:
        record = Record(**{name: getattr(record, name) for name in _ENVELOPE_FIELDS})
    _check(record)
    measures = {name: getattr(record, name) for name in _MEASURES if record.HasField(name)}
    state = StateSummary.from_wire(record.summary)
    claims = Claims(
        **measures,
        partners=tuple(record.partners),
        state=state,
        work=min(record.work, MAX_TOKENS),
        is_overloaded=record.overloaded,
    )
    addresses = tuple(with_key(signed.public_key, place) for place in record.addresses)
    return Member(
        run_id=record.run_id,
        peer_id=record.peer_id,
        addresses=addresses,
        round=record.round,
        shard=record.shard,
        expires_s=record.expires_s,
        claims=claims,
        node=record.node,
        swarm_size=record.swarm_size,
        signed=data,
        version=Version(record.protocol, record.release if _RELEASE.fullmatch(record.release) else ""),
        ticket=record.ticket,
    )


def _is_plausible(name: str, value: float | None) -> bool:
    return value is not None and 0 <= value <= _MEASURES[name]  # returns False for NaN


def _check(record: Record) -> None:
    checks = {  # NaN values also fail these comparisons
        "envelope": record.envelope == ENVELOPE,
        "run_id": _RECORD_RUN_ID.fullmatch(record.run_id),
        "expires_s": 0 < record.expires_s < math.inf,
        "addresses": len(record.addresses) <= MAX_ADDRESSES,
        "round": record.round <= MAX_ROUND,
        "swarm_size": 1 <= record.swarm_size <= MAX_SWARM_SIZE,
        "partners": len(record.partners) <= MAX_PARTNERS and all(map(PEER_ID.fullmatch, record.partners)),
        **{name: _is_plausible(name, getattr(record, name)) for name in _MEASURES},
    }
    if invalid := [name for name, is_valid in checks.items() if not is_valid]:
        raise ProtocolError("bad-record", f"invalid {', '.join(invalid)}")
    try:
        for address in record.addresses:
            location, _, relay_key = address.partition("/")
            parse_address(location)
            if "/" in address and not _PUBLIC_KEY.fullmatch(relay_key):
                raise ValueError(f"{address[:80]!r} has an invalid relay key")
        if record.node:
            parse_multiaddr(record.node)
    except (ValueError, ConfigError) as error:
        raise ProtocolError("bad-record", str(error)) from error


CLOCK_SLACK_S = 60.0

KNOWN_FILE = "known-peers.txt"
MAX_KNOWN = 32
MERGE_PEERS = 2
"""Number of known nodes outside the routing table that are contacted periodically to repair network partitions."""

JOIN_TIMEOUT_S = 5.0
STRAGGLER_S = 1.0
"""Time for which a node waits for further nodes once one has answered. The others are tried again later."""

ANSWER_TIMEOUT_S = 15.0
READ_TIMEOUT_S = 8.0
TICK_S = 1.0
RETRY_S = 5.0
MAX_RETRY_S = 60.0

# The result is cached because several nodes return the same record.
_open_record = functools.lru_cache(maxsize=4096)(open_record)


def dht_key(signed: bytes, expires_s: float, now_s: float) -> tuple[str, str] | None:
    """Return the DHT key and sub-key of a signed record, or None if the record is invalid.

    Validation is lenient because hivemind rejects an entire response if it contains one invalid value. Expired records
    are accepted, since nodes may still return them. Only the version-independent fields (the envelope) are validated,
    since nodes that use a different protocol version cannot check the remaining fields.

    Args:
        signed: The serialized record.
        expires_s: Expiry time of the DHT value, which must equal the expiry time of the record.
        now_s: The DHT's current Unix time.
    """
    if expires_s > now_s + LONGEST_LIFE_S + CLOCK_SLACK_S:
        return None
    member = verified_record(signed) or verified_record(signed, envelope_only=True)
    return (_record_key(member), member.peer_id) if member and member.expires_s == expires_s else None


def _record_key(member: Member) -> str:
    """Return the DHT key of a record. The record's peer id is used as the sub-key."""
    return f"{member.run_id}/{key_of(member.peer_id, member.swarm_size)}"


def verified_record(signed: object, envelope_only: bool = False) -> Member | None:
    """Return the content of a signed record, or None if the record is invalid."""
    if not isinstance(signed, bytes) or len(signed) > MAX_RECORD_BYTES:
        return None
    try:
        return _open_record(signed, envelope_only)
    except ProtocolError:
        return None


class Dht:
    """DHT node that publishes this peer's records and reads the records of other peers.

    Args:
        home: Folder that contains the list of known nodes and the identity from which the node's key is derived.
        bootstraps: Multiaddrs of other nodes.
        announce: Host and port (0 for the node's own port) to advertise instead of this machine's addresses.
        retry_s: Initial delay between reconnection attempts, in seconds.
        clock: Source of DHT time.
        secret: See `peer.net.network.Endpoint`.
        is_server: Whether the node starts as a server. See `set_server`.
    """

    def __init__(
        self,
        home: Path,
        bootstraps: Sequence[str] = (),
        announce: tuple[str, int] | None = None,
        retry_s: float = RETRY_S,
        clock: DhtClock | None = None,
        secret: str | None = "",
        is_server: bool = True,
    ) -> None:
        self.is_server = is_server
        self._secret = secret
        self._home = home
        self._bootstraps = [parse_multiaddr(text) for text in bootstraps]
        self.port = 0
        self._listen: str | None = None
        self._random = random.Random()
        self._announce = announce
        self._retry_s = retry_s
        self._clock = clock or DhtClock()
        self._node: HivemindNode | None = None
        self._tasks: list[asyncio.Task[None]] = []
        self._earlier_bytes = 0
        self._sizes: defaultdict[str, SwarmSize] = defaultdict(SwarmSize)
        self._known: list[str] = []
        self._record_nodes: list[str] = []
        self.multiaddrs: tuple[str, ...] = ()

    async def start(self, port: int = 0, listen: str | None = None) -> None:
        """Listen on a TCP port (0 selects a free port) and spend up to a few seconds connecting to bootstrap nodes.

        Raises:
            ConfigError: If the port is in use or the key is corrupted.
            Unreachable: If p2pd does not start.
        """
        self.port = port
        self._listen = listen
        identity = Identity.load(self._home)
        self._key = identity.dht_key()
        self._credentials = Credentials(
            identity.peer_id, self._secret, frozenset(each.key for each in self._bootstraps)
        )
        self._known = read_known(self._home / KNOWN_FILE)
        await self._start_node()
        self._tasks = [start_service(self._watch()), start_service(self._sync_clock_forever())]

    def now(self) -> float:
        """Return the DHT's Unix time, which is used for record expiry."""
        return self._clock.now()

    @property
    def is_isolated(self) -> bool:
        """Whether this node cannot reach any other node even though bootstrap nodes are configured."""
        return bool(self._bootstraps) and (self._node is None or not self._node.neighbors)

    @property
    def bootstraps(self) -> list[Multiaddr]:
        """The addresses of the bootstrap nodes, starting with those that have answered."""
        reached = self._node.reached if self._node else set()
        return sorted(self._bootstraps, key=lambda each: each not in reached)

    @property
    def transferred_bytes(self) -> int:
        """An estimate of the number of bytes that this node has sent and received."""
        return self._earlier_bytes + (self._node.transferred_bytes if self._node else 0)

    async def set_server(self, is_server: bool) -> None:
        """Begin or cease to store values for other nodes."""
        was_server, self.is_server = self.is_server, is_server
        if self._node is not None and is_server != was_server:
            self._node.set_server(is_server)
            await self._node.find_neighbors(JOIN_TIMEOUT_S)

    @property
    def bootstrap_failures(self) -> tuple[BootstrapFailure, ...]:
        """The bootstrap nodes that are missing from the routing table."""
        node = self._node
        if node is None:
            return tuple(BootstrapFailure(str(each)) for each in self._bootstraps)
        neighbors = node.neighbors
        missing = [each for each in self._bootstraps if each.key not in neighbors]
        return tuple(BootstrapFailure(str(each), node.wrong_keys.get(each)) for each in missing)

    @property
    def bootstrap_ids(self) -> Collection[str]:
        """The peer ids of the bootstrap nodes that have answered."""
        return list(self._node.bootstrap_ids.values()) if self._node else []

    def swarm_size(self, run_id: str) -> SwarmSize:
        """Return the number of live peers in a run, as estimated by `members`."""
        return self._sizes[run_id]

    async def members(self, run_id: str, everyone: bool = False, including: Collection[str] = ()) -> list[Member]:
        """Return a run's valid records, as described in `Network.members`. A lookup that times out finds nothing."""
        read_keys = functools.partial(self._read, run_id)
        found = await look_up(read_keys, self._sizes[run_id], self._random, self.now, everyone, including)
        # p2pd does not propagate addresses that it considers unreachable, such as some private addresses.
        nodes = [record.node for record in found if record.addresses and record.node]
        nodes = self._random.sample(nodes, min(MAX_KNOWN // 4, len(nodes)))
        self._record_nodes = list(dict.fromkeys([*nodes, *self._record_nodes]))[: MAX_KNOWN // 2]
        return found

    async def _read(self, run_id: str, keys: Sequence[int], thorough: bool = False) -> list[list[Member]]:
        """Return the valid records stored under each key, omitting keys whose lookup timed out.

        If `thorough` is set, the records of all replicas are merged.
        """
        if self._node is None:
            return []
        names, now_s = [f"{run_id}/{key}" for key in keys], self.now()
        found = await self._node.get(names, READ_TIMEOUT_S, math.inf if thorough else now_s + LIFE_S / 2)
        opened = [map(verified_record, entries.values()) for entries in found.values()]
        return [[record for record in records if record and record.expires_s > now_s] for records in opened]

    async def join(self, address: Multiaddr) -> None:
        """Connect to another node. If the node does not respond, retry later instead of raising an exception."""
        self._known = list(dict.fromkeys([*self._known, str(address)]))[:MAX_KNOWN]
        if self._node is not None:
            await self._join(self._node, [address])

    def add_bootstrap(self, address: Multiaddr) -> None:
        """Connect to another bootstrap node now, and keep retrying whenever it is not connected."""
        if address not in self._bootstraps and (self._node is None or address.key != self._node.key):
            self._bootstraps.append(address)
            if self._node is not None:
                self._tasks.append(start_service(self.join(address)))

    async def close(self) -> None:
        """Stop the node and its child process.

        This method is idempotent, takes at most a few seconds, and never raises.
        """
        tasks, self._tasks = self._tasks, []
        await cancel_tasks(tasks)
        if self._node is not None:
            await self._save_known(self._node)
        await self._stop_node()

    async def _stop_node(self) -> None:
        self._earlier_bytes = self.transferred_bytes
        node, self._node = self._node, None
        if node is not None:
            await node.stop()

    async def _start_node(self) -> None:
        def value_key(signed: bytes, expires_s: float) -> tuple[str, str] | None:
            return dht_key(signed, expires_s, self.now())

        try:
            # This timeout is needed because hivemind's timeout covers only part of the startup sequence.
            async with asyncio.timeout(STARTUP_TIMEOUT_S):
                node = await HivemindNode.start(
                    self._key, self.port, self._announce, value_key, self._clock, self._listen, self._credentials
                )
        except TimeoutError:
            raise Unreachable(f"p2pd did not start on this machine within {STARTUP_TIMEOUT_S:g} s; try again") from None
        self.port = node.port
        self.multiaddrs = node.multiaddrs
        self._bootstraps = [address for address in self._bootstraps if address.key != node.key]
        node.set_server(self.is_server)
        self._node = node
        await self._join(node, self._bootstraps)

    async def _join(self, node: HivemindNode, addresses: Sequence[Multiaddr]) -> None:
        """Connect to the given nodes, falling back to previously known nodes if the routing table remains empty."""
        missing = [address for address in addresses if address.key not in node.neighbors]
        if not await _connect(node, missing) and not node.neighbors:
            await _connect(node, self._unconnected(node))
        await node.sync_clock()

    def _unconnected(self, node: HivemindNode) -> list[Multiaddr]:
        """Return the known nodes that are missing from the routing table."""
        remembered = [parse_multiaddr(text) for text in dict.fromkeys([*self._record_nodes, *self._known])]
        return [address for address in remembered if address.key not in {node.key, *node.neighbors}]

    async def _watch(self) -> None:
        """Monitor the node until cancelled, restarting it after a failure and restoring lost connections."""
        pause_s, tries = self._retry_s, 0
        while True:
            node = self._node
            if node is None or not await self._wait_and_check(node, pause_s):
                await self._stop_node()
                try:
                    await self._start_node()
                # An OSError is raised if, for example, there are too many open files.
                except (ConfigError, Unreachable, OSError):
                    await asyncio.sleep(pause_s)
            else:
                await self._join(node, self._bootstraps)
                # Contact known nodes that are not connected, in order to recover from network partitions.
                unconnected = self._unconnected(node)
                await _connect(node, self._random.sample(unconnected, min(MERGE_PEERS, len(unconnected))))
                await self._save_known(node)
            # Keep retrying while any bootstrap node is disconnected, because it may belong to a separate partition of
            # the swarm.
            settled = self._node is not None and {each.key for each in self._bootstraps} <= self._node.neighbors
            tries = 0 if settled else tries + 1
            pause_s = MAX_RETRY_S if settled else min(2 ** min(tries, 20) * self._retry_s, MAX_RETRY_S)

    async def _wait_and_check(self, node: HivemindNode, pause_s: float) -> bool:
        """Wait, and return whether the node still works.

        An isolated node waits only briefly. If there is a single server, one late answer is enough to isolate it.
        """
        for _ in range(math.ceil(pause_s / self._retry_s)):
            if await node.wait_for_exit(self._retry_s):
                return False
            if self.is_isolated:
                break
        return await node.neighbor_addresses(ANSWER_TIMEOUT_S) is not None

    async def _sync_clock_forever(self) -> None:
        """Periodically synchronize the clock with neighbors and save the addresses of new ones until cancelled.

        Nodes can find each other's records only after they agree on the time.
        """
        seen: frozenset[str] = frozenset()
        while True:
            await asyncio.sleep(TICK_S)
            if (node := self._node) is None:
                continue
            await node.sync_clock()
            if node.neighbors - seen and len(self._known) < MAX_KNOWN:
                # Save new neighbors immediately, because the node through which they were discovered may disconnect at
                # any time.
                await self._save_known(node)
            seen = node.neighbors

    async def publish(self, signed: bytes) -> bool:
        """Store a signed record in the DHT.

        Records expire, so the caller must renew them periodically. Network failures do not raise an exception.

        Returns:
            True if at least one node accepted the record as new.
        """
        member = open_record(signed)
        if self._node is None or member.expires_s <= self.now():
            return False
        return await self._node.store(_record_key(member), member.peer_id, signed, member.expires_s)

    async def _save_known(self, node: HivemindNode) -> None:
        fresh = [str(address) for address in await node.neighbor_addresses(1.0) or ()]
        known = list(dict.fromkeys([*fresh, *self._record_nodes, *self._known]))[:MAX_KNOWN]
        if known != self._known:
            self._known = known
            with contextlib.suppress(OSError):
                files.write_atomically(self._home / KNOWN_FILE, "".join(f"{line}\n" for line in known).encode("ascii"))


async def _connect(node: HivemindNode, addresses: Iterable[Multiaddr]) -> bool:
    """Connect to nodes concurrently, and return whether any of them has answered."""
    attempts = [asyncio.create_task(node.connect(address, JOIN_TIMEOUT_S)) for address in addresses]
    try:
        for attempt in asyncio.as_completed(attempts):
            if await attempt:
                await asyncio.wait(attempts, timeout=STRAGGLER_S)
                return True
        return False
    finally:
        await cancel_tasks(attempts)


def read_known(path: Path) -> list[str]:
    """Read the multiaddrs of known nodes from a file and return them with the most recent first.

    Returns an empty list if the file is missing or corrupted.
    """
    with contextlib.suppress(OSError, ValueError, ConfigError):
        return [str(parse_multiaddr(line)) for line in path.read_text("ascii").split()[:MAX_KNOWN]]
    return []
