"""Lets a script convert its model for a while, as in ``model.half()``, a validation, and ``model.float()``.

A conversion to another dtype or device gives each parameter new memory, and replaces each buffer. It takes no lock and
calls no hook, so it can only be noticed afterward. `peer.replica.weights_view` does that for the other threads.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from peer.replica.buffer_roles import may_differ
from peer.replica.frozen import is_dense
from peer.replica.model_checks import is_sharded
from peer.replica.state import State, SuppressOutOfMemory, Tensors

Formats = Mapping[str, tuple[torch.device, torch.dtype]]


def is_converted(weight: Tensor, device: torch.device) -> bool:
    """Return whether a weight that is trained on `device` currently has another dtype or device."""
    return weight.dtype != torch.float32 or weight.device != device


def copy_converted(weights: Tensors, device: torch.device) -> Tensors:
    """Return float32 copies on `device` of the weights that have been converted, or none if memory is short."""
    with SuppressOutOfMemory():
        return {
            name: each.data.to(device, torch.float32) for name, each in weights.items() if is_converted(each, device)
        }
    return {}


class Conversions:
    """Tracks the conversions of a model on the training thread.

    Args:
        model: The model, as it is trained. A sharded one is not tracked, because exchanges read a copy of it.
        state: The model's tensors.
    """

    def __init__(self, model: nn.Module, state: State) -> None:
        if is_sharded(model):
            state = State({})
        self._model = model
        self._formats = _find_formats(model)
        self._weights = [(each, each.device) for each in state.weights.values()]
        frozen = {each.data_ptr() for each in state.fixed.values() if is_dense(each)}
        constant = {each for name, each in state.buffers.items() if not may_differ(name)}
        self._originals = [
            (module, name, each.data)
            for module in model.modules()
            for name, each in (*module.named_parameters(recurse=False), *module.named_buffers(recurse=False))
            if is_dense(each) and each.is_floating_point() and (each in constant or each.data_ptr() in frozen)
        ]

    @property
    def is_active(self) -> bool:
        """Whether the script has converted a weight, and has not converted it back yet."""
        return any(is_converted(each, device) for each, device in self._weights)

    @contextmanager
    def undone(self) -> Iterator[None]:
        """Give the model the dtypes and devices in which it is trained, until the end of the block."""
        if not self.is_active:
            yield
            return
        formats = _find_formats(self._model)
        _convert(self._model, self._formats)
        try:
            yield
        finally:
            _convert(self._model, formats)

    def restore_constants(self) -> None:
        """Undo the rounding of frozen parameters and constant buffers, which must stay the same on all peers."""
        for place in list(self._originals):
            module, name, original = place
            current = getattr(module, name, None)
            if isinstance(current, Tensor) and current.data_ptr() == original.data_ptr():
                continue
            if isinstance(current, Tensor) and _is_round_trip(original, current):
                current.data = original
            else:  # It is not constant after all, which other checks report.
                self._originals = [each for each in self._originals if each is not place]


def _is_round_trip(original: Tensor, current: Tensor) -> bool:
    if (current.dtype, current.device) != (original.dtype, original.device):
        return False
    dtypes = (original.dtype, torch.float16, torch.bfloat16)
    return any(torch.equal(original.to(dtype).to(original.dtype), current) for dtype in dtypes)


def _find_tensors(model: nn.Module) -> Tensors:
    return {**dict(model.named_parameters()), **dict(model.named_buffers(remove_duplicate=False))}


def _find_formats(model: nn.Module) -> Formats:
    return {name: (each.device, each.dtype) for name, each in _find_tensors(model).items()}


def _convert(model: nn.Module, formats: Formats) -> None:
    """Like ``model.to``, but with a device and a dtype for each tensor."""
    targets = {each: formats[name] for name, each in _find_tensors(model).items() if name in formats}
    targets |= {each.grad: targets[each] for each in model.parameters() if each.grad is not None and each in targets}
    model._apply(lambda each: each.to(*targets[each]) if each in targets else each)  # type: ignore[no-untyped-call]
