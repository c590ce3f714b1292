"""Identifies the first batches of a training script, so that peers notice if they all train on the same ones.

A script that fixes its seed, or does not shuffle, reads the same batches on every peer. It then learns no more than one
peer would, and nothing else shows that. The peers may start at any time, so only the inputs themselves can be compared.
"""

import warnings
import zlib
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

MAX_STEPS = 32
"""Number of steps after which a script whose input does not change is given up on."""

MAX_ELEMENTS = 4096
"""Number of elements of an input that are read."""

SAME_BATCHES_ADVICE = (
    "Give each peer its own order of the data: call torch.manual_seed(opt.seed) after creating the optimizer, pass "
    "opt.seed to any other source of batches, or use DataLoader(dataset, sampler=peer.ShardSampler(opt, dataset))"
)

_COMPILE_WARNING = r"Using `torch\.compile\(module\)` when there are global hooks"


class BatchFingerprint:
    """Hashes the first two different inputs that a model is trained on after its first step.

    The inputs are read by a global forward hook, which is registered only from a step to the next forward pass. Unlike
    a hook of the model, it is not copied or pickled with the model. The first step is skipped, because that is when
    ``torch.compile`` would trace the hook. If the model is called only from compiled code, the value stays 0.

    Attributes:
        value: The 32-bit hash, or 0 if it is not known.
    """

    def __init__(self, model: nn.Module) -> None:
        self.value = 0
        self._modules = {id(each) for each in model.modules()}
        self._first: int | None = None
        self._steps = 0
        self._hook: RemovableHandle | None = None
        self._filter: Any = None

    def count_step(self) -> None:
        """Read the next input if more are needed. Call this method after each step."""
        if self._hook is not None:  # The hook has not seen the last forward pass.
            self._steps = MAX_STEPS
        self.stop()
        self._steps += 1
        if not self.value and self._steps < MAX_STEPS:
            warnings.filterwarnings("ignore", _COMPILE_WARNING)
            self._filter = warnings.filters[0]
            self._hook = nn.modules.module.register_module_forward_pre_hook(self._read_input)

    def stop(self) -> None:
        """Remove the hook until the next step."""
        hook, self._hook = self._hook, None
        if hook is not None:
            hook.remove()
            with suppress(ValueError):
                warnings.filters.remove(self._filter)  # type: ignore[attr-defined]

    def _read_input(self, module: nn.Module, args: tuple[Any, ...]) -> None:
        if torch.compiler.is_compiling() or not torch.is_grad_enabled():
            return
        is_model = id(module) in self._modules or id(module._modules.get("_orig_mod")) in self._modules
        if not is_model or (checksum := _hash_first_tensor(args)) is None:
            return
        self.stop()
        if self._first is None:
            self._first = checksum
        elif checksum != self._first:
            self.value = zlib.crc32(checksum.to_bytes(4), self._first)


def _hash_first_tensor(args: tuple[Any, ...]) -> int | None:
    """Return the checksum of a sample of the first argument that is a tensor, or None if none can be read."""
    tensor = next((each for each in args if type(each) is Tensor), None)
    if tensor is None or (tensor.is_cuda and torch.cuda.is_current_stream_capturing()):
        return None
    try:
        sample = tensor.detach().flatten()[:: 1 + tensor.numel() // MAX_ELEMENTS]
        return zlib.crc32(repr(sample.tolist()).encode())
    except RuntimeError:  # It is sparse, nested, or within a transform such as vmap.
        return None
