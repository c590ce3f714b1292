"""Finds the upload rate that leaves the router's queue almost empty, so that a household's other traffic goes first.

As in LEDBAT (RFC 6817), partners report the one-way delay of this peer's messages. Its excess over the lowest delay
seen is the *queueing delay*, and the sender speeds up or slows down to hold that at a small target. An ordinary TCP
upload fills the queue far beyond the target, so the peer makes way for it.

LEDBAT controls the window of one long connection. A peer instead has many short transfers to changing partners, none of
which it trusts. It therefore has one rate for all of them, and its partners vote on the queueing delay:

* The delay of a single partner may be that of its downlink or its relay, so it only shrinks that stream's `Window`.
* No partner can raise the rate far above what other partners confirm.

Rates are in bit/s of messages, and times are in seconds.
"""

import math
from collections import deque
from dataclasses import dataclass, field
from statistics import median_low
from typing import NamedTuple

from cachetools import LRUCache

START_BITS_PER_S = 1e6
"""The rate before the first report."""

MIN_MEASURED_BYTES = 64 * 1024
"""The capacity is unknown until this many bytes of frames have arrived, since a few messages pass any connection."""

MIN_BITS_PER_S = 32e3
"""The rate that each stream gets however long the queue is, so that no transfer times out."""

FLOOR = 0.1
"""The *floor* of the rate, as a fraction of the capacity.

A peer keeps this much even if the household uploads all day, so that it remains part of the swarm.
"""

SLOWDOWN_AFTER_S, SLOWDOWN_S = 30.0, 8.0
"""After `SLOWDOWN_AFTER_S` seconds at the floor, the rate may drop below the floor for `SLOWDOWN_S` seconds.

Like the slowdown of LEDBAT++, this tests who causes the queue. If the queue empties, this peer has caused it, which
means that the connection has become slower than the floor. The capacity is then lowered.
"""

TARGET_S = 0.01
"""The queueing delay at which the rate stays the same.

The effective target is at least the time needed to send the smallest frame, which matters on a slow connection. It also
rises with the square root of how far the rate is below the capacity, as in Swift (Kumar et al., SIGCOMM 2020), so that
jitter cannot keep a peer at the floor.
"""

SHORT_FRAME_S, LONG_FRAME_S, LONG_FRAME_BITS_PER_S = 0.012, 0.03, 16e6
"""Bounds on the time that it takes to send one frame, and the rate at which the upper bound is reached.

Between the bounds, the duration is proportional to the rate. Long frames save CPU time, because a message costs about
the same whatever its size. However, the packets of a frame leave in one burst, which adds to the queue. Frames are
therefore short on slow uplinks, whose queues are the hardest to keep short.
"""

MIN_FRAME_BYTES, MAX_FRAME_BYTES = 2048, 1 << 20
"""Bounds on the payload of a frame. Only the last one of a transfer may be smaller."""

UNPACED_FRAME_BYTES = 64 * 1024
"""Payload of a frame if the rate is unknown. It reaches even a slow partner before that times out."""

REPORT_FRAMES = 4
"""A sender asks for a report after the duration of this many frames, or earlier if its window needs one."""

REPORT_SHARE = 1 / 8
"""A sender also asks for a report once this fraction of what it has sent on a stream is unreported.

This makes reports frequent at the start of a stream, whose window grows only when reports arrive.
"""

MIN_REPORT_BYTES = 4000
"""Minimum payload between two reports, which is half of the smallest window."""

START_WINDOW_BYTES, MIN_WINDOW_BYTES = 16 * 1024, 8 * 1024

WINDOW_HALF_LIFE_S = 0.25
"""Idle time after which the window of a connection has halved, as in TCP (RFC 2861).

A new stream starts with what remains of the window of the previous stream on its connection.
"""

WINDOW_TARGETS = 3.0
"""The queueing delay above which the window of a stream shrinks, as a multiple of the target.

It is greater than 1, so that a queue that all streams share lowers the common rate before it shrinks any window.
"""

RESPONSE_S, RESPONSE_ROUND_TRIPS, RESPONSE_FRAMES = 0.5, 3, 16
"""The *response time* of the controller is at least this many seconds, round trips and smallest frames.

It has to be several times as long as a report takes to arrive, because the controller would otherwise oscillate.
"""

