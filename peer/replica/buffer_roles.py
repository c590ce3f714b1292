"""The role of each buffer of a model: averaged, local to each peer, or constant.

By default, the running statistics of normalization layers are averaged, and all other buffers must be constant. If a
script chooses another role, that role becomes part of the tensor's name, as in "quantizer.codebook@average". Names are
all that exchanges, downloads and checkpoints know of a model, so they need no further description of the roles, and
neither does an auxiliary peer. Peers that choose differently have different names, and therefore different models.
"""

import math
from collections.abc import Collection, Mapping
from difflib import get_close_matches
from fnmatch import fnmatchcase
from typing import Literal, get_args

import torch
from torch import Tensor

from peer.errors import ConfigError

BufferRole = Literal["average", "local"]

BufferRoles = Mapping[str, BufferRole]
"""The ``buffers`` argument of `peer.Optimizer`, whose keys are patterns for the names of buffers."""

_RUNNING_STATISTICS = ("running_mean", "running_var")

_BATCH_COUNTER = "num_batches_tracked"
"""BatchNorm's count of batches. It differs between peers, but does not affect the model's output."""


def is_statistic(name: str) -> bool:
    """Return whether a tensor is a running statistic, or another buffer that is averaged like one.

    These tensors have no gradients, so they get no outer momentum. They are never compressed, and exchanges interpolate
    them (see `peer.averaging.delta.StatisticsBatch`).
    """
    return name.endswith((*_RUNNING_STATISTICS, "@average"))


def norm_of_parameters(norms: Mapping[str, float]) -> float:
    """Combine the L2 norms of averaged tensors, keyed by name. The result is NaN if any of them is not finite.

    Running statistics are left out. They have the scale of the data, and can be far larger than the parameters.
    """
    if not all(map(math.isfinite, norms.values())):
        return math.nan
    return math.hypot(*(norm for name, norm in norms.items() if not is_statistic(name)))


def is_local(name: str) -> bool:
    """Return whether the script has declared that each peer has its own values of a buffer."""
    return name.endswith("@local")


def may_differ(name: str) -> bool:
    """Return whether peers with different values of a buffer still have the same model."""
    return is_local(name) or _BATCH_COUNTER in name


def strip_role(name: str) -> str:
    """Return the name of a tensor in the model's state_dict."""
    return name.removesuffix("@average").removesuffix("@local")


def add_roles(buffers: Mapping[str, Tensor], roles: BufferRoles) -> dict[str, str]:
    """Map the name of each buffer to a name that includes its role, unless that role is the default.

    Raises:
        ConfigError: If a role is unknown or does not suit a buffer, or if a pattern has no effect.
    """
    if not isinstance(roles, Mapping) or any(role not in get_args(BufferRole) for role in roles.values()):
        raise ConfigError(f"buffers must map names or patterns to 'average' or 'local', but got {roles!r}")
    deciding = {name: pattern for pattern in roles for name in buffers if fnmatchcase(name, pattern)}
    for pattern in roles:
        if pattern not in deciding.values():
            raise ConfigError(_explain_unused_pattern(pattern, buffers.keys()))
    names = {name: name for name in buffers}
    for name, pattern in deciding.items():
        role = roles[pattern]
        if _BATCH_COUNTER in name:
            continue
        if role == "average" and (dtype := buffers[name].dtype) != torch.float32:
            raise ConfigError(
                f"buffer '{name}' is {dtype}, but only float32 can be averaged; convert it, or add {name!r}: 'local' "
                "at the end of buffers"
            )
        if role == "local" or not is_statistic(name):
            names[name] = f"{name}@{role}"
    return names


def _explain_unused_pattern(pattern: str, names: Collection[str]) -> str:
    if any(fnmatchcase(name, pattern) for name in names):
        return f"'{pattern}' in buffers has no effect, because later patterns override it; move it to the end"
    similar = ", ".join(f"'{name}'" for name in get_close_matches(pattern, names, cutoff=0.0))
    advice = f"the most similar names are {similar}" if names else "this model has none, so remove the argument"
    return f"'{pattern}' in buffers matches no buffer in the model's state_dict; {advice}"


def describe_other_role(own: Collection[str], other: Collection[str]) -> str:
    """Describe a buffer that has different roles among the tensor names of two models, or return "" if none has."""

    def identify(name: str) -> str:
        return strip_role(name).rpartition("/")[2]  # A download's names begin with their part of the state.

    def describe(name: str) -> str:
        if is_local(name):
            return "local"
        return "averaged" if is_statistic(name) else "constant"

    others = {identify(name): describe(name) for name in other}
    for name in own:
        if (role := others.get(identify(name))) not in (None, describe(name)):
            return (
                f"buffer '{identify(name)}' is {describe(name)} here, but {role} there (the argument buffers must be "
                "the same on all peers, for the whole run)"
            )
    return ""
