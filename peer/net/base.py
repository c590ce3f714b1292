"""The interface between a peer and the network.

The daemon accesses the network through the `Network` interface. `peer.net.network` implements this interface with
hivemind's DHT and gRPC, and `peer.net.memory_network` implements it within a single process. Both
implementations pass the same contract tests.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Hashable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Any, Literal, Protocol

from peer.errors import Refusal, Unreachable
from peer.net.addresses import location_of, split_relay
from peer.net.dht_keys import SwarmSize
from peer.net.ledbat import Bandwidth
from peer.net.link_scope import describe_attempts
from peer.net.obstacles import Obstacle
from peer.net.records.member import Claims as Claims
from peer.net.records.member import Member as Member
from peer.net.wire.peer_pb2 import Abort, Message
from peer.system.tasks import task_group
from peer.system.units import rate

LONGEST_LIFE_S = 300.0
"""Maximum lifetime of a DHT value, in seconds. Values with a longer remaining lifetime are ignored."""

STAGGER_S = 0.5
"""Delay between two batches of probes in `find_responsive`, in seconds."""

STRAGGLER_S = 1.0
"""Time for which `find_responsive` waits for further results after the first success, in seconds."""

REFUSAL_TIMEOUT_S = 15.0
DIAL_S = 10.0
"""Timeout for connecting to a peer, in seconds.

The timeout is long enough for a saturated uplink, where the first packets may be lost and retransmitted after 3 s.
"""

ROUTE_S = 45.0
"""Timeout for connecting to a peer behind NAT, in seconds.

