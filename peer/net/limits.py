"""Limits on the number of incoming streams and on upload and download rates."""

import asyncio
import math
from collections import Counter
from collections.abc import Callable
from threading import Lock
from typing import Any

from peer.errors import Refusal
from peer.net.ledbat import LONG_FRAME_S
from peer.system import runtime

MAX_INCOMING_STREAMS = 64
"""Maximum total number of open incoming streams.

A per-peer limit alone is not sufficient, because anyone can create any number of peer ids.
"""

MAX_AUXILIARY_STREAMS = 512
"""The same limit for an auxiliary peer, which exchanges with all members at once."""

MAX_STREAMS_PER_PEER = 8
"""Maximum number of open incoming streams per peer.

The limit is high enough to accommodate an exchange, a download, and stale streams left by broken connections.
"""

MAX_STREAMS_PER_MINUTE = 600
"""Maximum number of new streams per peer per minute.

The limit is sufficient for training because an exchange takes at least 0.1 s.
"""

FIRST_MESSAGE_TIMEOUT_S = 15.0
"""Time to wait for the first message of a stream, in seconds."""

MAX_SILENT_STREAMS = 128
"""Maximum number of incoming streams whose first message has not arrived yet."""

MAX_REGISTERED = 256
"""Maximum number of peers that are registered with one relay."""

REMEMBERED_PEERS = 1024

RELAY_SHARE = 0.25
"""Fraction of its upload limit with which a peer relays traffic for others."""

HOME_BITS_PER_S, SERVER_BITS_PER_S = 20e6, 800e6
"""The upload that is assumed for a volunteer's connection and for that of a public server, unless a limit is set."""

OVERLOAD_ON, OVERLOAD_OFF = 2 / 3, 1 / 2
"""A relay becomes overloaded above `OVERLOAD_ON` of its rate limit, and recovers below `OVERLOAD_OFF` of it.

Both are well below 1, because peers use only a share of the bandwidth that they measure. A relay therefore slows them
down before it is fully used.
"""

LOAD_MEMORY_S = 300.0
"""Time constant of the moving average of a relay's traffic, in seconds."""

BURST_BYTES = 64 << 10
"""Number of bytes that may be transferred in a burst. Allowing bursts avoids delaying small control messages."""


class ConnectionLimiter:
    """Limiter that caps the number of incoming streams, both per peer and in total.

    To bound memory usage, at most `REMEMBERED_PEERS` peers are tracked. When this limit is exceeded, the peer with the
    fewest recent streams is evicted.
    """

    def __init__(self, max_streams: int = MAX_INCOMING_STREAMS) -> None:
        self._max_streams = max_streams
        self._open: Counter[str] = Counter()
        # Maps each peer id to a tuple of (number of streams in the last minute, timestamp).
        self._recent: dict[str, tuple[float, float]] = {}

    def enter(self, peer_id: str, now_s: float) -> Refusal | None:
        """Try to admit a stream. An admitted stream counts as open until `leave` is called.

        Args:
            peer_id: Id of the peer that opened the stream.
            now_s: Current monotonic time, in seconds.

        Returns:
            None if the stream is admitted, or a refusal otherwise. The refusal reason is "too-many" for a
            per-peer limit and "busy" for the global limit.
        """
        recent = self._recent_streams(peer_id, now_s) + 1
        if recent > MAX_STREAMS_PER_MINUTE:
            detail = f"exceeded the limit of {MAX_STREAMS_PER_MINUTE} streams per minute; retry later"
            return Refusal("too-many", detail)
        self._record(peer_id, recent, now_s)
        if self._open[peer_id] >= MAX_STREAMS_PER_PEER:
            detail = f"reached the limit of {MAX_STREAMS_PER_PEER} open streams; close a stream first"
            return Refusal("too-many", detail)
        if self._open.total() >= self._max_streams:
            return Refusal("busy", f"all {self._max_streams} streams are in use; try another peer, or retry later")
        self._open[peer_id] += 1
        return None

    def leave(self, peer_id: str) -> None:
        """Record that a previously admitted stream has been closed."""
        self._open -= Counter([peer_id])

    def _recent_streams(self, peer_id: str, now_s: float) -> float:
        recent, then_s = self._recent.get(peer_id, (0.0, now_s))
        return max(0.0, recent - (now_s - then_s) * MAX_STREAMS_PER_MINUTE / 60)

    def _record(self, peer_id: str, recent: float, now_s: float) -> None:
        self._recent[peer_id] = (recent, now_s)
        if len(self._recent) > REMEMBERED_PEERS:
            del self._recent[min(self._recent, key=lambda known: self._recent_streams(known, now_s))]