GROWTH, MAX_GROWTH, MAX_DECLINE = 0.04, math.log(2), 2.0
"""Bounds on how much the logarithm of the estimated rate changes within two response times.

While the queue is empty, the growth starts at `GROWTH` (about 4%) and accelerates up to `MAX_GROWTH` (a doubling).
`MAX_DECLINE` limits the decrease while the queue is above the target.
"""

CALM_REPORTS = 3
"""Number of consecutive reports of a queue after which the growth falls back to its slow initial rate.

Requiring several reports ignores the brief delays that TCP's slow start causes.
"""

NEAR_CAPACITY = 0.9
"""Fraction of the known capacity at which the growth of the estimate slows down again, as in CUBIC (RFC 9438)."""

DELIVERY_SAMPLES = 6
"""Number of response times over which the highest rate of delivery is kept, as in BBR."""

MAX_LATE_SHARE, LATE_REPORTS = 0.2, 100
"""The fraction of late reports that indicates an overflow, and the number of reports over which it is averaged.

A router with a very short queue *overflows*, that is, it drops packets before any delay builds up. TCP needs a round
trip to repair each loss, so a report counts as late if its last message took a round trip longer than usual. An
overflow is assumed if most voters exceed this fraction. A busy CPU delays far fewer messages by as much.
"""

OVERFLOW_LEAD = 1.05
"""Factor by which the estimate may exceed the rate of delivery during an overflow.

It is greater than 1, so that the rate can still grow if heavy jitter has been mistaken for an overflow.
"""

MIN_OVERFLOW_S, MAX_OVERFLOW_S, OVERFLOW_DECAY = 3.0, 18.0, 0.05
"""Parameters of the timer that decides whether the router has a short queue.

The timer runs during overflows, up to `MAX_OVERFLOW_S`, and otherwise loses `OVERFLOW_DECAY` seconds per second. The
queue counts as short while the timer is above `MIN_OVERFLOW_S`. A single overflow is not enough, because a machine that
stalls for half a second also produces many late reports.
"""

OVERFLOW_SHARE = 0.6
"""Fraction of the rate that is reported as available if the router has a short queue.

Such a queue shows no delay when other traffic appears, so the peer cannot make way and leaves a fixed share instead.
Exchanges use 80% of the available bandwidth, which then amounts to about half of the connection.
"""

FILTER_S = 0.15
"""A partner's vote is the lowest delay in this much of its traffic, because noise only adds delay."""

VOTERS = 3
"""Number of partners that vote. They are those that have reported last, within a response time."""

MIN_LONE_SHARE = 0.7
"""Fraction of the capacity below which a single voter cannot lower the estimate, if other partners are known.

The delay that one partner reports may come from its own downlink rather than from this peer's uplink.
"""

PARTNERS, KNOWN_S = 8, 300.0
"""Number of partners whose last reports are remembered, and the time for which these reports count."""

MAX_LEAD = 1.5
"""Factor by which the rate may exceed the highest one that two partners confirm."""

BASE_MINUTES = 10
"""Number of minutes with traffic after which a route's lowest round-trip time is forgotten, as in RFC 6817."""

SMOOTHING_S, CAPACITY_S = 3.0, 60.0
"""Time constants of the available bandwidth, and of a decline in the capacity."""

HEADER_RATIO = 1.08
"""Bytes on the connection per byte of a message, including the acknowledgments for an equally large download."""


class Bandwidth(NamedTuple):
    """The upload bandwidth of a connection in bit/s, including headers.

    Attributes:
        available: What other traffic has left in the last few seconds.
        capacity: What is available while there is no other traffic, or None until it has been measured.
    """

    available: float = START_BITS_PER_S
    capacity: float | None = None


