"""Peer discovery through signed, expiring records in a distributed hash table (DHT).

The records of a run are distributed across the keys "RUN_ID/0", "RUN_ID/1", and so on. Each key maps peer ids to signed
records. The number of keys grows with the size of the swarm, so each node's storage and traffic remain bounded. A peer
reads a few random keys at a time (`peer.net.dht_keys`). A node accepts and stores a value only if it is valid and
belongs to the given key.

Only a *server* stores values. A node that cannot be dialed is a *client*, because nobody could read what it stores.

A node also *checks in* with its bootstrap nodes, to read their time (`peer.net.dht_time`) and to leave its last record
with them (`peer.net.records.archive`).

Connections to unreachable bootstrap nodes are retried. The addresses of other nodes are saved, so that a swarm survives
the loss of its bootstrap nodes.

Records are defined by SignedRecord and Record in proto/peer.proto. Any node can store another peer's record, but no
node can modify it. All fields have size or range limits and are validated before use.
"""

import asyncio
import contextlib
import functools
import math
import random
import re
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Sequence
from pathlib import Path

from google.protobuf.message import DecodeError

from peer.errors import ConfigError, ProtocolError, Unreachable
from peer.net.addresses import Multiaddr, Zone, format_key, location_of, parse_address, parse_multiaddr, with_key
from peer.net.base import LONGEST_LIFE_S, BootstrapFailure, Claims, Member, cancel_tasks, find_responsive
from peer.net.dht_keys import SwarmSize, key_of
from peer.net.dht_time import TOLERANCE_S, DhtClock
from peer.net.hivemind_node import RPC_TIMEOUT_S, HivemindNode
from peer.net.identity import Identity, peer_id_of, verify
from peer.net.lookup import look_up
from peer.net.obstacles import Obstacle
from peer.net.records.archive import MAX_FOUND, RecordArchive
from peer.net.records.liveness import LIFE_S, RETENTION_S
from peer.net.records.summary import StateSummary
from peer.net.tickets import PEER_ID
from peer.net.version import PROTOCOL, RELEASE, Version
from peer.net.wire.peer_pb2 import CheckInRequest, CheckInResponse, Record, SignedRecord
from peer.progress.stage import Stage
from peer.progress.token_count import MAX_TOKENS
from peer.system import files, formats, runtime
from peer.system.tasks import start_service
lazy from peer.net.dht_transport import DhtTransport
lazy from peer.net.pipes import Pipe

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
        is_overloaded=claims.is_overloaded,
        alarms=claims.alarms,
        has_own_data=claims.has_own_data,  # None leaves the field unset.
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
        is_overloaded=record.is_overloaded,
        alarms=record.alarms,
        has_own_data=record.has_own_data if record.HasField("has_own_data") else None,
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
        version=Version(record.protocol, record.release if RELEASE.fullmatch(record.release) else ""),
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


MAX_LIFE_S = LONGEST_LIFE_S + 60.0
"""Longest remaining lifetime of a valid record, with a margin for the difference between two clocks."""

CHECK_IN_S = 20.0
ARCHIVE_S = 120.0
"""Interval at which a peer sends its record to the bootstrap nodes, and at which they write their archives."""

ARCHIVE_FILE = "archived-records"
KNOWN_FILE = "known-peers.txt"
MAX_KNOWN = 32
MERGE_PEERS = 2
"""Number of known nodes outside the routing table that are contacted periodically to repair network partitions."""

