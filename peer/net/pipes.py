"""Byte streams over TCP or through a relay, and the loopback ports through which gRPC uses them."""

import asyncio
import logging
import os
import socket
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from typing import Protocol

import grpc
import grpc.aio

from peer.net.addresses import LOOPBACK, format_address, ip_version, with_key
from peer.net.base import DIAL_S, cancel_tasks
from peer.net.obstacles import DialError, recognize_obstacle

logger = logging.getLogger(__name__)

PACKET_BYTES = 64 << 10
"""Maximum size of the chunks in which data is forwarded, in bytes.

The connections of a relay share its rate limit chunk by chunk, so small chunks let all of them make progress.
"""

IDLE_TIMEOUT_S = 120.0
"""Idle time, in seconds, after which a relayed connection is closed."""

LINGER_S = 2.0

PIPE_ERRORS = (OSError, grpc.RpcError, grpc.aio.BaseError, asyncio.InvalidStateError)
"""Exceptions raised by a broken `Pipe`."""


class Pipe(Protocol):
    """A bidirectional byte stream. `read` and `write` raise one of `PIPE_ERRORS` if the connection fails."""

    async def read(self) -> bytes:
        """Return the next chunk of data, or an empty bytes object at EOF."""

    async def write(self, data: bytes) -> None:
        """Send bytes, waiting while the buffer is full."""

    async def close(self) -> None:
        """Close the pipe in both directions. This method is idempotent."""


async def splice(first: Pipe, second: Pipe, throttle: Callable[[int], Awaitable[None]] | None = None) -> None:
    """Forward bytes between two pipes until one of them ends, then close both.

    Before each chunk is forwarded, `throttle` is called with the chunk's size and awaited.
    """

    async def carry(source: Pipe, target: Pipe) -> None:
        with suppress(*PIPE_ERRORS):
            while data := await source.read():
                if throttle is not None:
                    await throttle(len(data))
                async with asyncio.timeout(IDLE_TIMEOUT_S):  # avoid blocking forever if the target stops reading
                    await target.write(data)

    async with AsyncExitStack() as undo:
        undo.push_async_callback(first.close)
        undo.push_async_callback(second.close)
        tasks = {asyncio.create_task(carry(first, second)), asyncio.create_task(carry(second, first))}
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            await cancel_tasks(tasks)


class TcpPipe:
    """A `Pipe` over a TCP connection."""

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
        except OSError, TimeoutError:
            self.abort()

    def abort(self) -> None:
        """Close the connection immediately."""
        self._writer.transport.abort()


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
    """Connect a socket. On failure, close the socket and raise `DialError`."""
    try:
        async with asyncio.timeout(timeout_s):
            await asyncio.get_running_loop().sock_connect(own, (host, port))
    except (OSError, TimeoutError) as error:
        own.close()
        raise DialError(format_address(host, port), recognize_obstacle(os.strerror(error.errno or 0))) from error
    except asyncio.CancelledError:
        own.close()
        raise


async def open_socket(host: str, port: int) -> socket.socket:
    """Return a `shared_socket` that is connected to an IP address.

    Raises:
        DialError: If the connection fails.
    """
    own = shared_socket(host)
    await connect(own, host, port, DIAL_S)
    return own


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


async def answers_small_packets(host: str, port: int, timeout_s: float) -> bool:
    """Return whether a TLS server rejects a few bytes that are no handshake.

    An accepted connection alone shows too little, because the kernel also accepts them for a suspended process.
    """
    loop = asyncio.get_running_loop()
    with suppress(OSError, DialError), shared_socket(host) as own:
        await connect(own, host, port, timeout_s)
        with suppress(ConnectionResetError):
            async with asyncio.timeout(timeout_s):
                await loop.sock_sendall(own, bytes(16))
                await loop.sock_recv(own, 1)
        return True
    return False


class LoopbackPorts:
    """Lets gRPC, which can only dial addresses, connect through pipes."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[None]] = set()

    def forward(self, public_key: bytes, pipe: Pipe) -> str:
        """Forward one connection from a loopback port to a pipe, and return the port's address."""
        listener = socket.create_server((LOOPBACK, 0))
        listener.setblocking(False)
        # Disable Nagle's algorithm. It would hold frames back for 40 ms, and their sender would mistake that delay for
        # a queue in its router.
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

        async def accept() -> None:
            try:
                with listener:
                    async with asyncio.timeout(DIAL_S):
                        connected, _ = await asyncio.get_running_loop().sock_accept(listener)
                await splice(TcpPipe(*await open_streams(connected)), pipe)
            except TimeoutError:
                logger.debug("gRPC did not connect to a forwarded port")
            finally:
                await pipe.close()

        task = asyncio.create_task(accept())
        # A callback ensures that the listener is closed even if the task is cancelled before it starts.
        task.add_done_callback(lambda _: listener.close())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return with_key(public_key, format_address(LOOPBACK, listener.getsockname()[1]))

    async def close(self) -> None:
        """Close all forwarded connections."""
        await cancel_tasks(self._tasks)
