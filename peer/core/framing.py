"""Utilities for splitting the byte streams of an exchange into frames and reassembling them.

An exchange consists of three byte streams, called legs (`peer.core.compression`). Each leg is the concatenation of the
encoded parts of all tensors. The size of every part is known to both peers in advance. Frame boundaries are arbitrary.
Because gRPC preserves the order of frames and TLS detects corruption, a frame contains only the leg number and the
payload.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

from peer.errors import ProtocolError

Buffer = bytes | bytearray | memoryview

FRAME_BYTES = 1024 * 1024
"""Maximum payload size of a frame in bytes."""


class FrameReader:
    """Reassembles the parts of an incoming leg from frames. `add` and `next` may run on different threads.

    Args:
        sizes: Size of each part in bytes. Empty parts are skipped.

    Attributes:
        ready: Queue of fully received parts, as (index, data) tuples.
    """

    def __init__(self, sizes: Sequence[int]) -> None:
        self.ready: deque[tuple[int, Buffer]] = deque()
        self._expected = deque((index, size) for index, size in enumerate(sizes) if size)
        self._missing_bytes = sum(sizes)
        self._part = bytearray()
        self._ready_bytes, self._read_bytes = 0, 0  # Each counter is written by only one thread.

    @property
    def complete(self) -> bool:
        """Whether the whole leg has arrived."""
        return self._missing_bytes == 0

    @property
    def ready_bytes(self) -> int:
        """Total size of the parts in `ready`, in bytes."""
        return self._ready_bytes - self._read_bytes

    def next(self) -> tuple[int, Buffer]:
        """Remove the first part from `ready` and return its index and data."""
        index, part = self.ready.popleft()
        self._read_bytes += len(part)
        return index, part

    def add(self, payload: bytes) -> None:
        """Append the payload of the next frame.

        Raises:
            ProtocolError: If the payload is empty, larger than `FRAME_BYTES`, or larger than the remainder of the leg.
        """
        if not 0 < len(payload) <= min(FRAME_BYTES, self._missing_bytes):
            raise ProtocolError("oversized", f"invalid frame size {len(payload)} ({self._missing_bytes} bytes left)")
        self._missing_bytes -= len(payload)
        view = memoryview(payload)
        while view:
            index, size = self._expected[0]
            piece, view = view[: size - len(self._part)], view[size - len(self._part) :]
            if len(piece) < size:
                self._part += piece
            if len(piece) == size or len(self._part) == size:
                self._expected.popleft()
                self._ready_bytes += size
                self.ready.append((index, self._part or piece))
                self._part = bytearray()


class FrameWriter:
    """Splits the parts of an outgoing leg into frames. One thread may call `put` while another calls `take`."""

    def __init__(self) -> None:
        self._put_bytes, self._taken_bytes = 0, 0  # Each counter is written by only one thread.
        self._waiting: deque[memoryview] = deque()

    @property
    def waiting_bytes(self) -> int:
        """Number of queued bytes."""
        return self._put_bytes - self._taken_bytes

    def put(self, part: Buffer) -> None:
        """Queue a part. The caller must not modify the buffer afterward."""
        if len(part):
            self._put_bytes += len(part)
            self._waiting.append(memoryview(part))

    def take(self, max_bytes: int) -> bytes:
        """Return the next frame's payload, splitting large parts and combining small ones.

        The payload is empty if no part is queued.
        """
        pieces: list[memoryview] = []
        room = max_bytes
        while self._waiting and room and (not pieces or len(self._waiting[0]) <= room):
            part = self._waiting.popleft()
            if len(part) > room:
                self._waiting.appendleft(part[room:])
            pieces.append(part[:room])
            room -= len(pieces[-1])
        payload = b"".join(pieces)
        self._taken_bytes += len(payload)
        return payload
