"""Outer optimizer: Nesterov momentum on the movement of the weights, applied continuously instead of once per round.

The *anchor* s is a trailing average of the weights x. With a *gain* A and a *lag* T, an outer step that covers an
interval Δt ≤ T computes:

    d = x − s                       local update
    s ← s + (Δt / T) d
    x ← x + (1 − 1/A) (Δt / T) d

A steady movement of the weights is multiplied by A, and A = 1 is plain training. With Δt = T, the step is
x ← x + γ (x − x_previous), where γ = 1 − 1/A. This is the outer step of GASLoC (arXiv:2606.11081), and it equals
PyTorch's SGD(lr=1, momentum=γ, nesterov=True) applied to the change of the weights since the last outer step.

Exchanges run independently of this step. Unlike in GASLoC, each exchange adds the same delta to the weights and the
anchor, so a delta never enters the momentum, and a harmful delta is not multiplied by A.

`OuterConfig.adapt` chooses A, T and a factor on the inner learning rate such that **every step moves the swarm's mean
equally far**. Let v be a peer's speed relative to the fastest peer. Its work weight is √v and its learning rate is
multiplied by 1 / √v, so their product is the same for all peers, and so is the noise that each peer adds per second.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from statistics import fmean
from typing import Annotated, Literal

import torch
from pydantic import Field
from torch import Tensor

from peer.core.scratch import Scratch
from peer.core.state import State, is_statistic, l2_norm

LAGS_PER_RUN = 40
MAX_LAG_ROUNDS = 5.0
"""The automatic lag is 1/40 of the run, but at most 5 rounds."""

MIN_LAG_STEPS = 8.0
OUTER_STEPS_PER_LAG = 6

SWEEPS_PER_LAG = 4.0
"""Number of times that the whole model must be exchanged within one lag for the swarm to count with its full size."""

SETTLING_SHARE = 0.1
"""Maximum fraction of the run that the momentum may take to build up. Its time constant is gain × lag."""

GAIN_EXPONENT = 2 / 3
"""The gain provides this power of the factor by which a swarm's steps grow. The learning rate provides the rest."""


@dataclass(frozen=True)
class SwarmSpeeds:
    """What the rule needs to know about the speeds v of all peers, relative to the fastest one.

    The defaults describe a peer that is alone.

    Attributes:
        total: Σ v, which is the number of peers if they are equally fast.
        total_weight: Σ √v.
        slowdown: Duration of this peer's steps divided by that of the fastest peer's steps, but at least 1.
    """

    total: float = 1.0
    total_weight: float = 1.0
    slowdown: float = 1.0

    @classmethod
    def of(cls, own: float, sample: Sequence[float], peers: int, batch_ratio: float = 1.0) -> SwarmSpeeds:
        """Summarize a swarm.

        Args:
            own: This peer's speed, in work per second.
            sample: The speeds of a random sample of the other peers.
            peers: Number of other peers.
            batch_ratio: This peer's work per step, divided by that of a typical peer. A peer that is slow because its
                batches are small takes no fewer steps than the others, and must not take larger ones.
        """
        if not own or not sample:
            return cls()
        fastest = max(own, *sample)
        total = (own + peers * fmean(sample)) / fastest
        total_weight = (math.sqrt(own) + peers * fmean(map(math.sqrt, sample))) / math.sqrt(fastest)
        return cls(max(1.0, total), max(1.0, total_weight), max(1.0, min(1.0, batch_ratio) * fastest / own))

    def discounted(self, mixing: float) -> SwarmSpeeds:
        """Interpolate between a peer that is alone, for a `mixing` of 0, and this swarm, for 1."""
        return SwarmSpeeds(*(1 + mixing * (each - 1) for each in (self.total, self.total_weight, self.slowdown)))


@dataclass(frozen=True)
class Conditions:
    """The inputs of `OuterConfig.adapt`. Durations are measured in this peer's inner steps.

    Attributes:
        speeds: The speeds of the peers whose work reaches this peer.
        sweep_steps: Time in which this peer exchanges the whole model once. Infinite if it does not exchange.
        round_steps: Length of a round.
        run_steps: Length of the run.
        inner_momentum: Momentum factor (or β₁) of the inner optimizer.
    """

    speeds: SwarmSpeeds
    sweep_steps: float
    round_steps: float
    run_steps: float
    inner_momentum: float = 0.0


@dataclass(frozen=True)
class OuterSettings:
    """The values that are currently in effect.

    Attributes:
        gain: The factor A by which a steady movement of the weights is multiplied.
        lag_steps: The time constant T of the anchor, in inner steps.
        lr_scale: Factor applied to the inner learning rate.
        decay_scale: Factor applied to the inner optimizer's weight decay.
        speed_scale: Factor applied to this peer's speed when its work weight is computed. A peer receives deltas only
            between its steps, so with fewer than `OUTER_STEPS_PER_LAG` steps per lag, its weights are outdated.
    """

    gain: float = 1.0
    lag_steps: float = MIN_LAG_STEPS
    lr_scale: float = 1.0
    decay_scale: float = 1.0
    speed_scale: float = 1.0


