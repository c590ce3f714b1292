"""Connects to a node that accepts connections, even if this machine may not or cannot dial it.

A direct attempt has a head start. If it fails or stays unanswered, all detours are tried alongside it:

- The node's other addresses, such as its IPv6 address in the join link.
- The proxy in HTTPS_PROXY, if the node is a bootstrap node.
- A *gateway*, which is a connected bootstrap node. It dials the node, and forwards the traffic (`Relay.Forward`).

Streams, the DHT and the calls to relays all connect in this way, so one outbound port to one node is all that a peer
needs. On every route, TLS runs from end to end.

This is also the only place where addresses from other parties are resolved and checked (`peer.net.address_guard`).
"""

import asyncio
import math
import urllib.request
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

from cachetools import LRUCache, TTLCache

from peer.errors import Unreachable
from peer.net.addresses import Zone, ip_version, is_routable, location_of, parse_peer, with_host, zone_of
from peer.net.base import cancel_tasks
from peer.net.grpc_transport import GrpcTransport
from peer.net.limits import REMEMBERED_PEERS
from peer.net.obstacles import DialError, Obstacle
from peer.net.pipes import LoopbackPorts, Pipe, TcpPipe, answers_small_packets, open_socket, open_streams
from peer.net.relay import TICKET_KEY, RelayConnection

HEAD_START_S = 1.0
"""Time for which only the direct route is tried, in seconds.

Detours need more round trips, so a direct attempt that is merely slow usually still finishes first.
"""

BLOCKED_S = 600.0
"""Time for which an address counts as blocked after it was reached only over a detour, in seconds.

During this time, detours are tried without delay, and connections through a gateway are reused.
"""

STALL_S = 1.5
"""Time after which an attempt to connect to a bootstrap node is examined for the loss of large packets, in seconds.

A starting peer names the obstacle as soon as its first ping has timed out (`hivemind_node.RPC_TIMEOUT_S`), so this must
leave time for the two round trips of the examination.
"""

EXAMINATION_TIMEOUT_S = 3.0

FORWARD_TIMEOUT_S = 5.0
MAX_GATEWAYS = 2
MAX_PENDING_FORWARDS = 8
"""Maximum number of unanswered requests to gateways.

Every attempt to dial a peer that has vanished ends in such a request, so gateways would otherwise be flooded after many
peers have left at once.
"""


@dataclass(frozen=True)
class AuthenticatedChannel:
    """An authenticated gRPC channel.

    Attributes:
        address: The "KEY@host:port" address that has been dialed.
        zone: The zone of the other end. Behind a gateway, that is the most public zone of the swarm.
        host: The IP address of the other end or of its gateway, or an empty string behind a proxy.
        is_forwarded: Whether the traffic passes through a gateway.
        port: The local port, if the connection is direct and other sockets can share that port, or else 0.
    """

    channel: Any
    address: str
    zone: Zone
    host: str = ""
    is_forwarded: bool = False
    port: int = 0


Handshake = Callable[..., Awaitable[Any]]
"""A function like `GrpcTransport.connect`."""


