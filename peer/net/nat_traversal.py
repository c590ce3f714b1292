"""NAT traversal for opening streams to peers whose router or firewall blocks inbound connections.

A peer that cannot accept connections registers with a few relays (`peer.net.relay`) and lists them in its addresses. To
connect to such a peer, another peer sends an invitation through one of these relays. The following routes are then
tried in order:

- "reversed": If the inviting peer accepts inbound connections, the invited peer opens the connection instead.
- "punched": Both peers open a TCP connection to each other simultaneously, so that each router treats the incoming
  packets as replies. Each peer reuses the local port whose external address the relay has observed.
- "relayed": The relay forwards all traffic between the peers.

In all three cases, gRPC connects to a loopback port, from which the traffic is forwarded to the other peer's server.
TLS and the layers above it work just as they do on a direct connection. Connections are reused, because each one
costs the relay two handshakes.
"""

from __future__ import annotations

import asyncio
import logging
import os
import random
import socket
import struct
from contextlib import AsyncExitStack, suppress
from typing import Any, Literal

import grpc
import grpc.aio
from cachetools import TTLCache

from peer.errors import RelayBusy, Unreachable, printable
from peer.net.addresses import (
    LOOPBACK,
    format_address,
    ip_version,
    is_own_machine,
    is_routable,
    location_of,
    parse_address,
    parse_peer,
    split_relay,
    with_key,
)
from peer.net.base import cancel_tasks
from peer.net.grpc_transport import GrpcTransport, OutboundStream
from peer.net.identity import peer_id_of
from peer.net.limits import REMEMBERED_PEERS
from peer.net.relay import EOF, PACKET_BYTES, PIPE_ERRORS, TICKET_KEY, TOKEN_BYTES, Pipe, RelayServer, splice
from peer.net.wire.peer_pb2 import DialBackRequest, DialBackResponse, Invitation, Packet, RegisterRequest
from peer.net.wire.peer_pb2_grpc import RelayStub

Route = Literal["direct", "reversed", "punched", "relayed"]

logger = logging.getLogger(__name__)

ANSWER_TIMEOUT_S = 10.0
ROUTE_TIMEOUT_S = 30.0
PUNCH_TIMEOUT_S = 2.5
LINGER_S = 2.0
CHOSEN = b"+"
MAX_ATTEMPTS = 32
"""Maximum number of connections accepted per hole punching attempt.

A limit is needed because any host can connect to the port.
"""

MAX_INVITATIONS = 4
"""Number of peers behind NAT that a peer invites at once. When a swarm votes, all of its peers turn to one relay."""

RELAY_ONLY_S = 600.0
"""Time to wait after a failed hole punching attempt before trying again with the same peer, in seconds."""

MAX_ANSWERS = 128
"""Maximum number of connections that a peer has been invited to. Each inviting peer may keep idle ones for reuse."""


