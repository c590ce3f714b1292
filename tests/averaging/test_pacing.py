"""The token bucket, the allowance and the bandwidth estimate, tested against rates that are known exactly."""

import math

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from peer.averaging.pacing import (
    BURST_S,
    CHEAP_BITS_PER_S,
    MEASUREMENTS,
    ArrivalTimer,
    BandwidthBudget,
    BandwidthEstimator,
    Pacer,
    SweepTimer,
)
from peer.net.ledbat import Bandwidth

rates = st.floats(4, 10).map(lambda exponent: 10**exponent)


def pacer_with(allowance: float, slice_bytes: float) -> Pacer:
    pacer = Pacer(BandwidthBudget(share=0.5), slice_bytes, 0.0)
    pacer.bandwidth = Bandwidth(2 * allowance, 2 * allowance)
    return pacer


@settings(max_examples=30, deadline=None)
@given(
    allowance=st.floats(1e5, 1e9),
    slice_s=st.floats(0.01, 60),
    interval_s=st.floats(0.2, 60),
    offered_every=st.sampled_from([1, 7, 10**9]),
)
def test_the_long_run_rate_equals_the_allowance(
    allowance: float, slice_s: float, interval_s: float, offered_every: int
) -> None:
    """The peer makes every offer that is due, and regularly accepts as much as it can."""
    slice_bytes = allowance * slice_s / 8
    pacer = pacer_with(allowance, slice_bytes)
    tick_s = max(slice_s, interval_s, BURST_S) / 50
    sent_bytes = 0.0
    for tick in range(1, 5001):
        pacer.advance(tick * tick_s, interval_s)
        if count := pacer.slices_to_offer():
            pacer.record_offer(count)
        elif tick % offered_every == 0:
            count = pacer.slices_to_accept(is_early=False)
        pacer.spend(count * slice_bytes)
        sent_bytes += count * slice_bytes
    assert 8 * sent_bytes / (5000 * tick_s) == pytest.approx(allowance, rel=0.03)


def test_an_idle_period_allows_only_a_bounded_burst() -> None:
    pacer = pacer_with(8e6, 1e5)
    pacer.advance(86_400.0, 1.0)
    assert pacer.slices_to_offer() * 1e5 == pytest.approx(BURST_S * 1e6, abs=1e5)


def test_a_declined_offer_is_repeated_sooner_than_an_accepted_one_but_not_immediately() -> None:
    waits = []
    for is_accepted in (False, True):
        pacer = pacer_with(8e6, 1e4)
        pacer.advance(0.0, 100.0)
        pacer.record_offer(int(is_accepted))
        now_s = 0
        while not pacer.slices_to_offer():
            now_s += 1
            pacer.advance(now_s, 100.0)
        waits.append(now_s)
    assert 10 <= waits[0] < waits[1] == 100


@pytest.mark.parametrize("is_early", [False, True])
@pytest.mark.parametrize("interval_s", [0.2, 5.0, 100.0])
def test_an_offer_that_is_repeated_after_the_refill_time_is_accepted(is_early: bool, interval_s: float) -> None:
    pacer = pacer_with(8e6, 1e6)
    pacer.advance(0.0, interval_s)
    pacer.spend(1e9)
    assert not pacer.slices_to_accept(is_early)
    pacer.advance(pacer.refill_s(is_early), interval_s)
    assert pacer.slices_to_accept(is_early)


def test_a_light_partner_gets_only_spare_tokens() -> None:
    pacer = pacer_with(8e6, 1e6)
    pacer.advance(0.0, 2.0)
    assert pacer.slices_to_accept(is_early=False) > 0 == pacer.slices_to_accept(is_early=True)


@pytest.mark.parametrize(
    ("budget", "bandwidth", "allowance"),
    [
        (BandwidthBudget(), 20e6, 16e6),
        (BandwidthBudget(0.5), 20e6, 10e6),
        (BandwidthBudget(0.5, max_upload=100e6), 20e6, 10e6),
        (BandwidthBudget(0.5, max_upload=2e6), 20e6, 2e6),
        (BandwidthBudget(max_upload=2e6), 2e6, 2e6),  # the limit determines the measurement
        (BandwidthBudget(0.3, max_upload=9e6), 10e6, 3e6),
        (BandwidthBudget(0.5, max_download=2e6), 20e6, 2e6),
        (BandwidthBudget(0.5, max_download=20e6), 20e6, 10e6),  # a download limit does not slow down uploads
    ],
)
def test_the_allowance_is_a_share_of_the_bandwidth_within_the_limits(
    budget: BandwidthBudget, bandwidth: float, allowance: float
) -> None:
    assert budget.allowance(bandwidth) == allowance


def test_a_household_lowers_the_allowance_but_not_the_limit_of_share() -> None:
    assert BandwidthBudget(0.5).allowance(15e6, capacity=20e6) == 10e6
    assert BandwidthBudget(0.5).allowance(2e6, capacity=20e6) == 1.6e6
    assert BandwidthBudget(max_upload=10e6).allowance(2e6, capacity=10e6) == 1.6e6


