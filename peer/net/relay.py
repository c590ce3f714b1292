"""The Relay service of proto/peer.proto, which introduces peers behind NAT and forwards their traffic.

    A (invites)                     relay                        B (registered)
                                      ◄──────── Register ────────
    Invite(B, token) ────────►          ──────── Invitation ────►
    Connect(token) ──────────►        ◄──────── Connect(token) ──
                    ◄──── each other's external address ────►
    bytes ◄──────────────────────────────────────────────────► bytes

After receiving each other's external addresses, both peers try to connect without the relay (`peer.net.nat_traversal`).
A relay that is full or paused still introduces peers in this way, and tells them that it will forward nothing.
The relayed traffic is a TLS connection between A and B, so the relay can neither read nor modify it. The relay
therefore does not need to be trusted.

A relay is also a gateway for peers that cannot dial out (`peer.net.dialer`). It is no open proxy, because `Forward`
takes a key instead of an address, and leads only to a server that has just proved to own that key. The server takes
the gateway for the caller, so its address must not be more private than the caller's.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from typing import Any

import grpc
import grpc.aio

from peer.errors import Refusal, Unreachable, printable
from peer.net.addresses import (
    Zone,
    format_address,
    ip_version,
    location_of,
    parse_address,
    parse_peer,
    with_key,
    zone_of,
)
from peer.net.grpc_transport import GrpcTransport, caller_key, seen_address, seen_host
from peer.net.identity import peer_id_of
from peer.net.limits import BURST_BYTES, MAX_REGISTERED, TokenBucket
from peer.net.pipes import IDLE_TIMEOUT_S, PIPE_ERRORS, Pipe, splice
from peer.net.tickets import has_ticket
from peer.net.wire.peer_pb2 import (
    DialBackRequest,
    DialBackResponse,
    Invitation,
    InviteResponse,
    Packet,
    RegisterRequest,
)
from peer.net.wire.peer_pb2_grpc import RelayStub

TOKEN_BYTES = 16

TICKET_KEY = "ticket-bin"
"""The gRPC metadata key of the caller's ticket (see `peer.run.access`)."""

CONNECT_TIMEOUT_S = 10.0
"""Time, in seconds, to wait for the second peer to join a relayed connection."""

DIAL_BACK_TIMEOUT_S = 3.0
REACH_TIMEOUT_S = 6.0
"""Time that a gateway spends on reaching the target of `Forward`, in seconds.

It is shorter than `CONNECT_TIMEOUT_S`, so that the caller is still waiting when the gateway reports a failure.
"""

MAX_CONNECTIONS, MAX_CONNECTIONS_PER_PEER = 384, 96
"""Maximum number of relayed connections: `MAX_CONNECTIONS` in total, and `MAX_CONNECTIONS_PER_PEER` per peer.

The limits are high, because a peer behind a symmetric NAT keeps a relayed connection to each peer that it has recently
talked to, although most of them are idle. A peer that cannot dial out also keeps one to each DHT node.
"""

MAX_CALLS_PER_PEER = 128
"""Maximum number of concurrent calls per peer."""

MAX_DIAL_BACKS = 8
"""Maximum number of concurrent reachability checks."""

MAX_WAITING = 256
"""Maximum number of connections that are waiting for their second peer."""

MAX_INVITATIONS_PER_PEER = 8
"""Maximum number of pending invitations per registered peer."""

EOF: Any = grpc.aio.EOF  # type: ignore[attr-defined]  # missing from the type stubs


