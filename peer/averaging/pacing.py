"""Decides when a peer starts an exchange and how many slices the exchange covers.

Each peer has a token bucket that fills at the peer's *allowance*, which is most of the upload bandwidth that its
household leaves idle (see `peer.net.ledbat`). Every exchange is paid for from the buckets of both peers:

* A peer offers an exchange as soon as its bucket holds one slice, but not more often than a minimum interval allows. It
  offers as many slices as the bucket holds.
* The responder may go into debt by one interval's worth of tokens, because its bucket is usually close to empty.

If exchanges are delayed, tokens accumulate and the next exchanges are larger, so delay does not lower the throughput.
"""

import math
from collections import defaultdict, deque
from collections.abc import Sequence
from dataclasses import dataclass, replace
from statistics import median_high

from peer.net.ledbat import Bandwidth

UPLOAD_SHARE = 0.8
"""Fraction of the available upload bandwidth that exchanges use, as measured by benchmarks/upload.py.

Headers take most of the rest. Some bandwidth also has to stay unused: the two sides of an exchange send in turns, so
using all of it would take more and more concurrent exchanges.
"""

SERVER_BITS_PER_S = 800e6
"""Allowance of an auxiliary peer without an upload limit, in bit/s."""

MEASUREMENTS = 16
"""Number of recent exchanges from which the download bandwidth is estimated."""

TIMING_ERROR_S = 0.005
"""Time added to each measurement, so that frames that are delivered in one burst do not give an unbounded rate."""

SAMPLE_S = 0.02
"""Minimum duration of one sample of the arrival rate. Shorter samples would measure the scheduling of threads."""

BURST_S = 15.0
"""Capacity of the bucket in seconds of allowance. It covers the time that an offer takes at a 4 s round-trip time."""

SURPLUS_S, SURPLUS_SLICES = 3.0, 1.5
"""A peer has upload to spare if its bucket holds this many seconds of allowance, and this many smallest offers."""

MIN_EXCHANGE_BYTES = 2048
"""If slices are tiny, a peer saves up this many tokens before it makes an offer, so that headers do not dominate."""

OFFERS_PER_INTERVAL = 4
"""Maximum number of offers per interval while none is accepted. Each offer costs a request and a log entry."""

OFFER_ROUND_TRIPS = 4
"""While all slices are free, an offer may spend the allowance of one interval, or of this many round trips."""

CHEAP_BITS_PER_S = 2e6
"""`Pacer.useful_sweep_s` never limits a peer to less than this rate, because it comes from an inexact forecast."""

TIMED_SWEEPS = 4
"""Number of recent sweeps over which `SweepTimer` averages."""


@dataclass(frozen=True)
class BandwidthBudget:
    """The user's bandwidth limits for exchanges.

    Attributes:
        share: Maximum fraction of the connection's capacity that exchanges may use.
        max_upload: Maximum upload rate in bit/s, or None for no limit.
        max_download: Maximum download rate in bit/s, or None for no limit.
        is_server: Whether the connection is faster than any partner's, so that no single partner can measure it.
    """

    share: float = 1.0
    max_upload: float | None = None
    max_download: float | None = None
    is_server: bool = False

    def allowance(self, available: float, capacity: float | None = None) -> float:
        """Return the rate at which exchanges may upload. All rates are in bit/s.

        An exchange downloads a similar amount as it uploads, so the download limit also applies.

        Args:
            available: The upload bandwidth that other traffic leaves.
            capacity: The upload bandwidth without other traffic, if that is more.
        """
        if self.is_server:
            return min(self.max_upload or SERVER_BITS_PER_S, self.max_download or math.inf)
        upload = min(UPLOAD_SHARE * available, self.share * (capacity or available))
        # A peer never sends faster than `max_upload`, so it cannot measure more. If the measurement reaches that limit,
        # the whole limit is used instead of `UPLOAD_SHARE` of it. This does not apply if the user has set a share,
        # because the connection may be no faster than the limit.
        if self.max_upload and available >= self.max_upload and self.share == 1:
            upload = self.max_upload
        return min(upload, self.max_upload or math.inf, self.max_download or math.inf)


