"""Carries the calls of the DHT over gRPC, on the same port and with the same TLS as everything else.

hivemind identifies nodes only by their keys, so this module keeps track of their addresses. Each request carries the
addresses of its sender, and each response carries those of the nodes that it mentions. Addresses that were heard from a
third node are stored separately, so that they cannot displace those that a node has given for itself.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import grpc
import grpc.aio
from cachetools import LRUCache

from peer.errors import Unreachable, printable
from peer.net.address_guard import select_addresses
from peer.net.addresses import Zone, ip_version, parse_peer, with_host, zone_of
from peer.net.base import DIAL_S, cancel_tasks
from peer.net.dialer import AuthenticatedChannel, Dialer
from peer.net.grpc_transport import REUSE_S, GrpcTransport, caller_key, seen_host
from peer.net.pipes import PIPE_ERRORS
from peer.net.wire.peer_pb2 import DhtRequest, DhtResponse
from peer.net.wire.peer_pb2_grpc import DhtStub

DSCP = 18
"""The traffic class of requests (AF21, RFC 4594), which lets a router send these short messages ahead of bulk data."""

CALL_TIMEOUT_S = 10.0
"""Time without an answer after which a connection is closed, in seconds.

Callers usually stop waiting earlier. The connection is kept for longer, because a new handshake is expensive.
"""

MAX_CONNECTING, MAX_DIALS = 256, 192
"""Maximum number of nodes that are being connected to, and of concurrent attempts at their addresses.

Strangers can cause such attempts, so these limits apply neither to streams nor to the bootstrap nodes.
"""

ZONE_KEY = "peerloom-zone"
"""The gRPC metadata key under which requests and responses carry their sender's `AddressGuard.swarm_zone`."""

MAX_CONNECTIONS = 64
MAX_NODES = 4096
MAX_ADDRESSES_PER_NODE = 3
MAX_NAMED_ADDRESSES = 512

CALL_BYTES, HANDSHAKE_BYTES = 500, 4000
"""Rough sizes of what TCP, TLS and HTTP/2 add to a call and to a connection."""

Answer = Callable[[str, bytes, bytes], Awaitable[tuple[bytes, Iterable[bytes]]]]
"""Takes a method's name, a request and the caller's key, and returns the response and the keys that it names."""


@dataclass
class _OpenConnection:
    connection: AuthenticatedChannel
    # Unix time of the last answer. A monotonic clock stops during a suspend, after which a dead connection would still
    # look recent.
    answered_s: float


