"""The invariants hold in generated histories, and a history depends only on its seed."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.histories.faults import KINDS
from tests.histories.generate import FIRST_DISHONEST_SEED, generate
from tests.histories.invariants import check
from tests.histories.mutations import DISHONEST_MUTATIONS, MUTATIONS, Mutation
from tests.histories.run import run_history
from tests.histories.timeline import digest

FAST_SEEDS = range(36)
SLOW_SEEDS = [*range(36, 400), 794, 850, 997, 1395, 1434, 1438, 1666, 1755, 3168, 3720, 4261]
"""The last ones have found bugs that no earlier seed finds."""

DISHONEST_SEEDS = range(FIRST_DISHONEST_SEED, FIRST_DISHONEST_SEED + 42)


@pytest.mark.parametrize(
    "seed", [*FAST_SEEDS, *(pytest.param(seed, marks=pytest.mark.slow) for seed in (*SLOW_SEEDS, *DISHONEST_SEEDS))]
)
def test_the_invariants_hold(seed: int) -> None:
    violations = check(run_history(generate(seed)))
    assert not violations, f"seed {seed} has failed; replay it with: python -m tests.histories {seed}"


@pytest.mark.slow
@pytest.mark.parametrize("mutation", MUTATIONS + DISHONEST_MUTATIONS, ids=lambda mutation: mutation.__name__)
def test_the_ordinary_seeds_find_a_bug_that_is_put_back(mutation: Mutation) -> None:
    seeds = DISHONEST_SEEDS if mutation in DISHONEST_MUTATIONS else (*FAST_SEEDS, *SLOW_SEEDS)
    with mutation():
        seed = next((seed for seed in seeds if check(run_history(generate(seed)))), None)
    assert seed is not None
    assert not check(run_history(generate(seed))), f"seed {seed} also fails without the bug"


def test_the_fast_seeds_cover_every_kind_of_fault() -> None:
    assert {type(fault) for seed in FAST_SEEDS for fault in generate(seed).faults} == set(KINDS)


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
