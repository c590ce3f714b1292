"""The evidence that one partner's deltas raise this peer's training loss.

The *benefit* of a delta δ is the decrease in the loss along δ. It is estimated with the trapezoidal rule from the
gradients of the inner steps just before and just after δ is applied:

    benefit = −δ · (g_before + g_after) / 2

This needs no validation set and no additional forward pass. Honest partners differ in their benefits, and some raise
the loss a little for good. What counts is therefore the size of a difference, and not its significance: a partner's
*score* is the moving average of the robust z-scores of its benefits among those of the other partners.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median
from typing import NamedTuple

RATE = 1 / 16
"""Weight of the latest delta in a partner's moving averages."""

MAX_Z = 6.0
"""Bound on the z-score of one delta, because benefits have heavy tails."""

TOLERANCE = 1e-4
"""Difference in the loss per sweep that is negligible, however similar the other partners are."""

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
    """Moving averages over the deltas of one partner.

    Attributes:
        score: That of the z-scores, in median absolute deviations.
        benefit: That of the benefits, each of which is multiplied by the size of its delta.
        suspicious_since_step: The last step at which the score was not suspicious.
    """

    score: float = 0.0
    benefit: float = 0.0
    suspicious_since_step: int = 0

    def add(self, effect: Effect, others: Sequence[float]) -> None:
        """Add a measurement, given the benefits of the other partners' recent deltas."""
        typical = median(others)
        spread = median(abs(each - typical) for each in others) + TOLERANCE
        # The loss falls less on the last part of the way to a partner, which a peer covers only with a heavy one.
        share = 0.0 if effect.is_partial else min(1.0, 2 * (1 - effect.pull))
        z = (effect.benefit - min(typical, share * typical)) / spread
        self.score += RATE * (max(-MAX_Z, min(MAX_Z, z)) - self.score)
        self.benefit += RATE * (effect.sweeps * effect.benefit - self.benefit)
        if self.score >= SUSPICIOUS_SCORE:
            self.suspicious_since_step = effect.step

    def is_harmful(self, step: int) -> bool:
        """Return whether the deltas raise the loss, and the score at the given step has been low for long enough."""
        has_lasted = step - self.suspicious_since_step >= MIN_SUSPICIOUS_STEPS
        return has_lasted and self.score < HARMFUL_SCORE and self.benefit < 0
