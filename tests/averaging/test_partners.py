"""Partner selection and backoff, tested against the documented rules."""

from collections import Counter
from dataclasses import replace
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from peer.averaging.partners import BUSY_REST_S, LONGEST_REST_S, Backoff, PartnerTable, choose_partner
from peer.errors import Refusal
from peer.net.records.member import Member

NOW_S = 1_000_000.0
ANNA = Member("run", "anna", ("10.0.0.1:4000",), 5, 0, NOW_S + 60)
BEN = replace(ANNA, peer_id="ben", round=7)


def chosen(
    members: list[Member], table: PartnerTable | None = None, now_s: float = NOW_S, seed: int = 0
) -> Member | Refusal:
    return choose_partner(members, "me", 5, 3, PartnerTable() if table is None else table, now_s, Random(seed))


def test_failure_backoff_doubles_from_2_seconds_to_5_minutes_without_a_ban() -> None:
    table, rests = PartnerTable(), []
    for _ in range(3000):
        table.record_failure("anna", NOW_S)
        rests.append(table.backoff("anna").until_s - NOW_S)
    assert rests[:10] == [2, 4, 8, 16, 32, 64, 128, 256, 300, 300]
    assert rests[-1] == LONGEST_REST_S
    assert not table.is_banned("anna", NOW_S)
    assert table.backoff("ben") == Backoff()


def test_busy_backoff_is_short_and_does_not_shorten_a_longer_one() -> None:
    table = PartnerTable()
    for _ in range(5):
        table.record_busy("anna", NOW_S)
    assert table.backoff("anna") == Backoff(0, NOW_S + BUSY_REST_S)
    table.record_failure("anna", NOW_S)
    table.record_busy("anna", NOW_S + 1)
    assert table.backoff("anna") == Backoff(1, NOW_S + 2)


def test_accepted_delta_resets_the_backoff() -> None:
    table = PartnerTable()
    table.record_failure("anna", NOW_S)
    table.record_failure("anna", NOW_S)
    table.reset_failures("anna")
    assert table.backoff("anna") == Backoff()
    table.reset_failures("unknown")
    table.record_failure("anna", NOW_S)
    assert table.backoff("anna").until_s == NOW_S + 2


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
    table = PartnerTable()
    table.record_failure("anna", NOW_S)
    table.record_failure("anna", NOW_S)
    table.record_failure("ben", NOW_S)
    refusal = chosen([ANNA, BEN, replace(ANNA, peer_id="far", round=99)], table, NOW_S + 0.5)
    assert isinstance(refusal, Refusal)
    assert refusal.reason == "backoff"
    assert "all 2 eligible peers" in refusal.detail
    assert "in 1.5 s" in refusal.detail
    assert chosen([ANNA, BEN], table, NOW_S + 2) == BEN


def test_an_unreachable_peer_gets_no_offer_before_a_newer_record() -> None:
    table = PartnerTable()
    table.record_failure("anna", NOW_S, ANNA.expires_s)
    silent = chosen([ANNA], table, NOW_S + 1000)
    assert isinstance(silent, Refusal)
    assert silent.reason == "backoff"
    renewed = replace(ANNA, expires_s=ANNA.expires_s + 5)
    assert isinstance(chosen([renewed], table, NOW_S + 1), Refusal)
    assert chosen([renewed], table, NOW_S + 2) == renewed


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
    table, now_s = PartnerTable(), NOW_S + later_s
    for peer_id in failures:
        table.record_failure(peer_id, NOW_S)
    for peer_id in busy:
        table.record_busy(peer_id, NOW_S)
    eligible = []
    for member in members:
        rest_s = 2.0 ** failures.count(member.peer_id) if member.peer_id in failures else 0.0
        rest_s = max(min(rest_s, 300.0), BUSY_REST_S if member.peer_id in busy else 0.0)
        resting = now_s < NOW_S + rest_s
        near = 2 <= member.round <= 8
        if member.peer_id != "me" and member.addresses and near and not resting:
            eligible.append(member)
    found = chosen(members, table, now_s, seed)
    if eligible:
        assert found in eligible
    else:
        assert isinstance(found, Refusal)
        assert found.reason in ("alone", "address", "lag", "backoff")


