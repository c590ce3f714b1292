"""Compressed averaging of local updates, as used by the synchronous baselines.

Updates are flat vectors that are stacked into a tensor of shape (peers, parameters). Message sizes include the scales.
"""

from __future__ import annotations

import math

import torch
from torch import Tensor
from torch.nn import functional

BLOCK = 128
"""Number of 4-bit values that share one scale."""

SCALE_DTYPE = torch.bfloat16
SCALE_BITS = torch.finfo(SCALE_DTYPE).bits


def quantize_4bit(values: Tensor) -> Tensor:
    """Round each block of the last dimension to 16 evenly spaced levels between ± its largest magnitude."""
    size = values.shape[-1]
    blocks = torch.unflatten(functional.pad(values, (0, -size % BLOCK)), -1, (-1, BLOCK))
    step = _round_scale(blocks.abs().amax(-1, keepdim=True) / 7.5)
    codes = (blocks / step.clamp(min=torch.finfo(step.dtype).tiny)).floor().clamp(-8, 7)
    return ((codes + 0.5) * step).flatten(-2)[..., :size]


def all_reduce_4bit(updates: Tensor, has_server: bool = False) -> tuple[Tensor, float]:
    """Average the updates with a sharded all-reduce whose messages have 4 bits per value (MuLoCo, arXiv:2505.23725).

    Each peer owns an equal share of the blocks. In the reduce-scatter, it receives the other peers' quantized values of
    these blocks. In the all-gather, it sends their quantized mean back. Each value is therefore quantized twice. A
    parameter server has the upload to return the mean without quantizing it.

    Returns:
        The mean that all peers receive, and the size in bytes of one quantized update.
    """
    size = updates.shape[1]
    size_bits = 4 * size + SCALE_BITS * math.ceil(size / BLOCK)
    mean = quantize_4bit(updates).mean(0)
    return mean if has_server else quantize_4bit(mean), size_bits / 8


def _round_scale(scale: Tensor) -> Tensor:
    return scale.to(SCALE_DTYPE).to(scale.dtype)
