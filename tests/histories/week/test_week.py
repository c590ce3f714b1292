"""Honest volunteers lose no work, neither in scripted night shifts nor in generated weeks."""

from collections import Counter

import pytest

from tests.histories.mutations import discarded_downloads
from tests.histories.week.invariants import INVARIANTS, MIN_KEPT, judge
from tests.histories.week.month import run_month
from tests.histories.week.schedule import HABITS, Cut, Departure, Session, Volunteer, Week, generate
from tests.histories.week.world import run_week

MIN_CASES = {
    0: (300, 100, 3, 4, 3, 500, 3, 3, 1),
    7: (600, 500, 2, 0, 0, 1200, 2, 3, 1),
    12: (400, 40, 2, 3, 1, 500, 2, 3, 1),
    14: (400, 40, 2, 3, 2, 400, 2, 3, 1),
    1002: (500, 1500, 4, 2, 1, 1500, 4, 3, 1),
    1008: (450, 2000, 3, 2, 1, 1800, 3, 3, 1),
}
"""For each seed, the number of situations to which each of the `INVARIANTS` must apply."""


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 7, 12, 14, 1002, pytest.param(1008, marks=pytest.mark.release)])
def test_a_week_loses_no_work(seed: int) -> None:
    week = generate(seed)
    result = judge(run_week(week))
    assert not result.violations, f"replay the week with: python -m tests.histories.week {seed}"
    assert result.kept_in_time >= MIN_KEPT or not week.has_auxiliary
    assert result.cases >= Counter({each.__name__: n for each, n in zip(INVARIANTS, MIN_CASES[seed], strict=True)})


@pytest.mark.slow
def test_a_run_outlives_two_changes_of_data_an_upgrade_and_a_rollback() -> None:
    month = run_month(volunteers=4, days=4)
    assert not month.problems
    assert month.upgraded == 4
    assert month.donated >= 0.85  # The last sweep of each session is three times as long a part of it as in reality.


def test_the_tested_weeks_cover_every_habit_and_kind_of_run() -> None:
    weeks = [generate(seed) for seed in MIN_CASES]
    assert {habit for each in weeks for habit in each.habits} == set(HABITS)
    assert {each.validation for each in weeks} == {"none", "own", "shared"}
    for option in ("has_auxiliary", "non_iid", "tokens"):
        assert {bool(getattr(each, option)) for each in weeks} == {False, True}
    volunteers = [each for week in weeks for each in week.volunteers]
    assert {cut.condition for each in volunteers for cut in each.cuts} == {"no-streams", "no-dht"}
    assert min(each.steps_per_round for each in volunteers) < 1 < max(each.eval_rounds for each in volunteers)
    speeds = [[each.speed for each in week.volunteers] for week in weeks]
    assert max(max(each) / min(each) for each in speeds) == 1000


def test_tracers_count_the_steps_of_a_lone_peer_across_a_restart() -> None:
    seen = run_week(Week((Volunteer((Session(0, 3.1), Session(5))),), rounds=6, has_auxiliary=False))
    assert seen.finishers[0].model is not None
    assert seen.task.measure_work(seen.finishers[0].model).total == 6 * 2 + 1  # The fourth round is begun twice.


@pytest.mark.slow
def test_an_auxiliary_peer_has_a_model_as_good_as_that_of_a_lone_member() -> None:
    seen = run_week(Week((Volunteer((Session(0, 50), Session(70))),), rounds=70, has_auxiliary=True))
    pairs = [each.online for each in seen.samples[30:] if len(each.online) == 2]
    assert len(pairs) > 30
    assert max(auxiliary.loss / member.loss for member, auxiliary in pairs) < 1.01


@pytest.mark.slow
def test_a_week_fails_if_returning_peers_discard_most_of_each_download() -> None:
    early = Volunteer((Session(0, 10), Session(70)))
    late = Volunteer((Session(0, 68),), steps_per_round=6)
    week = Week((early, late), rounds=76, has_auxiliary=True)
    assert not judge(run_week(week)).violations
    with discarded_downloads():
        violated = {each.invariant for each in judge(run_week(week)).violations}
    assert violated >= {"counts_match_the_weights", "final_loss_is_near_the_ideal"}


@pytest.mark.slow
def test_a_peer_that_sees_the_dht_but_cannot_exchange_is_not_credited_with_the_work_of_the_others() -> None:
    fast = Volunteer((Session(0, 65, "pause"), Session(80, 110.5)), steps_per_round=6)
    slow = Volunteer((Session(0, 110.5),), cuts=(Cut(15, 78, "no-streams"),))
    seen = run_week(Week((fast,) * 4 + (slow,), 1000, has_auxiliary=True))
    evening = seen.samples[58].online[0].work
    assert seen.samples[76].online[0].work.count_missing(evening) > evening.total / 2
    assert max(each.work.count_missing(evening) for each in seen.samples[109].online) <= 0.05 * evening.total
    assert [each.life.peer for each in seen.alarms if each.record["what"] == "model-replaced"] == [4]
    assert not judge(seen).violations


@pytest.mark.parametrize(
    ("sleepers", "departure", "workers", "has_auxiliary"),
    [
        pytest.param(2, "suspend", 1, True, id="two laptops wake together"),
        pytest.param(12, "pause", 2, True, id="twelve resume after the night shift has left", marks=pytest.mark.slow),
        pytest.param(27, "pause", 3, False, id="three of thirty train through the night", marks=pytest.mark.release),
    ],
)
def test_all_continue_from_the_work_of_the_night(
    sleepers: int, departure: Departure, workers: int, has_auxiliary: bool
) -> None:
    evening = 14 if has_auxiliary else 8  # An auxiliary peer has downloaded the model by then, and is warming up.
    morning = evening + 20
    end = morning + (6 if has_auxiliary else 50)
    sleeper = Volunteer((Session(0, evening, departure), Session(morning + 1, end + 0.5)))
    worker = Volunteer((Session(0, morning if has_auxiliary else end),))
    seen = run_week(Week((worker,) * workers + (sleeper,) * sleepers, 1000, has_auxiliary))
    assert not judge(seen).violations
    night = seen.samples[morning - 6].online[0].work  # The last steps have no time to spread.
    asleep = seen.samples[evening].offline
    awake = seen.samples[end - 1].online
    assert len(asleep) == sleepers <= len(awake)
    assert all(each.work.total and each.work.count_missing(night) > 0.2 * night.total for each in asleep)
    assert max(each.work.count_missing(night) for each in awake) <= 0.05 * night.total
