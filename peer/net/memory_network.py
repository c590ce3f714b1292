"""An in-process network on a single event loop, whose peers can be killed, partitioned and slowed down.

Each peer has a `MemoryNetwork` on a shared `MemoryHub`. Messages are serialized, as with gRPC. They queue for the
sender's uplink and the receiver's downlink. Packet loss, TCP slow start and the latency of the DHT are not modeled.
No other traffic shares a connection, so frames are not paced, and a peer knows its bandwidth without measuring it.
"""

import asyncio
import contextvars
import math
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, replace

from peer.errors import PeerError, Unreachable
from peer.net.base import Access, BootstrapFailure, Member, Reachability, Serve, StaleLink, Stream
from peer.net.dht_keys import SwarmSize, key_of
from peer.net.ledbat import MIN_FRAME_BYTES, UNPACED_FRAME_BYTES, Bandwidth
from peer.net.lookup import look_up
from peer.net.records.liveness import RETENTION_S
from peer.net.wire.peer_pb2 import Message
from peer.system import runtime

PIPE_BYTES = 4 << 20
MAX_MESSAGE_BYTES = 4 << 20  # same as gRPC

MAX_BITS_PER_S = 1e9
"""The bandwidth that an unlimited connection reports."""

FRAME_S = 0.1
"""Time that it takes to send a frame, in seconds.

It is longer than on a real network, because shorter frames would make a simulation slower, and there is no other
traffic that long frames could delay.
"""


@dataclass(frozen=True)
class Connection:
    """A peer's access to the network. The one-way delay between two peers is the sum of their latencies."""

    up_bits_per_s: float = math.inf
    down_bits_per_s: float = math.inf
    latency_s: float = 0.0


class MemoryHub:
    """State shared by the networks of one process: records, open streams, and connectivity.

    Args:
        now: Returns the hub's Unix time, which determines when records expire.
        counts_headers: If False, only the weights in a message use bandwidth and count as traffic. A tiny model then
            behaves like a large one, for which offers, acknowledgments and records are negligible.
        packet_bytes: Streams take turns on a connection after this many bytes. A leg of a large model has many frames,
            so it hardly delays short messages. A tiny model needs smaller packets than frames for the same effect.
        uses_keys: If True, a lookup reads a few keys and estimates the swarm's size, as in the real DHT. Otherwise, it
            finds all records.
    """

    def __init__(
        self,
        now: Callable[[], float] = runtime.time,
        counts_headers: bool = True,
        packet_bytes: int = MAX_MESSAGE_BYTES,
        uses_keys: bool = False,
    ) -> None:
        self.now = now
        self.packet_bytes = packet_bytes
        self.uses_keys = uses_keys
        self._counts_headers = counts_headers
        self.records: dict[tuple[str, str], Member] = {}
        self.signed: dict[bytes, Member] = {}
        """Every record ever published, since peers also forward outdated ones."""

        self.up: dict[str, MemoryNetwork] = {}
        self.links: dict[_Link, None] = {}  # an ordered set
        self.swarm_size = 0
        """Swarm size estimate of all peers; 0 means the number of records."""

        self.found_by: dict[str, set[str]] = {}
        """Restricts which records a peer can find."""

        self.public_node: str | None = None
        """Id of the peer that runs the public node. By default, that node is always up, and in no partition group."""

        self._groups: dict[frozenset[str], dict[tuple[str, str], Member]] = {}  # the records when each was cut off

    def kill(self, peer_id: str) -> None:
        """Kill a peer like SIGKILL: its streams break, and its record remains until it expires."""
        network = self.up.pop(peer_id, None)
        if network is not None:
            network.die()
        self._break(lambda link: peer_id in link.peers)

    def partition(self, *groups: Iterable[str]) -> None:
        """Isolate each group from all other peers until the next call; with no groups, heal the partition.

        Records from across the partition remain visible in their last state until they expire.
        """
        self._groups = {group: self._groups.get(group, dict(self.records)) for group in map(frozenset, groups)}
        self._break(lambda link: not self.connected(*link.peers))

    def connected(self, one: str, other: str) -> bool:
        """Return whether two peers can reach each other."""
        return all((one in group) == (other in group) for group in self._groups)

    def find_record(self, reader: str, run_id: str, writer: str) -> Member | None:
        """Return a record as one peer sees it: across a partition, as it was when the two were separated."""
        cuts = (records for group, records in self._groups.items() if (reader in group) != (writer in group))
        return next(cuts, self.records).get((run_id, writer))

    def size_of(self, message: Message) -> int:
        """Return the number of bytes of bandwidth that a message uses."""
        if self._counts_headers:
            return message.ByteSize()
        return len(message.frame.payload) + len(message.fragment.payload)

    def _break(self, is_broken: Callable[[_Link], bool]) -> None:
        for link in [link for link in self.links if is_broken(link)]:
            link.cut("the remote peer disconnected")


