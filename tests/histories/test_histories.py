"""The invariants hold in generated histories, and a history depends only on its seed."""

import math
import os
import subprocess
import sys
from collections import Counter
from dataclasses import replace
from functools import cache
from pathlib import Path

import pytest

from peer.run.definition import ExchangeConfig, Run
from tests.histories.faults import (
    KINDS,
    Amend,
    Crash,
    DhtCut,
    Error,
    Leave,
    LostDisk,
    Partition,
    Pause,
    RobustExport,
    Sleep,
    Stall,
    StreamCut,
)
from tests.histories.generate import (
    FIRST_AUXILIARY_SEED,
    FIRST_DISHONEST_SEED,
    FIRST_LARGE_SEED,
    NETWORK_SEEDS,
    generate,
    generate_plain,
)
from tests.histories.intruder import Intrusion
from tests.histories.invariants import INVARIANTS, MAX_DIVERGENCE, Violation, check, find_applied
from tests.histories.mutations import (
    DISHONEST_MUTATIONS,
    MUTATIONS,
    Mutation,
    first_final_model_wins,
    no_final_averaging,
    unseen_codec_error,
)
from tests.histories.run import run_history
from tests.histories.timeline import digest

FAST_SEEDS = [1, 3, 8, 9, 10, 11, 15, 16, 17, 22, 24, 29, 30, 36, 37, 45, 47, 100_002, 100_004, 300_004]
"""Together, these have every kind of fault, two intruders and an auxiliary peer. Most end with peers that can agree."""

HONEST_SEEDS = range(300)
DISHONEST_SEEDS = range(FIRST_DISHONEST_SEED, FIRST_DISHONEST_SEED + 36)
AUXILIARY_SEEDS = range(FIRST_AUXILIARY_SEED, FIRST_AUXILIARY_SEED + 40)

SLOW_SEEDS = [*HONEST_SEEDS[:30], 111, 135, *DISHONEST_SEEDS[:8], *AUXILIARY_SEEDS[:8], *NETWORK_SEEDS[:3]]
"""A sample of each range. Fixed seeds rarely find anything new, so `python -m tests.histories` runs the bulk."""

LARGE_SEEDS = [FIRST_LARGE_SEED + each for each in (0, 4, 5, 2, 11)]
"""Two partitions, a rollback, intruders, and the loss of a third of the swarm."""

MIN_APPLIED = {
    "reported_models_are_equal": 11,
    "cut_off_peers_report_no_success": 0,
    "warned_peers_report_no_second_model": 0,
    "reported_models_are_saved": 14,
    "swarm_exports_are_honest": 2,
    "auxiliaries_serve_the_final_model": 1,
    "exports_match_their_donor": 9,
    "trained_models_are_kept": 16,
    "counts_match_the_weights": 16,
    "joiners_get_recent_models": 11,
    "checkpoints_are_used": 6,
    "optimizer_states_are_restored": 2,
    "joiners_start_no_history": 6,
    "every_peer_finishes": 18,
    "remaining_peers_agree": 10,
    "all_peers_agree_in_the_end": 10,
    "peers_in_contact_converge": 4,
    "silence_raises_an_alarm": 0,
    "nobody_is_refused_as_harmful": 14,
    "nothing_is_left_behind": 18,
    "exceptions_are_expected": 18,
    "exceptions_are_seen": 2,
    "replaced_models_have_a_copy": 1,
    "final_models_cost_no_work": 1,
    "spent_budgets_stay_spent": 1,
    "nobody_trains_a_discarded_model": 4,
    "honest_counts_are_not_in_doubt": 16,
    "a_rollback_undoes_an_intrusion": 2,
    "the_log_names_an_intruder": 1,
}
"""The number of fast seeds in which each invariant must have something to check. A 0 has a scripted history below."""


@cache
def examine(seed: int) -> tuple[list[Violation], set[str]]:
    history = run_history(generate(seed))
    return check(history), find_applied(history)


