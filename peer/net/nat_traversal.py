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

import asyncio
import logging
import os
import random
import socket
import struct
from contextlib import AsyncExitStack, suppress
from typing import Literal

import grpc
import grpc.aio
from cachetools import TTLCache

from peer.errors import RelayBusy, Unreachable, printable
from peer.net.addresses import (
    LOOPBACK,
    ip_version,
    location_of,
    parse_address,
    parse_peer,
    split_relay,
    zone_of,
)
from peer.net.base import cancel_tasks
from peer.net.dialer import Dialer
from peer.net.grpc_transport import GrpcTransport, OutboundStream
from peer.net.identity import peer_id_of
from peer.net.limits import REMEMBERED_PEERS
from peer.net.pipes import PIPE_ERRORS, Pipe, TcpPipe, connect, open_socket, open_streams, shared_socket, splice
from peer.net.relay import TOKEN_BYTES, IncomingPipe, RelayConnection, RelayServer
from peer.net.wire.peer_pb2 import DialBackRequest, DialBackResponse, Invitation, RegisterRequest
from peer.net.wire.peer_pb2_grpc import RelayStub

Route = Literal["direct", "reversed", "punched", "relayed"]

logger = logging.getLogger(__name__)

ANSWER_TIMEOUT_S = 10.0
PROBE_TIMEOUT_S = 4.0
ROUTE_TIMEOUT_S = 30.0
PUNCH_TIMEOUT_S = 2.5
CHOSEN = b"+"
"""The byte with which the inviting peer marks the connection that it has selected."""

MAX_ATTEMPTS = 32
"""Maximum number of connections accepted per hole punching attempt.

A limit is needed because any host can connect to the port.
"""

MAX_INVITATIONS = 4
"""Maximum number of peers behind NAT to which this peer is connecting at a time.

During a vote, all peers call many others at once, which would otherwise overload the relay that they share.
"""

RELAY_ONLY_S = 600.0
"""Time to wait after a failed hole punching attempt before trying again with the same peer, in seconds."""

MAX_ANSWERS = 128
"""Maximum number of open connections that this peer has set up in answer to invitations.

The limit is high, because the inviting peers keep idle connections open in order to reuse them.
"""