class Dialer:
    """Opens connections over the first route that works.

    Args:
        transport: Authenticates this peer.
        ticket: This peer's ticket, which relays ask for.

    Attributes:
        list_bootstraps: Returns the "KEY@host:port" addresses of the bootstrap nodes.
        list_gateways: Returns those of them to which this peer is connected without a gateway.
        obstacles: For each address, the last known reason why it cannot be dialed. A timeout is not recorded, so that
            it does not overwrite a more specific reason.
        metadata: The gRPC metadata of a call to a relay.
        guard: The transport's guard.
        ports: Lets gRPC connect through pipes.
    """

    def __init__(self, transport: GrpcTransport, ticket: bytes = b"") -> None:
        self.list_bootstraps: Callable[[], Sequence[str]] = tuple
        self.list_gateways: Callable[[], Sequence[str]] = tuple
        self.obstacles = LRUCache[str, Obstacle](REMEMBERED_PEERS)
        self.metadata = ((TICKET_KEY, ticket),)
        self.guard = transport.guard
        self.ports = LoopbackPorts()
        self._transport = transport
        self._blocked: TTLCache[str, None] = TTLCache(REMEMBERED_PEERS, BLOCKED_S)
        self._forwards = asyncio.Semaphore(MAX_PENDING_FORWARDS)

    def is_blocked(self, address: str) -> bool:
        """Return whether an address has recently been reached only over a detour."""
        return address in self._blocked

    async def connect(
        self,
        addresses: Sequence[str],
        timeout_s: float,
        *,
        handshake: Handshake | None = None,
        shares_port: bool = False,
        may_forward: bool = True,
        source: Zone | None = None,
    ) -> AuthenticatedChannel:
        """Connect to a node.

        Args:
            addresses: The node's "KEY@host:port" addresses, starting with the preferred one.
            timeout_s: Timeout for all routes together.
            handshake: Replaces the transport's `connect`.
            shares_port: Whether a direct connection has to come from a port from which a hole can be punched.
            may_forward: Whether to ask gateways.
            source: The zone from which the addresses may have come, by default that of the swarm. It does not apply to
                the addresses of bootstrap nodes, nor to those that the guard has admitted.

        Raises:
            Unreachable: If no route works. The message has the result of the direct attempt and a gateway's answer.
        """
        first = addresses[0]
        public_key, *_ = parse_peer(first)
        secure = partial(handshake or self._transport.connect, timeout_s=timeout_s)
        dial = partial(self._connect_directly, secure=secure, shares_port=shares_port, source=source)
        attempts = [direct := asyncio.create_task(dial(first))]
        forwards: list[asyncio.Task[AuthenticatedChannel]] = []
        found: AuthenticatedChannel | None = None
        try:
            head_start_s = 0.0 if self.is_blocked(first) else min(HEAD_START_S, timeout_s / 2)
            if (found := await _first_connection(attempts, head_start_s)) is None:
                linked = [each for each in self.list_bootstraps() if parse_peer(each)[0] == public_key]
                detours = [dial(each) for each in {*addresses, *linked} - {first}]
                detours += [self._connect_by_proxy(each, secure) for each in linked if _find_proxy(each)]
                gateways = self._choose_gateways(public_key) if may_forward else []
                forwards = [asyncio.create_task(self._connect_by_gateway(each, first, secure)) for each in gateways]
                attempts += [*map(asyncio.create_task, detours), *forwards]
                found = await _first_connection(attempts, timeout_s - head_start_s)
        finally:
            await _discard(attempts, found)
        if found is None:
            errors = _errors([direct]) or [DialError(location_of(first), Obstacle.SILENCE)]
            raise Unreachable("; ".join(map(str, [*errors, *_errors(forwards)[:1]])))
        if _connections([direct]):
            self._blocked.pop(first, None)
        elif not self.is_blocked(first):
            self._blocked[first] = None
        return found

    async def open_pipe(
        self, node: AuthenticatedChannel, addresses: Sequence[str], caller: Zone, is_last_hop: bool
    ) -> Pipe:
        """Return a pipe to the server of a connected node, so that this peer can act as a gateway to it.

        A node could point its host name at another machine after it has been connected. Its key is therefore verified
        again at the very IP address to which the pipe leads.

        Args:
            node: The connection to the node.
            addresses: The node's other addresses.
            caller: The zone of the caller. Neither the node nor a further gateway is dialed in a more private one.
            is_last_hop: Whether this peer may not use a gateway itself.

        Raises:
            Unreachable: If the node does not answer, or if no route to it is allowed.
        """
        public_key, *_ = parse_peer(node.address)
        if node.is_forwarded:
            if is_last_hop or not (gateways := self._choose_gateways(public_key)):
                raise Unreachable("the node is too many hops away")
            return await self._request_forward(gateways[0], public_key, is_last_hop=True, caller=caller)
        for address in dict.fromkeys([node.address, *addresses]):
            *_, port = parse_peer(address)
            with suppress(Unreachable):
                # The node has supplied its addresses, so a private caller does not make them more trustworthy.
                if hosts := [each for each in await self._find_hosts(address, Zone.PUBLIC) if zone_of(each) >= caller]:
                    host = node.host if node.host in hosts else hosts[0]
                    verified = await self._transport.connect(with_host(address, host), FORWARD_TIMEOUT_S)
                    await verified.close()
                    return TcpPipe(*await open_streams(await open_socket(host, port)))
        raise Unreachable("the node answers at no address that the caller may use")

    def _choose_gateways(self, public_key: bytes) -> list[str]:
        """Return the gateways that may lead to a node. A node that is a gateway itself needs none."""
        gateways = list(self.list_gateways())
        return [] if any(parse_peer(each)[0] == public_key for each in gateways) else gateways[:MAX_GATEWAYS]

    async def _connect_directly(
        self, address: str, secure: Handshake, shares_port: bool, source: Zone | None
    ) -> AuthenticatedChannel:
        attempts: list[asyncio.Task[AuthenticatedChannel]] = []
        probes: list[asyncio.Task[None]] = []
        found: AuthenticatedChannel | None = None
        try:
            hosts = await self._find_hosts(address, source)
            if address in self.list_bootstraps():
                probes.append(asyncio.create_task(self._examine_stall(address, hosts)))
            dial = partial(self._connect_to_host, address, secure=secure, shares_port=shares_port)
            attempts = [asyncio.create_task(dial(each)) for each in (hosts[:1] if shares_port else hosts)]
            if (found := await _first_connection(attempts, math.inf)) is None:
                raise next(iter(_errors(attempts)), DialError(location_of(address), Obstacle.SILENCE))
        except DialError as error:
            if error.obstacle is not Obstacle.SILENCE:
                self.obstacles[address] = error.obstacle
            raise DialError(location_of(address), error.obstacle) from error
        finally:
            for probe in probes:
                probe.cancel()  # It must not overwrite the obstacle while the attempts are being discarded.
            await _discard(attempts, found)
            await cancel_tasks(probes)
        self.obstacles.pop(address, None)
        return found

    async def _examine_stall(self, address: str, hosts: Sequence[str]) -> None:
        """Record whether a node that has not completed the handshake after `STALL_S` answers small packets."""
        await asyncio.sleep(STALL_S)
        *_, port = parse_peer(address)
        if any(await asyncio.gather(*(answers_small_packets(each, port, EXAMINATION_TIMEOUT_S) for each in hosts))):
            self.obstacles[address] = Obstacle.LARGE_PACKETS
        elif self.obstacles.get(address) is Obstacle.LARGE_PACKETS:
            del self.obstacles[address]

    async def _find_hosts(self, address: str, source: Zone | None) -> list[str]:
        """Return the IP addresses at which an address may be dialed, at most one per IP version."""
        _, name, port = parse_peer(address)
        is_configured = address in self.list_bootstraps()
        hosts = await self.guard.resolve(name, port, is_configured)
        zone = self.guard.swarm_zone if source is None else source
        permitted: dict[int | None, str] = {}
        for host in hosts:
            if is_configured or self.guard.permits(with_host(address, host), zone):
                permitted.setdefault(ip_version(host), host)
        if not permitted:
            raise DialError(location_of(address), Obstacle.PRIVATE)
        return list(permitted.values())

    async def _connect_to_host(
        self, address: str, host: str, secure: Handshake, shares_port: bool
    ) -> AuthenticatedChannel:
        if not shares_port:
            return AuthenticatedChannel(await secure(with_host(address, host)), address, zone_of(host), host)
        public_key, _, port = parse_peer(address)
        own = await open_socket(host, port)
        own_port = own.getsockname()[1]
        pipe = TcpPipe(*await open_streams(own))
        channel = await secure(self.ports.forward(public_key, pipe))
        return AuthenticatedChannel(channel, address, zone_of(host), host, port=own_port)

    async def _connect_by_proxy(self, address: str, secure: Handshake) -> AuthenticatedChannel:
        # This obstacle is recorded in advance, because the attempt is cancelled if it takes too long. It is reported
        # only while the node is not connected. A wrong key is more informative, so it is not overwritten.
        if self.obstacles.get(address) is not Obstacle.OTHER_KEY:
            self.obstacles[address] = Obstacle.PROXY
        return AuthenticatedChannel(await secure(address, proxy=_find_proxy(address)), address, Zone.PUBLIC)

    async def _connect_by_gateway(self, gateway: str, address: str, secure: Handshake) -> AuthenticatedChannel:
        public_key, *_ = parse_peer(address)
        pipe = await self._request_forward(gateway, public_key, is_last_hop=False)
        channel = await secure(self.ports.forward(public_key, pipe))
        return AuthenticatedChannel(channel, address, self.guard.swarm_zone, pipe.host, is_forwarded=True)

    async def _request_forward(
        self, gateway: str, public_key: bytes, is_last_hop: bool, caller: Zone = Zone.MACHINE
    ) -> RelayConnection:
        async with self._forwards, AsyncExitStack() as undo:
            connection = await self.connect([gateway], FORWARD_TIMEOUT_S, may_forward=False)
            host = connection.host or parse_peer(gateway)[1]
            relay = RelayConnection(connection.channel, host, connection.zone, 0, self.metadata)
            undo.push_async_callback(relay.close)
            if connection.zone < caller:
                raise Unreachable("the next gateway is more private than the caller")
            await relay.forward(public_key, is_last_hop)
            undo.pop_all()
        return relay


