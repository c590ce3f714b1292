"""The divergence estimate, tested against the exact value, and the divergence alarm."""

from __future__ import annotations

import math

import pytest

from peer.averaging.divergence import ALARM_OFF, ALARM_ON, MIN_EXCHANGES, WINDOW, DivergenceMonitor, estimate_divergence
from peer.lm.evaluation import WeightSpread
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


def monitor_after(*measured: float | None) -> DivergenceMonitor:
    monitor = DivergenceMonitor()
    for each in measured:
        monitor.add(each)
    return monitor


def test_before_the_first_measurement_there_is_no_median_and_no_alarm() -> None:
    monitor = monitor_after(None, None)
    assert monitor.median is None
    assert monitor.warning is None


def test_median_covers_the_most_recent_exchanges() -> None:
    assert monitor_after(9.0, *[0.01] * (WINDOW - 1), 0.03).median == 0.01
    assert monitor_after(0.01, 0.02, 5.0).median == 0.02


def test_the_alarm_starts_once_and_ends_once() -> None:
    monitor = DivergenceMonitor()
    changed = [monitor.add(2 * ALARM_ON) for _ in range(WINDOW)]
    assert changed == [number == MIN_EXCHANGES for number in range(1, WINDOW + 1)]
    assert monitor.warning is not None
    assert f"diverged by {2 * ALARM_ON:.0%}" in monitor.warning and "peer status" in monitor.warning
    changed = [monitor.add(0.01) for _ in range(WINDOW)]
    assert changed.count(True) == 1
    assert monitor.warning is None


def test_the_alarm_has_hysteresis() -> None:
    between = (ALARM_ON + ALARM_OFF) / 2
    assert monitor_after(*[between] * WINDOW).warning is None
    monitor = monitor_after(*[2 * ALARM_ON] * WINDOW, *[between] * WINDOW)
    assert monitor.warning is not None
    monitor.add(None)
    assert monitor.warning is not None


def test_one_partner_alone_raises_no_alarm() -> None:
    assert monitor_after(1e9, *[0.01] * (WINDOW - 1)).warning is None
    assert monitor_after(*[0.01] * WINDOW, 1e9, 1e9, 1e9).warning is None