class TcpPipe:
    """A `peer.net.relay.Pipe` over a TCP connection."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    async def read(self) -> bytes:
        """Return the next chunk of data, or an empty bytes object at EOF."""
        return await self._reader.read(PACKET_BYTES)

    async def write(self, data: bytes) -> None:
        """Send bytes, waiting for space if the buffer is full."""
        self._writer.write(data)
        await self._writer.drain()

    async def close(self) -> None:
        """Flush buffered data for up to `LINGER_S` seconds, then close the connection. This method is idempotent."""
        # Send EOF explicitly, because closing the socket does not notify the other side while a forked worker still has
        # it open.
        with suppress(OSError, RuntimeError):
            self._writer.write_eof()
        self._writer.close()
        try:
            async with asyncio.timeout(LINGER_S):
                await self._writer.wait_closed()
        except (OSError, TimeoutError):
            self.abort()

    def abort(self) -> None:
        """Close the connection immediately."""
        self._writer.transport.abort()


class RelayConnection:
    """A connection to a relay.

    After `connect` is called, the connection acts as a `peer.net.relay.Pipe` to the other peer.

    Args:
        channel: gRPC channel to the relay.
        host: The relay's host.
        port: Local port of the connection.
        metadata: The gRPC metadata of each call.

    Attributes:
        refusal: Why the relay forwards nothing, or an empty string. It is known once `connect` has returned.
    """

    def __init__(self, channel: Any, host: str, port: int, metadata: Any = None) -> None:
        self._metadata = metadata
        self.stub = RelayStub(channel)
        self.refusal = ""
        self._host = host
        self.port = port
        self._channel = channel
        self._call: Any = None
        self._reading: asyncio.Task[Any] | None = None

    async def connect(self, token: bytes) -> str:
        """Wait for a peer to present the same token, and return that peer's external address.

        Raises:
            Unreachable: If the other peer does not connect or the relay closes the connection.
        """
        self._call = self.stub.Connect(metadata=self._metadata)
        try:
            async with asyncio.timeout(ANSWER_TIMEOUT_S):
                await self._call.write(Packet(token=token))
                first = await self._call.read()
        except (*PIPE_ERRORS, TimeoutError) as error:
            raise Unreachable("the other peer did not connect to the relay") from error
        if first is EOF:
            raise Unreachable(printable(await self._call.details() or "the relay closed the connection"))
        self.refusal = printable(first.refusal)
        return str(first.seen)

    def check(self, address: str) -> None:
        """Validate an address that the relay has supplied.

        Raises:
            Unreachable: If the address is malformed, if a remote relay supplied a loopback or unspecified address, or
                if a public relay supplied an address on a local network.
        """
        host, _ = parse_address(location_of(address))
        is_in_lan = is_routable(self._host) and not is_routable(host)
        if ip_version(host) is None or is_in_lan or (is_own_machine(host) and not is_own_machine(self._host)):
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


# ------------------------------------------------------------------ hole punching


def shared_socket(host: str, port: int = 0) -> socket.socket:
    """Return a TCP socket for connecting to the given host.

    The socket is bound to a local port that other sockets can share. If `port` is 0, a free port is selected.
    """
    found = socket.socket(socket.AF_INET6 if ip_version(host) == 6 else socket.AF_INET, socket.SOCK_STREAM)
    found.setblocking(False)
    found.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    found.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    found.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    found.bind(("", port))
    return found


async def connect(own: socket.socket, host: str, port: int, timeout_s: float) -> None:
    """Connect a socket. On failure, close the socket and raise `Unreachable`."""
    try:
        async with asyncio.timeout(timeout_s):
            await asyncio.get_running_loop().sock_connect(own, (host, port))
    except (OSError, TimeoutError) as error:
        own.close()
        raise Unreachable(f"{format_address(host, port)} cannot be reached") from error
    except asyncio.CancelledError:
        own.close()
        raise


async def open_streams(connected: socket.socket) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Return the reader and writer of a connected socket.

    The socket is closed if the calling task is cancelled.
    """
    # This operation completes immediately. It is shielded because cancelling it would leak the socket.
    opening = asyncio.ensure_future(asyncio.open_connection(sock=connected))
    try:
        return await asyncio.shield(opening)
    except asyncio.CancelledError:
        opening.add_done_callback(lambda opened: opened.result()[1].transport.abort())
        raise


