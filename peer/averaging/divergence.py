"""Estimate the divergence between two models from an exchange, and warn if it is high.

    divergence  =  √½ ‖w_a − w_b‖ / ‖w‖

The quantity ½ ‖w_a − w_b‖² is the sample variance of two models around their mean. In a swarm of n peers, the root mean
square divergence over all pairs is √(n / (n − 1)) times the peers' relative distance from the mean model.

Only parameters count, because running statistics can be far larger. The slices of an exchange are a sample of the
model, so the distance is extrapolated from the norm of the delta.

`DivergenceMonitor` provides the median that the step size follows (see `peer.replica.outer_rule`), and raises an
alarm when the models are too far apart for their average to be useful.
"""

import math
from statistics import median_low

from peer.averaging.slices import MAX_SLICES


def estimate_divergence(distance: float, fraction: float, model_norm: float) -> float:
    """Return the divergence of two models.

    Args:
        distance: L2 distance between the models on the exchanged slices.
        fraction: Fraction of the model's parameters that these slices contain.
        model_norm: L2 norm of this peer's parameters.
    """
    return distance / math.sqrt(2 * fraction) / model_norm if model_norm else 0.0


MIN_SLICES = 5 * MAX_SLICES
"""Number of slices that must be exchanged while the divergence stays past the threshold before the alarm changes.

A peer that returns with an old model needs about three sweeps to catch up, which is no reason for an alarm.
"""

ALARM_ON = 0.4
"""Divergence above which the alarm is raised."""

ALARM_OFF = 0.8 * ALARM_ON
"""Divergence below which the alarm is cleared."""

MAX_VOTERS = 9
"""Number of recent partners that vote."""

MAX_AGE = 64
"""Number of later measurements after which a vote expires, so that former partners stop counting."""


class PartnerMedian:
    """The median of the latest measurement from each recent partner.

    A faulty minority cannot move it outside the range of the other partners' measurements.

    Attributes:
        value: The lower median, or None before the first measurement.
    """

    def __init__(self) -> None:
        self.value: float | None = None
        self._count = 0
        self._votes: dict[str, tuple[int, float]] = {}  # the count at each partner's latest vote, oldest first

    def add(self, partner: str, measurement: float) -> None:
        """Replace a partner's vote."""
        self._count += 1
        self._votes.pop(partner, None)
        self._votes[partner] = self._count, measurement
        recent = list(self._votes.items())[-MAX_VOTERS:]
        self._votes = {name: vote for name, vote in recent if vote[0] > self._count - MAX_AGE}
        self.value = median_low(value for _, value in self._votes.values())


class DivergenceMonitor:
    """Tracks the median divergence from recent partners, and raises an alarm if it is too high.

    Attributes:
        warning: Advice for the user, or None if the alarm is not active.
    """

    def __init__(self) -> None:
        self.warning: str | None = None
        self._divergences = PartnerMedian()
        self._slices_beyond = 0

    @property
    def median(self) -> float | None:
        """The median divergence from recent partners, or None if no divergence has been recorded."""
        return self._divergences.value

    def add(self, partner: str, divergence: float, slices: int) -> bool:
        """Record the divergence of an exchange of that many slices, and return whether the alarm state changed."""
        self._divergences.add(partner, divergence)
        median = self.median or 0.0
        if not self._is_past_threshold(median):
            self._slices_beyond = 0
        # The median reacts late, so an exchange counts only if its own divergence is past the threshold too.
        elif self._is_past_threshold(divergence):
            self._slices_beyond += slices
        if self._slices_beyond < MIN_SLICES:
            return False
        self._slices_beyond = 0
        self.warning = None if self.warning else _advice(median)
        return True

    def _is_past_threshold(self, divergence: float) -> bool:
        """Return whether a divergence is past the threshold at which the alarm would change its state."""
        return divergence < ALARM_OFF if self.warning else divergence > ALARM_ON


def _advice(divergence: float) -> str:
    return (
        f"the peers' weights have diverged by {divergence:.0%}, so the swarm may train worse than one peer alone. "
        "If the learning rate has been raised or the loss is rising, lower that rate (peer run amend --lr RATE). "
        "Otherwise, check 'upload' and 'exchanges' in peer status, and raise the limit that it names"
    )
