"""A model is confirmed only by the weights of a majority, whatever the order in which peers come and go."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from peer.membership.final_model import find_finishers
from peer.membership.quorum import ABSENCE_S, Quorum
from peer.net.records.liveness import LIFE_S
from peer.net.records.member import Claims, Member
from peer.net.records.summary import StateSummary
from peer.node.verdict import Outcome, Verdict, has_agreed, judge
from peer.progress.fingerprint import SIZE, Fingerprint
from peer.progress.stage import Stage

ORIGIN = (0.0,) * SIZE


def model(offset: float = 0.0, stage: Stage = Stage.UNCONFIRMED, frozen: float = 0.0) -> StateSummary:
    """Return a model that has been trained over a distance of 1, and lies `offset` to the side."""
    padding = (0.0,) * (SIZE - 2)
    fingerprint = Fingerprint((1.0, offset, *padding), (frozen, 0.0, *padding))
    return StateSummary(stage=stage, fingerprint=fingerprint)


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


def finishers_of(quorum: Quorum) -> dict[str, StateSummary]:
    return find_finishers({name: each.summary for name, each in quorum.known.items()}, ORIGIN)


def judge_by(quorum: Quorum, own: StateSummary, names: dict[str, str] | None = None) -> Verdict:
    return judge(quorum, finishers_of(quorum), own, ORIGIN, names or {})


BEN, CAT, DAN = (record(name) for name in ("ben", "cat", "dan"))
CLOSE_BEN = record("ben", model(0.01))


@pytest.mark.parametrize(
    ("member_lists", "with_node", "without_node"),
    [
        ([], True, True),
        ([[BEN], [CLOSE_BEN]], True, True),
        ([[BEN], [record("ben", model(0.01), has_left=True)], []], True, True),
        ([[BEN], [CLOSE_BEN], []], True, True),
        ([[BEN], [record("ben", has_left=True)]], True, True),
        ([[BEN], [record("ben", model(0.3, Stage.ENDED), has_left=True)]], True, True),
        ([[CLOSE_BEN, record("eve", model(0.3))]], True, True),
        ([[BEN, CAT], [CLOSE_BEN]], True, False),
        ([[BEN, CAT, DAN], [BEN], [BEN], [CLOSE_BEN]], True, False),
        ([[BEN], [], [], []], True, False),
        ([[BEN], []], False, False),
        ([[record("ben", model(0.3))]], False, False),
        ([[record("ben", model(stage=Stage.ENDED))]], True, True),
        ([[record("ben", model(0.3, Stage.FINAL)), record("cat", model()), record("dan", model())]], False, False),
        ([[BEN, CAT, DAN], [record("ben", model(stage=Stage.FINAL))]], True, False),
        ([[record("ben", model(frozen=0.1))]], False, False),
        ([[record("ben", model(0.3), has_left=True)], [], [], []], False, False),
        ([[BEN, CAT, DAN], [BEN, record("cat", age_s=55)], [CLOSE_BEN]], False, False),
    ],
)
def test_one_model_takes_a_majority_of_those_who_have_not_left(
    member_lists: list[list[Member]], with_node: bool, without_node: bool
) -> None:
    for reaches_node, is_one_model in ((True, with_node), (False, without_node)):
        quorum = observe(*member_lists, reaches_node=reaches_node)
        verdict = judge_by(quorum, model())
        assert (verdict.outcome is Outcome.ONE_MODEL) == is_one_model
        assert judge_by(Quorum.from_state_dict(quorum.state_dict()), model()) == verdict


def test_those_who_were_absent_are_named() -> None:
    quorum = observe([BEN, CAT, DAN], [CLOSE_BEN, record("dan", has_left=True)])
    assert "absent: 2 peers (Daniel, cat)" in judge_by(quorum, model(), {"ben": "Benno", "dan": "Daniel"}).detail


@pytest.mark.parametrize(
    ("others", "is_over"),
    [
        ([], True),
        ([model(0.001, Stage.ENDED), model(0.002, Stage.ENDED)], True),
        ([model(0.001, Stage.ENDED), model(0.015, Stage.ENDED)], False),
        ([model(0.001, Stage.ENDED), StateSummary()], False),
        ([model(0.015, Stage.FINAL), StateSummary(), StateSummary()], True),
        ([model(0.3, Stage.FINAL), model(), model()], False),
    ],
)
def test_averaging_ends_when_all_agree_or_the_run_has_ended_on_this_model(
    others: list[StateSummary], is_over: bool
) -> None:
    quorum = observe([record(str(index), each) for index, each in enumerate(others)])
    assert has_agreed(quorum, finishers_of(quorum), model(stage=Stage.ENDED), ORIGIN) == is_over


@given(st.lists(st.integers(0, 2), min_size=2, max_size=9))
def test_only_the_side_of_the_public_node_is_confirmed_in_a_partition(sides: list[int]) -> None:
    def is_confirmed(own: int) -> bool:
        others = [index for index in range(len(sides)) if index != own]
        before = [record(str(index)) for index in others]
        after = [record(str(index), model(sides[index])) for index in others if sides[index] == sides[own]]
        quorum = observe(before, after, after, after, reaches_node=sides[own] == 0)
        return judge_by(quorum, model(sides[own])).outcome is Outcome.ONE_MODEL

    assert all(is_confirmed(index) == (side == 0 or len(set(sides)) == 1) for index, side in enumerate(sides))


@pytest.mark.parametrize(("tokens", "advice"), [(100, "--serve"), (200, "peer run amend --rounds 13")])
def test_a_peer_that_has_missed_the_end_is_told_how_to_get_the_model_or_to_keep_its_work(
    tokens: int, advice: str
) -> None:
    quorum = observe([record("ben", replace(model(0.3, Stage.FINAL), round=12, tokens=100), has_left=True)])
    assert advice in judge_by(quorum, replace(model(), round=12, tokens=tokens)).detail
