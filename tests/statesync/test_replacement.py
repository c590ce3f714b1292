"""`peer.statesync.replacement`: weights are decided by measurement, the round by majority."""

from __future__ import annotations

import math
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from peer.core.summary import RoundLimits, StateSummary, check_partner
from peer.core.validation import Validation
from peer.statesync.replacement import (
    NEW_ROUNDS,
    RecoveryPolicy,
    ReplacementPolicy,
    SwarmView,
    decide_replacement,
    find_donors,
)

LIMITS, WEEK_S = RoundLimits(max_lag=4, min_round_s=2.0), 604_800.0


def at(round: int, loss: float, age_s: float = 200.0, dataset: str = "run", generation: int = 0) -> StateSummary:
    return StateSummary(round, generation, age_s, Validation(loss, round, dataset))


def view(own: StateSummary, *others: StateSummary, generation: int = 0) -> SwarmView:
    """The first other peer has the id "0"."""
    return SwarmView(own, {str(number): other for number, other in enumerate(others)}, generation, LIMITS)


CASES = {
    "a worse newcomer at a higher round": (view(at(25, 2.12), at(40, 3.35)), 3.35, "keep", 25),
    "a majority of worse newcomers": (view(at(25, 2.12), *[at(40, 3.35)] * 5), 3.35, "keep", 25),
    "a better model at a lower round": (view(at(40, 3.35), at(25, 2.12), *[at(40, 3.3)] * 5), 2.12, "replace", 25),
    "a stale return": (view(at(25, 2.12), at(90, 1.8)), 1.8, "replace", 90),
    "a newcomer finds an old run": (view(at(3, 4.0, 6.0), at(4000, 1.5, WEEK_S)), 1.5, "replace", 4000),
    "an edited round": (view(at(40, 2.0), at(4965, 1.0)), 1.0, "keep", 40),
    "an edited round and age": (view(at(40, 2.0), at(4965, 1.0, WEEK_S)), 1.95, "replace", 40),
    "a false loss": (view(at(40, 2.0), at(40, 0.1)), 2.001, "keep", 40),
    "a non-finite loss": (view(StateSummary(weights="missing"), at(40, 2.0)), math.nan, "keep", 0),
    "an equal majority elsewhere": (view(at(80, 2.0), at(40, 2.01), at(40, 2.01)), 2.01, "rejoin", 40),
    "an equal minority elsewhere": (view(at(40, 2.0), at(80, 2.01), at(40, 2.0)), 2.01, "keep", 40),
    "a signed rollback": (view(at(40, 2.0), at(9, 3.0, generation=7), at(40, 2.0), generation=7), 3.0, "replace", 9),
    "a liar that is first to follow a rollback": (
        view(at(40, 2.0), at(4965, 3.0, WEEK_S, generation=7), at(40, 2.0), generation=7),
        3.0,
        "replace",
        40,
    ),
    "a tie on returning": (replace(view(at(90, 2.0), at(40, 2.01)), is_returning=True), 2.01, "rejoin", 40),
    "an unsigned rollback": (view(at(40, 2.0), at(9, 3.0, generation=7)), 3.0, "keep", 40),
    "a model from before a rollback": (view(at(9, 3.0, generation=7), at(40, 2.0), generation=7), 2.0, "keep", 9),
    "nothing to measure on": (view(at(25, 2.12), at(90, 1.8)), None, "keep", 25),
    "nothing to lose": (view(StateSummary(weights="initial"), at(90, 1.8)), None, "replace", 90),
}


@pytest.mark.parametrize(("swarm", "loss", "action", "round"), CASES.values(), ids=CASES)
def test_weights_are_decided_by_measurement_and_the_round_by_majority(
    swarm: SwarmView, loss: float | None, action: str, round: int
) -> None:
    decision = decide_replacement(swarm, "0", None if loss is None else Validation(loss, 0, "run"))
    assert (decision.action, decision.round) == (action, round)


