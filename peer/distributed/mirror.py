"""Lets the leader train a model that FSDP2 has sharded, by means of a *mirror*: whole copies of its tensors.

Exchanges, downloads and checkpoints read the weights at any time and from other threads, so they cannot take part in a
collective. They use the mirror instead. Its inner step is to step all shards and to gather them, and it is scattered
again before the script continues. Frozen parameters that every peer loads itself, such as the base model of a LoRA
adapter, are not mirrored.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor, distribute_tensor

from peer.distributed.job import Job
from peer.distributed.replication import broadcast_tensor
from peer.errors import ConfigError, OutOfMemory
from peer.replica.buffer_roles import BufferRoles
from peer.replica.fingerprinting import fold_frozen
from peer.replica.frozen import MAX_TENSORS, sample_signs
from peer.replica.model_checks import check_unchanged
from peer.replica.state import State, Tensors, is_out_of_memory, size_of, state_of
from peer.system.progress import activity
from peer.system.units import size


class MirroredModel:
    """A sharded model and its optimizer, with their counterparts on the leader. Every rank must create this object.

    Args:
        job: The job.
        model: A model to which ``fully_shard`` has been applied.
        optimizer: The optimizer of the shards.
        share_frozen: Whether the frozen parameters are mirrored too. They are kept on the CPU.
        roles: The roles of the model's buffers. In the mirror, they are already part of the names.

    Attributes:
        module: A module without code that holds the mirror. On the followers, its tensors have no storage.
        optimizer: The optimizer of `module`.
        state: The tensors of `module`, which are valid after `fill`.

    Raises:
        ConfigError: If the sharding is not supported, or if the leader has no room for the mirror.
    """

    def __init__(
        self, job: Job, model: nn.Module, optimizer: torch.optim.Optimizer, share_frozen: bool, roles: BufferRoles
    ) -> None:
        self._job = job
        self._model = model
        self._inner = optimizer
        self._sharded_modules = [each for each in model.modules() if isinstance(each, FSDPModule)]
        self._reshard()
        _check_sharding(model, job.size)
        self._shards = state_of(model, share_frozen, roles)
        self._device = next(iter(self._shards.weights.values())).device
        self.module = _allocate_mirror(self._shards, self._device if job.is_leader else torch.device("meta"))
        self.state = _reorder(state_of(self.module), self._shards)
        self.optimizer = _MirrorOptimizer(optimizer, lambda settings: job.command(self._step, settings))
        job.register(
            self._fill, self._step, self._gather_model, self._scatter, self._gather_moments, self._scatter_moments
        )

    # ------------------------------------------------------------------ on the leader

    def fill(self) -> None:
        """Copy the sharded model and the state of its optimizer to the mirror."""
        with activity("gathering the sharded model"):
            self._job.command(self._fill)
        self.gather_optimizer_state()

    def gather_model(self) -> None:
        """Copy the weights and the buffers to the mirror, since the script may have changed them after the step."""
        self._job.command(self._gather_model)

    def update_ranks(self, is_replaced: bool) -> None:
        """Scatter the weights, and if the model `is_replaced`, also its other tensors."""
        self._job.command(self._scatter, is_replaced)

    def gather_optimizer_state(self) -> None:
        """Copy the state of the sharded optimizer to that of the mirror, on the CPU, so that it can be saved."""
        self._job.command(self._gather_moments)

    def scatter_optimizer_state(self) -> None:
        """Replace the state of the sharded optimizer by that of the mirror, which has been loaded or reset."""
        sharded: dict[str, dict[str, str]] = defaultdict(dict)
        common: dict[str, dict[str, Any]] = defaultdict(dict)
        for name, weight in self.state.weights.items():
            for slot, value in self.optimizer.state.get(weight, {}).items():
                if isinstance(value, Tensor) and value.ndim:
                    sharded[name][slot] = str(value.dtype).removeprefix("torch.")
                else:
                    common[name][slot] = value
        self._job.command(self._scatter_moments, sharded, common)

    # ------------------------------------------------------------------ on all ranks

    @torch.no_grad()
    def _fill(self) -> None:
        self._gather(self._shards.model_tensors, self.state.model_tensors)
        signs: dict[str, int] = {}
        folds: Tensors = {}
        # Each rank summarizes some of the unshared tensors, and holds only one of them at a time.
        names = list(self._shards.unshared)
        for first in range(0, len(names), self._job.size):
            own: Tensors = {}
            for rank, name in enumerate(names[first : first + self._job.size]):
                whole = _gather_tensor(self._shards.unshared[name])
                if rank == self._job.rank:
                    own[name] = whole
            own_folds = {name: torch.from_numpy(fold_frozen(name, each)) for name, each in own.items()}
            for new_signs, new_folds in self._job.gather((sample_signs(own), own_folds)):
                signs |= new_signs
                folds |= new_folds
        self.state.unshared_signs = dict(list(signs.items())[:MAX_TENSORS])
        self.state.unshared_folds = folds

    @torch.no_grad()
    def _step(self, settings: list[dict[str, Any]]) -> None:
        self._reshard()
        if self._has_new_weights():
            check_unchanged(self._model, self._shards.weights, self._device)
        groups = self._inner.param_groups
        originals = [dict(group) for group in groups]
        if not self._job.is_leader:
            for group, values in zip(groups, settings, strict=True):
                group.update(values)
        self._inner.step()
        if not self._job.is_leader:
            for group, values in zip(groups, originals, strict=True):
                group.update(values)
        self._gather_model()
        # The gradients show whether a partner's deltas are harmful.
        for name, shard in self._shards.weights.items():
            gradient = None if shard.grad is None else _gather_tensor(shard.grad)
            if self._job.is_leader:
                self.state.weights[name].grad = gradient

    @torch.no_grad()
    def _gather_model(self) -> None:
        self._reshard()
        self._gather({**self._shards.weights, **self._shards.buffers}, self.state.model_tensors)

    def _has_new_weights(self) -> bool:
        known = set(map(id, self._shards.weights.values()))
        return any(each.requires_grad and id(each) not in known for each in self._model.parameters())

    def _gather(self, shards: Mapping[str, Tensor], mirror: Tensors) -> None:
        for name, shard in shards.items():
            whole = _gather_tensor(shard)
            self._job.wait_for_collectives(self._device)
            if self._job.is_leader:
                mirror[name].copy_(whole)

    @torch.no_grad()
    def _scatter(self, is_replaced: bool) -> None:
        self._reshard()
        mirror = self.state.model_tensors
        for name, shard in (self._shards.model_tensors if is_replaced else self._shards.weights).items():
            self._scatter_tensor(mirror[name], shard)
        torch.clear_autocast_cache()

    def _scatter_tensor(self, whole: Tensor | None, shard: Tensor) -> None:
        sent = torch.empty(shard.shape, dtype=shard.dtype, device=self._device)
        if self._job.is_leader and whole is not None:
            sent.copy_(whole)
        if isinstance(shard, DTensor):
            sent = distribute_tensor(sent, shard.device_mesh, shard.placements)
        else:
            broadcast_tensor(sent, self._device)
        shard.copy_(sent)

    @torch.no_grad()
    def _gather_moments(self) -> None:
        for name, shard in self._shards.weights.items():
            slots = dict(sorted(self._inner.state.get(shard, {}).items()))
            if any(isinstance(each, Tensor) and each.ndim and each.shape != shard.shape for each in slots.values()):
                continue  # The sharding of a factored state, such as Adafactor's, could not be restored.
            for slot, value in slots.items():
                if isinstance(value, Tensor):
                    slots[slot] = _gather_tensor(value).to("cpu" if self._job.is_leader else "meta", copy=True)
            self._job.wait_for_collectives(self._device)
            if self._job.is_leader:
                self.optimizer.state[self.state.weights[name]] = slots

    @torch.no_grad()
    def _scatter_moments(self, sharded: dict[str, dict[str, str]], common: dict[str, dict[str, Any]]) -> None:
        self._inner.state.clear()
        # As in PyTorch, a step count stays on the CPU unless the optimizer runs entirely on the device.
        is_fused = self._inner.defaults.get("fused") or self._inner.defaults.get("capturable")
        for name, shard in self._shards.weights.items():
            for slot, value in common.get(name, {}).items():
                if isinstance(value, Tensor):
                    value = value.to(self._device if is_fused else "cpu", copy=True)
                self._inner.state[shard][slot] = value
            for slot, dtype in sharded.get(name, {}).items():
                moment = self._inner.state[shard][slot] = torch.empty_like(shard, dtype=getattr(torch, dtype))
                self._scatter_tensor(self.optimizer.state[self.state.weights[name]].get(slot), moment)

    def _reshard(self) -> None:
        """Drop the whole parameters that FSDP2 keeps after a forward pass, which would hide a change of the shards."""
        for module in self._sharded_modules:
            module.reshard()


class _MirrorOptimizer(torch.optim.Optimizer):
    """Shares the settings of the sharded optimizer, and passes them to all ranks after the replica has scaled them."""

    def __init__(self, inner: torch.optim.Optimizer, step: Callable[[list[dict[str, Any]]], None]) -> None:
        self.state = defaultdict(dict)
        self.defaults = inner.defaults
        self.optimizer = inner
        self._step = step

    @property
    def param_groups(self) -> list[dict[str, Any]]:  # type: ignore[override]
        return self.optimizer.param_groups

    def step(self, closure: None = None) -> None:  # type: ignore[override]
        self._step([_read_numbers(group) for group in self.param_groups])


def _read_numbers(group: Mapping[str, Any]) -> dict[str, Any]:
    numbers = {key: value for key, value in group.items() if isinstance(value, int | float)}
    return numbers | ({"lr": float(group["lr"])} if isinstance(group.get("lr"), Tensor) else {})


def _gather_tensor(tensor: Tensor) -> Tensor:
    return tensor.full_tensor() if isinstance(tensor, DTensor) else tensor


def _check_sharding(model: nn.Module, ranks: int) -> None:
    for name, each in model.state_dict().items():
        if name.endswith("_extra_state"):
            raise ConfigError(f"'{name}' cannot be saved for a sharded model; use DDP, or a module without extra state")
        if not isinstance(each, DTensor):
            continue
        mesh = each.device_mesh
        if mesh.size() != ranks or sum(not placement.is_replicate() for placement in each.placements) > 1:
            raise ConfigError(
                f"'{name}' uses tensor, pipeline or expert parallelism, which is not supported; apply only "
                "fully_shard, with a mesh of all ranks"
            )
        if each.device.type != mesh.device_type:
            raise ConfigError(f"'{name}' is offloaded to the CPU, which is not supported; remove the offload_policy")


def _allocate_mirror(shards: State, device: torch.device) -> nn.Module:
    """Return a module whose tensors have the names and the whole shapes of those of the sharded model."""
    mirror = nn.Module()
    host = device if device.type == "meta" else torch.device("cpu")
    try:
        for name, shard in shards.model_tensors.items():
            *path, leaf = name.split(".")
            owner = mirror
            for part in path:
                if not hasattr(owner, part):
                    owner.add_module(part, nn.Module())
                owner = owner.get_submodule(part)
            whole = torch.empty(shard.shape, dtype=shard.dtype, device=host if name in shards.fixed else device)
            if isinstance(shard, nn.Parameter) or name in shards.fixed:
                owner.register_parameter(leaf, nn.Parameter(whole, shard.requires_grad))
            else:
                owner.register_buffer(leaf, whole)
        for weight in mirror.parameters():
            weight.grad = torch.zeros_like(weight) if weight.requires_grad else None
    except (RuntimeError, MemoryError) as error:
        if not is_out_of_memory(error):
            raise
        raise OutOfMemory(
            f"rank 0 has no room for a whole copy of the trained weights and their gradients "
            f"({size(2 * size_of(shards.weights))}); train an adapter such as LoRA, and pass share_frozen=False"
        ) from None
    return mirror


def _reorder(mirror: State, shards: State) -> State:
    """Return the mirror's tensors in the order of the model's, on which exchanges and downloads depend."""
    return State(
        {name: mirror.weights[name] for name in shards.weights},
        fixed={name: mirror.fixed[name] for name in shards.fixed},
        buffers={name: mirror.buffers[name] for name in shards.buffers},
    )