# ------------------------------------------------------------------ hole punching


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
        except OSError, asyncio.IncompleteReadError:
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

    def __init__(self, transport: GrpcTransport, relay: RelayServer, dialer: Dialer) -> None:
        self._dialer = dialer
        self._metadata = dialer.metadata
        self.own_addresses: tuple[str, ...] = ()
        self._transport = transport
        self._relay = relay
        self._tasks: set[asyncio.Task[object]] = set()
        self._connecting: dict[tuple[bytes, str], asyncio.Task[Unreachable | None]] = {}
        self._answers = asyncio.Semaphore(MAX_ANSWERS)
        self._relay_only: TTLCache[str, None] = TTLCache(REMEMBERED_PEERS, RELAY_ONLY_S)

    async def dial(self, address: str, timeout_s: float) -> OutboundStream:
        """Open a stream to a direct ("KEY@host:port") or relayed ("KEY@host:port/RELAY KEY") address.

        A connection through a relay is completed even if the timeout expires, and is then kept for the next call.
        Otherwise, if an overloaded relay took longer than the timeout, every attempt would be abandoned halfway and
        none would ever succeed.

        Only one connection to a peer is set up at a time. A caller takes the first connection to that peer that becomes
        idle, whether it is the new one or one that another stream has released.

        Raises:
            Unreachable: If no connection to the peer can be established within the timeout.
        """
        address, relay = split_relay(address)
        if relay is None:
            return await self._dial_server(address, timeout_s)
        public_key, *_ = parse_peer(address)
        connecting = None
        try:
            async with asyncio.timeout(timeout_s):
                while (stream := await self._reuse(peer_id_of(public_key), relay)) is None:
                    if connecting is not None and connecting.done():
                        if connecting.cancelled():
                            raise Unreachable("the network is closed")
                        if error := connecting.result():
                            raise error
                    connecting = self._start_connecting(public_key, relay)
                    await self._transport.idle_changed.wait()
        except TimeoutError:
            raise Unreachable(f"no route to the peer was found within {timeout_s:g} s") from None
        return stream

    async def can_reach(self, relay: str) -> bool:
        """Return whether a relay answers on any route."""
        with suppress(Unreachable):
            await (await self._dialer.connect([relay], PROBE_TIMEOUT_S)).channel.close()
            return True
        return False

    async def dial_back(self, observer: str, port: int) -> DialBackResponse:
        """Ask the peer at `observer` to test whether this peer is reachable on the given port.

        Raises:
            Unreachable: If the observer does not answer.
        """
        connection = await self._dialer.connect([observer], ANSWER_TIMEOUT_S)
        try:
            answer: DialBackResponse = await RelayStub(connection.channel).DialBack(
                DialBackRequest(port=port), timeout=ANSWER_TIMEOUT_S, metadata=self._metadata
            )
            host, _ = parse_address(answer.seen)
            if ip_version(host) is None or zone_of(host) < connection.zone:  # This peer would vouch for that address.
                return DialBackResponse(seen=answer.seen, detail=f"it sees this peer at {host}, which is not public")
            return answer
        except (*PIPE_ERRORS, ValueError) as error:
            raise Unreachable(f"{location_of(observer)} did not connect back") from error
        finally:
            await connection.channel.close()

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
                    with suppress(Unreachable):  # One caller's bad address must not cut this peer off from all others.
                        if invitation.address:
                            connection.check(invitation.address)
                            self._transport.guard.admit([invitation.address], connection.zone)
                        self._track_task(asyncio.create_task(self._answer(invitation, relay)))
        except PIPE_ERRORS:
            return
        finally:
            await connection.close()

    async def close(self) -> None:
        """Close all forwarded connections and stop answering invitations."""
        await cancel_tasks(self._tasks)
        await self._dialer.ports.close()

    # ------------------------------------------------------------------

    async def _dial_server(self, address: str, timeout_s: float) -> OutboundStream:
        """Open a stream to a peer that accepts connections, through a gateway if this peer cannot dial it."""
        forwarded = f"{address}, forwarded"
        if stream := await self._transport.reuse(address):
            return stream
        if self._dialer.is_blocked(address) and (stream := await self._transport.reuse(forwarded)):
            stream.is_relayed = True
            return stream
        connection = await self._dialer.connect([address], timeout_s)
        stream = self._transport.open_stream(connection.channel, forwarded if connection.is_forwarded else address)
        stream.is_relayed = connection.is_forwarded
        return stream

    async def _reuse(self, peer_id: str, relay: str) -> OutboundStream | None:
        for is_relayed in (False, True):
            if (stream := await self._transport.reuse(_connection_name(peer_id, relay, is_relayed))) is not None:
                stream.is_relayed = is_relayed
                return stream
        return None

    def _start_connecting(self, public_key: bytes, relay: str) -> asyncio.Task[Unreachable | None] | None:
        """Return the task that connects to a peer, or None if too many other peers are being invited."""
        self._connecting = {route: task for route, task in self._connecting.items() if not task.done()}
        if (public_key, relay) not in self._connecting and len(self._connecting) < MAX_INVITATIONS:
            task = self._connecting[public_key, relay] = asyncio.create_task(self._connect(public_key, relay))
            task.add_done_callback(lambda _: self._transport.idle_changed.notify())
            self._track_task(task)
        return self._connecting.get((public_key, relay))

    async def _connect(self, public_key: bytes, relay: str) -> Unreachable | None:
        """Add a connection to a peer behind NAT to the idle ones, or return why that has failed."""
        peer_id = peer_id_of(public_key)
        try:
            async with asyncio.timeout(ROUTE_TIMEOUT_S):
                pipe, route = await self._reach(peer_id, relay)
                channel = await self._transport.connect(self._dialer.ports.forward(public_key, pipe), ANSWER_TIMEOUT_S)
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
        own = self._own_address(relay)
        keep = False
        connection = await self._open(relay, may_punch=not own and peer_id not in self._relay_only)
        # The relay accepts an address only if it has the host from which the call comes. Over a detour, that may be
        # another host, so the invited peer cannot be asked to dial this one.
        if self._dialer.is_blocked(relay):
            own = ""
        arriving = self._relay.expect(token) if own else None
        try:
            invitation = Invitation(peer_id=peer_id, token=token, address=own)
            answer = await connection.stub.Invite(invitation, timeout=ANSWER_TIMEOUT_S, metadata=self._metadata)
            if answer.reason == "unknown":
                raise Unreachable(f"the peer has left the relay {location_of(relay)}, so the obstacle is on its side")
            if answer.reason:
                raise Unreachable(f"the relay {location_of(relay)} refused the invitation: {printable(answer.reason)}")
            if arriving is not None:
                pipe = await _await_arrival(arriving)
                return pipe, "relayed" if pipe.request.is_forwarded else "reversed"
            if seen := await connection.connect(token):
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
            return await _await_arrival(arriving)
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
                connection = await self._open(invitation.address or relay, may_punch=not invitation.address)
                stack.push_async_callback(connection.close)
                seen = await connection.connect(invitation.token)
                pipe = await _punched_or_relayed(connection, seen, invitation.token) if seen else connection
                if pipe is not connection:
                    stack.push_async_callback(pipe.close)
                    await connection.close()
                server = await open_socket(LOOPBACK, self._transport.tunnel_port)
                await splice(TcpPipe(*await open_streams(server)), pipe)

    async def _open(self, relay: str, may_punch: bool = False) -> RelayConnection:
        """Connect to a relay, if possible and wanted from a local port from which a hole can be punched.

        Raises:
            Unreachable: If the connection fails.
        """
        found = await self._dialer.connect([relay], ANSWER_TIMEOUT_S, shares_port=may_punch)
        host = parse_peer(relay)[1]
        return RelayConnection(found.channel, host, found.zone, found.port, self._metadata, found.is_forwarded)

    def _track_task(self, task: asyncio.Task[object]) -> None:
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)


