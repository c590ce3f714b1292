"""Streams between peers over gRPC, using the Peer service of proto/peer.proto.

Each stream is one call of the Talk method on a TLS 1.3 connection. Both sides authenticate with their identity keys
(see `peer.net.identity`). A connection carries one stream at a time, so that concurrent streams neither share a
congestion window nor fail together. It is reused once that stream has ended cleanly.

This module serializes messages itself instead of leaving that to gRPC, so it can determine their size without
serializing them twice. HTTP/2 and TLS add about 0.2% overhead to large frames. Reads and writes run in separate
tasks owned by the stream, because gRPC ends the whole call when a read or write is cancelled. As a result, the stream
remains intact if an operation times out or the calling task is cancelled. One task may send while another one receives,
but concurrent sends or concurrent receives are not allowed.
"""

import asyncio
import contextlib
import re
import resource
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import Any, NamedTuple
from urllib.parse import unquote

import grpc
import grpc.aio
from google.protobuf.message import DecodeError

from peer.errors import ConfigError, PeerError, ProtocolError, Unreachable, printable
from peer.net.address_guard import AddressGuard
from peer.net.addresses import LOOPBACK, format_address, ip_version, parse_address, parse_peer, with_key
from peer.net.base import Serve, cancel_tasks
from peer.net.identity import (
    NAME,
    SHARED_ISSUER,
    Certificate,
    Identity,
    issue_certificate,
    peer_id_of,
    root_certificate,
    signer_of,
)
from peer.net.ledbat import MAX_FRAME_BYTES, UNPACED_FRAME_BYTES
from peer.net.limits import RateLimits
from peer.net.obstacles import DialError, Obstacle, recognize_obstacle
from peer.net.wire.peer_pb2 import DESCRIPTOR, Message
from peer.net.wire.peer_pb2_grpc import add_DhtServicer_to_server, add_RelayServicer_to_server
from peer.system.tasks import Notifier

SERVICE: str = DESCRIPTOR.services_by_name["Peer"].full_name
METHOD = "Talk"

LOCAL_CALL = ("peerloom-local", "1")
"""The gRPC metadata of a caller that has dialed an address on its local network."""

MAX_STREAMS = 1024
"""Maximum number of concurrent calls on the server.

The stricter limits of `peer.net.limits` apply once the calling peer has been identified.
"""

MAX_DIALS = 256
"""Maximum number of concurrent connection attempts for streams and relays, including those that were abandoned."""

DIAL_GRACE_S = 1.0
"""Time by which gRPC's own timeout for a connection attempt exceeds that of the caller."""

MAX_MESSAGE_BYTES = 4 << 20

MAX_INCOMING_MESSAGE_BYTES = MAX_FRAME_BYTES + 4096
"""Maximum size of a message that the server accepts, in bytes. Clients never send more than one frame per message."""

HANDSHAKE_TIMEOUT_S, IDLE_S = 10, 240
"""Timeouts in seconds: `HANDSHAKE_TIMEOUT_S` for the handshake, and `IDLE_S` for idle connections.

Idle connections are kept for minutes, because that much time can pass between two offers to the same neighbor on a slow
uplink. They are closed before five minutes have passed, after which some routers drop them silently.
"""

REUSE_S = 0.75 * IDLE_S
"""Time for which a client reuses an idle connection. After that, the server might be about to close it."""

MAX_IDLE_CONNECTIONS = 48
"""Number of idle connections that a client keeps, which is enough for its neighbors, voters and donors."""

LINGER_S = 2.0
"""Time, in seconds, to wait for sent messages to be delivered when a stream is closed."""

FINISH_S = 10.0
"""Time for which a closed stream may keep finishing in the background, so that its connection can be reused.

Dropping the connection earlier would force a partner that is already slow to perform another handshake.
"""

DRAIN_TIMEOUT_S = 0.25
STOP_S = 1.0

