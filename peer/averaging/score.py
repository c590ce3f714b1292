"""The running statistics of one partner's deltas. `peer.averaging.trust` defines them and draws the conclusions."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import NamedTuple

MEMORY_SWEEPS = 4.0
"""Number of sweeps with a partner after which the weight of a measurement has decayed to 1/e."""

TOLERANCE = 1e-4
"""Increase in the loss per sweep that does not count as harm.

The score measures how consistent an effect is, and not how large it is. Without this tolerance, a partner whose
converged model is consistently worse by a millionth would look like an attacker.
"""

SUSPICIOUS_SCORE = -1.0
MAX_SUSPICION = 16.0
MIN_SUSPICIOUS_STEPS = 64
"""A partner's suspicion is the amount by which its score is below `SUSPICIOUS_SCORE`, summed over sweeps (a CUSUM).

A partner whose deltas raise the loss is reported once the sum reaches `MAX_SUSPICION` and has been positive for this
many steps. The deltas of an honest partner also raise the loss while it is a few steps behind, which can last for many
sweeps on a fast connection.
"""

NEWCOMER_SWEEPS = 1.0
"""Amount of measured deltas after which an identity no longer counts as new."""


class Effect(NamedTuple):
    """The measured effect of one delta.

    Attributes:
        benefit: Decrease in the loss per sweep and per unit of `pull`.
        sweeps: Fraction of the model that the delta covers.
        pull: Fraction of the delta that this peer would apply if it fully trusted the partner.
        step: Number of inner steps that this peer had taken at the time of the measurement.
        is_partial: Whether only the gradient after the delta was available. An honest partner then has a benefit of
            about 0, because the peer has moved to the minimum along the delta.
        projected_benefit: The further decrease that is due to the delta's projected part, in the unit of `benefit`.
    """

    benefit: float
    sweeps: float
    pull: float
    step: int
    is_partial: bool = False
    projected_benefit: float = 0.0


@dataclass
class PartnerScore:
    """Exponentially decaying sums over the deltas of one partner.

    Attributes:
        excess: Sum of x, the weighted benefit above the threshold.
        excess_squares: Sum of x².
        projected_benefit: Sum of y, the weighted benefit of the projected part.
        total_squares: Sum of (x + y)².
        benefit: Sum of the weighted benefits.
        weight: Sum of the weights, each of which is the product of a delta's size in sweeps and its pull.
        suspicion: See `MAX_SUSPICION`.
        suspected_since_step: The last inner step at which the suspicion was 0.
        is_reported: Whether the partner has been found harmful, and has not regained trust since.
        measured_sweeps: Amount of deltas that have been measured. It does not decay.
    """

    excess: float = 0.0
    excess_squares: float = 0.0
    benefit: float = 0.0
    weight: float = 0.0
    suspicion: float = 0.0
    suspected_since_step: int = 0
    is_reported: bool = False
    measured_sweeps: float = 0.0
    projected_benefit: float = 0.0
    total_squares: float = 0.0

    @property
    def score(self) -> float:
        """The z-statistic, which is about normal with unit variance if the benefit equals the threshold.

        Harmful projections lower the score, but helpful ones do not raise it. Their benefit is large, so counting it
        would put the honest partners that rarely exchange projections at a disadvantage.
        """
        sliced = self.excess / math.sqrt(self.excess_squares) if self.excess_squares else 0.0
        if self.projected_benefit >= 0 or not self.total_squares:
            return sliced
        return min(sliced, (self.excess + self.projected_benefit) / math.sqrt(self.total_squares))

    @property
    def mean_benefit(self) -> float:
        """The weighted mean of the benefits."""
        return self.benefit / self.weight if self.weight else 0.0

    @property
    def is_harmful(self) -> bool:
        """Whether the deltas have raised the loss on average."""
        return bool(self.weight) and (self.benefit + self.projected_benefit) / self.weight < -TOLERANCE

    @property
    def is_new(self) -> bool:
        """Whether too few deltas have been measured to tell this partner from other new identities."""
        return self.measured_sweeps < NEWCOMER_SWEEPS

    def add(self, effect: Effect, threshold: float) -> None:
        """Add a measurement, weighted by how far the delta moves the model."""
        decay = math.exp(-effect.sweeps / MEMORY_SWEEPS)
        weight = effect.sweeps * effect.pull
        expected = min(0.0, threshold) if effect.is_partial else threshold
        excess = weight * (effect.benefit + TOLERANCE - expected)
        self.excess = decay * self.excess + excess
        self.excess_squares = decay**2 * self.excess_squares + excess**2
        projected = weight * effect.projected_benefit
        self.projected_benefit = decay * self.projected_benefit + projected
        self.total_squares = decay**2 * self.total_squares + (excess + projected) ** 2
        self.benefit = decay * self.benefit + weight * effect.benefit
        self.weight = decay * self.weight + weight
        self.measured_sweeps += effect.sweeps
        if not self.suspicion:
            self.suspected_since_step = effect.step
        self.suspicion = min(MAX_SUSPICION, max(0.0, self.suspicion + (SUSPICIOUS_SCORE - self.score) * effect.sweeps))
