"""Estimates the CPU memory that training and exporting need, and checks that this machine has it.

The estimates count what must stay in RAM. They leave out memory-mapped files (checkpoints, downloads and tokenized
text), which the operating system can evict, and the following, which adapt to the available memory:

* The staging buffer of a checkpoint, beyond its minimum (`peer.replica.checkpoints.staging`).
* The copies of the weights that are kept while another model is measured and during the final averaging. They are
  written to disk otherwise (`peer.replica.temporary_copy`).
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from math import prod

import torch
from torch import nn

from peer.averaging.codec import CODECS, ESTIMATE_CODEC, ONE_BIT_CODECS, Codec, OneBitCodec
from peer.errors import ConfigError
from peer.lm.device import Backend
from peer.lm.manifest import Manifest
from peer.lm.models import causal_lm, quantization
from peer.lm.training import placement
from peer.lm.training.gradient_accumulation import MAX_CPU_ADAPTER_TOKENS, MICRO_TOKENS
from peer.replica.checkpoints import staging
from peer.replica.state import shapes_of
from peer.statesync import blocks
from peer.system import memory
from peer.system.units import size

PROCESS_BYTES = 800_000_000
"""Python, the libraries, the tokenizer, the buffers of the data loader, and the DHT's child process."""

GPU_RUNTIME_BYTES = 2_000_000_000
"""An allowance for the CUDA libraries and torch.compile. This value has not been measured."""

CPU_WORKSPACE_BYTES = 300_000_000
"""Temporary tensors of the codec and the optimizers if they run on the CPU."""


@dataclass(frozen=True)
class MemoryNeed:
    """The peak CPU memory of a task.

    Attributes:
        task: Description of the task, such as "training gpt-125m on the CPU".
        parts: Bytes for each purpose.
        advice: What the user can do if the machine has too little memory.
    """

    task: str
    parts: dict[str, int]
    advice: str

    @property
    def total_bytes(self) -> int:
        """The sum of all parts."""
        return sum(self.parts.values())

    def check(self) -> str | None:
        """Return a warning if the need exceeds the memory that is available now.

        Raises:
            ConfigError: If the need exceeds the RAM and the swap space, or the limit of a container.
        """
        if self.total_bytes > memory.max_bytes():
            raise ConfigError(f"{self}; {self.advice}, or add RAM or swap space, or raise a container's memory limit")
        if self.total_bytes > (free_bytes := memory.available_bytes() + memory.resident_bytes()):
            return f"{self}, of which only {size(free_bytes)} is available; close other programs, or {self.advice}"
        return None

    def __str__(self) -> str:
        installed = size(memory.installed_bytes())
        return f"{self.task} needs about {size(self.total_bytes)} of RAM, and this machine has {installed}"


@dataclass(frozen=True)
class _ModelSize:
    """A model without weights, and the number of elements in all trained parameters and in the largest parameter."""

    model: nn.Module
    trained_shapes: placement.Shapes
    trained: int
    largest: int

    @classmethod
    def of(cls, run: Manifest) -> _ModelSize:
        model = run.build_on_meta()
        shapes = shapes_of(causal_lm.trained_parameters(model))
        return cls(model, shapes, sum(map(prod, shapes.values())), max(each.numel() for each in model.parameters()))

    def weights_bytes(self, frozen_dtype: torch.dtype, in_4bit: bool) -> int:
        return 4 * self.trained + quantization.frozen_bytes(self.model, frozen_dtype, in_4bit)

    @property
    def transfer_bytes(self) -> int:
        """Memory for downloading or serving a state, which passes between memory and the disk one tensor at a time."""
        return blocks.TRANSFER_BYTES + 4 * self.largest


