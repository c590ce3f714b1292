"""Delta clipping, tested against the documented bound on how far a partner can move a peer."""

from __future__ import annotations

import math
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from peer.averaging.clipping import (
    FIRST_SHARE,
    MAX_PARTNERS,
    MAX_RATIO,
    MIN_PARTNERS,
    NEAR_SHARE,
    DeltaClipper,
    DeltaNorms,
)
from peer.errors import Refusal

SIZES = {"matrix": 9_900, "vector": 100}
MODEL_NORM = 100.0
TYPICAL = 5.0


def delta(norm: float, vector: float = 0.1, bytes: int = 1000) -> DeltaNorms:
    """Return the norms of a delta; `vector` is the vector's share of the norm."""
    return DeltaNorms({"matrix": norm * math.sqrt(1 - vector**2), "vector": norm * vector}, bytes)


def clipper_after_exchanges(partners: int = 6, norm: float = TYPICAL) -> DeltaClipper:
    """Return a clipper after one exchange with each of several honest partners."""
    clipper = DeltaClipper(SIZES)
    for number in range(partners):
        assert clipper.clip(f"honest{number}", delta(norm), MODEL_NORM) == 1.0
    return clipper


@pytest.mark.parametrize("times", [0.0, 0.5, 1.0, 1.7, MAX_RATIO])
def test_typical_delta_is_applied_in_full(times: float) -> None:
    assert clipper_after_exchanges().clip("new", delta(times * TYPICAL), MODEL_NORM) == pytest.approx(1.0)


def test_a_larger_delta_is_scaled_down_to_the_limit() -> None:
    assert clipper_after_exchanges().clip("new", delta(3 * TYPICAL), MODEL_NORM) == pytest.approx(MAX_RATIO / 3)


@pytest.mark.parametrize("partners", [1, 2, MIN_PARTNERS, 2 * MIN_PARTNERS])
def test_a_delta_more_than_twice_as_large_as_the_others_is_an_outlier(partners: int) -> None:
    clipper = clipper_after_exchanges(partners)
    assert not clipper.is_outlier(delta(0.99 * MAX_RATIO * TYPICAL), MODEL_NORM)
    assert clipper.is_outlier(delta(1.01 * MAX_RATIO * TYPICAL), MODEL_NORM)


def test_the_very_first_delta_is_an_outlier() -> None:
    assert DeltaClipper(SIZES).is_outlier(delta(TYPICAL), MODEL_NORM)


def test_a_much_larger_delta_is_refused_with_the_partners_distance() -> None:
    refusal = clipper_after_exchanges().clip("new", delta(9 * TYPICAL), MODEL_NORM)
    assert isinstance(refusal, Refusal)
    assert refusal.reason == "proportion"
    assert f"{9 / MAX_RATIO:.0f} times the outlier threshold" in refusal.detail


def test_a_delta_concentrated_in_one_small_tensor_is_refused() -> None:
    clipper = clipper_after_exchanges()
    assert clipper.clip("new", delta(2 * TYPICAL, vector=0.1), MODEL_NORM) == pytest.approx(1.0)
    refusal = clipper.clip("new", DeltaNorms({"vector": 4 * TYPICAL}, 1000), MODEL_NORM)
    assert isinstance(refusal, Refusal)
    assert refusal.reason == "proportion"


@given(
    sent=st.lists(st.tuples(st.sampled_from("abc"), st.floats(0, 2 * MODEL_NORM), st.floats(0, 1)), max_size=30),
    honest=st.lists(st.floats(0.1, TYPICAL), min_size=4, max_size=20),
)
def test_three_dishonest_partners_of_seven_stay_within_the_documented_bound(
    sent: list[tuple[str, float, float]], honest: list[float]
) -> None:
    clipper = DeltaClipper(SIZES)
    for number, norm in enumerate(honest):
        clipper.clip(f"honest{number % 7}", delta(norm), MODEL_NORM)
    most = MAX_RATIO * max(TYPICAL, NEAR_SHARE * MODEL_NORM)
    for partner, norm, vector in sent:
        factor = clipper.clip(partner, delta(norm, vector), MODEL_NORM)
        if not isinstance(factor, Refusal):
            assert 0 < factor <= 1
            assert factor * norm <= most * (1 + 1e-9)


def test_first_deltas_are_clipped_relative_to_the_model_norm_and_not_refused() -> None:
    clipper = DeltaClipper(SIZES)
    for number in range(MIN_PARTNERS):
        factor = clipper.clip(f"peer{number}", delta(2 * MODEL_NORM), MODEL_NORM)
        assert factor == pytest.approx(FIRST_SHARE / 2)


def test_two_peers_alone_converge_from_any_distance() -> None:
    clipper, apart, exchanges = DeltaClipper(SIZES), 1.2 * MODEL_NORM, 0
    while apart > 0.01 * MODEL_NORM:
        factor = clipper.clip("other", delta(apart), MODEL_NORM)
        assert isinstance(factor, float)
        apart *= 1 - factor
        exchanges += 1
    assert exchanges < 10


def test_returning_minority_converges_to_the_majority() -> None:
    far = 20 * TYPICAL
    many, few = clipper_after_exchanges(), clipper_after_exchanges()
    refused = 0
    for number in range(6):
        refused += isinstance(few.clip(f"honest{number}", delta(far), MODEL_NORM), Refusal)
        assert isinstance(many.clip(f"few{number % 2}", delta(far), MODEL_NORM), Refusal)
    assert refused == 4
    assert few.clip("honest0", delta(far), MODEL_NORM) == 1.0


def test_equal_partitions_converge_after_merging() -> None:
    one = clipper_after_exchanges(3)  # of four
    found = [one.clip(f"other{number % 4}", delta(12 * TYPICAL), MODEL_NORM) for number in range(8)]
    assert found[-4:] == [1.0] * 4


def test_a_larger_delta_from_more_bytes_is_applied_in_full() -> None:
    directions = 100  # equally large directions of the difference, one byte each
    clipper = DeltaClipper(SIZES)
    for number in range(8):
        assert clipper.clip(f"slow{number}", delta(TYPICAL * math.sqrt(4 / directions), bytes=4), MODEL_NORM) == 1.0
    assert clipper.clip("fast", delta(TYPICAL, bytes=directions), MODEL_NORM) == pytest.approx(1.0)
    assert clipper.clip("slow", delta(TYPICAL * math.sqrt(4 / directions), bytes=4), MODEL_NORM) == 1.0
    # with the slow peers' byte count, its delta must be equally small
    assert isinstance(clipper.clip("dishonest", delta(2 * TYPICAL, bytes=4), MODEL_NORM), Refusal)


def test_only_recent_partners_are_remembered() -> None:
    clipper = DeltaClipper(SIZES)
    for number in range(10 * MAX_PARTNERS):
        clipper.clip(f"peer{number}", delta(Random(number).random()), MODEL_NORM)
    assert len(clipper._last) == MAX_PARTNERS


def test_peers_with_equal_weights_accept_one_that_is_slightly_off() -> None:
    assert clipper_after_exchanges(norm=0.0).clip("late", delta(NEAR_SHARE * MODEL_NORM), MODEL_NORM) == 1.0
