"""A partner is refused only if it is clearly worse than the other partners."""

from collections.abc import Mapping
from random import Random

import pytest
import torch

from peer.averaging.gate import FIRST_REFUSAL_ROUNDS, FROZEN_ROUNDS, MAX_RATIO, MIN_FAR_DIVERGENCE, Gate
from peer.averaging.partners import PartnerTable
from peer.averaging.score import Effect
from peer.replica.state import Checksum, State
from peer.replica.weights_lock import WeightsLock
from peer.replica.weights_view import WeightsView

HEALTHY = ("ben", "cat", "dan", "fay", "gus")

NOISE = 2.0
"""Standard deviation of a measurement relative to a healthy partner's benefit, as in the simulator."""


# ---------------------------------------------------------------- distance


def gate_with(**divergences: Mapping[str, float]) -> Gate:
    """Return a gate that has seen one delta of each partner."""
    gate = Gate(PartnerTable())
    for partner, each in divergences.items():
        gate.record_divergences(partner, each, is_far=False)
    return gate


@pytest.mark.parametrize(
    ("others", "weight_ratio", "expected"),
    [
        pytest.param([], 1, MIN_FAR_DIVERGENCE, id="no partner yet"),
        pytest.param([0.001] * 3, 1, MIN_FAR_DIVERGENCE, id="close partners"),
        pytest.param([0.2, 0.2, 0.2, 1.0, 1.0], 1, MAX_RATIO * 0.2, id="a far minority"),
        pytest.param([0.0, 0.8, 0.8], 1, MAX_RATIO * 0.8, id="most are far"),
        pytest.param([0.2] * 3, 4, 2 * MAX_RATIO * 0.2, id="a fast partner"),
        pytest.param([0.0] * 3, 1 / 4, 2 * MIN_FAR_DIVERGENCE, id="a slow partner"),
    ],
)
def test_the_limit_follows_the_median_of_the_others(others: list[float], weight_ratio: float, expected: float) -> None:
    gate = gate_with(**{name: {"w": each} for name, each in zip(HEALTHY, others, strict=False)})
    assert gate.max_divergence("eve", {"w": 1}, weight_ratio) == pytest.approx(expected)


def test_a_tensor_that_diverges_with_all_partners_is_still_averaged() -> None:
    gate = gate_with(**{name: {"w": 0.1, "bias": 2.0} for name in HEALTHY})
    assert gate.max_divergence("ben", {"w": 1}, 1) < 1 < 2 < gate.max_divergence("ben", {"bias": 1}, 1)


def test_outdated_divergences_of_a_tensor_do_not_lower_the_limit() -> None:
    gate = gate_with(**{name: {"w": 0.01} for name in HEALTHY})
    assert gate.max_divergence("ben", {"w": 1}, 1, usual=0.2) == pytest.approx(MAX_RATIO * 0.2)


def test_a_close_partner_sets_the_limit_only_until_it_leaves() -> None:
    gate = gate_with(ben={"w": 0.01}, cat={"w": 0.5})
    assert gate.max_divergence("cat", {"w": 1}, 1) < 0.5
    gate.advance(0, 0, absent={"ben"})
    assert gate.max_divergence("cat", {"w": 1}, 1) > 0.5


# ---------------------------------------------------------------- harm


def exchange(gate: Gate, benefits: Mapping[str, float], rounds: range, steps_per_round: int = 16) -> dict[str, float]:
    """Let each partner offer four deltas per round, and return the fraction of them that is refused."""
    random = Random(0)
    refused = dict.fromkeys(benefits, 0.0)
    for round in rounds:
        gate.advance(round, 0, set())
        for partner, benefit in 4 * list(benefits.items()):
            if gate.is_harmful(partner):
                refused[partner] += 1 / (4 * len(rounds))
            else:
                measured = random.gauss(benefit, NOISE * abs(benefits["ben"]))
                gate.record_effect(partner, Effect(measured, 1 / 8, 0.5, round * steps_per_round))
    return refused


def test_a_harmful_partner_is_refused_nearly_all_the_time_and_nobody_else_is() -> None:
    refused = exchange(gate := Gate(PartnerTable()), dict.fromkeys(HEALTHY, 1.0) | {"eve": -4.0}, range(200))
    assert refused.pop("eve") > 0.9
    assert not any(refused.values())
    assert gate.faulty == {"eve": "harmful"}


def test_a_partner_that_has_recovered_is_accepted_again() -> None:
    gate = Gate(PartnerTable())
    assert exchange(gate, dict.fromkeys(HEALTHY, 1.0) | {"eve": -8.0}, range(FIRST_REFUSAL_ROUNDS))["eve"]
    refused = exchange(gate, dict.fromkeys((*HEALTHY, "eve"), 1.0), range(FIRST_REFUSAL_ROUNDS, 100))
    assert refused["eve"] < 0.1 and not gate.faulty