def tier(seed: int) -> list[pytest.MarkDecorator]:
    if seed in FAST_SEEDS:
        return []
    return [pytest.mark.release if seed in LARGE_SEEDS else pytest.mark.slow]


@pytest.mark.parametrize(
    "seed", [pytest.param(each, marks=tier(each)) for each in sorted({*FAST_SEEDS, *SLOW_SEEDS, *LARGE_SEEDS})]
)
def test_the_invariants_hold(seed: int) -> None:
    violations, applied = examine(seed)
    assert not violations, f"seed {seed} has failed; replay it with: python -m tests.histories {seed}"
    assert seed not in DISHONEST_SEEDS or "a_rollback_undoes_an_intrusion" in applied
    is_large = seed in LARGE_SEEDS and generate(seed).is_honest
    assert not is_large or {"reported_models_are_equal", "remaining_peers_agree"} <= applied


def test_the_invariants_hold_if_a_partition_outlasts_the_run() -> None:
    plan = generate(5)
    peers = tuple(replace(each, start_s=0.0, max_steps=None, serve=False) for each in plan.peers)
    history = run_history(replace(plan, peers=peers, faults=(Partition(1, 40.0, 600.0, (1, 2)),)))
    assert not check(history) and "cut_off_peers_report_no_success" in find_applied(history)
    assert [each.is_one_model for each in history.lives[:3]] == [each.peer == 0 for each in history.lives[:3]]


def test_losing_the_dht_does_not_reveal_a_goodbye_from_across_a_partition() -> None:
    plan = generate_plain(5)
    peers = tuple(replace(each, start_s=0.0, max_steps=None, serve=False, step_s=1.0) for each in plan.peers[:2])
    run = Run("history", rounds=5, round_seconds=10.0)
    faults = (Partition(0, 25.0, 600.0, (0,)), Leave(1, 30.0, math.inf), DhtCut(0, 40.0, 20.0))
    history = run_history(replace(plan, run=run, round_s=10.0, peers=peers, faults=faults))
    assert not check(history) and "cut_off_peers_report_no_success" in find_applied(history)


def test_the_invariants_hold_if_the_fastest_peer_takes_its_model_offline() -> None:
    plan = generate_plain(5)
    first, second = (replace(each, max_steps=None, serve=False, uses_link=False, step_s=1.0) for each in plan.peers[:2])
    peers = (replace(first, start_s=0.0, batch=1000), replace(second, start_s=60.0, batch=1))
    run = Run("history", rounds=9, round_seconds=10.0)
    history = run_history(replace(plan, run=run, round_s=10.0, peers=peers, faults=(Leave(0, 45.0, 600.0),)))
    assert not check(history) and "warned_peers_report_no_second_model" in find_applied(history)


@pytest.mark.parametrize(("steps", "eval_s"), [(7, 9.0), (None, 35.0)], ids=["a short loop", "the run"])
def test_the_invariants_hold_if_a_peer_ends_during_the_first_evaluation_of_its_partner(
    steps: int | None, eval_s: float
) -> None:
    plan = generate_plain(5)
    first, second = (replace(each, start_s=0.0, max_steps=None, serve=False, step_s=1.0) for each in plan.peers[:2])
    peers = (replace(first, max_steps=steps), replace(second, eval_s=eval_s, batch=100))
    run = Run("history", rounds=3, round_seconds=10.0)
    history = run_history(replace(plan, run=run, round_s=10.0, validation="shared", peers=peers, faults=()))
    assert history.lives[0].ended_s < history.lives[1].logged("start")[0][0]
    assert not check(history)