def test_the_choice_is_uniform_among_peers_without_an_exchange() -> None:
    members = [replace(ANNA, peer_id=f"peer{k}", round=4 + k % 3) for k in range(10)]
    random, table, draws = Random(12), PartnerTable(), 10_000
    counts: Counter[str] = Counter()
    for _ in range(draws):
        member = choose_partner(members, "me", 5, 3, table, NOW_S, random)
        assert isinstance(member, Member)
        counts[member.peer_id] += 1
    expected = draws / len(members)
    chi_square = sum((counts[member.peer_id] - expected) ** 2 / expected for member in members)
    assert chi_square < 27.9  # 9 degrees of freedom, p = 0.001


def test_the_highest_random_number_chooses_the_last_eligible_peer() -> None:
    class Highest:
        def random(self) -> float:
            return 1 - 2**-53

    assert choose_partner([ANNA, BEN], "me", 5, 3, PartnerTable(), NOW_S, Highest()) == BEN


def test_least_recently_used_partner_is_chosen_first() -> None:
    members, table = [replace(ANNA, peer_id=name) for name in ("ann", "ben", "cat")], PartnerTable()
    for known in members:
        table.record_exchange(known.peer_id)
    order = []
    for seed in range(9):
        member = chosen(members, table, seed=seed)
        assert isinstance(member, Member)
        table.record_exchange(member.peer_id)
        order.append(member.peer_id)
    assert sorted(order[:3]) == ["ann", "ben", "cat"]
    assert order == order[:3] * 3
    table.record_failure(order[0], NOW_S)  # a peer in backoff is skipped
    assert chosen(members, table) == members[["ann", "ben", "cat"].index(order[1])]


def test_a_peer_that_keeps_changing_its_identity_gets_no_more_turns_than_any_other() -> None:
    honest, table = [replace(ANNA, peer_id=name) for name in ("ann", "ben", "cat")], PartnerTable()
    counts = Counter[str]()
    for turn in range(400):
        member = chosen([*honest, replace(ANNA, peer_id=f"eve{turn}")], table, seed=turn)
        assert isinstance(member, Member)
        table.record_exchange(member.peer_id)
        counts[member.peer_id[:3]] += 1
    assert dict(counts) == pytest.approx(dict.fromkeys(("ann", "ben", "cat", "eve"), 100), abs=10)


def test_oldest_row_is_evicted_at_capacity() -> None:
    table = PartnerTable(capacity=3)
    for now_s, name in enumerate(("ann", "ben", "ann", "cat", "dan")):
        table.advance(now_s)
        table.record_exchange(name)
    assert [table.last_exchange(name) for name in ("ann", "ben", "cat", "dan", "eve")] == [3, 0, 4, 5, 0]


def test_repeated_offenses_cause_increasing_bans() -> None:
    table, rests = PartnerTable(), list[float]()
    for _ in range(15):
        assert table.is_banned("eve", NOW_S) is (len(rests) >= 3)
        table.record_offense("eve", NOW_S)
        rests.append(table.backoff("eve").until_s - NOW_S)
    assert rests == [2, 4, *(30 * 2**times for times in range(12)), 86_400]
    assert not table.is_banned("eve", NOW_S + 86_400)
    table.record_busy("eve", NOW_S)
    table.record_failure("eve", NOW_S)
    assert table.backoff("eve").until_s == NOW_S + 86_400
    table.reset_failures("eve")
    assert not table.is_banned("eve", NOW_S)


def test_a_partner_is_chosen_while_its_weight_changes() -> None:
    weights = iter([4.0, 1.0])
    assert choose_partner([ANNA], "me", 5, 3, PartnerTable(), NOW_S, Random(0), lambda _: next(weights)) == ANNA
