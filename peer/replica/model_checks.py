"""Checks that a user's model and optimizer can be trained in a swarm."""

import logging
import re
from collections.abc import Collection, Iterator

import torch
from torch import Tensor, nn

from peer.errors import ConfigError
from peer.replica.buffer_roles import BufferRoles, strip_role
from peer.replica.frozen import find_changed, sample_values
from peer.replica.state import State, Tensors, state_of

_OWN_WEIGHTS = re.compile("ScheduleFree|Lookahead|MADGRAD|DAdaptAdaGrad|^Ranger", re.IGNORECASE)
"""Optimizers that compute the weights from their own copy, which the deltas of other peers do not reach."""

_AFTER_TO_EMPTY = "After to_empty() or torch.empty(), initialize or load every tensor before creating peer.Optimizer"

logger = logging.getLogger(__name__)


def check_supported(model: nn.Module, optimizer: torch.optim.Optimizer, roles: BufferRoles | None = None) -> None:
    """Raise `ConfigError` if the model, the optimizer or the role of a buffer is not supported."""
    if not isinstance(model, nn.Module) or not isinstance(optimizer, torch.optim.Optimizer):
        raise ConfigError("peer.Optimizer expects a Swarm, an nn.Module and a torch.optim.Optimizer, in that order")
    if wrappers := _module_classes(model) & {"FullyShardedDataParallel", "DeepSpeedEngine"}:
        raise ConfigError(f"{min(wrappers)} is not supported; use DistributedDataParallel, or FSDP2's fully_shard")
    _check_materialized(model)
    state = state_of(model, roles=roles)
    if not any(each.requires_grad for each in model.parameters()):
        raise ConfigError("the model has no trainable parameters; set requires_grad on at least one")
    if outside := _find_outside(model, optimizer):
        raise ConfigError(
            f"the optimizer trains a parameter of shape {tuple(outside[0].shape)} outside the model, which would "
            "differ between peers. If it belongs to another module, such as a loss, pass nn.ModuleList([model, other]) "
            "to peer.Optimizer. With a Trainer, make that module an attribute of the trainer or the LightningModule"
        )
    if len({each.device for each in state.weights.values()}) > 1:
        raise ConfigError("the trainable parameters are on several devices; move them to a single device")
    if found := next(filter(_OWN_WEIGHTS.search, _class_names(optimizer)), None):
        raise ConfigError(
            f"{found} keeps its own copy of '{next(iter(state.weights))}' and the other weights, which would differ "
            "between peers; use an optimizer without one, such as AdamW with peer.Scheduler"
        )
    may_shard = is_sharded(model)
    for name, weight in state.weights.items():
        local = local_tensor(weight.detach()) if may_shard else weight.detach()
        if type(local) is not type(torch.empty(0, device=weight.device)) or weight.layout != torch.strided:
            raise ConfigError(f"'{name}' is sharded, sparse or quantized and cannot be averaged; freeze this parameter")
        if weight.dtype != torch.float32:
            raise ConfigError(f"'{name}' must be float32, but got {weight.dtype}; use model.float() and autocast")
        if not weight.requires_grad and not local.isfinite().all():
            raise ConfigError(
                f"buffer '{strip_role(name)}' is not finite and cannot be averaged; initialize it, or make it 'local'"
            )
    for name, buffer in state.buffers.items():
        if not _survives_float32(buffer):
            raise ConfigError(
                f"buffer '{strip_role(name)}' has NaN, or cannot be sent as float32; initialize it, or register it "
                "with persistent=False"
            )


def check_initialized(state: State) -> None:
    """Raise `ConfigError` if a parameter has values that no initialization gives, and training would seem to diverge.

    Uninitialized memory often holds NaN, or numbers whose squares overflow. Frozen parameters are only sampled.
    """
    trained = {name: local_tensor(each.detach()) for name, each in state.weights.items() if each.requires_grad}
    names = [name for name, each in trained.items() if not torch.linalg.vector_norm(each).isfinite()]
    names += [name for name, sample in sample_values(state.fixed).items() if sample.isnan().any()]
    if names:
        raise ConfigError(
            f"'{names[0]}' contains NaN, infinity or huge values before any training; check the file from which it was "
            f"loaded, which a peer does not need in order to resume. {_AFTER_TO_EMPTY}"
        )


