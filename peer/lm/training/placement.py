"""Decides which parts of the training state are offloaded from the GPU to the CPU.

Weights, gradients and activations stay on the GPU. Other state is offloaded one parameter at a time until training fits
into GPU memory. State is offloaded in order of increasing frequency of use: first the anchor (used in outer steps and
exchanges), and then the inner optimizer's state (used in every step). The steps still run on the GPU, so their results
are bit-identical.

This module does not use torchao's CPUOffloadOptimizer, because that optimizer keeps a second copy of the weights, and
deltas from other peers would not be applied to that copy.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from math import prod
from typing import Any

import torch
from torch import Tensor

from peer.lm.data.sampler import batches_by_size
from peer.lm.device import Backend
from peer.lm.manifest import Manifest
from peer.lm.models import configs
from peer.lm.models.loss import PLAIN_HEADS, chunk_tokens
from peer.lm.optim.config import InnerConfig
from peer.lm.training.gpu_memory import claim_share
from peer.replica.state import offloaded_copy
from peer.system import memory
from peer.system.units import size

PART = 2**26
"""Maximum number of elements updated per chunk, which limits the optimizer's temporary memory.

A tensor that exceeds this limit is updated as a single chunk.
"""

SPARE_BYTES = 2**29
"""GPU memory reserved for library workspaces and fragmentation."""

HOST_SHARE = 0.5
"""Maximum fraction of CPU memory used for offloaded state."""

LAYER_ACTIVATIONS = 24
"""Number of activations that a layer saves per token and hidden unit.

A GPT-2 layer saves 17 activations per token and hidden unit (arXiv:2205.05198). Models with SwiGLU and QK normalization
save more activations.
"""

RECURRENT_ACTIVATIONS = 4
"""Factor by which a recurrent layer saves more activations, as traced for Qwen3.5's implementation in plain PyTorch."""

Shapes = Mapping[str, tuple[int, ...]]
Sizes = dict[str, dict[str, int]]
"""Sizes in bytes, keyed by state category ("anchor", "inner" or "resident") and parameter name."""


@dataclass(frozen=True)
class Placement:
    """Describes which parts of the training state are offloaded to the CPU.

    Attributes:
        moved: Names of the offloaded parameters for each part of the state (see `Sizes`).
        missing_bytes: Additional GPU memory in bytes that is still required after offloading.
        reason: Human-readable explanation of the placement, used in log messages.
        resident_bytes: Size of the state that is not offloaded.
    """

    moved: Mapping[str, Collection[str]] = field(default_factory=dict)
    missing_bytes: int = 0
    reason: str = ""
    resident_bytes: int = 0


def choose_placement(sizes: Sizes, needed_bytes: int, gpu_bytes: int, host_bytes: int) -> Placement:
    """Choose which state to offload so that the remaining state and `needed_bytes` fit into the free GPU memory."""
    total = needed_bytes + sum(sum(each.values()) for each in sizes.values())
    missing, moved = total - gpu_bytes, dict[str, list[str]]()
    reason = f"training needs {size(total)}, and the GPU has {size(gpu_bytes)} free"
    for part in ("anchor", "inner"):
        before = missing
        for name, size_bytes in sizes.get(part, {}).items():
            if missing > 0 and pinned_bytes(size_bytes) <= host_bytes:
                moved.setdefault(part, []).append(name)
                missing -= size_bytes
                host_bytes -= pinned_bytes(size_bytes)
        if missing < before:
            reason += f"; {size(before - missing)} of {part} state is offloaded to the CPU"
    if missing > 0:
        reason += f"; {size(missing)} more is needed"
    return Placement(moved, max(0, missing), reason, gpu_bytes + missing - needed_bytes)


def pinned_bytes(size_bytes: int) -> int:
    """Return the CPU memory that an offloaded tensor takes. PyTorch rounds pinned memory up to a power of two."""
    return 1 << (size_bytes - 1).bit_length()


def free_gpu_bytes(backend: Backend) -> int | None:
    """Return the unused part of this process's share of an NVIDIA or AMD GPU. Other devices do not use offloading."""
    if backend.device.type != "cuda":
        return None
    return max(0, claim_share(backend.device) - torch.cuda.memory_allocated(backend.device))


def place_state(run: Manifest, backend: Backend, shapes: Shapes, free_bytes: int | None) -> Placement:
    """Choose a placement that leaves memory for a micro-batch of one sequence.

    Args:
        run: The run's manifest.
        backend: The training device.
        shapes: Shapes of the trainable parameters.
        free_bytes: The result of `free_gpu_bytes` once the weights are on the device.
    """
    if free_bytes is None:
        return Placement()
    host_bytes = int(HOST_SHARE * memory.installed_bytes())
    needed_bytes = SPARE_BYTES + pass_bytes(run.config, shapes, run.data.sequence_length, backend.dtype, bool(run.lora))
    return choose_placement(state_sizes(run.inner, shapes), needed_bytes, free_bytes, host_bytes)