async def _await_arrival(arriving: asyncio.Future[IncomingPipe]) -> IncomingPipe:
    """Wait for an invited peer to connect to this one.

    Raises:
        Unreachable: If it does not come.
    """
    if not (await asyncio.wait({arriving}, timeout=ANSWER_TIMEOUT_S))[0]:
        raise Unreachable("the other peer has been invited but did not connect, so it is probably offline")
    await arriving.result().introduce("")
    return arriving.result()


def _connection_name(peer_id: str, relay: str, is_relayed: bool) -> str:
    """Return the name under which a connection is kept for reuse.

    The name of a relayed connection includes the relay, so that it is not reused after the peer has moved to another
    one.
    """
    return f"{peer_id}, relayed by {relay}" if is_relayed else peer_id


async def _punched_or_relayed(connection: RelayConnection, seen: str, token: bytes) -> Pipe:
    """Return the hole-punched pipe or the relayed pipe, depending on which one the inviting peer selected.

    The inviting peer closes the relayed pipe once hole punching succeeds, which may happen before the invited peer has
    detected the new connection.
    """
    punching = asyncio.create_task(HolePunch(seen, connection.port, token, False).run())
    used = asyncio.create_task(connection.has_data())
    try:
        await asyncio.wait({used, punching}, return_when=asyncio.FIRST_COMPLETED)
        return connection if used.done() and used.result() else await punching or connection
    finally:
        await cancel_tasks((used, punching))