def test_a_peer_that_evaluates_slowly_confirms_the_final_model_that_it_gets_after_losing_its_disk() -> None:
    """Its only donor has resumed to serve that model, and has taken no step."""
    plan = generate_plain(5)
    ann, ben = (replace(each, start_s=0.0, max_steps=None, serve=False, step_s=1.0) for each in plan.peers[:2])
    peers = replace(ann, eval_s=40.0), replace(ben, uses_link=True)
    run = Run("history", rounds=3, round_seconds=10.0)
    plan = replace(plan, run=run, round_s=10.0, has_organizer=True, validation="own", peers=peers)
    history = run_history(replace(plan, faults=(LostDisk(0, 55.0, 200.0),)))
    assert history.reunion_s < math.inf and "all_peers_agree_in_the_end" in find_applied(history)
    assert not check(history)


@pytest.mark.parametrize(("trained", "is_same"), [(2e-3, True), (0.1, False)])
def test_large_weights_that_have_hardly_moved_may_differ_in_their_last_bits(trained: float, is_same: bool) -> None:
    task = replace(generate_plain(5).task, norm=100.0, same_init=True, has_frozen=False, variance=0.0)
    initial = {name: each.detach() for name, each in task.build_model(0).items()}
    one, other = ({name: each + share * trained for name, each in initial.items()} for share in (1.0, 0.9))
    assert (task.divergence(one, other) <= MAX_DIVERGENCE) == is_same


def test_a_stop_signal_does_not_hide_the_error_with_which_a_peer_is_leaving() -> None:
    """The peer waits for its step in order to save, and the signal arrives meanwhile."""
    plan = generate_plain(5)
    peers = tuple(replace(each, start_s=0.0, max_steps=None, serve=False, step_s=20.0) for each in plan.peers[:2])
    run = Run("history", rounds=3, round_seconds=20.0)
    faults = (Error(1, 22.0, 10.0, "publish"), Leave(1, 35.0, math.inf))
    history = run_history(replace(plan, run=run, round_s=20.0, peers=peers, faults=faults))
    assert history.lives[1].ending == "failed" and history.lives[1].logged("stop", saved=True)


def test_a_joiner_gets_the_work_of_a_peer_that_has_just_resumed_in_the_first_round() -> None:
    """That peer's round has only begun, as if its weights were still the initial ones."""
    plan = generate_plain(5)
    ann, ben = (replace(each, max_steps=None, serve=False, step_s=1.0) for each in plan.peers[:2])
    peers = replace(ann, start_s=0.0), replace(ben, start_s=40.0)
    run = Run("history", rounds=2, round_seconds=40.0)
    history = run_history(replace(plan, run=run, round_s=40.0, peers=peers, faults=(Leave(0, 30.0, 5.0),)))
    assert [bool(life.logged("start", how="caught-up")) for life in history.lives if life.peer == 1] == [True]
    assert not check(history)


def test_a_peer_whose_loop_has_stood_still_takes_over_the_work_of_its_only_partner() -> None:
    """The stall has made the sweeps so long that all of that work could pass for being in transit."""
    plan = generate_plain(5)
    peers = tuple(replace(each, start_s=0.0, max_steps=None, serve=False, step_s=1.0) for each in plan.peers[:2])
    run = Run("history", rounds=6, round_seconds=10.0, exchange=ExchangeConfig(per_round=2))
    task = replace(plan.task, tensors=1, moving=1, noise=0.3)
    history = run_history(replace(plan, run=run, round_s=10.0, task=task, peers=peers, faults=(Stall(1, 4.0, 16.0),)))
    progress = history.lives[0].progress
    reached = max(each for time_s, each in progress if time_s < 20)
    assert min(each for time_s, each in progress if time_s >= 20) > 0.97 * reached
    assert not check(history)


def test_a_light_peer_keeps_the_work_that_it_alone_has_received_from_a_peer_that_has_crashed() -> None:
    """Its other partner is heavier, holds hardly any work, and cannot know yet of the crash."""
    plan = generate(44551)
    history = run_history(replace(plan, faults=tuple(each for each in plan.faults if isinstance(each, Crash))))
    progress = next(life.progress for life in history.lives if life.peer == 1)
    reached = max(each for time_s, each in progress if time_s < 36)
    assert min(each for time_s, each in progress if time_s >= 36) > reached / 2 > 0.25
    assert not check(history)


