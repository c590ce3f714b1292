"""A TCP proxy whose connections can be reset, or drop all data in one direction."""

import asyncio
import socket
import struct
from contextlib import suppress

PIECE_BYTES = 64 * 1024
RESET = struct.pack("ii", 1, 0)
"""SO_LINGER value that makes `close` send a reset and discard unsent data."""


class TcpProxy:
    """Forwards each connection to the server at `port`.

    `passed_bytes` counts the bytes of all connections. When it reaches `last_byte`, they are reset once.
    """

    def __init__(self, port: int) -> None:
        self.passed_bytes = 0
        self.last_byte: int | None = None
        self._server_port = port
        self._listening: asyncio.Server | None = None
        self._pipes: dict[asyncio.Task[None], asyncio.StreamWriter] = {}
        self._silent: set[asyncio.Task[None]] = set()
        self._from_clients: set[asyncio.Task[None]] = set()

    async def open(self) -> int:
        """Listen on a free port and return it."""
        self._listening = await asyncio.start_server(self._connected, "127.0.0.1", 0)
        return int(self._listening.sockets[0].getsockname()[1])

    def reset(self) -> None:
        """Reset all open connections."""
        for writer in self._pipes.values():
            with suppress(OSError):  # it may already be closed
                writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)
            writer.transport.abort()

    def silence(self, clients: bool) -> None:
        """Start discarding the client's or the server's data on all open connections."""
        self._silent |= self._from_clients if clients else set(self._pipes) - self._from_clients

    def refuse(self) -> None:
        """Stop accepting connections."""
        if self._listening is not None:
            self._listening.close()

    async def close(self) -> None:
        """Stop listening and reset all connections."""
        self.refuse()
        self.reset()
        tasks = list(self._pipes)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _connected(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        there, back = await asyncio.open_connection("127.0.0.1", self._server_port)
        self._from_clients.add(self._pipe(reader, back))
        self._pipe(there, writer)

    def _pipe(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> asyncio.Task[None]:
        task = asyncio.create_task(self._pass(reader, writer))
        self._pipes[task] = writer
        return task

    async def _pass(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        me = asyncio.current_task()
        with suppress(OSError):
            while piece := await reader.read(PIECE_BYTES):
                self.passed_bytes += len(piece)
                if me in self._silent:
                    continue
                if self.last_byte is not None and self.passed_bytes >= self.last_byte:
                    writer.write(piece[: len(piece) - (self.passed_bytes - self.last_byte)])
                    self.last_byte = None
                    await asyncio.sleep(0)  # flush
                    self.reset()
                    return
                writer.write(piece)
                await writer.drain()
        if me not in self._silent:
            writer.close()
