"""A peer's training state, which is stored in checkpoints and partially shared with joining peers."""

import hashlib
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from peer.errors import OutOfMemory
from peer.membership.work_counter import WorkCounter
from peer.progress.validation import Validation
from peer.replica.buffer_roles import BufferRoles, add_roles, describe_other_role, is_statistic

Tensors = dict[str, Tensor]
"""Mapping from parameter names to tensors, in the order in which the model defines them."""

SCALARS = ("round", "step", "work", "settled_tokens", "shard", "init_hash", "generation", "origin")
"""Names of the fields of `State` that are stored as JSON."""

_WRAPPERS = re.compile(r"\b(_orig_mod|_checkpoint_wrapped_module)\.")
"""What torch.compile and activation checkpointing insert into the names of the tensors that they wrap."""

_OUT_OF_MEMORY = (
    "out of memory",
    "not enough memory",
    "can't allocate memory",
    "ALLOC_FAILED",
    "CUFFT_INTERNAL_ERROR",  # cuFFT's error if it cannot allocate a plan (pytorch/pytorch#119420)
)


class Checksum(NamedTuple):
    """The sum of the bit patterns of all weights, and the number of different rounds in which they have been read.

    Unlike the norm, it changes even if fine-tuning moves large weights by very little. The round's own number would not
    do: one step can end several rounds, and the weights may be read before and after that with no step in between.
    """

    value: int
    round: int


@dataclass
class State:
    """The model and the optimizers of one peer.

    The anchor and the optimizer state may be offloaded to the CPU.

    Attributes:
        weights: The averaged tensors (trainable parameters and averaged buffers). These are the model's own float32
            tensors, not copies.
        anchor: A trailing average of the weights, which is the state of the outer optimizer
            (see `peer.replica.outer_step`).
        inner: State of the inner optimizer, indexed by slot name and then by parameter name. This field is populated
            only in checkpoints.
        round: Number of completed rounds.
        step: Number of inner steps that this peer has taken.
        work: Amount of work done in these inner steps, measured in `Run.unit`.
        shard: Index of the data shard that this peer reads.
        init_hash: Hash of the initial model, as computed by `hash_model`. Only peers with the same hash average their
            weights.
        fixed: The model's frozen parameters.
        buffers: The model's other persistent buffers. These buffers are included in checkpoints and state downloads but
            are not averaged.
        extra: State of the objects that the training loop has registered. This state is saved in checkpoints but is
            never sent to other peers.
        validation: The latest validation result, which may predate the current weights.
        generation: Identifier of the latest rollback that was applied to this state, or 0 if there was none.
        counter: The work of each peer in these weights.
        settled_tokens: The part of `tokens` that has had time to reach all peers that average with this one.
        origin: Projection of the initial parameters (see `peer.progress.fingerprint`), from which the distance
            trained is measured.
        unshared: The frozen parameters that every peer loads itself. They are neither saved nor sent.
        unshared_signs: `sample_signs` of `unshared`, which a joiner compares with those of its donor.
        unshared_folds: `fold_frozen` of the unshared parameters that are too large for this process to hold.
    """

    weights: Tensors
    anchor: Tensors = field(default_factory=dict)
    inner: dict[str, dict[str, Any]] = field(default_factory=dict)
    round: int = 0
    step: int = 0
    work: int = 0
    shard: int = 0
    init_hash: str = ""
    fixed: Tensors = field(default_factory=dict)
    buffers: Mapping[str, Tensor] = field(default_factory=dict)
    extra: dict[str, Any] = field(default_factory=dict)
    validation: Validation | None = None
    generation: int = 0
    counter: WorkCounter = field(default_factory=WorkCounter)
    settled_tokens: int = 0
    origin: Sequence[float] = ()
    unshared: Tensors = field(default_factory=dict)
    unshared_signs: Mapping[str, int] = field(default_factory=dict)
    unshared_folds: Tensors = field(default_factory=dict)

    @property
    def tokens(self) -> int:
        """The work of all peers in these weights, in `Run.unit`."""
        return self.counter.total

    @property
    def model_tensors(self) -> Tensors:
        """All parameters and buffers, keyed by their names in the model's state_dict and any chosen role."""
        return {**self.weights, **self.fixed, **self.buffers}

    @property
    def is_finite(self) -> bool:
        """Whether all weights are finite and no buffer contains NaN.

        Infinite values are allowed in buffers because masks commonly contain them.
        """
        return all_finite(self.weights) and not any(map(has_nan, self.buffers.values()))