It is much longer than `DIAL_S`, because the attempt may wait behind other invitations, and then needs three handshakes
and hole punching. If the peer has left, the relay reports that within `DIAL_S`, so only a peer that is online can make
the caller wait this long.
"""


@dataclass(frozen=True)
class Reachability:
    """Description of how other peers can connect to this peer.

    Attributes:
        route: One of "direct", "mapped" (through a port mapping on the router), "relayed", "unknown" (not checked yet),
            or "none".
        detail: Human-readable explanation of the route.
        is_final: False while the router is being asked to forward a port, which may give a better route.
    """

    route: Literal["direct", "mapped", "relayed", "unknown", "none"]
    detail: str = ""
    is_final: bool = True


@dataclass(frozen=True)
class BootstrapFailure:
    """A bootstrap node to which this peer is not connected.

    Attributes:
        address: The configured multiaddr, which ends with the expected key.
        obstacle: The reason why the last attempt to connect failed.
    """

    address: str
    obstacle: Obstacle = Obstacle.SILENCE

    @property
    def has_other_key(self) -> bool:
        """Whether another node answers at this address."""
        return self.obstacle is Obstacle.OTHER_KEY

    @property
    def detail(self) -> str:
        """A description of the problem and its remedy."""
        if self.obstacle is Obstacle.LARGE_PACKETS:
            return f"bootstrap node {self.address} {self.obstacle.value}"
        if not self.has_other_key:
            return f"bootstrap node {self.address} {self.obstacle.value}; if this persists, ask for a new join link."
        return (
            f"bootstrap address {self.address} answers with another identity and is not used, so "
            "peers behind NAT may not find each other. Ask for a new join link or address, or ask the node's operator "
            "to restore its identity.key. If the link works from elsewhere, this network's firewall intercepts TLS."
        )


@dataclass(frozen=True)
class StaleLink:
    """Evidence that newcomers cannot enter the swarm through the addresses in its join link.

    Attributes:
        detail: A description of the problem and its remedy.
        concerns_members: Whether all members are warned, rather than only the organizer. This is False if the node
            seems to be switched off while this peer is still connected to others, because training then continues.
    """

    detail: str
    concerns_members: bool = True


def describe_isolation(network: Network) -> str:
    """Return the addresses that an isolated peer has tried, and what has to change."""
    failures = network.bootstrap_failures
    if answering := [each.detail for each in failures if each.obstacle in (Obstacle.OTHER_KEY, Obstacle.LARGE_PACKETS)]:
        return " ".join(answering)
    return f"{describe_attempts({each.address: each.obstacle for each in failures})}."


def describe_overload(network: Network) -> str:
    """Return a message about overloaded relays and what their operator can do, or an empty string if there are none."""
    problems = []
    for relay in network.overloaded_relays:
        limit = relay.claims.up_bits_per_s
        state = f"is close to its limit of {rate(limit)}" if limit else "is paused"
        problems.append(f"the relay at {location_of(relay.addresses[0])} {state}")
    if not problems:
        return ""
    return (
        f"{' and '.join(sorted(problems))}, so peers behind a symmetric NAT exchange less than they could. Raise "
        "--max-upload or --quota on that node, use a faster server, or ask these members to forward a port"
    )


async def dial_any(network: Network, addresses: Sequence[str]) -> Stream:
    """Open a stream to a peer at the first of its addresses that is reachable.

    Raises:
        Unreachable: If none of the addresses is reachable.
    """

    async def dial(address: str) -> Stream:
        return await network.dial(address, ROUTE_S if split_relay(address)[1] else DIAL_S)

    *others, last = addresses
    for address in others:
        with suppress(Unreachable):
            return await dial(address)
    return await dial(last)


async def find_responsive[T](candidates: Sequence[T], probe: Callable[[T], Awaitable[bool]], count: int) -> list[T]:
    """Return up to `count` candidates whose probe succeeds, without waiting for those that have vanished.

    As in Happy Eyeballs (RFC 8305), the probes are staggered: `count` more of them start every `STAGGER_S` seconds.
    Once one has succeeded, the others have `STRAGGLER_S` seconds left. A probe must have its own timeout.
    """
    found: list[T] = []

    async def attempt(candidate: T, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        if await probe(candidate) and len(found) < count and not deadline.expired():
            found.append(candidate)
            end_s = deadline.when() or asyncio.get_running_loop().time() + STRAGGLER_S
            deadline.reschedule(0.0 if len(found) == count else end_s)

    with suppress(TimeoutError):
        async with asyncio.timeout(None) as deadline, task_group() as group:
            for index, candidate in enumerate(candidates):
                group.create_task(attempt(candidate, index // count * STAGGER_S))
    return found


async def find_reachable(network: Network, members: Sequence[Member], count: int) -> list[Member]:
    """Return up to `count` members that can be dialed, trying them in order. Their connections are kept for reuse."""

    async def can_dial(member: Member) -> bool:
        with suppress(Unreachable):
            await (await dial_any(network, member.addresses)).close()
            return True
        return False

    return await find_responsive(members, can_dial, count)


@asynccontextmanager
async def open_request(network: Network, member: Member, request: Message, timeout_s: float) -> AsyncIterator[Stream]:
    """Context manager that sends a request on a new stream, yields the stream, and closes it on exit.

    Raises:
        Unreachable: If the member cannot be reached.
    """
    stream = await dial_any(network, member.addresses)
    try:
        await stream.send(request, timeout_s)
        yield stream
    finally:
        await stream.close()


async def refuse(stream: Stream, refusal: Refusal) -> None:
    """Send a refusal to the peer that opened the stream.

    Raises:
        Unreachable: If the peer has disconnected or does not respond.
    """
    await stream.send(Message(abort=Abort(reason=refusal.reason, detail=refusal.detail)), REFUSAL_TIMEOUT_S)


async def wait_for_event(event: asyncio.Event, timeout_s: float) -> bool:
    """Wait up to `timeout_s` seconds for an event, and return whether the event is set."""
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()
    return event.is_set()


async def cancel_tasks(tasks: Iterable[asyncio.Future[Any]], timeout_s: float | None = None) -> None:
    """Cancel and await tasks, without raising or logging their exceptions."""
    cancelled = set(tasks)
    for task in cancelled:
        task.cancel()
    if cancelled:
        done, _ = await asyncio.wait(cancelled, timeout=timeout_s)
        for task in done:
            if not task.cancelled():
                task.exception()


class Stream(Protocol):
    """A bidirectional, ordered stream of messages between two peers.

    `send` and `receive` raise `Unreachable` when the other side disconnects or does not respond within the timeout.
    Time spent waiting for this peer's own rate limits, or until a frame is scheduled to leave, does not count towards
    the timeout.
    """

    @property
    def sent_bytes(self) -> int:
        """Total size of the messages sent so far, in bytes."""

    @property
    def received_bytes(self) -> int:
        """Total size of the messages received so far, in bytes."""

    @property
    def is_relayed(self) -> bool:
        """Whether the stream's traffic passes through a relay. Relays have limited bandwidth."""

    @property
    def connection_id(self) -> Hashable:
        """A value that is equal for streams that use the same connection one after the other."""

    @property
    def is_local(self) -> bool:
        """Whether the traffic stays on the local network, where the user's limits and quota do not apply."""

    @property
    def is_paced(self) -> bool:
        """Whether frames leave at a rate that this peer chooses, rather than as fast as the connection allows."""

    @property
    def frame_bytes(self) -> int:
        """The payload size that currently suits a frame, which is at most `MAX_FRAME_BYTES`."""

    async def send(self, message: Message, timeout_s: float) -> None:
        """Send a message.

        This method applies back-pressure to the caller by waiting until the transport has accepted the message.
        """

    async def receive(self, timeout_s: float) -> Message | None:
        """Return the next message, or None when the other side has closed the stream."""

    async def close(self) -> None:
        """Close the stream. This method is idempotent and never raises.

        On an outgoing stream, this method waits for all sent messages to be delivered before closing the stream.
        """


class IncomingStream(Stream, Protocol):
    """An incoming stream, opened by another peer."""

    @property
    def peer_id(self) -> str:
        """Authenticated id of the peer that opened the stream."""


