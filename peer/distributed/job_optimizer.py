"""The inner optimizers of all ranks, which the leader's replica uses as if they were one.

Every rank takes the step itself, as PyTorch expects, so an optimizer may communicate and each rank has its state. The
leader decides whether a step is taken, and with which learning rate.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from peer.distributed.job import Job
from peer.distributed.optimizer_state import OptimizerState

SCALED = ("lr", "weight_decay")
"""The settings that the replica scales for the duration of a step."""


class JobOptimizer(torch.optim.Optimizer):
    """Shares the settings of this rank's inner optimizer. Every rank must create it, but only the leader calls it.

    Args:
        job: The job.
        inner: This rank's inner optimizer.
        ranks_state: The state of all ranks' optimizers.
        after_step: Called on all ranks after each step, and may communicate.

    Attributes:
        closure: What this rank passes to its next step.
    """

    def __init__(
        self, job: Job, inner: torch.optim.Optimizer, ranks_state: OptimizerState, after_step: Callable[[], None]
    ) -> None:
        self.closure: Callable[[], Any] | None = None
        self.defaults = inner.defaults
        self._job = job
        self._inner = inner
        self._ranks_state = ranks_state
        self._after_step = after_step
        self._is_new = True  # No step has been taken since the state was loaded.
        job.register(self._step)

    @property
    def param_groups(self) -> list[dict[str, Any]]:  # type: ignore[override]
        """The groups of the leader's optimizer."""
        return self._inner.param_groups

    @property
    def state(self) -> dict[Tensor, Any]:  # type: ignore[override]
        """See `OptimizerState.slots`."""
        return self._ranks_state.slots

    @property
    def state_labels(self) -> list[str]:
        """The labels of the states that these optimizers can load, beginning with that of the present one."""
        name = type(getattr(self._inner, "optimizer", self._inner)).__name__
        divided = f"{name} on {self._job.size} ranks"
        return [divided, name] if self._ranks_state.is_divided else [name, divided]

    def step(self, closure: None = None) -> None:  # type: ignore[override]
        """Take a step on all ranks."""
        self.step_ranks()
        if self._is_new and self._ranks_state.is_replicated:
            # The step may have created the state. A leader that saves alone must know whether its own is complete.
            self._ranks_state.gather()
        self._is_new = False

    def step_ranks(self) -> None:
        """Take a step on all ranks, without examining the state that it leaves."""
        self._job.command(self._step, [_read_settings(group) for group in self.param_groups])

    def end_round(self, local_update: Callable[[Tensor], Tensor]) -> None:
        """Call the method of the same name on the leader, which has the anchor, if it has whole weights too."""
        if hasattr(self._inner, "end_round") and not self._ranks_state.is_sharded:
            self._ranks_state.adopt_leader()
            self._inner.end_round(local_update)

    def record_load(self) -> None:
        """Record that the replica has replaced or reset the state."""
        self._ranks_state.is_loaded = True
        self._is_new = True

    def _step(self, settings: list[dict[str, Any]]) -> None:
        with _following(self.param_groups, [] if self._job.is_leader else settings):
            if self.closure is None:
                self._inner.step()
            else:
                self._inner.step(self.closure)
        self._after_step()


def _read_settings(group: Mapping[str, Any]) -> dict[str, Any]:
    def is_number(value: object) -> bool:
        return isinstance(value, int | float) or (type(value) is Tensor and not value.ndim)

    return {
        key: value
        for key, value in group.items()
        if is_number(value) or (isinstance(value, tuple) and all(map(is_number, value)))
    }


@contextmanager
def _following(groups: list[dict[str, Any]], settings: list[dict[str, Any]]) -> Iterator[None]:
    """Adopt the leader's settings, of which a checkpoint may have restored some, and then undo their scaling."""
    unscaled = [{key: group[key] for key in SCALED if key in group} for group in groups[: len(settings)]]
    for group, values in zip(groups, settings, strict=False):
        for key, value in values.items():
            own = group.get(key)
            group[key] = value.to(own.device) if isinstance(value, Tensor) and isinstance(own, Tensor) else value
    try:
        yield
    finally:
        for group, values in zip(groups, unscaled, strict=False):
            group.update(values)
