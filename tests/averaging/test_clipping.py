"""Delta clipping, tested against the documented bound on how far a partner can move a peer."""

from __future__ import annotations

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from peer.averaging.clipping import (
    FIRST_SHARE,
    MAX_RATIO,
    MIN_PARTNERS,
    NEAR_SHARE,
    REFUSAL_RATIO,
    DeltaClipper,
    Verdict,
)

SIZES = {"matrix": 9_900, "vector": 100}
MODEL_NORM = 100.0
MODEL_RMS = 1.0
TYPICAL = 5.0
ACCEPTED = Verdict(1.0, is_outlier=False, is_excessive=False)


def judge(clipper: DeltaClipper, partner: str, norm: float, vector: float = 0.1) -> Verdict:
    """Judge a delta of the whole model; `vector` is the vector's share of the norm."""
    norms = {"matrix": norm * math.sqrt(1 - vector**2), "vector": norm * vector}
    return clipper.judge(partner, norms, SIZES, MODEL_RMS)


def clipper_after_exchanges(partners: int = 6, norm: float = TYPICAL) -> DeltaClipper:
    """Return a clipper after one exchange with each of several honest partners."""
    clipper = DeltaClipper()
    for number in range(partners):
        assert judge(clipper, f"honest{number}", norm).factor == 1.0
    return clipper


@pytest.mark.parametrize("times", [0.0, 0.5, 1.0, 0.99 * MAX_RATIO])
@pytest.mark.parametrize("partners", [1, 2, MIN_PARTNERS, 2 * MIN_PARTNERS])
def test_typical_delta_is_applied_in_full(times: float, partners: int) -> None:
    assert judge(clipper_after_exchanges(partners), "new", times * TYPICAL) == ACCEPTED


def test_a_larger_delta_is_scaled_down_to_the_limit() -> None:
    assert judge(clipper_after_exchanges(), "new", 1.5 * MAX_RATIO * TYPICAL).factor == pytest.approx(1 / 1.5)


@pytest.mark.parametrize("partners", [0, 1, 2, MIN_PARTNERS, 2 * MIN_PARTNERS])
def test_the_first_delta_and_any_delta_above_the_limit_are_outliers(partners: int) -> None:
    assert judge(clipper_after_exchanges(partners), "new", 1.01 * MAX_RATIO * TYPICAL).is_outlier


def test_a_much_larger_delta_is_excessive() -> None:
    assert judge(clipper_after_exchanges(), "new", 1.01 * REFUSAL_RATIO * MAX_RATIO * TYPICAL).is_excessive


def test_a_delta_concentrated_in_one_small_tensor_is_clipped() -> None:
    assert judge(clipper_after_exchanges(), "new", 0.99 * MAX_RATIO * TYPICAL, vector=1.0).factor < 1


def test_deltas_of_different_numbers_of_slices_are_comparable() -> None:
    clipper = DeltaClipper()
    for number in range(8):
        clipper.judge(f"slow{number}", {"matrix": TYPICAL / 4}, {"matrix": 625}, MODEL_RMS)
    assert clipper.judge("fast", {"matrix": TYPICAL}, {"matrix": 10_000}, MODEL_RMS) == ACCEPTED
    assert clipper.judge("dishonest", {"matrix": 4 * TYPICAL}, {"matrix": 625}, MODEL_RMS).is_excessive


@given(
    sent=st.lists(st.tuples(st.sampled_from("abc"), st.floats(0, 2 * MODEL_NORM), st.floats(0, 1)), max_size=30),
    honest=st.lists(st.floats(0.1, TYPICAL), min_size=4, max_size=20),
)
def test_three_dishonest_partners_of_seven_stay_within_the_documented_bound(
    sent: list[tuple[str, float, float]], honest: list[float]
) -> None:
    clipper = DeltaClipper()
    for number, norm in enumerate(honest):
        judge(clipper, f"honest{number % 7}", norm)
    for partner, norm, vector in sent:
        factor = judge(clipper, partner, norm, vector).factor
        assert 0 < factor <= 1
        assert factor * norm <= MAX_RATIO * max(TYPICAL, NEAR_SHARE * MODEL_NORM) * (1 + 1e-9)


def test_first_deltas_are_clipped_relative_to_the_model_norm_and_not_refused() -> None:
    clipper = DeltaClipper()
    for number in range(MIN_PARTNERS):
        verdict = judge(clipper, f"peer{number}", 2 * MODEL_NORM)
        assert verdict.factor == pytest.approx(FIRST_SHARE / 2)
        assert not verdict.is_excessive


def test_two_peers_alone_converge_from_any_distance() -> None:
    clipper = DeltaClipper()
    apart = 1.2 * MODEL_NORM
    for _ in range(10):
        verdict = judge(clipper, "other", apart)
        assert not verdict.is_excessive
        apart *= 1 - verdict.factor
    assert apart < 0.01 * MODEL_NORM


def test_returning_minority_converges_to_the_majority() -> None:
    far = 20 * TYPICAL
    many = clipper_after_exchanges()
    few = clipper_after_exchanges()
    for number in range(6):
        judge(few, f"honest{number}", far)
        assert judge(many, f"few{number % 2}", far).is_excessive
    assert judge(few, "honest0", far) == ACCEPTED


def test_equal_partitions_converge_after_merging() -> None:
    one = clipper_after_exchanges(3)  # of four
    verdicts = [judge(one, f"other{number % 4}", 12 * TYPICAL) for number in range(8)]
    assert verdicts[-4:] == [ACCEPTED] * 4


def test_only_recent_partners_determine_the_limit() -> None:
    clipper = clipper_after_exchanges(1000)
    verdicts = [judge(clipper, f"new{number}", 20 * TYPICAL) for number in range(100)]
    assert verdicts[-1] == ACCEPTED


def test_peers_with_equal_weights_accept_one_that_is_slightly_off() -> None:
    assert judge(clipper_after_exchanges(norm=0.0), "late", NEAR_SHARE * MODEL_NORM) == ACCEPTED