@pytest.mark.parametrize(
    "benefits",
    [
        pytest.param(dict.fromkeys(HEALTHY, -1.0) | {"eve": -2.0}, id="all partners raise the loss"),
        pytest.param(dict.fromkeys(HEALTHY, 1.0) | {"eve": -0.3}, id="consistently, but slightly worse"),
        pytest.param({"ben": -1.0}, id="a sole partner"),
        pytest.param({"ben": 1.0, "eve": -8.0}, id="one other partner"),
        pytest.param({"ben": 1.0, "cat": 1.0, "eve": -8.0}, id="two other partners"),
        pytest.param(dict.fromkeys(HEALTHY, 1e-6) | {"eve": -5e-5}, id="negligibly worse"),
    ],
)
def test_nobody_is_refused_without_a_clear_difference(benefits: dict[str, float]) -> None:
    assert not any(exchange(Gate(PartnerTable()), benefits, range(200)).values())


def test_a_partner_that_is_behind_for_a_few_steps_is_not_refused() -> None:
    benefits = dict.fromkeys(HEALTHY, 1.0) | {"late": -8.0}
    assert not exchange(Gate(PartnerTable()), benefits, range(20), steps_per_round=1)["late"]


def test_a_partner_that_is_known_to_trail_is_not_refused() -> None:
    gate = Gate(PartnerTable())
    gate.trailing = {"thin"}
    assert not exchange(gate, dict.fromkeys(HEALTHY, 1.0) | {"thin": -8.0}, range(50))["thin"]


def test_a_refusal_is_forgotten_after_a_night_without_contact() -> None:
    gate = Gate(table := PartnerTable())
    exchange(gate, dict.fromkeys(HEALTHY, 1.0) | {"eve": -8.0}, range(FIRST_REFUSAL_ROUNDS))
    assert gate.is_harmful("eve") and not gate.faulty  # A healthy peer may have passed on a fault once.
    table.advance(8 * 3600)
    assert not gate.is_harmful("eve")


# ---------------------------------------------------------------- frozen weights


@pytest.mark.parametrize(("movement", "checksum", "is_frozen"), [(0.01, 5, True), (0.01, 6, False), (1e-6, 5, False)])
def test_weights_are_frozen_if_a_delta_has_not_changed_them(movement: float, checksum: int, is_frozen: bool) -> None:
    gate = Gate(PartnerTable())
    for round in range(FROZEN_ROUNDS):
        assert not gate.is_frozen(Checksum(5, round))
        gate.record_movement(Checksum(5, round), movement)
        gate.advance(round + FROZEN_ROUNDS, 0, set())  # A step can outlast several rounds.
    assert gate.is_frozen(Checksum(checksum, FROZEN_ROUNDS)) == is_frozen


def test_a_download_that_leaves_frozen_weights_unchanged_does_not_clear_them() -> None:
    gate = gate_with()
    gate.record_movement(Checksum(7, round=1), 0.1)
    gate.advance(9, revision=1, absent=set())
    assert gate.is_frozen(Checksum(7, round=9)) and not gate.is_frozen(Checksum(8, round=9))


def test_a_step_that_ends_several_rounds_does_not_make_the_weights_frozen() -> None:
    gate = Gate(PartnerTable())
    state = State({"w": torch.ones(4)}, round=62)
    view = WeightsView(state, WeightsLock())
    found = []
    for round in (62, 64, 65):  # The first reading already sees the weights of round 64.
        state.round = round
        view.norm()
        gate.record_movement(view.checksum, 0.1)
        found.append(gate.is_frozen(view.checksum))
    assert found == [False, False, True]


@pytest.mark.parametrize(
    ("rounds", "first_round"),
    [
        pytest.param(["...."] * 5 + ["x..."] * 12, 5, id="every fourth delta"),
        pytest.param(["xxxx"] * 3 + ["...."] * 2 + ["x" + "." * 19] * 9, None, id="a return, and then chance"),
        pytest.param(["x" + "." * 14] * 100, None, id="a few in every round"),
        pytest.param(["xx"] * 10 + ["...."] * 20, None, id="recovered"),
    ],
)
def test_only_a_partner_that_keeps_being_refused_is_listed(rounds: list[str], first_round: int | None) -> None:
    gate = Gate(PartnerTable())
    for round, outcomes in enumerate(rounds):
        gate.advance(round, 0, set())
        for outcome in outcomes:
            gate.record_divergences("cy", {}, is_far=outcome == "x")
    assert gate.list_refused() == ({"cy": ("far", first_round, len(rounds) - 1)} if first_round else {})