class HolePunch:
    """A single hole punching attempt that uses TCP simultaneous open.

    Each peer uses the port observed by the relay for both dialing and listening. As a result, the attempt succeeds even
    if only one of the routers accepts inbound connections. If several connections succeed, the inviting peer selects
    the first one.

    Args:
        seen: The other peer's external address.
        port: Local port to dial from and listen on.
        token: Shared secret that identifies the attempt.
        is_inviter: Whether this peer sent the invitation and is therefore responsible for selecting the connection.
    """

    def __init__(self, seen: str, port: int, token: bytes, is_inviter: bool) -> None:
        self._other = parse_address(seen)
        self._port = port
        self._token = token
        self._is_inviter = is_inviter
        self._found: asyncio.Future[TcpPipe] = asyncio.get_running_loop().create_future()
        self._tasks: set[asyncio.Task[None]] = set()
        # Accepted sockets are tracked here because their tasks may be cancelled before they start.
        self._accepted: set[socket.socket] = set()

    async def run(self) -> TcpPipe | None:
        """Return the established connection, or None if no connection succeeds within `PUNCH_TIMEOUT_S` seconds."""
        with shared_socket(self._other[0], self._port) as listener:
            listener.listen()
            self._tasks = {asyncio.create_task(self._dial()), asyncio.create_task(self._listen(listener))}
            try:
                await asyncio.wait({self._found}, timeout=PUNCH_TIMEOUT_S)
            except asyncio.CancelledError:
                self._found.add_done_callback(lambda found: found.result().abort())
                raise
            finally:
                await cancel_tasks(self._tasks)
                for connected in self._accepted:
                    connected.close()
            return self._found.result() if self._found.done() else None

    async def _dial(self) -> None:
        while True:
            own = shared_socket(self._other[0], self._port)
            # Reset the connection on close so that the port can be reused immediately.
            own.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            with suppress(Unreachable):
                await connect(own, *self._other, PUNCH_TIMEOUT_S)
                await self._check(own)
            # Add random jitter so that the two peers do not retry in lockstep.
            await asyncio.sleep(random.SystemRandom().uniform(0.01, 0.2))

    async def _listen(self, listener: socket.socket) -> None:
        while len(self._tasks) < MAX_ATTEMPTS:
            connected, _ = await asyncio.get_running_loop().sock_accept(listener)
            self._accepted.add(connected)
            self._tasks.add(asyncio.create_task(self._check(connected)))

    async def _check(self, connected: socket.socket) -> None:
        """Keep a connection if it leads to the expected peer and the inviting peer selects it; otherwise, close it."""
        self._accepted.discard(connected)
        reader, writer = await open_streams(connected)
        try:
            writer.write(self._token)
            if await reader.readexactly(TOKEN_BYTES) != self._token or self._found.done():
                return
            if self._is_inviter:
                writer.write(CHOSEN)
            elif await reader.readexactly(len(CHOSEN)) != CHOSEN:
                return
            if not self._found.done():
                self._found.set_result(TcpPipe(reader, writer))
                writer = None  # type: ignore[assignment]  # now owned by the pipe
        except (OSError, asyncio.IncompleteReadError):
            pass
        finally:
            if writer is not None:
                writer.transport.abort()


# ------------------------------------------------------------------ streams


