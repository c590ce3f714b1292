"""`peer.statesync.replacement`: the model with the most work wins, unless it measures worse."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from peer.net.records.fingerprint import SIZE, Fingerprint
from peer.net.records.summary import StateSummary
from peer.net.records.validation import Validation
from peer.net.records.work_counter import WorkCounter
from peer.run.access import AccessList
from peer.run.amendment import Amendment, Rollback
from peer.run.definition import ExchangeConfig, Run
from peer.statesync.replacement import Losses, decide_replacement, find_challengers, find_later_round, find_unverifiable
from peer.statesync.swarm_view import Group, RunTerms, SwarmView

LAG, ROUNDS, BUDGET = 4, 1000, 10**6
START_S = 1e9
MAX_SPEED = 20_000
BOUNDS = Run(
    "rule", rounds=ROUNDS, round_seconds=1.0, shards=1, exchange=ExchangeConfig(max_lag=LAG, max_speed=MAX_SPEED)
)
RUN = RunTerms(ROUNDS, BUDGET, BOUNDS.min_seconds, BOUNDS.limits, has_organizer=True, non_iid=False, unit="steps")
FRESH = StateSummary(weights="initial", init_hash="a")
INITIAL_LOSS = 5.5


def at(round: int, loss: float | None = None, init_hash: str = "a", generation: int = 0) -> StateSummary:
    validation = None if loss is None else Validation(loss, round, "public")
    return StateSummary(
        round, generation, validation, tokens=100 * round, init_hash=init_hash, start_s=START_S, recent_tokens=100 * LAG
    )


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
    return SwarmView(RUN, amendment, own, named, START_S + age, (0.0,) * SIZE, peer_id="me")


def blind(swarm: SwarmView) -> SwarmView:
    return replace(swarm, can_measure=False)


def non_iid(swarm: SwarmView) -> SwarmView:
    return replace(swarm, run=RUN._replace(non_iid=True))


def find_candidates(swarm: SwarmView) -> list[Group]:
    return [each.group for each in find_challengers(swarm)]


def outcome(swarm: SwarmView, losses: tuple[float, float] | None) -> int | str:
    """Return the round of the adopted model, or else the reason, given this peer's loss and that of the download."""
    for challenger in find_challengers(swarm):
        decision = decide_replacement(swarm, challenger, 1, losses and Losses(*losses))
        return challenger.group.summary.round if decision.replaces else decision.reason
    return NO_DOWNLOAD


NO_DOWNLOAD = "no download"
SAME, BETTER = (2.0, 2.0), (2.0, 1.8)
REJECTING = replace(at(40), rejected=("0",))
DECLINING = replace(at(40), rejected=("me",))
FAST = worked(40, 90_000)
ROLLED_BACK = at(9, generation=7)

