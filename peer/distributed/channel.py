"""The connection that carries commands and heartbeats between rank 0 and one other rank.

It is a socket rather than a process group. A collective cannot be interrupted by a signal, times out while the peer is
paused, and does not tell which rank has failed. The weights still travel through the process group.
"""

import json
import queue
import socket
import struct
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any, BinaryIO

import safetensors.torch

from peer.replica.checkpoints.checkpoint import decode_tree, encode_tree
from peer.replica.state import Tensors

CLOSE_TIMEOUT_S = 5.0

_SIZES = struct.Struct("<QQ")
"""The header of a message: the sizes of its JSON text and of its tensors."""


class Channel:
    """Sends and receives messages in background threads, so that a frozen rank never blocks the caller.

    A message is anything that a checkpoint can hold: tensors, numbers, strings and None in lists, tuples and dicts.

    Args:
        connection: An authenticated connection, which the channel closes.
        on_message: Called with each message, and finally with None when the connection has ended.
    """

    def __init__(self, connection: socket.socket, on_message: Callable[[Any], None]) -> None:
        connection.settimeout(None)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._connection = connection
        self._on_message = on_message
        self._outbox = queue.SimpleQueue[bytes]()
        self._writer = threading.Thread(target=self._write, name="rank-writer", daemon=True)
        self._reader = threading.Thread(target=self._read, name="rank-reader", daemon=True)
        self._writer.start()
        self._reader.start()

    def send(self, encoded: bytes) -> None:
        """Queue a result of `encode_message`."""
        self._outbox.put(encoded)

    def close(self) -> None:
        """End the connection, and wait briefly until the other side has read all messages."""
        self._outbox.put(b"")
        self._reader.join(CLOSE_TIMEOUT_S)

    def _write(self) -> None:
        with suppress(OSError):  # The reader reports the end of the connection.
            while encoded := self._outbox.get():
                self._connection.sendall(encoded)
            self._connection.shutdown(socket.SHUT_WR)

    def _read(self) -> None:
        with self._connection, self._connection.makefile("rb") as stream:
            try:
                while True:
                    self._on_message(_read_message(stream))
            except OSError, EOFError:
                self._on_message(None)
            self._outbox.put(b"")
            self._writer.join(CLOSE_TIMEOUT_S)


def encode_message(message: object) -> bytes:
    """Serialize a message without pickle.

    Raises:
        ConfigError: If the message contains an object of another type.
    """
    tensors: Tensors = {}
    text = json.dumps(encode_tree(message, "", tensors)).encode()
    copies = {name: each.detach().to_dense().to("cpu", copy=True).contiguous() for name, each in tensors.items()}
    content = safetensors.torch.save(copies) if copies else b""
    return _SIZES.pack(len(text), len(content)) + text + content


def _read_message(stream: BinaryIO) -> Any:
    text, content = (_read_exactly(stream, size) for size in _SIZES.unpack(_read_exactly(stream, _SIZES.size)))
    tensors = safetensors.torch.load(content) if content else {}
    return decode_tree(json.loads(text), tensors.__getitem__)


def _read_exactly(stream: BinaryIO, size_bytes: int) -> bytes:
    if len(data := stream.read(size_bytes)) < size_bytes:
        raise EOFError
    return data