async def _first_connection(
    attempts: Sequence[asyncio.Task[AuthenticatedChannel]], timeout_s: float
) -> AuthenticatedChannel | None:
    """Wait until an attempt has succeeded, all have failed, or the time is up."""
    loop = asyncio.get_running_loop()
    end_s = loop.time() + timeout_s
    pending = set(attempts)
    while pending and not _connections(attempts) and loop.time() < end_s:
        _, pending = await asyncio.wait(pending, timeout=end_s - loop.time(), return_when=asyncio.FIRST_COMPLETED)
    for error in _errors(attempts):
        if not isinstance(error, Unreachable | OSError):
            raise error
    return next(iter(_connections(attempts)), None)


async def _discard(attempts: Sequence[asyncio.Task[AuthenticatedChannel]], kept: AuthenticatedChannel | None) -> None:
    """Cancel the attempts, and close all of their connections but one."""
    await cancel_tasks(attempts)
    for surplus in _connections(attempts):
        if surplus is not kept:
            await surplus.channel.close()


def _connections(attempts: Sequence[asyncio.Task[AuthenticatedChannel]]) -> list[AuthenticatedChannel]:
    return [each.result() for each in attempts if each.done() and not each.cancelled() and not each.exception()]


def _errors(attempts: Sequence[asyncio.Task[AuthenticatedChannel]]) -> list[BaseException]:
    return [error for each in attempts if each.done() and not each.cancelled() and (error := each.exception())]


def _find_proxy(address: str) -> str:
    """Return the URL of the HTTP proxy for a public address, or an empty string. The URL may contain a password."""
    host = parse_peer(address)[1]
    proxy = urllib.request.getproxies().get("https", "")
    if not proxy or not is_routable(host) or urllib.request.proxy_bypass(host):
        return ""
    return proxy if "://" in proxy else f"http://{proxy}"
