"""The exchange driver over an in-memory stream: slow and dead connections, acknowledgements, and termination."""

import asyncio
import itertools
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import pytest
import torch

from peer.averaging.delta import SlicedModel
from peer.averaging.exchange import LEAVING
from peer.averaging.exchange_driver import MAX_EXCHANGE_S, ExchangeDriver
from peer.averaging.protocol import ExchangeProtocol, ExchangeState
from peer.net.base import Stream
from peer.net.ledbat import MAX_FRAME_BYTES, MIN_FRAME_BYTES
from peer.net.memory_network import MemoryHub
from peer.net.wire.peer_pb2 import Ack, Frame, Message
from peer.replica.state import State
from peer.replica.weights_lock import WeightsLock
from peer.replica.weights_view import WeightsView
from peer.simulation.virtual_runtime import VirtualProcess
from peer.system import runtime
from tests.averaging.faulty_stream import FaultyNetwork, FaultyStream, MessageFault, no_fault, stuck

pytestmark = pytest.mark.virtual

Shapes = dict[str, tuple[int, ...]]

SMALL: Shapes = {"w": (160, 128), "bias": (33,)}
"""82 kB per leg with codec none, or 41 frames of the minimum size."""

LARGE: Shapes = {f"w{number}": (512, 512) for number in range(4)}
"""4 MiB per leg."""

DEADLINE_S = 100.0


# ------------------------------------------------------------------ connections


def slow(bits_per_s: float) -> MessageFault:
    """Frames arrive at this rate."""

    async def delay(stream: FaultyStream, message: Message, sending: bool) -> Message:
        if not sending:
            await asyncio.sleep(8 * len(message.frame.payload) / bits_per_s)
        return message

    return delay


def useless(replace: Callable[[Frame], Message]) -> MessageFault:
    """Replace every sent frame with another message, ten times per second."""

    async def send(stream: FaultyStream, message: Message, sending: bool) -> Message:
        if not sending or not message.HasField("frame"):
            return message
        await asyncio.sleep(0.1)
        return replace(message.frame)

    return send


# ------------------------------------------------------------------ two sides


class Side:
    """One peer of a pair: its weights, its end of the stream, and its running exchange."""

    def __init__(
        self, network: FaultyNetwork, stream: Stream, codec: str, shapes: Shapes, timeout_s: float, frame_bytes: int
    ) -> None:
        model = SlicedModel(shapes, codec)
        protocol = ExchangeProtocol(network.peer_id == "ann", model.layout(range(model.count)), b"", lambda norm: None)
        draw = torch.Generator().manual_seed(sum(network.peer_id.encode()))
        weights = {name: torch.randn(shape, generator=draw) for name, shape in shapes.items()}
        self.state = State(weights)
        assert isinstance(stream, FaultyStream)
        stream.max_frame_bytes = frame_bytes
        self.network, self.stream, self.protocol = network, stream, protocol
        self.driver = ExchangeDriver(protocol, stream, WeightsView(self.state, WeightsLock()), timeout_s)
        self.process = VirtualProcess(network.peer_id)
        self.running = self.process.start_task(self.driver.run())

    @property
    def ending(self) -> tuple[ExchangeState, str]:
        return self.protocol.state, self.protocol.refusal.reason if self.protocol.refusal else ""

    @property
    def frame_bytes(self) -> list[int]:
        """Payload of each frame that this side has sent."""
        return [len(message.frame.payload) for message in self.stream.sent if message.HasField("frame")]


@asynccontextmanager
async def pair(
    codec: str = "none",
    shapes: Shapes = SMALL,
    initiator_fault: MessageFault = no_fault,
    responder_fault: MessageFault = no_fault,
    idle_timeout_s: float = DEADLINE_S,
    responder_silence_s: float | None = None,
    frame_bytes: int = MIN_FRAME_BYTES,
) -> AsyncIterator[tuple[Side, Side]]:
    """An initiator and a responder that has accepted its offer. Each fault applies to its own side's messages."""
    hub = MemoryHub()
    ann, ben = FaultyNetwork(hub, "ann", initiator_fault), FaultyNetwork(hub, "ben", responder_fault)
    accepted, ended = asyncio.Future[Stream](), asyncio.Event()

    async def serve(stream: Stream) -> None:
        accepted.set_result(stream)
        await ended.wait()

    await ann.start(serve)
    await ben.start(serve)
    dialed = await ann.dial("ben:1", DEADLINE_S)
    initiator = Side(ann, dialed, codec, shapes, idle_timeout_s, frame_bytes)
    timeout_s = responder_silence_s or idle_timeout_s
    responder = Side(ben, await accepted, codec, shapes, timeout_s, frame_bytes)
    try:
        yield initiator, responder
    finally:
        for side in (initiator, responder):
            side.running.cancel()
        await asyncio.gather(initiator.running, responder.running, return_exceptions=True)
        ended.set()
        await ann.close()
        await ben.close()