class ArrivalTimer:
    """Measures the rate at which the frames of one leg arrive.

    A TCP connection that is new or has been idle pauses for a round trip after each window during slow start, and
    delivers a burst after each retransmission. The mean rate would therefore measure the delay. The median of short
    samples ignores both pauses and bursts.

    Args:
        now_s: The arrival time of the first frame, which is not timed.

    Attributes:
        size_bytes: Total size of the timed frames.
    """

    def __init__(self, now_s: float) -> None:
        self.size_bytes = 0
        self._now_s = now_s
        self._sample_start = (0, now_s)
        self._rates: list[float] = []  # in bytes per second

    def add(self, size_bytes: int, now_s: float) -> None:
        """Record the arrival of a frame."""
        self.size_bytes += size_bytes
        self._now_s = now_s
        start_bytes, start_s = self._sample_start
        if now_s - start_s >= SAMPLE_S:
            self._rates.append((self.size_bytes - start_bytes) / (now_s - start_s))
            self._sample_start = (self.size_bytes, now_s)

    @property
    def seconds(self) -> float:
        """Time that the timed frames take at the median rate."""
        return self.size_bytes / median_high(self._rates) if self._rates else self._now_s - self._sample_start[1]


class BandwidthEstimator:
    """Estimates the download bandwidth from the rates at which recent legs have arrived. No probes are sent."""

    def __init__(self) -> None:
        self._rates: deque[tuple[str, float] | None] = deque(maxlen=MEASUREMENTS)
        self.bits_per_s: float | None = None

    def add(self, partner: str, size_bytes: int, seconds: float) -> None:
        """Record that `size_bytes` bytes from a partner arrived within `seconds`, and update `bits_per_s`.

        Slow partners and concurrent downloads lower some of the rates, so each partner votes with its upper quartile.
        The estimate is the highest rate that more than a third of the partners confirm.

        A leg that was too short to be timed has 0 bytes, and still displaces an old rate. A low estimate leads to short
        legs, and would otherwise last forever.
        """
        self._rates.append((partner, 8 * size_bytes / (seconds + TIMING_ERROR_S)) if size_bytes else None)
        by_partner: dict[str, list[float]] = defaultdict(list)
        for name, rate in filter(None, self._rates):
            by_partner[name].append(rate)
        votes = sorted(sorted(rates)[3 * (len(rates) - 1) // 4] for rates in by_partner.values())
        self.bits_per_s = votes[(2 * len(votes) - 1) // 3] if votes else None


class Pacer:
    """A token bucket of one peer. Call `advance` before asking for a decision.

    Args:
        budget: The user's bandwidth limits.
        slice_bytes: Number of bytes that each side uploads per slice.
        now_s: The current monotonic time.
        slices: Number of slices of the model.

    Attributes:
        bandwidth: The upload bandwidth. The caller keeps it up to date.
        download: The estimate of the download bandwidth from auxiliary peers. The caller adds the measurements.
        useful_sweep_s: The duration of a sweep below which this peer gains almost nothing. It limits the peer's own
            offers, but not those that it accepts, since partners with less bandwidth still gain from them. The caller
            keeps it up to date.
        slice_bytes: The recent mean cost of a slice, including the projections that have accompanied it.
        min_slices: Number of slices that this peer saves up for before it makes an offer.
        interval_s: The minimum time between two offers.
    """

    def __init__(self, budget: BandwidthBudget, slice_bytes: float, now_s: float, slices: int = 1) -> None:
        self.slices = slices
        self.bandwidth = Bandwidth()
        self.useful_sweep_s = 0.0
        self.download = BandwidthEstimator()
        self._budget = budget
        self.slice_bytes = slice_bytes
        self.min_slices = math.ceil(MIN_EXCHANGE_BYTES / slice_bytes)
        self._balance_bytes = self._min_bytes
        self._now_s = now_s
        self._next_offer_s = now_s
        self.interval_s = 0.0

    @property
    def allowance(self) -> float:
        """The rate at which exchanges may upload, in bit/s."""
        return self._budget.allowance(*self.bandwidth)

    @property
    def sweep_s(self) -> float:
        """Time in which the allowance pays for exchanging the whole model once, in seconds."""
        return 8 * self.slice_bytes * self.slices / self.allowance

    @property
    def idle_allowance(self) -> float:
        """The allowance while the household uploads nothing else, in bit/s."""
        return self._budget.allowance(self.bandwidth.capacity or self.bandwidth.available)

    @property
    def idle_sweep_s(self) -> float:
        """The same as `sweep_s` for `idle_allowance`."""
        return 8 * self.slice_bytes * self.slices / self.idle_allowance

    @property
    def is_allowance_known(self) -> bool:
        """Whether `allowance` follows from a measurement or from the user's limits, rather than from an assumption."""
        return self.bandwidth.capacity is not None or self.allowance == self._budget.allowance(math.inf)

    @property
    def download_allowance(self) -> float:
        """The rate at which exchanges may download, in bit/s. It is infinite unless a limit is known."""
        limits = replace(self._budget, max_upload=self._budget.max_download)
        return limits.allowance(self.download.bits_per_s or math.inf)

    @property
    def is_upload_limited(self) -> bool:
        """Whether the allowance, rather than the time between two offers, limits this peer's exchanges."""
        return self.sweep_s > self.interval_s and not self._useful_slice_s

    @property
    def has_surplus(self) -> bool:
        """Whether tokens have been accruing faster than they are spent."""
        return self._balance_bytes > max(SURPLUS_SLICES * self._min_bytes, self._bytes_in(SURPLUS_S))

    def advance(self, now_s: float, interval_s: float) -> None:
        """Add the tokens that have accrued until `now_s`, and set the minimum interval between two offers."""
        capacity_bytes = max(2 * self._min_bytes, self._bytes_in(max(BURST_S, 2 * interval_s)))
        self._balance_bytes = min(capacity_bytes, self._balance_bytes + self._bytes_in(now_s - self._now_s))
        self._now_s = now_s
        self.interval_s = interval_s

    def slices_to_offer(self) -> int:
        """Return the number of slices that this peer can offer now, or 0 if no offer is due."""
        is_due = self._now_s >= self._next_offer_s and self._balance_bytes >= self._min_bytes
        return self.affordable_slices if is_due else 0

    def max_offer(self, free_slices: int, rtt_s: float = 0.0) -> int:
        """Return the maximum number of slices in an offer, however many tokens have accumulated.

        The two sides of an exchange send in turns, so only several concurrent exchanges keep an uplink busy. Offers
        therefore shrink as the free slices run out. A peer cannot use its whole allowance if its exchanges last about
        as long as the sweep that the allowance pays for, since all slices are then taken.
        """
        period_s = max(self.interval_s, OFFER_ROUND_TRIPS * rtt_s)
        count = self._bytes_in(period_s) / self.slice_bytes * free_slices / self.slices
        if self._useful_slice_s:
            count = min(count, self.interval_s / self._useful_slice_s)
        return min(free_slices, max(self.min_slices, math.ceil(count)))

    @property
    def next_offer_in_s(self) -> float:
        """Time until the next offer is due, unless tokens are spent in the meantime."""
        return max(self._next_offer_s - self._now_s, (self._min_bytes - self._balance_bytes) / self._bytes_in(1.0))

    @property
    def affordable_slices(self) -> int:
        """Number of slices that the bucket holds."""
        return self._slices(self._balance_bytes)

    @property
    def is_in_debt(self) -> bool:
        """Whether this peer has spent more than it has earned."""
        return self._balance_bytes < 0

    def slices_to_accept(self, is_early: bool) -> int:
        """Return the number of slices that this peer can accept now.

        A partner whose turn has not come yet is served only from tokens that this peer has no other use for.
        """
        return self._slices(self._balance_bytes + self._credit_bytes(is_early))

    def refill_s(self, is_early: bool) -> float:
        """Return the time until the debt is paid off and this peer can accept a slice, in seconds."""
        needed_bytes = max(0.0, self.slice_bytes - self._credit_bytes(is_early))
        return max(0.0, needed_bytes - self._balance_bytes) / self._bytes_in(1.0)

    def record_offer(self, accepted_slices: int = 0, is_mutual: bool = True) -> None:
        """Postpone the next offer. Call this method when an offer is made, and again if it is accepted.

        The interval leaves room for answering one offer per offer made. If the partner makes none in return, so that
        `is_mutual` is False, the wait is half as long.
        """
        wait_s = self.interval_s / OFFERS_PER_INTERVAL
        if accepted_slices:
            wait_s = max(self.interval_s, accepted_slices * self._useful_slice_s) / (1 if is_mutual else 2)
        self._next_offer_s = self._now_s + wait_s

    def spend(self, size_bytes: float) -> None:
        """Take tokens from the bucket. A negative size returns tokens that were reserved but not used."""
        self._balance_bytes -= size_bytes

    @property
    def _useful_slice_s(self) -> float:
        """Time between two slices that this peer offers at the useful rate, or 0 if the allowance is lower."""
        slice_s = min(self.useful_sweep_s / self.slices, 8 * self.slice_bytes / CHEAP_BITS_PER_S)
        return 2 * slice_s if slice_s * self.slices > self.sweep_s else 0.0

    def record_cost(self, slice_bytes: float, slices: int) -> None:
        """Record the cost per slice of an accepted exchange. The mean covers about one sweep."""
        self.slice_bytes += (slice_bytes - self.slice_bytes) * slices / self.slices

    @property
    def _min_bytes(self) -> float:
        return self.min_slices * self.slice_bytes

    def _credit_bytes(self, is_early: bool) -> float:
        return (-1 if is_early else 1) * max(self._min_bytes, self._bytes_in(self.interval_s))

    def _bytes_in(self, seconds: float) -> float:
        return self.allowance * seconds / 8

    def _slices(self, size_bytes: float) -> int:
        return max(0, math.floor(size_bytes / self.slice_bytes + 1e-9))


class Pacers:
    """The bucket for a peer's uplink, and one for its local network, to which the user's limits do not apply.

    The arguments are those of `Pacer`.

    Attributes:
        main: The bucket that pays for most partners, and therefore tells how fast this peer mixes with the swarm.
        active: The buckets that have partners.
    """

    def __init__(self, budget: BandwidthBudget, slice_bytes: float, now_s: float, slices: int) -> None:
        self.uplink = Pacer(budget, slice_bytes, now_s, slices)
        self.local = Pacer(BandwidthBudget(), slice_bytes, now_s, slices)
        self.main = self.uplink
        self.active = [self.uplink]

    def select(self, is_local: bool) -> Pacer:
        """Return the bucket that pays for an exchange."""
        return self.local if is_local else self.uplink

    def advance(self, now_s: float, interval_s: float, are_local: Sequence[bool | None]) -> None:
        """Advance both buckets, which together make at most one offer per interval.

        `are_local` has an entry for each live peer, which is None if that peer has not been a partner yet.
        """
        self.main = self.select(are_local.count(True) > are_local.count(False))
        self.active = [self.select(each) for each in sorted(set(map(bool, are_local)))] or [self.uplink]
        for pacer in (self.uplink, self.local):
            pacer.advance(now_s, len(self.active) * interval_s)


class SweepTimer:
    """Measures the duration of a *sweep*, which is the time in which a peer exchanges as many slices as the model has.

    Args:
        slices: Number of slices of the model.
        now_s: The time at which the peer starts to exchange.
    """

    def __init__(self, slices: int, now_s: float) -> None:
        self._slices = slices
        self._start_s = now_s  # when the wait for the oldest timed exchange began
        self._exchanges: deque[tuple[float, int]] = deque()  # the end of each timed exchange, and its slices
        self._timed_slices = 0

    def record(self, slices: int, now_s: float) -> None:
        """Record a completed exchange, and forget those that are not needed to cover `TIMED_SWEEPS` sweeps."""
        self._exchanges.append((now_s, slices))
        self._timed_slices += slices
        while self._timed_slices - self._exchanges[0][1] >= TIMED_SWEEPS * self._slices:
            self._start_s, forgotten = self._exchanges.popleft()
            self._timed_slices -= forgotten

    def estimate(self, now_s: float, allowed_s: float, min_idle_s: float) -> float:
        """Return the duration of a sweep in seconds, or infinity if exchanges have stopped.

        Each exchange counts with the wait that preceded it. The current wait replaces the oldest one as soon as it is
        longer, so that the estimate is constant at a steady rate, and rises without delay if exchanges slow down.

        Args:
            now_s: The current monotonic time.
            allowed_s: The duration that the allowance permits. The estimate starts there, so that a peer does not lose
                its outer momentum when it joins or restarts.
            min_idle_s: Exchanges have stopped if none has succeeded for this time, and for `TIMED_SWEEPS` sweeps.
        """
        first_s = self._exchanges[0][0] if self._exchanges else self._start_s
        last_s = self._exchanges[-1][0] if self._exchanges else self._start_s
        sweeps = max(1, self._timed_slices) / self._slices
        sweep_s = max(allowed_s, (last_s - self._start_s) / sweeps)
        if now_s - last_s > max(min_idle_s, TIMED_SWEEPS * sweep_s):
            return math.inf
        return max(sweep_s, (now_s - first_s) / sweeps)
