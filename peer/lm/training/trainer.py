"""Run a language model's inner steps: read a batch, accumulate and clip the gradients, and step the optimizer."""

import hashlib
import logging
import math
from collections.abc import Callable, Iterator
from dataclasses import asdict
from functools import cache
from threading import Thread
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from peer.errors import Cancelled, ConfigError, OutOfMemory, PeerError
from peer.events import TaskInfo
from peer.lm.data.loader import Mixture
from peer.lm.data.sampler import Cursor, DataCursor, Ints
from peer.lm.device import memory_error
from peer.lm.manifest import Manifest
from peer.lm.models.causal_lm import trained_parameters
from peer.lm.models.packing import count_labels
from peer.lm.training.gradient_accumulation import GradientAccumulator
from peer.lm.training.placement import PartwiseOptimizer, Placement
from peer.progress.validation import PRIVATE_PREFIX
from peer.replica.state import is_out_of_memory
from peer.system import runtime

if TYPE_CHECKING:
    from peer import Optimizer

MAX_FAILED_UPDATES = 3
"""Maximum number of consecutive out-of-memory errors in the optimizer."""

PROVEN_STEPS = 2
"""After this many steps, all state has been allocated, so only another program can cause a lack of GPU memory."""

MEMORY_RETRY_S = 1.0

CLIP_EPSILON = 1e-6
"""Added to the norm of the gradients, as in `torch.nn.utils.clip_grad_norm_`."""

VALIDATION_BATCH_TOKENS, MIN_VALIDATION_BATCHES = 1024, 4
"""Target size of a validation batch (in tokens) and the minimum number of validation batches.

Several batches are needed to estimate the standard error of a change in loss.
"""

RETRY_S = 30.0

EPOCHS_PER_ROUND = 1 << 20
"""A peer without a read position starts at this multiple of the round, an epoch that it cannot have reached before.

It may have lost its disk, and would otherwise repeat its batches.
"""

logger = logging.getLogger(__name__)