def _find_outside(model: nn.Module, optimizer: torch.optim.Optimizer) -> list[Tensor]:
    """Return the parameters of an optimizer that are not in the model."""
    known = set(model.parameters())
    return [each for group in optimizer.param_groups for each in group["params"] if each not in known]


def _check_materialized(model: nn.Module) -> None:
    for name, tensor in model.state_dict(keep_vars=True).items():
        if nn.parameter.is_lazy(tensor):
            raise ConfigError(f"'{name}' is uninitialized, because its module is lazy; run one forward pass first")
        if isinstance(tensor, Tensor) and tensor.is_meta:
            raise ConfigError(f"'{name}' is on the meta device; call model.to_empty() first. {_AFTER_TO_EMPTY}")


def is_sharded(model: nn.Module) -> bool:
    """Return whether FSDP2's ``fully_shard`` has been applied to a model. This check avoids a slow import."""
    return "FSDPModule" in _module_classes(model)


def is_dtensor(tensor: Tensor) -> bool:
    """Return whether a tensor is distributed over several processes."""
    return hasattr(tensor, "device_mesh")


def local_tensor(tensor: Tensor) -> Tensor:
    """Return the part of a tensor that this process holds."""
    return tensor.to_local() if hasattr(tensor, "to_local") else tensor


def _module_classes(model: nn.Module) -> set[str]:
    return {base.__name__ for module in model.modules() for base in type(module).__mro__}


def _class_names(optimizer: torch.optim.Optimizer, depth: int = 8) -> Iterator[str]:
    """Yield the names of the classes of an optimizer, and of the optimizers that it wraps."""
    yield from (base.__name__ for base in type(optimizer).__mro__)
    for value in vars(optimizer).values():
        if isinstance(value, torch.optim.Optimizer) and depth:
            yield from _class_names(value, depth - 1)


def _survives_float32(buffer: Tensor) -> bool:
    if buffer.is_complex() or buffer.layout != torch.strided:
        return False
    return not buffer.isnan().any() if buffer.is_floating_point() else torch.equal(buffer.float().long(), buffer.long())


def check_unchanged(model: nn.Module, weights: Tensors, device: torch.device) -> None:
    """Raise `ConfigError` unless the model's trainable parameters are still among `weights`, on the same device."""
    for name, weight in state_of(model).weights.items():
        if not isinstance(weight, nn.Parameter):  # `AveragedBuffers` looks after the others.
            continue
        if weight is not weights.get(name) or weight.device != device:
            raise ConfigError(
                f"'{name}' was added, unfrozen or moved after peer.Optimizer was created, so it is not averaged; make "
                "this change (such as get_peft_model) before creating the optimizer, and use a learning rate of 0 to "
                "delay training"
            )
        if weight.dtype != torch.float32:
            raise ConfigError(f"'{name}' was converted to {weight.dtype}; keep the weights in float32 and use autocast")


class FrozenGuard:
    """Detects changes to the frozen parameters that are sent to joining peers.

    Joiners verify these parameters against their initial hash, so they would reject a model in which one has changed.
    """

    def __init__(self, model: nn.Module, names: Collection[str]) -> None:
        self._model = model
        self._names = names
        self._revision: int | None = None
        self._sample: Tensors = {}

    def check(self, revision: int) -> None:
        """Raise `ConfigError` if a parameter has changed since the last call with the same `Replica.revision`."""
        sample = sample_values(
            {name: each for name, each in state_of(self._model).fixed.items() if name in self._names}
        )
        if revision == self._revision and (names := find_changed(self._sample, sample)):
            raise ConfigError(
                f"the frozen parameter '{names[0]}' changes during training, so it would differ between peers; keep "
                "a copy such as an EMA teacher outside the model that you pass to peer.Optimizer, and save it with "
                "opt.register_state()"
            )
        self._revision = revision
        self._sample = sample


def make_contiguous(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    """Convert the averaged tensors, their gradients and their optimizer state to the contiguous memory format.

    Exchanges address a tensor by the positions of its elements, which must be the same on all peers.
    """
    strided = [each for each in state_of(model).weights.values() if not each.is_contiguous()]
    for weight in strided:
        for tensor in (weight, weight.grad, *optimizer.state.get(weight, {}).values()):
            if isinstance(tensor, Tensor) and not tensor.is_sparse:
                tensor.data = tensor.data.contiguous()
    if strided:
        logger.info(
            "the weights are stored contiguously; convolutions use channels_last if their input has that format"
        )
