"""`peer.statesync.replacement`: the model with the most work wins, unless it measures worse."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from peer.net.records.fingerprint import SIZE, Fingerprint
from peer.net.records.summary import RoundLimits, StateSummary
from peer.net.records.validation import Validation
from peer.run.access import AccessList
from peer.run.amendment import Amendment, Rollback
from peer.statesync.replacement import Losses, RunTerms, SwarmView, decide_replacement, find_candidates

LAG, ROUNDS, BUDGET = 4, 1000, 10**6
START_S = 1e9
RUN = RunTerms(ROUNDS, BUDGET, 1.0, RoundLimits(LAG, 1.0), has_organizer=True, non_iid=False, unit="steps")
FRESH = StateSummary(weights="initial", init_hash="a")
INITIAL_LOSS = 5.5


def at(round: int, loss: float | None = None, init_hash: str = "a", generation: int = 0) -> StateSummary:
    validation = None if loss is None else Validation(loss, round, "public")
    return StateSummary(round, generation, validation, tokens=100 * round, init_hash=init_hash, start_s=START_S)


def final(position: float, round: int = ROUNDS) -> StateSummary:
    return replace(at(round), is_done=True, is_final=True, fingerprint=Fingerprint((position,) * SIZE, (0.0,) * SIZE))


def worked(round: int, tokens: int) -> StateSummary:
    return replace(at(round), tokens=tokens)


def view(
    own: StateSummary, *others: StateSummary, generation: int = 0, age: int = ROUNDS, servers: str = ""
) -> SwarmView:
    """The other peers have the ids "0", "1" and so on. The first is the organizer's. The run began `age` rounds ago."""
    named = {str(number): other for number, other in enumerate(others)}
    rollback = Rollback(generation=generation, round=9, sha256="0" * 64, donor="0") if generation else None
    amendment = Amendment(access=AccessList(auxiliaries=dict.fromkeys(servers, "host:1")), rollback=rollback)
    return SwarmView(RUN, amendment, own, named, START_S + age, (0.0,) * SIZE)


def outcome(swarm: SwarmView, losses: tuple[float, float] | None) -> int | str:
    """Return the round of the adopted model, or else the reason, given this peer's loss and that of the download."""
    for group in find_candidates(swarm):
        decision = decide_replacement(swarm, group, losses and Losses(*losses))
        return group.summary.round if decision.replaces else decision.reason
    return NO_DOWNLOAD


NO_DOWNLOAD = "no download"
SAME, BETTER = (2.0, 2.0), (2.0, 1.8)
REJECTING = replace(at(40), rejected=("0",))
ROLLED_BACK = at(9, generation=7)

