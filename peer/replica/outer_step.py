"""Outer optimizer: Nesterov momentum on the movement of the weights, applied continuously instead of once per round.

The *anchor* s is a trailing average of the weights x. With a *gain* A and a *lag* T, an outer step that covers an
interval Δt ≤ T computes:

    d = x − s                       local update
    s ← s + (Δt / T) d
    x ← x + (1 − 1/A) (Δt / T) d

A steady movement of the weights is multiplied by A, and A = 1 is plain training. With Δt = T, the step is
x ← x + γ (x − x_previous), where γ = 1 − 1/A. This is the outer step of GASLoC (arXiv:2606.11081), and it equals
PyTorch's SGD(lr=1, momentum=γ, nesterov=True) applied to the change of the weights since the last outer step.

Exchanges run independently of this step. As in GASLoC, they change only the weights. Their deltas thus enter the
momentum, which follows the swarm's mean instead of the peer's own noise.

`peer.replica.outer_rule` chooses A and T.
"""

import math
from dataclasses import replace

import torch
from torch import Tensor

from peer.replica.buffer_roles import is_statistic
from peer.replica.scratch import Scratch
from peer.replica.state import State, l2_norm


def momentum_of(optimizer: torch.optim.Optimizer) -> float:
    """Return the largest momentum factor or β₁ of an optimizer's parameter groups, or 0 if it has none."""
    factors = [group.get("momentum") or (group.get("betas") or [0.0])[0] for group in optimizer.param_groups]
    return max((float(factor) for factor in factors if isinstance(factor, float | Tensor) and factor < 1), default=0.0)


def normalizes_updates(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether the length of an optimizer's steps follows from its learning rate, and not from the gradient.

    Adam's relatives are recognized by the option ``betas``, and Muon by ``ns_steps``. Optimizers that estimate their
    own step size ``d``, such as Prodigy, are excluded, and so is any optimizer that is not recognized.
    """
    return all(("betas" in group or "ns_steps" in group) and "d" not in group for group in optimizer.param_groups)


@torch.no_grad()
def outer_step(state: State, gain: float, rate: float, scratch: Scratch | None = None) -> None:
    """Update the weights and the anchor in place.

    An out-of-memory error cannot interrupt the step, because it needs no memory other than `scratch`. Non-finite
    weights do not reach the anchor, so the anchor can be used to recover from them.

    Args:
        state: Weights and anchor; contiguous float32 tensors of matching shapes. The anchor may be on the CPU.
        gain: The gain A. If it is 1, the weights are left unchanged.
        rate: The ratio Δt / T, in the range (0, 1].
        scratch: Buffers for temporary values. By default, they are allocated before anything is modified.
    """
    scratch = scratch or Scratch(state.weights)
    momentum = (1 - 1 / gain) * rate
    for name, weight in state.weights.items():
        _step_tensor(weight, state.anchor[name], rate, 0.0 if is_statistic(name) else momentum, scratch)


def _step_tensor(weights: Tensor, anchors: Tensor, rate: float, momentum: float, scratch: Scratch) -> None:
    """Add `rate` times the local update to the anchor, and `momentum` times the local update to the weights."""
    for weight, stored in zip(scratch.split(weights), scratch.split(anchors), strict=True):
        is_offloaded = stored.device != weight.device
        anchor = scratch.like(weight, 1).copy_(stored, non_blocking=True) if is_offloaded else stored
        update = torch.sub(weight, anchor, out=scratch.like(weight)).nan_to_num_(0.0, 0.0, 0.0)
        anchor.add_(update, alpha=rate)
        if momentum:
            weight.add_(update, alpha=momentum)
        if is_offloaded:
            stored.copy_(anchor)  # This copy must be blocking, because the CPU may read the anchor immediately.


@torch.no_grad()
def local_update_norm(state: State) -> float:
    """Return the L2 norm of the weights minus the anchor, excluding running statistics."""
    trained = {name: weight for name, weight in state.weights.items() if not is_statistic(name)}
    norms = [l2_norm(weight - state.anchor[name].to(weight.device)) for name, weight in trained.items()]
    return math.hypot(*norms)


def reset_to_anchor(state: State) -> State:
    """Return the state with the weights moved back to the anchor and both optimizers reset.

    The returned weights share their tensors with the anchor.
    """
    return replace(state, weights=state.anchor, inner={})
