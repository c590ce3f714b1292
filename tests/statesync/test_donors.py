"""Ranking of donors."""

from dataclasses import replace

from peer.net.records.member import Claims, Member
from peer.statesync.donors import rank_donors

ANNA = Member("run", "anna", ("10.0.0.1:4000",), 5, 0, 1_000_060.0)
BEN = replace(ANNA, peer_id="ben", round=7)


def at_rounds(*rounds: int) -> list[Member]:
    return [replace(ANNA, peer_id=f"peer{k}", round=round_) for k, round_ in enumerate(rounds)]


def test_low_bandwidth_donors_are_ranked_max_lag_rounds_lower() -> None:
    rates = {"ann": 2e7, "ben": 1e6, "cat": 3e7, "dan": None}
    rounds = {"ann": 10, "ben": 12, "cat": 9, "dan": 8}
    members = [
        replace(member, peer_id=name, round=rounds[name], claims=Claims(up_bits_per_s=rates[name]))
        for name, member in zip(rates, at_rounds(0, 0, 0, 0), strict=True)
    ]
    assert [member.peer_id for member in rank_donors(members, "me", 5)] == ["ann", "cat", "dan", "ben"]
    assert rank_donors(members, "me", 1)[-1].peer_id == "dan"


def test_a_donor_does_not_attract_all_joiners_by_overstating_its_round() -> None:
    members = at_rounds(12, *[9] * 7)
    assert sum(rank_donors(members, f"joiner{k}", 3)[0].round == 12 for k in range(200)) < 60


def test_reachable_donors_are_asked_most_advanced_first() -> None:
    members = [*at_rounds(9, 10, 2, 10), replace(BEN, round=8, addresses=())]
    assert [member.round for member in rank_donors(members, "me", 3)] == [10, 10, 9, 2]


def test_joiners_spread_over_donors_that_are_equally_advanced() -> None:
    members = at_rounds(*[9] * 8)
    asked = {rank_donors(members, f"joiner{k}", 3)[0].peer_id for k in range(100)}
    assert len(asked) >= 6
    assert rank_donors(members, "joiner", 3) == rank_donors(members[::-1], "joiner", 3)


def test_donors_that_cannot_be_dialed_come_last() -> None:
    relayed = replace(ANNA, round=9, addresses=(f"{ANNA.addresses[0]}/relay",))
    ranked = [member.peer_id for member in rank_donors([relayed, replace(BEN, round=8)], "me", 3)]
    assert ranked == ["ben", "anna"]
