"""Decide which of several downloaded models agree, using only their weights and their measured losses.

The distance decides before the loss does. The validation set is public, so a dishonest peer can reach any loss by
training on it, but it cannot move the honest peers' models.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
from torch import Tensor

from peer.core.state import Tensors, l2_norm

MAX_DISTANCE = 0.5
"""Relative distance above which two models never agree. The models of honest peers differ by a few percent."""

MIN_DISTANCE = 1e-7
"""Relative distance below which two models always agree. It is about the precision of float32."""

RADIUS_FACTOR = 2.0
"""Models agree up to this multiple of the smallest radius that contains a majority of the models."""


def find_agreement(distances: Sequence[Sequence[float]], losses: Sequence[float | None]) -> list[int]:
    """Return the indices of the models that agree, with the lowest loss first.

    The center is the model with the smallest radius that contains a majority of the models. All models within
    `RADIUS_FACTOR` times this radius agree. If a majority of the models is honest and at most d apart, this radius is
    at most d and contains an honest model. Every model that agrees is then within 3 d of an honest model, and so is
    their average. At the end of a run, d is close to zero.

    If no majority lies within `MAX_DISTANCE` of one model, the largest group that does is used. Ties are broken by the
    loss.

    Args:
        distances: The `relative_distance` of every pair of models, with zeros on the diagonal.
        losses: The finite validation loss of each model, or None for all models if it cannot be measured.
    """
    by_loss = sorted(range(len(losses)), key=lambda index: losses[index] or 0.0)
    for others in range(len(losses) // 2, -1, -1):
        radii = {index: sorted(distances[index])[others] for index in by_loss}
        if radii and min(radii.values()) <= MAX_DISTANCE:
            center = min(radii, key=radii.__getitem__)
            limit = min(MAX_DISTANCE, max(MIN_DISTANCE, RADIUS_FACTOR * radii[center]))
            return [index for index in by_loss if distances[center][index] <= limit]
    return []


def relative_distance(one: Tensors, other: Tensors) -> float:
    """Return ‖one − other‖ / min(‖one‖, ‖other‖), or infinity if this ratio is not defined.

    Infinite values, which masks commonly contain, must be equal in both models and do not count toward the norms.
    """
    difference = math.hypot(*(l2_norm(_difference(one[name], other[name])) for name in one))
    norm = min(_finite_norm(one), _finite_norm(other))
    return difference / norm if 0 < norm < math.inf and math.isfinite(difference) else math.inf


def average(models: Sequence[Tensors]) -> Tensors:
    """Return the equal-weight average of models that agree. Values that all models share are preserved exactly."""
    first, *others = models
    return {
        name: tensor + sum(_difference(other[name], tensor) for other in others) / len(models)
        for name, tensor in first.items()
    }


def _difference(one: Tensor, other: Tensor) -> Tensor:
    return torch.sub(one, other).masked_fill_(one == other, 0.0)


def _finite_norm(model: Tensors) -> float:
    return math.hypot(*(l2_norm(tensor.nan_to_num(posinf=0.0, neginf=0.0)) for tensor in model.values()))
