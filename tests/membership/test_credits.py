"""`peer.membership.credits`: a member cannot claim the work of the others."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from peer.membership.credits import TOLERANCE, Credit, claim_work, split_work, update_credits
from peer.net.records.member import Claims, Member


def credit(claims: list[int], tokens: int, known: tuple[Credit, ...] = ()) -> tuple[Credit, ...]:
    names = {str(index): f"member {index}" for index in range(max(len(claims), len(known)))}
    records = [
        Member("run", str(index), ("host:1",), 0, 0, 0.0, Claims(work=work)) for index, work in enumerate(claims)
    ]
    return update_credits(known, names, records, tokens)


def by_member(credits: tuple[Credit, ...]) -> list[int]:
    return [each.work for each in sorted(credits, key=lambda each: int(each.peer_id))]


WORK = st.lists(st.integers(0, 10**9), min_size=1, max_size=30)


@given(WORK)
def test_honest_members_are_credited_in_full_however_unequal_they_are(work: list[int]) -> None:
    assert by_member(credit(work, sum(work))) == work


@given(WORK)
def test_a_false_claim_gains_only_the_tolerance(work: list[int]) -> None:
    liar, *others = by_member(credit([10**18, *work[1:]], sum(work)))
    assert liar + sum(others) <= TOLERANCE * sum(work)
    assert all(found >= min(true, liar - 1) for found, true in zip(others, work[1:], strict=True))


def test_one_liar_among_twenty_equal_members_gets_a_quarter() -> None:
    assert by_member(credit([10**18, *[100] * 19], 2000)) == [600, *[100] * 19]


def test_a_rollback_does_not_erase_the_credit_of_members_who_have_left() -> None:
    rolled_back = credit([], 10, credit([500, 300], 800))
    assert by_member(credit([], 800, rolled_back)) == [500, 300]


def test_a_new_identity_inherits_only_the_work_that_no_member_is_credited_with() -> None:
    split = split_work(split_work(split_work({}, "revoked", 100), "first", 120), "second", 123)
    assert claim_work(split, "second", {"first", "second"}) == 103
    assert claim_work(split_work(split, "first", 130), "first", {"first", "second"}) == 127