class Route:
    """The base delay of one route to a partner.

    The *base delay* is the one-way delay with empty queues. It includes the offset between the two machines' clocks,
    which drifts, and which jumps when a machine restarts or wakes up. To keep such a change from being mistaken for a
    queue, the queueing delay is capped at the rise of the round-trip time, which is measured with a single clock. Any
    excess is attributed to the clocks and added to the base delay.
    """

    def __init__(self) -> None:
        self._base_s = math.inf
        self._rtts_s: deque[float] = deque(maxlen=BASE_MINUTES)  # the lowest of each minute
        self._minute_end_s = -math.inf

    @property
    def rtt_s(self) -> float:
        """The round-trip time with empty queues."""
        return min(self._rtts_s, default=0.0)

    def measure_queue(self, one_way_s: float, rtt_s: float, now_s: float) -> float:
        """Record the delays of a message, and return how long it has waited in queues on its way to the partner."""
        if now_s >= self._minute_end_s:
            self._minute_end_s = now_s + 60
            self._rtts_s.append(rtt_s)
        self._rtts_s[-1] = min(self._rtts_s[-1], rtt_s)
        queue_s = max(0.0, min(one_way_s - self._base_s, rtt_s - self.rtt_s))
        self._base_s = one_way_s - queue_s
        return queue_s