class _LiveBuffers(Mapping[str, Tensor]):
    """Mapping that looks up the model's buffers on each access, because a forward pass may reassign them."""

    def __init__(self, model: nn.Module, names: Mapping[str, str]) -> None:
        self._model = model
        self._names = names  # the model's own name for each key

    def __getitem__(self, name: str) -> Tensor:
        return self._model.get_buffer(self._names[name])

    def __iter__(self) -> Iterator[str]:
        return iter(self._names)

    def __len__(self) -> int:
        return len(self._names)


def state_of(model: nn.Module, with_frozen: bool = True, roles: BufferRoles | None = None) -> State:
    """Return a `State` that holds references to a model's tensors.

    Tied parameters appear once. The names do not depend on DDP, torch.compile and activation checkpointing. Those of
    buffers include the roles that the script has chosen (see `peer.replica.buffer_roles`).

    Raises:
        ConfigError: If `roles` does not suit the model.
    """
    ddp_paths = [name for name, each in model.named_modules() if isinstance(each, nn.parallel.DistributedDataParallel)]

    def unwrap(name: str) -> str:
        for path in ddp_paths:
            prefix = f"{path}." if path else ""
            if name.startswith(f"{prefix}module."):
                name = prefix + name.removeprefix(f"{prefix}module.")
        return _WRAPPERS.sub("", name)

    persistent = {unwrap(name) for name in model.state_dict(keep_vars=True)}
    paths = {unwrap(name): name for name, _ in model.named_buffers() if unwrap(name) in persistent}
    names = add_roles(_LiveBuffers(model, paths), roles or {})
    paths = {names[name]: path for name, path in paths.items()}
    buffers = _LiveBuffers(model, paths)
    parameters = {unwrap(name): each for name, each in model.named_parameters()}
    weights: Tensors = {name: each for name, each in parameters.items() if each.requires_grad}
    weights |= {name: each for name, each in buffers.items() if is_statistic(name) and each.dtype == torch.float32}
    frozen: Tensors = {name: each for name, each in parameters.items() if name not in weights}
    return State(
        weights,
        fixed={name: each.detach() for name, each in frozen.items()} if with_frozen else {},
        buffers=_LiveBuffers(model, {name: path for name, path in paths.items() if name not in weights}),
        unshared={} if with_frozen else frozen,
    )


def hash_model(state: State) -> str:
    """Return the hash of all model tensors, concatenated with the hash of the frozen parameters.

    Joining peers can verify the second part (`hash_frozen`) even after the model has been trained.
    """
    return hash_tensors(state.model_tensors) + hash_frozen(state)


def hash_frozen(state: State) -> str:
    """Return the hash of the frozen parameters, or an empty string if there are none."""
    return hash_tensors(state.fixed) if state.fixed else ""


def hash_tensors(weights: Mapping[str, Tensor]) -> str:
    """Return the hexadecimal SHA-256 digest of a set of tensors.

    The digest covers each tensor's name, shape and values (as little-endian float32). Tensors are hashed in order of
    name.
    """
    digest = hashlib.sha256()
    for name in sorted(weights):
        # Make a copy, because a storage can no longer be resized after numpy() has been called on its tensor.
        weight = weights[name].detach().to("cpu", torch.float32, copy=True)
        digest.update(f"{name}\0{tuple(weight.shape)}\0".encode())
        digest.update(weight.contiguous().numpy().astype("<f4", copy=False).reshape(-1).data)
    return digest.hexdigest()


@torch.no_grad()
def copy_tensors(targets: Mapping[str, Tensor], sources: Mapping[str, Tensor]) -> None:
    """Copy tensors by name, in place.

    A target is reallocated unless `can_overwrite` is true for it. If that runs out of memory, no target has changed.
    """
    new = {
        name: targets[name].new_empty(source.shape)
        for name, source in sources.items()
        if not can_overwrite(targets[name], source)
    }
    for name, source in sources.items():
        if name in new:
            targets[name].data = new[name]
        targets[name].copy_(source)


