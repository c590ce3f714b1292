"""Bandwidth estimation, tested on simulated connections of known rate."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import pytest
from hypothesis import given
from hypothesis import strategies as st

from peer.averaging.bandwidth import (
    MAX_EXCHANGES,
    MAX_PARTNERS,
    MIN_BYTES,
    MIN_PERIOD_S,
    OPTIMISM,
    START_BITS_PER_S,
    LinkEstimates,
    ThroughputEstimator,
)

MBIT_PER_S = 1e6


@dataclass
class Link:
    """A connection that sends frames sequentially at `bits_per_s`; acknowledgements only incur latency.

    `ack_interval_s` is the minimum time between acknowledgements; `rtt_s` is the round-trip time without queueing.
    """

    bits_per_s: float
    rtt_s: float
    frame_bytes: int
    ack_interval_s: float = 0.05

    def acks(self, frames: int, begin_s: float = 0.0) -> Iterator[tuple[float, int]]:
        """Yield the time and byte count of each acknowledgement for a burst of frames."""
        frame_s, ack_s, arrived = 8 * self.frame_bytes / self.bits_per_s, 0.0, 0
        while arrived < frames:
            ack_s = max((arrived + 1) * frame_s, ack_s + self.ack_interval_s)
            arrived = min(frames, int(ack_s / frame_s + 1e-9))
            yield begin_s + ack_s + self.rtt_s, arrived * self.frame_bytes

    def frames_in(self, seconds: float) -> int:
        return max(1, round(seconds * self.bits_per_s / 8 / self.frame_bytes))


links = st.builds(
    Link,
    bits_per_s=st.floats(5, 9).map(lambda exponent: 10**exponent),
    rtt_s=st.floats(0.0005, 0.6),
    frame_bytes=st.integers(2**10, 2**20),
    ack_interval_s=st.floats(0.05, 2),
)


def transfer(link: Link, frames: int) -> ThroughputEstimator:
    throughput, size = ThroughputEstimator(), frames * link.frame_bytes
    throughput.record_send(0.0, 0, 0)
    for now_s, arrived in link.acks(frames):
        throughput.record_ack(now_s, arrived, size)
    return throughput


@given(links)
def test_long_transfer_measures_the_bandwidth(link: Link) -> None:
    frame_s = 8 * link.frame_bytes / link.bits_per_s
    throughput = transfer(link, link.frames_in(10 * (link.rtt_s + link.ack_interval_s + frame_s)) + 1)
    rate = throughput.measure if throughput.measure is not None else throughput.bound
    assert rate == pytest.approx(link.bits_per_s, rel=0.1)


@given(links, st.integers(1, 40))
def test_a_short_transfer_gives_a_bound_and_a_longer_one_a_measurement(link: Link, frames: int) -> None:
    throughput, end_s = transfer(link, frames), list(link.acks(frames))[-1][0]
    assert (throughput.measure is None) == (end_s < MIN_PERIOD_S or frames * link.frame_bytes < MIN_BYTES)
    assert throughput.bits_per_s is not None


@given(
    links,
    st.lists(
        st.tuples(
            st.integers(1, 60),  # frames
            st.floats(0, 3),  # seconds from the last acknowledgement to the next transfer
            st.lists(st.floats(0, 2), min_size=1),  # delays of the acknowledgements
        ),
        min_size=1,
        max_size=5,
    ),
    st.lists(st.floats(0, 100), max_size=40),  # times of the partner's other messages
)
def test_a_rate_is_never_overestimated(
    link: Link, transfers: list[tuple[int, float, list[float]]], others_s: list[float]
) -> None:
    throughput, now_s, before = ThroughputEstimator(), 0.0, 0
    others = sorted(others_s)
    for frames, pause_s, delays_s in transfers:
        throughput.record_send(now_s, before, before)
        size, arrived, ack_s = before + frames * link.frame_bytes, before, now_s
        for number, (time_s, acked) in enumerate(link.acks(frames, now_s)):
            ack_s = max(ack_s, time_s + delays_s[number % len(delays_s)])
            while others and others[0] < ack_s:
                throughput.record_ack(max(now_s, others.pop(0)), arrived, size)
            arrived = before + acked
            throughput.record_ack(ack_s, arrived, size)
        now_s, before = ack_s + pause_s, size
    for rate in (throughput.measure, throughput.bound):
        assert rate is None or 0 < rate <= link.bits_per_s * 1.001


def test_other_partner_messages_do_not_affect_the_estimate() -> None:
    throughput = ThroughputEstimator()
    throughput.record_send(0.0, 0, 0)
    for tick in range(1, 100):
        throughput.record_ack(0.1 * tick, 0, 100_000)
    assert throughput.bits_per_s is None
    throughput.record_ack(10.0, 100_000, 100_000)
    assert throughput.measure == 80_000


def test_a_pause_with_nothing_in_flight_does_not_count() -> None:
    throughput = ThroughputEstimator()
    for began_s, there in ((0.0, 100_000), (3600.0, 200_000)):
        throughput.record_send(began_s, there - 100_000, there - 100_000)
        throughput.record_ack(began_s + 1, there, there)
    assert throughput.measure == 800_000


def test_immediate_acknowledgement_does_not_divide_by_zero() -> None:
    throughput = ThroughputEstimator()
    throughput.record_send(5.0, 0, 0)
    throughput.record_ack(5.0, 100, 100)
    assert throughput.bits_per_s is None


@given(links, st.floats(0.1, 0.9), st.integers(8, 40))
def test_unsaturated_connection_gives_only_a_lower_bound(link: Link, share: float, frames: int) -> None:
    """Frames are sent one at a time, at a fraction of the bandwidth."""
    frame_s = 8 * link.frame_bytes / link.bits_per_s
    throughput = ThroughputEstimator(link.rtt_s + frame_s)
    sent_s = [number * frame_s / share for number in range(frames)]
    times = sorted([(t, True) for t in sent_s] + [(t + frame_s + link.rtt_s, False) for t in sent_s])
    sent = arrived = 0
    for now_s, is_send in times:
        if is_send:
            throughput.record_send(now_s, arrived, sent)
            sent += link.frame_bytes
            throughput.record_idle(sent - arrived)
        else:
            arrived += link.frame_bytes
            throughput.record_ack(now_s, arrived, sent)
    assert throughput.measure is None
    assert throughput.bound is not None
    assert throughput.bound <= link.bits_per_s * 1.001


def test_measurement_restarts_after_an_idle_period() -> None:
    throughput = ThroughputEstimator(0.3)
    throughput.record_send(0.0, 0, 0)
    throughput.record_ack(0.5, 500, 1_000)
    throughput.record_idle(500)  # less than two round trips' worth of bytes
    throughput.record_send(1.0, 500, 1_000)  # 1000 bytes are sent, of which 500 are in flight
    throughput.record_idle(50_500)
    throughput.record_ack(2.0, 11_000, 51_000)
    assert throughput.measure is None  # not long enough
    throughput.record_ack(4.0, 31_000, 51_000)
    assert throughput.measure == 8 * 10_000  # since the restart
    assert throughput.bound == 8 * 31_000 / 4


def throughput_of(measure: float | None = None, bound: float | None = None) -> ThroughputEstimator:
    throughput = ThroughputEstimator()
    throughput.measure, throughput.bound = measure, bound
    return throughput


def test_default_rate_is_used_before_any_measurement() -> None:
    link = LinkEstimates()
    link.add("ben", ThroughputEstimator(), 0.02)
    assert link.bits_per_s == link.bits_per_s_to("ben") == START_BITS_PER_S


def test_saturated_connection_reports_its_measured_rate() -> None:
    link = LinkEstimates()
    link.add("ben", throughput_of(measure=20 * MBIT_PER_S), 0.02)
    link.add("ben", throughput_of(bound=15 * MBIT_PER_S), 0.02)
    assert link.bits_per_s == link.bits_per_s_to("ben") == 20 * MBIT_PER_S
    for _ in range(MAX_EXCHANGES):
        link.add("ben", throughput_of(bound=15 * MBIT_PER_S), 0.02)
    assert link.bits_per_s == OPTIMISM * 15 * MBIT_PER_S


def test_the_first_measurement_replaces_the_assumed_rate() -> None:
    link = LinkEstimates(10 * MBIT_PER_S)
    link.add("ben", throughput_of(measure=2 * MBIT_PER_S), 0.02)
    assert link.bits_per_s == 2 * MBIT_PER_S


def test_one_slow_partner_does_not_lower_the_upload_rate_but_many_do() -> None:
    link = LinkEstimates()
    link.add("fast", throughput_of(measure=100 * MBIT_PER_S), 0.02)
    for number in range(MAX_EXCHANGES):
        assert link.bits_per_s == 100 * MBIT_PER_S
        link.add(f"slow{number}", throughput_of(measure=3 * MBIT_PER_S), 0.02)
    assert link.bits_per_s == 3 * MBIT_PER_S
    assert link.bits_per_s_to("fast") == 100 * MBIT_PER_S
    assert link.bits_per_s_to("slow0") == 3 * MBIT_PER_S


@given(st.lists(st.floats(1, 1e9), min_size=1, max_size=60))
def test_bounds_never_lower_an_estimate(rates: list[float]) -> None:
    link, most = LinkEstimates(MBIT_PER_S), MBIT_PER_S
    for rate in rates:
        link.add("ben", throughput_of(bound=rate), 0.02)
        most = max(most, OPTIMISM * rate)
        assert link.bits_per_s == link.bits_per_s_to("ben") == most


@given(st.lists(st.tuples(st.none() | st.floats(1, 1e9), st.none() | st.floats(1, 1e9)), max_size=60))
def test_an_estimate_is_at_least_the_rate_of_the_last_exchanges(shown: list[tuple[float | None, float | None]]) -> None:
    link, seen = LinkEstimates(MBIT_PER_S), []
    for measure, bound in shown:
        throughput = throughput_of(measure, bound)
        link.add("ben", throughput, 0.02)
        seen += [rate for rate in [throughput.bits_per_s] if rate is not None]
        assert link.bits_per_s >= max(seen[-MAX_EXCHANGES:], default=MBIT_PER_S)


def test_the_published_rate_is_at_most_the_users_limit() -> None:
    link = LinkEstimates(max_bits_per_s=MBIT_PER_S)
    assert link.seen_bits_per_s is None
    link.add("ben", throughput_of(bound=MBIT_PER_S / 2), 0.02)
    assert link.seen_bits_per_s == MBIT_PER_S / 2
    link.add("ben", throughput_of(bound=50 * MBIT_PER_S), 0.02)
    assert link.seen_bits_per_s == MBIT_PER_S


def test_round_trip_time_is_the_median_over_partners() -> None:
    link = LinkEstimates()
    assert link.rtt_s == 0.0
    for name, rtt_s in (("near", 0.01), ("far", 0.3), ("between", 0.05), ("far", 0.2)):
        link.add(name, throughput_of(bound=MBIT_PER_S), rtt_s)
    assert link.rtt_s == 0.05


def test_the_number_of_remembered_partners_is_bounded() -> None:
    link = LinkEstimates()
    for number in range(10 * MAX_PARTNERS):
        link.add(f"peer{number}", throughput_of(measure=MBIT_PER_S), 0.02)
    assert len(link._partners) == MAX_PARTNERS
    assert len(link._rates) == MAX_EXCHANGES
    assert link.bits_per_s_to("peer0") == link.bits_per_s
