"""`StepTimer` measures the mean speed of any regular loop, and ignores a pause."""

from itertools import cycle, islice
from statistics import fmean

import pytest

from peer import Run
from peer.replica.round_clock import RoundClock
from peer.replica.state import State
from peer.replica.step_timer import SPANS, StepTimer

ROUND_S = 60.0

LOOPS = {
    "even": [0.2],
    "slow": [200.0],
    "logs every 10 steps": [0.01] * 9 + [2.0],
    "logs every 100 steps": [0.01] * 99 + [20.0],
    "PPO": [0.002] * 319 + [5.0],
    "rollouts of several rounds": [0.01] * 49 + [400.0],
    "GRPO": [5.0] * 3 + [100.0],
}


@pytest.mark.parametrize("period", LOOPS.values(), ids=LOOPS)
def test_the_speed_is_the_mean_at_any_point_of_the_loop(period: list[float]) -> None:
    timer = StepTimer(ROUND_S)
    settled = SPANS * len(period)
    for number, seconds in enumerate(islice(cycle(period), 2 * settled)):
        timer.record(seconds, work=8)
        if number >= settled:
            assert timer.recent.work_per_s == pytest.approx(8 / fmean(period), rel=0.15)
            assert timer.recent.longest_s == max(period)


@pytest.mark.parametrize("step_s", [0.2, 200.0])
def test_neither_the_first_step_nor_a_pause_passes_for_the_speed(step_s: float) -> None:
    timer = StepTimer(ROUND_S)
    for seconds in [3600.0, *[step_s] * 500, 3600.0, step_s]:
        timer.record(seconds)
        if timer.count > 1:
            assert timer.recent.step_s == pytest.approx(step_s, rel=0.05)
            assert timer.recent.longest_s <= max(step_s, ROUND_S / 10)


def test_rounds_keep_pace_with_the_time_and_nothing_is_stalled_if_rollouts_last_many_rounds() -> None:
    now_s = 0.0
    clock = RoundClock(Run("rollouts", rounds=1000, round_seconds=ROUND_S), State({}), lambda: now_s)
    rounds = []
    for number, seconds in enumerate(islice(cycle(LOOPS["rollouts of several rounds"]), 1000)):
        now_s += seconds
        assert number < 150 or not clock.is_stalled
        clock.count_step(1)
        if clock.round_is_over:
            clock.next_round()
        if number % 50 == 48:
            rounds.append(clock.round - now_s / ROUND_S)
    assert rounds[-1] == pytest.approx(rounds[2], abs=1)
