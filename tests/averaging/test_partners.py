"""Partner selection and backoff, tested against the documented rules."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from peer.averaging.partners import BUSY_REST_S, LONGEST_REST_S, Backoff, PeerScores, choose_partner
from peer.errors import Refusal
from peer.net.records.member import Member

NOW_S = 1_000_000.0
ANNA = Member("run", "anna", ("10.0.0.1:4000",), 5, 0, NOW_S + 60)
BEN = replace(ANNA, peer_id="ben", round=7)


def chosen(
    members: list[Member], scores: PeerScores | None = None, now_s: float = NOW_S, seed: int = 0
) -> Member | Refusal:
    return choose_partner(members, "me", 5, 3, PeerScores() if scores is None else scores, now_s, Random(seed))


def test_failure_backoff_doubles_from_2_seconds_to_5_minutes_without_a_ban() -> None:
    scores, rests = PeerScores(), []
    for _ in range(3000):
        scores.record_failure("anna", NOW_S)
        rests.append(scores.backoff("anna").until_s - NOW_S)
    assert rests[:10] == [2, 4, 8, 16, 32, 64, 128, 256, 300, 300]
    assert rests[-1] == LONGEST_REST_S
    assert not scores.is_banned("anna", NOW_S)
    assert scores.backoff("ben") == Backoff()


def test_busy_backoff_is_short_and_does_not_shorten_a_longer_one() -> None:
    scores = PeerScores()
    for _ in range(5):
        scores.record_busy("anna", NOW_S)
    assert scores.backoff("anna") == Backoff(0, NOW_S + BUSY_REST_S)
    scores.record_failure("anna", NOW_S)
    scores.record_busy("anna", NOW_S + 1)
    assert scores.backoff("anna") == Backoff(1, NOW_S + 2)


def test_accepted_delta_resets_the_backoff() -> None:
    scores = PeerScores()
    scores.record_failure("anna", NOW_S)
    scores.record_failure("anna", NOW_S)
    scores.reset_failures("anna")
    assert scores.backoff("anna") == Backoff()
    scores.reset_failures("unknown")
    scores.record_failure("anna", NOW_S)
    assert scores.backoff("anna").until_s == NOW_S + 2


def test_earliest_expiring_backoff_is_evicted_at_capacity() -> None:
    scores = PeerScores(capacity=3)
    for peer_id, now_s in (("anna", 30.0), ("ben", 10.0), ("carl", 20.0), ("dora", 40.0)):
        scores.record_failure(peer_id, now_s)
    assert len(scores) == 3
    assert scores.backoff("ben") == Backoff()
    assert scores.backoff("carl").failures == 1


@pytest.mark.parametrize(
    ("members", "reason", "quoted"),
    [
        ([], "alone", "no other live peer"),
        ([replace(ANNA, peer_id="me")], "alone", "no other live peer"),
        (
            [replace(ANNA, addresses=()), replace(BEN, addresses=())],
            "address",
            "none of the 2 peers is reachable",
        ),
        (
            [replace(ANNA, round=9), replace(BEN, round=20)],
            "lag",
            "at round 5, and the closest of 2 peers at 9",
        ),
        ([replace(ANNA, round=9)], "lag", "this peer has to catch up"),
        ([replace(ANNA, round=1)], "lag", "the other peers have to catch up"),
        ([replace(ANNA, round=9), replace(BEN, addresses=())], "lag", "closest of 1 peers"),
    ],
)
def test_without_an_eligible_peer_the_reason_is_given(members: list[Member], reason: str, quoted: str) -> None:
    refusal = chosen(members)
    assert isinstance(refusal, Refusal)
    assert refusal.reason == reason
    assert quoted in refusal.detail


def test_next_offer_time_is_returned_when_all_peers_are_in_backoff() -> None:
    scores = PeerScores()
    scores.record_failure("anna", NOW_S)
    scores.record_failure("anna", NOW_S)
    scores.record_failure("ben", NOW_S)
    refusal = chosen([ANNA, BEN, replace(ANNA, peer_id="far", round=99)], scores, NOW_S + 0.5)
    assert isinstance(refusal, Refusal)
    assert refusal.reason == "backoff"
    assert "all 2 eligible peers" in refusal.detail
    assert "in 1.5 s" in refusal.detail
    assert chosen([ANNA, BEN], scores, NOW_S + 2) == BEN


def test_an_unreachable_peer_gets_no_offer_before_a_newer_record() -> None:
    scores = PeerScores()
    scores.record_failure("anna", NOW_S, ANNA.expires_s)
    silent = chosen([ANNA], scores, NOW_S + 1000)
    assert isinstance(silent, Refusal)
    assert silent.reason == "backoff"
    renewed = replace(ANNA, expires_s=ANNA.expires_s + 5)
    assert isinstance(chosen([renewed], scores, NOW_S + 1), Refusal)
    assert chosen([renewed], scores, NOW_S + 2) == renewed


@given(
    members=st.lists(
        st.builds(
            Member,
            run_id=st.just("run"),
            peer_id=st.sampled_from(["me", "a", "b", "c", "d"]),
            addresses=st.sampled_from([(), ("10.0.0.1:4000",)]),
            round=st.integers(0, 12),
            shard=st.just(0),
            expires_s=st.just(NOW_S + 60),
        ),
        unique_by=lambda member: member.peer_id,
    ),
    failures=st.lists(st.sampled_from(["a", "b", "c"])),
    busy=st.lists(st.sampled_from(["a", "b", "c"])),
    later_s=st.floats(0, 20),
    seed=st.integers(0, 1000),
)
def test_an_eligible_peer_is_chosen_if_there_is_any(
    members: list[Member], failures: list[str], busy: list[str], later_s: float, seed: int
) -> None:
    scores, now_s = PeerScores(), NOW_S + later_s
    for peer_id in failures:
        scores.record_failure(peer_id, NOW_S)
    for peer_id in busy:
        scores.record_busy(peer_id, NOW_S)
    eligible = []
    for member in members:
        rest_s = 2.0 ** failures.count(member.peer_id) if member.peer_id in failures else 0.0
        rest_s = max(min(rest_s, 300.0), BUSY_REST_S if member.peer_id in busy else 0.0)
        resting = now_s < NOW_S + rest_s
        near = 2 <= member.round <= 8
        if member.peer_id != "me" and member.addresses and near and not resting:
            eligible.append(member)
    found = chosen(members, scores, now_s, seed)
    if eligible:
        assert found in eligible
    else:
        assert isinstance(found, Refusal)
        assert found.reason in ("alone", "address", "lag", "backoff")


def test_the_choice_is_uniform_among_peers_without_an_exchange() -> None:
    members = [replace(ANNA, peer_id=f"peer{k}", round=4 + k % 3) for k in range(10)]
    random, scores, draws = Random(12), PeerScores(), 10_000
    counts: Counter[str] = Counter()
    for _ in range(draws):
        member = choose_partner(members, "me", 5, 3, scores, NOW_S, random)
        assert isinstance(member, Member)
        counts[member.peer_id] += 1
    expected = draws / len(members)
    chi_square = sum((counts[member.peer_id] - expected) ** 2 / expected for member in members)
    assert chi_square < 27.9  # 9 degrees of freedom, p = 0.001


def test_the_highest_random_number_chooses_the_last_eligible_peer() -> None:
    class Highest:
        def random(self) -> float:
            return 1 - 2**-53

    assert choose_partner([ANNA, BEN], "me", 5, 3, PeerScores(), NOW_S, Highest()) == BEN


def test_least_recently_used_partner_is_chosen_first() -> None:
    members, scores = [replace(ANNA, peer_id=name) for name in ("ann", "ben", "cat")], PeerScores()
    for known in members:
        scores.record_exchange(known.peer_id)
    order = []
    for seed in range(9):
        member = chosen(members, scores, seed=seed)
        assert isinstance(member, Member)
        scores.record_exchange(member.peer_id)
        order.append(member.peer_id)
    assert sorted(order[:3]) == ["ann", "ben", "cat"]
    assert order == order[:3] * 3
    scores.record_failure(order[0], NOW_S)  # a peer in backoff is skipped
    assert chosen(members, scores) == members[["ann", "ben", "cat"].index(order[1])]


def test_a_peer_that_keeps_changing_its_identity_gets_no_more_turns_than_any_other() -> None:
    honest, scores = [replace(ANNA, peer_id=name) for name in ("ann", "ben", "cat")], PeerScores()
    counts = Counter[str]()
    for turn in range(400):
        member = chosen([*honest, replace(ANNA, peer_id=f"eve{turn}")], scores, seed=turn)
        assert isinstance(member, Member)
        scores.record_exchange(member.peer_id)
        counts[member.peer_id[:3]] += 1
    assert dict(counts) == pytest.approx(dict.fromkeys(("ann", "ben", "cat", "eve"), 100), abs=10)


def test_oldest_exchange_is_evicted_at_capacity() -> None:
    scores = PeerScores(capacity=3)
    for name in ("ann", "ben", "ann", "cat", "dan"):
        scores.record_exchange(name)
    assert [scores.last_exchange(name) for name in ("ann", "ben", "cat", "dan", "eve")] == [3, 0, 4, 5, 0]


def test_repeated_offenses_cause_increasing_bans() -> None:
    scores, rests = PeerScores(), list[float]()
    for _ in range(15):
        assert scores.is_banned("eve", NOW_S) is (len(rests) >= 3)
        scores.record_offense("eve", NOW_S)
        rests.append(scores.backoff("eve").until_s - NOW_S)
    assert rests == [2, 4, *(30 * 2**times for times in range(12)), 86_400]
    assert not scores.is_banned("eve", NOW_S + 86_400)
    scores.record_busy("eve", NOW_S)
    scores.record_failure("eve", NOW_S)
    assert scores.backoff("eve").until_s == NOW_S + 86_400
    scores.reset_failures("eve")
    assert not scores.is_banned("eve", NOW_S)
