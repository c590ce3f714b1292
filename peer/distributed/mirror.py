"""Lets the leader train a model that FSDP2 has sharded, by means of a *mirror*: whole copies of its tensors.

Exchanges, downloads and checkpoints read the weights at any time and from other threads, so they cannot take part in a
collective. They use the mirror instead. The shards are gathered after each inner step, and what the swarm has changed
is scattered before the script continues. Frozen parameters that every peer loads itself, such as the base model of a
LoRA adapter, are not mirrored.
"""

from collections.abc import Collection

import torch
from torch import nn
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor

from peer.distributed.buckets import Buckets
from peer.distributed.job import Job
from peer.errors import ConfigError, OutOfMemory
from peer.replica.buffer_roles import BufferRoles
from peer.replica.fingerprinting import fold_frozen
from peer.replica.frozen import MAX_TENSORS, sample_signs
from peer.replica.model_checks import check_unchanged
from peer.replica.state import State, Tensors, is_out_of_memory, size_of, state_of
from peer.system.progress import activity
from peer.system.units import size


class MirroredModel:
    """A sharded model, with its counterpart on the leader. Every rank must create this object.

    Args:
        job: The job.
        model: A model to which ``fully_shard`` has been applied.
        share_frozen: Whether the frozen parameters are mirrored too. They are kept on the CPU.
        roles: The roles of the model's buffers. In the mirror, they are already part of the names.
        with_gradients: Whether the leader needs memory for `gather_gradients`.

    Attributes:
        module: A module without code that holds the mirror. On the followers, its tensors have no storage.
        state: The tensors of `module`, which are valid after `fill`.
        buckets: Moves tensors through the model's device.

    Raises:
        ConfigError: If the sharding is not supported, or if the leader has no room for the mirror.
    """

    def __init__(
        self, job: Job, model: nn.Module, share_frozen: bool, roles: BufferRoles, with_gradients: bool
    ) -> None:
        self._job = job
        self._model = model
        self._sharded_modules = [each for each in model.modules() if isinstance(each, FSDPModule)]
        self.reshard()
        _check_sharding(model, job.size)
        self._shards = state_of(model, share_frozen, roles)
        self._device = next(iter(self._shards.weights.values())).device
        self.buckets = Buckets(job, self._device)
        device = self._device if job.is_leader else torch.device("meta")
        self.module = _allocate_mirror(self._shards, device, with_gradients)
        self.state = _reorder(state_of(self.module), self._shards)
        self._gradients = {name: each.grad for name, each in self.state.weights.items() if each.grad is not None}
        self._has_gradients = False  # They have been gathered since the weights were.
        job.register(self._fill, self.gather_model, self._gather_gradients, self._scatter)

    # ------------------------------------------------------------------ on the leader

    def fill(self) -> None:
        """Copy the sharded model to the mirror."""
        with activity("gathering the sharded model"):
            self._job.command(self._fill)

    def gather_gradients(self) -> None:
        """Give the mirror the model's gradients, which show whether a partner's deltas are harmful."""
        if self._has_gradients:
            return
        self.module.zero_grad()
        names = [name for name in self._gradients if self._shards.weights[name].grad is not None]
        if names and self._job.can_command:
            self._job.command(self._gather_gradients, names)
            self._has_gradients = True
            for name in names:
                self.state.weights[name].grad = self._gradients[name]

    def update_ranks(self, names: Collection[str]) -> None:
        """Scatter some tensors of the mirror."""
        self._job.command(self._scatter, list(names))

    # ------------------------------------------------------------------ on all ranks

    def reshard(self) -> None:
        """Drop the whole parameters that FSDP2 keeps after a forward pass, which would hide a change of the shards."""
        for module in self._sharded_modules:
            module.reshard()

    def gather_model(self) -> None:
        """Copy the weights and the buffers to the mirror."""
        self.reshard()
        if self._has_new_weights():
            check_unchanged(self._model, self._shards.weights, self._device)
        shards = {**self._shards.weights, **self._shards.buffers}
        self.buckets.gather(shards, self.state.model_tensors, is_repeated=True)
        self._has_gradients = False

    @torch.no_grad()
    def _fill(self) -> None:
        self.buckets.gather(self._shards.model_tensors, self.state.model_tensors)
        signs: dict[str, int] = {}
        folds: Tensors = {}
        # Each rank summarizes some of the unshared tensors, and holds only one of them at a time.
        names = list(self._shards.unshared)
        for first in range(0, len(names), self._job.size):
            own: Tensors = {}
            for rank, name in enumerate(names[first : first + self._job.size]):
                shard = self._shards.unshared[name]
                whole = shard.full_tensor() if isinstance(shard, DTensor) else shard
                if rank == self._job.rank:
                    own[name] = whole
            own_folds = {name: torch.from_numpy(fold_frozen(name, each)) for name, each in own.items()}
            for new_signs, new_folds in self._job.gather((sample_signs(own), own_folds)):
                signs |= new_signs
                folds |= new_folds
        self.state.unshared_signs = dict(list(signs.items())[:MAX_TENSORS])
        self.state.unshared_folds = folds

    def _has_new_weights(self) -> bool:
        known = set(map(id, self._shards.weights.values()))
        return any(each.requires_grad and id(each) not in known for each in self._model.parameters())

    def _gather_gradients(self, names: list[str]) -> None:
        shards = {name: self._shards.weights[name] for name in names}
        gradients = {name: torch.zeros_like(each) if each.grad is None else each.grad for name, each in shards.items()}
        self.buckets.gather(gradients, self._gradients)

    def _scatter(self, names: list[str]) -> None:
        self.reshard()
        shards = self._shards.model_tensors
        self.buckets.scatter({name: shards[name] for name in names}, self.state.model_tensors)
        torch.clear_autocast_cache()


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


def _allocate_mirror(shards: State, device: torch.device, with_gradients: bool) -> nn.Module:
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
            weight.grad = torch.zeros_like(weight) if with_gradients and weight.requires_grad else None
    except (RuntimeError, MemoryError) as error:
        if not is_out_of_memory(error):
            raise
        raise OutOfMemory(
            f"rank 0 has no room for a whole copy of the trained weights ({size(size_of(shards.weights))}, and as much "
            "again for gradients); train an adapter such as LoRA, and pass share_frozen=False"
        ) from None
    return mirror


def _reorder(mirror: State, shards: State) -> State:
    """Return the mirror's tensors in the order of the model's, on which exchanges and downloads depend."""
    return State(
        {name: mirror.weights[name] for name in shards.weights},
        fixed={name: mirror.fixed[name] for name in shards.fixed},
        buffers={name: mirror.buffers[name] for name in shards.buffers},
    )
