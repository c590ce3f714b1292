"""A model is confirmed only by the final weights of a majority, whatever the order in which peers come and go."""

from __future__ import annotations

from dataclasses import replace
from itertools import combinations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from peer.membership.quorum import Quorum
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


def observe(*member_lists: list[Member]) -> Quorum:
    """Return the quorum after reading each list, at intervals in which a silent member is forgotten."""
    quorum = Quorum()
    for index, records in enumerate(member_lists):
        now_s = 2 * LIFE_S * index
        quorum = quorum.observe([replace(each, expires_s=now_s + each.expires_s) for each in records], now_s)
    return quorum


BEN, CAT, DAN = (record(name) for name in ("ben", "cat", "dan"))
PAUSED = StateSummary()
STOPPED = StateSummary(is_done=True)


@pytest.mark.parametrize(
    ("member_lists", "is_one_model"),
    [
        ([], True),
        ([[BEN], [record("ben", model(0.01))]], True),
        ([[BEN], [record("ben", model(0.01), has_left=True)], []], True),
        ([[BEN], [record("ben", STOPPED, has_left=True)], []], True),
        ([[BEN, CAT], [record("ben", model()), record("cat", PAUSED, has_left=True)]], True),
        ([[record("ben", model()), record("eve", model(0.3))]], True),
        ([[BEN, CAT, DAN], [BEN, CAT], [record("ben", model())]], True),
        ([[BEN], []], False),
        ([[BEN], [record("ben", PAUSED, has_left=True)], []], False),
        ([[record("ben", model(0.3))]], False),
        ([[record("ben", model(is_final=False))]], False),
        ([[record("ben", model(frozen=0.1))]], False),
        ([[record("ben", model(0.3), has_left=True)], []], False),
        ([[BEN, CAT, DAN], [record("ben", model())]], False),
        ([[BEN, CAT, DAN], [BEN, record("cat", age_s=55)], [record("ben", model())]], False),
    ],
)
def test_one_model_is_reported_only_with_a_majority(member_lists: list[list[Member]], is_one_model: bool) -> None:
    quorum = observe(*member_lists)
    assert judge(quorum, model(), ORIGIN).is_one_model == is_one_model
    assert judge(Quorum.from_state_dict(quorum.state_dict()), model(), ORIGIN).is_one_model == is_one_model


def test_a_goodbye_no_longer_counts_after_an_absence() -> None:
    quorum = observe([BEN], [record("ben", STOPPED, has_left=True)])
    assert not judge(quorum.after_absence(), model(), ORIGIN).is_one_model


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
def test_two_sides_of_a_partition_are_never_both_confirmed(sides: list[int]) -> None:
    def is_confirmed(own: int) -> bool:
        others = [index for index in range(len(sides)) if index != own]
        before = [record(str(index)) for index in others]
        after = [record(str(index), model(sides[index])) for index in others if sides[index] == sides[own]]
        return judge(observe(before, after, after), model(sides[own]), ORIGIN).is_one_model

    confirmed = [index for index in range(len(sides)) if is_confirmed(index)]
    assert all(sides[one] == sides[other] for one, other in combinations(confirmed, 2))
    assert confirmed == [index for index, side in enumerate(sides) if 2 * sides.count(side) > len(sides)]