class Trainer:
    """Performs the inner optimization steps of a language model.

    Args:
        run: The run's manifest, with this peer's batch size and sequence length.
        gradients: The gradient accumulator, which holds the model.
        reader: The training data.
        placement: The state to offload to the CPU.
        info: Object that collects statistics for the event log.

    Attributes:
        inner: The run's inner optimizer. Pass it to `peer.Optimizer` together with `model` and `offload`.
        data: The shape of a batch.
        step_work: The number of tokens for which a step counts.
        cursor: Current read position in the training data.
    """

    def __init__(
        self,
        run: Manifest,
        gradients: GradientAccumulator,
        reader: Mixture,
        placement: Placement | None = None,
        info: TaskInfo | None = None,
    ) -> None:
        self.gradients = gradients
        self.model = gradients.model
        self.device = gradients.backend.device
        self._run = run
        self.reader = reader
        self.data = run.data
        self.step_work = run.tokens_per_step
        self._info = info or TaskInfo()
        self.offload = placement.moved if placement else {}
        weights = trained_parameters(self.model)
        self._weights = list(weights.values())
        offloaded = [weights[name] for name in self.offload.get("inner", ())]
        self.inner = PartwiseOptimizer(run.inner.build(weights, run.seed), self._weights, offloaded)
        self.cursor = Cursor()
        self._failed_updates = self._revision = self._steps = 0
        self._is_waiting_for_memory = False
        gradients.plan_memory(run.config, placement.resident_bytes if placement else 0)
        self._reset_scaler()

    def step(self, optimizer: Optimizer) -> None:
        """Perform one inner step.

        The step is skipped if the peer leaves the run, if the gradient computation is abandoned, or if another program
        has taken the GPU's memory.
        """

        def is_cancelled() -> bool:
            optimizer.poll()
            return optimizer.finished

        began_s, info = runtime.monotonic(), self._info
        if not self.cursor.places:
            self.cursor = self.reader.start(optimizer.shard, EPOCHS_PER_ROUND * optimizer.progress.round)
        cursor = self.cursor if self.cursor.shard == optimizer.shard else self.cursor.moved(optimizer.shard)
        try:
            batch, cursor = self.reader.read(cursor, self._run.data.batch, is_cancelled)
        except Cancelled:
            return
        info.data_wait_s += runtime.monotonic() - began_s
        if (revision := optimizer.progress.revision) != self._revision:
            self._revision = revision
            self.gradients.begin()
            self._reset_scaler()
        loss = self._accumulate(batch)
        self.gradients.wait_for_forward()
        info.micro_batch = self.gradients.micro_batch
        info.bad_rows = self.reader.bad_rows
        if loss is not None:
            self.cursor = cursor  # Advance the cursor first, because the optimizer step may save it in a checkpoint.
            self._try_update(optimizer, loss)
        self.gradients.zero_grad()
        if self._is_waiting_for_memory:
            torch.cuda.empty_cache()
            runtime.sleep(MEMORY_RETRY_S)

    def state_dict(self) -> dict[str, Any]:
        """Return the current read position in the training data."""
        return asdict(self.cursor)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the read position in the training data."""
        places = {name: DataCursor(**each) for name, each in state["places"].items()}
        self.cursor = Cursor(**{**state, "places": places})

    def close(self) -> None:
        """Close the data reader. No further steps can be taken afterwards."""
        self.reader.close()

    def _accumulate(self, batch: Ints) -> Tensor | None:
        """Compute the gradients and return the loss, or None if the step must be skipped."""
        try:
            loss = self.gradients.accumulate(batch, scale=self._scaler.get_scale())
        except OutOfMemory:
            if self.device.type != "cuda" or self._steps < PROVEN_STEPS:
                raise
            if not self._is_waiting_for_memory:
                logger.warning("another program has taken the memory of %s; close it to continue training", self.device)
            self._is_waiting_for_memory = True
            return None
        if loss is not None:
            if self._is_waiting_for_memory:
                logger.info("%s has enough memory again", self.device)
            self._is_waiting_for_memory = False
            self._steps += 1
        return loss

    def _reset_scaler(self) -> None:
        """Reset the loss scaler that prevents float16 gradients from underflowing.

        A reset is needed because non-finite weights drive the scale to zero.
        """
        self._scaler = torch.amp.GradScaler(self.device.type, enabled=self.gradients.backend.dtype is torch.float16)
        self._scaler.scale(torch.zeros((), device=self.device))

    def _try_update(self, optimizer: Optimizer, loss: Tensor) -> None:
        """Update the weights.

        After an out-of-memory error, the rest of the step is skipped, since a retry would update some weights twice.
        """
        try:
            self._update(optimizer, loss)
            self._failed_updates = 0
        except (RuntimeError, MemoryError) as error:
            if not is_out_of_memory(error):
                raise
            self._failed_updates += 1
        if self._failed_updates > MAX_FAILED_UPDATES:
            raise memory_error(self.device, "the optimizer step")
        if self._failed_updates:
            logger.warning("out of memory in the optimizer; skipping the step and offloading state to the CPU")
            optimizer.offload()
            self._reset_scaler()

    def _update(self, optimizer: Optimizer, loss: Tensor) -> None:
        self._scaler.unscale_(optimizer)
        clip_gradients(self._weights, self._run.inner.clip)
        self._scaler.step(optimizer, loss=loss, work=self.step_work)
        self._scaler.update()


def clip_gradients(weights: list[Tensor], max_norm: float) -> None:
    """Clip the norm of the gradients. If the norm is not finite, the gradients are set to zero."""
    gradients = [gradient for weight in weights if (gradient := weight.grad) is not None]
    if not gradients:
        return
    norm = torch.linalg.vector_norm(torch.stack(torch._foreach_norm(gradients)))
    # On a GPU, every operation is applied unconditionally, because branching on the norm would force a host
    # synchronization.
    known_norm = float(norm) if norm.device.type == "cpu" else math.nan
    if known_norm + CLIP_EPSILON <= max_norm:
        return
    torch._foreach_mul_(gradients, (max_norm / (norm + CLIP_EPSILON)).clamp_(max=1.0))
    if not math.isfinite(known_norm):  # A single bad batch must not corrupt the weights.
        is_bad = ~norm.isfinite()
        for gradient in gradients:
            gradient.masked_fill_(is_bad, 0.0)


class ValidationSet:
    """Computes validation losses, for use as a trainer's ``eval_fn``.

    The data is read in a background thread so that a remote source does not delay training.

    Args:
        trainer: The trainer, whose model is evaluated.
        read: Function that returns token ids of shape (sequences, length + 1). The call is retried if it raises
            `Unreachable`.
        retry_s: Minimum time between two read attempts, in seconds.
        min_sequences: With fewer sequences, the set `is_advisory`.
        is_private: Whether the set stands in for that of the run (see `Validation.is_private`).
    """

    def __init__(
        self,
        trainer: Trainer,
        read: Callable[[], Ints],
        retry_s: float = RETRY_S,
        min_sequences: int = 0,
        is_private: bool = False,
    ) -> None:
        self._prefix = PRIVATE_PREFIX if is_private else ""
        self._min_sequences = min_sequences
        self._trainer = trainer
        self._read = read
        self._retry_s = retry_s
        self._windows: Ints | None = None
        self.error: PeerError | None = None
        self._start_reading()

    def __call__(self) -> Iterator[float]:
        """Yield one loss per batch, or nothing until the data is available."""
        if self._windows is not None:
            yield from _batch_losses(self._trainer, self._windows)

    @property
    def dataset(self) -> str:
        """Hash of the validation set, or an empty string if the set is not available yet."""
        windows = self.windows()
        if windows is None:
            return ""
        return self._prefix + hashlib.sha256(windows.astype("<i8").tobytes()).hexdigest()[:16]

    @property
    def is_advisory(self) -> bool:
        """Whether the set is too small to judge a model."""
        return self._windows is not None and len(self._windows) < self._min_sequences

    def windows(self, timeout_s: float = 0.0) -> Ints | None:
        """Return the token ids, or None if they do not become available within the timeout."""
        has_failed = not self._reading.is_alive() and self._windows is None
        if has_failed and not isinstance(self.error, ConfigError) and runtime.monotonic() >= self._next_s:
            self._start_reading()
        self._reading.join(timeout_s)
        return self._windows

    def _start_reading(self) -> None:
        self._next_s = runtime.monotonic() + self._retry_s
        self._reading = Thread(target=self._try_to_read, name="validation-set", daemon=True)
        self._reading.start()

    def _try_to_read(self) -> None:
        try:
            self._windows = self._read()
        except PeerError as error:
            if self.error is None:
                logger.warning("the validation loss cannot be measured: %s", error)
            self.error = error


class PrivateSample:
    """Computes losses on training data that other peers cannot predict, for use as a trainer's ``private_eval_fn``.

    Args:
        trainer: The trainer, whose model is evaluated.
        read: Function that returns token ids of shape (sequences, length + 1). It is called when the first loss is
            needed, and again each time until it succeeds.
    """

    def __init__(self, trainer: Trainer, read: Callable[[], Ints]) -> None:
        self._trainer = trainer
        self._read = cache(read)

    def __call__(self) -> Iterator[float]:
        """Yield one loss per batch, or nothing if the data is unavailable."""
        try:
            windows = self._read()
        except Cancelled, PeerError:
            return
        yield from _batch_losses(self._trainer, windows)


def _batch_losses(trainer: Trainer, windows: Ints) -> Iterator[float]:
    """Yield one loss per batch, weighted so that their mean equals the mean loss over all labeled tokens."""
    count = min(len(windows), max(MIN_VALIDATION_BATCHES, windows.size // VALIDATION_BATCH_TOKENS))
    for batch in (windows[first::count].copy() for first in range(count)):
        yield trainer.gradients.loss(batch) * count_labels(batch) * count / count_labels(windows)