class DhtTransport:
    """The client and the server of the Dht service. Nodes are identified by their public keys.

    Args:
        client: Authenticates this node's calls.
        dialer: Finds a route to each node.

    Attributes:
        answer: Handles the calls of other nodes. They are refused while it is None.
        list_own_addresses: Returns the "KEY@host:port" addresses at which others can dial this node.
        transferred_bytes: An estimate of the bytes that have been sent and received.
    """

    def __init__(self, client: GrpcTransport, dialer: Dialer) -> None:
        self.public_key = client.public_key
        self.dialer = dialer
        self.answer: Answer | None = None
        self.list_own_addresses: Callable[[], Sequence[str]] = tuple
        self.transferred_bytes = 0
        self._handshake = partial(client.connect, dscp=DSCP)
        self._dials = asyncio.Semaphore(MAX_DIALS)
        self._guard = dialer.guard
        # The addresses of each node, from the most to the least reliable: the one at which this node has last reached
        # it, those that it has claimed for itself, and those that were heard from other sources.
        self._reached = LRUCache[bytes, list[str]](MAX_NODES)
        self._claimed = LRUCache[bytes, list[str]](MAX_NODES)
        self._heard = LRUCache[bytes, list[str]](MAX_NODES)
        self._open: dict[bytes, _OpenConnection] = {}
        self._connecting: dict[bytes, asyncio.Task[_OpenConnection]] = {}
        self._abandoned: dict[bytes, asyncio.Task[bytes]] = {}
        self._tasks: set[asyncio.Task[Any]] = set()
        self._is_closed = False

    def add_address(self, address: str) -> None:
        """Remember a "KEY@host:port" address of a node. The caller must have checked it, unless it has a host name."""
        self._guard.admit([address], Zone.MACHINE)
        public_key, *_ = parse_peer(address)
        if address not in (heard := self._heard.get(public_key, [])):
            self._heard[public_key] = [*heard, address][-MAX_ADDRESSES_PER_NODE:]

    def addresses_of(self, public_key: bytes) -> list[str]:
        """Return the address at which a node has last been reached, and those that it has claimed itself."""
        return list(dict.fromkeys([*self._reached.get(public_key, []), *self._claimed.get(public_key, [])]))

    def connection_to(self, public_key: bytes) -> AuthenticatedChannel | None:
        """Return the connection to a node, unless there is none or its last call has failed."""
        return self._open[public_key].connection if public_key in self._open else None

    async def call(self, public_key: bytes, method: str, payload: bytes) -> bytes:
        """Call a node.

        If the caller is cancelled, one call per node goes on, to open the connection or to find out that it is dead.

        Raises:
            Unreachable: If the node does not answer, or refuses the request.
        """
        if not self._is_closed:
            calling = self._start(self._call(public_key, method, payload))
            try:
                await asyncio.wait({calling})
            except asyncio.CancelledError:
                if self._abandoned.setdefault(public_key, calling) is calling:
                    calling.add_done_callback(lambda _: self._abandoned.pop(public_key))
                else:
                    calling.cancel()
                raise
            if not calling.cancelled():
                return bytes(calling.result())
        raise Unreachable("the network is closed")

    async def close(self) -> None:
        """End all calls and connections."""
        self._is_closed = True
        self.answer = None
        await cancel_tasks(self._tasks)
        for public_key in list(self._open):
            await self._disconnect(public_key)

    async def Call(self, request: DhtRequest, context: Any) -> DhtResponse:
        """Answer another node."""
        caller = await caller_key(context)
        if self.answer is None:
            await context.abort(grpc.StatusCode.UNAVAILABLE, "this peer runs no DHT node")
        assert self.answer is not None
        host = seen_host(context)
        self._guard.observe(host, _reported_zone(context.invocation_metadata()))
        context.set_trailing_metadata(self._metadata)
        claimed = self._guard.admit(_list_claims(request.addresses, host), zone_of(host))
        if claimed or caller in self._claimed:
            self._claimed[caller] = [each for each in claimed if parse_peer(each)[0] == caller]
        try:
            payload, named = await self.answer(request.method, request.payload, caller)
        except Exception as error:  # noqa: BLE001  hivemind raises all kinds of errors for malformed requests
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, str(error)[:200])
        shown = [select_addresses(self.addresses_of(each), zone_of(host)) for each in named]
        addresses = [address for each in shown for address in each[:MAX_ADDRESSES_PER_NODE]]
        response = DhtResponse(payload=payload, addresses=addresses[:MAX_NAMED_ADDRESSES])
        self.transferred_bytes += request.ByteSize() + response.ByteSize() + CALL_BYTES
        return response

    @property
    def _metadata(self) -> tuple[tuple[str, str]]:
        return ((ZONE_KEY, self._guard.swarm_zone.name),)

    async def _call(self, public_key: bytes, method: str, payload: bytes) -> bytes:
        used = await self._reuse_or_connect(public_key)
        request = DhtRequest(method=method, payload=payload, addresses=self.list_own_addresses())
        try:
            async with asyncio.timeout(CALL_TIMEOUT_S):  # gRPC would derive its deadline from the system clock.
                call = DhtStub(used.connection.channel).Call(request, metadata=self._metadata)
                response: DhtResponse = await call
                reported = _reported_zone(await call.trailing_metadata())
        except PIPE_ERRORS as error:
            if self._open.get(public_key) is used:
                await self._disconnect(public_key)
            details = error.details() if isinstance(error, grpc.aio.AioRpcError) else None
            raise Unreachable(printable(details or "the connection was lost")) from error
        if response is None:
            raise Unreachable("the response is malformed")
        used.answered_s = time.time()
        self.transferred_bytes += request.ByteSize() + response.ByteSize() + CALL_BYTES
        self._guard.observe(used.connection.host, reported)
        for address in select_addresses(response.addresses[:MAX_NAMED_ADDRESSES], used.connection.zone):
            self.add_address(address)
        return response.payload

    async def _reuse_or_connect(self, public_key: bytes) -> _OpenConnection:
        found = self._open.get(public_key)
        is_recent = found is not None and time.time() - found.answered_s < REUSE_S
        if found and is_recent and found.connection.channel.get_state() is grpc.ChannelConnectivity.READY:
            return found
        if public_key not in self._connecting:
            is_bootstrap = any(parse_peer(each)[0] == public_key for each in self.dialer.list_bootstraps())
            if len(self._connecting) >= MAX_CONNECTING and not is_bootstrap:
                raise Unreachable("too many nodes are being connected to")
            self._connecting[public_key] = self._start(self._connect(public_key, is_bootstrap))
        return await asyncio.shield(self._connecting[public_key])

    async def _connect(self, public_key: bytes, is_bootstrap: bool) -> _OpenConnection:
        try:
            await self._disconnect(public_key)
            if not (addresses := [*self.addresses_of(public_key), *self._heard.get(public_key, [])]):
                raise Unreachable("the node's address is unknown")
            handshake = partial(self._handshake, slots=None if is_bootstrap else self._dials)
            # A host name may have come from anybody, because nodes pass names on without resolving them.
            connection = await self.dialer.connect(addresses, DIAL_S, handshake=handshake, source=Zone.PUBLIC)
        finally:
            del self._connecting[public_key]
        self.transferred_bytes += HANDSHAKE_BYTES
        self._reached[public_key] = [connection.address]
        opened = self._open[public_key] = _OpenConnection(connection, time.time())
        if len(self._open) > MAX_CONNECTIONS:
            gateways = {parse_peer(each)[0] for each in self.dialer.list_gateways()}
            await self._disconnect(min(self._open, key=lambda each: (each in gateways, self._open[each].answered_s)))
        return opened

    async def _disconnect(self, public_key: bytes) -> None:
        if (found := self._open.pop(public_key, None)) is not None:
            await found.connection.channel.close()

    def _start(self, work: Awaitable[Any]) -> asyncio.Task[Any]:
        task = asyncio.ensure_future(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        # Retrieve the exception, so that asyncio does not log it if the caller has stopped waiting.
        task.add_done_callback(lambda _: task.cancelled() or task.exception())
        return task


def _list_claims(addresses: Sequence[str], host: str) -> list[str]:
    """Return the addresses that a caller at the IP address `host` has given for itself.

    The host name of a private caller cannot be dialed if it resolves to a private address, so `host` stands in for it.
    """
    found = []
    for address in select_addresses(addresses[:MAX_ADDRESSES_PER_NODE], Zone.MACHINE):
        if ip_version(parse_peer(address)[1]) is None and zone_of(host) < Zone.PUBLIC:
            found.append(with_host(address, host))
        found.append(address)
    return found


def _reported_zone(metadata: Iterable[tuple[str, Any]]) -> Zone:
    return Zone.__members__.get(dict(iter(metadata)).get(ZONE_KEY, ""), Zone.MACHINE)
