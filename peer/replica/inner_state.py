"""The state of the inner optimizer, such as Adam's moments, in the form in which a checkpoint stores it."""

import logging
from collections.abc import Collection, Mapping
from copy import deepcopy
from typing import Any, NamedTuple

import torch
from torch import Tensor

from peer.replica.state import State, Tensors, can_overwrite, offloaded_copy, shapes_of

OPTIMIZER_KEY = "peer.optimizer"
"""Key in `State.extra` of the class name of the inner optimizer whose state has been saved."""

logger = logging.getLogger(__name__)


class PreparedSlots(NamedTuple):
    """A saved state, with all the memory that loading it needs. The keys are pairs of a slot and a parameter name.

    Attributes:
        sources: The values to load.
        reused: The optimizer's tensors that take their value in place.
        new: Copies of the other values, on their final devices.
    """

    sources: dict[tuple[str, str], Any]
    reused: dict[tuple[str, str], Tensor]
    new: dict[tuple[str, str], Any]


class InnerState:
    """Reads and replaces an optimizer's state by the names of the parameters.

    A state is replaced in two steps, so that nothing changes if the device runs out of memory: `prepare` allocates, and
    `load` only copies. A slot that the saved state lacks returns to the value that it had when this object was created.

    Args:
        optimizer: The inner optimizer.
        weights: The parameters that it trains.
        offloaded: Names of the parameters whose state is kept on the CPU.
    """

    def __init__(self, optimizer: torch.optim.Optimizer, weights: Tensors, offloaded: Collection[str] = ()) -> None:
        self._optimizer = optimizer
        self._weights = weights
        self._offloaded = offloaded
        self._device = next(iter(weights.values())).device
        self._names = {weight: name for name, weight in weights.items()}
        self._initial = {
            slot: {
                name: each.cpu().clone() if isinstance(each, Tensor) else deepcopy(each) for name, each in named.items()
            }
            for slot, named in self.slots.items()
        }

    @property
    def slots(self) -> dict[str, dict[str, Any]]:
        """The current state, keyed first by slot and then by parameter name."""
        found: dict[str, dict[str, Any]] = {}
        for weight, name in self._names.items():
            for slot, value in self._optimizer.state.get(weight, {}).items():
                found.setdefault(slot, {})[name] = value
        return found

    @property
    def labels(self) -> list[str]:
        """The values of `OPTIMIZER_KEY` that suit the optimizer. The first one is saved."""
        return getattr(self._optimizer, "state_labels", [type(self._unwrapped_optimizer).__name__])

    def prepare(self, state: State) -> PreparedSlots:
        """Allocate what `load` needs for the inner slots of a saved state, without changing the optimizer."""
        sources = {
            (slot, name): value
            for slot, named in (*self._initial.items(), *self._usable_slots(state).items())
            for name, value in named.items()
        }
        old = {(slot, name): value for slot, named in self.slots.items() for name, value in named.items()}
        reused = {key: old[key] for key, value in sources.items() if _can_reuse(old.get(key), value)}
        new = {key: self._place(key[1], value) for key, value in sources.items() if key not in reused}
        return PreparedSlots(sources, reused, new)

    def load(self, prepared: PreparedSlots) -> None:
        """Replace the optimizer's state with the result of `prepare`."""
        sources, reused, new = prepared
        self._optimizer.state.clear()
        for (slot, name), value in sources.items():
            placed = reused[slot, name].copy_(value) if (slot, name) in reused else new[slot, name]
            self._optimizer.state[self._weights[name]][slot] = placed

    def _usable_slots(self, state: State) -> Mapping[str, Mapping[str, Any]]:
        """Return a state's inner slots, unless another optimizer, or LoRDO with other ranks, has created them."""
        is_same = state.extra.get(OPTIMIZER_KEY) in (None, *self.labels)
        if "low_rank" in self._unwrapped_optimizer.defaults:
            # A group that the script adds later is not known yet, so it cannot be compared.
            names = [self._names.get(each, "") for group in self._optimizer.param_groups for each in group["params"]]
            saved_shapes = shapes_of(state.inner.get("basis", {}))
            own_shapes = shapes_of(self._initial.get("basis", {}))
            is_same &= all(saved_shapes.get(name) == own_shapes.get(name) for name in names)
        if state.inner and not is_same:
            logger.warning("the optimizer or its layout has changed, so its state is reset; the weights are kept")
            return {}
        return state.inner

    @property
    def _unwrapped_optimizer(self) -> torch.optim.Optimizer:
        """The inner optimizer itself. The wrapper for offloading holds it as ``optimizer``."""
        return getattr(self._optimizer, "optimizer", self._optimizer)

    def _place(self, name: str, value: Any) -> Any:
        if isinstance(value, list):
            return [self._place(name, each) for each in value]
        if not isinstance(value, Tensor):
            return deepcopy(value)
        # As in PyTorch, keep scalars such as the step count on the CPU unless the optimizer runs entirely on the
        # device.
        is_fused = self._optimizer.defaults.get("fused") or self._optimizer.defaults.get("capturable")
        if not value.ndim and self._weights[name].ndim and not is_fused:
            return value.clone()
        return offloaded_copy(value) if name in self._offloaded else value.to(self._device, copy=True)


def _can_reuse(old: Any, new: Any) -> bool:
    """Return whether a slot of the inner optimizer can take a new value in place."""
    if not (isinstance(old, Tensor) and isinstance(new, Tensor)):
        return False
    return can_overwrite(old, new) and old.dtype == new.dtype and old.is_contiguous()
