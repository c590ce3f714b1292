"""The divergence estimate, tested against the exact value, and the divergence alarm."""

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from peer.averaging.divergence import (
    ALARM_OFF,
    ALARM_ON,
    MAX_AGE,
    MIN_SLICES,
    DivergenceMonitor,
    PartnerMedian,
    estimate_divergence,
)
from peer.lm.training.evaluation import WeightSpread
from tests.support.tensors import Pair, normal


@pytest.mark.parametrize("apart", [1e-3, 1e-1])
@pytest.mark.parametrize("slices", [[0], [1, 5, 9, 13]])
def test_the_estimate_from_a_few_slices_matches_the_whole_models(apart: float, slices: list[int]) -> None:
    a, b = ({"w": normal(512, 256) + apart * normal(512, 256, seed=seed)} for seed in (1, 2))
    spread = WeightSpread()
    spread.add(a)
    spread.add(b)
    assert spread.divergence is not None
    delta, _ = Pair(a, b, slices=slices).run().deltas
    estimate = estimate_divergence(delta.distance, len(slices) / 16, float(a["w"].norm()))
    assert estimate == pytest.approx(math.sqrt(2) * spread.divergence, rel=0.1)


def test_all_zero_models_have_no_divergence() -> None:
    assert estimate_divergence(0.0, 1.0, 0.0) == 0


def changes(monitor: DivergenceMonitor, divergence: float, partners: str = "abcdefgh") -> list[bool]:
    """Record one exchange with each partner, and return whether each has changed the alarm."""
    return [monitor.add(partner, divergence, MIN_SLICES // 4) for partner in partners]


def test_before_the_first_measurement_there_is_no_median_and_no_alarm() -> None:
    monitor = DivergenceMonitor()
    assert (monitor.median, monitor.warning) == (None, None)


@pytest.mark.parametrize("partners", ["aaaaaaaa", "abcdefgh"])
def test_the_alarm_starts_once_and_ends_once(partners: str) -> None:
    monitor = DivergenceMonitor()
    assert changes(monitor, 2 * ALARM_ON, partners) == [number == 4 for number in range(1, 9)]
    assert monitor.warning is not None
    assert f"diverged by {2 * ALARM_ON:.0%}" in monitor.warning and "peer status" in monitor.warning
    assert monitor.warning.index("--lr") < monitor.warning.index("upload")
    assert changes(monitor, 0.01, partners).count(True) == 1
    assert monitor.warning is None


def test_the_alarm_has_hysteresis() -> None:
    between = (ALARM_ON + ALARM_OFF) / 2
    monitor = DivergenceMonitor()
    assert not any(changes(monitor, between))
    assert any(changes(monitor, 2 * ALARM_ON))
    assert not any(changes(monitor, between))


def test_a_minority_that_seems_far_away_changes_nothing_however_often_it_exchanges() -> None:
    monitor = DivergenceMonitor()
    for _ in range(10):
        assert not any(changes(monitor, 0.01, "abc") + changes(monitor, 1e9, "yz" * 20))
        assert monitor.median == 0.01


def test_a_peer_that_returns_and_catches_up_raises_no_alarm() -> None:
    monitor = DivergenceMonitor()
    for number in range(40):  # Each exchange covers half of the model, and a sweep removes a third of the distance.
        assert not monitor.add("abcdefghij"[number % 10], 0.1 + 0.9 * (2 / 3) ** (number // 2), 8)


HONEST = {"ben": 1.0, "cat": 1.1, "dan": 1.2, "fay": 1.3}


@given(st.lists(st.tuples(st.sampled_from(["eve", "mallory", "trudy"]), st.floats(0, 1e30)), max_size=50))
def test_a_minority_cannot_move_the_median_beyond_the_others(votes: list[tuple[str, float]]) -> None:
    median = PartnerMedian()
    for vote in [*HONEST.items(), *votes]:
        median.add(*vote)
    assert median.value is not None and min(HONEST.values()) <= median.value <= max(HONEST.values())


def test_partners_that_have_left_stop_counting() -> None:
    median = PartnerMedian()
    for vote in [*HONEST.items(), *[("gus", 5.0)] * MAX_AGE]:
        median.add(*vote)
    assert median.value == 5