def can_overwrite(target: Tensor, source: Tensor) -> bool:
    """Return whether both tensors are dense and have the same shape, and `target` is not an expanded view."""
    return target.layout == source.layout == torch.strided and target.shape == source.shape and 0 not in target.stride()


def describe_mismatch(own: Mapping[str, tuple[int, ...]], other: Mapping[str, tuple[int, ...]]) -> str:
    """Describe the first difference in parameter names or shapes between two models, or return "" if they match."""
    for name in (*own, *other):
        if own.get(name) != other.get(name):
            return describe_other_role(own, other) or (
                f"{name[:200]!a} is {own.get(name, 'absent')} here, but {str(other.get(name, 'absent'))[:50]} there"
            )
    return ""


def is_out_of_memory(error: BaseException) -> bool:
    """Return whether an exception is an out-of-memory error.

    The error message is also checked, because PyTorch has a dedicated exception class only for its own GPU allocator.
    """
    return isinstance(error, (torch.OutOfMemoryError, MemoryError, OutOfMemory)) or any(
        words in str(error) for words in _OUT_OF_MEMORY
    )


class SuppressOutOfMemory:
    """Context manager that skips the rest of its block after an out-of-memory error, like `contextlib.suppress`."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        return error is not None and is_out_of_memory(error)


def offloaded_copy(tensor: Tensor) -> Tensor:
    """Return a copy of a tensor on the CPU.

    If a GPU is available, pinned memory is used to speed up transfers, unless the driver refuses to pin more. The limit
    of WSL2 can be as low as 0.5 GB.
    """
    try:
        copy = torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu", pin_memory=torch.cuda.is_available())
    except RuntimeError:
        copy = torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu")
    return copy.copy_(tensor)


def upload(tensor: Tensor, device: torch.device) -> Tensor:
    """Move a tensor to a device with a non-blocking copy."""
    if tensor.device == device:
        return tensor
    if device.type == "cuda" and tensor.device.type == "cpu":
        # PyTorch keeps the pinned memory alive until the copy has completed, even if the tensor is freed earlier.
        return offloaded_copy(tensor).to(device, non_blocking=True)
    return tensor.to(device)


def l2_norm(tensor: Tensor) -> float:
    """Return the L2 norm of a tensor.

    The norm is accumulated row by row because summing an entire embedding matrix at once in float32 introduces an error
    of 1e-3.
    """
    rows = torch.linalg.vector_norm(tensor, dim=-1).cpu()  # MPS does not support float64.
    return float(torch.linalg.vector_norm(rows, dtype=torch.float64))


def all_finite(tensors: Mapping[str, Tensor]) -> bool:
    """Return whether all elements are finite, without allocating a temporary tensor as large as a parameter."""

    def has_finite_extremes(tensor: Tensor) -> Tensor:
        return torch.stack(torch.aminmax(tensor.to_dense())).isfinite().all()

    return all(_check(has_finite_extremes, tensor.detach()) for tensor in tensors.values() if tensor.numel())


def has_nan(tensor: Tensor) -> bool:
    """Return whether any element is NaN."""
    return _check(lambda each: each.isnan().any(), tensor)


def _check(condition: Callable[[Tensor], Tensor], tensor: Tensor) -> bool:
    """Evaluate a condition on the tensor's device, or on the CPU if that device is out of memory."""
    with SuppressOutOfMemory():
        return bool(condition(tensor))
    return bool(condition(tensor.cpu()))


def size_of(tensors: Mapping[str, Tensor]) -> int:
    """Return the total size of the tensors in bytes, counting sparse tensors as dense."""
    return sum(tensor.numel() * tensor.element_size() for tensor in tensors.values())


def shapes_of(tensors: Mapping[str, Tensor]) -> dict[str, tuple[int, ...]]:
    """Return a mapping from tensor names to shapes."""
    return {name: tuple(tensor.shape) for name, tensor in tensors.items()}