class RelayConnection:
    """A connection to a relay.

    After `connect` or `forward` is called, the connection acts as a `peer.net.pipes.Pipe` to the other peer.

    Args:
        channel: gRPC channel to the relay.
        host: The relay's host.
        zone: The zone in which the relay has been reached.
        port: Local port of the connection, or 0 if no hole is to be punched from it.
        metadata: The gRPC metadata of each call.
        is_forwarded: Whether the channel passes through a gateway.

    Attributes:
        refusal: Why the relay forwards nothing, or an empty string. It is known once `connect` has returned.
    """

    def __init__(
        self, channel: Any, host: str, zone: Zone, port: int, metadata: Any = None, is_forwarded: bool = False
    ) -> None:
        self.zone = zone
        self._is_forwarded = is_forwarded
        self._metadata = metadata
        self.stub = RelayStub(channel)
        self.refusal = ""
        self.host = host
        self.port = port
        self._channel = channel
        self._call: Any = None
        self._reading: asyncio.Task[Any] | None = None

    async def connect(self, token: bytes) -> str:
        """Wait for a peer to present the same token, and return the address at which to punch a hole, if any.

        Raises:
            Unreachable: If the other peer does not connect or the relay closes the connection.
        """
        request = Packet(token=token, skip_punch=not self.port, is_forwarded=self._is_forwarded)
        seen = await self._begin(self.stub.Connect, request, "the other peer did not connect to the relay")
        with suppress(Unreachable):  # A relay behind a port mapping may see only private addresses.
            self.check(seen)
            return seen if self.port else ""
        return ""

    async def forward(self, public_key: bytes, is_last_hop: bool) -> None:
        """Ask the relay to connect this peer to the server of a DHT node.

        Raises:
            Unreachable: If the relay cannot or will not.
        """
        request = Packet(target=public_key, is_forwarded=is_last_hop)
        await self._begin(self.stub.Forward, request, f"the relay {self.host} did not forward the connection")
        if self.refusal:
            raise Unreachable(f"another node, at {self.host}, was asked to forward the connection, but {self.refusal}")

    async def _begin(self, method: Any, request: Packet, failure: str) -> str:
        self._call = method(metadata=self._metadata)
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                with suppress(asyncio.InvalidStateError):  # If the call has been refused, reading tells why.
                    await self._call.write(request)
                first = await self._call.read()
        except grpc.aio.AioRpcError as error:
            raise Unreachable(f"{failure} ({printable(error.details() or '')})") from error
        except PIPE_ERRORS as error:
            raise Unreachable(failure) from error
        if first is EOF:
            raise Unreachable(printable(await self._call.details() or "the relay closed the connection"))
        self.refusal = printable(first.refusal)
        return str(first.seen)

    def check(self, address: str) -> None:
        """Validate an address that the relay has supplied.

        Raises:
            Unreachable: If the address is malformed, has a host name, or is more private than the relay's own.
        """
        host, _ = parse_address(location_of(address))
        if ip_version(host) is None or zone_of(host) < self.zone:
            raise Unreachable(f"the relay sent the address {host}, which is not a public IP address")

    async def has_data(self) -> bool:
        """Wait for data from the other peer. Return False if the connection is closed before any data arrives."""
        self._reading = self._reading or asyncio.create_task(self._call.read())
        await asyncio.wait({self._reading})
        reading = self._reading
        return not reading.cancelled() and reading.exception() is None and reading.result() is not EOF

    async def read(self) -> bytes:
        """Return the next chunk of data, or an empty bytes object at EOF."""
        reading = self._reading or asyncio.create_task(self._call.read())
        self._reading = None
        packet = await reading
        return b"" if packet is EOF else bytes(packet.payload)

    async def write(self, data: bytes) -> None:
        """Send bytes, waiting for space if the buffer is full."""
        await self._call.write(Packet(payload=data))

    async def close(self) -> None:
        """Close the connection. This method is idempotent."""
        await self._channel.close()
        if self._reading is not None:
            await asyncio.gather(self._reading, return_exceptions=True)


