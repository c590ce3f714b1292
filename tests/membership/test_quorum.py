"""`peer.membership.quorum`: two groups are never both a majority, whatever the size of the swarm."""

from __future__ import annotations

import random
from collections.abc import Iterable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from peer.membership.quorum import MAX_VOTERS, Presence, Quorum, Result, count_votes, find_majority
from peer.net.dht_keys import key_of
from peer.net.records.liveness import LIFE_S
from peer.net.records.member import Claims, Member
from peer.net.records.summary import StateSummary


def ballots(yes: int, no: int = 0, silent: int = 0) -> dict[str, bool | None]:
    return {str(index): each for index, each in enumerate([*[True] * yes, *[False] * no, *[None] * silent])}


def records(names: Iterable[object], now_s: float, summary: StateSummary | None = None) -> list[Member]:
    claims = Claims(state=summary or StateSummary())
    return [Member("run", str(name), ("host:1",), 0, 0, now_s + LIFE_S, claims) for name in names]


@given(st.integers(0, 9), st.integers(0, 9), st.integers(0, 9))
def test_the_result_is_unknown_exactly_if_the_silent_members_could_change_it(yes: int, no: int, silent: int) -> None:
    could_be = {2 * (yes + more) > yes + no + silent for more in range(silent + 1)}
    vote = count_votes(ballots(yes, no, silent))
    assert (vote.result is Result.UNKNOWN) == (len(could_be) == 2 or not yes + no + silent)
    assert len(vote.holders) == yes and vote.is_majority == (could_be == {True})


def test_the_reason_gives_the_counts() -> None:
    assert count_votes(ballots(3, 1)).reason == "3 of 4 members agree"
    assert (
        count_votes(ballots(3, 1, 2), 90).reason == "3 of 6 members agree in a sample of about 90, and 2 did not answer"
    )
    assert count_votes({}).result is Result.UNKNOWN


@pytest.mark.parametrize("members", [70, 100, 1000])
def test_a_sample_rarely_takes_half_of_the_swarm_for_a_majority_and_rarely_misses_four_fifths(members: int) -> None:
    rng = random.Random(members)

    def share_of_majorities(holders: float) -> float:
        samples = [rng.sample(range(members), MAX_VOTERS) for _ in range(1000)]
        votes = [count_votes({str(at): at < holders * members for at in each}, members) for each in samples]
        return sum(each.is_majority for each in votes) / len(votes)

    assert share_of_majorities(0.5) <= 0.005 and share_of_majorities(0.8) >= 0.95


def test_a_sample_that_holds_most_members_needs_no_margin() -> None:
    assert count_votes(ballots(5, 2), members=8).is_majority
    assert count_votes(ballots(4, 0), members=8).result is Result.UNKNOWN
    assert count_votes(ballots(0, 4), members=8).result is Result.NO


@given(st.lists(st.none() | st.integers(0, 2), max_size=9))
def test_the_most_common_value_wins_if_most_members_hold_it(values: list[int | None]) -> None:
    vote = find_majority(dict(zip("abcdefghi", values, strict=False)), int.__eq__)
    most = max(map(values.count, range(3)))
    assert len(vote.holders) == most and vote.is_majority == (2 * most > len(values))


@pytest.mark.parametrize(("members", "side"), [(50, 18), (50, 25), (60, 29), (400, 150), (400, 200)])
def test_the_smaller_side_of_a_partition_never_becomes_a_majority(members: int, side: int) -> None:
    def is_confirmed(others: range, secret: int) -> bool:
        quorum = Quorum(secret).observe(records(range(1, members), 0.0), 0.0, members)
        for now_s in (30.0, 100.0, 1000.0):
            quorum = Quorum.from_state_dict(quorum.state_dict())
            quorum = quorum.observe(records(others, now_s), now_s, len(others) + 1)
        return quorum.count(set(map(str, others)), own=True).is_majority

    assert not any(is_confirmed(range(1, side), secret) for secret in range(20))
    assert all(is_confirmed(range(1, members - members // 8), secret) for secret in range(20))


def test_a_swarm_can_shrink_and_be_replaced_a_few_members_at_a_time() -> None:
    quorum = Quorum()
    for step, (first, count) in enumerate(
        [(0, 400), (40, 360), (80, 320), *((100 + 5 * at, 300 - 10 * at) for at in range(30))]
    ):
        for now_s in (600.0 * step, 600.0 * step + 1):
            online = records(range(first, first + count), now_s)
            quorum = quorum.observe(online, now_s, count + 1)
        assert len(quorum.known) == min(count, MAX_VOTERS) or count > MAX_VOTERS
    assert set(quorum.known) == {each.peer_id for each in online} and not quorum.size


def test_a_member_is_forgotten_only_after_a_complete_lookup_and_a_long_silence() -> None:
    quorum = Quorum().observe(records("abc", 0.0), 0.0)

    def is_remembered(now_s: float, is_complete: bool = True) -> bool:
        return "c" in quorum.observe(records("ab", now_s), now_s, is_complete=is_complete).known

    assert is_remembered(2 * LIFE_S - 1) and is_remembered(1000.0, is_complete=False)
    assert not is_remembered(2 * LIFE_S + 1)


def test_a_record_that_is_overdue_does_not_count_as_online() -> None:
    quorum = Quorum().observe([*records("a", -50.0), *records("b", 0.0)], 0.0)
    assert [quorum.known[name].presence for name in "ab"] == [Presence.SILENT, Presence.ONLINE]
    assert quorum.find_holders(lambda _: True) == {"b"}
    assert quorum.count([], own=None).reason == "0 of 2 members agree, and 1 did not answer"


def test_the_sample_of_a_large_swarm_depends_on_the_secret_and_needs_few_keys() -> None:
    online = records(range(1000), 0.0)
    one, other = (set(Quorum(secret).observe(online, 0.0, 1001).known) for secret in (12345, 54320))
    assert len(one) == MAX_VOTERS and len(one & other) < MAX_VOTERS / 2
    assert len({key_of(name, 1000) for name in one}) <= 12
