"""The rate controller in a model of a router's queue, and the base delay under clocks that drift and jump."""

from itertools import cycle

import pytest

from peer.averaging.pacing import BandwidthBudget
from peer.net.ledbat import BASE_MINUTES, FLOOR, HEADER_RATIO, RateController, Route
from tests.net.queue_model import Household, Partner, Queue


def partners(count: int = 4, latency_s: float = 0.02) -> list[Partner]:
    return [Partner(str(number), latency_s) for number in range(count)]


@pytest.mark.parametrize(
    ("bits_per_s", "count", "latency_s", "max_queue_s"),
    [(5e6, 4, 0.02, 0.05), (20e6, 10, 0.02, 0.05), (5e6, 4, 0.15, 0.07), (0.34e6, 4, 0.05, 0.2)],
)
def test_a_peer_fills_an_idle_uplink_but_not_its_queue(
    bits_per_s: float, count: int, latency_s: float, max_queue_s: float
) -> None:
    household = Household(bits_per_s)
    controller = household.add_peer(*partners(count, latency_s))
    household.run(20)
    (share,), queue_s = household.run(40)
    assert share > 0.9 and queue_s < max_queue_s
    assert controller.bandwidth.capacity == pytest.approx(HEADER_RATIO * bits_per_s, rel=0.1)


@pytest.mark.parametrize("seconds", [10, pytest.param(2 * 60 * BASE_MINUTES, marks=pytest.mark.slow)])
def test_a_peer_makes_way_for_an_upload_of_any_length_and_then_recovers(seconds: float) -> None:
    household = Household(2e6)
    controller = household.add_peer(*partners())
    household.run(20)
    household.is_uploading = True
    household.run(7)
    assert household.run(3)[0][0] < 0.15
    assert 0.8 * FLOOR < household.run(seconds)[0][0] < 0.2
    assert (controller.bandwidth.capacity or 0.0) > 1.5e6
    household.is_uploading = False
    household.run(10)
    assert household.run(10)[0][0] > 0.85


@pytest.mark.parametrize(
    "odd",
    [
        Partner("slow downlink", downlink=Queue(3e5)),
        Partner("denies any queue", lie=lambda queue_s: 0.0),
        Partner("invents a queue", lie=lambda queue_s: 9.0),
    ],
    ids=lambda odd: odd.name,
)
def test_one_partner_neither_throttles_a_peer_nor_speeds_it_up(odd: Partner) -> None:
    household = Household(5e6)
    household.add_peer(*partners(3), odd)
    household.run(20)
    (share,), queue_s = household.run(40)
    assert share > 0.85 and queue_s < 0.07
    household.is_uploading = True
    household.run(7)
    assert household.run(3)[0][0] < 0.15


@pytest.mark.parametrize("bits_per_s", [20e6, 100e6])
def test_the_number_of_messages_does_not_grow_with_the_bandwidth(bits_per_s: float) -> None:
    """Frames of 12 ms or 64 KiB that are reported one by one would be 170 or 380 messages per second."""
    household = Household(bits_per_s)
    household.add_peer(*partners(), leg_s=4.0)
    household.run(20)
    household.messages = 0
    assert household.run(20)[0][0] > 0.9
    assert household.messages < 80 * 20


def test_a_partner_that_reports_alone_cannot_raise_the_rate_far() -> None:
    household = Household(5e6)
    controller = household.add_peer(*partners(2))
    household.run(20)
    for tick in range(1000):
        now_s = household.now_s + tick / 10
        for _ in range(2):
            controller.schedule(65536, now_s)
        controller.report("denies any queue", 131072, 0.0, 0.001, now_s)
    assert 5e6 < controller.rate < 2 * 5e6


def test_delay_that_comes_and_goes_is_not_a_queue() -> None:
    household = Household(5e6)
    noisy = [Partner(name, noise_s=lambda: household.random.expovariate(1 / 0.03)) for name in "abcd"]
    household.add_peer(*noisy)
    household.run(30)
    assert household.run(30)[0][0] > 0.8