class IncomingPipe:
    """The pipe to a peer that has called Connect or Forward.

    Attributes:
        seen: The peer's address as observed by the relay.
        request: The peer's first packet.
        closed: Future that is resolved when the pipe is closed. The future's result is the reason for the refusal, or
            an empty string if the connection was not refused.
    """

    def __init__(self, context: Any, peer_id: str, seen: str, request: Packet) -> None:
        self.request = request
        self.peer_id = peer_id
        self.seen = seen
        self.closed: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        self._context = context

    async def introduce(self, seen: str, refusal: str = "") -> None:
        """Start the connection by sending the other peer's address, and the reason if nothing will be forwarded."""
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            await self._context.write(Packet(seen=seen, refusal=refusal))

    async def read(self) -> bytes:
        """Return the next chunk of data, as described in `Pipe.read`."""
        async with asyncio.timeout(IDLE_TIMEOUT_S):
            packet = await self._context.read()
        return b"" if packet is EOF else bytes(packet.payload)

    async def write(self, data: bytes) -> None:
        """Send bytes, as described in `Pipe.write`."""
        await self._context.write(Packet(payload=data))

    async def close(self, refused: str = "") -> None:
        """Close the pipe in both directions. This method is idempotent."""
        if not self.closed.done():
            self.closed.set_result(refused)


