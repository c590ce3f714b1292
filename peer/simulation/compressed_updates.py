"""Compressed averaging of local updates, as used by the synchronous baselines.

Updates are flat vectors that are stacked into a tensor of shape (peers, parameters). Message sizes include the scales.
"""

import math
from collections.abc import Sequence

import torch
from torch import Tensor
from torch.nn import functional

from peer.averaging.codec import INNER_LEVEL, OUTER_LEVEL, THRESHOLD

BLOCK = 128
"""Number of values that share one scale."""

SCALE_DTYPE = torch.bfloat16
SCALE_BITS = torch.finfo(SCALE_DTYPE).bits


def quantize_4bit(values: Tensor) -> Tensor:
    """Round each block of the last dimension to 16 evenly spaced levels between ± its largest magnitude."""
    blocks = _split_into_blocks(values)
    step = _round_scale(blocks.abs().amax(-1, keepdim=True) / 7.5)
    codes = (blocks / step.clamp(min=torch.finfo(step.dtype).tiny)).floor().clamp(-8, 7)
    return ((codes + 0.5) * step).flatten(-2)[..., : values.shape[-1]]


def quantize_2bit(values: Tensor) -> Tensor:
    """Round each block of the last dimension to the levels that suit a normal, with the scale that fits it best."""
    blocks = _split_into_blocks(values)
    is_outer = blocks.square() > THRESHOLD**2 * blocks.square().mean(-1, keepdim=True)
    levels = torch.where(is_outer, float(OUTER_LEVEL), float(INNER_LEVEL)).copysign(blocks)
    scale = _round_scale((blocks * levels).sum(-1, keepdim=True) / levels.square().sum(-1, keepdim=True))
    return (levels * scale).flatten(-2)[..., : values.shape[-1]]


def quantized_bytes(size: int, bits: int) -> float:
    """Return the size of a message with `size` values of `bits` bits."""
    return (bits * size + SCALE_BITS * math.ceil(size / BLOCK)) / 8


def all_reduce_4bit(updates: Tensor, has_server: bool = False) -> Tensor:
    """Average the updates with a sharded all-reduce whose messages have 4 bits per value (MuLoCo, arXiv:2505.23725).

    Each peer owns an equal share of the blocks. In the reduce-scatter, it receives the other peers' quantized values of
    these blocks. In the all-gather, it sends their quantized mean back. Each value is therefore quantized twice. A
    parameter server has the upload to return the mean without quantizing it.
    """
    mean = quantize_4bit(updates).mean(0)
    return mean if has_server else quantize_4bit(mean)


class ErrorFeedback:
    """Averages one part of the model like `all_reduce_4bit`, but with 2 bits per value.

    Each sender adds what its last message has left out to its next one (Seide et al., 2014). So do the owners.
    """

    def __init__(self) -> None:
        self._errors: dict[int, Tensor] = {}
        self._owners_error = torch.zeros(())

    def all_reduce(self, peers: Sequence[int], updates: Tensor, has_server: bool = False) -> Tensor:
        """Return the mean that all peers receive. A peer that takes no part loses its error."""
        due = torch.stack([each + self._errors.get(peer, 0.0) for peer, each in zip(peers, updates, strict=True)])
        sent = quantize_2bit(due)
        self._errors = dict(zip(peers, due - sent, strict=True))
        if has_server:
            return sent.mean(0)
        due = sent.mean(0) + self._owners_error
        mean = quantize_2bit(due)
        self._owners_error = due - mean
        return mean


def _split_into_blocks(values: Tensor) -> Tensor:
    return torch.unflatten(functional.pad(values, (0, -values.shape[-1] % BLOCK)), -1, (-1, BLOCK))


def _round_scale(scale: Tensor) -> Tensor:
    return scale.to(SCALE_DTYPE).to(scale.dtype)