def test_behind_a_queue_that_overflows_without_delay_a_peer_keeps_to_half_of_the_uplink() -> None:
    """TCP holds back what does not fit. Only the frames that wait for a retransmission are late."""
    controller = RateController()
    for tick in range(12_000):
        now_s = tick / 100
        size_bytes = int(min(controller.rate, 5e6) / 100 / 8)
        for _ in range(2):
            controller.schedule(size_bytes // 2, now_s)
        is_late = controller.rate > 5e6 and tick % 5 < 2
        controller.report(str(tick % 3), size_bytes, 0.06 if is_late else 0.0, 0.04, now_s)
    uplink = HEADER_RATIO * 5e6
    assert controller.bandwidth.capacity == pytest.approx(uplink, rel=0.15)
    assert BandwidthBudget().allowance(*controller.bandwidth) == pytest.approx(uplink / 2, rel=0.05)


@pytest.mark.parametrize("late_of_ten", [(1, 1, 1), (0, 0, 4)], ids=["busy CPU", "one lossy partner"])
def test_late_frames_are_no_overflow_if_they_are_few_or_those_of_one_partner(late_of_ten: tuple[int, ...]) -> None:
    household = Household(5e6)
    noises = [cycle([0.06] * each + [0.0] * (10 - each)) for each in late_of_ten]
    controller = household.add_peer(*(Partner(str(at), noise_s=each.__next__) for at, each in enumerate(noises)))
    household.run(40)
    assert controller.bandwidth.available > 0.85 * HEADER_RATIO * 5e6


def test_a_stall_of_the_only_partner_is_no_overflow() -> None:
    controller = RateController()
    for tick in range(2000):
        controller.report("partner", 4096, 0.0, 0.04, tick / 80)
        for number in range(80 if tick == 1000 else 0):  # Other streams report in between.
            controller.report("partner", 4096, 0.5 if number % 8 else 0.0, 0.04, tick / 80)
    assert controller.bandwidth.available == pytest.approx(HEADER_RATIO * controller.rate, rel=0.05)


def test_a_latecomer_behind_the_same_router_neither_starves_nor_takes_over() -> None:
    household = Household(5e6)
    household.add_peer(*partners())
    household.run(20)
    household.add_peer(*partners())
    household.run(20)
    shares, queue_s = household.run(60)
    assert sum(shares) > 0.9 and min(shares) > 0.25 and queue_s < 0.07


@pytest.mark.slow
@pytest.mark.parametrize("bits_per_s", [0.5e6, 1.6e6])
def test_the_floor_follows_a_connection_that_has_become_much_slower(bits_per_s: float) -> None:
    household = Household(20e6)
    household.add_peer(*partners())
    household.run(20)
    household.uplink.bits_per_s = bits_per_s
    household.run(60)
    (share,), queue_s = household.run(30)
    assert share > 0.9 and queue_s < 0.15


def test_a_brief_delay_hardly_slows_a_peer_that_has_had_little_to_send() -> None:
    household = Household(20e6)
    controller = household.add_peer(*partners())
    household.run(20)
    for tick in range(200):
        controller.report(str(tick % 2), 4096, 0.05 if 180 <= tick < 190 else 0.0, 0.04, 20 + tick / 20)
    assert controller.rate > 0.8 * 20e6


def test_the_capacity_is_unknown_until_frames_have_arrived() -> None:
    controller = RateController()
    for tick in range(100):
        controller.report("donor", 100, 0.0, 0.04, tick / 10)
    unknown = controller.bandwidth
    controller.report("donor", 100_000, 0.0, 0.04, 10.0)
    assert unknown.capacity is None and controller.bandwidth.capacity is not None


def test_the_rate_stays_within_the_limit_of_the_user() -> None:
    household = Household(5e6)
    household.add_peer(*partners(), max_bits_per_s=2e6)
    household.run(10)
    assert household.run(20)[0][0] == pytest.approx(0.4, abs=0.01)


@pytest.mark.parametrize("drift", [-1e-4, 1e-4])
@pytest.mark.parametrize("jump_s", [-5000.0, 5000.0])
def test_a_week_of_drift_and_a_jump_of_the_clock_are_not_a_queue(drift: float, jump_s: float) -> None:
    route = Route()
    for now_s in range(0, 7 * 86_400, 300):
        offset_s = drift * now_s + jump_s * (now_s > 86_400)
        assert route.measure_queue(offset_s + 0.02, 0.04, now_s) == pytest.approx(0.0, abs=1e-6)
        assert route.measure_queue(offset_s + 0.22, 0.24, now_s) == pytest.approx(0.2, abs=1e-6)


def test_a_queue_on_the_way_back_does_not_count() -> None:
    route = Route()
    route.measure_queue(0.02, 0.04, 0.0)
    assert route.measure_queue(0.02, 2.04, 1.0) == 0.0


def test_a_longer_route_becomes_the_new_base() -> None:
    route = Route()
    route.measure_queue(0.02, 0.04, 0.0)
    queues_s = [route.measure_queue(0.12, 0.24, 60.0 * minute) for minute in range(1, BASE_MINUTES + 1)]
    assert queues_s[0] == pytest.approx(0.1) and queues_s[-1] == 0.0
