"""Measure the validation loss to monitor training and to check the weights and deltas received from other peers."""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from itertools import islice
from numbers import Real
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import Tensor, nn

from peer.core.state import copy_tensors
from peer.core.validation import Validation, ValidationMonitor, with_margin
from peer.errors import Cancelled, ConfigError, Refusal
from peer.monitoring.events import Alarm, Evaluation, Event
from peer.system.profiling import profiled
from peer.system.progress import activity

if TYPE_CHECKING:
    from peer.replica.replica import Replica

VALIDATION_SHARE = 0.02
"""Maximum fraction of training time spent on periodic validation."""

EvalFn = Callable[[], float | Tensor | Iterable[float | Tensor]]
"""A function that returns the model's loss or yields one loss per batch.

The function yields nothing while the data is unavailable.

The function may have a ``dataset`` attribute that identifies its data. Peers compare their losses only if the losses
were measured on the same data. While the function is falling back to training data, this attribute is an empty string.
Losses on training data are only used to compare two models locally.
"""

_ADVICE = {
    "overfitting": "the model is overfitting its training data; check the dataset, add more data, or end the run",
    "loss-spike": "check the data and the learning rate",
}


class Validator:
    """Measures validation losses between inner steps and logs this peer's losses and any alarms they trigger.

    Args:
        replica: The replica whose model `eval_fn` evaluates.
        eval_fn: Function that computes the validation loss, or None if the loss cannot be measured.
        log: Callback that receives `Evaluation` and `Alarm` events.
        eval_mode: Function that returns the context manager in which `eval_fn` is called.

    Attributes:
        epoch: Function that returns the number of completed passes over the data, used for logging.
        default_dataset: Dataset identifier used if `eval_fn` has no ``dataset`` attribute.
    """

    def __init__(
        self,
        replica: Replica,
        eval_fn: EvalFn | None,
        log: Callable[[Event], None],
        eval_mode: Callable[[], AbstractContextManager[object]] = nullcontext,
    ) -> None:
        self.replica, self.eval_fn, self.monitor = replica, eval_fn, ValidationMonitor()
        self.epoch: Callable[[], float | None] = lambda: None
        self._log, self._eval_mode, self._now = log, eval_mode, replica.clock.now
        self.default_dataset = "shared"
        self._alarms = frozenset[str]()
        self._took_s, self._ended_s = 0.0, self._now()

    @property
    def dataset(self) -> str:
        """Identifier of the validation set, or an empty string if no validation set is available."""
        return "" if self.eval_fn is None else getattr(self.eval_fn, "dataset", self.default_dataset)

    @property
    def is_due(self) -> bool:
        """Whether another measurement can run without exceeding the time budget `VALIDATION_SHARE`."""
        return (self._now() - self._ended_s) * VALIDATION_SHARE >= self._took_s

    @profiled("validate")
    def batch_losses(self, max_batches: int | None = None, cancelled: Callable[[], bool] = bool) -> list[float]:
        """Return the model's losses on the first `max_batches` validation batches.

        Raises:
            Cancelled: If `cancelled` returns True.
        """
        losses = []
        # The autocast cache may hold outdated copies of the weights.
        torch.clear_autocast_cache()
        with self._eval_mode(), torch.no_grad():
            result: Any = [] if self.eval_fn is None else self.eval_fn()
            # Reject other return types, such as a (loss, accuracy) tuple.
            if not isinstance(result, Real | Tensor | np.ndarray | list | Iterator):
                raise ConfigError(f"eval_fn returned a {type(result).__name__}; return only the loss")
            batches: Iterable[Any] = result if isinstance(result, list | Iterator) else [result]
            for loss in islice(batches, max_batches):
                if cancelled():
                    raise Cancelled
                losses.append(float(loss.mean() if isinstance(loss, Tensor | np.ndarray) else loss))
        return losses

    def measure(self, tensors: Mapping[str, Tensor], cancelled: Callable[[], bool] = bool) -> Validation | None:
        """Return the validation loss, which may be non-finite, or None if no data is available.

        Args:
            tensors: Tensors that temporarily replace the model's parameters and buffers of the same names. If this
                mapping is not empty, the caller must hold the weights lock.
            cancelled: Function called after each batch. If it returns True, the measurement is canceled.

        Raises:
            Cancelled: If `cancelled` returns True.
        """
        if self.eval_fn is None:
            return None
        began_s, dataset = self._now(), self.dataset
        with activity("measuring the validation loss"), _swap_tensors(self.replica.state.model_tensors, tensors):
            losses = self.batch_losses(cancelled=cancelled)
        self._ended_s = self._now()
        self._took_s = self._ended_s - began_s
        if not losses or dataset != self.dataset:
            return None
        return Validation(sum(losses) / len(losses), self.replica.clock.round, dataset)

    def record(self, validation: Validation, training_loss: float = math.nan) -> None:
        """Log a measurement and store it in the training state."""
        self.replica.state.validation = validation
        best, loss = self.monitor.add(validation, training_loss), validation.loss
        self._log(Evaluation(validation.round, self.epoch(), loss, best.loss, best.round, self._took_s))
        for what in sorted(self.monitor.alarms - self._alarms):
            detail = (
                f"validation loss has risen from {best.loss:.3f} (round {best.round}) to {loss:.3f}: {_ADVICE[what]}. "
                "The best weights are kept as checkpoint 'best'"
            )
            self._log(Alarm(what, True, detail, loss))
        for what in sorted(self._alarms - self.monitor.alarms):
            self._log(Alarm(what, False, f"the {what} alarm has been cleared; validation loss is {loss:.3f}", loss))
        self._alarms = self.monitor.alarms


