"""The invariants hold in generated histories, and a history depends only on its seed."""

from __future__ import annotations

import os
import subprocess
import sys
from collections import Counter
from dataclasses import replace
from functools import cache
from pathlib import Path

import pytest

from tests.histories.faults import KINDS, LostDisk, Partition, RobustExport
from tests.histories.generate import (
    FIRST_AUXILIARY_SEED,
    FIRST_DISHONEST_SEED,
    FIRST_LARGE_SEED,
    generate,
    generate_plain,
)
from tests.histories.invariants import INVARIANTS, Violation, check, find_applied
from tests.histories.mutations import DISHONEST_MUTATIONS, MUTATIONS, Mutation
from tests.histories.run import run_history
from tests.histories.timeline import digest

FAST_SEEDS = range(36)
SLOW_SEEDS = range(36, 300)
DISHONEST_SEEDS = range(FIRST_DISHONEST_SEED, FIRST_DISHONEST_SEED + 36)

AUXILIARY_SEEDS = range(FIRST_AUXILIARY_SEED, FIRST_AUXILIARY_SEED + 40)

LARGE_SEEDS = [FIRST_LARGE_SEED + each for each in (0, 4, 5, 2, 11)]
"""Two partitions, a rollback, intruders, and the loss of a third of the swarm."""

PLAIN_SEEDS = [794, 850, 997, 1395, 1434, 1438, 1666, 1755, 2407, 3069, 3168, 3505, 3720, 4261]
"""Seeds of `generate_plain` that have found bugs that no earlier seed finds."""

MIN_APPLIED = {
    "reported_models_are_equal": 24,
    "cut_off_peers_report_no_success": 0,
    "swarm_exports_are_honest": 2,
    "auxiliaries_serve_the_final_model": 0,
    "exports_match_their_donor": 12,
    "trained_models_are_kept": 34,
    "joiners_get_recent_models": 24,
    "checkpoints_are_used": 10,
    "optimizer_states_are_restored": 3,
    "joiners_start_no_history": 12,
    "every_peer_finishes": 36,
    "remaining_peers_agree": 10,
    "all_peers_agree_in_the_end": 24,
    "peers_in_contact_converge": 4,
    "silence_raises_an_alarm": 34,
    "nothing_is_left_behind": 36,
    "exceptions_are_expected": 36,
    "exceptions_are_seen": 4,
    "intruders_decide_nothing": 0,
}
"""The number of fast seeds in which each invariant must have something to check. None of them has an intruder
or an auxiliary peer.
"""


@cache
def examine(seed: int) -> tuple[list[Violation], set[str]]:
    history = run_history(generate(seed))
    return check(history), find_applied(history)


@pytest.mark.parametrize(
    "seed",
    [
        *FAST_SEEDS,
        *(
            pytest.param(seed, marks=pytest.mark.slow)
            for seed in (*LARGE_SEEDS, *SLOW_SEEDS, *DISHONEST_SEEDS, *AUXILIARY_SEEDS)
        ),
    ],
)
def test_the_invariants_hold(seed: int) -> None:
    violations, applied = examine(seed)
    assert not violations, f"seed {seed} has failed; replay it with: python -m tests.histories {seed}"
    assert seed not in DISHONEST_SEEDS or "intruders_decide_nothing" in applied
    assert seed not in LARGE_SEEDS or {"reported_models_are_equal", "remaining_peers_agree"} <= applied


@pytest.mark.slow
@pytest.mark.parametrize("seed", PLAIN_SEEDS)
def test_the_invariants_hold_in_histories_that_once_failed(seed: int) -> None:
    violations = check(run_history(generate_plain(seed)))
    assert not violations, f"seed {seed} has failed; replay it with: python -m tests.histories {seed} --plain"


@pytest.mark.slow
def test_the_invariants_hold_if_a_partition_outlasts_the_run() -> None:
    plan = generate(5)
    peers = tuple(replace(each, start_s=0.0, max_steps=None, serve=False) for each in plan.peers)
    history = run_history(replace(plan, peers=peers, faults=(Partition(1, 40.0, 600.0, (1, 2)),)))
    assert not check(history) and "cut_off_peers_report_no_success" in find_applied(history)
    assert [each.is_one_model for each in history.lives[:3]] == [each.peer == 0 for each in history.lives[:3]]


def test_each_invariant_applies_often_enough() -> None:
    applied = Counter(name for seed in FAST_SEEDS for name in examine(seed)[1])
    names = [each.__name__ for each in INVARIANTS]
    assert {name: applied[name] for name in names if applied[name] < MIN_APPLIED[name]} == {}


@pytest.mark.slow
@pytest.mark.parametrize("mutation", MUTATIONS + DISHONEST_MUTATIONS, ids=lambda mutation: mutation.__name__)
def test_the_ordinary_seeds_find_a_bug_that_is_put_back(mutation: Mutation) -> None:
    seeds = DISHONEST_SEEDS if mutation in DISHONEST_MUTATIONS else (*FAST_SEEDS, *SLOW_SEEDS)
    with mutation():
        seed = next((seed for seed in seeds if check(run_history(generate(seed)))), None)
    assert seed is not None
    assert not check(run_history(generate(seed))), f"seed {seed} also fails without the bug"


def test_the_fast_seeds_cover_every_kind_of_fault() -> None:
    assert {type(fault) for seed in FAST_SEEDS for fault in generate(seed).faults} == {*KINDS, LostDisk, RobustExport}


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