def pass_bytes(config: dict[str, Any], shapes: Shapes, tokens: int, dtype: torch.dtype, checkpointing: bool) -> int:
    """Estimate the peak memory of a micro-batch, including previously accumulated gradients.

    Args:
        config: The model's configuration.
        shapes: Shapes of the trainable parameters.
        tokens: Number of tokens in the micro-batch.
        dtype: The autocast dtype. A copy of the trainable parameters is kept in this dtype.
        checkpointing: Whether gradient checkpointing is enabled. If True, each layer saves only its float32 input, and
            the activations of the layer being recomputed are counted twice.
    """
    shape = configs.shape_of(config)
    layers, width, vocabulary = shape.layers, shape.width, shape.vocabulary
    layer_bytes = LAYER_ACTIVATIONS * dtype.itemsize * width
    settings = configs.text_settings(config)
    kinds = getattr(settings, "layer_types", None) or ["attention"] * layers
    factors = [RECURRENT_ACTIVATIONS if kind in ("linear_attention", "mamba") else 1 for kind in kinds]
    if checkpointing:
        activation_bytes = 4 * width * layers + 2 * max(factors, default=1) * layer_bytes
    else:
        activation_bytes = sum(factors) * layer_bytes
    logit_bytes = 3 * 4 * vocabulary  # logits, log-probabilities and their gradients
    parameter_bytes = 4 if dtype is torch.float32 else 4 + dtype.itemsize
    loss_bytes = tokens * logit_bytes
    if settings.model_type in PLAIN_HEADS and tokens > chunk_tokens(vocabulary):
        loss_bytes = chunk_tokens(vocabulary) * logit_bytes
        # Unless the output layer is frozen, the chunked loss also holds its gradient, and a chunk's contribution to it.
        if (vocabulary, width) in shapes.values():
            loss_bytes += (4 + dtype.itemsize) * vocabulary * width
    return parameter_bytes * sum(map(prod, shapes.values())) + tokens * activation_bytes + loss_bytes


def state_sizes(inner: InnerConfig, shapes: Shapes) -> Sizes:
    """Measure the size of the optimizer state by running one step on the meta device.

    Inner optimizer state that exists before the first step is classified as "resident". Such state is also used between
    steps, so it is never offloaded.
    """
    weights = {name: torch.empty(shape, device="meta") for name, shape in shapes.items()}
    optimizer = inner.build(weights)
    resident = {name for name, weight in weights.items() if weight in optimizer.state}
    for weight in weights.values():
        weight.grad = torch.empty_like(weight)
    optimizer.step()
    sizes: Sizes = {"anchor": {}, "inner": {}, "resident": {}}
    for name, weight in weights.items():
        sizes["anchor"][name] = weight.nbytes
        slots = [each for each in optimizer.state[weight].values() if each.is_meta]
        sizes["resident" if name in resident else "inner"][name] = sum(each.nbytes for each in slots)
    return sizes


# ---------------------------------------------------------------- inner steps


class PartwiseOptimizer(torch.optim.Optimizer):
    """Wraps an optimizer to update a few parameters at a time, so that only their state has to be on the GPU.

    The result is the same as updating all parameters at once, because each parameter has its own optimizer state. The
    state of `offloaded` weights is kept on the CPU. If `step` raises an exception, some weights
    may not have been updated, but the optimizer state remains valid.
    """

    def __init__(
        self, optimizer: torch.optim.Optimizer, weights: Collection[Tensor], offloaded: Collection[Tensor]
    ) -> None:
        super().__init__(list(weights), {"lr": optimizer.defaults["lr"]})
        self.param_groups = optimizer.param_groups
        self.state = optimizer.state
        self.optimizer = optimizer
        self._weights = list(weights)
        self._offloaded = set(offloaded)

    def __getattr__(self, name: str) -> Any:
        if name == "end_round":  # see `peer.lm.optim`
            return getattr(self.optimizer, name)
        raise AttributeError(name)

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:  # type: ignore[override]
        """Update every weight that has a gradient. Closures are not supported."""
        # Pass both attributes to the wrapped optimizer again, because load_state_dict replaces them.
        self.optimizer.state = self.state
        self.optimizer.param_groups = self.param_groups
        gradients = {weight: weight.grad for weight in self._weights if weight.grad is not None}
        for weight in gradients:
            weight.grad = None
        try:
            for part in batches_by_size(list(gradients), Tensor.numel, PART):
                for weight in part:
                    weight.grad = gradients[weight]
                self._step_part(part)
        finally:
            # The gradients are still needed to measure the effect of the deltas that follow this step.
            for weight, gradient in gradients.items():
                weight.grad = gradient
            if self._offloaded and (device := self._weights[0].device).type == "cuda":
                event = torch.cuda.Event(blocking=True)  # type: ignore[no-untyped-call]
                # Wait for the copies to finish, because the CPU may read the offloaded state after this step.
                torch.cuda.current_stream(device).record_event(event).synchronize()

    def _step_part(self, part: list[Tensor]) -> None:
        kept = {weight: dict(self.state.get(weight, {})) for weight in part}
        offloaded = [weight for weight in part if weight in self._offloaded]
        try:
            for weight in offloaded:
                self.state[weight] = {slot: _copied(tensor, weight) for slot, tensor in kept[weight].items()}
            self.optimizer.step()
            for weight in offloaded:
                slots = kept[weight]
                self.state[weight] = {
                    slot: slots[slot].copy_(tensor, non_blocking=True) if slot in slots else offloaded_copy(tensor)
                    for slot, tensor in self.state[weight].items()
                }
        except RuntimeError, MemoryError:
            for weight in part:  # Discard partially initialized state and any device copies of offloaded state.
                self.state[weight] = kept[weight]
                if not kept[weight]:
                    del self.state[weight]
            raise
        finally:
            for weight in part:
                weight.grad = None


def _copied(tensor: Tensor, weight: Tensor) -> Tensor:
    # As in torch's optimizers, the step count (a scalar) stays on the CPU.
    return tensor.to(weight.device if tensor.ndim else tensor.device, non_blocking=True, copy=True)
