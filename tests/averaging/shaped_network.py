"""An in-memory network with limited upload bandwidth, delay and TCP slow start. Use it with virtual time."""

import asyncio
from collections import deque
from dataclasses import dataclass

from peer.net import paced_stream as pacing
from peer.net.base import Serve, Stream
from peer.net.ledbat import HEADER_RATIO, Bandwidth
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
    """A peer's connection.

    Attributes:
        delay_s: Time that packets spend in transit.
        queue_s: Time that they wait behind the household's other traffic.
        lag_s: Time that the machine needs to send any message.
    """

    bits_per_s: float = 1e9
    delay_s: float = 0.01
    max_upload: float | None = None
    queue_s: float = 0.0
    lag_s: float = 0.0


class ShapedNetwork(FaultyNetwork):
    """A network whose paced streams share one uplink. `uplink_bytes` counts the bytes that have entered its queue."""

    def __init__(self, hub: MemoryHub, peer_id: str, uplink: Uplink) -> None:
        super().__init__(hub, peer_id)
        self.uplink = uplink
        self.limits = RateLimits(uplink.max_upload)
        self.uplink_bytes = 0
        self._pacing = pacing.Uplink(uplink.max_upload)
        self._free_s = 0.0

    @property
    def bandwidth(self) -> Bandwidth:
        return self._pacing.controller.bandwidth

    async def start(self, serve: Serve) -> None:
        await super().start(lambda stream: serve(self._pacing.pace(stream, stream.peer_id, is_dialed=False)))

    async def dial(self, address: str, timeout_s: float) -> Stream:
        partner = address.rpartition(":")[0]
        await asyncio.sleep(HANDSHAKE_ROUND_TRIPS * self._round_trip_s(partner))
        return self._pacing.pace(await super().dial(address, timeout_s), partner, is_dialed=True)

    def transmit(self, size_bytes: int) -> float:
        """Queue a message, and return the time at which it has left the uplink."""
        self._free_s = max(self._free_s, runtime.monotonic()) + 8 * HEADER_RATIO * size_bytes / self.uplink.bits_per_s
        self.uplink_bytes += size_bytes
        return self._free_s + self.uplink.queue_s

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
        self._acked_bytes = 0
        self._opens_s = 0.0
        self._sent_bytes = 0

    @property
    def sent_bytes(self) -> int:
        return self._sent_bytes

    async def send(self, message: Message, timeout_s: float) -> None:
        size_bytes = message.ByteSize()
        await self._network.limits.wait_to_send(size_bytes, asyncio.Future())
        left_s = self._network.transmit(size_bytes)
        # The socket buffers what the congestion window holds back.
        while self._in_flight and self._sent_bytes - self._acked_bytes + size_bytes > self._window_bytes:
            acked_s, acked_bytes = self._in_flight.popleft()
            self._acked_bytes += acked_bytes
            self._window_bytes += acked_bytes
            self._opens_s = acked_s
        left_s = max(left_s, self._opens_s)
        self._in_flight.append((left_s + self._round_trip_s, size_bytes))
        self._sent_bytes += size_bytes
        await asyncio.sleep(self._network.uplink.lag_s)
        arrival_s = left_s + self._network.uplink.lag_s + self._network.uplink.delay_s
        await self._stream.send(Message(abort={"detail": repr(arrival_s)}), timeout_s)
        await self._stream.send(message, timeout_s)

    async def receive(self, timeout_s: float) -> Message | None:
        if (header := await self._stream.receive(timeout_s)) is None:
            return None
        await asyncio.sleep(float(header.abort.detail) - runtime.monotonic())
        return await self._stream.receive(timeout_s)