CASES = {
    "a healthy swarm": (view(at(40, 2.0), at(41, 2.1), at(38, 1.95)), None, NO_DOWNLOAD),
    "a stale return": (view(at(25), at(90), at(91)), BETTER, 90),
    "twelve return to one": (view(at(8), *[at(8)] * 11, at(27), age=28), SAME, 27),
    "the one who stayed": (view(at(27), *[at(8)] * 12), None, NO_DOWNLOAD),
    "a friend who was away": (view(at(25), at(500)), SAME, 500),
    "a friend who was away for most of the run": (view(at(25), at(900)), BETTER, 900),
    "a friend who was away briefly": (view(at(40), at(46), age=46), SAME, 46),
    "large steps have a slightly higher loss": (view(at(25), at(90)), (2.0, 2.15), 90),
    "more work that measures worse": (view(at(25), at(90), at(90)), (2.0, 2.25), "worse"),
    "tenfold growth overnight": (view(at(100), at(100), worked(300, 210_000), age=300), SAME, 300),
    "thousandfold growth, with witnesses": (view(worked(9, 9), *[worked(99, 90_000)] * 2, age=99), SAME, 99),
    "thousandfold growth, without": (view(worked(9, 9), worked(99, 90_000), age=99), SAME, 99),
    "more work at an earlier round": (view(at(90), worked(40, 20_000)), SAME, 40),
    "less work at a later round": (view(worked(40, 20_000), at(90), at(90)), None, NO_DOWNLOAD),
    "a slow joiner at a later round": (view(at(40), worked(50, 3990)), None, NO_DOWNLOAD),
    "a fast partner whose work is in transit": (view(at(40), replace(FAST, recent_tokens=86_000)), None, NO_DOWNLOAD),
    "one fast peer after a partition": (view(at(40), at(40), at(40), FAST), BETTER, 40),
    "that peer and the majority": (view(FAST, at(40), at(40), at(40)), None, NO_DOWNLOAD),
    "one member with a slightly higher loss": (view(at(40), at(40), FAST), (2.0, 2.01), "unproven"),
    "one member with an earlier round": (view(at(90), at(90), FAST), BETTER, NO_DOWNLOAD),
    "one member that cannot be measured": (blind(view(at(40), at(40), FAST)), None, NO_DOWNLOAD),
    "one member with other data": (non_iid(view(at(40), at(40), FAST)), (2.0, 2.1), "unproven"),
    "one member that has done most of the work": (
        replace(blind(view(at(40), at(40), FAST)), counter=WorkCounter().add("1", 4000)),
        None,
        40,
    ),
    "one member and an absent witness": (replace(blind(view(at(90), at(90), FAST)), last_seen={"x": FAST}), None, 40),
    "one member as its own witness": (replace(view(at(90), at(90), FAST), last_seen={"1": FAST}), SAME, NO_DOWNLOAD),
    "a night shift that cannot be measured": (blind(view(at(40), at(40), at(90))), None, 90),
    "a stranger with a perfect model": (view(at(1, 5.0), at(1, 5.0), at(998, 0.1), age=2), None, NO_DOWNLOAD),
    "a stranger with a final model": (view(at(1), at(1), final(1.0), age=2), None, NO_DOWNLOAD),
    "a stranger with a false count": (view(at(40), at(40), worked(45, 46 * MAX_SPEED), age=45), None, NO_DOWNLOAD),
    "a stranger with a false loss": (view(at(40, 2.0), at(40, 2.0), at(9, 0.1)), None, NO_DOWNLOAD),
    "a stranger with a copy, in a run that was idle": (view(at(9), at(9), at(998)), SAME, "unproven"),
    "a stale return past a stranger": (view(at(25), at(998), at(90), age=90), BETTER, 90),
    "a sole partner with a copy, too soon": (view(at(9), at(99), age=9), SAME, "unproven"),
    "a sole partner that has begun earlier": (view(at(9), at(99), age=9), BETTER, 99),
    "a sole partner with a copy and no tokens left": (view(at(2), worked(9, BUDGET)), SAME, "unproven"),
    "a sole partner that has fitted the public data": (view(at(9, 3.0), at(998, 0.1)), (3.0, 8.0), "worse"),
    "a loss spike": (replace(view(at(40, 3.0), at(40, 2.0), at(40, 2.0)), has_loss_risen=True), (3.0, 2.0), 40),
    "a partner that trails": (view(at(40, 3.0), at(40, 2.0), at(40, 2.0)), None, NO_DOWNLOAD),
    "a stale loss": (view(replace(at(8, 2.689), round=90, tokens=9000), at(16, 0.916)), None, NO_DOWNLOAD),
    "a model that the others have rejected": (view(at(90), DECLINING, DECLINING), (3.0, 2.0), 40),
    "a model that one member has rejected wrongly": (view(at(90), DECLINING), SAME, "unproven"),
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
    "losses from only half of the peers": (view(at(90, 3.0), at(40, 2.0), at(40), at(40)), None, NO_DOWNLOAD),
    "the same final model": (view(final(1.0), final(1.0), final(1.0)), None, NO_DOWNLOAD),
    "other initial weights with more work": (view(at(1), at(2, init_hash="b")), None, 2),
    "other initial weights with more holders": (view(at(2), *[at(1, init_hash="b")] * 2), None, NO_DOWNLOAD),
    "other initial weights that nobody follows": (view(replace(FAST, init_hash="b"), *[DECLINING] * 2), None, 40),
    "a rollback": (view(at(90), ROLLED_BACK, at(90), generation=7), (2.0, 4.0), 9),
    "a rollback from a stranger": (view(at(90), at(90), ROLLED_BACK, generation=7), None, NO_DOWNLOAD),
    "a rollback with the organizer away": (replace(view(at(90), generation=7), others={"1": ROLLED_BACK}), None, 9),
    "a stranger undoes a rollback": (view(ROLLED_BACK, at(90, generation=7), generation=7, age=9), None, NO_DOWNLOAD),
}


