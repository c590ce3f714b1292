"""Overfitting and exploding losses raise alarms, and noise does not."""

from collections.abc import Callable
from random import Random

import pytest

from peer.progress.validation import Validation
from peer.replica.loss_monitor import TrainingMonitor, ValidationMonitor


@pytest.mark.parametrize(("training_change", "alarms"), [(-0.02, {"overfitting"}), (0.02, set())])
def test_losses_that_rise_together_are_not_overfitting(training_change: float, alarms: set[str]) -> None:
    monitor = ValidationMonitor()
    for round in range(5):
        monitor.add(Validation(2.0 + 0.04 * round, round, "data"), 1.7 + training_change * round)
    assert monitor.alarms == alarms


@pytest.mark.parametrize("lucky_loss", [2.33, 2.0])
def test_a_lucky_training_loss_is_not_overfitting(lucky_loss: float) -> None:
    monitor = ValidationMonitor()
    for round, (loss, training_loss) in enumerate([(2.36, 2.35), (2.38, 2.53), (2.39, 2.41), (2.49, lucky_loss)]):
        monitor.add(Validation(loss, round, "data"), training_loss)
    assert not monitor.alarms


def test_a_loss_on_another_validation_set_is_no_reference_for_a_spike() -> None:
    monitor = ValidationMonitor()
    for round, (loss, dataset) in enumerate([(2.0, "easy"), (3.0, "hard"), (3.2, "hard")]):
        monitor.add(Validation(loss, round, dataset), 2.9)
    assert not monitor.alarms


Curve = Callable[[int, Random], float]

HEALTHY: dict[str, Curve] = {
    "language model": lambda round, rng: 3 + 8 / (1 + round) + rng.gauss(0, 0.1),
    "larger steps in a grown swarm": lambda round, _: 3.0 if round < 50 else 4.5,
    "policy loss": lambda round, rng: rng.gauss(0, 0.1) if round > 20 else 0.0,
    "noise around zero": lambda _, rng: rng.gauss(0, 50),
    "negative return": lambda round, rng: rng.gauss(-100 - round, 30),
    "growing value loss": lambda round, rng: (1 + round) * rng.uniform(0.5, 1.5),
    "bad batches": lambda round, _: 900.0 if round % 30 == 29 else 3.0,
}
EXPLODING: dict[str, Curve] = {
    "at once": lambda round, _: 3.0 if round < 5 else 900.0,
    "back to guessing": lambda round, rng: rng.gauss(3 if round < 60 else 10, 0.1),
    "slowly": lambda round, _: 3 * 1.05 ** max(0, round - 20),
    "from the start": lambda round, _: 1.5**round,
    "from below zero": lambda round, rng: rng.gauss(-5 if round < 30 else 100, 1),
}


@pytest.mark.parametrize("name", [*HEALTHY, *EXPLODING])
def test_only_an_exploding_training_loss_raises_the_alarm(name: str) -> None:
    for rng in map(Random, range(10)):
        monitor = TrainingMonitor()
        for round in range(100):
            monitor.add((HEALTHY | EXPLODING)[name](round, rng))
            assert name in EXPLODING or not monitor.has_exploded
        assert monitor.has_exploded == (name in EXPLODING)
        monitor.add(-5.0)
        assert not monitor.has_exploded
