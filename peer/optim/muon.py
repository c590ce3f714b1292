"""An optimizer that applies Muon to the matrices of hidden layers and AdamW to all other weights."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import Any, TypeVar

import torch
from torch import Tensor

from peer.core.state import Tensors
from peer.optim.adamw import MatrixOptimizer, as_wide
from peer.optim.inner import InnerConfig

Key = TypeVar("Key")

MOMENTUM = 0.95
COEFFICIENTS = (3.4445, -4.775, 2.0315)
STEPS = 5
EPSILON = 1e-7
"""`MOMENTUM`, `COEFFICIENTS`, `STEPS` and `EPSILON` match the defaults of `torch.optim.Muon`."""

MAX_BATCH_ELEMENTS = 1 << 23
"""Maximum number of elements in a batch of matrices that are orthogonalized together. This limits memory usage."""


class Muon(MatrixOptimizer):
    """The algorithm of `torch.optim.Muon`, combined with AdamW for all weights except the hidden matrices.

    This class does not use PyTorch's implementation, which processes one matrix at a time and always computes in
    bfloat16. Most CPUs and older GPUs support bfloat16 only through slow emulation. Updates are scaled to the typical
    magnitude of AdamW updates ("match_rms_adamw"), so both optimizers can use the same learning rate and weight decay.
    """

    def __init__(self, weights: Tensors, inner: InnerConfig, seed: int = 0) -> None:
        super().__init__(weights, inner, seed)
        self.param_groups[0]["momentum"] = inner.momentum or MOMENTUM

    def step_matrices(self, matrices: list[Any], lr: float) -> None:
        """Take an orthogonalized momentum step on each matrix."""
        for batch in batch_by_shape(dict(enumerate(matrices))):
            self._step_batch([matrices[index] for index in batch], lr)

    def _step_batch(self, weights: list[Any], lr: float) -> None:
        """Update a batch of matrices that have the same shape up to a transposition."""
        momentum = self.param_groups[0]["momentum"]
        for weight in weights:
            if not self.state[weight]:
                self.state[weight]["momentum_buffer"] = torch.zeros_like(weight)
        buffers = [self.state[weight]["momentum_buffer"] for weight in weights]
        gradients = [weight.grad for weight in weights]
        torch._foreach_lerp_(buffers, gradients, 1 - momentum)
        updates = torch.stack([as_wide(each) for each in gradients])
        torch._foreach_lerp_(updates.unbind(), [as_wide(each) for each in buffers], momentum)  # Nesterov
        updates = orthogonalize(updates, matmul_dtype(updates.device))
        scale = 0.2 * math.sqrt(max(weights[0].shape))
        torch._foreach_mul_(weights, 1 - lr * self.param_groups[0]["weight_decay"])
        torch._foreach_add_([as_wide(each) for each in weights], updates.unbind(), alpha=-lr * scale)


def batch_by_shape(matrices: Mapping[Key, Tensor]) -> Iterator[list[Key]]:
    """Yield the keys of batches of matrices that have the same shape up to a transposition."""
    by_shape = defaultdict(list)
    for key, matrix in matrices.items():
        by_shape[min(matrix.shape), max(matrix.shape)].append(key)
    for (rows, columns), keys in by_shape.items():
        count = max(1, MAX_BATCH_ELEMENTS // (rows * columns))
        for start in range(0, len(keys), count):
            yield keys[start : start + count]


def orthogonalize(matrices: Tensor, dtype: torch.dtype) -> Tensor:
    """Approximately orthogonalize a batch of matrices using Newton-Schulz iteration.

    Args:
        matrices: A float32 tensor of shape (batch, rows, columns).
        dtype: Data type used for the computation and the result. The matrices are normalized first, so the range of
            float16 is sufficient.
    """
    is_tall = matrices.shape[1] > matrices.shape[2]
    norms = torch.linalg.vector_norm(matrices, dim=(1, 2), keepdim=True).clamp(min=EPSILON)
    wide: Tensor = ((matrices.mT if is_tall else matrices) / norms).to(dtype)
    a, b, c = COEFFICIENTS
    for _ in range(STEPS):
        gram = wide @ wide.mT
        wide = torch.baddbmm(wide, torch.baddbmm(gram, gram, gram, beta=b, alpha=c), wide, beta=a)
    return wide.mT if is_tall else wide


def matmul_dtype(device: torch.device) -> torch.dtype:
    """Return a dtype that the device's tensor cores support, or float32 if it has none."""
    major = torch.cuda.get_device_capability(device)[0] if device.type == "cuda" else 0
    if major >= 8:
        return torch.bfloat16
    return torch.float16 if major == 7 else torch.float32
