"""Quantization: float numbers ⇄ bytes, in blocks or modulo a grid.

**In blocks** (`encode`, `decode`), for numbers that stand alone. 64 numbers share a bfloat16 scale s, so large that
nothing is clipped:

    sent: s and k = round(x / s)          decoded: s k

For normally distributed numbers the error is 0.6 % (int8) or 11 % (int4) of a block's root mean square. Decoding is one
multiplication, exact in IEEE arithmetic, so every machine decodes the same.

**Modulo a grid** (`encode_remainders`, `decode_difference`), for numbers x of which the receiver holds nearly equal
ones, x', after Moniqua (Lu, De Sa, ICML 2020). A grid has steps of size s, and only the remainder modulo L = 2^bits is
sent:

    k = ⌊x / s + ½⌋                       sent: k mod L
    c = (k − k') mod L, from −L/2 to L/2 − 1
    d = β s c                             estimate of x − x'

A difference below s (L/2 − 1) has an error below s, and none on average over where x lies between two grid points. A
larger one wraps around: then d is unrelated to it, but at most s L/2.

On a grid that is far wider than the difference, c is mostly rounding noise. The shrinkage factor β of the best linear
estimate (Wiener's) takes that out. With q the mean of c², normally distributed differences of standard deviation τ s
have q ≈ τ² + 1/6 for large τ, and q ≈ √(2/π) τ for small ones. So τ² = π q² / 2 below q = 1/π, its tangent q − 1/2π
above, and β = τ² / q. Numbers come in groups, each with its own step.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Iterator
from enum import Enum
from math import prod

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from peer.core.framing import Buffer
from peer.errors import ProtocolError

BLOCK = 64


class Format(Enum):
    """How `encode` represents numbers."""

    FP32 = "fp32"
    BF16 = "bf16"
    INT8 = "int8"
    INT4 = "int4"


CHUNK = 2**18
"""Numbers that are encoded or decoded at once, so that they stay in a cache; a multiple of `BLOCK`."""

_DTYPE = {
    Format.FP32: torch.float32,
    Format.BF16: torch.bfloat16,
    Format.INT8: torch.int8,
}
_WIDTH = {Format.FP32: 4, Format.BF16: 2, Format.INT8: 1}
_LEVELS = {Format.INT8: 127, Format.INT4: 7}

with warnings.catch_warnings():
    # torch warns once that the memory of bytes is read-only; decoded tensors are never written to
    warnings.simplefilter("ignore")
    torch.frombuffer(b"\0", dtype=torch.uint8)


def encoded_bytes(format: Format, count: int) -> int:
    """Return how many bytes `count` numbers take."""
    scales = 2 * -(-count // BLOCK)
    match format:
        case Format.FP32:
            return 4 * count
        case Format.BF16:
            return 2 * count
        case Format.INT8:
            return scales + count
        case Format.INT4:
            return scales + -(-count // 2)


def encode(x: Tensor, format: Format) -> Buffer:
    """Encode a tensor of any shape, dtype and device, row by row; raises `ProtocolError` when it is not finite.

    The result may share memory with x, which must not change any more.
    """
    if format is Format.FP32:
        return _raw(x)
    flat, out = x.detach().reshape(-1), bytearray(encoded_bytes(format, x.numel()))
    for first in range(0, flat.numel(), CHUNK):
        chunk = flat[first : first + CHUNK].float()
        if format in _LEVELS:
            _encode_blocks(chunk, format, out, first, flat.numel())
        else:
            _check_finite(chunk, "the values that this peer computed are not finite")
            _place(out, first * _WIDTH[format], chunk, _DTYPE[format])
    return out


def decode(payload: Buffer, format: Format, shape: tuple[int, ...]) -> Tensor:
    """Decode float32 numbers of a given shape, on the CPU; raises `ProtocolError` on a wrong size or non-finite ones.

    The result may share memory with the payload.
    """
    count = prod(shape)
    if len(payload) != encoded_bytes(format, count):
        raise ProtocolError("malformed", f"{len(payload)} bytes where {encoded_bytes(format, count)} encode {shape}")
    if not count:
        return torch.zeros(shape)
    if format not in _LEVELS:
        numbers = torch.frombuffer(payload, dtype=_DTYPE[format]).float()
        _check_finite(numbers, "the partner sent numbers that are not finite")
        return numbers.view(shape)
    scales = torch.frombuffer(payload, dtype=torch.bfloat16, count=-(-count // BLOCK)).float()
    _check_finite(scales * 2 * _LEVELS[format], "the partner sent numbers that are not finite")
    out = torch.empty(count)
    for first in range(0, count, CHUNK):
        size = min(CHUNK, count - first)
        steps = torch.nn.functional.pad(_steps(payload, format, first, size, count), (0, -size % BLOCK)).view(-1, BLOCK)
        steps.mul_(scales[first // BLOCK : first // BLOCK + len(steps), None])
        out[first : first + size] = steps.view(-1)[:size]
    return out.view(shape)


def _encode_blocks(chunk: Tensor, format: Format, out: bytearray, first: int, count: int) -> None:
    levels, size, split = _LEVELS[format], chunk.numel(), 2 * -(-count // BLOCK)
    blocks = torch.nn.functional.pad(chunk, (0, -size % BLOCK)).view(-1, BLOCK)
    # 1/128 more than needed, so that rounding the scale to bfloat16 never clips the largest number
    scales = (blocks.abs().amax(1) * ((1 + 2**-7) / levels)).bfloat16()
    wide = scales.float()[:, None]
    _check_finite(wide, "the values that this peer computed are not finite")
    steps = torch.where(wide > 0, blocks / wide, 0).round_().clamp_(-levels, levels).view(-1)[:size]
    _place(out, 2 * (first // BLOCK), scales, torch.bfloat16)
    if format is Format.INT4:
        nibbles = torch.nn.functional.pad((steps + 8).to(torch.uint8), (0, size % 2))
        _place(out, split + first // 2, nibbles[0::2] | (nibbles[1::2] << 4), torch.uint8)
    else:
        _place(out, split + first * _WIDTH[format], steps, _DTYPE[format])


def _raw(x: Tensor) -> Buffer:
    numbers = x.detach().float().cpu().contiguous().view(-1)
    if not len(numbers):
        return b""
    for chunk in torch.split(numbers, CHUNK):
        _check_finite(chunk, "the values that this peer computed are not finite")
    return numbers.numpy().data.cast("B")


def _steps(payload: Buffer, format: Format, first: int, size: int, count: int) -> Tensor:
    """Return the integers from `first` on, as float32."""
    split = 2 * -(-count // BLOCK)
    if format is Format.INT4:
        packed = torch.frombuffer(payload, dtype=torch.uint8, offset=split + first // 2, count=-(-size // 2))
        return torch.stack((packed & 15, packed >> 4), 1).view(-1)[:size].float() - 8
    offset = split + first * _WIDTH[format]
    return torch.frombuffer(payload, dtype=_DTYPE[format], offset=offset, count=size).float()


def _place(out: bytearray, offset: int, numbers: Tensor, dtype: torch.dtype) -> None:
    torch.frombuffer(out, dtype=dtype, offset=offset, count=numbers.numel()).copy_(numbers)


def _check_finite(numbers: Tensor, complaint: str) -> None:
    if not math.isfinite(float(numbers.sum())) and not bool(torch.isfinite(numbers).all()):
        raise ProtocolError("non-finite", complaint)


BITS = (4, 8, 16)

_CHUNK = 2**18
"""Numbers that are rounded at once, so that they stay in a cache."""

_MAX_STEPS = 2.0**22
"""Largest |k|: up to there float32 still has half steps, and valid steps are never smaller."""


def packed_bytes(bits: int, count: int) -> int:
    """Return how many bytes `count` remainders take."""
    return -(-bits * count // 8)


def encode_remainders(x: Tensor, steps: Tensor, bits: int) -> bytearray:
    """Return k mod L of x (groups × size), packed, group by group. steps (groups,): s, above 0.

    Raises `ProtocolError` when x is not finite.
    """
    rests, size = np.empty(x.numel(), np.uint16), x.shape[1]
    for first, last in _spans(x):
        rest = _rounded(x[first:last], steps[first:last]) & (2**bits - 1)
        rests[first * size : last * size] = rest.reshape(-1).numpy()
    return bytearray(_pack(rests, bits))


def decode_difference(packed: bytearray | memoryview, own: Tensor, steps: Tensor, bits: int) -> Tensor:
    """Return d, the partner's numbers minus own (groups × size), float32 on the CPU.

    Raises `ProtocolError` on a wrong size, and when the own numbers are not finite.
    """
    if len(packed) != packed_bytes(bits, own.numel()):
        shape = tuple(own.shape)
        raise ProtocolError("malformed", f"{len(packed)} bytes where {packed_bytes(bits, own.numel())} encode {shape}")
    half, size = 2 ** (bits - 1), own.shape[1]
    rests, out = _unpack(packed, bits, own.numel()), torch.empty(own.shape)
    for first, last in _spans(own):
        ours = _rounded(own[first:last], steps[first:last])
        theirs = torch.from_numpy(rests[first * size : last * size].astype(np.int32)).view_as(ours)
        c = theirs.sub_(ours).add_(half).bitwise_and_(2 * half - 1).sub_(half).float()
        out[first:last] = c.mul_((shrinkage_factor(c) * steps[first:last])[:, None])
    return out


def shrinkage_factor(c: Tensor) -> Tensor:
    """Return β of every group of c (groups × size), float32 (groups,)."""
    squares = c.float().square().mean(1)
    variance = torch.where(squares < 1 / math.pi, squares**2 * (math.pi / 2), squares - 1 / (2 * math.pi))
    return torch.where(squares > 0, variance / squares, squares)


def _spans(x: Tensor) -> Iterator[tuple[int, int]]:
    """Yield (begin, end) of consecutive groups that together stay in a cache."""
    groups, size = x.shape
    high = max(1, _CHUNK // max(1, size))
    return ((first, min(first + high, groups)) for first in range(0, groups, high))


def _rounded(x: Tensor, steps: Tensor) -> Tensor:
    """Return k, int32 (groups × size)."""
    numbers = x.detach().float().cpu()
    if not bool(torch.isfinite(numbers.sum())):
        raise ProtocolError("non-finite", "the values that this peer computed are not finite")
    whole = (numbers / steps[:, None]).clamp_(-_MAX_STEPS, _MAX_STEPS).add_(0.5).floor_()
    return whole.to(torch.int32)


def _pack(rests: NDArray[np.uint16], bits: int) -> bytes:
    if bits == 4:
        pairs = np.pad(rests.astype(np.uint8), (0, len(rests) % 2)).reshape(-1, 2)
        return (pairs[:, 0] | (pairs[:, 1] << np.uint8(4))).tobytes()
    return rests.astype("<u2" if bits == 16 else np.uint8).tobytes()


def _unpack(packed: bytearray | memoryview, bits: int, count: int) -> NDArray[np.uint8] | NDArray[np.uint16]:
    if bits == 16:
        return np.frombuffer(packed, "<u2")
    raw = np.frombuffer(packed, np.uint8)
    return raw if bits == 8 else np.stack((raw & np.uint8(15), raw >> np.uint8(4)), 1).reshape(-1)[:count]