def test_a_joiner_asks_again_if_it_is_suspended_while_it_waits_for_an_answer() -> None:
    """That answer is from round 0, and the run has ended by the time it is read."""
    plan = generate_plain(5)
    slow = replace(plan.peers[1].connection, latency_s=0.1)
    ann, ben = (replace(each, max_steps=None, serve=False, step_s=1.0, connection=slow) for each in plan.peers[:2])
    peers = replace(ann, start_s=0.0, serve=True), replace(ben, start_s=0.5, uses_link=True)
    run = Run("history", rounds=5, round_seconds=5.0)
    faults = (Sleep(0, 0.8, 10.0), Sleep(1, 4.0, 80.0))
    history = run_history(replace(plan, run=run, round_s=5.0, has_organizer=True, peers=peers, faults=faults))
    assert history.lives[1].logged("state-decision", replaced=True, reason="untrained")
    assert not check(history)


def test_a_download_that_a_suspend_interrupts_has_the_model_and_the_count_of_its_beginning() -> None:
    plan = generate_plain(5)
    slow = replace(plan.peers[1].connection, latency_s=0.2)
    ann, ben = (replace(each, max_steps=None, serve=False, step_s=1.0, connection=slow) for each in plan.peers[:2])
    peers = replace(ann, start_s=0.0), replace(ben, start_s=3.0)
    plan = replace(plan, run=Run("history", rounds=6, round_seconds=10.0), round_s=10.0, peers=peers)
    ((done_s, _),) = run_history(replace(plan, faults=())).lives[1].logged("state-sync")
    history = run_history(replace(plan, faults=(Sleep(1, done_s - 0.1, 35.0),)))
    adopted_s, _, progress = history.lives[1].adopted[0]
    assert adopted_s > done_s + 30 and progress < 0.3
    assert not check(history)


def test_a_peer_that_wakes_up_in_a_long_step_gets_the_final_model() -> None:
    """It can catch up only after that step, and its partner finishes meanwhile."""
    plan = generate_plain(5)
    ann, ben = (replace(each, start_s=0.0, max_steps=None, serve=False, burst=1) for each in plan.peers[:2])
    peers = replace(ann, step_s=1.0), replace(ben, step_s=75.0)
    run = Run("history", rounds=6, round_seconds=10.0)
    history = run_history(replace(plan, run=run, round_s=10.0, peers=peers, faults=(Sleep(1, 5.0, 35.0),)))
    assert [life.is_one_model for life in history.lives] == [True, True]
    assert not check(history)


def test_a_peer_that_wakes_up_after_the_end_measures_its_download_only_once() -> None:
    """A download that begins before the peer steps out would be discarded, while its donor gives up."""
    plan = generate_plain(5)
    ann, ben = (replace(each, start_s=0.0, max_steps=None, serve=False, burst=1, batch=1) for each in plan.peers[:2])
    peers = replace(ann, step_s=7.6), replace(ben, step_s=26.0, eval_s=26.0)
    run = Run("history", rounds=6, round_seconds=20.0, exchange=ExchangeConfig(max_lag=2))
    history = run_history(replace(plan, run=run, round_s=20.0, peers=peers, faults=(Sleep(1, 80.5, 100.0),)))
    assert [life.is_one_model for life in history.lives] == [True, True]
    assert len([at_s for at_s, _ in history.lives[1].logged("state-sync") if at_s > 180]) == 1


def test_a_peer_that_has_finished_waits_for_a_member_that_measures_its_download() -> None:
    """That download lacks the last step, so the member needs another."""
    plan = generate_plain(5)
    ann, ben = (replace(each, start_s=0.0, max_steps=None, serve=False, burst=1) for each in plan.peers[:2])
    peers = replace(ann, step_s=4.35, batch=7), replace(ben, step_s=5.7, eval_s=20.0, batch=1)
    run = Run("history", rounds=6, round_seconds=10.0, exchange=ExchangeConfig(max_lag=1))
    history = run_history(replace(plan, run=run, round_s=10.0, validation="shared", peers=peers, faults=()))
    assert [life.is_one_model for life in history.lives] == [True, True]
    assert not check(history)


