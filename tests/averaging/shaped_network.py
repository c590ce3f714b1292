"""An in-memory network with limited upload bandwidth, delay and TCP slow start. Use it with virtual time."""

from __future__ import annotations

import asyncio
from collections import deque
from dataclasses import dataclass

from peer.net.base import Stream
from peer.net.limits import RateLimits
from peer.net.memory_network import MemoryHub
from peer.net.wire.peer_pb2 import Message
from peer.system import runtime
from tests.averaging.faulty_stream import FaultyNetwork, FaultyStream

INITIAL_WINDOW_BYTES = 14_600
HANDSHAKE_ROUND_TRIPS = 3
"""TCP, TLS and HTTP/2."""


@dataclass(frozen=True)
class Uplink:
    """A peer's upload bandwidth, the time that its packets spend in queues and in transit, and its `--max-upload`."""

    bits_per_s: float = 1e9
    delay_s: float = 0.01
    max_upload: float | None = None


class ShapedNetwork(FaultyNetwork):
    """A network whose streams share one uplink. `uplink_bytes` counts the bytes that have left it."""

    def __init__(self, hub: MemoryHub, peer_id: str, uplink: Uplink) -> None:
        super().__init__(hub, peer_id)
        self.uplink = uplink
        self.limits = RateLimits(uplink.max_upload)
        self.uplink_bytes = 0
        self._turn = asyncio.Lock()

    async def dial(self, address: str, timeout_s: float) -> Stream:
        await asyncio.sleep(HANDSHAKE_ROUND_TRIPS * self._round_trip_s(address.rpartition(":")[0]))
        return await super().dial(address, timeout_s)

    async def transmit(self, size_bytes: int) -> None:
        """Wait until the uplink has carried the given number of bytes."""
        async with self._turn:
            await asyncio.sleep(8 * size_bytes / self.uplink.bits_per_s)
            self.uplink_bytes += size_bytes

    def _round_trip_s(self, partner: str) -> float:
        other = self._hub.up.get(partner)
        return self.uplink.delay_s + (other.uplink.delay_s if isinstance(other, ShapedNetwork) else 0.0)

    def _faulty(self, stream: Stream) -> FaultyStream:
        return _ShapedStream(stream, self, self._round_trip_s(stream.peer_id))  # type: ignore[attr-defined]


class _ShapedStream(FaultyStream):
    """Each message is preceded on the stream by one that states its time of arrival."""

    def __init__(self, stream: Stream, network: ShapedNetwork, round_trip_s: float) -> None:
        super().__init__(stream, owner=network.peer_id)
        self._network = network
        self._round_trip_s = round_trip_s
        self._window_bytes = INITIAL_WINDOW_BYTES
        self._in_flight: deque[tuple[float, int]] = deque()  # time of the acknowledgment, and size
        self._sent_bytes = 0

    @property
    def sent_bytes(self) -> int:
        return self._sent_bytes

    async def send(self, message: Message, timeout_s: float) -> None:
        size_bytes = message.ByteSize()
        await self._network.limits.wait_to_send(size_bytes, asyncio.Future())
        while self._in_flight and sum(size for _, size in self._in_flight) + size_bytes > self._window_bytes:
            acked_s, acked_bytes = self._in_flight.popleft()
            self._window_bytes += acked_bytes
            await asyncio.sleep(acked_s - runtime.monotonic())
        await self._network.transmit(size_bytes)
        self._in_flight.append((runtime.monotonic() + self._round_trip_s, size_bytes))
        self._sent_bytes += size_bytes
        arrival_s = runtime.monotonic() + self._network.uplink.delay_s
        await self._stream.send(Message(abort={"detail": repr(arrival_s)}), timeout_s)
        await self._stream.send(message, timeout_s)

    async def receive(self, timeout_s: float) -> Message | None:
        if (header := await self._stream.receive(timeout_s)) is None:
            return None
        await asyncio.sleep(float(header.abort.detail) - runtime.monotonic())
        return await self._stream.receive(timeout_s)
