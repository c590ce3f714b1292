"""Members take turns at validating, each within its own share of time."""

from functools import partial
from itertools import pairwise

import pytest
import torch

from peer.membership.validation_turns import Turn, find_turn
from peer.progress.validation import Validation
from peer.replica.validator import VALIDATION_SHARE, Validator
from peer.run.definition import Run
from tests.support.manual_replica import ManualReplica

ROUND_S, ROUNDS = 60.0, 600
RUN = Run("test", rounds=ROUNDS, round_seconds=ROUND_S)


def measure_in_turns(costs_s: list[float], published: dict[str, Validation] | None = None) -> list[list[int]]:
    """Return the rounds in which each member has measured. A loss is published one round after its measurement."""
    published = published or {}
    validators = {
        str(index): Validator(ManualReplica(RUN, {"w": torch.zeros(1)}), lambda: 1.0, lambda _: None)
        for index in range(len(costs_s))
    }

    def find(name: str) -> Turn:
        others = {other: each for other, each in published.items() if other != name}
        return find_turn(name, published.get(name), others, "shared")

    for name, validator in validators.items():
        validator.find_turn = partial(find, name)
    rounds: dict[str, list[int]] = {name: [] for name in validators}
    for round in range(1, ROUNDS + 1):
        measured = {}
        for name, validator in validators.items():
            replica = validator.replica
            assert isinstance(replica, ManualReplica)
            replica.now_s = round * ROUND_S
            replica.state.round = round
            if validator.is_due and (validation := validator.measure()):
                validator.min_cost_s = costs_s[int(name)]
                measured[name] = validation
                rounds[name].append(round)
        published |= measured
    return list(rounds.values())


@pytest.mark.parametrize(
    ("costs_s", "max_gap"),
    [([72.0], 60), ([72.0] * 2, 31), ([72.0] * 3, 21), ([72.0] * 30, 3), ([12.0, 72.0, 600.0], 10)],
    ids=["alone", "2", "3", "30", "unequal"],
)
def test_more_members_give_a_denser_curve_for_the_same_share_of_time(costs_s: list[float], max_gap: int) -> None:
    rounds = measure_in_turns(costs_s)
    together = sorted({each for own in rounds for each in own})
    assert max(later - earlier for earlier, later in pairwise([*together, ROUNDS])) <= max_gap
    for own, cost_s in zip(rounds, costs_s, strict=True):
        assert len(own) <= 2 + VALIDATION_SHARE * ROUNDS * ROUND_S / cost_s


def test_a_false_report_only_halves_how_often_a_member_measures() -> None:
    (rounds,) = measure_in_turns([72.0], {"liar": Validation(1.0, 10**6, "shared")})
    assert len(rounds) >= ROUNDS / 120


def test_losses_on_other_data_take_no_turn() -> None:
    assert find_turn("ann", None, {"ben": Validation(1.0, 5, "other")}, "shared") == Turn()
