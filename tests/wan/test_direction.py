"""`Direction`, tested against hand-computed times and with property-based tests."""

import math
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.wan.direction import Direction
from tests.wan.lines import Line

SIZE = 1500

ARRIVALS = st.lists(st.tuples(st.floats(0, 0.01), st.integers(20, SIZE)), max_size=60)
"""Packets as (preceding pause in seconds, size)."""


@given(ARRIVALS, st.floats(0, 50), st.floats(0.1, 100))
def test_no_packet_passes_faster_than_the_bandwidth_or_waits_longer_than_the_queue(
    arrivals: list[tuple[float, int]], queue_ms: float, mbit: float
) -> None:
    direction, now_s, passed = Direction(Line(queue_ms=queue_ms), mbit, ""), 0.0, []
    for pause_s, size in arrivals:
        now_s += pause_s
        leaves_s = direction.cross(now_s, size)
        if leaves_s is not None:
            assert leaves_s - now_s <= queue_ms / 1000 + size * 8e-6 / mbit + 1e-9
            passed.append((leaves_s, size))
    for (before_s, _), (after_s, size) in pairwise(passed):
        assert after_s - before_s >= size * 8e-6 / mbit - 1e-9
    assert len(passed) + direction.queue_drops == len(arrivals)


@pytest.mark.parametrize("loss", [0.01, 0.3])
def test_loss_rate_is_within_five_standard_deviations(loss: float) -> None:
    packets = 20_000
    direction = Direction(Line(loss=loss), math.inf, "seed")
    lost = sum(direction.cross(float(n), SIZE) is None for n in range(packets))
    assert abs(lost - packets * loss) <= 5 * math.sqrt(packets * loss * (1 - loss))
    assert direction.losses == lost


def test_jitter_delays_packets_within_its_range_and_keeps_their_order() -> None:
    direction = Direction(Line(latency_ms=10, jitter_ms=20), math.inf, "seed")
    delays_s = [(direction.cross(float(n), SIZE) or 0.0) - n for n in range(1000)]
    assert (min(delays_s), max(delays_s)) == pytest.approx((0.01, 0.03), abs=0.001)
    burst = [direction.cross(1000 + n / 1000, SIZE) or 0.0 for n in range(100)]
    assert burst == sorted(burst)
