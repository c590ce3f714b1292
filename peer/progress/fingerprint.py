"""A few hundred bytes from which the distance between two models can be estimated.

A fingerprint is a random linear projection, which preserves distances up to about ±10% (Johnson and Lindenstrauss,
1984). `peer.replica.fingerprinting` computes it.
"""

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from peer.errors import ProtocolError

Projection = Sequence[float]

SIZE = 64
"""Number of values in a projection."""

MAX_VALUE = 1e30

MAX_DISTANCE = 0.02
"""Largest `Fingerprint.distance` at which two models count as one."""

MAX_FROZEN_DISTANCE = 0.003
"""Largest `Fingerprint.frozen_distance` at which two models count as one. Rounding to bfloat16 causes about 0.002."""

MIN_TRAINED = 1e-4
"""Lower bound on the denominator of `Fingerprint.distance`, relative to the norm of the weights.

Without it, rounding errors would look like a large distance between two models that have hardly been trained.
"""


@dataclass(frozen=True)
class Fingerprint:
    """Projections of everything that determines a model's output.

    Attributes:
        weights: `project_parameters` of the trained parameters.
        frozen: `project_normalized` of the frozen parameters and the constant buffers.
        statistics: `project_normalized` of the averaged buffers. They are kept apart from the parameters, because a
            running variance can be large enough to hide any difference between those.
    """

    weights: Projection
    frozen: Projection
    statistics: Projection = (0.0,) * SIZE

    def distance(self, other: Fingerprint, origin: Projection) -> float:
        """Return the L2 distance between the parameters, relative to this model's distance from `origin`.

        `origin` is the projection of the initial weights. The distance is not divided by the norm of the weights,
        because fine-tuning may change them by only 1%, so that entirely different results would look close. If the
        root mean square of the relative differences between the averaged buffers is larger, it is returned instead.
        """
        apart = math.dist(self.weights, other.weights)
        trained = max(math.dist(self.weights, origin), MIN_TRAINED * math.hypot(*self.weights), 1 / MAX_VALUE)
        return max(apart / trained, math.dist(self.statistics, other.statistics))

    def frozen_distance(self, other: Fingerprint) -> float:
        """Return the root mean square of the relative differences between the tensors that are not averaged."""
        return math.dist(self.frozen, other.frozen)

    def matches(self, other: Fingerprint, origin: Projection) -> bool:
        """Return whether both fingerprints belong to one model, which was trained from `origin`."""
        return self.distance(other, origin) <= MAX_DISTANCE and self.frozen_distance(other) <= MAX_FROZEN_DISTANCE


def parse_projection(values: Iterable[float]) -> Projection:
    """Validate a projection from another peer.

    Raises:
        ProtocolError: If it has the wrong size or a value is out of range.
    """
    projection = tuple(values)
    if len(projection) != SIZE or not all(abs(value) <= 2 * MAX_VALUE for value in projection):
        raise ProtocolError("malformed", f"a fingerprint must consist of {SIZE} finite values")
    return projection
