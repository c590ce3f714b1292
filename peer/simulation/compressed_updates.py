"""Compressed averaging of local updates, as used by the synchronous baselines.

Updates are flat vectors that are stacked into a tensor of shape (peers, parameters). Message sizes include all scales
and indices.
"""

from __future__ import annotations

import math

import torch
from torch import Tensor
from torch.nn import functional

BLOCK = 128
"""Number of 4-bit values that share one scale."""

CHUNK = 4096
"""Number of values among which SparseLoCo selects the largest."""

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


def sparsify_2bit(values: Tensor, density: float) -> tuple[Tensor, float]:
    """Keep the largest values of each chunk at 2 bits each, as in SparseLoCo (arXiv:2508.15706).

    One bit is the sign. The other selects the mean magnitude of either the larger or the smaller half of the kept
    values. The k indices among a chunk's n values take ⌈log2 C(n, k)⌉ bits, as in enumerative coding.

    Args:
        values: Tensor of shape (peers, parameters).
        density: Fraction of the values to keep. At least two values of each chunk are kept.

    Returns:
        The decoded values, which are zero where nothing was sent, and the size in bytes of one peer's message.
    """
    decoded = torch.zeros_like(values)
    size_bits = 0
    for chunk, target in zip(torch.split(values, CHUNK, 1), torch.split(decoded, CHUNK, 1), strict=True):
        size = chunk.shape[1]
        count = min(size, max(2, round(density * size)))
        magnitudes, indices = chunk.abs().topk(count)
        levels = torch.cat([half.mean(1, keepdim=True).expand_as(half) for half in magnitudes.chunk(2, 1)], 1)
        target.scatter_(1, indices, _round_scale(levels).copysign(chunk.gather(1, indices)))
        size_bits += 2 * count + 2 * SCALE_BITS + (math.comb(size, count) - 1).bit_length()
    return decoded, size_bits / 8


def _round_scale(scale: Tensor) -> Tensor:
    return scale.to(SCALE_DTYPE).to(scale.dtype)
