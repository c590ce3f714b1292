"""A model is confirmed only by the final weights of a majority, whatever the order in which peers come and go."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from peer.membership.quorum import ABSENCE_S, Quorum
from peer.net.records.fingerprint import SIZE, Fingerprint
from peer.net.records.liveness import LIFE_S
from peer.net.records.member import Claims, Member
from peer.net.records.summary import StateSummary
from peer.node.verdict import has_agreed, judge

ORIGIN = (0.0,) * SIZE


def model(offset: float = 0.0, is_final: bool = True, frozen: float = 0.0) -> StateSummary:
    """Return a model that has been trained over a distance of 1, and lies `offset` to the side."""
    padding = (0.0,) * (SIZE - 2)
    fingerprint = Fingerprint((1.0, offset, *padding), (frozen, 0.0, *padding))
    return StateSummary(is_done=True, is_final=is_final, fingerprint=fingerprint)


def record(name: str, summary: StateSummary | None = None, has_left: bool = False, age_s: float = 0.0) -> Member:
    addresses = () if has_left else ("here:1",)
    return Member("run", name, addresses, 0, 0, LIFE_S - age_s, Claims(state=summary or StateSummary()))


def observe(*member_lists: list[Member], reaches_node: bool = True) -> Quorum:
    """Return the quorum after reading each list. A member that is missing from three lists in a row is forgotten."""
    quorum = Quorum()
    for records in member_lists:
        quorum = quorum.observe(records, 0.0)
        quorum = quorum.count_absence(ABSENCE_S) if reaches_node else quorum
    return quorum


BEN, CAT, DAN = (record(name) for name in ("ben", "cat", "dan"))
FINAL_BEN = record("ben", model(0.01))


@pytest.mark.parametrize(
    ("member_lists", "with_node", "without_node"),
    [
        ([], True, True),
        ([[BEN], [FINAL_BEN]], True, True),
        ([[BEN], [record("ben", model(0.01), has_left=True)], []], True, True),
        ([[BEN], [FINAL_BEN], []], True, True),
        ([[BEN], [record("ben", has_left=True)]], True, True),
        ([[BEN], [record("ben", model(0.3, is_final=False), has_left=True)]], True, True),
        ([[FINAL_BEN, record("eve", model(0.3))]], True, True),
        ([[BEN, CAT], [FINAL_BEN]], True, False),
        ([[BEN, CAT, DAN], [BEN], [BEN], [FINAL_BEN]], True, False),
        ([[BEN], [], [], []], True, False),
        ([[BEN], []], False, False),
        ([[record("ben", model(0.3))]], False, False),
        ([[record("ben", model(is_final=False))]], False, False),
        ([[record("ben", model(frozen=0.1))]], False, False),
        ([[record("ben", model(0.3), has_left=True)], [], [], []], False, False),
        ([[BEN, CAT, DAN], [BEN, record("cat", age_s=55)], [FINAL_BEN]], False, False),
    ],
)
def test_one_model_takes_a_majority_of_those_who_have_not_left(
    member_lists: list[list[Member]], with_node: bool, without_node: bool
) -> None:
    for reaches_node, is_one_model in ((True, with_node), (False, without_node)):
        quorum = observe(*member_lists, reaches_node=reaches_node)
        verdict = judge(quorum, model(), ORIGIN, {})
        assert verdict.is_one_model == is_one_model
        assert judge(Quorum.from_state_dict(quorum.state_dict()), model(), ORIGIN, {}) == verdict


def test_those_who_were_absent_are_named() -> None:
    quorum = observe([BEN, CAT, DAN], [FINAL_BEN, record("dan", has_left=True)])
    assert "absent: 2 peers (Daniel, cat)" in judge(quorum, model(), ORIGIN, {"ben": "Benno", "dan": "Daniel"}).detail


@pytest.mark.parametrize(
    ("others", "is_over"),
    [
        ([], True),
        ([model(0.001, False), model(0.002, False)], True),
        ([model(0.001, False), model(0.015, False)], False),
        ([model(0.001, False), StateSummary()], False),
        ([model(0.015), StateSummary()], True),
        ([model(0.015), StateSummary(), StateSummary()], False),
    ],
)
def test_averaging_ends_when_all_agree_or_a_majority_has_given_up(others: list[StateSummary], is_over: bool) -> None:
    quorum = observe([record(str(index), each) for index, each in enumerate(others)])
    assert has_agreed(quorum, model(is_final=False), ORIGIN) == is_over


@given(st.lists(st.integers(0, 2), min_size=2, max_size=9))
def test_only_the_side_of_the_public_node_is_confirmed_in_a_partition(sides: list[int]) -> None:
    def is_confirmed(own: int) -> bool:
        others = [index for index in range(len(sides)) if index != own]
        before = [record(str(index)) for index in others]
        after = [record(str(index), model(sides[index])) for index in others if sides[index] == sides[own]]
        quorum = observe(before, after, after, after, reaches_node=sides[own] == 0)
        return judge(quorum, model(sides[own]), ORIGIN, {}).is_one_model

    assert all(is_confirmed(index) == (side == 0 or len(set(sides)) == 1) for index, side in enumerate(sides))
