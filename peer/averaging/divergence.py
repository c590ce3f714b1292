"""Estimate the divergence between two models from an exchange, and warn if it is high.

    divergence  =  √½ ‖w_a − w_b‖ / ‖w‖

The quantity ½ ‖w_a − w_b‖² is the sample variance of two models around their mean. In a swarm of n peers, the root mean
square divergence over all pairs is √(n / (n − 1)) times the peers' relative distance from the mean model.

The slices of an exchange are a sample of the model, so the distance is extrapolated from the norm of the delta.
`DivergenceMonitor` raises an alarm when the models are too far apart for their average to be useful.
"""

from __future__ import annotations

import math
from collections import deque
from statistics import median


def estimate_divergence(distance: float, fraction: float, model_norm: float) -> float:
    """Return the divergence of two models.

    Args:
        distance: L2 distance between the models on the exchanged slices.
        fraction: Fraction of the model's elements that these slices contain.
        model_norm: L2 norm of this peer's weights.
    """
    return distance / math.sqrt(2 * fraction) / model_norm if model_norm else 0.0


WINDOW = 8
"""Number of recent exchanges over which the median divergence is computed.

The divergence varies between partners and between slices.
"""

MIN_EXCHANGES = 4
"""Minimum number of exchanges before the alarm can be raised."""

ALARM_ON = 0.4
"""Divergence above which the alarm is raised. See docs/algorithms.md for the measurements."""

ALARM_OFF = 0.8 * ALARM_ON
"""Divergence below which the alarm is cleared."""


class DivergenceMonitor:
    """Raises an alarm if the median divergence of recent exchanges is too high.

    The median is used so that a single outlier cannot trigger the alarm.

    Attributes:
        warning: Advice for the user, or None if the alarm is not active.
    """

    def __init__(self) -> None:
        self.warning: str | None = None
        self._latest: deque[float] = deque(maxlen=WINDOW)

    @property
    def median(self) -> float | None:
        """The median divergence of recent exchanges, or None if no divergence has been recorded."""
        return median(self._latest) if self._latest else None

    def add(self, divergence: float | None) -> bool:
        """Record an exchange's divergence, if measured, and return whether the alarm state changed."""
        if divergence is not None:
            self._latest.append(divergence)
        before, middle = self.warning, self.median or 0.0
        if before is None and middle > ALARM_ON and len(self._latest) >= MIN_EXCHANGES:
            self.warning = _advice(middle)
        elif before is not None and middle < ALARM_OFF:
            self.warning = None
        return self.warning is not before


def _advice(divergence: float) -> str:
    return (
        f"the peers' weights have diverged by {divergence:.0%}, so the swarm may train worse than one peer alone. "
        "This is common for a few rounds after a peer has joined. If it lasts, check 'upload' and 'exchanges' in peer "
        "status, and raise the limit that it names"
    )
