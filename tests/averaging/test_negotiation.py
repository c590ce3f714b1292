"""Validation of offers, answers and delta norms, and the choice of slices."""

import math
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from peer.averaging.negotiation import MAX_COMPUTE_MS, check_answer, check_norm, check_offer, choose_slices
from peer.net.records.summary import StateSummary
from peer.net.version import PROTOCOL
from peer.net.wire.peer_pb2 import Answer, Offer, Summary
from peer.progress.validation import Validation

OWN = StateSummary.from_wire(Summary(round=10, init_hash="same"))
MAX_LAG = 3
SLICES = 16


def offer(**changes: Any) -> Offer:
    valid = {"protocol": PROTOCOL, "run_id": "run", "exchange_id": bytes(16), "slices": [4, 0, 15], "max_slices": 2}
    return Offer(**{**valid, "summary": OWN.to_wire(), **changes})


def summary(**changes: Any) -> dict[str, Summary]:
    return {"summary": replace(OWN, **changes).to_wire()}


@pytest.mark.parametrize("changes", [{}, summary(round=7), summary(round=13), {"compute_ms": MAX_COMPUTE_MS}])
def test_valid_offer_is_accepted(changes: dict[str, Any]) -> None:
    assert check_offer(offer(**changes), "run", OWN, MAX_LAG, SLICES) is None


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"protocol": PROTOCOL - 1}, "protocol"),
        ({"protocol": PROTOCOL + 1, "run_id": ""}, "protocol"),
        ({"run_id": "\x1b[2J" * 1000, "exchange_id": b""}, "run"),
        ({"exchange_id": bytes(15)}, "malformed"),
        ({"exchange_id": bytes(17)}, "malformed"),
        ({"compute_ms": MAX_COMPUTE_MS + 1}, "malformed"),
        ({"slices": []}, "malformed"),
        ({"slices": [1, 1]}, "malformed"),
        ({"slices": [1, SLICES]}, "malformed"),
        ({"max_slices": 0}, "malformed"),
        ({"max_slices": 4}, "malformed"),
        (summary(validation=Validation(math.nan, 10, "set")), "malformed"),
        (summary(init_hash=""), "malformed"),
        (summary(init_hash="other"), "init-hash"),
        (summary(generation=1), "rollback"),
        (summary(round=14), "lag"),
        (summary(round=6), "lag"),
    ],
)
def test_an_offer_is_refused_with_its_reason(changes: dict[str, Any], reason: str) -> None:
    refusal = check_offer(offer(**changes), "run", OWN, MAX_LAG, SLICES)
    assert refusal is not None
    assert refusal.reason == reason
    assert refusal.detail.isprintable() and 0 < len(refusal.detail) < 256


@pytest.mark.parametrize(
    ("answer", "reason"),
    [
        (Answer(slices=[15, 4]), ""),
        (Answer(reason="busy", detail="\x1b[2J\n"), "busy"),
        (Answer(reason="x" * 1000), "malformed"),
        (Answer(), "malformed"),
        (Answer(slices=[1]), "malformed"),
        (Answer(slices=[4, 4]), "malformed"),
        (Answer(slices=[4, 0, 15]), "malformed"),
    ],
)
def test_an_answer_is_accepted_or_gives_a_reason(answer: Answer, reason: str) -> None:
    refusal = check_answer(offer(), answer)
    assert ("" if refusal is None else refusal.reason) == reason
    assert refusal is None or refusal.detail.isprintable()


any_slices = st.lists(st.integers(0, SLICES - 1), unique=True)


@given(any_slices, any_slices, st.integers(0, SLICES))
def test_as_many_slices_as_possible_are_chosen_from_those_that_both_have_free(
    offered: list[int], free: list[int], count: int
) -> None:
    chosen = choose_slices(offered, free, count)
    assert set(chosen) <= set(offered) & set(free)
    assert len(set(chosen)) == len(chosen) == min(count, len(set(offered) & set(free)))


@pytest.mark.parametrize(
    ("norm", "model_norm", "reason"),
    [
        (0.0, 0.0, ""),
        (100.0, 50.0, ""),
        (100.1, 50.0, "proportion"),
        (math.inf, 50.0, "non-finite"),
        (math.nan, 50.0, "non-finite"),
        (1.0, math.nan, "non-finite"),
    ],
)
def test_a_delta_is_accepted_or_refused(norm: float, model_norm: float, reason: str) -> None:
    refusal = check_norm(norm, model_norm)
    assert ("" if refusal is None else refusal.reason) == reason
    assert refusal is None or refusal.detail
