"""Measures the memory of a forward and backward pass with fake tensors, which allocate nothing."""

import weakref
from copy import deepcopy
from typing import Any

import torch
from torch import Tensor
from torch._subclasses.fake_tensor import FakeTensorMode
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from peer.lm.models.causal_lm import build_on_meta
from peer.lm.models.loss import NextTokenLoss, fuse_rms_norms


class PeakMemory(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """Records the peak memory of the tensors allocated inside a `with` block in `peak_bytes`."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.peak_bytes: int = 0
        self._bytes: int = 0
        self._storages: weakref.WeakSet[torch.UntypedStorage] = weakref.WeakSet()

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Run an operation and track the memory of its outputs."""
        inputs = {each.untyped_storage() for each in tree_leaves((args, kwargs)) if isinstance(each, Tensor)}
        result = func(*args, **(kwargs or {}))
        for tensor in tree_leaves(result):
            if not isinstance(tensor, Tensor):
                continue
            storage = tensor.untyped_storage()
            if storage not in inputs and storage not in self._storages:
                self._storages.add(storage)
                self._bytes += storage.nbytes()
                weakref.finalize(storage, self._free, storage.nbytes())
        self.peak_bytes = max(self.peak_bytes, self._bytes)
        return result

    def _free(self, size_bytes: int) -> None:
        self._bytes -= size_bytes


def trace_pass(config: dict[str, Any], sequences: int, length: int, dtype: torch.dtype, observer: Any) -> None:
    """Run a forward and backward pass on fake tensors inside the `observer` context."""
    model = build_on_meta(config)
    with FakeTensorMode():
        fakes = {
            id(each): torch.empty(each.shape, dtype=each.dtype, requires_grad=each.requires_grad)
            for each in (*model.parameters(), *model.buffers())
        }
        model = deepcopy(model, fakes)
        fuse_rms_norms(model)
        tokens = torch.zeros(sequences, length, dtype=torch.int64)
        with observer:
            with torch.autocast("cpu", dtype, enabled=dtype is not torch.float32):
                loss = NextTokenLoss(model)(tokens, tokens)
            loss.backward()
