"""Builds a model on the meta device, and stops as soon as it exceeds the limits of `peer.lm.models.size_limits`."""

from collections.abc import Callable, Iterator
from contextvars import ContextVar
from functools import cache
from itertools import count

import torch
from torch import nn

from peer.errors import ConfigError
from peer.lm.models.size_limits import MAX_BUFFER_ELEMENTS, MAX_PARAMETERS, MAX_PARTS

_PARTS: ContextVar[Iterator[int] | None] = ContextVar("parts", default=None)
"""Counts the modules and parameters of the model that the current thread is building, if any."""


def build_within_limits(build: Callable[[], nn.Module]) -> nn.Module:
    """Call `build` on the meta device.

    Raises:
        ConfigError: If the model has too many parts or elements.
    """
    _register_hooks()
    token = _PARTS.set(count(1))
    try:
        with torch.device("meta"):
            model = build()
    finally:
        _PARTS.reset(token)
    limits = (
        ("parameters", dict(model.named_parameters()), MAX_PARAMETERS),
        ("buffers", dict(model.named_buffers()), MAX_BUFFER_ELEMENTS),
    )
    for kind, tensors, maximum in limits:
        if (elements := sum(each.numel() for each in tensors.values())) > maximum:
            name = max(tensors, key=lambda name: tensors[name].numel())
            raise ConfigError(
                f"the model's {kind} have {elements:,} elements, but the limit is {maximum:,}. The largest is '{name}' "
                f"of shape {tuple(tensors[name].shape)}; lower those sizes in the model's config"
            )
    return model


def count_elements(model: nn.Module) -> int:
    """Return the number of elements in a model's parameters and buffers."""
    return sum(each.numel() for each in (*model.parameters(), *model.buffers()))


@cache
def _register_hooks() -> None:
    """The hooks are never removed, because another thread may be iterating over them."""
    nn.modules.module.register_module_module_registration_hook(_count_part)
    nn.modules.module.register_module_parameter_registration_hook(_count_part)


def _count_part(owner: nn.Module, name: str, part: object) -> None:
    if torch.compiler.is_dynamo_compiling():  # A forward pass that slices a `ModuleList` registers modules, too.
        return
    if (parts := _PARTS.get()) is not None and next(parts) > MAX_PARTS:
        raise ConfigError(
            f"the model has more than {MAX_PARTS:,} modules and parameters, which is the limit; lower the number of "
            f"layers or experts in its config. The limit was reached at '{name}' of a {type(owner).__name__}"
        )