class RelayServer:
    """Server that checks whether other peers are reachable, introduces them to each other, and relays their traffic.

    Args:
        transport: The transport used to dial peers that request a reachability check.
        bits_per_s: Maximum total rate of relayed traffic, in bit/s. If 0, relaying is disabled.
        secret: The secret for which each call must carry a ticket, or an empty string to serve everyone.

    Attributes:
        check_access: Returns a refusal if the run excludes a peer. Such a peer is treated as one without a ticket.
        open_pipe: Returns a pipe to the DHT node with a public key, given the caller's zone and whether this relay has
            to be the last hop. If it is None, the relay is no gateway.
        is_paused: Whether the relay forwards nothing for the time being.
        relayed_bytes: Number of bytes forwarded so far. Each of them has been received and sent.
    """

    def __init__(self, transport: GrpcTransport, bits_per_s: float, secret: str = "") -> None:
        self._secret = secret
        self.check_access: Callable[[str], Refusal | None] = lambda _: None
        self.open_pipe: Callable[[bytes, Zone, bool], Awaitable[Pipe]] | None = None
        self.bits_per_s = bits_per_s
        self.is_open = bits_per_s > 0
        self.is_paused = False
        self.relayed_bytes = 0
        self._transport = transport
        self._registered: dict[str, asyncio.Queue[Invitation | None]] = {}
        self._expected: dict[bytes, asyncio.Future[IncomingPipe]] = {}
        self._connected: Counter[str] = Counter()
        self._calls: Counter[str] = Counter()
        self._bucket = TokenBucket(bits_per_s, BURST_BYTES)
        self._dialing = asyncio.Semaphore(MAX_DIAL_BACKS)

    @property
    def connections(self) -> int:
        """Number of active relayed connections."""
        return self._connected.total() // 2

    # ------------------------------------------------------------------ gRPC methods

    async def DialBack(self, request: DialBackRequest, context: Any) -> DialBackResponse:
        """Test whether the caller accepts connections on the requested port.

        The relay dials only the IP address from which the request was received.
        """
        public_key = await self._caller(context)
        seen = seen_address(context.peer())
        if self._dialing.locked():
            await context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, "too many reachability checks are in progress")
        address = with_key(public_key, format_address(seen_host(context), request.port))
        try:
            await (await self._transport.connect(address, DIAL_BACK_TIMEOUT_S, slots=self._dialing)).close()
        except Unreachable:  # The caller may have come through a gateway, whose open ports the cause would reveal.
            return DialBackResponse(seen=seen, detail=f"this peer does not answer at {location_of(address)}")
        return DialBackResponse(seen=seen, reachable=True)

    async def Register(self, request: RegisterRequest, context: Any) -> AsyncIterator[Invitation]:
        """Stream invitations to the caller. A new registration replaces the caller's previous registration."""
        peer_id = peer_id_of(await self._caller(context))
        if not self.is_open or len(self._registered.keys() - {peer_id}) >= MAX_REGISTERED:
            await context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, "the relay is disabled or full")
        invitations: asyncio.Queue[Invitation | None] = asyncio.Queue(MAX_INVITATIONS_PER_PEER)
        if (before := self._registered.pop(peer_id, None)) is not None:
            if before.full():
                before.get_nowait()
            before.put_nowait(None)
        self._registered[peer_id] = invitations
        try:
            yield Invitation()  # confirms the registration
            while (invitation := await invitations.get()) is not None:
                yield invitation
        finally:
            if self._registered.get(peer_id) is invitations:
                del self._registered[peer_id]

    async def Invite(self, request: Invitation, context: Any) -> InviteResponse:
        """Invite a registered peer to connect to the caller, either directly or through this relay."""
        caller = await self._caller(context)
        if len(request.token) != TOKEN_BYTES:
            return InviteResponse(reason="malformed")
        if request.address and not _is_own(request.address, caller, seen_host(context)):
            return InviteResponse(reason="address")  # a caller may only supply its own address
        invitation = Invitation(peer_id=peer_id_of(caller), token=request.token, address=request.address)
        return InviteResponse(reason=self.deliver(request.peer_id, invitation))

    async def Connect(self, _: object, context: Any) -> None:
        """Connect the caller to the peer that presents the same token."""
        own = await self._accept(context)
        token = own.request.token
        if len(token) != TOKEN_BYTES:
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, "the first packet does not contain a token")
        expecting = self._expected.pop(token, None)
        if expecting is not None and not expecting.done():
            expecting.set_result(own)
        elif len(self._expected) >= MAX_WAITING:
            await own.close("too many pending connections")
        else:
            await self._wait_and_relay(own, token)
        if refused := await own.closed:
            await context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, refused)

    async def Forward(self, _: object, context: Any) -> None:
        """Connect the caller to the server of a DHT node, within the same limits as any relayed connection."""
        own = await self._accept(context)
        peers = own.peer_id, peer_id_of(own.request.target)
        with suppress(*PIPE_ERRORS):
            if (refusal := self._refusal(*peers)) or self.open_pipe is None:
                await own.introduce("", refusal or "it is no gateway")
                return
            self._connected += Counter(peers)
            try:
                zone = zone_of(seen_host(context))
                await self._forward(own, self.open_pipe(own.request.target, zone, own.request.is_forwarded))
            finally:
                self._connected -= Counter(peers)

    # ------------------------------------------------------------------

    def deliver(self, peer_id: str, invitation: Invitation) -> str:
        """Pass an invitation on to a registered peer, and return the reason if that is not possible."""
        invitations = self._registered.get(peer_id)
        if invitations is None or invitations.full():
            return "unknown" if invitations is None else "busy"
        invitations.put_nowait(invitation)
        return ""

    def expect(self, token: bytes) -> asyncio.Future[IncomingPipe]:
        """Return a future for the pipe of the next peer that calls Connect with this token.

        The future may never be resolved, so it should be awaited with a timeout.
        """
        arriving = self._expected[token] = asyncio.get_running_loop().create_future()
        arriving.add_done_callback(lambda _: self._expected.pop(token, None))
        return arriving

    async def _accept(self, context: Any) -> IncomingPipe:
        """Return the pipe to an authorized caller. Its request is empty if it has sent none in time."""
        peer_id = peer_id_of(await self._caller(context))
        first = EOF
        with suppress(TimeoutError):
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                first = await context.read()
        return IncomingPipe(context, peer_id, seen_address(context.peer()), Packet() if first is EOF else first)

    async def _forward(self, own: IncomingPipe, opening: Awaitable[Pipe]) -> None:
        try:
            async with asyncio.timeout(REACH_TIMEOUT_S):
                other = await opening
        except Unreachable, OSError:  # The details would tell the caller about this relay's network.
            await own.introduce("", "it cannot reach that peer either, so the obstacle is on that peer's side")
            return
        try:
            await own.introduce("")
            await splice(own, other, lambda size_bytes: self._throttle(size_bytes, own.peer_id))
        finally:
            await other.close()

    async def _wait_and_relay(self, own: IncomingPipe, token: bytes) -> None:
        """Wait for the other peer, then relay traffic until either peer disconnects."""
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                other = await self.expect(token)
        except TimeoutError:
            await own.close("the other peer did not connect")
            return
        peers = own.peer_id, other.peer_id
        refusal = self._refusal(*peers)
        counted = Counter(() if refusal else peers)
        self._connected += counted
        is_same_version = own.seen.startswith("[") == other.seen.startswith("[")
        can_punch = is_same_version and not (own.request.skip_punch or other.request.skip_punch)
        own_seen, other_seen = (own.seen, other.seen) if can_punch else ("", "")
        try:
            await asyncio.gather(own.introduce(other_seen, refusal), other.introduce(own_seen, refusal))
            if not refusal:
                await splice(own, other, lambda size_bytes: self._throttle(size_bytes, *peers))
            else:  # A router might forget the observed ports if the connections were closed during the hole punching.
                await asyncio.wait((own.closed, other.closed), timeout=CONNECT_TIMEOUT_S)
        except PIPE_ERRORS:
            pass  # one of the peers disconnected immediately
        finally:
            self._connected -= counted
            await asyncio.gather(own.close(), other.close())

    def _refusal(self, *peers: str) -> str:
        """Return the reason for refusing to relay between two peers, or an empty string if relaying is allowed."""
        if not self.is_open:
            return "relaying is disabled"
        if self.is_paused:
            return "the relay is paused"
        if self.connections >= MAX_CONNECTIONS:
            return "the relay is at its connection limit"
        if any(self._connected[peer] >= MAX_CONNECTIONS_PER_PEER for peer in peers):
            return "one of the two peers is at its connection limit"
        return ""

    async def _throttle(self, size_bytes: int, *peers: str) -> None:
        """Wait until the rate limit allows the data to be forwarded.

        Raises:
            ConnectionError: If the relay is paused, or if one of the peers has been excluded.
        """
        if self.is_paused:
            raise ConnectionError("the relay is paused")
        if any(map(self.check_access, peers)):
            raise ConnectionError("one of the two peers has been excluded")
        self.relayed_bytes += size_bytes
        await asyncio.sleep(self._bucket.take(size_bytes, asyncio.get_running_loop().time()))

    async def _caller(self, context: Any) -> bytes:
        """Return the caller's authenticated key. Abort if the caller has no ticket or too many open calls."""
        public_key = await caller_key(context)
        peer_id = peer_id_of(public_key)
        if not has_ticket(self._secret, peer_id, dict(context.invocation_metadata()).get(TICKET_KEY, b"")):
            await context.abort(grpc.StatusCode.PERMISSION_DENIED, "this relay serves only the members of its run")
        if refusal := self.check_access(peer_id):
            await context.abort(grpc.StatusCode.PERMISSION_DENIED, refusal.detail)
        if self._calls[peer_id] >= MAX_CALLS_PER_PEER:
            await context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, f"too many open calls (max {MAX_CALLS_PER_PEER})")
        self._transport.guard.observe(seen_host(context))
        self._calls[peer_id] += 1
        context.add_done_callback(lambda _: self._end_call(peer_id))
        return public_key

    def _end_call(self, peer_id: str) -> None:
        self._calls -= Counter([peer_id])


async def is_port_open(host: str, port: int) -> bool:
    """Return whether a TCP port accepts connections."""
    with suppress(OSError, OverflowError):
        async with asyncio.timeout(DIAL_BACK_TIMEOUT_S):
            _, writer = await asyncio.open_connection(host, port)
        writer.close()
        return True
    return False


def _is_own(address: str, public_key: bytes, host: str) -> bool:
    """Return whether "KEY@host:port" matches a peer's key and observed host."""
    with suppress(Unreachable):
        return parse_peer(address)[:2] == (public_key, host)
    return False