@pytest.mark.parametrize("left_s", [16.0, 24.0, 45.0])
def test_a_peer_that_has_finished_does_not_wait_for_a_member_that_has_downloaded_and_left(left_s: float) -> None:
    plan = generate_plain(5)
    ann, ben = (replace(each, start_s=0.0, max_steps=None, serve=False, step_s=1.0) for each in plan.peers[:2])
    run = Run("history", rounds=6, round_seconds=10.0)
    plan = replace(plan, run=run, round_s=10.0, peers=(ann, replace(ben, start_s=15.0)))
    first = run_history(replace(plan, faults=(Leave(1, left_s, math.inf),))).lives[0]
    assert first.is_one_model and first.ended_s < first.trained_until_s + 10


def test_a_serving_peer_takes_the_model_that_it_was_warned_of_when_that_returns() -> None:
    """Its partner has given up by then, and has left a vote for the lesser model."""
    plan = generate_plain(5)
    ann, ben, cat = (replace(each, start_s=0.0, max_steps=None, serve=False, step_s=1.0) for each in plan.peers[:3])
    peers = replace(ann, batch=1, serve=True), replace(ben, batch=1), replace(cat, batch=1000)
    run = Run("history", rounds=9, round_seconds=10.0, exchange=ExchangeConfig(max_lag=1))
    faults = (Pause(0, 15.0, 80.0), Pause(1, 15.0, 80.0), Leave(2, 85.0, 200.0))
    history = run_history(replace(plan, run=run, round_s=10.0, peers=peers, faults=faults))
    serving, partner, _, returned = history.lives[:4]
    assert not partner.is_one_model and partner.ended_s < returned.started_s
    assert serving.is_one_model and returned.is_one_model and serving.counter.total > 80_000
    assert not check(history)


def test_a_peer_whose_loop_has_ended_early_takes_the_model_on_which_the_run_then_ends() -> None:
    """It has its verdict, and is online only for an export, when a joiner spends the budget in one step."""
    plan = generate_plain(5)
    ann, ben = (replace(each, start_s=0.0, max_steps=None, step_s=1.0, burst=1) for each in plan.peers[:2])
    peers = replace(ann, max_steps=5, batch=1, serve=False), replace(ben, start_s=11.0, batch=100, serve=True)
    run = Run("history", rounds=12, round_seconds=5.0, tokens=20)
    history = run_history(replace(plan, run=run, round_s=5.0, peers=peers, faults=(RobustExport(0, 3.0, 0.0),)))
    assert history.lives[0].logged("state-decision", replaced=True, reason="final")
    assert not check(history)


def test_a_model_that_is_downloaded_before_the_news_of_a_rollback_is_rolled_back_too() -> None:
    plan = generate_plain(5)
    ann, ben, cat = (replace(each, start_s=0.0, max_steps=None, serve=False, step_s=1.0) for each in plan.peers[:3])
    peers = replace(ann, step_s=9.0, serve=True), ben, cat
    run = Run("history", rounds=12, round_seconds=10.0, exchange=ExchangeConfig(max_lag=1))
    orders = Amend(0, 25.0, 0.0, "rollback", 3), Amend(0, 35.0, 0.0, "finish")
    faults = (Partition(1, 5.5, 70.0, (1, 2)), Sleep(2, 6.5, 45.0), *orders)
    history = run_history(replace(plan, run=run, round_s=10.0, has_organizer=True, peers=peers, faults=faults))
    replacements = history.lives[2].logged("state-decision", replaced=True)
    assert [record["reason"] for at_s, record in replacements if at_s > 25] == ["more-work", "rollback"]
    assert not check(history)


