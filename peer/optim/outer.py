"""Outer optimizer: Nesterov momentum on local updates, as in DiLoCo, with pairwise averaging in place of an all-reduce.

With outer learning rate η (`lr`) and outer momentum γ (`momentum`), a peer computes the following in each round:

    θ_end = H inner steps from the anchor θ
    g     = θ_end − θ            local update
    m     ← γ m + g              momentum
    θ     ← θ + η (g + γ m)      the next anchor

Exchanges run independently of this step. Each exchange adds the same multiple of a delta to both the weights and the
anchor, so a delta is never part of g and never enters the momentum.

With constant work weights and the same γ on all peers, the weighted mean of the peers' anchors follows DiLoCo
(arXiv:2311.08105) exactly. That is, it matches PyTorch's SGD(lr=η, momentum=γ, nesterov=True) applied to the weighted
mean of g. This holds even if deltas are delayed or lossily compressed.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import Annotated, Literal

import torch
from pydantic import Field
from torch import Tensor

from peer.core.state import State, Tensors, is_statistic, l2_norm, on_device

MAX_AUTO_MOMENTUM = 0.7
HALF_MOMENTUM_STEPS = 8.0
"""Model upload time, measured in inner steps, at which the automatic momentum reaches half of its maximum."""


@dataclass(frozen=True)
class OuterConfig:
    """Settings of the outer optimizer, corresponding to the [outer] section of a manifest.

    Attributes:
        lr: Outer learning rate η.
        momentum: Outer Nesterov momentum γ. If "auto", the momentum is adapted to the swarm's size and bandwidth.
        alpha: Gossip step size. With a value of 1, an exchange moves the weights of both peers to their mean.
        max_lr_scale: Largest factor by which the inner learning rate is scaled up as the swarm grows. A value of about
            4 works well for AdamW and Muon if the learning rate was tuned for a single peer. Use 1 for SGD, whose
            maximum stable learning rate does not grow with the batch size.
    """

    lr: Annotated[float, Field(ge=1e-6, le=100)] = 1.0
    momentum: Annotated[float, Field(ge=0, le=0.9999)] | Literal["auto"] = "auto"
    alpha: Annotated[float, Field(ge=1e-6, le=1)] = 1.0
    max_lr_scale: Annotated[float, Field(ge=1, le=100)] = 1.0

    @property
    def gamma(self) -> float:
        """The numeric value of the momentum, or its upper bound if `momentum` is "auto"."""
        return MAX_AUTO_MOMENTUM if self.momentum == "auto" else self.momentum

    def adapt(self, share: float, steps_per_model: float) -> tuple[OuterConfig, float]:
        """Return the outer settings and the inner learning rate multiplier, adapted to the swarm.

        The swarm's total batch size is 1 / share times this peer's batch size, so the step size can be increased by a
        factor of 1 / √share. The increase is split between the outer momentum and the inner learning rate. The outer
        momentum accounts for more of the increase when peers average their weights less often. A peer that trains alone
        is unaffected.

        Args:
            share: This peer's share of the swarm's work, in the range (0, 1].
            steps_per_model: Time needed to upload the full model, measured in this peer's inner steps.
        """
        automatic = MAX_AUTO_MOMENTUM * (1 - share) * steps_per_model / (steps_per_model + HALF_MOMENTUM_STEPS)
        momentum = automatic if self.momentum == "auto" else self.momentum
        return replace(self, momentum=momentum), min(self.max_lr_scale, max(1.0, (1 - momentum) / math.sqrt(share)))


def initial_momentum(weights: Tensors) -> dict[str, Tensors]:
    """Return the initial value of `State.outer`, in which the momentum is zero."""
    return {"momentum": {name: torch.zeros_like(weight, requires_grad=False) for name, weight in weights.items()}}


@torch.no_grad()
def outer_step(outer: OuterConfig, state: State) -> float:
    """End a round by updating the weights, anchor and momentum in place.

    A temporary tensor is allocated for only one parameter at a time. With η = 1 and γ = 0, the weights are left
    unchanged, so a run with a single peer is equivalent to ordinary training.

    Returns:
        The L2 norm of the local update.
    """
    squares = 0.0
    for name, weight in state.weights.items():
        if is_statistic(name):
            state.anchor[name].copy_(weight)
            continue
        with (
            on_device(state.anchor[name], weight.device) as anchor,
            on_device(state.outer["momentum"][name], weight.device) as momentum,
        ):
            squares += _step(outer, weight, anchor, momentum) ** 2
    state.round += 1
    return math.sqrt(squares)


def _step(outer: OuterConfig, weight: Tensor, anchor: Tensor, momentum: Tensor) -> float:
    """Apply the outer step to one parameter.

    This is a separate function so that the temporary tensor is freed when the function returns.
    """
    update = weight - anchor  # g
    norm = l2_norm(update)
    momentum.mul_(outer.gamma).add_(update)
    # Compute θ + η (g + γ m) starting from θ_end = θ + g, so that η = 1 introduces no rounding error.
    _add(weight, update, outer.lr - 1.0)
    _add(weight, momentum, outer.lr * outer.gamma)
    anchor.copy_(weight)
    return norm


def _add(target: Tensor, term: Tensor, factor: float) -> None:
    # Adding 0 × term is not a no-op: −0 would become +0, and 0 × ∞ is NaN.
    if factor:
        target.add_(term, alpha=factor)


def reset_to_anchor(state: State) -> State:
    """Return the state as it was at the start of the round, with both optimizers reset.

    The returned weights share their tensors with the anchor.
    """
    return replace(state, weights=state.anchor, outer=initial_momentum(state.anchor), inner={})


def extrapolate_anchor(outer: OuterConfig, state: State) -> Tensors:
    """Return the point to which the anchor would converge if all further local updates were zero.

    This limit is θ + η γ² / (1 − γ) m.
    """
    factor = outer.lr * outer.gamma**2 / (1 - outer.gamma)
    return {name: anchor.add(state.outer["momentum"][name], alpha=factor) for name, anchor in state.anchor.items()}


def pair_weight(alpha: float, at_once: float = 1) -> float:
    """Return the factor w by which a delta is multiplied when both partners have equal work weights.

    Args:
        alpha: Gossip step size.
        at_once: Number of exchanges that this peer runs concurrently.
    """
    return alpha / (at_once + 1)
