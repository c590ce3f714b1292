"""The learning rate schedule, tested against closed forms."""

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from peer.run.schedule import Kind, ScheduleConfig, check_schedule, lr_factor

COSINE = ScheduleConfig("cosine", 4, 0, 0.1)
WSD = ScheduleConfig("wsd", 4, 10, 0.1)
CONSTANT = ScheduleConfig("constant", 4, 0, 0.1)


@pytest.mark.parametrize(
    ("schedule", "progress", "expected"),
    [
        (COSINE, 0.0, 0.0),
        (WSD, 1.0, 0.25),
        (CONSTANT, 2.5, 0.625),
        (COSINE, 4.0, 1.0),
        (COSINE, 12.0, 0.1 + 0.9 * (1 + math.sqrt(0.5)) / 2),  # a quarter of the way from 4 to 36
        (COSINE, 20.0, 0.55),
        (COSINE, 36.0, 0.1),
        (WSD, 26.0, 1.0),
        (WSD, 28.5, 0.775),
        (WSD, 99.0, 0.1),
        (CONSTANT, 99.0, 1.0),
    ],
)
def test_factor_matches_its_closed_form(schedule: ScheduleConfig, progress: float, expected: float) -> None:
    assert lr_factor(schedule, 36, progress) == pytest.approx(expected, abs=1e-12)


@pytest.mark.parametrize("kind", ["cosine", "wsd", "constant"])
def test_without_a_warm_up_the_first_step_has_the_full_rate(kind: Kind) -> None:
    assert lr_factor(ScheduleConfig(kind, 0, 2, 0.0), 10, 0.0) == 1.0


@given(
    kind=st.sampled_from(["cosine", "wsd", "constant"]),
    rounds=st.integers(2, 1000),
    shares=st.tuples(st.floats(0, 0.49), st.floats(0, 0.5)),
    floor=st.floats(0, 1),
    at=st.floats(0, 1.2),
)
def test_factor_rises_to_1_then_decays_continuously_to_the_floor(
    kind: Kind, rounds: int, shares: tuple[float, float], floor: float, at: float
) -> None:
    warmup, decay = shares[0] * rounds + 0.01, shares[1] * rounds + 0.001
    schedule = ScheduleConfig(kind, warmup, decay, floor)
    assert check_schedule(schedule, rounds) is None
    progress, small = at * rounds, 1e-7
    now, next_ = lr_factor(schedule, rounds, progress), lr_factor(schedule, rounds, progress + small)
    assert 0 <= now <= 1
    assert abs(next_ - now) < 0.002  # the steepest part is the shortest decay, 1 in 0.001 rounds
    if progress + small < warmup:
        assert next_ >= now
    elif progress > warmup:
        assert next_ <= now
        assert now >= min(floor, 1.0) - 1e-12


@pytest.mark.parametrize(
    ("schedule", "rounds", "reason", "quoted"),
    [
        (ScheduleConfig("cosine", 10, 0, 0), 10, "warmup", "must be less than rounds (10)"),
        (ScheduleConfig("wsd", 6, 5, 0), 10, "decay", "(5) in [schedule] must not exceed rounds (10)"),
    ],
)
def test_a_schedule_that_does_not_fit_its_run_is_refused(
    schedule: ScheduleConfig, rounds: int, reason: str, quoted: str
) -> None:
    refusal = check_schedule(schedule, rounds)
    assert refusal is not None
    assert refusal.reason == reason
    assert quoted in refusal.detail


@pytest.mark.parametrize(
    ("schedule", "rounds"),
    [
        (ScheduleConfig("cosine", 9, 99, 0), 10),
        (ScheduleConfig("wsd", 6, 4, 1), 10),
        (ScheduleConfig("constant", 20, 20, 0), 10),
    ],
)
def test_a_schedule_that_just_fits_is_allowed(schedule: ScheduleConfig, rounds: int) -> None:
    assert check_schedule(schedule, rounds) is None
