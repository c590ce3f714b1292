"""Honest swarms that train a neural network refuse and accuse nobody. benchmarks/refusals.py has the whole table."""

import pytest

from tests.support.letter_swarm import MAX_REFUSED, Setting, train


@pytest.mark.slow
@pytest.mark.parametrize(
    ("peers", "optimizer", "has_server"),
    [(3, "Muon", True), (6, "AdamW", False), pytest.param(6, "SGD", True, marks=pytest.mark.release)],
)
def test_an_honest_swarm_refuses_hardly_any_exchanges(peers: int, optimizer: str, has_server: bool) -> None:
    outcome = train(Setting(peers, optimizer, has_server, rounds=12))
    assert outcome.exchanges > 50 * peers
    assert outcome.refused < MAX_REFUSED
    assert not outcome.accused and not outcome.replacements