JOIN_TIMEOUT_S = 7.0
READ_TIMEOUT_S = 8.0
TICK_S = 1.0
PING_S = 20.0
"""Mean interval between pings of one neighbor. It is longer if that would take more than one ping per tick."""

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
    if expires_s > now_s + MAX_LIFE_S:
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
        home: Folder that contains the list of known nodes and the archive.
        transport: Carries the node's calls. Its dialer is given the bootstrap nodes as gateways.
        bootstraps: Multiaddrs of other nodes.
        retry_s: Initial delay between reconnection attempts, in seconds.
        clock: Source of DHT time.
        is_member: Returns whether a record belongs in the archive.
        is_server: Whether the node starts as a server. See `set_server`.
    """

    def __init__(
        self,
        home: Path,
        transport: DhtTransport,
        bootstraps: Sequence[str] = (),
        retry_s: float = RETRY_S,
        clock: DhtClock | None = None,
        is_member: Callable[[Member], bool] = lambda _: True,
        is_server: bool = True,
    ) -> None:
        self.is_server = is_server
        self._is_member = is_member
        self._archive = RecordArchive(self._is_retained)
        # The contents of `ARCHIVE_FILE`, which is rewritten only if the archive differs from them.
        self._saved_archive: list[bytes] = []
        self._archive_due_s: dict[str, float] = {}  # by run id
        self._home = home
        self._configured = [parse_multiaddr(text) for text in bootstraps]
        self._auxiliaries: Sequence[Multiaddr] = ()
        # The keys of former auxiliary peers, which are no longer used as bootstrap nodes.
        self._dismissed: set[str] = set()
        self._transport = transport
        self._own_key = format_key(transport.public_key)
        self._random = random.Random()
        self._retry_s = retry_s
        self._clock = clock or DhtClock()
        self._checked_s = self.now()
        self._node: HivemindNode | None = None
        self._tasks: list[asyncio.Task[None]] = []
        self._sizes: defaultdict[str, SwarmSize] = defaultdict(SwarmSize)
        self._known: list[str] = []
        self._nodes_from_records: list[str] = []
        transport.dialer.list_bootstraps = lambda: [each.peer for each in self._bootstraps]
        transport.dialer.list_gateways = lambda: self.gateways

    async def start(self) -> None:
        """Begin to answer other nodes, and spend up to a few seconds connecting to bootstrap nodes."""

        def value_key(signed: bytes, expires_s: float) -> tuple[str, str] | None:
            return dht_key(signed, expires_s, self.now())

        self._saved_archive = read_archive(self._home / ARCHIVE_FILE)
        for record in filter(None, map(verified_record, self._saved_archive)):
            self._archive.add(record)
        self._known = read_known(self._home / KNOWN_FILE)
        self._node = node = await HivemindNode.start(self._transport, value_key, self._clock, self._answer)
        node.set_server(self.is_server)
        await self._join(node, self._bootstraps)
        self._tasks += [
            start_service(self._watch(node)),
            start_service(self._watch_neighbors()),
            start_service(_repeat(CHECK_IN_S, self._sync_clock)),
            start_service(_repeat(ARCHIVE_S, self._save_archive)),
        ]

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
        gateways = self.gateways
        return sorted(self._bootstraps, key=lambda each: each.peer not in gateways)

    @property
    def gateways(self) -> list[str]:
        """The "KEY@host:port" addresses at which bootstrap nodes are connected without the help of another one."""
        found = map(self._transport.connection_to, dict.fromkeys(each.public_key for each in self._bootstraps))
        return [each.address for each in found if each and not each.is_forwarded]

    @property
    def _bootstraps(self) -> list[Multiaddr]:
        """The nodes of the join link, followed by the auxiliary peers.

        Former auxiliary peers are left out, unless no other node remains.
        """
        others = [each for each in dict.fromkeys([*self._configured, *self._auxiliaries]) if each.key != self._own_key]
        return [each for each in others if each.key not in self._dismissed] or others

    async def open_pipe(self, public_key: bytes, caller: Zone, is_last_hop: bool) -> Pipe:
        """Find a node by its key, and return a pipe to its server. See `Dialer.open_pipe`.

        Raises:
            Unreachable: If no node with this key answers.
        """
        if (node := self._node) is not None and len(public_key) == len(self._transport.public_key):
            if not self._transport.addresses_of(public_key):
                await node.find_neighbors(RPC_TIMEOUT_S, public_key)
            if await node.ping(format_key(public_key)) and (connection := self._transport.connection_to(public_key)):
                addresses = self._transport.addresses_of(public_key)
                return await self._transport.dialer.open_pipe(connection, addresses, caller, is_last_hop)
        raise Unreachable("no such node is known")

    async def set_server(self, is_server: bool) -> None:
        """Begin or cease to store values for other nodes."""
        was_server, self.is_server = self.is_server, is_server
        if self._node is not None and is_server != was_server:
            self._node.set_server(is_server)
            await self._node.find_neighbors(JOIN_TIMEOUT_S)

    @property
    def bootstrap_failures(self) -> tuple[BootstrapFailure, ...]:
        """The bootstrap nodes that are missing from the routing table."""
        neighbors = self._node.neighbors if self._node else frozenset()
        obstacles = self._transport.dialer.obstacles
        missing = [each for each in self._bootstraps if each.key not in neighbors]
        return tuple(BootstrapFailure(str(each), obstacles.get(each.peer, Obstacle.SILENCE)) for each in missing)

    @property
    def bootstrap_ids(self) -> Collection[str]:
        """The peer ids of the bootstrap nodes."""
        return list(dict.fromkeys(peer_id_of(each.public_key) for each in self._bootstraps))

    async def ping_bootstraps(self) -> bool:
        """Return whether a bootstrap node that is connected still answers."""
        if (node := self._node) is None:
            return False
        keys = node.neighbors & {each.key for each in self._bootstraps}
        return any(await asyncio.gather(*map(node.ping, keys)))

    def swarm_size(self, run_id: str) -> SwarmSize:
        """Return the number of live peers in a run, as estimated by `members`."""
        return self._sizes[run_id]

    async def members(self, run_id: str, everyone: bool = False, including: Collection[str] = ()) -> list[Member]:
        """Return a run's valid records, as described in `Network.members`. A lookup that times out finds nothing."""
        read_keys = functools.partial(self._read, run_id)
        found = await look_up(read_keys, self._sizes[run_id], self._random, self.now, everyone, including)
        # Remember some of the DHT nodes that the records name, so that `_watch` can contact them. Lookups alone would
        # not find a node in another partition.
        guard = self._transport.dialer.guard
        nodes = [record.node for record in found if record.is_dialed and record.node]
        nodes = [each for each in nodes if guard.permits(parse_multiaddr(each).peer, guard.swarm_zone)]
        nodes = self._random.sample(nodes, min(MAX_KNOWN // 4, len(nodes)))
        self._nodes_from_records = list(dict.fromkeys([*nodes, *self._nodes_from_records]))[: MAX_KNOWN // 2]
        return found

    async def _read(self, run_id: str, keys: Sequence[int], thorough: bool = False) -> list[list[Member]]:
        """Return the valid records stored under each key, omitting keys whose lookup timed out.

        If `thorough` is set, the records of all replicas are merged.
        """
        if self._node is None:
            return []
        names = [f"{run_id}/{key}" for key in keys]
        now_s = self.now()
        # Unless the read is thorough, it stops at the first replica that has a record with half of its lifetime left.
        found = await self._node.get(names, READ_TIMEOUT_S, math.inf if thorough else now_s + LIFE_S / 2)
        opened = [map(verified_record, entries.values()) for entries in found.values()]
        return [[record for record in records if record and record.expires_s > now_s] for records in opened]

    async def join(self, address: Multiaddr) -> None:
        """Connect to another node. If the node does not respond, retry later instead of raising an exception."""
        self._known = list(dict.fromkeys([*self._known, str(address)]))[:MAX_KNOWN]
        if self._node is not None:
            await self._join(self._node, [address])

    def set_auxiliaries(self, appointed: Sequence[Multiaddr], dismissed: Sequence[Multiaddr]) -> None:
        """Use the appointed nodes as bootstrap nodes from now on, and stop dialing the dismissed ones."""
        before = self._bootstraps
        keys = self._dismissed | {each.key for each in (*dismissed, *self._auxiliaries)}
        self._dismissed = keys - {each.key for each in appointed}
        self._auxiliaries = appointed
        if self._node is not None:
            self._tasks += [start_service(self.join(each)) for each in self._bootstraps if each not in before]

    async def close(self) -> None:
        """Stop the node and its transport.

        This method is idempotent, takes at most a few seconds, and never raises.
        """
        tasks, self._tasks = self._tasks, []
        await cancel_tasks(tasks)
        if self._node is not None:
            await self._save_archive()
            self._save_known(self._node)
        self._node = None
        await self._transport.close()

    async def _join(self, node: HivemindNode, addresses: Sequence[Multiaddr]) -> None:
        """Connect to the given nodes, falling back to previously known nodes if the routing table remains empty."""
        missing = [address for address in addresses if address.key not in node.neighbors]
        if await _connect(node, missing):
            await self._sync_clock()
        elif not node.neighbors:
            await _connect(node, self._unconnected(node))

    def _unconnected(self, node: HivemindNode) -> list[Multiaddr]:
        """Return the known nodes that are missing from the routing table."""
        remembered = [parse_multiaddr(text) for text in dict.fromkeys([*self._nodes_from_records, *self._known])]
        return [address for address in remembered if address.key not in {node.key, *node.neighbors, *self._dismissed}]

    async def _watch(self, node: HivemindNode) -> None:
        """Restore lost connections until cancelled."""
        pause_s = self._retry_s
        tries = 0
        while True:
            for _ in range(math.ceil(pause_s / self._retry_s)):
                await asyncio.sleep(self._retry_s)
                # An isolated node retries without backing off. If the swarm has a single DHT server, one late answer is
                # enough to remove that server from the routing table, and thus to isolate this node.
                if self.is_isolated:
                    break
            await self._join(node, self._bootstraps)
            # Contact known nodes that are not connected, in order to recover from network partitions.
            unconnected = self._unconnected(node)
            await _connect(node, self._random.sample(unconnected, min(MERGE_PEERS, len(unconnected))))
            self._save_known(node)
            # Keep retrying while any bootstrap node is disconnected, because it may belong to a separate partition of
            # the swarm.
            settled = {each.key for each in self._bootstraps} <= node.neighbors
            tries = 0 if settled else tries + 1
            pause_s = MAX_RETRY_S if settled else min(2 ** min(tries, 20) * self._retry_s, MAX_RETRY_S)

    async def _watch_neighbors(self) -> None:
        """Forget the neighbors that have vanished, and save the addresses of new ones, until cancelled."""
        seen: frozenset[str] = frozenset()
        while True:
            await asyncio.sleep(TICK_S)
            if (node := self._node) is None:
                continue
            self._check_clock(node)
            if self._random.random() < len(node.neighbors) * TICK_S / PING_S:
                await node.check_neighbors()
            if node.neighbors - seen and len(self._known) < MAX_KNOWN:
                # Save new neighbors immediately, because the node through which they were discovered may disconnect at
                # any time.
                self._save_known(node)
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

    async def archive(self, signed: bytes) -> None:
        """Leave a record with this node and the bootstrap nodes, if that is due or if the record is the last one.

        A tombstone and the record of a final model are sent at once, because those who are absent depend on them.
        """
        member = open_record(signed)
        self._archive.add(member)
        is_last = not member.addresses or member.summary.stage is Stage.FINAL
        is_due = is_last or runtime.uptime() >= self._archive_due_s.get(member.run_id, 0.0)
        if is_due and await self._check_in(CheckInRequest(record=signed)):
            self._archive_due_s[member.run_id] = runtime.uptime() + ARCHIVE_S

    async def last_records(self, run_id: str) -> list[Member]:
        """Return the latest record of each peer in the archives of this node and the bootstrap nodes."""
        found = self._archive.find(run_id)
        for response in (await self._check_in(CheckInRequest(run_id=run_id), READ_TIMEOUT_S)).values():
            records = map(verified_record, response.records[:MAX_FOUND])
            found += [each for each in records if each and each.run_id == run_id and self._is_retained(each)]
        return list({each.peer_id: each for each in sorted(found, key=lambda each: each.expires_s)}.values())

    async def _check_in(self, request: CheckInRequest, timeout_s: float = RPC_TIMEOUT_S) -> dict[str, CheckInResponse]:
        """Call the connected bootstrap nodes, and return their responses by key, in the order of the join link."""
        if (node := self._node) is None:
            return {}
        connected = node.neighbors - self._dismissed
        keys = dict.fromkeys(each.key for each in self._bootstraps if each.key in connected)
        responses = await asyncio.gather(*(node.check_in(key, request, timeout_s) for key in keys))
        return {key: response for key, response in zip(keys, responses, strict=True) if response is not None}

    def _answer(self, request: CheckInRequest) -> CheckInResponse:
        if (record := verified_record(request.record)) is not None:
            self._archive.add(record)
        records = [each.signed for each in self._archive.find(request.run_id)]
        return CheckInResponse(time_s=self.now(), records=records)

    async def _sync_clock(self) -> None:
        """Measure the offset to the first bootstrap node that answers."""
        began_s = runtime.uptime()
        responses = await self._check_in(CheckInRequest())
        if responses and self._node is not None:
            self._clock.correct(next(iter(responses.values())).time_s, runtime.uptime() - began_s)
            self._check_clock(self._node)

    def _check_clock(self, node: HivemindNode) -> None:
        """Clear the stored values if the DHT's time has jumped backward since the last call."""
        if self.now() < self._checked_s - 2 * TOLERANCE_S:
            node.clear_storage()
        self._checked_s = self.now()

    def _is_retained(self, record: Member) -> bool:
        return -RETENTION_S < record.expires_s - self.now() <= MAX_LIFE_S and self._is_member(record)

    async def _save_archive(self) -> None:
        self._archive.prune()
        if (records := [each.signed for each in self._archive]) != self._saved_archive:
            with contextlib.suppress(OSError):
                await asyncio.to_thread(write_archive, self._home / ARCHIVE_FILE, records)
                self._saved_archive = records

    def _save_known(self, node: HivemindNode) -> None:
        known = list(dict.fromkeys([*node.neighbor_addresses, *self._nodes_from_records, *self._known]))[:MAX_KNOWN]
        if known != self._known:
            self._known = known
            with contextlib.suppress(OSError):
                files.write_atomically(self._home / KNOWN_FILE, "".join(f"{line}\n" for line in known).encode("ascii"))


async def _connect(node: HivemindNode, addresses: Sequence[Multiaddr]) -> set[Multiaddr]:
    """Connect to nodes concurrently, and return those that have answered. The others are tried again later."""
    return set(await find_responsive(addresses, lambda each: node.connect(each, JOIN_TIMEOUT_S), len(addresses)))


async def _repeat(interval_s: float, work: Callable[[], Awaitable[None]]) -> None:
    while True:
        await asyncio.sleep(interval_s)
        await work()


_SIGNED_PARTS = ("record", "public_key", "signature")


def read_archive(path: Path) -> list[bytes]:
    """Return the signed records in a file without verifying them, or none if it is missing or damaged."""
    with contextlib.suppress(OSError, ValueError, LookupError, TypeError):
        return [
            SignedRecord(**{name: bytes.fromhex(each[name]) for name in _SIGNED_PARTS}).SerializeToString()
            for each in formats.ARCHIVE.read(path)["records"]
        ]
    return []


def write_archive(path: Path, records: Sequence[bytes]) -> None:
    """Save signed records. The bytes that a peer has signed are opaque to the file, and pass on as they have arrived.

    Raises:
        OSError: If the file cannot be written.
    """
    parsed = map(SignedRecord.FromString, records)
    stored = [{name: getattr(each, name).hex() for name in _SIGNED_PARTS} for each in parsed]
    formats.ARCHIVE.write(path, {"records": stored})


def read_known(path: Path) -> list[str]:
    """Read the multiaddrs of known nodes from a file and return them with the most recent first.

    Returns an empty list if the file is missing or corrupted.
    """
    with contextlib.suppress(OSError, ValueError, ConfigError):
        return [str(parse_multiaddr(line)) for line in path.read_text("ascii").split()[:MAX_KNOWN]]
    return []
