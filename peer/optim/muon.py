"""An optimizer that applies Muon to the matrices of hidden layers and AdamW to all other weights."""

from __future__ import annotations

import math
from collections import defaultdict
from typing import Any

import torch
from torch import Tensor

from peer.optim.adamw import MatrixOptimizer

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
    The state of each matrix also includes `exp_avg_sq`, a one-element tensor that holds the mean of AdamW's second
    moment. This value is used by the codec.
    """

    def step_matrices(self, matrices: list[Any], lr: float) -> None:
        """Take an orthogonalized momentum step on each matrix."""
        by_shape = defaultdict(list)
        for weight in matrices:
            by_shape[weight.shape].append(weight)
        for shape, weights in by_shape.items():
            count = max(1, MAX_BATCH_ELEMENTS // shape.numel())
            for start in range(0, len(weights), count):
                self._step_batch(weights[start : start + count], lr)

    def _step_batch(self, weights: list[Any], lr: float) -> None:
        """Update a batch of matrices that have the same shape."""
        momentum = self._inner.momentum or MOMENTUM
        updates = torch.stack([weight.grad for weight in weights])
        squares = torch.linalg.vector_norm(updates.flatten(1), dim=1, keepdim=True) ** 2 / weights[0].numel()
        for weight, update, square in zip(weights, updates, squares, strict=True):
            state = self.state[weight]
            if not state:
                state.update(momentum_buffer=torch.zeros_like(weight), exp_avg_sq=torch.zeros_like(square))
            state["exp_avg_sq"].lerp_(square, 1 - self._inner.beta2)
            state["momentum_buffer"].lerp_(update, 1 - momentum)
            update.lerp_(state["momentum_buffer"], momentum)  # Nesterov
        scale = 0.2 * math.sqrt(max(weights[0].shape))
        for weight, update in zip(weights, orthogonalize(updates, _matmul_dtype(updates.device)), strict=True):
            weight.mul_(1 - lr * self.param_groups[0]["weight_decay"]).add_(update, alpha=-lr * scale)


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


def _matmul_dtype(device: torch.device) -> torch.dtype:
    """Return a dtype that the device's tensor cores support, or float32 if it has none."""
    major = torch.cuda.get_device_capability(device)[0] if device.type == "cuda" else 0
    if major >= 8:
        return torch.bfloat16
    return torch.float16 if major == 7 else torch.float32
