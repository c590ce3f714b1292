"""A stream that delegates to another stream; `FaultyStream` adds faults."""

from collections.abc import Hashable

from peer.net.base import Stream
from peer.net.ledbat import UNPACED_FRAME_BYTES
from peer.net.wire.peer_pb2 import Message


class ForwardingStream:
    """One side of a stream."""

    is_relayed = False
    is_local = False
    is_paced = False
    max_frame_bytes = UNPACED_FRAME_BYTES

    def __init__(self, stream: Stream) -> None:
        self.peer_id: str = getattr(stream, "peer_id", "")
        self._stream = stream

    @property
    def sent_bytes(self) -> int:
        return self._stream.sent_bytes

    @property
    def received_bytes(self) -> int:
        return self._stream.received_bytes

    @property
    def connection_id(self) -> Hashable:
        return self._stream.connection_id

    @property
    def frame_bytes(self) -> int:
        return min(self.max_frame_bytes, self._stream.frame_bytes)

    async def send(self, message: Message, timeout_s: float) -> None:
        await self._stream.send(message, timeout_s)

    async def receive(self, timeout_s: float) -> Message | None:
        return await self._stream.receive(timeout_s)

    async def close(self) -> None:
        await self._stream.close()
