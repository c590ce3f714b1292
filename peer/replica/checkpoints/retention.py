"""Retention policy that selects the checkpoints to keep within a disk budget."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from peer.progress.validation import Validation

Kind = Literal["regular", "best", "replaced"]
"""The purpose of a checkpoint.

* "regular": A checkpoint from which training can resume.
* "best": A copy of the weights with the lowest validation loss.
* "replaced": A backup that was written before the weights were replaced.
"""

Reason = Literal["latest", "previous", "best", "replaced", "history"]

Series = tuple[str, int]
"""A (validation set hash, generation) tuple that identifies a series of comparable checkpoints.

Each series has its own best checkpoint, and a rollback starts a new series.
"""

MAX_SERIES = 4
"""Number of the most recent series whose best checkpoints are kept regardless of the budget."""

MAX_REPLACED = 3
"""Maximum number of "replaced" checkpoints that take precedence over historical checkpoints."""

DEFAULT_WEIGHT_COPIES = 10
"""Number of weights-only checkpoints that fit in the default disk budget, in addition to two full ones."""

AGE_RATIO = 2.0
"""A historical checkpoint is redundant if the ages of its two neighbors differ by at most this factor."""


@dataclass(frozen=True, kw_only=True)
class CheckpointInfo:
    """Checkpoint metadata used by the retention policy.

    Attributes:
        time: Unix time at which the state was captured.
        weights_bytes: Size of the weights in bytes.
        optimizer_bytes: Size of the anchor and the optimizer state in bytes, or 0 for a weights-only checkpoint.
        kind: The reason the checkpoint was written.
        validation: The last validation result before the state was captured.
        measured: Whether `validation` was measured on these weights. If False, the checkpoint cannot be selected as the
            best checkpoint.
        generation: See `peer.replica.state.State`.
        is_abandoned: Whether a rollback has left it behind. It is not stored, but follows from the amendment.
    """

    time: float
    weights_bytes: int
    optimizer_bytes: int = 0
    kind: Kind = "regular"
    validation: Validation | None = None
    measured: bool = False
    generation: int = 0
    is_abandoned: bool = False

    @property
    def size_bytes(self) -> int:
        """Total size of all tensors in bytes."""
        return self.weights_bytes + self.optimizer_bytes


def default_budget(weights_bytes: int, optimizer_bytes: int) -> int:
    """Return the default disk budget in bytes.

    The budget is large enough for two full checkpoints and `DEFAULT_WEIGHT_COPIES` weights-only checkpoints.
    """
    return 2 * (weights_bytes + optimizer_bytes) + DEFAULT_WEIGHT_COPIES * weights_bytes


def plan_retention(checkpoints: Sequence[CheckpointInfo], max_bytes: float) -> list[list[Reason]]:
    """Decide which checkpoints to keep. Round numbers are ignored because they can decrease over time.

    The latest checkpoint, the best checkpoint of each recent series and the most recent replaced checkpoint are kept
    even if they exceed the budget. The remaining budget is allocated first to the second most recent checkpoint, then
    to older "replaced" checkpoints, then to historical checkpoints, and finally to abandoned ones. Of those, only the
    most recent replaced checkpoint is always kept, so that a rollback can be undone.

    Args:
        checkpoints: Existing checkpoints, ordered from most to least recently written.
        max_bytes: Disk budget in bytes.

    Returns:
        For each checkpoint, the list of reasons to keep it. An empty list means that the checkpoint should be deleted.
        See also `keeps_optimizer`.
    """
    plan: list[list[Reason]] = [[] for _ in checkpoints]
    regular = [index for index, each in enumerate(checkpoints) if each.kind == "regular"]
    replaced = [index for index, each in enumerate(checkpoints) if each.kind == "replaced"]
    previous = [index for index in regular[1:] if checkpoints[index].optimizer_bytes]

    def keep(indices: Sequence[int], reason: Reason, limit_bytes: float = math.inf) -> None:
        for index in indices:
            plan[index].append(reason)
            if planned_bytes(checkpoints, plan) > limit_bytes:
                plan[index].pop()

    def find_best(indices: Sequence[int]) -> list[int]:
        best = best_by_series([checkpoints[index] for index in indices])
        return sorted(map(checkpoints.index, best.values()))[:MAX_SERIES]

    current = [index for index, each in enumerate(checkpoints) if not each.is_abandoned]
    abandoned = [index for index, each in enumerate(checkpoints) if each.is_abandoned]
    keep(regular[:1], "latest")
    keep(find_best(current), "best")
    keep(replaced[:1], "replaced")
    keep(previous[:1], "previous", max_bytes)
    keep([index for index in replaced[1:MAX_REPLACED] if index in current], "replaced", max_bytes)
    keep(_select_history(checkpoints, current, plan, max_bytes), "history")
    keep(find_best(abandoned), "best", max_bytes)
    keep(_select_history(checkpoints, abandoned, plan, max_bytes), "history")
    return plan


def keeps_optimizer(reasons: Sequence[Reason]) -> bool:
    """Return whether a checkpoint kept for these reasons retains its optimizer state in addition to its weights."""
    return "latest" in reasons or "previous" in reasons


def planned_bytes(checkpoints: Sequence[CheckpointInfo], plan: Sequence[Sequence[Reason]]) -> int:
    """Return the disk usage after a plan has been applied."""
    return sum(
        each.size_bytes if keeps_optimizer(reasons) else each.weights_bytes
        for each, reasons in zip(checkpoints, plan, strict=True)
        if reasons
    )


def best_by_series[Info: CheckpointInfo](checkpoints: Sequence[Info]) -> dict[Series, Info]:
    """Return the checkpoint with the lowest measured loss in each series.

    In case of a tie, the checkpoint that is listed first is returned.
    """
    measured = [(each.validation, each) for each in checkpoints if each.measured and each.validation]
    best: dict[Series, Info] = {}
    for validation, each in sorted(measured, key=lambda pair: pair[0].loss):
        best.setdefault((validation.dataset, each.generation), each)
    return best


def current_best[Info: CheckpointInfo](checkpoints: Sequence[Info]) -> Info | None:
    """Return the best checkpoint of the most recent series. `checkpoints` must be sorted from newest to oldest."""
    best = best_by_series(checkpoints)
    series = ((each.validation.dataset, each.generation) for each in checkpoints if each.validation)
    return next((best[each] for each in series if each in best), None)


def _select_history(
    checkpoints: Sequence[CheckpointInfo], candidates: Sequence[int], plan: list[list[Reason]], max_bytes: float
) -> list[int]:
    """Return the indices of additional candidates to keep, such that their ages are logarithmically spaced.

    The function repeatedly drops the checkpoint whose removal leaves the smallest gap. The gap is defined as the ratio
    between the ages of the two neighboring checkpoints. Because this ratio decreases over time, a dropped checkpoint
    is never needed by a later call.
    """
    now = max((each.time for each, reasons in zip(checkpoints, plan, strict=True) if reasons), default=0.0)
    age_s = [1.0 + abs(now - each.time) for each in checkpoints]  # the clock may have been set back
    spare_bytes = max_bytes - planned_bytes(checkpoints, plan)
    history = sorted((index for index in candidates if not plan[index]), key=lambda index: age_s[index])
    while history:
        younger = [1.0, *(age_s[index] for index in history[:-1])]
        older = [*(age_s[index] for index in history[1:]), math.inf]
        gaps = [old / young for young, old in zip(younger, older, strict=True)]
        if min(gaps) > AGE_RATIO and sum(checkpoints[index].weights_bytes for index in history) <= spare_bytes:
            break
        del history[gaps.index(min(gaps))]
    return history
