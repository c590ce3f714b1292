"""`RoundClock` with rounds of a fixed duration, on a virtual clock."""

from peer import Run
from peer.replica.round_clock import RoundClock
from peer.replica.state import State
from peer.run.schedule import ScheduleConfig

RUN = Run("timed", rounds=100, round_seconds=10.0, schedule=ScheduleConfig(warmup_rounds=2))


def test_a_round_has_at_least_one_step_and_the_schedule_follows_the_time() -> None:
    now_s = 0.0
    clock = RoundClock(RUN, State({}, round=1), lambda: now_s)
    now_s = 5.0
    assert (clock.fraction, clock.lr_factor) == (0.5, 0.625)  # the middle of a step from 0 s to 5 s
    now_s = 20.0
    assert not clock.round_is_over
    clock.count_step(64)
    assert (clock.round_is_over, clock.steps, clock.elapsed_s, clock.work) == (True, 1, 20.0, 64)


def test_rounds_keep_their_length_with_long_steps_and_while_a_peer_catches_up() -> None:
    now_s, ends = 0, []
    clock = RoundClock(RUN, State({}), lambda: now_s)
    for now_s in range(3, 73, 3):
        clock.count_step(1)
        if now_s == 36:
            clock.begin_round(keep_deadline=True)
        if clock.round_is_over:
            clock.next_round()
            ends.append(now_s)
    assert ends == [12, 21, 30, 42, 51, 60, 72]


def test_a_delay_does_not_change_the_round_duration_that_exchanges_are_planned_for() -> None:
    now_s, ends = 0, []
    clock = RoundClock(RUN, State({}), lambda: now_s)
    for now_s in (*range(1, 15), *range(38, 61)):
        clock.count_step(1)
        if clock.round_is_over:
            clock.next_round()
            ends.append(now_s)
        assert clock.round_s == RUN.round_seconds
    assert ends == [10, 38, 39, 40, 50, 60]