async def end(*sides: Side) -> None:
    async with asyncio.timeout(2 * DEADLINE_S):
        await asyncio.gather(*(side.running for side in sides))


async def first_frame(side: Side) -> None:
    """Wait until a side has received a frame."""
    async with asyncio.timeout(DEADLINE_S):
        while not side.protocol.received_bytes:
            await asyncio.sleep(0.01)


# ------------------------------------------------------------------ frames and acknowledgements


@pytest.mark.parametrize("codec", ["none", "modulo"])
@pytest.mark.parametrize("frame_bytes", [MIN_FRAME_BYTES, MAX_FRAME_BYTES])
async def test_both_sides_end_with_the_same_delta(codec: str, frame_bytes: int) -> None:
    async with pair(codec, frame_bytes=frame_bytes) as (initiator, responder):
        await end(initiator, responder)
        assert initiator.ending == responder.ending == (ExchangeState.APPLIED, "")
        assert initiator.protocol.delta is not None and responder.protocol.delta is not None
        assert initiator.protocol.delta.norm == responder.protocol.delta.norm > 0


async def test_frames_start_small_and_grow_with_the_bytes_delivered() -> None:
    async with pair(shapes=LARGE, responder_fault=slow(16e6), frame_bytes=40_000) as (initiator, responder):
        await end(initiator, responder)
        sizes = initiator.frame_bytes
        assert sizes[0] == MIN_FRAME_BYTES
        assert max(sizes) == 40_000


async def test_received_frames_are_acknowledged_and_measure_the_download() -> None:
    bits_per_s = 8 * MIN_FRAME_BYTES / 0.1
    async with pair(initiator_fault=slow(bits_per_s), responder_fault=slow(bits_per_s)) as (initiator, responder):
        await end(initiator, responder)
        for side in (initiator, responder):
            size_bytes, seconds = side.protocol.download
            assert size_bytes == side.protocol.received_bytes - MIN_FRAME_BYTES
            assert side.protocol.acked_bytes == side.protocol.sent_bytes
            assert 8 * size_bytes / seconds == pytest.approx(bits_per_s, rel=0.01)


# ------------------------------------------------------------------ slow and unresponsive partners


async def test_slow_transfer_does_not_time_out() -> None:
    """Each leg takes more than six times the idle timeout."""
    link = slow(100e3)
    async with pair(initiator_fault=link, responder_fault=link, idle_timeout_s=1.0) as (initiator, responder):
        await end(initiator, responder)
        assert initiator.ending == responder.ending == (ExchangeState.APPLIED, "")


async def test_first_exchange_survives_much_lower_bandwidth_than_assumed() -> None:
    link = slow(8 * 2**14 / 0.2)
    async with pair(
        initiator_fault=link, responder_fault=link, frame_bytes=MAX_FRAME_BYTES, idle_timeout_s=1.0
    ) as sides:
        await end(*sides)
        assert {side.ending for side in sides} == {(ExchangeState.APPLIED, "")}


async def test_responder_with_a_slow_upload_keeps_receiving() -> None:
    async with pair(shapes=LARGE, initiator_fault=slow(16e6), frame_bytes=MAX_FRAME_BYTES, idle_timeout_s=1.0) as sides:
        await end(*sides)
        assert {side.ending for side in sides} == {(ExchangeState.APPLIED, "")}


async def test_long_local_computation_does_not_trigger_the_idle_timeout() -> None:
    async with pair(responder_silence_s=1.0) as (initiator, responder):
        responder.process.max_job_s = 60.0
        await end(initiator, responder)
        assert runtime.monotonic() > 4.0
        assert initiator.ending == responder.ending == (ExchangeState.APPLIED, "")


@pytest.mark.parametrize(("rtt_s", "silence_s", "reason"), [(0.5, 3.0, ""), (0.5, 5.0, "silent"), (0.0, 3.0, "silent")])
async def test_a_responder_waits_for_some_round_trips_of_this_connection(
    rtt_s: float, silence_s: float, reason: str
) -> None:
    delays_s = {0: rtt_s, 20: silence_s}
    received = itertools.count()

    async def delay(stream: FaultyStream, message: Message, sending: bool) -> Message:
        if not sending:
            await asyncio.sleep(delays_s.get(next(received), 0.0))
        return message

    async with pair(responder_fault=delay, responder_silence_s=1.0) as (initiator, responder):
        await end(initiator, responder)
        assert responder.ending[1] == reason