Serve = Callable[[IncomingStream], Awaitable[None]]
"""Callback that handles an incoming stream. The stream is closed when the callback returns."""


class Access(Protocol):
    """The part of `peer.run.access.AccessList` that a network applies."""

    @property
    def auxiliaries(self) -> Mapping[str, str]:
        """The multiaddr of each auxiliary peer by its id, including dismissed ones."""

    def check(self, peer_id: str) -> Refusal | None:
        """Return a refusal if a peer is excluded."""


class Network(Protocol):
    """Interface for discovering peers and opening streams to them."""

    async def start(self, serve: Serve) -> None:
        """Connect to the DHT and start accepting streams. If the network is running, only `serve` is replaced.

        Raises:
            ConfigError: If the port is already in use.
        """

    def set_access(self, access: Access) -> None:
        """Stay connected to the auxiliary peers, and treat excluded peers as strangers."""

    async def ping_public_node(self) -> bool:
        """Return whether a bootstrap node or an auxiliary peer answers. This takes at most a few seconds.

        If a peer has neither, it is itself the node through which the others join. In that case, this method returns
        whether its machine is connected to a network.
        """

    def set_paused(self, is_paused: bool) -> None:
        """Stop or resume forwarding traffic and storing records for other peers."""

    @property
    def peer_id(self) -> str:
        """The id of this peer."""

    @property
    def bandwidth(self) -> Bandwidth:
        """The upload bandwidth of this peer's connection."""

    @property
    def local_bandwidth(self) -> Bandwidth:
        """The upload bandwidth to partners on the local network."""

    def disable_pacing(self) -> None:
        """Send frames as fast as TCP allows, because this peer is a server."""

    @property
    def transferred_bytes(self) -> int:
        """Number of bytes sent and received so far, including those of the DHT and those relayed for other peers."""

    @property
    def addresses(self) -> tuple[str, ...]:
        """The published addresses of this peer, in order of preference."""

    @property
    def bootstraps(self) -> tuple[str, ...]:
        """Multiaddrs of this peer's DHT node, which other peers can pass to --bootstrap. The first is preferred."""

    @property
    def public_nodes(self) -> Sequence[str]:
        """The addresses, for `dial`, of the bootstrap nodes and auxiliary peers to which this peer is connected."""

    @property
    def is_isolated(self) -> bool:
        """Whether this peer cannot reach any DHT node even though bootstrap nodes are configured.

        An isolated peer keeps trying to connect in the background.
        """

    @property
    def bootstrap_failures(self) -> tuple[BootstrapFailure, ...]:
        """The configured bootstrap nodes to which this peer is not connected."""

    @property
    def stale_link(self) -> StaleLink | None:
        """Why the addresses in the join link seem to have gone stale, or None if they do not."""

    @property
    def reachability(self) -> Reachability:
        """The result of the latest reachability check."""

    @property
    def overloaded_relays(self) -> Sequence[Member]:
        """The records of the relays that cannot carry their traffic, among this node and its bootstrap nodes."""

    @property
    def relayed_bytes(self) -> int:
        """Number of bytes that this peer has relayed for other peers."""

    def now(self) -> float:
        """Return the DHT's current time as a Unix timestamp.

        This time determines when records expire. It is the system clock, unless that differs from a bootstrap node's.
        """

    async def publish(self, member: Member) -> bool:
        """Store this peer's record until `member.expires_s`, and return whether the DHT accepted it."""

    async def withdraw(self, member: Member) -> None:
        """Replace this peer's record with a tombstone, if the DHT is reachable. This method never raises."""

    async def members(self, run_id: str, everyone: bool = False, including: Collection[str] = ()) -> list[Member]:
        """Return a random sample of a run's valid records.

        The sample may include this peer's own record and the tombstones of peers that have left.

        Args:
            run_id: Id of the run.
            everyone: If True, return all records. In that case, the lookup takes longer in larger swarms.
            including: Ids of peers whose records are looked up in addition to the sample.

        Raises:
            ConfigError: If another process is publishing records with this peer's key.
        """

    async def last_records(self, run_id: str) -> list[Member]:
        """Return the last record or tombstone of each peer that has been online within `RETENTION_S`.

        Unless the peer has withdrawn, it may have published later records for up to two minutes. The records come from
        the bootstrap nodes, and are missing while none of them is reachable.
        """

    def open_record(self, signed: bytes) -> Member | None:
        """Return the content of a record that another peer has forwarded, or None if the record is invalid."""

    def swarm_size(self, run_id: str) -> SwarmSize:
        """Return the number of live peers in a run, as estimated by `members`."""

    async def dial(self, address: str, timeout_s: float) -> Stream:
        """Open a stream to a peer.

        Raises:
            Unreachable: If the peer does not respond or its key does not match the address.
        """

    async def close(self) -> None:
        """Close all streams and connections. This method is idempotent."""