class NatTraversal:
    """Connector that opens streams to other peers, including those behind NAT, and responds to their invitations.

    Attributes:
        own_addresses: The "KEY@host:port" addresses at which this peer can be dialed directly, if any.
    """

    def __init__(self, transport: GrpcTransport, relay: RelayServer, ticket: bytes = b"") -> None:
        self._metadata = ((TICKET_KEY, ticket),)
        self.own_addresses: tuple[str, ...] = ()
        self._transport = transport
        self._relay = relay
        self._tasks: set[asyncio.Task[object]] = set()
        self._invitations = asyncio.Semaphore(MAX_INVITATIONS)
        self._answers = asyncio.Semaphore(MAX_ANSWERS)
        self._relay_only: TTLCache[str, None] = TTLCache(REMEMBERED_PEERS, RELAY_ONLY_S)

    async def dial(self, address: str, timeout_s: float) -> OutboundStream:
        """Open a stream to a direct ("KEY@host:port") or relayed ("KEY@host:port/RELAY KEY") address.

        A connection through a relay is completed even if the timeout expires, and is then kept for the next call. A
        relay that is overloaded would otherwise work only on connections that nobody waits for any more.

        Raises:
            Unreachable: If no connection to the peer can be established within the timeout.
        """
        address, relay = split_relay(address)
        if relay is None:
            return await self._transport.dial(address, timeout_s)
        public_key, *_ = parse_peer(address)
        try:
            async with asyncio.timeout(timeout_s):
                while (stream := await self._reuse(peer_id_of(public_key), relay)) is None:
                    await self._invitations.acquire()
                    connecting = asyncio.create_task(self._connect(public_key, relay))
                    connecting.add_done_callback(lambda _: self._invitations.release())
                    self._track_task(connecting)
                    await asyncio.wait({connecting})
                    if connecting.cancelled():
                        raise Unreachable("the network is closed")
                    if error := connecting.result():
                        raise error
        except TimeoutError:
            raise Unreachable(f"no route to the peer was found within {timeout_s:g} s") from None
        return stream

    async def dial_back(self, observer: str, port: int, dht_port: int = 0) -> DialBackResponse:
        """Ask the peer at `observer` to test whether this peer is reachable on the given ports.

        Raises:
            Unreachable: If the observer does not answer.
        """
        channel = await self._transport.connect(observer, ANSWER_TIMEOUT_S)
        try:
            answer: DialBackResponse = await RelayStub(channel).DialBack(
                DialBackRequest(port=port, dht_port=dht_port), timeout=ANSWER_TIMEOUT_S, metadata=self._metadata
            )
            parse_address(answer.seen)
            return answer
        except (*PIPE_ERRORS, ValueError) as error:
            raise Unreachable(f"{location_of(observer)} did not connect back") from error
        finally:
            await channel.close()

    async def register(self, relay: str, registered: asyncio.Future[None]) -> None:
        """Register with a relay and answer invitations until the connection to the relay is lost.

        The future `registered` is resolved when the relay confirms the registration.
        """
        connection = await self._open(relay)
        try:
            async for invitation in connection.stub.Register(RegisterRequest(), metadata=self._metadata):
                if not registered.done():  # the first message confirms the registration
                    registered.set_result(None)
                elif not self._answers.locked():
                    if invitation.address:
                        connection.check(invitation.address)
                    self._track_task(asyncio.create_task(self._answer(invitation, relay)))
        except PIPE_ERRORS:
            return
        finally:
            await connection.close()

    async def close(self) -> None:
        """Close all forwarded connections and stop answering invitations."""
        await cancel_tasks(self._tasks)

    # ------------------------------------------------------------------

    async def _reuse(self, peer_id: str, relay: str) -> OutboundStream | None:
        for is_relayed in (False, True):
            if (stream := await self._transport.reuse(_connection_name(peer_id, relay, is_relayed))) is not None:
                stream.is_relayed = is_relayed
                return stream
        return None

    async def _connect(self, public_key: bytes, relay: str) -> Unreachable | None:
        """Add a connection to a peer behind NAT to the idle ones, or return why that has failed."""
        peer_id = peer_id_of(public_key)
        try:
            async with asyncio.timeout(ROUTE_TIMEOUT_S):
                pipe, route = await self._reach(peer_id, relay)
                channel = await self._transport.connect(self._forward(public_key, pipe), ANSWER_TIMEOUT_S)
        except TimeoutError:
            return Unreachable(f"no route to the peer was found within {ROUTE_TIMEOUT_S:g} s")
        except OSError as error:
            return Unreachable(f"this machine cannot open a connection: {error.strerror}")
        except Unreachable as error:
            return error
        logger.debug("connected to %s: %s", peer_id[:8], route)
        await self._transport.keep(_connection_name(peer_id, relay, route == "relayed"), channel)
        return None

    async def _reach(self, peer_id: str, relay: str) -> tuple[Pipe, Route]:
        """Connect to the server of a peer registered with the relay, and return the pipe and the route type."""
        token = os.urandom(TOKEN_BYTES)
        if parse_peer(relay)[0] == parse_peer(self._transport.address())[0]:
            return await self._call_back(peer_id, token), "reversed"
        connection = await self._open(relay)
        own, keep = self._own_address(relay), False
        arriving = self._relay.expect(token) if own else None
        try:
            invitation = Invitation(peer_id=peer_id, token=token, address=own)
            answer = await connection.stub.Invite(invitation, timeout=ANSWER_TIMEOUT_S, metadata=self._metadata)
            if answer.reason:
                raise Unreachable(f"the relay {location_of(relay)} refused the invitation: {printable(answer.reason)}")
            if arriving is not None:
                pipe = await arriving
                await pipe.introduce("")
                return pipe, "reversed"
            seen = await connection.connect(token)
            connection.check(seen)
            if peer_id not in self._relay_only:
                if (punched := await HolePunch(seen, connection.port, token, True).run()) is not None:
                    return punched, "punched"
                self._relay_only[peer_id] = None
            if connection.refusal:
                raise RelayBusy(f"hole punching has failed, and nothing can be relayed: {connection.refusal}")
            keep = True
            return connection, "relayed"
        except PIPE_ERRORS as error:
            if isinstance(error, grpc.aio.AioRpcError) and error.code() is grpc.StatusCode.PERMISSION_DENIED:
                raise Unreachable(f"the relay refuses this peer: {printable(error.details() or '')}") from error
            raise Unreachable(f"the connection to the relay {location_of(relay)} was lost") from error
        finally:
            if arriving is not None:
                arriving.cancel()
            if not keep:
                await connection.close()

    async def _call_back(self, peer_id: str, token: bytes) -> Pipe:
        """Let a peer that is registered with this peer's own relay open the connection."""
        arriving = self._relay.expect(token)
        try:
            if reason := self._relay.deliver(peer_id, Invitation(token=token)):
                raise Unreachable(f"the peer cannot be invited through this peer's relay: {reason}")
            pipe = await arriving
            await pipe.introduce("")
            return pipe
        except PIPE_ERRORS as error:
            raise Unreachable("the peer has disconnected") from error
        finally:
            arriving.cancel()

    def _own_address(self, relay: str) -> str:
        """Return an address at which the invited peer can dial this peer, using the same IP version as the relay."""
        version = ip_version(parse_peer(relay)[1])
        return next((each for each in self.own_addresses if ip_version(parse_peer(each)[1]) == version), "")

    async def _answer(self, invitation: Invitation, relay: str) -> None:
        """Connect to the sender of an invitation, and forward the incoming traffic to this peer's server."""
        with suppress(Unreachable, OSError):
            async with self._answers, AsyncExitStack() as stack:
                connection = await self._open(invitation.address or relay)
                stack.push_async_callback(connection.close)
                seen = await connection.connect(invitation.token)
                is_reversed = invitation.address or not seen
                pipe = connection if is_reversed else await _punched_or_relayed(connection, seen, invitation.token)
                if pipe is not connection:
                    stack.push_async_callback(pipe.close)
                    await connection.close()
                server = shared_socket(self._transport.host)
                await connect(server, self._transport.host, self._transport.port, ANSWER_TIMEOUT_S)
                await splice(TcpPipe(*await open_streams(server)), pipe)

    async def _open(self, relay: str) -> RelayConnection:
        """Connect to a relay from a known local port.

        Raises:
            Unreachable: If the connection fails.
        """
        public_key, host, port = parse_peer(relay)
        try:
            own = shared_socket(host)
        except OSError as error:  # for example, IPv6 is unavailable or there are too many open files
            raise Unreachable(f"this machine cannot open a connection to {host}: {error.strerror}") from error
        own_port = own.getsockname()[1]
        await connect(own, host, port, ANSWER_TIMEOUT_S)
        pipe = TcpPipe(*await open_streams(own))
        channel = await self._transport.connect(self._forward(public_key, pipe), ANSWER_TIMEOUT_S)
        return RelayConnection(channel, host, own_port, self._metadata)

    def _forward(self, public_key: bytes, pipe: Pipe) -> str:
        """Forward one connection from a loopback port to a pipe, and return the port's address."""
        listener = socket.create_server((LOOPBACK, 0))
        listener.setblocking(False)
        # Nagle's algorithm would hold frames back for 40 ms, which their sender takes for a queue in its router.
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

        async def accept() -> None:
            try:
                with listener:
                    async with asyncio.timeout(ANSWER_TIMEOUT_S):
                        connected, _ = await asyncio.get_running_loop().sock_accept(listener)
                await splice(TcpPipe(*await open_streams(connected)), pipe)
            except TimeoutError:
                logger.debug("gRPC did not connect to a forwarded port")
            finally:
                await pipe.close()

        task = asyncio.create_task(accept())
        # A callback ensures that the listener is closed even if the task is cancelled before it starts.
        task.add_done_callback(lambda _: listener.close())
        self._track_task(task)
        return with_key(public_key, format_address(LOOPBACK, listener.getsockname()[1]))

    def _track_task(self, task: asyncio.Task[object]) -> None:
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)


def _connection_name(peer_id: str, relay: str, is_relayed: bool) -> str:
    """Return the name under which a connection is kept. Traffic follows a peer that moves to a better relay."""
    return f"{peer_id}, relayed by {relay}" if is_relayed else peer_id


async def _punched_or_relayed(connection: RelayConnection, seen: str, token: bytes) -> Pipe:
    """Return the hole-punched pipe or the relayed pipe, depending on which one the inviting peer selected.

    The inviting peer closes the relayed pipe once hole punching succeeds, which may happen before the invited peer has
    detected the new connection.
    """
    connection.check(seen)
    punching = asyncio.create_task(HolePunch(seen, connection.port, token, False).run())
    used = asyncio.create_task(connection.has_data())
    try:
        await asyncio.wait({used, punching}, return_when=asyncio.FIRST_COMPLETED)
        return connection if used.done() and used.result() else await punching or connection
    finally:
        await cancel_tasks((used, punching))