_OPTIONS = [
    ("grpc.max_send_message_length", MAX_MESSAGE_BYTES),
    # Keepalive pings detect connections that were dropped silently, for example by a router reboot.
    ("grpc.keepalive_time_ms", 20_000),
    ("grpc.keepalive_timeout_ms", 10_000),
    ("grpc.http2.min_ping_interval_without_data_ms", 10_000),
    ("grpc.http2.max_pings_without_data", 0),
]
_SERVER_OPTIONS = [
    *_OPTIONS,
    ("grpc.max_receive_message_length", MAX_INCOMING_MESSAGE_BYTES),
    # Limit the calls per connection. A call that never sends its request does not reach the limits in the handlers, so
    # a single connection could otherwise occupy all of `MAX_STREAMS`.
    ("grpc.max_concurrent_streams", MAX_STREAMS // 16),
    ("grpc.so_reuseport", 0),
    ("grpc.server_handshake_timeout_ms", 1000 * HANDSHAKE_TIMEOUT_S),
    ("grpc.max_connection_idle_ms", 1000 * IDLE_S),
]
_CHANNEL_OPTIONS = [
    *_OPTIONS,
    ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
    ("grpc.ssl_target_name_override", NAME),
    # Use a separate connection for each stream, so that a connection failure affects only one stream.
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_retries", 0),
]
_SMALL_WINDOW = [("grpc.http2.bdp_probe", 0)]
"""gRPC options that are used when a download limit is set.

These options restrict read-ahead to one message plus 64 KB. By default, gRPC buffers several megabytes.
"""

_FAILURES = (grpc.RpcError, grpc.aio.BaseError, asyncio.InvalidStateError)
_EOF: Any = grpc.aio.EOF  # type: ignore[attr-defined]  # missing from the type stubs
_CLOSED = "the stream is closed"


class _GrpcStream:
    """Base class for both ends of a stream. Each instance wraps a gRPC call that has `read` and `write` methods."""

    is_relayed = False
    is_paced = False
    frame_bytes = UNPACED_FRAME_BYTES

    def __init__(self, call: Any, limits: RateLimits, is_local: bool) -> None:
        self.is_local = is_local
        self.sent_bytes = 0
        self.received_bytes = 0
        self._call = call
        self._limits = RateLimits() if is_local else limits
        self._closed = False
        self._reading: asyncio.Task[Any] | None = None
        self._writing: asyncio.Task[Any] | None = None
        self._lost: asyncio.Future[str] = asyncio.get_running_loop().create_future()

    async def send(self, message: Message, timeout_s: float) -> None:
        """Send a message, as described in `peer.net.base.Stream.send`."""
        data = message.SerializeToString()
        if len(data) > MAX_MESSAGE_BYTES:
            raise ValueError(f"message size ({len(data)} bytes) exceeds the limit of {MAX_MESSAGE_BYTES} bytes")
        if self._writing is not None:  # a write is still pending if the previous send timed out
            await self._result(self._writing, timeout_s, "accepted")
        await self._wait_for_limit(self._limits.wait_to_send(len(data), self._lost))
        self._writing = asyncio.create_task(self._call.write(data))
        await self._result(self._writing, timeout_s, "accepted")
        self._writing = None
        self.sent_bytes += len(data)

    async def receive(self, timeout_s: float) -> Message | None:
        """Return the next message, as described in `peer.net.base.Stream.receive`.

        Raises:
            ProtocolError: If the message is malformed.
        """
        if self._closed:
            raise Unreachable(_CLOSED)
        if self._reading is None:
            self._reading = asyncio.create_task(self._call.read())
        data = await self._result(self._reading, timeout_s, "sent")
        if data is _EOF:
            self._reading = None
            await self._check_end()
            return None
        # Nothing is read during this wait, which applies back-pressure to the sender.
        await self._wait_for_limit(self._limits.wait_to_receive(len(data), self._lost))
        self._reading = asyncio.create_task(self._call.read())  # prefetch the next message
        self.received_bytes += len(data)
        try:
            return Message.FromString(data)
        except DecodeError as error:
            raise ProtocolError("malformed", "the remote peer sent a malformed message") from error

    async def _check_end(self) -> None:
        """Raise `Unreachable` if the other side disconnected without closing the stream."""

    async def _wait_for_limit(self, waiting: Awaitable[bool]) -> None:
        """Wait until a rate limit allows the transfer.

        Raises:
            Unreachable: If the stream is closed before the transfer is allowed.
        """
        if not await waiting or self._closed:
            raise Unreachable(self._lost.result() if self._lost.done() else _CLOSED)

    async def _result(self, task: asyncio.Task[Any], timeout_s: float, verb: str) -> Any:
        if not self._closed:
            await asyncio.wait((task, self._lost), timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
        if self._closed:
            raise Unreachable(_CLOSED)
        if self._lost.done():
            raise Unreachable(self._lost.result())
        if task.cancelled():
            raise Unreachable(_CLOSED)
        if not task.done():
            raise Unreachable(f"the remote peer {verb} no data for {timeout_s:g} s")
        try:
            return task.result()
        except grpc.aio.AioRpcError as error:
            raise Unreachable(f"the connection was lost ({printable(error.details() or '')})") from error
        except _FAILURES as error:
            raise Unreachable("the remote peer closed the stream") from error

    def fail(self, reason: str) -> None:
        """Mark the stream as failed, so that all pending and future calls raise `Unreachable` with the given reason."""
        if not self._lost.done():
            self._lost.set_result(reason)

    async def cancel_pending(self) -> None:
        """Cancel the pending read and write, and retrieve their exceptions."""
        await cancel_tasks((task for task in (self._reading, self._writing) if task is not None), STOP_S)


class OutboundStream(_GrpcStream):
    """The client end of a stream. This end owns the underlying connection.

    If the stream ends cleanly, the connection is passed to `keep`. Otherwise, it is closed.
    """

    def __init__(
        self,
        channel: Any,
        open_streams: set[OutboundStream],
        limits: RateLimits,
        keep: Callable[[Any], Awaitable[None]],
        is_local: bool,
    ) -> None:
        call = channel.stream_stream(f"/{SERVICE}/{METHOD}")(metadata=(LOCAL_CALL,) if is_local else None)
        super().__init__(call, limits, is_local)
        self.connection_id = id(channel)
        self._channel = channel
        self._open_streams = open_streams
        self._keep = keep
        self._closing: asyncio.Task[None] | None = None
        open_streams.add(self)

    async def close(self) -> None:
        """Close the stream, waiting up to `LINGER_S` seconds for sent messages to be delivered."""
        if self._call is None:
            return
        if self._closing is None:
            self._closed = True
            self._closing = asyncio.create_task(self._finish())
        await asyncio.wait({self._closing}, timeout=LINGER_S)
        self.fail(_CLOSED)

    async def _finish(self) -> None:
        call = self._call
        try:
            async with asyncio.timeout(FINISH_S):
                if self._writing is not None:
                    await asyncio.wait({self._writing})
                await call.done_writing()
                if self._reading is not None:
                    await asyncio.wait({self._reading})
                while await call.read() is not _EOF:
                    pass
            if self._channel is not None:
                channel, self._channel = self._channel, None
                await self._keep(channel)
        except (TimeoutError, *_FAILURES):
            pass
        finally:
            await self.abort()

    async def abort(self) -> None:
        """Close the stream and its connection immediately."""
        self._closed = True
        self._open_streams.discard(self)
        self.fail(_CLOSED)
        if self._call is not None:
            self._call.cancel()
        await self.cancel_pending()
        if self._channel is not None:
            await self._channel.close()
        # gRPC closes the connection once all references to the call have been released.
        self._call = self._reading = self._writing = None


class InboundStream(_GrpcStream):
    """The server end of a stream that was opened by the authenticated peer `peer_id`."""

    def __init__(self, call: Any, limits: RateLimits, peer_id: str, is_local: bool) -> None:
        super().__init__(call, limits, is_local)
        self.peer_id = peer_id
        self.connection_id: str = call.peer()

    async def close(self) -> None:
        """Mark the stream as closed. The gRPC call ends when its handler returns."""
        self._closed = True

    async def _check_end(self) -> None:
        # When a client disconnects abruptly, gRPC first reports a normal end of stream and reports the failure shortly
        # afterwards.
        if (await asyncio.wait({self._lost}, timeout=DRAIN_TIMEOUT_S))[0]:
            raise Unreachable(self._lost.result())

    async def drain(self) -> None:
        """Discard incoming messages until the client closes the stream or stops sending.

        Without this step, a client that is still sending when the call ends would not receive the server's last
        messages.
        """
        loop = asyncio.get_running_loop()
        end_s = loop.time() + LINGER_S
        while loop.time() < end_s:
            task = self._reading or asyncio.create_task(self._call.read())
            self._reading = task
            await asyncio.wait((task, self._lost), timeout=DRAIN_TIMEOUT_S, return_when=asyncio.FIRST_COMPLETED)
            if not task.done() or task.cancelled() or task.exception() or task.result() is _EOF:
                return
            self._reading = None


def _max_connections() -> int:
    """Return the maximum number of inbound connections.

    Inbound connections may use at most half of the maximum number of open file descriptors, leaving the rest for files
    and outbound connections.
    """
    files = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    return 2**15 if files == resource.RLIM_INFINITY else min(2**15, files // 2)


class _IdleConnection(NamedTuple):
    name: str
    channel: Any
    since_s: float


class _ConnectionPool:
    """The `MAX_IDLE_CONNECTIONS` connections that have become idle most recently."""

    def __init__(self) -> None:
        self._idle: list[_IdleConnection] = []
        self._capacity = MAX_IDLE_CONNECTIONS

    async def put(self, name: str, channel: Any) -> None:
        # Use the system clock, because a monotonic clock stops during a suspend, which a connection may not survive.
        self._idle.append(_IdleConnection(name, channel, time.time()))
        await self._trim()

    async def take(self, name: str) -> Any | None:
        """Remove and return a working connection with this name, if there is one."""
        while found := [each for each in self._idle if each.name == name]:
            self._idle.remove(idle := found[-1])
            if time.time() - idle.since_s < REUSE_S and idle.channel.get_state() is grpc.ChannelConnectivity.READY:
                return idle.channel
            await idle.channel.close()
        return None

    async def close(self) -> None:
        self._capacity = 0
        await self._trim()

    async def _trim(self) -> None:
        while len(self._idle) > self._capacity:
            await self._idle.pop(0).channel.close()


class GrpcTransport:
    """A gRPC server for incoming streams and a client for outgoing streams, both subject to the same rate limits.

    Attributes:
        is_on_lan: Returns whether a host is on the local network. Direct streams to it are neither limited nor counted.
        guard: Decides which addresses may be dialed. It observes every caller.
        tunnel_port: The loopback port for connections that have come through a relay or a punched hole. It serves only
            streams, because the relay and the DHT would take such a caller for a program on this machine.
    """

    def __init__(self, identity: Identity, limits: RateLimits | None = None) -> None:
        self.is_on_lan: Callable[[str], bool] = lambda host: False
        self.guard = AddressGuard()
        self.port = 0
        self.tunnel_port = 0
        self.public_key = identity.public_key
        self._certificate = issue_certificate(identity)
        self._limits = limits or RateLimits()
        self._options = _SMALL_WINDOW if self._limits.limits_download else []
        self._servers: list[grpc.aio.Server] = []
        self._dials = asyncio.Semaphore(MAX_DIALS)
        self._outbound: set[OutboundStream] = set()
        self.idle_changed = Notifier()
        self._pool = _ConnectionPool()
        self._serving: set[asyncio.Task[None]] = set()

    async def start(
        self, serve: Serve, port: int = 0, relay: Any = None, listen: str | None = None, dht: Any = None
    ) -> None:
        """Start the server.

        Args:
            serve: Handler of incoming streams.
            port: TCP port to listen on. If 0, a free port is selected.
            relay: A RelayServicer to serve on the same port.
            listen: IP address to bind. If None, the server listens on all interfaces.
            dht: A DhtServicer to serve on the same port.

        Raises:
            ConfigError: If the port is in use.
        """
        self.port = await self._start_server(serve, listen or "::", port, relay, dht)
        if relay is not None:
            self.tunnel_port = await self._start_server(serve, LOOPBACK, 0)

    async def _start_server(self, serve: Serve, host: str, port: int, relay: Any = None, dht: Any = None) -> int:
        async def handle(_: Any, context: Any) -> None:
            await self._handle(serve, context)

        options = [*_SERVER_OPTIONS, *self._options, ("grpc.max_allowed_incoming_connections", _max_connections())]
        server = grpc.aio.server(options=options, maximum_concurrent_rpcs=MAX_STREAMS)
        handlers = {METHOD: grpc.stream_stream_rpc_method_handler(handle)}
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(SERVICE, handlers),))
        if relay is not None:
            add_RelayServicer_to_server(relay, server)
        if dht is not None:
            add_DhtServicer_to_server(dht, server)
        try:
            port = server.add_secure_port(format_address(host, port), server_credentials(self._certificate))
        except RuntimeError as error:
            await server.stop(None)
            why = "may be in use" if port >= 1024 else "is reserved for root, or in use"
            raise ConfigError(f"cannot listen on port {port}, which {why}; choose another --port") from error
        self._servers.append(server)
        starting = asyncio.ensure_future(server.start())
        try:
            await asyncio.shield(starting)
        finally:
            await asyncio.wait({starting})  # gRPC cannot stop a server that is still starting
        return port

    def address(self, host: str = LOOPBACK, port: int | None = None) -> str:
        """Return this peer's address as "KEY@host:port", using the server's port if `port` is not given."""
        return with_key(self.public_key, format_address(host, port or self.port))

    async def dial(self, address: str, timeout_s: float) -> OutboundStream:
        """Open a stream to "KEY@host:port", on an idle connection if there is one.

        Raises:
            Unreachable: If the peer does not respond or has the wrong key.
        """
        return await self.reuse(address) or self.open_stream(await self.connect(address, timeout_s), address)

    async def keep(self, name: str, channel: Any) -> None:
        """Keep a result of `connect` for `reuse`."""
        await self._pool.put(name, channel)
        self.idle_changed.notify()

    async def reuse(self, name: str) -> OutboundStream | None:
        """Open a stream on an idle connection, or return None if none has been kept under this name."""
        channel = await self._pool.take(name)
        return None if channel is None else self.open_stream(channel, name)

    def open_stream(self, channel: Any, name: str) -> OutboundStream:
        """Open a stream on a result of `connect`, which is afterwards kept under the given name."""
        return OutboundStream(channel, self._outbound, self._limits, partial(self.keep, name), self._is_local(name))

    async def connect(
        self, address: str, timeout_s: float, proxy: str = "", dscp: int = 0, slots: asyncio.Semaphore | None = None
    ) -> Any:
        """Return a gRPC channel to "KEY@host:port" on a dedicated connection.

        Args:
            address: It is not checked, so addresses from other parties must be dialed with a `peer.net.dialer.Dialer`.
            timeout_s: Timeout in seconds, including the wait for a slot.
            proxy: The URL of an HTTP proxy to connect through.
            dscp: The traffic class of the packets.
            slots: Limits the concurrent attempts, in place of `MAX_DIALS`.

        Raises:
            DialError: If the connection fails.
        """
        public_key, host, port = parse_peer(address)
        version, place = ip_version(host), format_address(host, port)
        target = (f"ipv{version}:" if version and not proxy else "dns:///") + place
        route = [("grpc.http_proxy", proxy) if proxy else ("grpc.enable_http_proxy", 0), ("grpc.dscp", dscp)]
        attempt_s = timeout_s + DIAL_GRACE_S
        options = [*_CHANNEL_OPTIONS, *self._options, *route, ("grpc.min_reconnect_backoff_ms", int(1000 * attempt_s))]
        try:
            async with asyncio.timeout(timeout_s), _hold_slot(slots or self._dials, attempt_s):
                credentials = client_credentials(self._certificate, public_key)
                channel: Any = grpc.aio.secure_channel(target, credentials, options=options)
                async with contextlib.AsyncExitStack() as undo:
                    undo.push_async_callback(channel.close)
                    await _connect(channel, place)
                    undo.pop_all()
        except TimeoutError:
            raise DialError(place, Obstacle.SILENCE) from None
        return channel

    async def close(self) -> None:
        """Abort all streams and stop listening.

        This method is idempotent, takes at most a few seconds, and never raises.
        """
        servers, self._servers = self._servers, []
        for stream in list(self._outbound):
            await stream.abort()
        await self._pool.close()
        await cancel_tasks(self._serving, STOP_S)
        await asyncio.gather(*(server.stop(STOP_S) for server in servers))

    async def _handle(self, serve: Serve, context: Any) -> None:
        """Run the handler in a separate task, because gRPC cancels the current task when the client disconnects."""
        self.guard.observe(seen_host(context))
        stream = InboundStream(context, self._limits, peer_id_of(await caller_key(context)), self._is_from_lan(context))
        task = asyncio.ensure_future(serve(stream))
        self._serving.add(task)
        task.add_done_callback(self._on_served)
        try:
            await asyncio.wait({task})
            if task.cancelled() or task.exception() is not None:
                await context.abort(grpc.StatusCode.ABORTED, "the stream handler was aborted")
            await stream.drain()
        finally:
            stream.fail("the remote peer disconnected")
            await stream.cancel_pending()

    def _is_local(self, name: str) -> bool:
        """Return whether the connection that is pooled under `name` stays on the local network.

        Only direct connections have their address as their name, so all others count as remote.
        """
        found = re.fullmatch(r"\w+@([\d.]+):\d+", name)
        return found is not None and self.is_on_lan(found[1])

    def _is_from_lan(self, context: Any) -> bool:
        """Return whether a call comes from the local network, according to both the caller and its address.

        The address alone is not enough, because it may be that of a proxy on the local network.
        """
        return LOCAL_CALL in context.invocation_metadata() and self.is_on_lan(seen_host(context))

    def _on_served(self, task: asyncio.Task[None]) -> None:
        self._serving.discard(task)
        error = None if task.cancelled() else task.exception()
        if error is not None and not isinstance(error, PeerError):
            task.get_loop().call_exception_handler({"message": "failed to handle a stream", "exception": error})


def client_credentials(certificate: Certificate, public_key: bytes) -> grpc.ChannelCredentials:
    """Return credentials for connecting to the server with the given public key."""
    return grpc.ssl_channel_credentials(root_certificate(public_key), certificate.key, certificate.chain)


def server_credentials(certificate: Certificate) -> grpc.ServerCredentials:
    """Return credentials that require a certificate from each client."""
    root = root_certificate(SHARED_ISSUER.public_key)
    return grpc.ssl_server_credentials([(certificate.key, certificate.leaf)], root, require_client_auth=True)


async def caller_key(context: Any) -> bytes:
    """Return the authenticated public key of the gRPC caller, or abort the call if it is not authenticated."""
    auth = context.auth_context()
    try:
        if list(auth["ssl_tls_version"]) != [b"TLSv1.3"]:
            raise ProtocolError("identity", "the connection does not use TLS 1.3")
        return signer_of(auth["x509_pem_cert"][0])
    except ProtocolError as error:
        await context.abort(grpc.StatusCode.UNAUTHENTICATED, error.detail)
        raise


def seen_address(peer: str) -> str:
    """Convert the result of a gRPC context's `peer()` to "host:port".

    The input is a string such as "ipv6:%5B::ffff:203.0.113.5%5D:5000".
    """
    host, _, port = unquote(peer).partition(":")[2].rpartition(":")
    return format_address(host.strip("[]").removeprefix("::ffff:").partition("%")[0], int(port))


def seen_host(context: Any) -> str:
    """Return the IP address from which a gRPC call comes."""
    return parse_address(seen_address(context.peer()))[0]


@contextlib.asynccontextmanager
async def _hold_slot(slots: asyncio.Semaphore, attempt_s: float) -> AsyncIterator[None]:
    """Hold a slot during a connection attempt, and until its timeout if it is cancelled.

    Closing a channel does not stop gRPC from connecting, so the socket stays open until then.
    """
    await slots.acquire()
    loop = asyncio.get_running_loop()
    end_s = loop.time() + attempt_s
    with contextlib.ExitStack() as stack:
        stack.callback(slots.release)
        try:
            yield
        except asyncio.CancelledError:
            loop.call_at(end_s, stack.pop_all().close)
            raise


async def _connect(channel: Any, place: str) -> None:
    state = channel.get_state(try_to_connect=True)
    while state is not grpc.ChannelConnectivity.READY:
        if state in (grpc.ChannelConnectivity.TRANSIENT_FAILURE, grpc.ChannelConnectivity.SHUTDOWN):
            raise DialError(place, await _find_obstacle(channel))
        await channel.wait_for_state_change(state)
        state = channel.get_state(try_to_connect=True)


async def _find_obstacle(channel: Any) -> Obstacle:
    """Return the reason for a connection failure.

    This function makes a call on the failed channel, because gRPC reports the cause of a failure only in the status of
    a call.
    """
    details = await channel.stream_stream(f"/{SERVICE}/{METHOD}")().details() or ""
    return recognize_obstacle(details)
