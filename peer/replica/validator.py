"""Measure the validation loss to monitor training and to check the weights received from other peers."""

import logging
import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import asdict
from numbers import Real
from pathlib import Path
from statistics import median
from typing import Any, Protocol

import numpy as np
import torch
from torch import Tensor, nn

from peer.errors import Cancelled, ConfigError, OutOfMemory
from peer.events import Alarm, Evaluation, Event
from peer.membership.validation_turns import Turn
from peer.progress.stage import Stage
from peer.progress.validation import Validation
from peer.replica.loss_monitor import TrainingMonitor, ValidationMonitor
from peer.replica.state import can_overwrite, copy_tensors, is_out_of_memory
from peer.replica.temporary_copy import temporary_copy
from peer.system.profiling import profiled
from peer.system.progress import activity
lazy from peer.replica.replica import Replica

VALIDATION_SHARE = 0.02
"""Maximum fraction of training time spent on periodic validation."""

LOSSES_KEY = "peer.losses"
"""Key in `State.extra` of the losses against which the final model is checked."""

EvalFn = Callable[[], float | Tensor | Iterable[float | Tensor]]
"""A function that returns the model's loss or yields one loss per batch.

The function yields nothing while the data is unavailable.

The function may have a ``dataset`` attribute that identifies its data. Peers compare their losses only if the losses
were measured on the same data. While the data is unavailable, this attribute is an empty string.

If its ``is_advisory`` attribute is True, the data is too small to judge a model. The loss is then only logged: it
raises no alarm, selects no checkpoint and is not compared with other peers' losses.
"""

_ADVICE = {
    "overfitting": "the model is overfitting its training data; check the dataset, add more data, or end the run",
    "loss-spike": "check the data and the learning rate, and whether a partner is distrusted",
}

logger = logging.getLogger(__name__)


class ModelObserver(Protocol):
    """Measures the first and the final model of a peer. Its methods are called in eval mode on the training thread."""

    def observe_start(self, round: int | None, cancelled: Callable[[], bool]) -> None:
        """Observe a model that the peer has before it trains. `round` is None for the run's initial weights."""

    def observe_end(self, round: int, cancelled: Callable[[], bool]) -> tuple[Event | None, str | None]:
        """Return an event to log, and what is wrong with the final model ("" if nothing is, None if unknown)."""