@pytest.mark.slow
@pytest.mark.parametrize(("step_s", "rounds"), [(5.0, 9), (21.0, 16)], ids=["short steps", "steps outlast a round"])
def test_a_lasting_silence_has_an_alarm_and_the_lack_of_one_is_noticed(step_s: float, rounds: int) -> None:
    plan = generate(8)
    peers = tuple(replace(each, start_s=0.0, step_s=step_s, max_steps=None, serve=False) for each in plan.peers[:2])
    run = Run("history", rounds=rounds, round_seconds=10.0)
    plan = replace(plan, run=run, round_s=10.0, peers=peers, faults=(Error(1, 5.0, math.inf, "fft-memory"),))
    history = run_history(plan)
    assert not check(history) and "silence_raises_an_alarm" in find_applied(history)
    with unseen_codec_error():
        assert {each.invariant for each in check(run_history(plan))} == {"silence_raises_an_alarm"}


@pytest.mark.slow
def test_peers_that_stay_but_do_not_agree_are_noticed() -> None:
    with no_final_averaging():
        assert "remaining_peers_agree" in {each.invariant for each in check(run_history(generate_plain(37)))}


@pytest.mark.slow
def test_a_peer_keeps_more_work_than_the_final_model_has_and_its_loss_is_noticed() -> None:
    """Its partner has ended the run without knowing of that work. Only one seed in several hundred gets there."""
    plan = generate_plain(5)
    ann, ben = (replace(each, max_steps=None, serve=False, step_s=1.0) for each in plan.peers[:2])
    peers = replace(ann, start_s=0.0, batch=1), replace(ben, start_s=5.0, batch=3)
    faults = (Pause(1, 15.0, 10.0), DhtCut(1, 23.0, 62.0), Partition(0, 30.0, 50.0, (0,)))
    plan = replace(plan, run=Run("history", rounds=6, round_seconds=10.0), round_s=10.0, peers=peers, faults=faults)
    assert not check(run_history(plan))
    with first_final_model_wins():
        assert {each.invariant for each in check(run_history(plan))} == {"final_models_cost_no_work"}


def test_each_invariant_applies_often_enough() -> None:
    applied = Counter(name for seed in FAST_SEEDS for name in examine(seed)[1])
    names = [each.__name__ for each in INVARIANTS]
    assert {name: applied[name] for name in names if applied[name] < MIN_APPLIED[name]} == {}


@pytest.mark.release
@pytest.mark.parametrize("mutation", MUTATIONS + DISHONEST_MUTATIONS, ids=lambda mutation: mutation.__name__)
def test_the_ordinary_seeds_find_a_bug_that_is_put_back(mutation: Mutation) -> None:
    seeds = DISHONEST_SEEDS if mutation in DISHONEST_MUTATIONS else HONEST_SEEDS
    with mutation():
        seed = next((seed for seed in seeds if check(run_history(generate(seed)))), None)
    assert seed is not None
    assert not check(run_history(generate(seed))), f"seed {seed} also fails without the bug"


def test_the_fast_seeds_cover_every_kind_of_fault() -> None:
    kinds = {type(fault) for seed in FAST_SEEDS for fault in generate(seed).faults}
    assert kinds == {*KINDS, LostDisk, RobustExport, Intrusion, StreamCut, DhtCut}


@pytest.mark.slow
def test_a_seed_gives_the_same_event_log_in_any_process() -> None:
    seed = max(FAST_SEEDS, key=lambda seed: len({type(fault) for fault in generate(seed).faults}))
    here = digest(run_history(generate(seed)))
    assert digest(run_history(generate(seed))) == here
    assert digest(run_history(generate(seed + 1))) != here
    elsewhere = subprocess.run(
        [sys.executable, "-m", "tests.histories", str(seed)],
        cwd=Path(__file__).parents[2],
        env={**os.environ, "PYTHONHASHSEED": "2" if os.environ.get("PYTHONHASHSEED") == "1" else "1"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert here in elsewhere.stdout, elsewhere.stderr
