"""`peer.statesync.replacement`: a peer follows the median peer, unless that peer's model is worse."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from peer.membership.quorum import Presence, Quorum, Voter
from peer.net.records.fingerprint import SIZE, Fingerprint
from peer.net.records.summary import RoundLimits, StateSummary
from peer.net.records.validation import Validation
from peer.statesync.recovery import RecoveryPolicy
from peer.statesync.replacement import Losses, SwarmView, decide_replacement, find_groups

LAG, ROUNDS, BUDGET = 4, 1000, 10**6
FRESH = StateSummary(weights="initial", init_hash="a")
INITIAL_LOSS = 5.5


def at(round: int, loss: float | None = None, init_hash: str = "a", generation: int = 0) -> StateSummary:
    validation = None if loss is None else Validation(loss, round, "public")
    return StateSummary(round, generation, validation, tokens=100 * round, init_hash=init_hash)


def final(position: float, round: int = ROUNDS) -> StateSummary:
    return replace(at(round), is_done=True, is_final=True, fingerprint=Fingerprint((position,) * SIZE, (0.0,) * SIZE))


def view(own: StateSummary, *others: StateSummary, generation: int = 0, silent: int = 0) -> SwarmView:
    """The other peers have the ids "0", "1" and so on.

    The first one is the organizer's. `silent` more are cut off.
    """

    def progress(round: int, tokens: int) -> float:
        return max(round / ROUNDS, tokens / BUDGET)

    named = {str(number): other for number, other in enumerate(others)}
    voters = {name: Voter(each, Presence.ONLINE) for name, each in named.items()}
    voters |= {f"silent {number}": Voter(at(1), Presence.SILENT) for number in range(silent)}
    return SwarmView(own, named, Quorum(known=voters), RoundLimits(LAG, 1.0), progress, generation, "0", (0.0,) * SIZE)


def outcome(swarm: SwarmView, losses: tuple[float, float] | None) -> tuple[str, int]:
    """Return the action, and the round at which the peer continues, given its own loss and that of the download."""
    for group in find_groups(swarm):
        action = decide_replacement(swarm, group, losses and Losses(*losses)).action
        return action, swarm.own.round if action == "keep" else group.summary.round
    return "no download", swarm.own.round


CASES = {
    "a healthy swarm": (view(at(40, 2.0), at(41, 2.1), at(38, 1.95)), None, "no download", 40),
    "a stranger with a perfect model": (view(at(1, 5.0), at(1, 5.0), at(998, 0.1)), (5.0, 0.1), "no download", 1),
    "a stranger with a final model": (view(at(1), at(1), final(1.0)), (5.0, 0.1), "no download", 1),
    "a stale return": (view(at(25), at(90), at(91)), (2.1, 1.8), "replace", 90),
    "a stale return past a stranger": (view(at(25), at(998), at(90)), (2.1, 1.8), "replace", 90),
    "a friend who was away": (view(at(25), at(900)), (2.1, 1.8), "replace", 900),
    "the friend who stayed": (view(at(900), at(25)), (1.8, 2.1), "keep", 900),
    "a friend who was away briefly": (view(at(40), at(46)), (2.0, 2.0), "replace", 46),
    "an annealed copy does not rewind a friend": (view(at(90), at(40)), (2.0, 1.9), "keep", 90),
    "a slow friend at a later round": (view(at(40), at(25)), (3.35, 2.1), "replace", 25),
    "a sole partner with a copy, near the end": (view(at(9), at(998)), (2.0, 2.0), "keep", 9),
    "a sole partner with a copy and no tokens left": (
        view(at(2), replace(at(9), tokens=BUDGET)),
        (2.0, 2.0),
        "keep",
        2,
    ),
    "a sole partner that has fitted the public data": (view(at(9, 3.0), at(998, 0.1)), (3.0, 8.0), "keep", 9),
    "slightly better than the majority": (view(at(25), at(90), at(90)), (2.0, 2.05), "rejoin", 90),
    "much better than the majority": (view(at(900), at(9), at(9)), (2.0, 4.0), "keep", 900),
    "much more trained than the majority": (view(at(900), at(9), at(9)), None, "keep", 900),
    "much worse at the same round": (view(at(40, 3.0), at(40, 2.0), at(40, 2.0)), (3.0, 2.0), "replace", 40),
    "an edited round": (view(at(990), at(20), at(20)), (2.0, 2.0), "replace", 20),
    "the one trained peer among newcomers": (view(at(900), *[FRESH] * 5), None, "no download", 900),
    "a newcomer among newcomers": (view(FRESH, *[FRESH] * 4, at(900)), (INITIAL_LOSS, 2.0), "replace", 900),
    "a newcomer and noise": (view(FRESH, at(9)), (INITIAL_LOSS, 9.0), "keep", 0),
    "a newcomer and a run in its warm-up": (view(FRESH, at(2)), (INITIAL_LOSS, INITIAL_LOSS), "replace", 2),
    "a newcomer and untrained weights at the end": (view(FRESH, final(1.0)), (INITIAL_LOSS,) * 2, "keep", 0),
    "a newcomer and a finished run": (view(FRESH, final(1.0)), (INITIAL_LOSS, 2.0), "replace", ROUNDS),
    "a missed end": (view(at(998), final(1.0), final(1.0)), (2.0, 2.1), "replace", ROUNDS),
    "a missed end, with one of three gone": (
        view(replace(at(ROUNDS), is_done=True), final(1.0), silent=1),
        (2.0, 2.1),
        "replace",
        ROUNDS,
    ),
    "a worse final model of those who answer": (view(at(998), *[final(1.0)] * 2, silent=3), (2.0, 2.1), "keep", 998),
    "a better final model of those who answer": (
        view(at(998), *[final(1.0)] * 2, silent=3),
        (2.0, 1.9),
        "replace",
        ROUNDS,
    ),
    "the word of those who answer, near the end": (view(at(9), at(998), at(998), silent=2), (2.0, 2.0), "keep", 9),
    "the word of a majority, near the end": (view(at(9), at(998), at(998)), (2.0, 2.0), "replace", 998),
    "the word of one member among newcomers": (view(FRESH, *[FRESH] * 6, at(998)), (2.0, 2.0), "keep", 0),
    "an empty hash among the donors": (view(FRESH, at(9, init_hash=""), at(20), at(20)), None, "replace", 20),
    "a rollback from those who answer": (
        view(at(90), at(90), *[at(9, generation=7)] * 2, generation=7, silent=2),
        None,
        "no download",
        90,
    ),
    "a worse final model of those who answer, far ahead": (
        view(replace(at(900), is_done=True), final(1.0), silent=3),
        (2.0, 2.1),
        "keep",
        900,
    ),
    "missing initial weights": (view(replace(FRESH, weights="missing"), FRESH), None, "replace", 0),
    "a newcomer after a rollback": (view(FRESH, at(90), at(9, generation=7), generation=7), None, "replace", 9),
    "losses from only half of the peers": (view(at(40, 3.0), at(40, 2.0), at(40), at(40)), None, "no download", 40),
    "the same final model": (view(final(1.0), final(1.0), final(1.0)), None, "no download", ROUNDS),
    "the larger group of initial weights": (view(at(1), *[at(1, init_hash="b")] * 2), None, "replace", 1),
    "the smaller group of initial weights": (view(at(1), at(1), at(9, init_hash="0")), None, "no download", 1),
    "a rollback": (view(at(90), at(9, generation=7), at(90), generation=7), (2.0, 4.0), "replace", 9),
    "a rollback from a stranger": (view(at(90), at(90), at(9, generation=7), generation=7), None, "no download", 90),
    "a rollback from most peers": (view(at(90), at(90), *[at(9, generation=7)] * 2, generation=7), None, "replace", 9),
    "a stranger undoes a rollback": (
        view(at(9, generation=7), at(90), at(90, generation=7), generation=7),
        (4.0, 2.0),
        "no download",
        9,
    ),
}


@pytest.mark.parametrize(("swarm", "losses", "action", "round"), CASES.values(), ids=CASES)
def test_the_rule(swarm: SwarmView, losses: tuple[float, float] | None, action: str, round: int) -> None:
    assert outcome(swarm, losses) == (action, round)


CLAIMS = st.builds(
    StateSummary,
    round=st.integers(0, 2 * ROUNDS) | st.integers(90, 110),
    generation=st.integers(0, 1),
    validation=st.none()
    | st.builds(Validation, st.floats(0, 9), st.integers(0, ROUNDS), st.sampled_from(["public", "x"])),
    weights=st.sampled_from(["trained", "trained", "initial"]),
    tokens=st.integers(0, 10**18),
    init_hash=st.sampled_from(["", "0", "a", "a", "b"]),
) | st.builds(final, st.floats(0, 2))
HONEST = st.lists(st.builds(at, st.integers(100, 102), st.floats(2.0, 2.1)), min_size=2, max_size=9)


@given(HONEST, st.lists(CLAIMS, max_size=8))
def test_a_minority_causes_no_download(honest: list[StateSummary], liars: list[StateSummary]) -> None:
    assert not find_groups(view(*honest, *liars[: len(honest) - 1]))


@given(HONEST, st.lists(CLAIMS, max_size=8), st.sampled_from([FRESH, at(20, 3.0), at(500, 3.0)]))
def test_a_minority_decides_neither_the_round_nor_the_tokens_of_a_peer_that_catches_up(
    honest: list[StateSummary], liars: list[StateSummary], own: StateSummary
) -> None:
    (group,) = find_groups(view(own, *honest, *liars[: len(honest) - 2]))
    assert group.is_majority and group.summary.init_hash == "a"
    assert group.holders >= {str(number) for number in range(len(honest))}
    assert 100 <= group.summary.round <= 102
    assert min(each.tokens for each in honest) <= group.summary.tokens <= max(each.tokens for each in honest)


@given(st.lists(st.tuples(st.integers(1, 60), st.sampled_from("abc")), min_size=2, max_size=7), st.booleans())
def test_honest_peers_converge_without_losing_the_model_that_most_of_them_hold(
    models: list[tuple[int, str]], can_measure: bool
) -> None:
    """The losses are within the margin at which peers keep a better model."""
    peers = [replace(at(round, init_hash=init_hash), tokens=1000 + round) for round, init_hash in models]
    held = [each for each in peers if 2 * peers.count(each) > len(peers)]
    for turn in range(8 * len(peers)):
        index = turn % len(peers)
        swarm = view(peers[index], *peers[:index], *peers[index + 1 :])
        for group in find_groups(swarm):
            losses = Losses(3 - swarm.own.round / 1000, 3 - group.summary.round / 1000) if can_measure else None
            if decide_replacement(swarm, group, losses).action != "keep":
                peers[index] = replace(group.summary, tokens=1000 + group.summary.round)
                break
    rounds = [each.round for each in peers]
    assert len({each.init_hash for each in peers}) == 1 and max(rounds) - min(rounds) <= 2 * LAG
    assert all(peers.count(each) >= len(held) for each in held)


def test_a_new_peer_considers_both_sides_of_a_tie_and_begins_with_the_earlier_round() -> None:
    groups = find_groups(view(FRESH, at(998), at(40)))
    assert [each.summary.round for each in groups] == [40, 998]
    (other,) = find_groups(replace(view(at(40), at(998), at(40)), has_vote=False))
    assert other.holders == {"0"} and not other.is_majority


@pytest.mark.parametrize("is_done", [False, True])
def test_a_group_is_done_if_its_holders_are(is_done: bool) -> None:
    (group,) = find_groups(view(at(9), *[replace(at(ROUNDS), is_done=is_done)] * 2))
    assert (group.summary.is_done, group.summary.is_final) == (is_done, False)


@pytest.mark.parametrize(("position", "is_majority"), [(1.0, True), (2.0, False)])
def test_members_that_have_left_vote_for_the_final_model_that_they_held(position: float, is_majority: bool) -> None:
    swarm = view(at(998), final(1.0))
    left = {name: Voter(final(position), Presence.WITHDRAWN) for name in "abc"}
    (group,) = find_groups(replace(swarm, quorum=Quorum(known={**swarm.quorum.known, **left})))
    assert (group.is_majority, group.has_quorum) == (is_majority, is_majority)


def test_auxiliary_peers_that_lag_do_not_outvote_a_final_model() -> None:
    swarm = view(at(ROUNDS), final(1.0), final(1.0), at(ROUNDS), at(ROUNDS))
    assert not find_groups(swarm)
    (group,) = find_groups(replace(swarm, auxiliaries={"2", "3"}))
    assert group.holders == {"0", "1"}


def test_repeated_failures_roll_back_further_and_rare_ones_do_not() -> None:
    policy = RecoveryPolicy()
    firsts = [policy.record_failure(round)[:1] for round in (100, 200, 200, 190, 150, 205)]
    assert firsts == [("anchor",), ("anchor",), ("latest",), ("best",), ("donor",), ()]
