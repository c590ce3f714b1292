"""Influence follows the measured benefit of a partner's deltas, whatever identity the partner uses."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from itertools import count
from random import Random
from statistics import fmean

import pytest

from peer.averaging.partners import PartnerTable
from peer.averaging.score import Effect
from peer.averaging.trust import PartnerTrust

SWEEPS = 0.2
NOISE = 1.0
"""Size of an exchange and standard deviation of a measurement, as for an honest benefit of 1 in the simulator."""

HONEST = dict.fromkeys(("ben", "cat", "dan", "fay", "gus"), 1.0)


def exchange(
    trust: PartnerTrust,
    benefits: Mapping[str, float],
    turns: int = 60,
    identity: Callable[[str], str] = str,
    steps_per_turn: int = 8,
) -> dict[str, float]:
    """Let each partner send deltas in turn, and return its mean influence in the second half."""
    random, influences = Random(0), {name: list[float]() for name in benefits}
    for turn in range(turns):
        for name, benefit in benefits.items():
            partner = identity(name)
            trust.record_offer(partner)
            influences[name].append(trust.trust(partner))
            trust.record_effect(partner, Effect(random.gauss(benefit, NOISE), SWEEPS, 0.5, turn * steps_per_turn))
    return {name: fmean(values[turns // 2 :]) for name, values in influences.items()}


@pytest.mark.parametrize(("benefit", "is_reported"), [(-2.0, True), (-0.2, False)])
def test_harmful_and_useless_partners_lose_their_influence(benefit: float, is_reported: bool) -> None:
    trust = PartnerTrust(PartnerTable())
    influences = exchange(trust, HONEST | {"eve": benefit})
    assert influences.pop("eve") < 0.1
    assert min(influences.values()) > 0.95
    assert trust.distrusted <= {"eve"} and (trust.distrusted or not is_reported)


def test_a_good_history_is_spent_quickly_and_a_bad_one_is_forgiven() -> None:
    trust = PartnerTrust(PartnerTable())
    exchange(trust, HONEST | {"eve": 1.0}, turns=500)
    assert exchange(trust, HONEST | {"eve": -2.0}, turns=16)["eve"] < 0.2
    assert exchange(trust, HONEST | {"eve": 1.0}, turns=200)["eve"] > 0.95  # once it has reached `CLEARED_SCORE`


@pytest.mark.parametrize("deltas_per_key", [1, 3, 12])
def test_changing_keys_does_not_clear_a_bad_score(deltas_per_key: int) -> None:
    trust, deltas = PartnerTrust(PartnerTable()), count()

    def identity(name: str) -> str:
        return f"eve {next(deltas) // deltas_per_key}" if name == "eve" else name

    influences = exchange(trust, HONEST | {"eve": -1.0}, identity=identity)
    assert influences.pop("eve") < 0.1
    assert min(influences.values()) > 0.95
    assert exchange(trust, HONEST | {"honest newcomer": 1.0}, turns=100)["honest newcomer"] > 0.95


def test_a_peer_whose_loss_rises_with_every_partner_follows_them_anyway() -> None:
    """Such a peer has other data than the rest of the swarm."""
    trust = PartnerTrust(PartnerTable())
    assert fmean(exchange(trust, dict.fromkeys(HONEST, -2.0), turns=100).values()) > 0.95
    assert not trust.distrusted


def test_a_report_lasts_until_the_partner_has_regained_trust() -> None:
    trust = PartnerTrust(PartnerTable())
    exchange(trust, HONEST | {"eve": -2.0})
    exchange(trust, HONEST | {"eve": 0.1}, turns=200)  # Deltas that are discarded look harmless.
    assert trust.distrusted == {"eve"}
    exchange(trust, HONEST | {"eve": 1.0}, turns=200)
    assert not trust.distrusted


def test_a_partner_that_is_harmful_for_a_few_steps_loses_its_influence_but_is_not_reported() -> None:
    """An honest peer that started a moment later looks like this on a fast connection."""
    trust = PartnerTrust(PartnerTable())
    assert exchange(trust, HONEST | {"late": -2.0}, turns=60, steps_per_turn=1)["late"] < 0.1
    assert not trust.distrusted


@pytest.mark.parametrize(("last_step", "is_forgiven"), [(60, True), (500, False)])
def test_only_a_score_that_has_been_low_briefly_is_forgiven(last_step: int, is_forgiven: bool) -> None:
    trust = PartnerTrust(PartnerTable())
    exchange(trust, HONEST | {"eve": -2.0})
    exchange(trust, HONEST | {"late": -2.0}, steps_per_turn=1)
    assert trust.trust("late") < 0.1 and trust.distrusted == {"eve"}
    trust.forgive(last_step)
    assert (trust.trust("late"), trust.trust("eve")) == (float(is_forgiven), 0.0)


@pytest.mark.parametrize("benefit", [-1e-10, -5e-5])
def test_a_partner_that_is_negligibly_worse_keeps_its_influence(benefit: float) -> None:
    """One of two peers whose loss has converged, to zero or to the noise of the data, always looks like this."""
    trust = PartnerTrust(PartnerTable())
    for step in range(1000):
        trust.record_effect("ben", Effect(benefit, 1.0, pull=0.5, step=step))
    assert trust.trust("ben") == 1 and not trust.distrusted


def test_a_sole_partner_cannot_set_its_own_threshold() -> None:
    assert exchange(PartnerTrust(PartnerTable()), {"eve": -1.0})["eve"] < 0.05


def test_a_sole_partner_stays_excluded_while_its_discarded_deltas_look_harmless() -> None:
    trust = PartnerTrust(PartnerTable())
    exchange(trust, {"eve": -2.0})
    assert exchange(trust, {"eve": -0.2}, turns=200)["eve"] == 0
    assert trust.distrusted == {"eve"}


def test_many_small_helpful_deltas_do_not_pay_for_large_harmful_ones() -> None:
    trust = PartnerTrust(PartnerTable())
    for _ in range(8):
        for _ in range(20):
            trust.record_effect("eve", Effect(1.0, 1 / 16, pull=0.01, step=0))
        trust.record_effect("eve", Effect(-1.0, 1 / 2, pull=1.0, step=0))
    assert trust.trust("eve") < 0.1


def test_a_flood_of_offers_from_new_identities_clears_no_score() -> None:
    trust = PartnerTrust(table := PartnerTable(capacity=16))
    exchange(trust, {"eve": -2.0})
    for number in range(100):
        table.advance(number)
        table.record_offense(str(number), number)
    assert len(table) == 16
    assert trust.distrusted == {"eve"} and not trust.is_trusted("another key")


def test_distrust_lasts_through_a_night_only_for_a_partner_that_stays_in_contact() -> None:
    trust = PartnerTrust(table := PartnerTable())
    exchange(trust, HONEST | {"eve": -4.0, "sleeper": -4.0})
    exchange(trust, HONEST | {f"visitor{number}": -9.0 for number in range(3)}, turns=4)
    assert trust.distrusted == {"eve", "sleeper"} and not trust.is_trusted("stranger")
    for minute in range(8 * 60):
        table.advance(60 * minute)
        table.touch("eve")
    assert trust.accused == ["eve"]
    assert [trust.trust(each) for each in ("eve", "sleeper", "stranger")] == [0, 1, 1]


@pytest.mark.parametrize(
    ("benefit", "deltas_per_key", "is_named"), [(-2.0, 1, True), (-2.0, 3, True), (-2.0, 12, False), (1.0, 1, False)]
)
def test_new_identities_are_named_only_if_they_are_harmful_and_never_stay(
    benefit: float, deltas_per_key: int, is_named: bool
) -> None:
    trust, deltas = PartnerTrust(PartnerTable()), count()

    def identity(name: str) -> str:
        return f"new {next(deltas) // deltas_per_key}" if name == "new" else name

    exchange(trust, HONEST | {"new": benefit}, turns=500, identity=identity)
    assert (trust.changing_identity or "").startswith("new") == is_named
