"""A robust average of several downloaded models: drop the outliers, and take the geometric median of the rest.

Only the distances between the models decide. The validation set is public, so a dishonest peer can reach any loss by
training on it, but it cannot move the honest peers' models.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from peer.replica.state import Tensors, l2_norm

MAX_DISTANCE = 0.5
"""Relative distance above which two models never agree. The models of honest peers differ by a few percent."""

MIN_DISTANCE = 1e-7
"""Relative distance below which two models always agree. It is about the precision of float32."""

RADIUS_FACTOR = 2.0
"""Models agree up to this multiple of the smallest radius that contains a majority of the models."""

MEDIAN_STEPS = 200


def find_agreement(distances: Sequence[Sequence[float]]) -> list[int]:
    """Return the indices of the models that agree.

    The center is the model with the smallest radius that contains a majority of the models. All models within
    `RADIUS_FACTOR` times this radius agree. If a majority of the models is honest and at most d apart, this radius is
    at most d and contains an honest model. Every model that agrees is then within 3 d of an honest model, and so is
    their average. At the end of a run, d is close to zero.

    If no majority lies within `MAX_DISTANCE` of one model, the largest group that does is used. Ties are broken by the
    order of the models, which the caller has sampled at random.

    Args:
        distances: The `relative_distance` of every pair of models, with zeros on the diagonal.
    """
    indices = range(len(distances))
    for others in range(len(distances) // 2, -1, -1):
        radii = {index: sorted(distances[index])[others] for index in indices}
        if radii and min(radii.values()) <= MAX_DISTANCE:
            center = min(radii, key=radii.__getitem__)
            limit = min(MAX_DISTANCE, max(MIN_DISTANCE, RADIUS_FACTOR * radii[center]))
            return [index for index in indices if distances[center][index] <= limit]
    return []


def median_shares(distances: Sequence[Sequence[float]]) -> list[float]:
    """Return the share of each model in their geometric median, which is a weighted average of the models.

    Models that are equally far from each other, as honest ones roughly are, get equal shares. The farther away a model
    is, the smaller its share, so a minority cannot pull harder by moving farther. This is the smoothed Weiszfeld
    algorithm (Pillutla et al., arXiv:1912.13445), computed from the pairwise distances alone.
    """
    squares = np.square(np.array(distances))
    shares = np.full(len(squares), 1 / len(squares))
    for _ in range(MEDIAN_STEPS):
        from_median = squares @ shares - shares @ squares @ shares / 2
        inverse = 1 / np.sqrt(np.maximum(from_median, MIN_DISTANCE**2))
        shares = inverse / inverse.sum()
    return [float(each) for each in shares]


def relative_distance(one: Tensors, other: Tensors) -> float:
    """Return ‖one − other‖ / min(‖one‖, ‖other‖), or infinity if this ratio is not defined.

    Infinite values, which masks commonly contain, must be equal in both models and do not count toward the norms.
    """
    difference = math.hypot(*(l2_norm(_difference(one[name], other[name])) for name in one))
    norm = min(_finite_norm(one), _finite_norm(other))
    return difference / norm if 0 < norm < math.inf and math.isfinite(difference) else math.inf


def average(models: Sequence[Tensors], shares: Sequence[float]) -> Tensors:
    """Return the average of models, weighted by shares that sum to 1. Common values are preserved exactly."""
    first = models[0]
    others = list(zip(models, shares, strict=True))[1:]
    return {
        name: tensor + sum(share * _difference(other[name], tensor) for other, share in others)
        for name, tensor in first.items()
    }


def _difference(one: Tensor, other: Tensor) -> Tensor:
    return torch.sub(one, other).masked_fill_(one == other, 0.0)


def _finite_norm(model: Tensors) -> float:
    return math.hypot(*(l2_norm(tensor.nan_to_num(posinf=0.0, neginf=0.0)) for tensor in model.values()))
