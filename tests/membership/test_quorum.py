"""`peer.membership.quorum`: who counts and what a majority is, whatever the size of the swarm."""

import random
from collections.abc import Iterable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from peer.membership.quorum import ABSENCE_S, MAX_VOTERS, Presence, Quorum, QuorumResult, count_votes, find_majority
from peer.net.dht_keys import key_of
from peer.net.records.liveness import LIFE_S
from peer.net.records.member import Claims, Member
from peer.net.records.summary import StateSummary
from peer.progress.stage import Stage


def ballots(yes: int, no: int = 0, silent: int = 0) -> dict[str, bool | None]:
    return {str(index): each for index, each in enumerate([*[True] * yes, *[False] * no, *[None] * silent])}


def records(names: Iterable[object], now_s: float, summary: StateSummary | None = None) -> list[Member]:
    claims = Claims(state=summary or StateSummary())
    return [Member("run", str(name), ("host:1",), 0, 0, now_s + LIFE_S, claims) for name in names]


@given(st.integers(0, 9), st.integers(0, 9), st.integers(0, 9))
def test_the_result_is_unknown_exactly_if_the_silent_members_could_change_it(yes: int, no: int, silent: int) -> None:
    could_be = {2 * (yes + more) > yes + no + silent for more in range(silent + 1)}
    vote = count_votes(ballots(yes, no, silent))
    assert (vote.result is QuorumResult.UNKNOWN) == (len(could_be) == 2 or not yes + no + silent)
    assert len(vote.holders) == yes and vote.is_majority == (could_be == {True})


def test_the_reason_gives_the_counts() -> None:
    assert count_votes(ballots(3, 1)).reason == "3 of 4 members agree"
    assert (
        count_votes(ballots(3, 1, 2), 90).reason == "3 of 6 members agree in a sample of about 90, and 2 did not answer"
    )
    assert count_votes({}).result is QuorumResult.UNKNOWN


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
    assert count_votes(ballots(4, 0), members=8).result is QuorumResult.UNKNOWN
    assert count_votes(ballots(0, 4), members=8).result is QuorumResult.NO


@given(st.lists(st.none() | st.integers(0, 2), max_size=9))
def test_the_most_common_value_wins_if_most_members_hold_it(values: list[int | None]) -> None:
    vote = find_majority(dict(zip("abcdefghi", values, strict=False)), int.__eq__)
    most = max(map(values.count, range(3)))
    assert len(vote.holders) == most and vote.is_majority == (2 * most > len(values))


@pytest.mark.parametrize(("members", "side"), [(2, 1), (60, 15), (60, 59), (400, 15), (400, 300)])
@pytest.mark.parametrize("reaches_node", [True, False])
def test_only_the_side_of_the_public_node_forgets_the_other(members: int, side: int, reaches_node: bool) -> None:
    for secret in range(5):
        quorum = Quorum(secret).observe(records(range(1, members), 0.0), 0.0, members)
        quorum = Quorum.from_state_dict(quorum.state_dict())
        for now_s in (100.0, 200.0, 300.0):
            quorum = quorum.observe(records(range(1, side), now_s), now_s, side)
            quorum = quorum.count_absence(100.0) if reaches_node else quorum
        stayed = set(map(str, range(1, side)))
        assert quorum.is_cut_off != reaches_node
        assert (stayed >= set(quorum.known) and quorum.count(stayed).is_majority) == reaches_node


def test_those_who_are_gone_do_not_displace_those_who_are_online() -> None:
    quorum = Quorum()
    for day in range(20):
        visitors = records(
            range(50 * day, 50 * day + 50), day, StateSummary(stage=Stage.TRAINING if day % 2 else Stage.FINAL)
        )
        quorum = quorum.observe([*visitors, *records("abcde", day)], day)
        assert set(quorum.select(Presence.ONLINE)) == {*"abcde", *(each.peer_id for each in visitors)}
    assert len(quorum.known) <= 3 * MAX_VOTERS


def test_a_member_is_forgotten_only_after_a_complete_lookup_and_an_unbroken_silence() -> None:
    def miss_c(quorum: Quorum, seconds: float, is_complete: bool = True) -> Quorum:
        quorum = quorum.observe(records("ab", 0.0), 0.0).count_absence(1000.0).count_absence(seconds)
        return quorum.observe(records("ab", 0.0), 0.0, is_complete=is_complete)

    everyone = records("abc", 0.0)
    quorum = Quorum().observe(everyone, 0.0)
    assert "c" in miss_c(miss_c(quorum, ABSENCE_S - 1).observe(everyone, 0.0), ABSENCE_S - 1).known
    assert "c" in miss_c(quorum, ABSENCE_S, is_complete=False).known
    quorum = miss_c(quorum, ABSENCE_S)
    assert (set(quorum.known), quorum.absent) == ({"a", "b"}, ("c",))
    assert not quorum.observe(everyone, 0.0).absent


def test_a_record_that_is_overdue_does_not_count_as_online() -> None:
    quorum = Quorum().observe([*records("a", -50.0), *records("b", 0.0)], 0.0)
    assert [quorum.known[name].presence for name in "ab"] == [Presence.SILENT, Presence.ONLINE]
    assert quorum.find_holders(lambda _: True) == {"b"}
    assert quorum.count([]).reason == "1 of 3 members agree, and 1 did not answer"


def test_the_sample_of_a_large_swarm_depends_on_the_secret_and_needs_few_keys() -> None:
    online = records(range(1000), 0.0)
    one, other = (set(Quorum(secret).observe(online, 0.0, 1001).known) for secret in (12345, 54320))
    assert len(one) == MAX_VOTERS and len(one & other) < MAX_VOTERS / 2
    assert len({key_of(name, 1000) for name in one}) <= 12