CASES = {
    "a healthy swarm": (view(at(40, 2.0), at(41, 2.1), at(38, 1.95)), None, NO_DOWNLOAD),
    "a stale return": (view(at(25), at(90), at(91)), BETTER, 90),
    "twelve return to one": (view(at(8), *[at(8)] * 11, at(27), age=28), SAME, 27),
    "the one who stayed": (view(at(27), *[at(8)] * 12), None, NO_DOWNLOAD),
    "a friend who was away": (view(at(25), at(900)), SAME, 900),
    "a friend who was away briefly": (view(at(40), at(46), age=46), SAME, 46),
    "large steps have a slightly higher loss": (view(at(25), at(90)), (2.0, 2.15), 90),
    "more work that measures worse": (view(at(25), at(90), at(90)), (2.0, 2.25), "worse"),
    "tenfold growth overnight": (view(at(100), at(100), worked(300, 210_000), age=300), SAME, 300),
    "thousandfold growth, with witnesses": (view(worked(9, 9), *[worked(99, 90_000)] * 2, age=99), SAME, 99),
    "thousandfold growth, without": (view(worked(9, 9), worked(99, 90_000), age=99), SAME, "unproven"),
    "more work at an earlier round": (view(at(90), worked(40, 20_000)), SAME, 40),
    "less work at a later round": (view(worked(40, 20_000), at(90), at(90)), None, NO_DOWNLOAD),
    "a count that is slightly too high": (view(worked(90, 4100), worked(40, 4200)), None, NO_DOWNLOAD),
    "a stranger with a perfect model": (view(at(1, 5.0), at(1, 5.0), at(998, 0.1), age=2), None, NO_DOWNLOAD),
    "a stranger with a final model": (view(at(1), at(1), final(1.0), age=2), None, NO_DOWNLOAD),
    "a stranger with a false count": (view(at(40), at(40), worked(45, BUDGET // 4), age=45), None, NO_DOWNLOAD),
    "a stranger with a false loss": (view(at(40, 2.0), at(40, 2.0), at(9, 0.1)), None, NO_DOWNLOAD),
    "a stranger with a copy, in a run that was idle": (view(at(9), at(9), at(998)), SAME, "unproven"),
    "a stale return past a stranger": (view(at(25), at(998), at(90), age=90), BETTER, 90),
    "a sole partner with a copy, too soon": (view(at(9), at(99), age=9), SAME, "unproven"),
    "a sole partner that has begun earlier": (view(at(9), at(99), age=9), BETTER, 99),
    "a sole partner with a copy and no tokens left": (view(at(2), worked(9, BUDGET)), SAME, "unproven"),
    "a sole partner that has fitted the public data": (view(at(9, 3.0), at(998, 0.1)), (3.0, 8.0), "worse"),
    "much worse at the same round": (view(at(40, 3.0), at(40, 2.0), at(40, 2.0)), (3.0, 2.0), 40),
    "much better at the same round": (view(at(40, 2.0), replace(at(40, 3.0), tokens=9000)), None, NO_DOWNLOAD),
    "much worse with more work": (view(at(90, 3.0), at(40, 2.0)), (3.0, 2.0), 40),
    "an annealed copy does not rewind a friend": (view(at(90, 3.0), at(40, 2.0)), (2.0, 1.9), "unproven"),
    "the one trained peer among newcomers": (view(at(900), *[FRESH] * 5), None, NO_DOWNLOAD),
    "a newcomer among newcomers": (view(FRESH, *[FRESH] * 4, at(900)), (INITIAL_LOSS, 2.0), 900),
    "a newcomer and noise": (view(FRESH, at(9)), (INITIAL_LOSS, 9.0), "worse"),
    "a newcomer and a run in its warm-up": (view(FRESH, at(2)), SAME, 2),
    "a newcomer and untrained weights at the end": (view(FRESH, final(1.0)), SAME, "unproven"),
    "a newcomer and a finished run": (view(FRESH, final(1.0)), (INITIAL_LOSS, 2.0), ROUNDS),
    "a newcomer and a rejected model": (view(FRESH, at(90), REJECTING, REJECTING), BETTER, 40),
    "a newcomer and one false rejection": (view(FRESH, at(90), REJECTING), BETTER, 90),
    "a missed end": (view(at(998), final(1.0), final(1.0)), (2.0, 2.1), ROUNDS),
    "an end that only the auxiliary peer has seen": (view(at(9), at(9), final(1.0), servers="1"), SAME, ROUNDS),
    "a second end with more rounds": (view(worked(900, BUDGET), replace(final(1.0, 800), tokens=BUDGET)), SAME, 800),
    "an end with less work": (view(worked(900, 500_000), final(1.0)), None, NO_DOWNLOAD),
    "an empty hash among the donors": (view(FRESH, at(9, init_hash=""), at(20), at(20)), None, 20),
    "missing initial weights": (view(replace(FRESH, weights="missing"), FRESH), None, 0),
    "losses from only half of the peers": (view(at(40, 3.0), at(40, 2.0), at(40), at(40)), None, NO_DOWNLOAD),
    "the same final model": (view(final(1.0), final(1.0), final(1.0)), None, NO_DOWNLOAD),
    "the larger group of initial weights": (view(at(1), *[at(1, init_hash="b")] * 2), None, 1),
    "the smaller group of initial weights": (view(at(1), at(1), at(1, init_hash="0")), None, NO_DOWNLOAD),
    "a rollback": (view(at(90), ROLLED_BACK, at(90), generation=7), (2.0, 4.0), 9),
    "a rollback from a stranger": (view(at(90), at(90), ROLLED_BACK, generation=7), None, NO_DOWNLOAD),
    "a rollback with the organizer away": (replace(view(at(90), generation=7), others={"1": ROLLED_BACK}), None, 9),
    "a stranger undoes a rollback": (view(ROLLED_BACK, at(90, generation=7), generation=7, age=9), None, NO_DOWNLOAD),
}


@pytest.mark.parametrize(("swarm", "losses", "expected"), CASES.values(), ids=CASES)
def test_the_rule(swarm: SwarmView, losses: tuple[float, float] | None, expected: int | str) -> None:
    assert outcome(swarm, losses) == expected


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
def test_a_minority_cannot_claim_more_than_the_time_allows(
    honest: list[StateSummary], liars: list[StateSummary]
) -> None:
    for group in find_candidates(view(*honest, *liars[: len(honest) - 1], age=102)):
        assert group.summary.round <= 102 + LAG + 1 and group.summary.tokens < BUDGET / 25


@given(HONEST, st.lists(CLAIMS, max_size=8), st.sampled_from([FRESH, at(20, 3.0)]))
def test_a_minority_can_neither_hide_the_swarms_model_nor_change_its_round_and_tokens(
    honest: list[StateSummary], liars: list[StateSummary], own: StateSummary
) -> None:
    (group,) = [each for each in find_candidates(view(own, *honest, *liars[: len(honest) - 2])) if "0" in each.holders]
    assert group.holders >= {str(number) for number in range(len(honest))}
    assert 100 <= group.summary.round <= 102
    assert min(each.tokens for each in honest) <= group.summary.tokens <= max(each.tokens for each in honest)


@given(st.lists(st.builds(at, st.integers(1, 60), init_hash=st.sampled_from("abc")), min_size=2, max_size=7))
def test_honest_peers_converge_on_the_model_with_the_most_work(peers: list[StateSummary]) -> None:
    furthest = max(each.round for each in peers)
    for turn in range(8 * len(peers)):
        index = turn % len(peers)
        swarm = view(peers[index], *peers[:index], *peers[index + 1 :])
        for group in find_candidates(swarm)[:1]:
            assert decide_replacement(swarm, group, Losses(*SAME)).replaces
            peers[index] = group.summary
    assert len({each.init_hash for each in peers}) == 1
    assert min(each.round for each in peers) >= furthest - 3 * LAG


@pytest.mark.parametrize("is_done", [False, True])
def test_a_group_is_done_if_its_holders_are(is_done: bool) -> None:
    (group,) = find_candidates(view(at(9), *[replace(at(ROUNDS), is_done=is_done)] * 2))
    assert (group.summary.is_done, group.summary.is_final) == (is_done, False)


def test_auxiliary_peers_that_lag_do_not_outvote_a_final_model() -> None:
    peers = at(ROUNDS), final(1.0), final(1.0), at(ROUNDS), at(ROUNDS)
    assert not find_candidates(view(*peers))
    (group,) = find_candidates(view(*peers, servers="23"))
    assert group.holders == {"0", "1"}
