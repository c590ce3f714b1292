"""`peer.replica.checkpoints.retention`: which checkpoints survive pruning after every save."""

import math
from dataclasses import replace
from itertools import accumulate, pairwise

from hypothesis import given
from hypothesis import strategies as st

from peer.progress.validation import Validation
from peer.replica.checkpoints.retention import CheckpointInfo, default_budget, keeps_optimizer, plan_retention

CHECKPOINTS = st.builds(
    CheckpointInfo,
    time=st.integers(0, 10**6),  # in any order: clocks can be set back
    weights_bytes=st.just(1),
    optimizer_bytes=st.just(4),
    kind=st.sampled_from(["regular", "best", "replaced"]),
    validation=st.none() | st.builds(Validation, st.integers(1, 9), st.just(0), st.sampled_from("ab")),
    measured=st.booleans(),
)


def prune(disk: list[CheckpointInfo], max_bytes: float) -> list[CheckpointInfo]:
    plan = zip(disk, plan_retention(disk, max_bytes), strict=True)
    return [each if keeps_optimizer(why) else replace(each, optimizer_bytes=0) for each, why in plan if why]


def lowest_losses(checkpoints: list[CheckpointInfo]) -> dict[str, float]:
    measured = [each.validation for each in checkpoints if each.measured and each.validation]
    return {one.dataset: min(each.loss for each in measured if each.dataset == one.dataset) for one in measured}


def kept_ages(times: list[int], max_bytes: float) -> list[float]:
    disk = list[CheckpointInfo]()
    for time in times:
        disk = prune([CheckpointInfo(time=time, weights_bytes=1, optimizer_bytes=4), *disk], max_bytes)
    return [times[-1] - each.time + 1 for each in disk]


@given(st.lists(CHECKPOINTS, max_size=25, unique_by=lambda each: each.time), st.integers(0, 25))
def test_the_latest_best_and_last_replaced_survive_any_budget(saves: list[CheckpointInfo], max_bytes: int) -> None:
    disk, written = list[CheckpointInfo](), list[CheckpointInfo]()
    for new in saves:
        disk, written = prune([new, *disk], max_bytes), [new, *written]
        assert lowest_losses(disk) == lowest_losses(written)
        assert {*[each for each in written if each.kind == "regular"][:1]} <= {*disk}
        assert {*[each.time for each in written if each.kind == "replaced"][:1]} <= {each.time for each in disk}
        assert sum(each.size_bytes for each in disk) <= max(max_bytes, 5 + 1 + len(lowest_losses(written)))
        assert prune(disk, max_bytes) == disk


@given(st.lists(st.integers(1, 10**4), min_size=1, max_size=80))
def test_with_enough_room_every_age_is_covered_within_a_factor_of_two(intervals: list[int]) -> None:
    times = list(accumulate(intervals))
    ages = kept_ages(times, math.inf)
    assert all(any(1 <= age / (times[-1] - time + 1) <= 2 for age in ages) for time in times)
    assert len(ages) <= 4 + 2 * math.log2(ages[-1])


def test_ever_new_validation_sets_do_not_fill_the_disk() -> None:
    disk = list[CheckpointInfo]()
    for time in range(100):
        new = CheckpointInfo(time=time, weights_bytes=1, validation=Validation(1.0, time, str(time)), measured=True)
        disk = prune([new, *disk], 10)
    assert len(disk) <= 10 and {0, 96, 97, 98, 99} <= {each.time for each in disk}


def test_the_default_budget_spreads_the_history_over_a_month() -> None:
    times = list(range(0, 30 * 86_400, 1800))
    ages = kept_ages(times, default_budget(1, 4))
    assert ages[-1] > times[-1]
    assert max(older / younger for younger, older in pairwise(ages[1:])) < 5


def test_abandoned_checkpoints_are_deleted_first() -> None:
    def info(time: int, loss: float, generation: int = 0, is_abandoned: bool = False) -> CheckpointInfo:
        found = CheckpointInfo(time=time, weights_bytes=1, validation=Validation(loss, 0, "a"), measured=True)
        return replace(found, generation=generation, is_abandoned=is_abandoned)

    abandoned = [info(990, 5.0, is_abandoned=True), info(900, 1.0, is_abandoned=True)]
    disk = [info(1000, 2.0, generation=7), *abandoned, info(700, 2.5), info(600, 3.0), info(0, 4.0)]
    assert prune(disk, 4) == [each for each in disk if not each.is_abandoned]
    assert prune(disk, 6) == disk