@dataclass(frozen=True)
class OuterConfig:
    """Settings of the outer optimizer, corresponding to the [outer] section of a manifest.

    Attributes:
        gain: Factor by which the outer momentum multiplies a steady movement of the weights. A gain of A corresponds
            to a momentum of 1 − 1/A, so 1 disables the momentum. If "auto", the gain follows from the swarm's size, the
            measured rate of exchanges and the length of the run.
        lag_rounds: Time constant of the trailing average, in rounds. If "auto", it follows from the length of the run.
        max_lr_scale: Largest factor by which the inner learning rate is scaled up in a large swarm or on a slow
            peer. A value of about 4 works well for AdamW and Muon if the learning rate was tuned for a single peer. Use
            1 for SGD, whose maximum stable learning rate does not grow with the batch size.
    """

    gain: Annotated[float, Field(ge=1, le=100)] | Literal["auto"] = "auto"
    lag_rounds: Annotated[float, Field(ge=1e-3, le=1e6)] | Literal["auto"] = "auto"
    max_lr_scale: Annotated[float, Field(ge=1, le=100)] = 1.0

    def adapt(self, conditions: Conditions) -> OuterSettings:
        """Return the settings for the given conditions. Peers that mix well get the same gain and lag in seconds.

        See "The rule" in docs/algorithms.md for the derivation and the measurements.
        """
        lag_steps = self._lag_steps(conditions)
        speeds = conditions.speeds.discounted(min(1.0, lag_steps / (SWEEPS_PER_LAG * conditions.sweep_steps)))
        growth = max(1.0, speeds.total_weight / speeds.total**0.25)  # n^¾ for n equal peers
        max_gain = max(1.0, SETTLING_SHARE * conditions.run_steps / lag_steps)
        gain = min(growth**GAIN_EXPONENT, max_gain) if self.gain == "auto" else self.gain
        shared_scale = min(self.max_lr_scale, max(1.0, growth / gain))
        lr_scale = min(self.max_lr_scale, shared_scale * math.sqrt(speeds.slowdown))
        speed_scale = min(1.0, _wanted_lag_steps(conditions) / OUTER_STEPS_PER_LAG)
        return OuterSettings(gain, max(1.0, lag_steps), lr_scale, 1 / shared_scale, speed_scale)

    def _lag_steps(self, conditions: Conditions) -> float:
        if self.lag_rounds != "auto":
            return self.lag_rounds * conditions.round_steps
        # The outer step amplifies fast oscillations by up to 1 / lag per step, and an inner momentum of β damps them by
        # only 1 − β. With a shorter lag, SGD would diverge at a learning rate that is stable on a single peer.
        shortest = max(MIN_LAG_STEPS, 2 / (1 - conditions.inner_momentum))
        return max(_wanted_lag_steps(conditions), shortest / conditions.speeds.slowdown)


def _wanted_lag_steps(conditions: Conditions) -> float:
    return min(conditions.run_steps / LAGS_PER_RUN, MAX_LAG_ROUNDS * conditions.round_steps)


def momentum_of(optimizer: torch.optim.Optimizer) -> float:
    """Return the largest momentum factor or β₁ of an optimizer's parameter groups, or 0 if it has none."""
    factors = [group.get("momentum") or (group.get("betas") or [0.0])[0] for group in optimizer.param_groups]
    return max((float(factor) for factor in factors if isinstance(factor, float | Tensor) and factor < 1), default=0.0)


@torch.no_grad()
def outer_step(state: State, gain: float, rate: float, scratch: Scratch | None = None) -> None:
    """Update the weights and the anchor in place.

    The step uses no memory other than `scratch`, so an out-of-memory error cannot interrupt it. Non-finite weights do
    not reach the anchor, so the anchor can be used to recover from them.

    Args:
        state: Weights and anchor; contiguous float32 tensors of matching shapes. The anchor may be on the CPU.
        gain: The gain A. If it is 1, the weights are left unchanged.
        rate: The ratio Δt / T, in the range (0, 1].
        scratch: Buffers for temporary values. By default, they are allocated before anything is modified.
    """
    scratch = scratch or Scratch(state.weights)
    for name, parameter in state.weights.items():
        for weight, stored in zip(scratch.split(parameter), scratch.split(state.anchor[name]), strict=True):
            is_offloaded = stored.device != weight.device
            anchor = scratch.like(weight, 1).copy_(stored, non_blocking=True) if is_offloaded else stored
            update = torch.sub(weight, anchor, out=scratch.like(weight)).nan_to_num_(0.0, 0.0, 0.0)
            anchor.add_(update, alpha=rate)
            if gain != 1 and not is_statistic(name):
                weight.add_(update, alpha=(1 - 1 / gain) * rate)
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
