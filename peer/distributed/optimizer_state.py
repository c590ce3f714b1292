"""Moves the state of the ranks' inner optimizers to the leader for a checkpoint, and back after one has been loaded.

How an optimizer lays out its state is found by comparing the ranks, and not from its class:

| An entry is | For example | It is saved |
|---|---|---|
| the same on all ranks | AdamW with DDP | once, as by a plain peer |
| a DTensor | AdamW with FSDP2 | whole, as by a plain peer |
| different, or only on some ranks | a Muon that divides its matrices | for each rank, in the slot ``1:momentum`` |
| in a nested optimizer | ZeroRedundancyOptimizer | under its attribute, in the slot ``1:optim/exp_avg`` |

The slots are part of the replica's state, so a download, a rollback or a recovery resets or replaces them as it does
for a plain peer. A state with the last two kinds of entries suits only a job of the same size.
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

import torch
from torch import Tensor

from peer.distributed.buckets import Buckets
from peer.distributed.job import LEADER, Job
from peer.errors import ConfigError
from peer.replica.checkpoints.checkpoint import decode_tree, encode_tree
from peer.replica.model_checks import is_dtensor, local_tensor
from peer.replica.state import Tensors

Key = tuple[str, str]
"""A slot, and the name of a parameter."""

Description = tuple[Any, dict[str, tuple[tuple[int, ...], str, int]]]
"""The result of `encode_tree`, with the shape, dtype and checksum of each tensor instead of its values."""

_SLOT = re.compile(r"(?:(\d+):)?(?:(\w+)/)?(.*)")
_INTEGERS = {1: torch.uint8, 2: torch.int16}


class _Slot(NamedTuple):
    """The parts of a slot's name. `rank` is None if all ranks have it, and `owner` is "" unless it is nested."""

    rank: int | None
    owner: str
    name: str

    @classmethod
    def parse(cls, slot: str) -> _Slot:
        rank, owner, name = _SLOT.findall(slot)[0]
        return cls(int(rank) if rank else None, owner, name)


class OptimizerState:
    """The state of the inner optimizers of all ranks. Every rank must create this object.

    Args:
        job: The job.
        buckets: Moves the tensors.
        optimizer: This rank's inner optimizer.
        weights: This rank's weights, which may be sharded.
        whole_weights: The weights of the leader's replica.

    Attributes:
        is_loaded: Set this on the leader after changing `slots`, which the next `scatter` then sends.
        is_sharded: Whether the weights are DTensors.
    """

    def __init__(
        self, job: Job, buckets: Buckets, optimizer: torch.optim.Optimizer, weights: Tensors, whole_weights: Tensors
    ) -> None:
        self.is_loaded = False
        self._job = job
        self._buckets = buckets
        self._inner = optimizer
        self._weights = weights
        self._whole_weights = whole_weights
        self.is_sharded = any(map(is_dtensor, weights.values()))
        self._copy: dict[Tensor, dict[str, Any]] | None = defaultdict(dict)
        job.register(self._describe_ranks, self._send, self._receive)

    # ------------------------------------------------------------------ on the leader

    @property
    def slots(self) -> dict[Tensor, Any]:
        """The leader's own state if that `is_replicated`, and otherwise a copy on the CPU as of the last `gather`."""
        return self._inner.state if self._copy is None else self._copy

    @property
    def is_replicated(self) -> bool:
        """Whether the leader's own state has been found to be that of all ranks."""
        return self._copy is None

    @property
    def is_divided(self) -> bool:
        """Whether `slots` suits only a job of this size."""
        return any(_Slot.parse(slot).name != slot for slot in {slot for slot, _ in self._read_slots()})

    def gather(self) -> None:
        """Bring `slots` up to date."""
        if self.is_loaded:
            return
        ranks: list[dict[Key, Description]] = self._job.command(self._describe_ranks)
        common = {key: each for key, each in ranks[LEADER].items() if all(other.get(key) == each for other in ranks)}
        is_nested = any(_Slot.parse(slot).owner for slot, _ in common)
        if not (self.is_sharded or is_nested) and all(len(each) == len(common) for each in ranks):
            self._copy = None
            return
        self._copy = defaultdict(dict)  # Two copies might not fit into memory.
        values = self._job.command(self._send, LEADER, common)
        for rank, described in enumerate(ranks):
            own = {key: each for key, each in described.items() if key not in common}
            received = self._job.command(self._send, rank, own) if own else {}
            values |= {(f"{rank}:{slot}", name): value for (slot, name), value in received.items()}
        self._store(values)

    def scatter(self) -> None:
        """Replace the state of all ranks with `slots`, if that `is_loaded`."""
        if self.is_loaded:
            values = self._read_slots()
            if self.is_divided:
                self._store(values)
            elif not self.is_sharded:
                self._inner.state.clear()
                self._copy = None
                self._write_slots(values)
            self._job.command(self._receive, _describe(dict(sorted(values.items(), key=_is_of_one_rank))))
            self.is_loaded = False

    def adopt_leader(self) -> None:
        """Make the next `scatter` send the leader's own state, which is about to change."""
        self.scatter()
        self._copy = None
        self.is_loaded = True

    def _store(self, values: Mapping[Key, Any]) -> None:
        self._copy = defaultdict(dict)
        self._write_slots(values)

    def _read_slots(self) -> dict[Key, Any]:
        slots = {name: self.slots.get(weight) or {} for name, weight in self._whole_weights.items()}
        return {(slot, name): value for name, named in slots.items() for slot, value in named.items()}

    def _write_slots(self, values: Mapping[Key, Any]) -> None:
        for (slot, name), value in values.items():
            self.slots[self._whole_weights[name]][slot] = value

    # ------------------------------------------------------------------ on all ranks

    def _describe_ranks(self) -> list[Any]:
        return self._job.gather(_describe(self._read_own()))

    def _send(self, source: int, described: dict[Key, Description]) -> dict[Key, Any]:
        """Return some entries of one rank on the CPU of the leader."""
        own = _find_tensors(self._read_own(), described)
        wholes = _allocate(described.values(), "cpu" if self._job.is_leader else "meta")
        if source == LEADER:
            self._buckets.gather(own, wholes)
        else:
            self._buckets.broadcast(own if self._job.rank == source else wholes, source)
        return {key: decode_tree(tree, wholes.__getitem__) for key, (tree, _) in described.items()}

    def _receive(self, described: dict[Key, Description]) -> None:
        wholes = _find_tensors(self._read_slots(), described) if self._job.is_leader else {}
        optimizers = _find_optimizers(self._inner)
        states: dict[str, dict[Tensor, dict[str, Any]]] = {owner: defaultdict(dict) for owner in optimizers}
        tensors = _allocate(described.values(), "meta")
        for (key, name), (tree, paths) in described.items():
            slot = _Slot.parse(key)
            if slot.rank in (None, self._job.rank) and slot.owner in optimizers:
                weight = self._weights[name]
                tensors |= {path: self._place(tensors[path], optimizers[slot.owner], weight, slot) for path in paths}
                states[slot.owner][weight][slot.name] = decode_tree(tree, tensors.__getitem__)
        self._buckets.scatter(tensors, wholes)
        for owner, optimizer in optimizers.items():
            optimizer.state.clear()
            optimizer.state.update(states[owner])

    def _place(self, like: Tensor, optimizer: torch.optim.Optimizer, weight: Tensor, slot: _Slot) -> Tensor:
        """Return a tensor to receive an entry into. The present one is reused if it is suitable."""
        # As in PyTorch, a step count stays on the CPU unless the optimizer runs entirely on the device.
        is_fused = optimizer.defaults.get("fused") or optimizer.defaults.get("capturable")
        device = weight.device if like.ndim or is_fused or not weight.ndim else torch.device("cpu")
        old = (optimizer.state.get(weight) or {}).get(slot.name)
        wanted = like.shape, like.dtype, like.layout, device
        if isinstance(old, Tensor) and (old.shape, old.dtype, old.layout, old.device) == wanted:
            return old
        if slot.rank is None and like.shape == weight.shape:
            return torch.empty_like(weight, dtype=like.dtype)
        return torch.empty(like.shape, dtype=like.dtype, device=device)

    def _read_own(self) -> dict[Key, Any]:
        found: dict[Key, Any] = {}
        for owner, optimizer in _find_optimizers(self._inner).items():
            for name, weight in self._weights.items():
                slots = optimizer.state.get(weight) or {}
                # The sharding of a factored state, such as Adafactor's, could not be restored.
                if not any(is_dtensor(each) and each.ndim and each.shape != weight.shape for each in slots.values()):
                    found |= {(f"{owner}/{slot}" if owner else slot, name): each for slot, each in slots.items()}
        return found