class MemoryNetwork:
    """One peer's `peer.net.base.Network` on a hub; its address is its peer id with port 1.

    Attributes:
        connection: The bandwidth and latency. A new value applies to the messages that are sent afterwards.
        sent_bytes: Total size of the messages that this peer has sent.
    """

    def __init__(self, hub: MemoryHub, peer_id: str, connection: Connection | None = None) -> None:
        self.connection = connection or Connection()
        self.sent_bytes = 0
        self._up_free_s = -math.inf
        self._down_free_s = -math.inf
        self._context = contextvars.Context()
        self._hub = hub
        self._peer_id = peer_id
        self.transferred_bytes = self.relayed_bytes = 0
        self.overloaded_relays: tuple[Member, ...] = ()
        self._sizes = defaultdict[str, SwarmSize](SwarmSize)
        self._counted: dict[str, int] = {}  # the hub's number of records at each run's last count
        self._auxiliary_ids: Sequence[str] = ()
        self._serve: Serve | None = None
        self._serving: set[asyncio.Future[None]] = set()

    async def start(self, serve: Serve) -> None:
        """Join the hub and accept streams."""
        self._serve = serve
        self._context = contextvars.copy_context()  # Handlers belong to this peer, not to the caller.
        self._hub.up[self._peer_id] = self

    async def ping_public_node(self) -> bool:
        """Return whether `MemoryHub.public_node` is up, and on this peer's side of any partition."""
        node = self._hub.public_node
        return self._alive and (node is None or node in self._hub.up) and self._hub.connected(self._peer_id, node or "")

    def set_paused(self, is_paused: bool) -> None:
        """Do nothing, because this network has neither relays nor DHT nodes."""

    @property
    def bandwidth(self) -> Bandwidth:
        """The upload bandwidth of `connection`."""
        bits_per_s = min(self.connection.up_bits_per_s, MAX_BITS_PER_S)
        return Bandwidth(bits_per_s, bits_per_s)

    @property
    def local_bandwidth(self) -> Bandwidth:
        """A bandwidth that is never measured, because no stream of this network is local."""
        return Bandwidth()

    def disable_pacing(self) -> None:
        """Do nothing, because this network does not pace frames."""

    def set_access(self, access: Access) -> None:
        """Take the auxiliary peers as public nodes."""
        self._auxiliary_ids = [each for each in access.auxiliaries if each != self._peer_id and not access.check(each)]

    @property
    def public_nodes(self) -> Sequence[str]:
        """The addresses of the auxiliary peers that are up."""
        return [f"{each}:1" for each in self._auxiliary_ids if each in self._hub.up]

    @property
    def peer_id(self) -> str:
        """Peer id of this peer."""
        return self._peer_id

    @property
    def addresses(self) -> tuple[str, ...]:
        """Address of this peer on the hub."""
        return (f"{self._peer_id}:1",)

    @property
    def bootstraps(self) -> tuple[str, ...]:
        """Always empty, since a hub needs no bootstrap nodes."""
        return ()

    @property
    def bootstrap_failures(self) -> tuple[BootstrapFailure, ...]:
        """Always empty, since a hub needs no bootstrap nodes."""
        return ()

    @property
    def stale_link(self) -> StaleLink | None:
        """Always None, since a hub needs no addresses."""
        return None

    @property
    def reachability(self) -> Reachability:
        """Every peer on the hub can be dialed."""
        return Reachability("direct", "other peers can dial this one")

    @property
    def is_isolated(self) -> bool:
        """Always False, since the hub is always available."""
        return False

    def now(self) -> float:
        """Return the hub's time."""
        return self._hub.now()

    async def publish(self, member: Member) -> bool:
        """Store this peer's record; return False if it is another peer's, expired, or expires before the last."""
        key = (member.run_id, member.peer_id)
        known = self._hub.records.get(key)
        if member.peer_id != self._peer_id or not self._alive or member.expires_s <= self._hub.now():
            return False
        if known is not None and known.expires_s > member.expires_s:
            return False
        signed = f"{key} {member.expires_s}".encode()
        self._hub.records[key] = self._hub.signed[signed] = replace(member, signed=signed)
        return True

    async def withdraw(self, member: Member) -> None:
        """Replace this peer's record with one that has no addresses."""
        known = self._hub.records.get((member.run_id, member.peer_id), member)
        if member.peer_id == self._peer_id and self._alive:
            gone = replace(member, addresses=(), expires_s=max(known.expires_s, member.expires_s) + 0.001)
            self._hub.records[member.run_id, member.peer_id] = gone

    def swarm_size(self, run_id: str) -> SwarmSize:
        """Return the number of peers on the hub. They are counted anew after a lookup, and when one is added."""
        hub = self._hub
        size = self._sizes[run_id]
        if not hub.uses_keys and (hub.swarm_size or self._counted.get(run_id) != len(hub.records)):
            self._counted[run_id] = len(hub.records)
            records = (record for (run, _), record in hub.records.items() if run == run_id)
            size.size = hub.swarm_size or max(1, sum(map(size.is_member, records)))
        return size

    def open_record(self, signed: bytes) -> Member | None:
        """Return the record that was published with these bytes."""
        return self._hub.signed.get(signed)

    async def members(self, run_id: str, everyone: bool = False, including: Collection[str] = ()) -> list[Member]:
        """Return the run's unexpired records, or some of them if the hub uses keys."""

        async def read_keys(keys: Sequence[int], thorough: bool) -> list[list[Member]]:
            stored = defaultdict[int, list[Member]](list)
            for record in self._visible_records(run_id):
                stored[key_of(record.peer_id, record.swarm_size)].append(record)
            return [stored[key] for key in keys]

        if self._hub.uses_keys:
            return await look_up(read_keys, self._sizes[run_id], runtime.rng(), self.now, everyone, including)
        self._counted.pop(run_id, None)
        return self._visible_records(run_id)

    async def last_records(self, run_id: str) -> list[Member]:
        """Return the run's records, including those that have expired within `RETENTION_S`."""
        return self._visible_records(run_id, RETENTION_S)

    def _visible_records(self, run_id: str, retention_s: float = 0.0) -> list[Member]:
        hub = self._hub
        found = [
            hub.find_record(self._peer_id, run_id, peer_id)
            for run, peer_id in hub.records
            if run == run_id and peer_id in hub.found_by.get(self._peer_id, {peer_id})
        ]
        return [record for record in found if record is not None and record.expires_s + retention_s > hub.now()]

    async def dial(self, address: str, timeout_s: float) -> Stream:
        """Open a stream to a peer on the hub."""
        peer_id = address.rpartition(":")[0]
        await asyncio.sleep(0)
        other = self._hub.up.get(peer_id)
        if other is None or not self._alive or not self._hub.connected(self._peer_id, peer_id):
            raise Unreachable(f"{address} cannot be reached")
        link = _Link(self._hub, self, other)
        other._accept(link.accepted)
        return link.dialed

    async def close(self) -> None:
        """Leave the hub and break all streams."""
        if self._hub.up.get(self._peer_id) is self:
            self._hub.kill(self._peer_id)
        others = self._serving - {asyncio.current_task()}
        if others:
            await asyncio.wait(others)

    def rename(self, peer_id: str) -> None:
        """Continue under another peer id and address, as an attacker can. Open streams keep the old id."""
        self._hub.up[peer_id] = self._hub.up.pop(self._peer_id)
        self._peer_id = peer_id

    def die(self) -> None:
        """Cancel all handlers and stop accepting streams."""
        self._serve = None
        for task in self._serving:
            task.cancel()

    def _transmit(self, receiver: MemoryNetwork, size_bytes: int) -> tuple[float, float]:
        """Queue a message on both connections, and return when it starts to leave and when it has arrived."""
        own = self.connection
        other = receiver.connection
        start_s = max(runtime.uptime(), self._up_free_s)
        self._up_free_s = start_s + 8 * size_bytes / own.up_bits_per_s
        received_s = max(start_s, receiver._down_free_s) + 8 * size_bytes / other.down_bits_per_s
        if other.down_bits_per_s < math.inf:
            receiver._down_free_s = received_s
        self.sent_bytes += size_bytes
        self.transferred_bytes += size_bytes
        receiver.transferred_bytes += size_bytes
        return start_s, max(self._up_free_s, received_s) + own.latency_s + other.latency_s

    @property
    def _alive(self) -> bool:
        return self._serve is not None

    def _accept(self, stream: _End) -> None:
        if self._serve is None:
            return
        task = self._context.run(asyncio.ensure_future, self._serve(stream))
        self._serving.add(task)
        task.add_done_callback(lambda task: self._served(task, stream))

    def _served(self, task: asyncio.Future[None], stream: _End) -> None:
        self._serving.discard(task)
        error = None if task.cancelled() else task.exception()
        if error is None and not task.cancelled():
            stream.end()
            return
        stream.link.cut("the other side ended the stream early")
        if error is not None and not isinstance(error, PeerError):
            task.get_loop().call_exception_handler({"message": "serving a stream failed", "exception": error})


