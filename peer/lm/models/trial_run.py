"""Finds the configs from which transformers builds a model that then fails in its forward pass."""

import sys
import traceback
import warnings
from typing import Any

import numpy as np
import torch
from torch import nn

from peer.errors import ConfigError
from peer.lm.models import causal_lm, configs
from peer.lm.models.hub_client import reason
from peer.lm.models.meta_models import count_elements
from peer.replica.state import is_out_of_memory
from peer.system import memory

PROBE_TOKENS = 4

_PORTABLE_PACKAGES = {"peer", "torch", "transformers", *sys.stdlib_module_names}
"""An error in any other package says nothing about the config, because optional kernels work only on a GPU."""


def check_model_runs(config: dict[str, Any], length: int) -> None:
    """Raise `ConfigError` if a config's model cannot compute the loss of a sequence of `length` tokens.

    The model is first tried on a few tokens, with weights that take no memory. It is refused only if it also fails
    with real weights at the full length. A model whose weights do not fit into this machine's memory is not tried.
    """
    with configs.quiet_transformers(), warnings.catch_warnings(action="ignore"):
        model = causal_lm.build_on_meta(config)
        if 4 * count_elements(model) > memory.max_bytes():
            return
        if not _find_failure(_fill_with_zeros(model), min(length, PROBE_TOKENS)):
            return
        if failure := _find_failure(causal_lm.build_model(config, seed=0), length):
            raise ConfigError(
                f"the model of this '{config['model_type']}' config cannot run ({failure}); check that its sizes fit "
                "together. For example, the number of attention heads must be a multiple of that of key-value heads"
            )


def _fill_with_zeros(model: nn.Module) -> nn.Module:
    """Move a model from the meta device to the CPU, where its tensors share one block of untouched pages."""
    size_bytes = max(each.nbytes for each in (*model.parameters(), *model.buffers()))
    zeros = torch.from_numpy(np.zeros(size_bytes, np.uint8))
    for module in model.modules():
        for name, meta in [*module.named_parameters(recurse=False), *module.named_buffers(recurse=False)]:
            tensor = zeros[: meta.nbytes].view(meta.dtype).view(meta.shape)
            setattr(module, name, nn.Parameter(tensor, False) if isinstance(meta, nn.Parameter) else tensor)
    return model


def _find_failure(model: nn.Module, length: int) -> str:
    """Return the error of a forward pass, or an empty string if there is none or if this machine is its cause."""
    tokens = torch.zeros((1, length), dtype=torch.int64)
    errors: tuple[type[Exception], ...] = configs.config_errors()
    try:
        with torch.no_grad(), torch.random.fork_rng(devices=[]):
            causal_lm.loss(model, tokens, tokens)
    except errors as error:
        modules = (frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_tb(error.__traceback__))
        if not is_out_of_memory(error) and all(each.partition(".")[0] in _PORTABLE_PACKAGES for each in modules):
            return reason(error)
    return ""