@pytest.mark.parametrize(("swarm", "losses", "expected"), CASES.values(), ids=CASES)
def test_the_rule(swarm: SwarmView, losses: tuple[float, float] | None, expected: int | str) -> None:
    assert outcome(swarm, losses) == expected


LATER_ROUNDS = {
    "a fast peer returns to the slow one that has kept its model": (view(at(40), worked(90, 3900)), 90),
    "it returns to one that has to download its model": (view(FAST, at(90)), None),
    "it returns to several": (view(FAST, at(90), at(90)), 90),
    "it is at their round already": (view(FAST, at(40), at(40)), None),
    "it has less work": (view(at(40), at(90), at(90)), None),
    "it has a partner": (view(at(40), at(40), worked(90, 3900)), None),
    "there has been no time for their round": (view(at(40), worked(90, 3900), age=45), None),
    "one member would end the run": (view(at(40), worked(999, 3900)), None),
}


@pytest.mark.parametrize(("swarm", "expected"), LATER_ROUNDS.values(), ids=LATER_ROUNDS)
def test_the_peer_with_the_most_work_moves_to_the_round_of_the_others(swarm: SwarmView, expected: int | None) -> None:
    assert find_later_round(swarm) == expected


def test_peers_say_that_they_decline_a_claim_only_if_they_cannot_measure_it() -> None:
    swarm = view(at(40), at(40), FAST)
    assert [len(find_unverifiable(each)) for each in (swarm, blind(swarm), non_iid(swarm))] == [0, 1, 0]


CLAIMS = st.builds(
    StateSummary,
    round=st.integers(0, 2 * ROUNDS) | st.integers(90, 110),
    generation=st.integers(0, 1),
    validation=st.none()
    | st.builds(Validation, st.floats(0, 9), st.integers(0, ROUNDS), st.sampled_from(["public", "x"])),
    weights=st.sampled_from(["trained", "trained", "initial"]),
    tokens=st.integers(0, 10**18),
    recent_tokens=st.integers(0, 10**18),
    init_hash=st.sampled_from(["", "0", "a", "a", "b"]),
) | st.builds(final, st.floats(0, 2))
HONEST = st.lists(st.builds(at, st.integers(100, 102), st.floats(2.0, 2.1)), min_size=2, max_size=9)


@given(HONEST, st.lists(CLAIMS, max_size=8))
def test_a_minority_cannot_claim_more_than_the_time_allows(
    honest: list[StateSummary], liars: list[StateSummary]
) -> None:
    for group in find_candidates(view(*honest, *liars[: len(honest) - 1], age=102)):
        assert group.summary.round <= BOUNDS.limits.max_rounds(102) and group.summary.tokens <= 102 * MAX_SPEED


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
        for challenger in find_challengers(swarm)[:1]:
            assert decide_replacement(swarm, challenger, 1, Losses(*SAME)).replaces
            peers[index] = challenger.group.summary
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
