"""Decides when a peer starts an exchange and how many slices the exchange covers.

Each peer has a token bucket that fills at the peer's *allowance*, which is a share of its upload bandwidth. Every
exchange is paid for from the buckets of both peers:

* A peer offers an exchange as soon as its bucket holds one slice, but not more often than a minimum interval allows. It
  offers as many slices as the bucket holds.
* The responder may go into debt by one interval's worth of tokens, because its bucket is usually close to empty.

If exchanges are delayed, tokens accumulate and the next exchanges are larger, so delay does not lower the throughput.
The bandwidth is measured from the spacing of frames at the receiver, which does not depend on the delay either.
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass

START_BITS_PER_S = 10e6
"""Bandwidth assumed before the first measurement, in bit/s."""

MEASUREMENTS = 16
"""Number of recent exchanges from which the bandwidth is estimated."""

TIMING_ERROR_S = 0.005
"""Time added to each measurement, so that frames that are delivered in one burst do not give an unbounded rate."""

NEAR_LIMIT = 0.8
"""A measured rate within this factor of the user's limit is attributed to the limit instead of the connection."""

BURST_S = 15.0
"""Capacity of the bucket in seconds of allowance. It covers the duration of an exchange at a 4 s round-trip time."""

MIN_EXCHANGE_BYTES = 2048
"""If slices are tiny, a peer saves up this many tokens before it makes an offer, so that headers do not dominate."""

TIMED_SWEEPS = 4


@dataclass(frozen=True)
class BandwidthBudget:
    """The user's bandwidth limits for exchanges.

    Attributes:
        share: Fraction of the measured bandwidth that exchanges may use.
        max_upload: Maximum upload rate in bit/s, or None for no limit.
        max_download: Maximum download rate in bit/s, or None for no limit.
    """

    share: float = 0.5
    max_upload: float | None = None
    max_download: float | None = None

    def allowance(self, bandwidth: float) -> float:
        """Return the rate at which exchanges may upload, given the measured bandwidth. Both are in bit/s.

        An exchange downloads about as much as it uploads, so the download limit also applies.
        """
        limit = min((each for each in (self.max_upload, self.max_download) if each is not None), default=math.inf)
        # A rate close to the limit was caused by the limit itself, so the connection is faster than it seems.
        if NEAR_LIMIT * limit <= bandwidth <= limit / NEAR_LIMIT:
            return limit
        return min(limit, self.share * bandwidth)


class BandwidthEstimator:
    """Estimates the upload bandwidth from the rates at which partners received recent legs. No probes are sent."""

    def __init__(self) -> None:
        self._rates: deque[float] = deque(maxlen=MEASUREMENTS)
        self.bits_per_s: float | None = None

    def add(self, size_bytes: int, seconds: float) -> None:
        """Record that a partner received `size_bytes` bytes within `seconds`, and update `bits_per_s`.

        The estimate is the upper quartile, because slow partners and concurrent uploads lower some of the rates.
        """
        if size_bytes:
            self._rates.append(8 * size_bytes / (seconds + TIMING_ERROR_S))
            self.bits_per_s = sorted(self._rates)[3 * len(self._rates) // 4]


class Pacer:
    """The token bucket of one peer. Call `advance` before asking for a decision.

    Args:
        budget: The user's bandwidth limits.
        slice_bytes: Number of bytes that each side uploads per slice.
        now_s: The current monotonic time.

    Attributes:
        bandwidth: The estimate of the upload bandwidth. The caller adds the measurements.
    """

    def __init__(self, budget: BandwidthBudget, slice_bytes: float, now_s: float) -> None:
        self.bandwidth = BandwidthEstimator()
        self._budget = budget
        self._slice_bytes = slice_bytes
        self._min_bytes = slice_bytes * math.ceil(MIN_EXCHANGE_BYTES / slice_bytes)
        self._balance_bytes = self._min_bytes
        self._now_s = now_s
        self._next_offer_s = now_s
        self._interval_s = 0.0

    @property
    def allowance(self) -> float:
        """The rate at which exchanges may upload, in bit/s."""
        return self._budget.allowance(self.bandwidth.bits_per_s or START_BITS_PER_S)

    def advance(self, now_s: float, interval_s: float) -> None:
        """Add the tokens that have accrued until `now_s`, and set the minimum interval between two offers."""
        capacity_bytes = max(2 * self._min_bytes, self._bytes_in(max(BURST_S, interval_s)))
        self._balance_bytes = min(capacity_bytes, self._balance_bytes + self._bytes_in(now_s - self._now_s))
        self._now_s = now_s
        self._interval_s = interval_s

    def slices_to_offer(self) -> int:
        """Return the number of slices that this peer can offer now, or 0 if no offer is due."""
        is_due = self._now_s >= self._next_offer_s and self._balance_bytes >= self._min_bytes
        return self._slices(self._balance_bytes) if is_due else 0

    def slices_to_accept(self, is_light: bool) -> int:
        """Return the number of slices that this peer can accept now.

        A partner with a much lower work weight is served only from tokens that this peer has no other use for.
        """
        credit_bytes = max(self._min_bytes, self._bytes_in(self._interval_s))
        return self._slices(self._balance_bytes + (-credit_bytes if is_light else credit_bytes))

    @property
    def refill_s(self) -> float:
        """Time until the debt is paid off, in seconds."""
        return max(0.0, -self._balance_bytes) / self._bytes_in(1.0)

    def record_offer(self) -> None:
        """Record that an offer of this peer has been accepted."""
        self._next_offer_s = self._now_s + self._interval_s

    def spend(self, size_bytes: float) -> None:
        """Take tokens from the bucket. A negative size returns tokens that were reserved but not used."""
        self._balance_bytes -= size_bytes

    def _bytes_in(self, seconds: float) -> float:
        return self.allowance * seconds / 8

    def _slices(self, size_bytes: float) -> int:
        return max(0, math.floor(size_bytes / self._slice_bytes + 1e-9))


class SweepTimer:
    """Measures the duration of a *sweep*, which is the time in which a peer exchanges as many slices as the model has.

    Args:
        slices: Number of slices of the model.
        now_s: The time at which the peer starts to exchange.
    """

    def __init__(self, slices: int, now_s: float) -> None:
        self._slices = slices
        self._times_s = deque([now_s], maxlen=TIMED_SWEEPS * slices)

    def record(self, slices: int, now_s: float) -> None:
        """Record a completed exchange."""
        self._times_s.extend([now_s] * slices)

    def estimate(self, now_s: float, allowed_s: float) -> float:
        """Return the duration of a sweep in seconds.

        The estimate starts at `allowed_s`, the duration that the allowance permits, so that a peer does not lose its
        outer momentum when it joins or restarts. It grows without limit while no exchange succeeds.
        """
        return max(allowed_s, (now_s - self._times_s[0]) * self._slices / len(self._times_s))
