"""Influence follows the measured benefit of a partner's deltas, whatever identity the partner uses."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from itertools import count
from random import Random
from statistics import fmean

import numpy as np
import pytest

from peer.averaging.slices import Piece
from peer.averaging.trust import MAX_RECORDS, NEWCOMER_SHARE, Effect, PartnerTrust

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
            influences[name].append(trust.influence(partner))
            trust.record_delta(partner, SWEEPS)
            trust.record_effect(partner, Effect(random.gauss(benefit, NOISE), SWEEPS, 0.5, turn * steps_per_turn))
    return {name: fmean(values[turns // 2 :]) for name, values in influences.items()}


@pytest.mark.parametrize(("benefit", "is_reported"), [(-2.0, True), (-0.2, False)])
def test_harmful_and_useless_partners_lose_their_influence(benefit: float, is_reported: bool) -> None:
    trust = PartnerTrust()
    influences = exchange(trust, HONEST | {"eve": benefit})
    assert influences.pop("eve") < 0.1
    assert min(influences.values()) > 0.95
    assert trust.distrusted <= {"eve"} and (trust.distrusted or not is_reported)


def test_a_good_history_is_spent_quickly_and_a_bad_one_is_forgiven() -> None:
    trust = PartnerTrust()
    exchange(trust, HONEST | {"eve": 1.0}, turns=500)
    assert exchange(trust, HONEST | {"eve": -2.0}, turns=16)["eve"] < 0.2
    assert exchange(trust, HONEST | {"eve": 1.0}, turns=100)["eve"] > 0.95


@pytest.mark.parametrize("deltas_per_key", [1, 3, 12])
def test_changing_keys_does_not_clear_a_bad_score(deltas_per_key: int) -> None:
    trust, deltas = PartnerTrust(), count()

    def identity(name: str) -> str:
        return f"eve {next(deltas) // deltas_per_key}" if name == "eve" else name

    influences = exchange(trust, HONEST | {"eve": -1.0}, identity=identity)
    assert influences.pop("eve") < 0.1
    assert min(influences.values()) > 0.95
    assert exchange(trust, HONEST | {"honest newcomer": 1.0}, turns=100)["honest newcomer"] > 0.95


def test_a_newcomer_earns_its_influence_within_one_sweep() -> None:
    trust, influences = PartnerTrust(), []
    for _ in range(4):
        influences.append(trust.influence("ben"))
        trust.record_delta("ben", 0.5)
    assert influences == [NEWCOMER_SHARE, 0.75, 1.0, 1.0]


def test_a_peer_whose_loss_rises_with_every_partner_follows_them_anyway() -> None:
    """Such a peer has other data than the rest of the swarm."""
    trust = PartnerTrust()
    assert fmean(exchange(trust, dict.fromkeys(HONEST, -2.0), turns=100).values()) > 0.95
    assert not trust.distrusted


@pytest.mark.parametrize(("partners", "benefit", "is_trusted"), [(5, 1.0, False), (5, 10.0, True), (0, 1.0, True)])
def test_a_partner_that_is_more_persistent_than_the_others_has_to_be_better(
    partners: int, benefit: float, is_trusted: bool
) -> None:
    trust, random = PartnerTrust(), np.random.default_rng(0)
    piece, direction = Piece("w", 0, 64, 1), random.normal(size=64)
    for _ in range(60):
        for partner in (*list(HONEST)[:partners], "eve"):
            values = (random.normal(size=64) + (partner == "eve") * direction).astype(np.float32)
            measured = random.normal(benefit if partner == "eve" else 1.0, NOISE)
            trust.record_effect(partner, Effect(measured, SWEEPS, 0.5, 0, {piece: values}))
    assert trust.is_trusted("eve") == is_trusted
    assert all(map(trust.is_trusted, HONEST))


@pytest.mark.parametrize(("benefit", "is_trusted"), [(3.0, True), (0.0, False)])
def test_a_slow_peer_follows_a_much_faster_partner_whose_model_is_better(benefit: float, is_trusted: bool) -> None:
    trust, random = PartnerTrust(), np.random.default_rng(0)
    piece, progress = Piece("w", 0, 64, 1), random.normal(size=64)
    for turn in range(8):  # Eight measurements cannot reach a score above √8.
        for partner in HONEST:
            noise = random.normal(size=64).astype(np.float32)
            trust.record_effect(partner, Effect(random.normal(1.0, NOISE), SWEEPS, 0.5, turn, {piece: noise}))
        values = (random.normal(size=64) + progress).astype(np.float32)
        trust.record_effect("fast", Effect(random.normal(benefit, NOISE), SWEEPS, 0.98, turn, {piece: values}))
    assert trust.is_trusted("fast") == is_trusted


def test_a_report_lasts_until_the_partner_has_regained_trust() -> None:
    trust = PartnerTrust()
    exchange(trust, HONEST | {"eve": -2.0})
    exchange(trust, HONEST | {"eve": 0.1}, turns=200)  # Deltas that are discarded look harmless.
    assert trust.distrusted == {"eve"}
    exchange(trust, HONEST | {"eve": 1.0}, turns=200)
    assert not trust.distrusted


def test_a_partner_that_is_harmful_for_a_few_steps_loses_its_influence_but_is_not_reported() -> None:
    """An honest peer that started a moment later looks like this on a fast connection."""
    trust = PartnerTrust()
    assert exchange(trust, HONEST | {"late": -2.0}, turns=60, steps_per_turn=1)["late"] < 0.1
    assert not trust.distrusted


def test_only_partners_that_have_not_been_reported_are_forgiven() -> None:
    trust = PartnerTrust()
    exchange(trust, HONEST | {"eve": -2.0})
    exchange(trust, HONEST | {"late": -2.0}, steps_per_turn=1)
    assert trust.influence("late") < 0.1
    trust.forgive()
    assert (trust.influence("late"), trust.influence("eve")) == (1.0, 0.0)


def test_a_sole_partner_cannot_set_its_own_threshold() -> None:
    assert exchange(PartnerTrust(), {"eve": -1.0})["eve"] < 0.05


def test_many_small_helpful_deltas_do_not_pay_for_large_harmful_ones() -> None:
    trust = PartnerTrust()
    for _ in range(8):
        for _ in range(20):
            trust.record_effect("eve", Effect(1.0, 1 / 16, pull=0.01, step=0))
        trust.record_effect("eve", Effect(-1.0, 1 / 2, pull=1.0, step=0))
    assert trust.trust("eve") < 0.1


def test_the_number_of_records_is_bounded() -> None:
    trust = PartnerTrust()
    for number in range(2 * MAX_RECORDS):
        trust.record_delta(str(number), 1.0)
    assert [trust.influence(str(number)) for number in (0, MAX_RECORDS)] == [NEWCOMER_SHARE, 1.0]