@pytest.mark.parametrize("number", [0, 3])
async def test_stalled_transfer_times_out(number: int) -> None:
    async with pair(responder_fault=stuck("frame", number), idle_timeout_s=1.0) as (initiator, responder):
        await end(initiator, responder)
        assert initiator.ending == responder.ending == (ExchangeState.ABORTED, "silent")


@pytest.mark.parametrize(
    "replace",
    [
        lambda frame: Message(ack=Ack(received_bytes=0)),
        lambda frame: Message(frame=Frame(payload=frame.payload[:1])),
    ],
    ids=["acknowledgements", "single bytes"],
)
async def test_messages_without_progress_do_not_reset_the_idle_timeout(replace: Callable[[Frame], Message]) -> None:
    async with pair(initiator_fault=useless(replace), responder_silence_s=1.0) as (_, responder):
        await end(responder)
        assert responder.ending == (ExchangeState.ABORTED, "silent")
        assert 5 < len(responder.stream.received) < 15  # timed out after a second, while messages were still arriving


async def test_exchange_has_a_maximum_duration() -> None:
    link = slow(8 * MIN_FRAME_BYTES / (MAX_EXCHANGE_S / 20))  # A leg of 41 frames takes twice as long as allowed.
    async with pair(initiator_fault=link, responder_fault=link, idle_timeout_s=MAX_EXCHANGE_S) as (
        initiator,
        responder,
    ):
        await asyncio.gather(initiator.running, responder.running)
        assert MAX_EXCHANGE_S <= runtime.monotonic() < 1.1 * MAX_EXCHANGE_S
        assert initiator.protocol.state is responder.protocol.state is ExchangeState.ABORTED
        assert "silent" in (initiator.ending[1], responder.ending[1])


# ------------------------------------------------------------------ other outcomes


async def test_without_done_the_initiator_is_in_doubt_and_the_responder_applies_the_delta() -> None:
    async with pair(initiator_fault=stuck("done")) as (initiator, responder):
        await end(initiator, responder)
        assert initiator.ending == (ExchangeState.IN_DOUBT, "silent")
        assert responder.ending == (ExchangeState.APPLIED, "")


async def test_responder_never_aborts_after_applying_the_delta() -> None:
    """The responder is cancelled while Done is waiting to be sent."""
    async with pair(responder_fault=stuck("done"), idle_timeout_s=5.0) as (initiator, responder):
        async with asyncio.timeout(DEADLINE_S):
            while responder.protocol.state is not ExchangeState.APPLIED:
                await asyncio.sleep(0.01)
        responder.running.cancel()
        await end(initiator)
        assert responder.protocol.state is ExchangeState.APPLIED
        assert initiator.protocol.state is ExchangeState.IN_DOUBT


@pytest.mark.parametrize("first", [0, 1])
@pytest.mark.parametrize("cancel", [False, True])
async def test_leaving_peer_sends_its_partner_the_reason(first: int, cancel: bool) -> None:
    link = slow(1e6)
    async with pair(initiator_fault=link, responder_fault=link) as sides:
        await first_frame(sides[1])
        if cancel:
            sides[first].running.cancel()
        else:
            sides[first].driver.abandon(LEAVING)
        await asyncio.wait({side.running for side in sides})
        assert {side.ending for side in sides} == {(ExchangeState.ABORTED, "stopping")}


async def test_broken_stream_ends_the_exchange_on_both_sides() -> None:
    async with pair(responder_fault=slow(1e6)) as (initiator, responder):
        await first_frame(responder)
        responder.network.cut()
        await end(initiator, responder)
        assert initiator.ending == responder.ending == (ExchangeState.ABORTED, "lost")


async def test_running_out_of_memory_aborts_the_exchange_without_blaming_either_peer() -> None:
    class Exhausted(dict[str, torch.Tensor]):
        def __getitem__(self, name: str) -> torch.Tensor:
            raise torch.OutOfMemoryError("CUDA out of memory")

    async with pair() as (initiator, responder):
        responder.state.weights = Exhausted()
        await end(initiator, responder)
        assert initiator.ending == responder.ending == (ExchangeState.ABORTED, "busy")


async def test_local_error_is_raised() -> None:
    async with pair() as (_, responder):
        responder.state.weights.pop("w")
        with pytest.raises(KeyError):
            await end(responder)
