"""The evidence that one partner's deltas raise this peer's training loss.

The *benefit* of a delta δ is the decrease in the loss along δ. It is estimated with the trapezoidal rule from the
gradients of the inner steps just before and just after δ is applied:

    benefit = −δ · (g_before + g_after) / 2

This needs no validation set and no additional forward pass. Averaging with a healthy partner removes noise from the
weights, so it has a positive benefit. A partner's *score* is the z-statistic Σx / √Σx² of its recent deltas, where x is
the benefit minus that of the median other partner.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import NamedTuple

MEMORY_DELTAS = 32
"""Number of a partner's deltas after which the weight of a measurement has decayed to 1/e."""

TOLERANCE = 1e-4
"""Increase in the loss per sweep that does not count as harm.

The score measures how consistent an effect is, and not how large it is. Without this tolerance, a partner whose
converged model is consistently worse by a millionth would look faulty.
"""

SUSPICIOUS_SCORE, HARMFUL_SCORE = -1.0, -2.0
MIN_SUSPICIOUS_STEPS = 32
"""A harmful partner's score is below `HARMFUL_SCORE`, and has been below `SUSPICIOUS_SCORE` for this many steps.

The deltas of a healthy partner also raise the loss while it is a few steps behind, which can last for many deltas on a
fast connection.
"""


class Effect(NamedTuple):
    """The measured effect of one delta.

    Attributes:
        benefit: Decrease in the loss per sweep and per unit of `pull`.
        sweeps: Fraction of the model that the delta covers.
        pull: See `Exchange.pull`.
        step: Number of inner steps that this peer had taken at the time of the measurement.
        is_partial: Whether only the gradient after the delta was available. A healthy partner then has a benefit of
            about 0, because the peer has moved to the minimum along the delta.
    """

    benefit: float
    sweeps: float
    pull: float
    step: int
    is_partial: bool = False


@dataclass
class PartnerScore:
    """Exponentially decaying sums over the deltas of one partner, each of which is weighted by its size.

    Attributes:
        excess: Sum of x, the weighted benefit above the expected one.
        excess_squares: Sum of x².
        benefit: Sum of the weighted benefits.
        sweeps: Sum of the weights.
        suspicious_since_step: The last step at which the score was not suspicious, or None before the first delta.
    """

    excess: float = 0.0
    excess_squares: float = 0.0
    benefit: float = 0.0
    sweeps: float = 0.0
    suspicious_since_step: int | None = None

    @property
    def score(self) -> float:
        """The z-statistic, which is about normal with unit variance if the benefit equals the expected one."""
        return self.excess / math.sqrt(self.excess_squares) if self.excess_squares else 0.0

    @property
    def mean_benefit(self) -> float:
        """The weighted mean of the benefits."""
        return self.benefit / self.sweeps if self.sweeps else 0.0

    def add(self, effect: Effect, expected: float | None) -> None:
        """Add a measurement. If `expected` is None, there is nothing to compare it with, so it is no evidence."""
        decay = math.exp(-1 / MEMORY_DELTAS)
        self.benefit = decay * self.benefit + effect.sweeps * effect.benefit
        self.sweeps = decay * self.sweeps + effect.sweeps
        if expected is not None:
            # The loss falls less on the last part of the way to a partner, which a peer covers only with a heavy one.
            share = 0.0 if effect.is_partial else min(1.0, 2 * (1 - effect.pull))
            excess = effect.sweeps * (effect.benefit - share * expected)
            self.excess = decay * self.excess + excess
            self.excess_squares = decay**2 * self.excess_squares + excess**2
        if self.suspicious_since_step is None or self.score >= SUSPICIOUS_SCORE:
            self.suspicious_since_step = effect.step

    def is_harmful(self, step: int) -> bool:
        """Return whether the deltas raise the loss, and the score at the given step has been low for long enough."""
        since_step = step if self.suspicious_since_step is None else self.suspicious_since_step
        has_lasted = step - since_step >= MIN_SUSPICIOUS_STEPS
        return has_lasted and self.score < HARMFUL_SCORE and self.mean_benefit < -TOLERANCE
