"""Accumulate the gradients of a batch over micro-batches that fit in device memory."""

import logging
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from peer.lm.device import Backend, avoid_triton, memory_error
from peer.lm.models.causal_lm import trained_parameters
from peer.lm.models.loss import NextTokenLoss, fuse_rms_norms
from peer.lm.models.packing import count_labels, split_windows
from peer.lm.training.gpu_memory import claim_share, limit_allocator
from peer.lm.training.placement import SPARE_BYTES, pass_bytes
from peer.replica.state import is_out_of_memory, shapes_of, upload
from peer.system.gpu_loss import find_gpu_loss

MICRO_TOKENS = {"cpu": 1024, "cuda": 16384, "mps": 8192}
"""Maximum number of tokens per micro-batch, by device type."""

MAX_CPU_ADAPTER_TOKENS = 512
"""LoRA training on the CPU uses gradient checkpointing if a micro-batch has more than this many tokens.

A fixed limit is needed because the operating system swaps memory to disk instead of reporting an out-of-memory error.
"""

GROWTH_STEPS = 50
"""Number of steps to wait before increasing a micro-batch size that has been reduced.

This interval doubles each time the size is reduced.
"""

logger = logging.getLogger(__name__)


class GradientAccumulator:
    """Accumulates the gradients of up to ``batch`` sequences of ``length`` tokens.

    The model is moved to the backend's device.

    Attributes:
        micro_batch: Number of sequences per forward pass. On a GPU, it follows the free memory (see `plan_memory`). It
            is also halved after an out-of-memory error. If it is already 1, gradient checkpointing is enabled instead.
            These changes are reverted periodically, since other programs may have released memory.
    """

    def __init__(self, model: nn.Module, backend: Backend, batch: int, length: int) -> None:
        self.model = model.to(backend.device)
        self.backend = backend
        self._length = length
        self._needed_bytes: dict[int, int] = {}  # for each size of a micro-batch
        tokens = MICRO_TOKENS.get(backend.device.type, MICRO_TOKENS["cpu"])
        self.micro_batch = self._max_micro_batch = min(batch, max(1, tokens // length))
        self._set_compiled(backend.compiled)
        self._checkpointing = False
        is_cpu_adapter = backend.device.type == "cpu" and hasattr(model, "peft_config")
        self._keeps_checkpointing = is_cpu_adapter and self.micro_batch * length > MAX_CPU_ADAPTER_TOKENS
        if self._keeps_checkpointing and model.supports_gradient_checkpointing:
            self._set_checkpointing(True)
        self._abandoned = False
        self._stable_steps = 0
        self._growth_steps = GROWTH_STEPS
        self._forward_done: torch.cuda.Event | None = None

    @property
    def is_compiled(self) -> bool:
        """Whether torch.compile is in use. It is disabled if it fails."""
        return self._loss.compiled

    def plan_memory(self, config: dict[str, Any], state_bytes: int = 0) -> None:
        """On a GPU, use only micro-batches that are estimated to fit into this process's share of the memory.

        Args:
            config: The model's configuration.
            state_bytes: GPU memory that the optimizers have yet to allocate.
        """
        device = self.backend.device
        if device.type != "cuda":
            return
        shapes = shapes_of(trained_parameters(self.model))
        fixed_bytes = torch.cuda.memory_allocated(device) + state_bytes + SPARE_BYTES
        for halvings in range(self._max_micro_batch.bit_length()):
            count = self._max_micro_batch >> halvings
            estimate = pass_bytes(config, shapes, count * self._length, self.backend.dtype, checkpointing=False)
            self._needed_bytes[count] = fixed_bytes + estimate
        self.micro_batch = self._fitting_micro_batch()

    def begin(self) -> None:
        """Start or restart training.

        The micro-batch size is reset to its maximum, because memory may have been freed in the meantime.
        """
        self._abandoned = False
        self.micro_batch = self._max_micro_batch

    def abandon(self) -> None:
        """Interrupt the current call to `accumulate`, which then returns None. This method is thread-safe."""
        self._abandoned = True

    def accumulate(self, windows: NDArray[np.int64], share: float = 1.0, scale: float = 1.0) -> Tensor | None:
        """Accumulate the gradients of a batch's mean loss, multiplied by ``scale`` and ``share``.

        Args:
            windows: Token ids of shape (sequences, length + 1). The ids may include the flags defined in
                `peer.lm.models.packing`.
            share: Fraction of the data-parallel batch that is handled by this process.
            scale: Loss scaling factor for float16 training.

        Returns:
            The mean loss multiplied by ``share``, or None if the computation was abandoned.

        Raises:
            OutOfMemory: If a single sequence does not fit into memory.
        """
        self._adapt_micro_batch()
        while True:
            try:
                return self._accumulate(windows, share, scale)
            except Exception as error:  # torch.compile can raise any type of exception, even during the backward pass.
                # Autograd raises an error if a delta is added to the weights during the backward pass.
                if self._abandoned:
                    return None
                if is_out_of_memory(error):
                    self._shrink(windows.shape[1] - 1)
                elif self._loss.compiled and not find_gpu_loss(self.backend.device):
                    if self.backend.device.type == "cuda":
                        avoid_triton()
                    self._set_compiled(False)
                    logger.warning("torch.compile failed (%s); using eager mode, which is slower", _summary(error))
                else:
                    raise
            self.zero_grad()
            torch.cuda.empty_cache()
            if self.backend.device.type == "cuda":
                limit_allocator(self.backend.device)

    def wait_for_forward(self) -> None:
        """On a GPU, block until the batch's last forward pass has finished.

        The backward pass is already queued, so the GPU stays busy. The host must not run a whole step ahead of the GPU,
        because an exchange with another peer cannot read the weights until all queued updates have finished.
        """
        if self._forward_done is not None:
            self._forward_done.synchronize()

    def loss(self, windows: NDArray[np.int64]) -> float:
        """Return the mean loss for a batch of shape (sequences, length + 1), without computing gradients."""
        return batch_loss(self.model, windows, self.backend, self.micro_batch)

    def zero_grad(self) -> None:
        """Free the gradients."""
        self.model.zero_grad(set_to_none=True)

    def _accumulate(self, windows: NDArray[np.int64], share: float, scale: float) -> Tensor | None:
        """Return the loss, or None if the step was abandoned."""
        total, count = torch.zeros((), device=self.backend.device), count_labels(windows)
        for first in range(0, len(windows), self.micro_batch):
            if self._abandoned:
                return None
            micro = windows[first : first + self.micro_batch]
            total += self._backward(micro, share * count_labels(micro) / count, scale)
        return total

    def _backward(self, windows: NDArray[np.int64], share: float, scale: float) -> Tensor:
        device, dtype = self.backend.device, self.backend.dtype
        with torch.autocast(device.type, dtype, enabled=dtype is not torch.float32):
            mean: Tensor = self._loss(*_loss_inputs(windows, device)) * share
        if device.type == "cuda":
            # A blocking event lets the thread sleep instead of busy-waiting.
            event = torch.cuda.Event(blocking=True)  # type: ignore[no-untyped-call]
            self._forward_done = torch.cuda.current_stream(device).record_event(event)
        (mean * scale).backward()  # type: ignore[no-untyped-call]
        return mean.detach()

    def _set_compiled(self, compiled: bool) -> None:
        if not compiled:
            fuse_rms_norms(self.model)
        self._loss: NextTokenLoss = NextTokenLoss(self.model, compiled)

    def _fitting_micro_batch(self) -> int:
        """Return the largest micro-batch that is expected to fit now. On a GPU, the allocator's limit is updated."""
        if self.backend.device.type != "cuda":
            return self._max_micro_batch
        share_bytes = claim_share(self.backend.device)
        fitting = (count for count, needed_bytes in self._needed_bytes.items() if needed_bytes <= share_bytes)
        return max(fitting, default=1 if self._needed_bytes else self._max_micro_batch)

    def _adapt_micro_batch(self) -> None:
        """Shrink at once if others need memory, but grow only periodically, because a new size may be compiled."""
        fitting = self._fitting_micro_batch()
        if fitting < self.micro_batch:
            self.micro_batch = fitting
            torch.cuda.empty_cache()
        self._stable_steps += 1
        if self._stable_steps % self._growth_steps:
            return
        if self._checkpointing and not self._keeps_checkpointing:
            self._set_checkpointing(False)
        elif self.micro_batch < fitting:
            self.micro_batch = min(2 * self.micro_batch, fitting)
        else:
            self._growth_steps = GROWTH_STEPS

    def _set_checkpointing(self, enabled: bool) -> None:
        self._checkpointing = enabled
        model: Any = self.model
        if enabled:
            model.activation_checkpointing_enable({"use_reentrant": False})
        else:
            model.activation_checkpointing_disable()

    def _shrink(self, length: int) -> None:
        """Halve the micro-batch size, or enable gradient checkpointing. The effective batch size is unchanged."""
        self._stable_steps = 0
        if self.micro_batch > 1:
            self.micro_batch //= 2
            logger.info("memory is low; temporarily reducing the micro-batch size to %d", self.micro_batch)
        elif not self._checkpointing and getattr(self.model, "supports_gradient_checkpointing", False):
            self._set_checkpointing(True)
            logger.info("memory is low; temporarily enabling gradient checkpointing, which is slower")
        else:
            raise memory_error(self.backend.device, f"a single sequence of {length} tokens")
        self._growth_steps = 2 * self._growth_steps


@torch.no_grad()
def batch_loss(model: nn.Module, windows: NDArray[np.int64], backend: Backend, micro_batch: int) -> float:
    """Return the mean loss in nats per labeled token, without computing gradients.

    Args:
        windows: Token ids of shape (sequences, length + 1).
        micro_batch: Number of sequences per forward pass. This number is halved after each out-of-memory error.

    Raises:
        ConfigError: If a single sequence does not fit into memory.
    """
    loss = NextTokenLoss(model)
    device = backend.device
    dtype = backend.dtype
    if device.type == "cuda":
        limit_allocator(device)
    while micro_batch:
        try:
            parts = np.split(windows, range(micro_batch, len(windows), micro_batch))
            with torch.autocast(device.type, dtype, enabled=dtype is not torch.float32):
                total = sum(float(loss(*_loss_inputs(part, device))) * count_labels(part) for part in parts)
            return total / count_labels(windows)
        except (RuntimeError, MemoryError) as error:
            if not is_out_of_memory(error):
                raise
            micro_batch //= 2
    raise memory_error(device, f"a single sequence of {windows.shape[1] - 1} tokens")


def _loss_inputs(windows: NDArray[np.int64], device: torch.device) -> Tensor:
    """Stack the arguments of `NextTokenLoss` and move them to the device in a single host-to-device copy."""
    return upload(torch.from_numpy(np.stack(split_windows(windows))), device)


def _summary(error: BaseException) -> str:
    return " ".join(str(error).split("\n\n")[0].split())[:200]