class Validator:
    """Measures validation losses between inner steps and logs this peer's losses and any alarms they trigger.

    Args:
        replica: The replica whose model `eval_fn` evaluates.
        eval_fn: Function that computes the validation loss, or None if the loss cannot be measured.
        log: Callback that receives `Evaluation` and `Alarm` events.
        eval_mode: Function that returns the context manager in which `eval_fn` is called.
        folder: Where copies of the weights are stored if CPU memory is scarce (see `temporary_copy`).

    Attributes:
        epoch: Function that returns the number of completed passes over the data, used for logging.
        private_eval_fn: Like `eval_fn`, but on data that other peers cannot know. It defaults to `eval_fn`.
        observer: Measures the first and the final model.
        find_turn: Function that returns this peer's place among the members that validate.
        default_dataset: Dataset identifier used if `eval_fn` has no ``dataset`` attribute.
        min_cost_s: Minimum time that a measurement counts against `VALIDATION_SHARE`. Simulations need it, because a
            measurement takes no virtual time.
    """

    def __init__(
        self,
        replica: Replica,
        eval_fn: EvalFn | None,
        log: Callable[[Event], None],
        eval_mode: Callable[[], AbstractContextManager[object]] = nullcontext,
        folder: Path | None = None,
    ) -> None:
        self.folder = folder
        self.replica = replica
        self.eval_fn = eval_fn
        self.monitor = ValidationMonitor()
        self.epoch: Callable[[], float | None] = lambda: None
        self._log = log
        self._eval_mode = eval_mode
        self._now = replica.clock.now
        self.private_eval_fn: EvalFn | None = None
        self.observer: ModelObserver | None = None
        self.default_dataset = "shared"
        self.min_cost_s = 0.0
        self._alarms = frozenset[str]()
        self._took_s = 0.0
        self._ended_s = self._now()
        self._paid_s = self._ended_s  # when the time has paid for all measurements but the last
        self.find_turn: Callable[[], Turn] = Turn
        self._initial: dict[str, Validation] = {}  # keyed by `State.init_hash`
        self._training = TrainingMonitor()
        self._training_series = self._series
        self._has_reported_explosion = False
        replica.state_hooks.append(self._collect_losses)

    @property
    def initial(self) -> Validation | None:
        """The loss before training, unless the model has since been replaced by one with other initial weights."""
        return self._initial.get(self.replica.state.init_hash)

    @property
    def dataset(self) -> str:
        """Identifier of the validation set, or an empty string if no validation set is available."""
        return "" if self.eval_fn is None else getattr(self.eval_fn, "dataset", self.default_dataset)

    @property
    def is_advisory(self) -> bool:
        """Whether the validation loss is only logged (see `EvalFn`)."""
        return bool(getattr(self.eval_fn, "is_advisory", False))

    @property
    def is_due(self) -> bool:
        """Whether it is this peer's turn to measure. It is at most one measurement ahead of `VALIDATION_SHARE`."""
        now_s = self._now()
        period_s = self._period_s
        late_s = now_s - self._paid_s - period_s
        turn = self.find_turn()
        age_s = now_s - self._ended_s
        if turn.last_round is not None:
            age_s = min(age_s, (self.replica.clock.round - turn.last_round) * self.replica.clock.round_s)
        # Whatever the others report, a peer lets at most one period pass unused.
        return late_s >= period_s or (late_s >= -period_s and age_s >= turn.wait * period_s)

    @property
    def _period_s(self) -> float:
        """The training time that pays for one measurement."""
        return max(self._took_s, self.min_cost_s) / VALIDATION_SHARE

    @property
    def can_compare(self) -> bool:
        """Whether this peer has a function with which to measure the loss of another peer's model."""
        return (self.private_eval_fn or self.eval_fn) is not None

    def measure(self, cancelled: Callable[[], bool] = bool) -> Validation | None:
        """Return the validation loss, which may be non-finite, or None if no data is available.

        Args:
            cancelled: Function called after each batch. If it returns True, the measurement is canceled.

        Raises:
            Cancelled: If `cancelled` returns True.
            OutOfMemory: If there is too little memory. A warning is logged.
        """
        began_s = self._now()
        dataset = self.dataset
        loss = self._mean_loss(self.eval_fn, {}, cancelled)
        self._ended_s = self._now()
        self._paid_s = min(max(self._paid_s + self._period_s, self._ended_s), self._ended_s + self._period_s)
        self._took_s = self._ended_s - began_s
        return None if loss is None or dataset != self.dataset else Validation(loss, self.replica.clock.round, dataset)

    @property
    def earlier_eval_fns(self) -> Iterable[EvalFn]:
        """Like `private_eval_fn`, but on the data of earlier phases. They come from its attribute ``earlier``."""
        return getattr(self.private_eval_fn, "earlier", ())

    def measure_privately(
        self, tensors: Mapping[str, Tensor], cancelled: Callable[[], bool] = bool, eval_fn: EvalFn | None = None
    ) -> float | None:
        """Return the loss of `private_eval_fn`, which is infinite instead of NaN, or None if no data is available.

        `tensors` temporarily replace the model's parameters and buffers of the same names. If there are any, the caller
        must hold the weights lock. The errors are those of `measure`, after which the model has its own tensors again.
        `eval_fn` selects one of `earlier_eval_fns` instead.
        """
        loss = self._mean_loss(eval_fn or self.private_eval_fn or self.eval_fn, tensors, cancelled)
        return loss if loss is None or math.isfinite(loss) else math.inf

    def _mean_loss(
        self, eval_fn: EvalFn | None, tensors: Mapping[str, Tensor], cancelled: Callable[[], bool]
    ) -> float | None:
        if eval_fn is None:
            return None
        own = self.replica.state.model_tensors
        try:
            with activity("measuring the validation loss"), _swap_tensors(own, tensors, self.folder), self._eval_mode():
                losses = collect_losses(eval_fn, cancelled)
        except (RuntimeError, MemoryError, OutOfMemory) as error:
            if not is_out_of_memory(error):
                raise
            advice = f"{self.replica.device} is out of memory; close other programs, or evaluate smaller batches"
            problem = str(error) if isinstance(error, OutOfMemory) else advice
            logger.warning("the validation loss cannot be measured: %s", problem)
            raise OutOfMemory(problem) from None
        return sum(losses) / len(losses) if losses else None

    def validate(self, training_loss: float = math.nan, cancelled: Callable[[], bool] = bool) -> bool:
        """Measure and log the validation loss. If the loss is not finite, the weights are discarded.

        Returns:
            Whether a finite loss was measured and stored in the training state.
        """
        try:
            validation = self.measure(cancelled) if self.dataset else None
        except Cancelled, OutOfMemory:
            return False
        if validation is None:
            return False
        if not math.isfinite(validation.loss):
            self.replica.discard_weights()
            return False
        self.record(validation, training_loss)
        return not self.is_advisory

    def record(self, validation: Validation, training_loss: float = math.nan) -> None:
        """Log a measurement and store it in the training state, unless it is advisory."""
        if not self.is_advisory:
            self.replica.state.validation = validation
        best = self.monitor.add(validation, training_loss)
        loss = validation.loss
        self._log(Evaluation(validation.round, self.epoch(), loss, best.loss, best.round, self._took_s))
        if self.is_advisory:
            return
        for what in sorted(self.monitor.alarms - self._alarms):
            detail = (
                f"validation loss has risen from {best.loss:.3f} (round {best.round}) to {loss:.3f}: {_ADVICE[what]}. "
                "The best weights are kept as checkpoint 'best'"
            )
            self._log(Alarm(what, True, detail, loss))
        for what in sorted(self._alarms - self.monitor.alarms):
            self._log(Alarm(what, False, f"the {what} alarm has been cleared; validation loss is {loss:.3f}", loss))
        self._alarms = self.monitor.alarms

    @property
    def has_exploded(self) -> bool:
        """Whether the training loss of the present model has exploded, and has not recovered."""
        return self._training.has_exploded and self._training_series == self._series

    def record_training_loss(self, loss: float) -> None:
        """Record the mean training loss of a round, and log an alarm if it explodes or recovers."""
        if self._training_series != self._series:
            self._training_series = self._series
            self._training = TrainingMonitor()
        self._training.add(loss)
        if self.has_exploded == self._has_reported_explosion:
            return
        self._has_reported_explosion = self.has_exploded
        detail = f"the loss-explosion alarm has been cleared; training loss is {loss:.3f}"
        if self.has_exploded:
            usual = median(self._training.usual)
            detail = f"training loss has exploded from {usual:.3f} to {loss:.4g}: {_ADVICE['loss-spike']}"
        self._log(Alarm("loss-explosion", self.has_exploded, detail, loss))

    def set_baseline(self, cancelled: Callable[[], bool] = bool) -> None:
        """Measure the untrained model, or restore the earlier losses from the checkpoint that has been loaded."""
        if saved := self.replica.state.extra.get(LOSSES_KEY):
            self._initial = {self.replica.state.init_hash: Validation(**saved["initial"])} if saved["initial"] else {}
            self._training = TrainingMonitor(*saved["training"])
            self._training_series = self._series
        elif self.replica.weights_status == "initial" and (dataset := self.dataset):
            with suppress(Cancelled, OutOfMemory):
                loss = self._mean_loss(self.eval_fn, {}, cancelled)
                if loss is not None and math.isfinite(loss):
                    self._initial = {self.replica.state.init_hash: Validation(loss, 0, dataset)}

    def observe_start(self, cancelled: Callable[[], bool]) -> None:
        """Let the observer measure the present model, unless its weights are missing or final."""
        status = self.replica.status
        if self.observer and status.weights != "missing" and status.stage < Stage.FINAL:
            with self._eval_mode():
                self.observer.observe_start(None if status.weights == "initial" else status.round, cancelled)

    def observe_end(self, cancelled: Callable[[], bool]) -> str | None:
        """Let the observer measure the final model, and return the defect that it finds (see `ModelObserver`)."""
        if self.observer is None:
            return None
        with self._eval_mode():
            event, defect = self.observer.observe_end(self.replica.state.round, cancelled)
        if event is not None:
            self._log(event)
        return defect

    def _collect_losses(self) -> dict[str, Any]:
        # Normal training losses are not saved, because a script may be restarted with other data.
        training = [list(self._training.usual), list(self._training.excessive)] if self.has_exploded else []
        return {LOSSES_KEY: {"initial": self.initial and asdict(self.initial), "training": training}}

    @property
    def _series(self) -> tuple[int, int, tuple[str, ...]]:
        """The revision, the data shard and the corpus. Training losses are comparable only while all stay the same."""
        return self.replica.revision, self.replica.state.shard, self.replica.clock.amendment.corpus