def training_need(run: Manifest, backend: Backend, processes: int = 1, gpu_bytes: int | None = None) -> MemoryNeed:
    """Estimate the memory of `peer join`. No weights are allocated.

    Args:
        run: The run's manifest.
        backend: The training device. Devices other than NVIDIA and AMD GPUs keep all tensors in CPU memory.
        processes: Number of training processes.
        gpu_bytes: Free GPU memory before the model is loaded. By default, all state is assumed to fit on the GPU.

    Raises:
        ConfigError: If the model cannot be built.
    """
    model = _ModelSize.of(run)
    sizes = placement.state_sizes(run.inner, model.trained_shapes)
    weights_bytes = model.weights_bytes(backend.dtype if run.lora else torch.float32, run.is_4bit)
    codecs = CODECS[run.exchange.codec], ONE_BIT_CODECS[run.exchange.codec]
    parts = {
        "exchanges": max(_exchange_bytes(codec, model.trained) for codec in codecs),
        "state transfers": model.transfer_bytes,
        "checkpoints": staging.MIN_HOST_BYTES,
        "initial optimizer state": sum(sizes["resident"].values()),
    }
    advice = _advise_smaller(run, model)
    if backend.device.type != "cuda":
        length = run.data.sequence_length
        tokens = length * min(run.data.batch, max(1, MICRO_TOKENS.get(backend.device.type, 0) // length))
        checkpointing = bool(run.lora) and tokens > MAX_CPU_ADAPTER_TOKENS
        pass_bytes = placement.pass_bytes(run.config, model.trained_shapes, tokens, backend.dtype, checkpointing)
        parts |= {
            "program": processes * PROCESS_BYTES,
            "weights": processes * weights_bytes,
            "gradients and activations": processes * pass_bytes,
            "anchor and optimizer state": sum(sum(each.values()) for each in sizes.values()),
            "workspace": CPU_WORKSPACE_BYTES,
        }
        return MemoryNeed(f"training {run.model} on {backend.device}", parts, f"use a GPU or {advice}")
    moved: Mapping[str, Collection[str]] = {}
    if gpu_bytes is not None:
        moved = placement.place_state(run, backend, model.trained_shapes, gpu_bytes - weights_bytes).moved
    pinned = {(part, name): placement.pinned_bytes(sizes[part][name]) for part in moved for name in moved[part]}
    # The rest of the anchor is offloaded too if the optimizer ever runs out of GPU memory.
    anchor = {("anchor", name): size_bytes for name, size_bytes in sizes["anchor"].items()}
    parts["offloaded state"] = sum((anchor | pinned).values())
    # Each process builds the model on the CPU, and frees that copy before training begins.
    loading = {"loading the model": processes * (weights_bytes + 4 * model.largest)}
    parts = max(parts, loading, key=lambda each: sum(each.values()))
    parts["program"] = processes * (PROCESS_BYTES + GPU_RUNTIME_BYTES)
    return MemoryNeed(f"training {run.model} on a GPU", parts, advice)


def _exchange_bytes(codec: Codec, elements: int) -> int:
    """Return the memory of all exchanges that can be open. Each slice is in one exchange at a time."""
    shape = 1, elements
    legs = codec.leg_bytes(shape)
    estimate_bytes = ESTIMATE_CODEC.leg_bytes(shape)[2] if isinstance(codec, OneBitCodec) else 0
    return sum(legs) + estimate_bytes + max(legs)  # A leg is copied once when its batches are joined.


def _advise_smaller(run: Manifest, model: _ModelSize) -> str:
    advice = "join a run with a smaller model"
    if not run.lora:
        return f"{advice} or with --lora" if run.is_pretrained else advice
    frozen = sum(each.numel() for each in model.model.parameters()) - model.trained
    if 2 * quantization.count_quantized(model.model) > frozen:
        return advice if run.is_4bit else f"{advice} or with --load-in-4bit"
    return f"{advice} (--load-in-4bit saves little, because it quantizes neither experts nor embeddings)"


def check_gpu_fits(run: Manifest, backend: Backend, gpu_bytes: int) -> None:
    """Raise `ConfigError` if the weights and gradients of a run, which cannot be offloaded, exceed a GPU's memory."""
    model = _ModelSize.of(run)
    needed_bytes = model.weights_bytes(backend.dtype if run.lora else torch.float32, run.is_4bit) + 4 * model.trained
    if needed_bytes > gpu_bytes:
        raise ConfigError(
            f"the weights and gradients of {run.model} take {size(needed_bytes)}, and the GPU has {size(gpu_bytes)}; "
            f"use a larger GPU or --device cpu, or {_advise_smaller(run, model)}"
        )


def missing_gpu_bytes(run: Manifest, backend: Backend, gpu_bytes: int) -> int:
    """Estimate how much more memory than `gpu_bytes` a GPU needs for a run, after all possible offloading."""
    model = _ModelSize.of(run)
    weights_bytes = model.weights_bytes(backend.dtype if run.lora else torch.float32, run.is_4bit)
    return placement.place_state(run, backend, model.trained_shapes, gpu_bytes - weights_bytes).missing_bytes


def count_trained_parameters(run: Manifest) -> int:
    """Return the number of elements in a run's trained parameters. No weights are allocated."""
    return _ModelSize.of(run).trained


def export_need(
    run: Manifest, from_swarm: bool, has_gpu: bool, merge: bool = False, evaluates: bool = True
) -> MemoryNeed:
    """Estimate the memory of `peer export`. No weights are allocated.

    Args:
        run: The run's manifest.
        from_swarm: Whether the model is downloaded.
        has_gpu: Whether the loss may be measured on a GPU.
        merge: Whether adapters are merged into their base model, which is done one shard at a time.
        evaluates: Whether the loss is measured, for which a LoRA run loads its base model.

    Raises:
        ConfigError: If the model cannot be built.
    """
    model = _ModelSize.of(run)
    logit_bytes = 3 * 4 * run.shape.vocabulary * max(MICRO_TOKENS["cpu"], run.data.sequence_length)
    dtype = run.lora.inference_dtype if run.lora else torch.float32
    weights_bytes = model.weights_bytes(dtype, run.is_4bit)
    if run.lora and merge:
        shard_bytes = max(size_bytes for _, size_bytes, _ in run.lora.files)
        weights_bytes = max(weights_bytes if evaluates else 0, shard_bytes + 4 * model.trained)
    parts = {
        "program": PROCESS_BYTES + has_gpu * GPU_RUNTIME_BYTES,
        "weights": weights_bytes,
        # Checking takes up to three temporary copies of one parameter.
        "workspace": max(logit_bytes, 3 * 4 * model.largest),
    }
    if from_swarm:
        parts["state transfers"] = model.transfer_bytes
    advice = "export with --no-eval" if run.lora else "export on another machine with the join link"
    return MemoryNeed(f"exporting {run.model}", parts, advice)
