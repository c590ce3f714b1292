"""`peer.net.limits`: the token bucket against its closed form, stream limits, and rate-limited transports."""

import asyncio
import heapq

import pytest
from hypothesis import given
from hypothesis import strategies as st

from peer.errors import Unreachable
from peer.net.base import Stream
from peer.net.limits import (
    BURST_BYTES,
    MAX_INCOMING_STREAMS,
    MAX_STREAMS_PER_MINUTE,
    MAX_STREAMS_PER_PEER,
    REMEMBERED_PEERS,
    ConnectionLimiter,
    LoadMonitor,
    RateLimits,
    TokenBucket,
)
from peer.net.wire.peer_pb2 import Inquiry, Message
from tests.net.streams import S, ask, echo, transport

# ---------------------------------------------------------------- token bucket

RATES = st.floats(100, 1e6)
BURSTS = st.integers(0, 3000)
PAUSES_S = st.floats(0, 5)
SIZES = st.integers(1, 5000)


@given(RATES, BURSTS, st.lists(st.tuples(PAUSES_S, SIZES), max_size=30))
def test_token_bucket_enforces_rate_and_burst(rate: float, burst: int, frames: list[tuple[float, int]]) -> None:
    """Each earlier frame starts an interval, and the most restrictive interval applies."""
    bucket, now_s = TokenBucket(rate, burst), 0.0
    taken: list[tuple[float, int]] = []
    for pause_s, size_bytes in frames:
        now_s += pause_s
        taken.append((now_s, size_bytes))
        wait_s = 0.0
        for first, (start_s, _) in enumerate(taken):
            interval_bytes = sum(size for _, size in taken[first:])
            wait_s = max(wait_s, start_s + (interval_bytes - burst) / (rate / 8) - now_s)
        assert bucket.take(size_bytes, now_s) == pytest.approx(wait_s, abs=1e-6)


@given(RATES, BURSTS, st.lists(st.tuples(PAUSES_S, SIZES, st.none() | st.floats(0, 0.99)), max_size=30))
def test_cancelled_frames_never_exceed_rate_and_burst(
    rate: float, burst: int, frames: list[tuple[float, int, float | None]]
) -> None:
    """Each frame has a preceding pause, a size, and optionally the fraction of its wait after which it is cancelled."""
    bucket, now_s = TokenBucket(rate, burst), 0.0
    passed: list[tuple[float, int]] = []
    cancelled: list[tuple[float, int]] = []
    for pause_s, size_bytes, share in frames:
        now_s += pause_s
        while cancelled and cancelled[0][0] <= now_s:
            bucket.refund(heapq.heappop(cancelled)[1])
        wait_s = bucket.take(size_bytes, now_s)
        if wait_s > 0 and share is not None:
            heapq.heappush(cancelled, (now_s + share * wait_s, size_bytes))
        else:
            passed.append((now_s + wait_s, size_bytes))
    total_bytes = 0
    for passed_s, size_bytes in sorted(passed):
        total_bytes += size_bytes
        assert total_bytes <= (rate / 8 * passed_s + burst) * (1 + 1e-9) + 1e-3


def test_refunded_tokens_are_available_to_the_next_frame() -> None:
    bucket = TokenBucket(8000.0, 500)  # 1000 bytes per second
    assert bucket.take(1500, 0.0) == 1.0
    bucket.refund(1500)
    assert bucket.take(500, 0.0) == 0.0
    bucket.refund(500)
    bucket.refund(500)
    assert bucket.take(600, 0.0) == pytest.approx(0.1), "never more than the burst"


def test_clock_going_backward_adds_no_tokens() -> None:
    bucket = TokenBucket(8000.0, 500)
    assert bucket.take(500, 10.0) == 0.0
    assert bucket.take(100, 5.0) == 0.1
    assert bucket.take(100, 10.0) == 0.2


# ---------------------------------------------------------------- per-peer stream limits


def limiter_with(peers: int) -> ConnectionLimiter:
    """Return a limiter with peers "0", "1", …, each holding the maximum number of streams."""
    limiter = ConnectionLimiter()
    for number in range(peers):
        for _ in range(MAX_STREAMS_PER_PEER):
            assert limiter.enter(str(number), 0.0) is None
    return limiter


