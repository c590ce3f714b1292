"""The divergence estimate, tested against the exact value, and the divergence alarm."""

from __future__ import annotations

import hashlib
import math
from itertools import combinations

import numpy as np
import pytest
import torch

from peer.core.divergence import (
    ALARM_OFF,
    ALARM_ON,
    MAX_SAMPLES,
    MIN_EXCHANGES,
    WINDOW,
    DivergenceMonitor,
    Floats,
    WeightSample,
)
from peer.core.state import Tensors
from peer.errors import ProtocolError
from peer.lm.evaluation import WeightSpread

SHAPES: dict[str, tuple[int, ...]] = {"w": (1000, 1024), "gain": (4096,), "scalar": (), "none": (0, 3)}
SEEDS = [number.to_bytes(2) for number in range(600)]


def noise(seed: int, scale: float) -> Tensors:
    g = torch.Generator().manual_seed(seed)
    return {name: scale * torch.randn(shape, generator=g) for name, shape in SHAPES.items()}


def model(seed: int) -> Tensors:
    """Return small weights, and a few gains near 1 that account for much of the norm."""
    return {name: x + float(name == "gain") for name, x in noise(seed, 0.02).items()}


def plus(one: Tensors, other: Tensors) -> Tensors:
    return {name: one[name] + other[name] for name in one}


def values(sample: WeightSample, tensors: Tensors) -> Floats:
    return sample.read(lambda name, function: function(tensors[name]))


def estimate(one: Tensors, other: Tensors, seed: bytes) -> float:
    sample = WeightSample(SHAPES, seed)
    return sample.divergence(values(sample, one), values(sample, other))


def exact(one: Tensors, other: Tensors) -> float:
    def norm(tensors: Tensors) -> float:
        return math.sqrt(sum(float(x.double().square().sum()) for x in tensors.values()))

    return math.sqrt(2) * norm({name: one[name] - other[name] for name in one}) / (norm(one) + norm(other))


@pytest.mark.parametrize("apart", [1e-5, 1e-3, 1e-2])
def test_the_estimate_is_unbiased_with_the_documented_standard_error(apart: float) -> None:
    one = model(1)
    other = plus(one, noise(2, apart))
    distance = exact(one, other)
    ratios = [estimate(one, other, seed) / distance for seed in SEEDS]
    assert np.mean(np.square(ratios)) == pytest.approx(1, abs=0.01)
    assert np.std(ratios) == pytest.approx(0.5 * math.sqrt(2 / MAX_SAMPLES), rel=0.2)


def test_equal_and_all_zero_models_have_no_divergence() -> None:
    assert estimate(model(1), model(1), b"") == 0
    zeros = {name: torch.zeros(shape) for name, shape in SHAPES.items()}
    assert estimate(zeros, zeros, b"") == 0


def test_pairwise_divergence_is_the_distance_from_the_mean_up_to_the_factor_of_a_sample_variance() -> None:
    models = [plus(model(1), noise(seed, 0.01)) for seed in range(2, 6)]
    spread = WeightSpread()
    for each in models:
        spread.add(each)
    squares = [estimate(one, other, SEEDS[3]) ** 2 for one, other in combinations(models, 2)]
    assert spread.divergence is not None
    assert math.sqrt(np.mean(squares)) == pytest.approx(math.sqrt(4 / 3) * spread.divergence, rel=0.1)


def test_sample_positions_match_a_reference_implementation() -> None:
    shapes = {"w": (300, 600), "v": (20_000,)}
    numbered = {name: torch.arange(math.prod(shape)).view(shape) for name, shape in shapes.items()}
    expected = []
    for name, x in numbered.items():
        count = math.ceil(200 * x.numel() / 200_000)  # one in a thousand
        draws = hashlib.shake_256(b"seed\0" + name.encode()).digest(8 * count)
        expected += [int.from_bytes(draws[at : at + 8], "little") % x.numel() for at in range(0, 8 * count, 8)]
    assert values(WeightSample(shapes, b"seed"), numbered).tolist() == expected


def test_sample_with_wrong_length_or_non_finite_values_is_refused() -> None:
    sample = WeightSample(SHAPES, b"")
    good = values(sample, model(1)).tolist()
    assert sample.checked(good).tolist() == good
    for bad, reason in ((good[1:], "malformed"), ([], "malformed"), ([*good[1:], math.nan], "non-finite")):
        with pytest.raises(ProtocolError, match=reason):
            sample.checked(bad)
    with pytest.raises(ProtocolError, match="non-finite"):
        values(sample, {name: x * math.inf for name, x in model(1).items()})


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
    assert "diverged by 60%" in monitor.warning and "--share" in monitor.warning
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
