"""Raise alarms when the validation loss rises above its best value, or when the training loss explodes."""

import math
from collections import deque
from collections.abc import Iterable
from itertools import pairwise
from statistics import fmean, median

from peer.progress.validation import SPIKE, TOLERANCE, Validation, with_margin

MIN_ROUNDS, MAX_ROUNDS = 4, 50
"""Number of rounds from which the usual training loss and its noise are estimated."""

NOISE_FACTOR = 8.0
"""A training loss is excessive if it exceeds twice the usual loss by this multiple of the noise.

The noise is the mean absolute change of the loss from one round to the next.
"""

EXCESSIVE_ROUNDS = 2
"""Number of consecutive rounds with an excessive training loss that count as an explosion."""


class TrainingMonitor:
    """Detects an exploding training loss. The loss may be noisy, negative or close to zero.

    Attributes:
        usual: The mean losses of recent rounds, up to the last one that was not excessive.
        excessive: The losses since then.
    """

    def __init__(self, usual: Iterable[float] = (), excessive: Iterable[float] = ()) -> None:
        self.usual = deque(usual, maxlen=MAX_ROUNDS)
        self.excessive = deque(excessive, maxlen=EXCESSIVE_ROUNDS)

    @property
    def has_exploded(self) -> bool:
        """Whether the loss is still far above its usual level."""
        return len(self.excessive) == EXCESSIVE_ROUNDS

    def add(self, loss: float) -> None:
        """Record the mean loss of a round. A loss that is not finite is ignored."""
        if not math.isfinite(loss):
            return
        if len(self.usual) >= MIN_ROUNDS:
            noise = fmean(abs(after - before) for before, after in pairwise(self.usual))
            if loss > with_margin(median(self.usual), 1.0) + NOISE_FACTOR * noise:
                self.excessive.append(loss)
                return
        if not self.has_exploded:
            self.usual.extend(self.excessive)  # A single spike is part of the noise.
        self.usual.append(loss)
        self.excessive.clear()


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
        self._recent = deque[tuple[float, float]](maxlen=3)  # with the training loss
        if best and latest and best.dataset == latest.dataset:
            self._recent.append((latest.loss, math.nan))
        self._best_training_loss = math.nan  # the training loss at the time of `best`, if known

    def add(self, validation: Validation, training_loss: float) -> Validation:
        """Record a measurement and return the best measurement so far.

        Args:
            validation: The new measurement.
            training_loss: The latest training loss, or NaN if it is unknown.
        """
        loss = validation.loss
        if self.best is not None and self.best.dataset != validation.dataset:
            self.best = None
            self._recent.clear()
        if self.best is None or loss < self.best.loss:
            self.best = validation
            self._best_training_loss = training_loss
        previous = self._recent[-1][0] if self._recent else loss
        self._recent.append((loss, training_loss))
        if loss <= with_margin(self.best.loss, TOLERANCE):
            self.alarms = frozenset()
            return self.best
        # A step size that is too large raises both losses. Overfitting raises only the validation loss, so it is
        # reported only if the training loss is clearly below the best validation loss and has not risen since. A round
        # may have a single batch, so a gradual rise needs that gap in all of its measurements.
        gaps = [with_margin(each, TOLERANCE) < self.best.loss for _, each in self._recent]
        has_training_loss_risen = training_loss > self._best_training_loss
        if self.best.loss < self._recent[0][0] < previous < loss and all(gaps) and not has_training_loss_risen:
            self.alarms |= {"overfitting"}
        lowest_loss, earlier_training_loss = min(self._recent)
        if loss > with_margin(self.best.loss if training_loss >= self.best.loss else lowest_loss, SPIKE):
            # A sudden rise counts as overfitting if the training loss has fallen meanwhile. Unless the overfitting
            # alarm is already active, the training loss must also be the lowest of the recent measurements.
            is_new_low = all(training_loss <= each for _, each in self._recent)
            is_overfitting = (is_new_low or "overfitting" in self.alarms) and training_loss < earlier_training_loss
            self.alarms |= {"overfitting" if gaps[-1] and is_overfitting else "loss-spike"}
        return self.best
