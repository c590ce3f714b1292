"""The counter equals the work in explicit sets of steps, whatever the order of steps, exchanges and downloads."""

from __future__ import annotations

import random

import pytest

from peer.errors import ProtocolError
from peer.net.records.token_count import MAX_TOKENS
from peer.net.records.work_counter import MAX_ENTRIES, MAX_ROWS, WorkCounter
from peer.net.wire import peer_pb2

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
        assert WorkCounter.from_hex(counters[one].to_hex()) == counters[one]


def test_work_beyond_the_limit_of_one_exchange_is_counted_by_later_ones() -> None:
    counter = WorkCounter()
    totals = []
    for _ in range(4):
        counter = counter.merge(WorkCounter().add("ann", 1000), [2], SLICES, max_gain=100)
        totals.append(counter.total)
    assert totals == [100, 200, 250, 250]


def test_invented_peers_neither_displace_real_work_nor_keep_a_newcomer_from_counting() -> None:
    flood = WorkCounter.from_wire(peer_pb2.WorkCounter(keys=range(MAX_ENTRIES), differences=[1] * MAX_ENTRIES))
    full = WorkCounter().add("ann", 50).merge(flood, [0], 1)
    assert full.work_of("ann") == 50
    assert send(full.add("ben", 7)).total == full.total + 7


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
