"""Measure the validation loss to monitor training and to check the weights received from other peers."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from numbers import Real
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import Tensor, nn

from peer.core.state import copy_tensors
from peer.core.validation import Validation, ValidationMonitor
from peer.errors import Cancelled, ConfigError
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
    def _batch_losses(self, cancelled: Callable[[], bool]) -> list[float]:
        """Return the model's loss on each validation batch.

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
            for loss in batches:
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
            losses = self._batch_losses(cancelled)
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
        for name in kept:  # `other` may compute its tensors on access.
            copy_tensors(own, {name: other[name]})
        yield
    finally:
        copy_tensors(own, kept)
        torch.clear_autocast_cache()
