"""The counter equals the work in explicit sets of steps, whatever the order of steps, exchanges and downloads."""

import random

import pytest

from peer.errors import ProtocolError
from peer.membership.work_counter import MAX_ENTRIES, MAX_ROWS, MAX_UNKNOWN, WorkCounter
from peer.net.wire import peer_pb2
from peer.progress.token_count import MAX_TOKENS

SLICES = 4
BATCHES = {"ann": 1000, "ben": 30, "cat": 1, "dan": 1}


def send(counter: WorkCounter) -> WorkCounter:
    return WorkCounter.from_wire(counter.to_wire())


def work_in(slices: list[set[tuple[str, int]]]) -> int:
    return sum(BATCHES[name] for steps in slices for name, _ in steps) // SLICES


@pytest.mark.parametrize("seed", range(5))
def test_the_count_is_the_work_of_the_steps_that_have_reached_each_slice(seed: int) -> None:
    rng = random.Random(seed)
    counters = dict.fromkeys(BATCHES, WorkCounter())
    steps = {name: [set[tuple[str, int]]() for _ in range(SLICES)] for name in BATCHES}
    for number in range(200):
        one, other = rng.sample(list(BATCHES), 2)
        if rng.random() < 0.5:
            counters[one] = counters[one].add(one, BATCHES[one])
            steps[one] = [each | {(one, number)} for each in steps[one]]
        else:
            slices = rng.sample(range(SLICES), rng.randint(1, 2))
            counters[one] = counters[one].merge(send(counters[other].select(slices, SLICES)), slices, SLICES)
            for index in slices:
                steps[one][index] |= steps[other][index]
        assert counters[one].total == work_in(steps[one])
        assert counters[one].work_of(other) == work_in([{x for x in each if x[0] == other} for each in steps[one]])
        missing = [theirs - own for own, theirs in zip(steps[one], steps[other], strict=True)]
        assert counters[one].count_missing(counters[other]) == work_in(missing)
        assert WorkCounter.from_state_dict(counters[one].state_dict()) == counters[one]


def invent(keys: range, work: int) -> WorkCounter:
    return WorkCounter.from_wire(peer_pb2.WorkCounter(keys=keys, differences=[work] * len(keys)))


@pytest.mark.parametrize("work", [0, 1, 10**9])
def test_a_flood_of_empty_or_invented_entries_changes_nothing(work: int) -> None:
    own = WorkCounter().add("ann", 50)
    assert own.merge(invent(range(MAX_ENTRIES), work), [0], 1).to_wire() == own.to_wire()


@pytest.mark.parametrize("max_unknown", [64, MAX_UNKNOWN])
def test_a_trickle_of_invented_entries_is_bounded_and_leaves_room_for_members(max_unknown: int) -> None:
    counter = WorkCounter().add("ann", 50)
    for first in range(0, 2 * MAX_ENTRIES, 32):
        counter = counter.merge(invent(range(first, first + 32), 10**9), [0], 1, ["ann"], max_unknown)
    counter = counter.add("ben", 7).merge(WorkCounter().add("cat", 3), [0], 1, ["ann", "cat"], max_unknown)
    assert [counter.work_of(name) for name in ("ann", "ben", "cat")] == [50, 7, 3]
    assert len(counter.to_wire().keys) == max_unknown + 3


@pytest.mark.parametrize("work", [0, 1, 10**9])
def test_a_downloaded_counter_keeps_its_members_and_has_room_for_more(work: int) -> None:
    downloaded = invent(range(MAX_ENTRIES - 1), work).add("ann", 50)
    counter = downloaded.prune(["ann"]).add("ben", 7).merge(WorkCounter().add("cat", 3), [0], 1, ["ann", "cat"])
    assert [counter.work_of(name) for name in ("ann", "ben", "cat")] == [50, 7, 3]
    assert len(counter.to_wire().keys) == 3 + (MAX_UNKNOWN if work else 0)


def test_a_downloaded_counter_keeps_the_work_of_former_members() -> None:
    downloaded = invent(range(MAX_UNKNOWN), 5)
    assert downloaded.prune([]) == downloaded and WorkCounter().prune([]) == WorkCounter()


def test_members_that_this_peer_has_never_heard_of_are_counted() -> None:
    theirs = WorkCounter().add("absent", 5).add("just invited", 6)
    assert WorkCounter().merge(theirs, [0], 1, ["ann"], 64) == theirs


def test_a_newcomer_to_a_full_counter_is_counted() -> None:
    full = invent(range(MAX_ENTRIES), 1)
    assert send(full.add("ben", 7)).total == full.total + 7
    assert send(full.merge(WorkCounter().add("ben", 7), [0], 1, ["ben"])) == full


def test_a_thousand_peers_add_under_half_a_percent_to_a_slice_of_the_default_model() -> None:
    counter = WorkCounter()
    for number in range(1000):
        counter = counter.add(str(number), 10**10)
    assert counter.select([3], 16).to_wire().ByteSize() < 0.005 * 124e6 / 16 * 2.5 / 8


@pytest.mark.parametrize(
    ("keys", "differences"),
    [
        ([1], []),
        ([1, 2], [5, 5, 5]),
        ([1, 1], [5, 5]),
        ([1], [5, -6]),
        ([1], [MAX_TOKENS, 2**63 - 1]),
        ([1], [MAX_TOKENS + 1]),
        ([1], [0] * (MAX_ROWS + 1)),
        (range(MAX_ENTRIES + 1), [0] * (MAX_ENTRIES + 1)),
    ],
)
def test_a_malformed_counter_is_refused(keys: list[int], differences: list[int]) -> None:
    with pytest.raises(ProtocolError):
        WorkCounter.from_wire(peer_pb2.WorkCounter(keys=keys, differences=differences))