def model(init_hash: str, round: int, tokens: int, age_s: float = 30.0, loss: float = 2.0) -> StateSummary:
    return replace(at(round, loss, age_s), init_hash=init_hash, tokens=tokens)


def yields_to(own: StateSummary, other: StateSummary, can_measure: bool) -> bool:
    swarm = replace(view(own, other), can_measure=can_measure)
    decision = decide_replacement(swarm, "0", other.validation if can_measure else None)
    return bool(find_donors(swarm)) and decision.action == "replace"


PAIRS = {  # winner, loser, whether they can measure a loss
    "new, clearly more work": (model("b", 1, 300, loss=3.0), model("a", 1, 100), True),
    "new, similar work: the round": (model("b", 9, 100), model("a", 1, 150), True),
    "new, similar work and round: the hash": (model("a", 1, 100), model("b", 2, 150), True),
    "trained against untrained": (model("b", 0, 1), StateSummary(weights="initial", init_hash="a"), False),
    "trained against a newcomer": (model("b", 90, 9000, WEEK_S), model("a", 1, 100), False),
    "trained against a lying newcomer": (model("b", 3, 300, WEEK_S), model("a", 1, 10**9, loss=4.0), True),
    "trained against a slow peer that is ahead": (model("a", 25, 9000, WEEK_S), model("a", 90, 900, WEEK_S), False),
    "a stale return": (model("a", 90, 900, WEEK_S), model("a", 60, 600, WEEK_S), False),
}


@pytest.mark.parametrize(("winner", "loser", "can_measure"), PAIRS.values(), ids=PAIRS)
def test_the_model_with_less_training_yields(winner: StateSummary, loser: StateSummary, can_measure: bool) -> None:
    assert yields_to(loser, winner, can_measure) and not yields_to(winner, loser, can_measure)


NEW_MODELS = st.builds(model, st.sampled_from("ab"), st.integers(0, 15), st.integers(0, 9))


@given(NEW_MODELS, NEW_MODELS)
def test_by_claims_exactly_one_model_yields_unless_both_can_be_averaged(one: StateSummary, other: StateSummary) -> None:
    can_average = check_partner(one, other) is None and LIMITS.are_near(one.round, other.round)
    assert yields_to(one, other, False) + yields_to(other, one, False) == (not can_average)


def test_false_claim_does_not_extend_the_period_in_which_claims_decide() -> None:
    decision = decide_replacement(view(model("b", 9, 100, 59.0), model("a", 0, 10**9, 0.0)), "0", None)
    assert (decision.action, decision.round, decision.age_s) == ("replace", NEW_ROUNDS, 59.0)


LIES = st.builds(at, st.integers(0, 5000), st.floats(0, 9), st.floats(0, 1e9), st.sampled_from(["run", "other"]))


@given(st.lists(LIES, min_size=1, max_size=3), st.floats(1.85, 9), st.sampled_from([100.0, WEEK_S]))
def test_a_minority_without_a_clearly_better_model_cannot_move_the_round(
    lies: list[StateSummary], loss: float, age_s: float
) -> None:
    honest = at(40, 2.0, age_s)
    decision = decide_replacement(view(honest, *lies, *[honest] * len(lies)), "0", Validation(loss, 40, "run"))
    assert abs(decision.round - 40) <= LIMITS.max_lag and decision.age_s == age_s
    assert decision.action != "replace" or loss <= 2.0


def test_healthy_swarm_downloads_nothing_despite_stale_measurements() -> None:
    swarm = [at(40, 2.0), at(42, 1.9), replace(at(20, 2.8), round=39), StateSummary(41, age_s=200.0)]
    for own in swarm:
        assert not find_donors(view(own, *swarm))
        assert not any(check_partner(own, other) for other in swarm)


