"""The work counters decide the part of a difference that the delay of gossip does not explain."""

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from peer.averaging.catch_up import TRANSIT_SWEEPS, Gap, Side, check_mixing
from peer.errors import ProtocolError
from peer.membership.work_counter import WorkCounter
from peer.net.wire.peer_pb2 import Mixing

works = st.integers(0, 10**12)
counters = st.builds(lambda ann, ben: WorkCounter().add("ann", ann).add("ben", ben), works, works)
mixings = st.builds(Mixing, sweep_s=st.floats(0, 1e4), others_per_s=st.floats(0, 1e9))


def move(gap: Gap, pull: float) -> float:
    return pull * gap.averaged + gap.catch_up(gap.lacking)


@given(counters, counters, mixings, mixings, st.floats(0, 1))
def test_both_sides_end_at_the_same_point_between_them(
    one: WorkCounter, other: WorkCounter, first: Mixing, second: Mixing, pull: float
) -> None:
    ann, ben = Side("ann", one, first, pull), Side("ben", other, second, 1 - pull)
    moves = move(Gap.between(ann, ben), pull), move(Gap.between(ben, ann), 1 - pull)
    assert sum(moves) == pytest.approx(1) and min(moves) >= -1e-12


@given(works, works, mixings, mixings, st.floats(0, 1))
def test_a_partner_that_is_only_behind_leaves_a_model_half_of_its_work(
    shared: int, lead: int, first: Mixing, second: Mixing, pull: float
) -> None:
    behind = WorkCounter().add("gone", shared)
    gap = Gap.between(Side("ann", behind.add("gone", lead), first, pull), Side("ben", behind, second, 1 - pull))
    assert move(gap, pull) * lead <= (shared + lead) / 2 * (1 + 1e-9)


def test_a_heavy_peer_takes_back_its_own_work_after_a_crash() -> None:
    checkpoint = WorkCounter().add("gpu", 10_000)
    mixing = Mixing(sweep_s=5, others_per_s=1000)
    gap = Gap.between(Side("gpu", checkpoint, mixing, 0.01), Side("laptop", checkpoint.add("gpu", 50), mixing, 0.99))
    assert move(gap, 0.01) == 1


@given(st.integers(0, 100 * TRANSIT_SWEEPS), st.integers(0, 100 * TRANSIT_SWEEPS), st.floats(0, 1))
def test_work_in_transit_is_split_by_the_work_weights_alone(lacking: int, lead: int, pull: float) -> None:
    own = WorkCounter().add("ann", 5000 + lead).add("ben", 5000)
    partner = WorkCounter().add("ann", 5000).add("ben", 5000 + lacking)
    fast, slow = Mixing(sweep_s=1, others_per_s=10), Mixing(sweep_s=10, others_per_s=10)
    gap = Gap.between(Side("ann", own, fast, pull), Side("ben", partner, slow, 1 - pull))
    assert move(gap, pull) == pull and gap.count_arrived(own, partner, 0.5) == partner


def test_a_heavy_peer_takes_over_the_work_of_one_that_has_left() -> None:
    gpu = Side("gpu", WorkCounter().add("gpu", 10_000), Mixing(sweep_s=5), 0.01)
    laptop = Side("laptop", gpu.work.add("gone", 2000), Mixing(sweep_s=5, others_per_s=20), 0.99)
    assert move(Gap.between(gpu, laptop), 0.01) == 1
    assert move(Gap.between(laptop, gpu), 0.99) == 0


def test_a_backlog_that_another_delta_has_brought_is_not_added_again() -> None:
    gap = Gap(lacking=1000, own_transit=100)
    assert [gap.catch_up(each) for each in (1000, 600, 100, 0)] == [0.9, 0.5, 0, 0]


def test_a_backlog_is_counted_as_far_as_the_codec_has_carried_it() -> None:
    own = WorkCounter().add("ann", 50)
    partner = WorkCounter().add("ben", 1000)
    counts = []
    for _ in range(12):
        gap = Gap.between(Side("ann", own, Mixing(), 0.5), Side("ben", partner, Mixing(), 0.5))
        own = own.merge(gap.count_arrived(own, partner, 0.5), [0], 1)
        counts.append(own.work_of("ben"))
    assert counts[:3] == [500, 750, 875] and counts[-1] == 1000 and own.work_of("ann") == 50


@pytest.mark.parametrize("value", [-1.0, math.inf, math.nan])
@pytest.mark.parametrize("name", ["sweep_s", "others_per_s"])
def test_values_out_of_range_are_refused(name: str, value: float) -> None:
    with pytest.raises(ProtocolError):
        check_mixing(Mixing(**{name: value}))