def open_and_close(limiter: ConnectionLimiter, peer_id: str, count: int, now_s: float) -> int:
    """Open and immediately close streams; return how many were admitted."""
    admitted = 0
    for _ in range(count):
        if limiter.enter(peer_id, now_s) is None:
            limiter.leave(peer_id)
            admitted += 1
    return admitted


def test_open_streams_are_limited_per_peer() -> None:
    limiter = limiter_with(peers=1)
    for _ in range(3):
        refusal = limiter.enter("0", 1.0)
        assert refusal is not None and refusal.reason == "too-many"
        assert f"{MAX_STREAMS_PER_PEER} open streams" in refusal.detail
    assert limiter.enter("other", 1.0) is None
    limiter.leave("0")
    assert limiter.enter("0", 1.0) is None
    assert limiter.enter("0", 1.0) is not None


def test_open_streams_are_limited_globally() -> None:
    limiter = limiter_with(peers=MAX_INCOMING_STREAMS // MAX_STREAMS_PER_PEER)
    refusal = limiter.enter("other", 1.0)
    assert refusal is not None and refusal.reason == "busy"
    limiter.leave("0")
    assert limiter.enter("other", 1.0) is None


def test_stream_rate_is_limited_per_peer() -> None:
    limiter = ConnectionLimiter()
    assert open_and_close(limiter, "busy", 2 * MAX_STREAMS_PER_MINUTE, 100.0) == MAX_STREAMS_PER_MINUTE
    refusal = limiter.enter("busy", 100.0)
    assert refusal is not None and "per minute" in refusal.detail
    assert limiter.enter("other", 100.0) is None
    assert open_and_close(limiter, "busy", 2 * MAX_STREAMS_PER_MINUTE, 106.0) == MAX_STREAMS_PER_MINUTE // 10
    assert open_and_close(limiter, "busy", 2 * MAX_STREAMS_PER_MINUTE, 1000.0) == MAX_STREAMS_PER_MINUTE


def test_a_busy_peer_is_remembered_among_many_others() -> None:
    limiter = ConnectionLimiter()
    open_and_close(limiter, "busy", MAX_STREAMS_PER_MINUTE, 0.0)
    for number in range(REMEMBERED_PEERS + 100):
        open_and_close(limiter, str(number), 1, 0.0)
    assert len(limiter._recent) == REMEMBERED_PEERS
    assert limiter.enter("busy", 0.0) is not None


def test_a_peer_relays_with_a_quarter_of_its_upload_limit() -> None:
    limits = [RateLimits(), RateLimits(max_upload=2e9), RateLimits(relay_share=0.0)]
    assert [each.relay_bits_per_s(is_server=False) for each in limits] == [5e6, 500e6, 0.0]
    assert [each.relay_bits_per_s(is_server=True) for each in limits] == [200e6, 500e6, 0.0]


def test_only_a_lasting_load_is_an_overload() -> None:
    monitor = LoadMonitor(8e6)
    total_bytes = now_s = 0
    for minutes, load, is_overloaded in (
        (3, 1.0, False),
        (60, 0.6, False),
        (10, 0.8, True),
        (60, 0.6, True),
        (5, 0.2, False),
    ):
        for _ in range(minutes):
            now_s += 60
            total_bytes += int(60e6 * load)
            monitor.update(total_bytes, now_s)
        assert monitor.is_overloaded == is_overloaded


# ---------------------------------------------------------------- rate limits of a transport

RATE = 8e6
MESSAGES = 10
SMALL = Message(inquiry=Inquiry(exchange_id=bytes(40_000)))
LARGE = Message(inquiry=Inquiry(exchange_id=bytes(BURST_BYTES)))
HUGE = Message(inquiry=Inquiry(exchange_id=bytes(4_000_000)))


class Receiver:
    """Counts the bytes received on all streams. `excess_bytes` is the maximum by which they exceeded `RATE`."""

    def __init__(self) -> None:
        self.size_bytes = 0
        self.excess_bytes = 0.0
        self._start_s = asyncio.get_running_loop().time()

    async def receive_all(self, stream: Stream) -> None:
        while (message := await stream.receive(S)) is not None:
            self.size_bytes += message.ByteSize()
            passed_s = asyncio.get_running_loop().time() - self._start_s
            self.excess_bytes = max(self.excess_bytes, self.size_bytes - BURST_BYTES - RATE / 8 * passed_s)


async def send_all(stream: Stream) -> None:
    for _ in range(MESSAGES):
        await stream.send(SMALL, S)


@pytest.mark.slow
@pytest.mark.parametrize("limit", ["max_upload", "max_download"])
async def test_outbound_and_incoming_streams_share_a_limit(limit: str) -> None:
    receiver, total_bytes = Receiver(), 2 * MESSAGES * SMALL.ByteSize()
    limits = RateLimits(max_upload=RATE) if limit == "max_upload" else RateLimits(max_download=RATE)
    up, down = (limits, None) if limit == "max_upload" else (None, limits)
    async with transport(send_all, limits=up) as sending, transport(receiver.receive_all, limits=down) as receiving:
        outbound = await sending.dial(receiving.address(), S)
        incoming = await receiving.dial(sending.address(), S)
        await incoming.send(Message(), S)  # gRPC opens the call with the first message
        await asyncio.gather(send_all(outbound), receiver.receive_all(incoming))
        async with asyncio.timeout(S):
            while receiver.size_bytes < total_bytes:
                await asyncio.sleep(0.01)
        await outbound.close()
        await incoming.close()
    assert receiver.excess_bytes == 0
    assert limits.sent_bytes + limits.received_bytes == receiver.size_bytes == total_bytes


async def test_slow_receiver_applies_backpressure() -> None:
    receiver = Receiver()
    async with (
        transport(receiver.receive_all, limits=RateLimits(max_download=RATE)) as receiving,
        transport() as sending,
    ):
        stream = await sending.dial(receiving.address(), S)
        for _ in range(MESSAGES):
            await stream.send(SMALL, S)
            assert stream.sent_bytes - receiver.size_bytes <= BURST_BYTES + 4 * SMALL.ByteSize()
        await stream.close()


async def test_upload_limit_does_not_affect_downloads() -> None:
    limits, closed = RateLimits(max_upload=1000.0), asyncio.get_running_loop().create_future()
    assert not limits.limits_download
    async with asyncio.timeout(S):
        assert await limits.wait_to_receive(10**9, closed)
    assert limits.received_bytes == 10**9


@pytest.mark.slow
async def test_rate_limiting_does_not_trigger_the_idle_timeout() -> None:
    """The rate limit delays the second message by 3 s, longer than the partner's timeout."""

    async def check(limits: RateLimits) -> None:
        async with transport(limits=limits) as limited:
            stream = await limited.dial(partner.address(), S)
            for _ in range(2):
                await stream.send(LARGE, 2.0)
                assert await stream.receive(2.0) == LARGE
            await stream.close()

    rate = 8 * BURST_BYTES / 3
    async with transport(echo) as partner:
        await asyncio.gather(check(RateLimits(max_upload=rate)), check(RateLimits(max_download=rate)))


async def test_a_cancelled_send_does_not_delay_the_next() -> None:
    limits = RateLimits(max_upload=8e3)
    async with transport(echo) as partner, transport(limits=limits) as limited:
        first, second = [await limited.dial(partner.address(), S) for _ in range(2)]
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.01):  # it would take more than an hour
                await first.send(HUGE, S)
        assert await ask(second, SMALL) == SMALL
        assert limits.sent_bytes == SMALL.ByteSize()
        await first.close()
        await second.close()


async def test_cancelled_rate_limited_receive_loses_no_message() -> None:
    limits = RateLimits(max_download=8e3)  # a second message has to wait for a minute
    async with transport(echo) as partner, transport(limits=limits) as limited:
        stream = await limited.dial(partner.address(), S)
        assert await ask(stream, LARGE) == LARGE
        await stream.send(LARGE, S)
        for _ in range(3):
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.1):
                    await stream.receive(S)
        limits._down = None  # no limit from now on
        assert await stream.receive(S) == LARGE
        assert limits.received_bytes == stream.received_bytes == 2 * LARGE.ByteSize()
        await stream.close()


async def test_close_interrupts_a_rate_limit_wait() -> None:
    limits = RateLimits(max_upload=8e3)
    async with transport() as partner, transport(limits=limits) as limited:
        stream = await limited.dial(partner.address(), S)
        sending = asyncio.create_task(stream.send(HUGE, S))
        await asyncio.sleep(0)
        async with asyncio.timeout(S):
            await limited.close()
            with pytest.raises(Unreachable, match="the stream is closed"):
                await sending
        assert limits.sent_bytes == 0