class Window:
    """Limits the bytes that one stream has in transit, so that they wait neither in its socket nor at its partner.

    TCP starts slowly, and later sends whatever has accumulated in the socket as fast as it can, which would undo the
    pacing. The window therefore doubles in each round trip like TCP's own, and shrinks once frames are delayed.

    Attributes:
        size_bytes: The limit.
    """

    def __init__(self, size_bytes: float = START_WINDOW_BYTES) -> None:
        self.size_bytes = size_bytes
        self._sent_bytes = 0
        self._sent_s = -math.inf
        self._acked_bytes = 0
        self._asked_bytes = 0
        self._asked_s = -math.inf

    @property
    def is_full(self) -> bool:
        """Whether the next frame has to wait for an acknowledgment."""
        return self._sent_bytes - self._acked_bytes >= self.size_bytes

    @property
    def frame_bytes(self) -> int:
        """The size of a frame of which two fit into the window."""
        return int(self.size_bytes / 2)

    def resume(self, now_s: float) -> Window:
        """Return the window for the next stream on the same connection.

        It continues from this window's size, because growing from the initial size would take many small messages.
        """
        return Window(max(START_WINDOW_BYTES, self.size_bytes * 0.5 ** ((now_s - self._sent_s) / WINDOW_HALF_LIFE_S)))

    def record_frame(self, size_bytes: int, now_s: float, report_s: float) -> bool:
        """Record that a frame is sent, and return whether it asks for a report, which is due every `report_s`."""
        if not self._sent_bytes:
            self._asked_s = now_s
        self._sent_bytes += size_bytes
        self._sent_s = now_s
        new_bytes = self._sent_bytes - self._asked_bytes
        max_new_bytes = min(self.size_bytes // 2, REPORT_SHARE * self._sent_bytes)
        is_due = self.is_full or now_s >= self._asked_s + report_s or new_bytes >= max_new_bytes
        if not is_due or new_bytes < MIN_REPORT_BYTES:
            return False
        self._asked_bytes = self._sent_bytes
        self._asked_s = now_s
        return True

    def acknowledge(self, total_bytes: int, queue_s: float, target_s: float) -> int:
        """Record how much the partner has received, and with which delay. Return the newly acknowledged bytes."""
        new_bytes = max(0, min(total_bytes, self._sent_bytes) - self._acked_bytes)
        off_target = max(-0.5, 1 - queue_s / (WINDOW_TARGETS * target_s))
        # The window grows only while at least half of it is in use, since nothing else shows that it is too small.
        if off_target < 0 or 2 * (self._sent_bytes - self._acked_bytes) >= self.size_bytes:
            self.size_bytes = max(MIN_WINDOW_BYTES, self.size_bytes + off_target * new_bytes)
        self._acked_bytes += new_bytes
        return new_bytes


@dataclass
class _Voter:
    """What a partner has reported.

    Attributes:
        reports: The times and queueing delays of its recent reports.
        queue_s: The queueing delay for which it votes, which is the lowest one in its latest reports.
        confirmed: The rate that its last report supports. This is the estimate at that time, reduced in proportion if
            its vote was above the target.
        late_share: The share of its recent reports that were a round trip later than its vote.
    """

    reports: deque[tuple[float, float]] = field(default_factory=lambda: deque(maxlen=16))
    queue_s: float = 0.0
    confirmed: float = 0.0
    late_share: float = 0.0

    @property
    def heard_s(self) -> float:
        return self.reports[-1][0]

    def add(self, queue_s: float, now_s: float, report_s: float) -> None:
        """Add a report, and set the vote to the lowest delay in the reports that cover the last `FILTER_S` of traffic.

        Each report already holds the lowest delay in about `report_s` seconds of traffic.
        """
        self.reports.append((now_s, queue_s))
        first_s, _ = self.reports[-min(len(self.reports), max(1, round(FILTER_S / report_s)))]
        since_s = max(now_s - RESPONSE_S, min(now_s + report_s - FILTER_S, first_s))
        self.queue_s = min(each_s for time_s, each_s in self.reports if time_s >= since_s)


class _DeliveryRate:
    """The highest rate at which partners have acknowledged frames in the last `DELIVERY_SAMPLES` periods."""

    def __init__(self) -> None:
        self._total_bytes = 0
        self._rates: deque[float] = deque(maxlen=DELIVERY_SAMPLES)
        self._start_s = -math.inf
        self._size_bytes = 0

    @property
    def is_warmed_up(self) -> bool:
        return self._total_bytes >= MIN_MEASURED_BYTES

    @property
    def bits_per_s(self) -> float:
        return max(self._rates, default=math.inf)

    def add(self, size_bytes: int, now_s: float, period_s: float) -> None:
        self._total_bytes += size_bytes
        self._size_bytes += size_bytes
        if (elapsed_s := now_s - self._start_s) >= period_s:
            if self._size_bytes and elapsed_s < 2 * period_s:  # A longer period contains a pause.
                self._rates.append(8 * self._size_bytes / elapsed_s)
            self._start_s = now_s
            self._size_bytes = 0


class RateController:
    """Schedules the frames of all streams of one peer, at a rate that follows the queueing delay.

    Above the target, it is a proportional-integral controller with the response time T:

        e = (target − delay) / T        rate = estimate · exp(e)        d ln(estimate) / dt = e / 2T

    The *estimate* is the integral term, that is, the rate that the connection is believed to sustain.

    If it is too high, the queue can still drain in the pauses between transfers, so the formula alone would correct it
    too slowly. A queue therefore also pulls the estimate toward the rate that partners have recently received. This
    happens only while the rate holds frames back, because a peer with little to send delivers little on any connection.
    An overflow (see `MAX_LATE_SHARE`) lowers the estimate at once, because a short queue never reaches the target.

    Below the target, the estimate grows while the rate holds frames back. The growth accelerates for as long as the
    queue stays empty.

    Args:
        max_bits_per_s: The user's upload limit.

    Attributes:
        rate: The rate at which frames leave.
    """

    def __init__(self, max_bits_per_s: float = math.inf) -> None:
        self._max_bits_per_s = max_bits_per_s
        self.rate = min(START_BITS_PER_S, max_bits_per_s)
        self._estimate = self.rate
        self._available = self.rate
        self._capacity = 0.0
        self._delivery = _DeliveryRate()
        self._voters = LRUCache[str, _Voter](PARTNERS)
        self._next_s = -math.inf
        self._reported_s = -math.inf
        self._overflow_s = 0.0
        self._limited_s = 0.0  # time for which the rate has held frames back since the last report
        self._floored_s = 0.0  # time since the estimate has reached the floor
        self._calm_s = 60.0  # time for which the rate has held frames back since the queue was near the target

    @property
    def bandwidth(self) -> Bandwidth:
        """The bandwidth of the connection, as far as the user's limit lets it be measured."""
        capacity = HEADER_RATIO * max(self._capacity, self._available) if self._capacity else None
        return Bandwidth(HEADER_RATIO * self._available, capacity)

    @property
    def target_s(self) -> float:
        """The queueing delay at which the rate stays the same."""
        scale = math.sqrt(min(1 / FLOOR, max(1.0, self._capacity / self._estimate)))
        return max(scale * TARGET_S, self.transmission_s(MIN_FRAME_BYTES))

    @property
    def frame_s(self) -> float:
        """The time that it takes to send a frame. It is minimal if the router's queue is too short for long bursts."""
        share = 0.0 if self._overflow_s > MIN_OVERFLOW_S else min(1.0, self.rate / LONG_FRAME_BITS_PER_S)
        return max(SHORT_FRAME_S, share * LONG_FRAME_S)

    @property
    def report_s(self) -> float:
        """The time between two reports on a stream."""
        return REPORT_FRAMES * self.frame_s

    def frame_bytes(self, lag_s: float = 0.0) -> int:
        """Return the size of a frame, if the slower of the two machines needs `lag_s` to handle a message."""
        return min(MAX_FRAME_BYTES, max(MIN_FRAME_BYTES, int(self.rate * max(self.frame_s, 2 * lag_s) / 8)))

    def transmission_s(self, size_bytes: int) -> float:
        """Return the time for which a message occupies the connection."""
        return 8 * size_bytes / max(self._capacity, self._estimate)

    # ------------------------------------------------------------------ sending

    def schedule(self, size_bytes: int, now_s: float, deadline_s: float = math.inf, lag_s: float = 0.0) -> float:
        """Reserve the next time slot for a frame, and return how long the frame has to wait for it.

        The slot begins no later than `deadline_s`. It may begin up to `lag_s` in the past, so that a sender that wakes
        up late does not lose bandwidth.
        """
        start_s = max(now_s - lag_s, min(self._next_s, deadline_s))
        self._next_s = start_s + 8 * size_bytes / self.rate
        if start_s > now_s:
            self._limited_s += self._next_s - start_s
        return max(0.0, start_s - now_s)

    def max_window_wait_s(self, size_bytes: int, streams: int) -> float:
        """Return how long a frame waits for a full window before it is sent anyway.

        The limit is chosen so that `streams` streams that all wait this long together still send at the floor.
        """
        return min(max_wait_s(size_bytes), 8 * size_bytes * streams / self._floor)

    # ------------------------------------------------------------------ reports

    def report(
        self, partner: str, acked_bytes: int, queue_s: float, rtt_s: float, now_s: float, late_s: float = 0.0
    ) -> None:
        """Adapt the rate to a partner's report.

        Args:
            partner: The partner's id.
            acked_bytes: The payload that has arrived since its last report on the same stream.
            queue_s: The queueing delay of the fastest of those messages.
            rtt_s: The round-trip time of the route with empty queues.
            now_s: The current time.
            late_s: The time by which the last of those messages was slower than the fastest.
        """
        frame_s = self.transmission_s(MIN_FRAME_BYTES)
        target_s = self.target_s
        response_s = max(RESPONSE_S, RESPONSE_ROUND_TRIPS * rtt_s, RESPONSE_FRAMES * frame_s)
        elapsed_s = min(now_s - self._reported_s, response_s)
        self._reported_s = now_s
        self._delivery.add(acked_bytes, now_s, response_s)

        voter = self._voters.setdefault(partner, _Voter())
        voter.add(queue_s, now_s, max(self.report_s, 8 * MIN_REPORT_BYTES / self.rate))
        voter.confirmed = self._estimate * target_s / max(target_s, voter.queue_s)
        # Near the user's limit, messages are delayed by this peer's own token bucket.
        is_below_limit = self._delivery.bits_per_s < NEAR_CAPACITY * self._max_bits_per_s
        is_late = is_below_limit and queue_s + late_s - voter.queue_s > max(rtt_s, WINDOW_TARGETS * target_s)
        voter.late_share = _approach(voter.late_share, is_late, 1 / LATE_REPORTS)
        known = [each for each in dict(self._voters).values() if now_s - each.heard_s < KNOWN_S]
        known.sort(key=lambda each: -each.heard_s)
        votes = [each.queue_s for each in known[:VOTERS] if now_s - each.heard_s < response_s]
        queue_s = median_low(votes)
        is_clear = queue_s < WINDOW_TARGETS * target_s
        # A single voter cannot lower the estimate any further (see `MIN_LONE_SHARE`).
        if len(votes) == 1 < len(known) and self._estimate < MIN_LONE_SHARE * self._capacity:
            queue_s = min(queue_s, target_s)

        error = (target_s - queue_s) / response_s
        limited_s = min(self._limited_s, response_s)
        self._limited_s = 0.0
        lasting_s = min(queue_s, *(each_s for _, each_s in list(voter.reports)[-CALM_REPORTS:]))
        self._calm_s = self._calm_s + limited_s if lasting_s < target_s / 2 else 0.0
        if error > 0:
            growth = min(MAX_GROWTH, GROWTH * (1 - queue_s / target_s) * (1 + (self._calm_s / (2 * response_s)) ** 2))
            self._raise_estimate(growth * limited_s / (2 * response_s), sorted(each.confirmed for each in known))
        elif error < 0:
            decline = math.exp(max(error, -MAX_DECLINE) * elapsed_s / (2 * response_s))
            lowest = self._estimate * math.exp(-MAX_DECLINE * limited_s / (2 * response_s))
            self._estimate = min(decline * self._estimate, max(lowest, self._delivery.bits_per_s))
        if is_clear and median_low(each.late_share for each in known[:VOTERS]) > MAX_LATE_SHARE:
            self._overflow_s = min(MAX_OVERFLOW_S, self._overflow_s + elapsed_s)
            self._estimate = min(self._estimate, OVERFLOW_LEAD * self._delivery.bits_per_s)
        else:
            self._overflow_s = max(0.0, self._overflow_s - OVERFLOW_DECAY * elapsed_s)
        # If the queue has drained during a slowdown, it was this peer's own (see `SLOWDOWN_S`).
        if self._is_slowed_down and is_clear and queue_s < target_s + 8 * MIN_FRAME_BYTES / self._delivery.bits_per_s:
            self._capacity = min(self._capacity, self._delivery.bits_per_s)
        self._floored_s = self._floored_s + elapsed_s if self._estimate <= FLOOR * self._capacity else 0.0
        self._estimate = max(self._floor, self._estimate)
        self.rate = max(self._floor, self._estimate * math.exp(min(0.0, error)))
        self._update_bandwidth(elapsed_s, is_clear and self._delivery.is_warmed_up)

    @property
    def _is_slowed_down(self) -> bool:
        return 0 < self._floored_s - SLOWDOWN_AFTER_S < SLOWDOWN_S

    @property
    def _floor(self) -> float:
        share = 0.0 if self._is_slowed_down else FLOOR
        return min(self._max_bits_per_s, max(MIN_BITS_PER_S, share * self._capacity))

    def _raise_estimate(self, exponent: float, confirmed: list[float]) -> None:
        """Multiply the estimate by exp(`exponent`), within the user's limit and `MAX_LEAD`.

        `confirmed` holds the partners' confirmed rates in ascending order. With three or more partners, the second
        highest is used, so that no single partner can lift this limit.
        """
        ceiling = min(self._max_bits_per_s, MAX_LEAD * confirmed[-2 if len(confirmed) > 2 else -1])
        estimate = min(max(ceiling, self._estimate), self._estimate * math.exp(exponent))
        if self._estimate < NEAR_CAPACITY * self._capacity <= estimate:
            self._calm_s = 0.0
        self._estimate = estimate

    def _update_bandwidth(self, elapsed_s: float, is_clear: bool) -> None:
        """Update the moving average of the available bandwidth.

        The capacity is updated only if `is_clear`, because a long queue means that the rate is too high or that other
        traffic is using the connection.
        """
        share = OVERFLOW_SHARE if self._overflow_s > MIN_OVERFLOW_S else 1.0
        self._available = _approach(self._available, share * self.rate, elapsed_s / SMOOTHING_S)
        if is_clear and self.rate > self._capacity:
            self._capacity = _approach(self._capacity, self.rate, elapsed_s / SMOOTHING_S)
        elif is_clear and self.rate > 2 * self._floor:
            self._capacity = _approach(self._capacity, self.rate, elapsed_s / CAPACITY_S)


def max_wait_s(size_bytes: int) -> float:
    """Return the time after which a frame leaves in any case, so that its stream gets `MIN_BITS_PER_S`."""
    return 8 * max(size_bytes, MIN_FRAME_BYTES) / MIN_BITS_PER_S


def _approach(value: float, goal: float, time_constants: float) -> float:
    return goal + (value - goal) * math.exp(-time_constants)