class _Link:
    """A stream between two peers: its two ends and, if it broke, the reason."""

    def __init__(self, hub: MemoryHub, caller: MemoryNetwork, callee: MemoryNetwork) -> None:
        self.peers = (caller.peer_id, callee.peer_id)
        self.dialed = _End(self, caller, callee)
        self.accepted = _End(self, callee, caller)
        self.broken: str | None = None
        self.changed = asyncio.Event()
        self._hub = hub
        hub.links[self] = None

    def cut(self, reason: str) -> None:
        """Make all pending and later calls on both ends raise `Unreachable`."""
        if self.broken is None:
            self.broken = reason
        self._hub.links.pop(self, None)
        self.changed.set()

    def other(self, end: _End) -> _End:
        """Return the opposite end."""
        return self.dialed if end is self.accepted else self.accepted

    def ended(self) -> None:
        """Wake the other end, and discard the stream once both ends are closed."""
        if self.dialed.over and self.accepted.over:
            self._hub.links.pop(self, None)
        self.changed.set()


class _End:
    """One end of a stream, implementing `peer.net.base.IncomingStream`. `peer_id` identifies the remote end."""

    def __init__(self, link: _Link, own: MemoryNetwork, remote: MemoryNetwork) -> None:
        self._own = own
        self._remote = remote
        self.peer_id = remote.peer_id
        self.is_relayed = False
        self.connection_id = object()
        self.is_local = False
        self.is_paced = False
        self.sent_bytes = 0
        self.received_bytes = 0
        self.over = False  # no longer sends or receives
        self.link = link
        self._inbox: deque[tuple[float, bytes]] = deque()  # with the time of arrival
        self._waiting_bytes = 0
        self._closed = False

    @property
    def frame_bytes(self) -> int:
        """The payload that this end's uplink carries in `FRAME_S` seconds."""
        return int(max(MIN_FRAME_BYTES, min(UNPACED_FRAME_BYTES, FRAME_S * self._own.connection.up_bits_per_s / 8)))

    async def send(self, message: Message, timeout_s: float) -> None:
        """Send a message as soon as the other side's inbox has room."""
        data = message.SerializeToString()
        if len(data) > MAX_MESSAGE_BYTES:
            raise ValueError(f"message size ({len(data)} bytes) exceeds the limit")
        other = self.link.other(self)
        await self._until(lambda: other.over or other._waiting_bytes < PIPE_BYTES, timeout_s, "accepted")
        if other.over:
            raise Unreachable("the remote peer closed the stream")
        size_bytes = self._own._hub.size_of(message)
        packet_bytes = self._own._hub.packet_bytes
        while size_bytes > packet_bytes:
            start_s, _ = self._own._transmit(self._remote, packet_bytes)
            size_bytes -= packet_bytes
            self.sent_bytes += packet_bytes
            await asyncio.sleep(start_s - runtime.uptime())
            await self._until(lambda: True, 0.0, "accepted")  # The stream may have broken in the meantime.
        start_s, arrival_s = self._own._transmit(self._remote, size_bytes)
        other._inbox.append((arrival_s, data))
        other._waiting_bytes += len(data)
        self.sent_bytes += size_bytes
        self.link.changed.set()
        if (queued_s := start_s - runtime.uptime()) > 0:
            await asyncio.sleep(queued_s)

    async def receive(self, timeout_s: float) -> Message | None:
        """Return the next message, or None once the other side has closed and all messages are consumed."""
        end_s = runtime.uptime() + timeout_s
        await self._until(lambda: bool(self._inbox) or self.link.other(self).over, timeout_s, "sent")
        if not self._inbox:
            return None
        arrival_s, _ = self._inbox[0]
        if arrival_s > runtime.uptime():
            await asyncio.sleep(min(arrival_s, end_s) - runtime.uptime())
            await self._until(lambda: True, 0.0, "sent")  # The stream may have broken in the meantime.
            if arrival_s > end_s:
                raise Unreachable(f"the remote peer sent no data for {timeout_s:g} s")
        _, data = self._inbox.popleft()
        self._waiting_bytes -= len(data)
        message = Message.FromString(data)
        self.received_bytes += self._own._hub.size_of(message)
        self.link.changed.set()
        return message

    async def close(self) -> None:
        """Close the stream if this side opened it; otherwise it closes when its handler returns."""
        self._closed = True
        if self is self.link.dialed:
            self.end()

    def end(self) -> None:
        """Stop sending and receiving; the other side can still read buffered messages."""
        self.over = True
        self.link.ended()

    async def _until(self, ready: Callable[[], bool], timeout_s: float, verb: str) -> None:
        def may_return() -> bool:
            return self._closed or self.link.broken is not None or ready()

        if not may_return():
            try:
                async with asyncio.timeout(timeout_s):
                    while not may_return():
                        self.link.changed.clear()
                        await self.link.changed.wait()
            except TimeoutError:
                raise Unreachable(f"the remote peer {verb} no data for {timeout_s:g} s") from None
        if self._closed:
            raise Unreachable("the stream is closed")
        if self.link.broken:
            raise Unreachable(self.link.broken)
