"""A rising validation loss is called overfitting only if the training loss falls."""

from __future__ import annotations

import pytest

from peer.net.records.validation import Validation
from peer.replica.loss_monitor import ValidationMonitor


@pytest.mark.parametrize(("training_change", "alarms"), [(-0.02, {"overfitting"}), (0.02, set())])
def test_losses_that_rise_together_are_not_overfitting(training_change: float, alarms: set[str]) -> None:
    monitor = ValidationMonitor()
    for round in range(5):
        monitor.add(Validation(2.0 + 0.04 * round, round, "data"), 1.7 + training_change * round)
    assert monitor.alarms == alarms


def test_a_lucky_training_loss_is_not_overfitting() -> None:
    monitor = ValidationMonitor()
    for round, (loss, training_loss) in enumerate([(2.36, 2.35), (2.38, 2.53), (2.39, 2.41), (2.49, 2.33)]):
        monitor.add(Validation(loss, round, "data"), training_loss)
    assert not monitor.alarms
