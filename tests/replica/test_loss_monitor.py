"""`peer.net.records.validation`: a rising validation loss is called overfitting only if the training loss falls."""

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