class TokenBucket:
    """Token bucket that allows a negative balance in order to support frames larger than the burst size.

    For any duration T in seconds, at most `bits_per_s / 8 * T + burst_bytes` bytes are transferred in the first T
    seconds. In any later interval of the same length, the traffic may exceed this bound by at most one frame.
    """

    def __init__(self, bits_per_s: float, burst_bytes: float) -> None:
        self._bytes_per_s = bits_per_s / 8
        self._burst_bytes = burst_bytes
        self._level_bytes = burst_bytes  # the balance may become negative
        self._last_s = -math.inf
        self._lock = Lock()

    def take(self, size_bytes: int, now_s: float) -> float:
        """Consume tokens for one frame and return the required delay in seconds."""
        with self._lock:
            self._fill(self._bytes_per_s * max(0.0, now_s - self._last_s))
            self._last_s = max(self._last_s, now_s)
            self._level_bytes -= size_bytes
            return max(0.0, -self._level_bytes / self._bytes_per_s)

    def refund(self, size_bytes: int) -> None:
        """Refund the tokens that were consumed for an unsent frame."""
        with self._lock:
            self._fill(size_bytes)

    def _fill(self, size_bytes: float) -> None:
        self._level_bytes = min(self._burst_bytes, self._level_bytes + size_bytes)


class LoadMonitor:
    """Detects whether traffic stays close to a limit of `bits_per_s` for minutes."""

    def __init__(self, bits_per_s: float) -> None:
        self.is_overloaded = False
        self._limit_bits_per_s = bits_per_s
        self._mean_bits_per_s = 0.0
        self._total_bytes = 0
        self._last_s = -math.inf

    def update(self, total_bytes: int, now_s: float) -> None:
        """Update `is_overloaded`, given the total number of bytes so far. `now_s` must increase with each call."""
        elapsed_s = now_s - self._last_s
        bits_per_s = 8 * (total_bytes - self._total_bytes) / elapsed_s
        self._mean_bits_per_s += (1 - math.exp(-elapsed_s / LOAD_MEMORY_S)) * (bits_per_s - self._mean_bits_per_s)
        self._total_bytes = total_bytes
        self._last_s = now_s
        threshold = OVERLOAD_OFF if self.is_overloaded else OVERLOAD_ON
        self.is_overloaded = self._mean_bits_per_s > threshold * self._limit_bits_per_s


class RateLimits:
    """Upload and download limits shared by all streams of a peer. DHT traffic is not limited.

    Args:
        max_upload: Maximum upload rate in bit/s, or None for no limit.
        max_download: Maximum download rate in bit/s, or None for no limit.
        relay_share: Fraction of the upload with which this peer relays traffic for other peers.

    Attributes:
        sent_bytes: Total size of sent messages in bytes, excluding transport overhead (about 0.1%).
        received_bytes: Total size of received messages in bytes.
    """

    def __init__(
        self, max_upload: float | None = None, max_download: float | None = None, relay_share: float = RELAY_SHARE
    ) -> None:
        self.sent_bytes = 0
        self.received_bytes = 0
        self._counting = Lock()
        self.limits_download = max_download is not None
        self.max_upload = max_upload
        self._relay_share = relay_share
        self._up = _bucket(max_upload)
        self._down = _bucket(max_download)

    def relay_bits_per_s(self, is_server: bool) -> float:
        """Return the maximum rate of relayed traffic in bit/s, or 0 if relaying is disabled."""
        return self._relay_share * (self.max_upload or (SERVER_BITS_PER_S if is_server else HOME_BITS_PER_S))

    async def wait_to_send(self, size_bytes: int, closed: asyncio.Future[Any]) -> bool:
        """Wait until the upload limit allows a message to be sent, then add the message size to `sent_bytes`.

        Returns:
            True if the message may be sent, or False if the stream was closed first.
        """
        passed = await _wait(self._up, size_bytes, closed)
        self.sent_bytes += size_bytes * passed
        return passed

    async def wait_to_receive(self, size_bytes: int, closed: asyncio.Future[Any]) -> bool:
        """Wait until the download limit allows delivery of a message, then add the message size to `received_bytes`.

        Returns:
            True if the message may be delivered, or False if the stream was closed first.
        """
        passed = await _wait(self._down, size_bytes, closed)
        with self._counting:
            self.received_bytes += size_bytes * passed
        return passed

    def throttle_download(self, size_bytes: int, sleep: Callable[[float], None] = runtime.sleep) -> None:
        """Count bytes downloaded by a worker thread, and block that thread as needed to enforce the download limit."""
        with self._counting:
            self.received_bytes += size_bytes
        if self._down is not None:
            sleep(self._down.take(size_bytes, runtime.monotonic()))


def _bucket(bits_per_s: float | None) -> TokenBucket | None:
    """Return the token bucket for a rate limit, or None if there is no limit.

    The burst is large enough for the longest frame. Such a frame would otherwise wait in the bucket, and
    `peer.net.ledbat` would mistake that delay for a queue in the router.
    """
    return None if bits_per_s is None else TokenBucket(bits_per_s, max(BURST_BYTES, LONG_FRAME_S * bits_per_s / 8))


async def _wait(bucket: TokenBucket | None, size_bytes: int, closed: asyncio.Future[Any]) -> bool:
    """Take tokens from the bucket, waiting if necessary.

    The tokens are refunded if the wait is cancelled or the stream is closed.
    """
    if bucket is None:
        return not closed.done()
    wait_s = bucket.take(size_bytes, asyncio.get_running_loop().time())
    passed = False
    try:
        if wait_s > 0.0:
            await asyncio.wait({closed}, timeout=wait_s)
        passed = not closed.done()
    finally:
        if not passed:
            bucket.refund(size_bytes)
    return passed