def describe_tree(value: object, path: str = "") -> Description:
    """Return a description of a nested state, by which two ranks can tell whether they hold the same one.

    Raises:
        ConfigError: If the state can only be saved with pickle.
    """
    tensors: Tensors = {}
    tree = encode_tree(value, path, tensors)
    return tree, {
        name: (tuple(each.shape), str(each.dtype).removeprefix("torch."), _compute_checksum(each))
        for name, each in tensors.items()
    }


def _describe(values: Mapping[Key, Any]) -> dict[Key, Description]:
    described = {}
    for key, value in values.items():
        with suppress(ConfigError):  # No checkpoint can hold it.
            described[key] = describe_tree(value, str(key))
    return described


def _compute_checksum(tensor: Tensor) -> int:
    """Return the sum of the elements' bits as integers, which does not depend on the order of the additions."""
    if is_dtensor(tensor):
        return 0
    bits = tensor.detach().to_dense().reshape(-1).view(_INTEGERS.get(tensor.element_size(), torch.int32))
    return int(bits.sum(dtype=torch.int32))


def _find_tensors(values: Mapping[Key, Any], keys: Iterable[Key]) -> Tensors:
    """Return the tensors of some entries, under the paths that `_describe` gives them."""
    tensors: Tensors = {}
    for key in keys:
        encode_tree(values.get(key), str(key), tensors)
    return {path: each.to_dense() if local_tensor(each).is_sparse else each for path, each in tensors.items()}


def _allocate(descriptions: Iterable[Description], device: str) -> Tensors:
    return {
        path: torch.empty(shape, dtype=getattr(torch, dtype), device=device)
        for _, tensors in descriptions
        for path, (shape, dtype, _) in tensors.items()
    }


def _is_of_one_rank(item: tuple[Key, Any]) -> bool:
    (slot, _), _ = item
    return _Slot.parse(slot).rank is not None


def _find_optimizers(optimizer: torch.optim.Optimizer) -> dict[str, torch.optim.Optimizer]:
    """Return an optimizer under the key "", and those of its attributes that are optimizers with another state."""
    nested = {name: each for name, each in vars(optimizer).items() if isinstance(each, torch.optim.Optimizer)}
    return {"": optimizer} | {name: each for name, each in nested.items() if each.state is not optimizer.state}