@contextmanager
def in_eval_mode(model: nn.Module) -> Iterator[None]:
    """Temporarily put a model in eval mode, restoring each module's original mode on exit."""
    modes = {module: module.training for module in model.modules()}
    try:
        model.eval()
        yield
    finally:
        # Parent modules are restored before their children, because `train` is recursive.
        for module, training in modes.items():
            if module.training != training:
                module.train(training)


@contextmanager
def _swap_tensors(own: Mapping[str, Tensor], other: Mapping[str, Tensor]) -> Iterator[None]:
    """Temporarily load tensors into a model. The original values are kept on the CPU to save GPU memory."""
    kept = {name: own[name].detach().to("cpu", copy=True) for name in other if other[name] is not own[name]}
    try:
        copy_tensors(own, {name: other[name] for name in kept})
        yield
    finally:
        copy_tensors(own, kept)
        torch.clear_autocast_cache()


# ---------------------------------------------------------------- checking deltas

GUARD_BATCHES = 8
"""Number of validation batches on which deltas are checked."""

DELTA_TOLERANCE = 0.05
"""Maximum tolerated increase in the loss per delta.

A tolerance is needed because even a delta from an honest partner can increase the loss if that partner is a few rounds
behind.
"""

LOSS_JUMP = 0.2
"""Relative increase in the training loss that counts as a spike.

All deltas are checked once a round's training loss is more than 20% above the lowest loss in recent rounds.
"""

ROUNDS = 16
"""Number of recent rounds used to detect a loss spike. After a spike, all deltas are checked for this many rounds."""

logger = logging.getLogger(__name__)


class LossGuard:
    """Reverts deltas that raise the loss.

    Outlier deltas are always checked. For several rounds after a loss spike, all deltas are checked.

    Args:
        measure: Function that returns the model's losses on a few validation batches. Checks are skipped if it returns
            an empty list.
        always: If True, check every delta.
    """

    def __init__(self, measure: Callable[[], list[float]] = list, always: bool = False) -> None:
        self._measure, self._always = measure, always
        self._losses: deque[float] = deque(maxlen=ROUNDS)
        self._rounds_left = 0

    def forget_losses(self) -> None:
        """Clear the history of training losses. Call this method after the state has been replaced."""
        self._losses.clear()

    def record_loss(self, loss: float) -> None:
        """Record a round's training loss."""
        lowest = min(self._losses, default=math.inf)
        self._losses.append(loss if math.isfinite(loss) else math.inf)
        if self._always:
            return
        # The negated comparison is also true if the loss is NaN.
        if not loss <= with_margin(lowest, LOSS_JUMP):
            if not self._rounds_left:
                logger.info(
                    "the loss rose from %.3f to %.3f; checking all deltas if validation is available", lowest, loss
                )
            self._rounds_left = ROUNDS
        elif self._rounds_left:
            self._rounds_left -= 1
            if not self._rounds_left:
                logger.info("the loss has recovered; from now on, only outlier deltas are checked")

    def apply(self, add: Callable[[float], None], is_outlier: bool, must_improve: bool = False) -> Refusal | None:
        """Apply a delta and revert it if the loss increases significantly.

        An increase is significant if it exceeds both `DELTA_TOLERANCE` and three standard errors.

        Args:
            add: Function that adds a multiple of the delta to the weights.
            is_outlier: Whether the delta is an outlier. Outliers are always checked.
            must_improve: If True, revert the delta if the loss increases at all.

        Returns:
            The reason for reverting the delta, or None if it was kept.
        """
        before = np.array(self._measure() if is_outlier or must_improve or self._always or self._rounds_left else [])
        add(1.0)
        if not len(before) or not np.isfinite(before).all():
            return None
        rises = np.array(self._measure()) - before
        loss, rise = float(before.mean()), float(rises.mean())
        noise = 3 * float(rises.std(ddof=1)) / math.sqrt(len(rises)) if len(rises) > 1 and math.isfinite(rise) else 0.0
        is_tolerable = loss + rise <= max(with_margin(loss, DELTA_TOLERANCE), loss + noise)
        if is_tolerable and not (must_improve and rise > 0):
            return None
        add(-1.0)
        detail = f"the delta raised the validation loss from {loss:.3f} by {rise:.3f}, and was reverted"
        return Refusal("no-gain", detail) if is_tolerable else Refusal("harmful", detail)