def test_a_clearly_worse_model_at_the_same_round_is_replaced_instead_of_averaged() -> None:
    good, bad = at(25, 2.12), at(23, 3.35)
    assert check_partner(good, bad) and check_partner(bad, good)
    assert find_donors(view(bad, good)) and not find_donors(view(good, bad))


@pytest.mark.parametrize(("loss", "action"), [(1.6, "rejoin"), (3.0, "keep")])
def test_only_similar_models_are_merged_after_the_grace_period(loss: float, action: str) -> None:
    policy, swarm, actions = ReplacementPolicy(10.0), view(at(25, 1.5), at(90, 1.8, dataset="other")), {}
    for now_s in range(11):
        if policy.find_donors(swarm, now_s):
            actions[now_s] = policy.decide(swarm, "0", Validation(loss, 25, "run"), now_s).action
    assert actions == {0: "keep", 10: action}


def test_an_extended_run_does_not_fall_back_to_its_own_annealed_model() -> None:
    swarm = view(at(90, 3.30), at(60, 3.22), at(90, 3.30))
    assert find_donors(swarm) and not find_donors(replace(swarm, best=Validation(3.22, 60, "run")))


def test_an_old_copy_does_not_rewind_a_swarm_whose_measurements_are_stale() -> None:
    active, returning = replace(at(1, 4.7), round=20, tokens=2000), at(12, 2.6)
    assert not find_donors(view(active, returning, active))
    assert find_donors(view(returning, active, active))
    assert decide_replacement(view(returning, active, active), "0", Validation(2.4, 12, "run")).round == 20


@pytest.mark.parametrize(("loss", "action"), [(1.9, "keep"), (1.7, "replace")])
def test_a_model_with_less_training_must_be_clearly_better(loss: float, action: str) -> None:
    own, other = model("a", 90, 9000, WEEK_S), model("a", 40, 4000, WEEK_S, loss=0.1)
    assert decide_replacement(view(own, other, own), "0", Validation(loss, 90, "run")).action == action


def test_a_donor_that_stays_at_another_round_cannot_reset_a_peer_continuously() -> None:
    policy, swarm = ReplacementPolicy(10.0), view(at(40, 2.0), at(80, 1.9), at(40, 2.0))
    assert policy.find_donors(swarm, 0)
    assert policy.decide(swarm, "0", Validation(1.99, 40, "run"), 0).action == "replace"
    assert not policy.find_donors(swarm, 1)


def test_downloads_caused_by_a_false_claim_grow_logarithmically_with_time() -> None:
    policy, swarm, times = ReplacementPolicy(10.0), view(at(40, 2.0), at(40, 0.1)), []
    for now_s in range(400):
        if policy.find_donors(swarm, now_s):
            policy.decide(swarm, "0", Validation(5.0, 40, "run"), now_s)
            times.append(now_s)
    assert times == [0, 10, 30, 70, 150, 310]


def test_repeated_failures_roll_back_further_and_rare_ones_do_not() -> None:
    policy = RecoveryPolicy()
    firsts = [policy.record_failure(round)[:1] for round in (100, 200, 200, 190, 150, 205)]
    assert firsts == [("anchor",), ("anchor",), ("latest",), ("best",), ("donor",), ()]


@pytest.mark.parametrize(("is_non_iid", "action", "round"), [(False, "keep", 10), (True, "rejoin", 20)])
def test_a_lagging_peer_with_its_own_data_rejoins_although_it_prefers_its_own_model(
    is_non_iid: bool, action: str, round: int
) -> None:
    own = StateSummary(round=10, age_s=100.0, validation=Validation(0.1, 10, "ben"))
    other = StateSummary(round=20, age_s=100.0, validation=Validation(0.1, 20, "ann"))
    view = SwarmView(own, {"ann": other}, 0, RoundLimits(5, 1.0), is_non_iid=is_non_iid)
    assert find_donors(view) == ["ann"]
    decision = decide_replacement(view, "ann", Validation(3.0, 10, "ben"))
    assert (decision.action, decision.round) == (action, round)
