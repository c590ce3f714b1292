"""Settings of the inner optimizer and its learning rate schedule.

The schedule starts with a warm-up, and its shape is cosine, warmup-stable-decay (WSD) or constant.

The learning rate depends on the fractional round rather than the number of inner steps, so that fast and slow peers
follow the same schedule. This module does not import torch, so that manifests load quickly.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from pkgutil import resolve_name
from typing import TYPE_CHECKING, Annotated, Literal

from pydantic import AfterValidator, Field

from peer.core.amendment import MAX_LR, MIN_LR, Amendment
from peer.errors import Refusal
from peer.optim import INNER_OPTIMIZERS

if TYPE_CHECKING:
    import torch

Kind = Literal["cosine", "wsd", "constant"]


def _check_registered(name: str) -> str:
    if name not in INNER_OPTIMIZERS:
        raise ValueError(f"'{name}' is not an inner optimizer; choose one of: {', '.join(INNER_OPTIMIZERS)}")
    return name


OptimizerName = Annotated[str, AfterValidator(_check_registered)]


@dataclass(frozen=True, kw_only=True)
class InnerConfig:
    """Settings of the inner optimizer, corresponding to the [inner] section of a manifest.

    Attributes:
        optimizer: Name of the optimizer, which must be a key of `peer.optim.INNER_OPTIMIZERS`.
        lr: Learning rate at the peak of the schedule.
        embedding_lr_scale: Factor applied to `lr` for embeddings and output heads. If None, it defaults to 1.
        vector_lr_scale: Factor applied to `lr` for normalization gains and biases. If None, it defaults to 1.
        momentum: Momentum factor for Muon. If None, it defaults to 0.95.
        clip: Maximum gradient norm. Gradients with a larger norm are clipped.
        rank: Rank of LoRDO's subspace. If 0, one twelfth of each matrix's smaller dimension is used.
        omega: Weight of the low-rank term in the LoRDO update.
    """

    optimizer: OptimizerName = "adamw"
    lr: Annotated[float, Field(ge=MIN_LR, le=MAX_LR)]
    embedding_lr_scale: Annotated[float, Field(ge=1e-3, le=1e3)] | None = None
    vector_lr_scale: Annotated[float, Field(ge=1e-3, le=1e3)] | None = None
    momentum: Annotated[float, Field(gt=0, le=0.99999)] | None = None
    beta1: Annotated[float, Field(ge=0, le=0.99999)] = 0.9
    beta2: Annotated[float, Field(ge=0, le=0.99999)] = 0.95
    epsilon: Annotated[float, Field(ge=1e-20, le=1)] = 1e-8
    weight_decay: Annotated[float, Field(ge=0, le=10)] = 0.1
    clip: Annotated[float, Field(ge=1e-6, le=1e6)] = 1.0
    rank: Annotated[int, Field(ge=0, le=2**16)] = 0
    omega: Annotated[float, Field(ge=0.01, le=1)] = 0.5

    def build(self, weights: dict[str, torch.Tensor], seed: int = 0) -> torch.optim.Optimizer:
        """Create the optimizer for a dictionary of named parameters."""
        optimizer: torch.optim.Optimizer = resolve_name(INNER_OPTIMIZERS[self.optimizer])(weights, self, seed)
        return optimizer


@dataclass(frozen=True)
class ScheduleConfig:
    """Settings of the learning rate schedule, corresponding to the [schedule] section of a manifest.

    Attributes:
        kind: Shape of the schedule after the warm-up.

            * "cosine": The learning rate follows a cosine decay until the last round.
            * "wsd" (warmup-stable-decay): The learning rate decays linearly over the last `decay_rounds` rounds.
            * "constant": The learning rate stays at its peak.

        warmup_rounds: Length of the linear warm-up, in rounds.
        decay_rounds: Length of the decay phase of the "wsd" schedule, in rounds.
        floor: Learning rate at the end of the decay, as a fraction of the peak learning rate.
    """

    kind: Kind = "constant"
    warmup_rounds: Annotated[float, Field(ge=0)] = 0.0
    decay_rounds: Annotated[float, Field(ge=0)] = 0.0
    floor: Annotated[float, Field(ge=0, le=1)] = 0.0

    def stretched(self, factor: float) -> ScheduleConfig:
        """Return a copy with the warm-up and decay lengths scaled by a factor."""
        warmup, decay = factor * self.warmup_rounds, factor * self.decay_rounds
        return replace(self, warmup_rounds=warmup, decay_rounds=decay)


def lr_factor(schedule: ScheduleConfig, rounds: int, progress: float) -> float:
    """Return the learning rate as a fraction of its peak value.

    Args:
        schedule: The learning rate schedule.
        rounds: Total number of rounds in the run.
        progress: Number of completed rounds, which may be fractional.
    """
    if progress < schedule.warmup_rounds:
        return max(progress, 0.0) / schedule.warmup_rounds
    if schedule.kind == "constant":
        return 1.0
    length = schedule.decay_rounds if schedule.kind == "wsd" else rounds - schedule.warmup_rounds
    left = rounds - progress  # rounds
    if left <= 0:
        return schedule.floor
    if left >= length:
        return 1.0
    share = left / length
    height = share if schedule.kind == "wsd" else (1 - math.cos(math.pi * share)) / 2
    return schedule.floor + (1 - schedule.floor) * height


def amended_lr_factor(schedule: ScheduleConfig, rounds: int, amendment: Amendment, progress: float) -> float:
    """Return `lr_factor` with an amendment applied. `rounds` is the number of rounds in the manifest."""
    factor, decay = lr_factor(schedule, amendment.rounds or rounds, progress), amendment.decay
    if decay is None:
        return factor
    # Cap the learning rate so that a lagging peer does not undo an earlier decay.
    if progress < decay.start:
        return min(factor, decay.factor)
    # Early in the warm-up, the learning rate can be lower than `schedule.floor`.
    floor = min(schedule.floor, decay.factor)
    if progress >= decay.end:
        return floor
    return floor + (decay.factor - floor) * (decay.end - progress) / (decay.end - decay.start)


def check_schedule(schedule: ScheduleConfig, rounds: int) -> Refusal | None:
    """Return a `Refusal` if the warm-up and decay phases do not fit within the run, or None otherwise."""
    warmup, decay = schedule.warmup_rounds, schedule.decay_rounds
    if schedule.kind == "cosine" and warmup >= rounds:
        return Refusal("warmup", f"warmup_rounds ({warmup:g}) in [schedule] must be less than rounds ({rounds})")
    if schedule.kind == "wsd" and warmup + decay > rounds:
        return Refusal(
            "decay",
            f"warmup_rounds ({warmup:g}) plus decay_rounds ({decay:g}) in [schedule] must not exceed rounds ({rounds})",
        )
    return None
