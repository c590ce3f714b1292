"""Paced streams over the in-memory network: what their users see, and what a partner can do with timestamps."""

import asyncio
import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import pytest

from peer.errors import ProtocolError, Unreachable
from peer.net.base import Stream
from peer.net.ledbat import MIN_BITS_PER_S
from peer.net.memory_network import Connection, MemoryHub, MemoryNetwork
from peer.net.paced_stream import Uplink
from peer.net.wire.peer_pb2 import Echo, Fragment, Frame, Message, StateHeader
from peer.system import runtime
from peer.system.tasks import background

pytestmark = pytest.mark.virtual

BITS_PER_S = 2e6


@asynccontextmanager
async def connected() -> AsyncIterator[tuple[Stream, Stream]]:
    """A paced stream, and its other end without pacing."""
    hub = MemoryHub()
    ann, ben = (MemoryNetwork(hub, name, Connection(BITS_PER_S, latency_s=0.01)) for name in ("ann", "ben"))
    accepted = asyncio.Future[Stream]()

    async def serve(stream: Stream) -> None:
        accepted.set_result(stream)
        await asyncio.Event().wait()

    await ann.start(serve)
    await ben.start(serve)
    try:
        yield Uplink().pace(await ann.dial("ben:1", 1.0), "ben", is_dialed=True), await accepted
    finally:
        await ann.close()
        await ben.close()


async def send_for(stream: Stream, seconds: float) -> float:
    """Send frames, and return their rate in bit/s."""
    end_s = runtime.monotonic() + seconds
    size_bytes = 0
    while runtime.monotonic() < end_s:
        payload = bytes(stream.frame_bytes)
        await stream.send(Message(frame=Frame(payload=payload)), 10.0)
        size_bytes += len(payload)
    return 8 * size_bytes / seconds


async def test_frames_fill_the_connection_and_nobody_sees_timestamps_or_reports() -> None:
    received: dict[Stream, list[Message]] = {}

    async def receive(stream: Stream) -> None:
        with suppress(Unreachable):
            while (message := await stream.receive(100.0)) is not None:
                received.setdefault(stream, []).append(message)

    async with connected() as (sender, other):
        receiver = Uplink().pace(other, "ann", is_dialed=False)
        async with background(receive(sender), receive(receiver)):
            await send_for(sender, 3.0)
            assert await send_for(sender, 3.0) > 0.9 * BITS_PER_S
    assert sender not in received
    assert all(each == Message(frame=each.frame) for each in received[receiver])


async def test_a_stream_whose_partner_reports_nothing_keeps_the_lowest_rate() -> None:
    async with connected() as (sender, _):
        assert await send_for(sender, 60.0) == pytest.approx(MIN_BITS_PER_S, rel=0.15)


@pytest.mark.parametrize("is_block", [False, True])
async def test_the_fragments_of_a_block_are_reported_but_not_those_of_a_file(is_block: bool) -> None:
    header = Message(state_header=StateHeader()) if is_block else Message()
    async with connected() as (stream, other):
        for message in (header, Message(fragment=Fragment(payload=bytes(10_000))), Message()):
            message.sent_s = 1.0
            message.wants_echo = True
            await other.send(message, 1.0)
            await stream.receive(1.0)
        assert bool(stream.sent_bytes) == is_block


async def test_reports_do_not_extend_a_timeout() -> None:
    async def chatter(stream: Stream) -> None:
        while True:
            await stream.send(Message(sent_s=1.0, echo=Echo()), 1.0)
            await asyncio.sleep(0.3)

    async with connected() as (stream, other), background(chatter(other)), asyncio.timeout(3.0):
        with pytest.raises(Unreachable, match="no data"):
            await stream.receive(2.0)


@pytest.mark.parametrize("value", [-1.0, math.nan, math.inf])
@pytest.mark.parametrize("field", ["sent_s", "received_s", "lag_s", "late_s"])
async def test_an_invalid_timestamp_is_refused(field: str, value: float) -> None:
    async with connected() as (stream, other):
        await other.send(Message(sent_s=1.0, echo=Echo(**{field: value})), 1.0)  # type: ignore[arg-type]
        with pytest.raises(ProtocolError, match="timestamp"):
            await stream.receive(1.0)