@pytest.mark.parametrize(
    ("allowance", "useful_sweep_s", "offered_bits_per_s"),
    [(500e6, 32.0, 5e6), (500e6, 3200.0, CHEAP_BITS_PER_S / 2), (4e6, 32.0, 4e6)],
)
def test_a_peer_offers_only_half_of_the_traffic_that_is_useful(
    allowance: float, useful_sweep_s: float, offered_bits_per_s: float
) -> None:
    """A sweep has 320 Mbit, as for gpt-125m. The other half is left to the partners' offers."""
    pacer = Pacer(BandwidthBudget(0.5), 2.5e6, 0.0, slices=16)
    pacer.bandwidth = Bandwidth(2 * allowance)
    pacer.useful_sweep_s = useful_sweep_s
    slices = 0
    for tick in range(10_000):
        pacer.advance(tick / 10, 3.75)
        if count := min(pacer.slices_to_offer(), pacer.max_offer(16)):
            pacer.record_offer(count)
            pacer.spend(count * 2.5e6)
            slices += count
    assert slices * 20e6 / 1000 == pytest.approx(offered_bits_per_s, rel=0.05)
    assert allowance < 5e6 or pacer.slices_to_accept(is_early=True) >= 16  # Thin partners are still served.


@given(st.floats(0.01, 0.99), rates, rates)
def test_a_second_limit_never_raises_the_allowance(share: float, max_upload: float, bandwidth: float) -> None:
    both = BandwidthBudget(share, max_upload).allowance(bandwidth)
    assert both <= BandwidthBudget(share).allowance(bandwidth)
    assert both <= BandwidthBudget(max_upload=max_upload).allowance(bandwidth)


@given(rates, rates, rates, st.floats(1, 4))
def test_more_bandwidth_never_lowers_the_allowance(up: float, down: float, bandwidth: float, times: float) -> None:
    budget = BandwidthBudget(0.5, up, down)
    assert budget.allowance(bandwidth) <= budget.allowance(times * bandwidth) <= min(up, down)


@pytest.mark.parametrize(
    "gaps_s",
    [
        pytest.param([0.025] * 60, id="steady"),
        pytest.param([gap for window in (1, 2, 4, 8, 16) for gap in (1.5, *[0.025] * window)], id="slow start"),
        pytest.param([*[0.025] * 10, 2.0, *[0.0] * 80, *[0.025] * 10], id="retransmission"),
    ],
)
def test_pauses_and_bursts_do_not_change_the_measured_rate(gaps_s: list[float]) -> None:
    now_s = 0.0
    timer = ArrivalTimer(now_s)
    for gap_s in gaps_s:
        now_s += gap_s
        timer.add(15_625, now_s)
    assert 8 * timer.size_bytes / timer.seconds == pytest.approx(5e6)


def test_a_few_slow_or_dishonest_partners_do_not_change_the_estimate() -> None:
    estimator = BandwidthEstimator()
    for seconds in [8.0] * 8 + [80.0] * 6 + [0.0] * 2:
        estimator.add("ben", 5_000_000, seconds)
    assert estimator.bits_per_s == pytest.approx(5e6, rel=0.01)


def test_the_estimate_follows_a_lasting_change() -> None:
    estimator = BandwidthEstimator()
    for seconds in [1.0] * 100 + [8.0] * 100:
        estimator.add("ben", 5_000_000, seconds)
    assert estimator.bits_per_s == pytest.approx(5e6, rel=0.01)


def test_the_sweep_time_is_measured_and_becomes_infinite_without_exchanges() -> None:
    timer = SweepTimer(16, 0.0)
    assert timer.estimate(0.0, allowed_s=3.0, min_idle_s=1.0) == 3.0
    assert timer.estimate(13.0, allowed_s=3.0, min_idle_s=1.0) == math.inf
    for now_s in range(1, 101):
        timer.record(2, now_s)
    assert timer.estimate(100.5, allowed_s=3.0, min_idle_s=1.0) == pytest.approx(8.0, rel=0.05)
    assert timer.estimate(140.0, allowed_s=3.0, min_idle_s=60.0) < timer.estimate(140.0, 3.0, 1.0) == math.inf


@pytest.mark.parametrize(("slices", "burst"), [(1, [1]), (1, [1, 1]), (16, [1]), (16, [7]), (16, [8, 8])])
def test_a_steady_rate_gives_the_same_sweep_time_at_any_moment(slices: int, burst: list[int]) -> None:
    timer = SweepTimer(slices, 0.0)
    for now_s in range(10, 1000, 10):
        for count in burst:
            timer.record(count, now_s)
        for wait_s in (0, 5, 9):
            sweep_s = timer.estimate(now_s + wait_s, allowed_s=1.0, min_idle_s=1.0)
            assert sweep_s == pytest.approx(10 * slices / sum(burst))


@pytest.mark.parametrize("claimed_s", [1e-9, 1e9])
def test_a_quarter_of_the_peers_cannot_change_the_bandwidth_estimate(claimed_s: float) -> None:
    estimator = BandwidthEstimator()
    for number in range(5):
        estimator.add(f"honest {number}", 5_000_000, 8.0)
    honest = estimator.bits_per_s
    for partner in ("eve", "mallory") * 5:
        estimator.add(partner, 5_000_000, claimed_s)
    assert estimator.bits_per_s == honest


def test_a_low_estimate_does_not_outlast_the_exchanges_that_were_too_short_to_be_timed() -> None:
    estimator = BandwidthEstimator()
    estimator.add("server", 5_000, 8.0)
    estimates = []
    for _ in range(MEASUREMENTS):
        estimator.add("server", 0, 0.0)
        estimates.append(estimator.bits_per_s)
    assert estimates == [pytest.approx(5e3, rel=0.01)] * (MEASUREMENTS - 1) + [None]
