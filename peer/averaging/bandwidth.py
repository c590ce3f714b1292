"""Estimates upload bandwidth from the send and acknowledgement times of exchanges.

No probe traffic is sent. While the network path is saturated, the rate at which bytes are acknowledged equals the
path's bandwidth. If the measurement period is short, or if the path may have been idle while this peer was computing,
the rate provides only a lower bound on the bandwidth. The path is considered saturated while the data in flight exceeds
a small multiple of the bandwidth-delay product. A measurement period begins when its first byte is sent.
Acknowledgements can be delayed because they are queued behind the partner's frames. This delay can lengthen a
measurement period by up to one round-trip time. As a result, rates may be underestimated but are never overestimated.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from dataclasses import dataclass

MIN_PERIOD_S = 0.8
"""Minimum duration of a measurement in seconds. Shorter measurements only give a lower bound on the bandwidth."""

MIN_BYTES = 16 * 1024
"""Minimum number of bytes in a measurement.

For smaller transfers, a late acknowledgement indicates a slow partner rather than low bandwidth.
"""

QUEUED_ROUND_TRIPS = 2.0
"""Amount of in-flight data at which a path counts as saturated, as a multiple of the bandwidth-delay product."""

OPTIMISM = 2.0
"""Factor applied to the highest observed rate to estimate the bandwidth of a path that has never been saturated."""

START_BITS_PER_S = 10e6
"""Bandwidth assumed before the first measurement, in bit/s."""

MAX_EXCHANGES = 16
"""Number of recent exchanges used for the estimate."""

MAX_PARTNERS = 256


class ThroughputEstimator:
    """Throughput of one direction of a stream.

    Args:
        round_trip_s: Round-trip time of the idle connection in seconds.

    Attributes:
        measure: Highest rate (in bit/s) measured while the path was saturated, or None if there is no such measurement.
        bound: Highest observed lower bound on the bandwidth in bit/s, if any.
    """

    def __init__(self, round_trip_s: float = 0.0) -> None:
        self._round_trip_s = round_trip_s
        self.measure: float | None = None
        self.bound: float | None = None
        self._since: tuple[float, int] | None = None
        self._saturated_since: tuple[float, int] | None = None
        self._acked_bytes = 0

    @property
    def bits_per_s(self) -> float | None:
        """The highest observed rate, or None if there is no observation yet."""
        known = [rate for rate in (self.measure, self.bound) if rate is not None]
        return max(known, default=None)

    def record_send(self, now_s: float, acked_bytes: int, sent_bytes: int) -> None:
        """Record that data is being sent.

        The byte counts are cumulative and do not include the data currently being sent.
        """
        if self._since is None:
            self._since, self._acked_bytes = (now_s, acked_bytes), acked_bytes
        if self._saturated_since is None:
            self._saturated_since = now_s, sent_bytes

    def record_idle(self, in_flight_bytes: int) -> None:
        """Record that the sender is idle. This ends the measurement period unless data is still queued on the path."""
        rate = self.bits_per_s
        if rate is not None and 8 * in_flight_bytes < QUEUED_ROUND_TRIPS * rate * self._round_trip_s:
            self._saturated_since = None

    def record_ack(self, now_s: float, acked_bytes: int, sent_bytes: int) -> None:
        """Record an acknowledgement. The byte counts are cumulative totals for the stream."""
        if self._since is None:
            return
        # Ignore messages that do not acknowledge any new bytes.
        if acked_bytes > self._acked_bytes and now_s > self._since[0]:
            self._acked_bytes = acked_bytes
            self.bound = _higher_rate(self.bound, self._since, now_s, acked_bytes)
            # Queueing on the path can only be detected after a few round trips.
            min_s = MIN_PERIOD_S + 2 * QUEUED_ROUND_TRIPS * self._round_trip_s
            since = self._saturated_since
            if since and now_s - since[0] >= min_s and acked_bytes - since[1] >= MIN_BYTES:
                self.measure = _higher_rate(self.measure, since, now_s, acked_bytes)
        if acked_bytes >= sent_bytes:
            self._since = self._saturated_since = None


def _higher_rate(known: float | None, since: tuple[float, int], now_s: float, acked_bytes: int) -> float | None:
    """Return the larger of `known` and the rate measured over the current period.

    `since` is a tuple of the time and the byte count at the start of the period.
    """
    rate = 8 * (acked_bytes - since[1]) / (now_s - since[0])
    return known if rate <= 0 else max(known or 0.0, rate)


@dataclass
class _PartnerPath:
    """Estimated bandwidth, saturation status and round-trip time of the path to one partner."""

    bits_per_s: float
    saturated: bool = False
    rtt_s: float | None = None


class LinkEstimates:
    """Estimates of the upload rate and the round-trip time, based on recent exchanges.

    Both overall and per-partner estimates are maintained. All rates are in bit/s.
    """

    def __init__(self, bits_per_s: float = START_BITS_PER_S, max_bits_per_s: float | None = None) -> None:
        self._bits_per_s, self._max_bits_per_s = bits_per_s, max_bits_per_s
        self._rates: deque[tuple[bool, float]] = deque(maxlen=MAX_EXCHANGES)
        self._partners: OrderedDict[str, _PartnerPath] = OrderedDict()

    @property
    def bits_per_s(self) -> float:
        """Estimated upload rate in bit/s.

        The estimate is the highest recently observed rate. It is scaled up if the path has never been saturated.
        """
        return self._bits_per_s

    @property
    def seen_bits_per_s(self) -> float | None:
        """The highest rate observed in recent exchanges, or None before the first exchange.

        The value is capped at the user's bandwidth limit, because a short burst can exceed that limit.
        """
        highest = max((rate for _, rate in self._rates), default=None)
        return highest if highest is None or self._max_bits_per_s is None else min(highest, self._max_bits_per_s)

    @property
    def rtt_s(self) -> float:
        """Median round-trip time to the known partners, or 0 if there are none."""
        found = sorted(link.rtt_s for link in self._partners.values() if link.rtt_s is not None)
        return found[len(found) // 2] if found else 0.0

    def bits_per_s_to(self, partner: str) -> float:
        """Return the measured upload rate to a partner, or this peer's overall upload rate if none was measured."""
        return self._partners[partner].bits_per_s if partner in self._partners else self._bits_per_s

    def add(self, partner: str, throughput: ThroughputEstimator, rtt_s: float | None) -> None:
        """Record the throughput of an exchange. `rtt_s` is None if the round-trip time was not measured."""
        rate = throughput.bits_per_s
        if rate is None:
            return
        saturated = throughput.measure is not None
        link = self._partners.setdefault(partner, _PartnerPath(self._bits_per_s))
        self._partners.move_to_end(partner)
        link.saturated |= saturated
        link.bits_per_s = rate if saturated else max(link.bits_per_s, rate if link.saturated else OPTIMISM * rate)
        link.rtt_s = link.rtt_s if rtt_s is None else rtt_s
        self._rates.append((saturated, rate))
        highest = max(rate for _, rate in self._rates)
        any_saturated = any(saturated for saturated, _ in self._rates)
        self._bits_per_s = highest if any_saturated else max(self._bits_per_s, OPTIMISM * highest)
        while len(self._partners) > MAX_PARTNERS:
            self._partners.popitem(last=False)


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

    @property
    def max_rate(self) -> float | None:
        """The smaller of the upload and download limits in bit/s, or None if unlimited."""
        return min((limit for limit in (self.max_upload, self.max_download) if limit is not None), default=None)
