"""Raise alarms when the validation loss rises above its best value."""

from __future__ import annotations

import math
from collections import deque

from peer.net.records.validation import TOLERANCE, Validation, with_margin

SPIKE = 0.2
"""Relative increase in validation loss that counts as a spike.

The baseline for the increase is the lower of the previous two measurements. If the training loss is at or above the
best validation loss, the best validation loss is used as the baseline instead.
"""


class ValidationMonitor:
    """Tracks the best validation loss and raises alarms when the loss rises significantly above it.

    Args:
        best: The best measurement recorded before a restart.
        latest: The last measurement recorded before a restart.

    Attributes:
        best: The lowest loss so far on the current validation set.
        alarms: The set of active alarms, which can include "loss-spike" and "overfitting". Both are cleared once the
            loss is within `TOLERANCE` of the best loss.
    """

    def __init__(self, best: Validation | None = None, latest: Validation | None = None) -> None:
        self.best = best
        self.alarms = frozenset[str]()
        self._recent = deque([] if latest is None else [latest.loss], maxlen=3)
        self._best_training_loss = math.nan  # the training loss at the time of `best`, if known

    def add(self, validation: Validation, training_loss: float) -> Validation:
        """Record a measurement and return the best measurement so far.

        Args:
            validation: The new measurement.
            training_loss: The latest training loss, or NaN if it is unknown.
        """
        loss = validation.loss
        if self.best is None or self.best.dataset != validation.dataset or loss < self.best.loss:
            self.best = validation
            self._best_training_loss = training_loss
        previous = self._recent[-1] if self._recent else loss
        self._recent.append(loss)
        if loss <= with_margin(self.best.loss, TOLERANCE):
            self.alarms = frozenset()
            return self.best
        # Larger steps raise both losses, whereas overfitting opens a gap that is larger than the training loss's noise.
        has_gap = with_margin(training_loss, TOLERANCE) < self.best.loss
        has_training_loss_risen = training_loss > self._best_training_loss
        if self.best.loss < self._recent[0] < previous < loss and has_gap and not has_training_loss_risen:
            self.alarms |= {"overfitting"}
        if loss > with_margin(self.best.loss if training_loss >= self.best.loss else min(self._recent), SPIKE):
            self.alarms |= {"loss-spike"}
        return self.best
