"""The learning rate schedule: a warm-up, and then a cosine, warmup-stable-decay (WSD) or constant shape.

The learning rate depends on the fractional round rather than the number of inner steps, so that fast and slow peers
follow the same schedule.
"""

import math
from dataclasses import dataclass, replace
from typing import Annotated, Literal

from pydantic import Field

from peer.errors import Refusal
from peer.run.amendment import Amendment

Kind = Literal["cosine", "wsd", "constant"]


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