@profiled("validate")
@torch.no_grad()
def collect_losses(eval_fn: EvalFn, cancelled: Callable[[], bool] = bool) -> list[float]:
    """Return the model's loss on each validation batch.

    Raises:
        Cancelled: If `cancelled` returns True.
    """
    torch.clear_autocast_cache()  # It may hold outdated copies of the weights.
    result: Any = eval_fn()
    # Reject other return types, such as a (loss, accuracy) tuple.
    if not isinstance(result, Real | Tensor | np.ndarray | list | Iterator):
        raise ConfigError(f"eval_fn returned a {type(result).__name__}; return only the loss")
    batches: Iterable[Any] = result if isinstance(result, list | Iterator) else [result]
    losses = []
    for loss in batches:
        if cancelled():
            raise Cancelled
        losses.append(float(loss.mean() if isinstance(loss, Tensor | np.ndarray) else loss))
    return losses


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
def _swap_tensors(own: Mapping[str, Tensor], other: Mapping[str, Tensor], folder: Path | None) -> Iterator[None]:
    """Temporarily load tensors into a model. Restoring the original values allocates no memory on the device."""
    changed = [name for name in other if other[name] is not own[name]]
    detached = {name: own[name].data for name in changed if not can_overwrite(own[name], other[name])}
    kept = temporary_copy({name: own[name] for name in changed if name not in detached}, folder)
    try:
        # Copy one tensor at a time, because `other` may compute each of them on access, which takes memory.
        for name in changed:
            copy_tensors(own, {name: other[name]})
        yield
    finally:
        for name, data in detached.items():
            own[name].data = data
        copy_tensors(own, kept)
        torch.clear_autocast_cache()
