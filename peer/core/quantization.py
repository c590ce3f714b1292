"""Blockwise and modulo quantization of floating-point tensors.

**Blockwise quantization** (`encode`, `decode`) is used when the receiver has no approximation of the values. Each block
of 64 values shares a bfloat16 scale s, which is chosen so that no value is clipped:

    sent: s and k = round(x / s)          decoded: s k

For normally distributed values, the error is 0.6% (int8) or 11% (int4) of a block's root mean square. Decoding is a
single multiplication that is exact in IEEE arithmetic, so the result is identical on every machine.

**Modulo quantization** (`encode_remainders`, `decode_difference`) follows Moniqua (Lu, De Sa, ICML 2020). It is used
when the receiver holds values x' that are close to x. Values are rounded to a grid with step size s, and only the
remainder modulo L = 2^bits is sent:

    k = ⌊x / s + ½⌋                       sent: k mod L
    c = (k − k') mod L, from −L/2 to L/2 − 1
    d = β s c                             estimate of x − x'

If the difference is smaller than L/2 − 1 grid steps, the error is less than one step and averages to zero over all
positions of x relative to the grid. If the difference is larger, it wraps around. In that case, d is unrelated to the
true difference, but the magnitude of d is at most s L/2.

If the grid is much coarser than the difference, c consists mostly of rounding noise. This noise is suppressed by the
shrinkage factor β of the optimal linear (Wiener) estimator. Let q be the mean of c². Normally distributed differences
with standard deviation τ s have q ≈ τ² + 1/6 for large τ, and q ≈ √(2/π) τ for small τ. The variance is therefore
estimated as τ² = π q² / 2 if q < 1/π, and as τ² = q − 1/(2π) otherwise. The shrinkage factor is then β = τ² / q. Each
group of values has its own step size.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Iterator
from enum import Enum
from math import prod

import torch
from torch import Tensor

from peer.core.framing import Buffer
from peer.errors import ProtocolError

BLOCK = 64


class Format(Enum):
    """Number format used by `encode`."""

    FP32 = "fp32"
    BF16 = "bf16"
    INT8 = "int8"
    INT4 = "int4"


CHUNK = 2**18
"""Number of values processed per chunk.

The chunk size is chosen so that a chunk fits in the CPU cache. It must be a multiple of `BLOCK`.
"""

_DTYPE = {
    Format.FP32: torch.float32,
    Format.BF16: torch.bfloat16,
    Format.INT8: torch.int8,
}
_WIDTH = {Format.FP32: 4, Format.BF16: 2, Format.INT8: 1}
_LEVELS = {Format.INT8: 127, Format.INT4: 7}

with warnings.catch_warnings():
    # Suppress PyTorch's one-time warning about read-only buffers. Decoded tensors are never modified.
    warnings.simplefilter("ignore")
    torch.frombuffer(b"\0", dtype=torch.uint8)


def encoded_bytes(format: Format, count: int) -> int:
    """Return the number of bytes needed to encode `count` values."""
    scales = 2 * -(-count // BLOCK) if format in _LEVELS else 0
    return scales + packed_bytes(4 if format is Format.INT4 else 8 * _WIDTH[format], count)


def encode(x: Tensor, format: Format) -> Buffer:
    """Encode a tensor of any shape, dtype and device in row-major order.

    The result may share memory with `x`, so `x` must not be modified afterward.

    Raises:
        ProtocolError: If the tensor contains non-finite values.
    """
    if format is Format.FP32:
        return _raw(x)
    flat, out = x.detach().reshape(-1), bytearray(encoded_bytes(format, x.numel()))
    for first in range(0, flat.numel(), CHUNK):
        chunk = flat[first : first + CHUNK].float()
        if format in _LEVELS:
            _encode_blocks(chunk, format, out, first, flat.numel())
        else:
            _check_finite(chunk, "the values computed by this peer contain NaN or infinity")
            _place(out, first * _WIDTH[format], chunk, _DTYPE[format])
    return out


def decode(payload: Buffer, format: Format, shape: tuple[int, ...]) -> Tensor:
    """Decode a payload into a float32 CPU tensor of the given shape.

    The result may share memory with the payload.

    Raises:
        ProtocolError: If the payload has the wrong size or contains non-finite values.
    """
    count = prod(shape)
    if len(payload) != encoded_bytes(format, count):
        raise ProtocolError("malformed", f"expected {encoded_bytes(format, count)} bytes, but got {len(payload)}")
    if not count:
        return torch.zeros(shape)
    if format not in _LEVELS:
        numbers = torch.frombuffer(payload, dtype=_DTYPE[format]).float()
        _check_finite(numbers, "the received values contain NaN or infinity")
        return numbers.view(shape)
    scales = torch.frombuffer(payload, dtype=torch.bfloat16, count=-(-count // BLOCK)).float()
    _check_finite(scales * 2 * _LEVELS[format], "the received values contain NaN or infinity")
    integers = torch.frombuffer(payload, dtype=torch.int8, offset=2 * len(scales))
    if format is Format.INT4:
        integers = _unpack_nibbles(integers).sub_(8)
    blocks = _pad(integers, BLOCK).view(-1, BLOCK).float().mul_(scales[:, None])
    return blocks.view(-1)[:count].view(shape)


def _encode_blocks(chunk: Tensor, format: Format, out: bytearray, first: int, count: int) -> None:
    levels, size, split = _LEVELS[format], chunk.numel(), 2 * -(-count // BLOCK)
    blocks = _pad(chunk, BLOCK).view(-1, BLOCK)
    # Increase the scale by 1/128 so that the largest value is not clipped after the scale is rounded to bfloat16.
    scales = (blocks.abs().amax(1) * ((1 + 2**-7) / levels)).bfloat16()
    wide = scales.float()[:, None]
    _check_finite(wide, "the values computed by this peer contain NaN or infinity")
    steps = (blocks / torch.where(wide > 0, wide, 1)).round_().clamp_(-levels, levels).view(-1)[:size]
    _place(out, 2 * (first // BLOCK), scales, torch.bfloat16)
    if format is Format.INT4:
        _place(out, split + first // 2, _pack_nibbles(steps.to(torch.int8).add_(8)), torch.int8)
    else:
        _place(out, split + first * _WIDTH[format], steps, _DTYPE[format])


def _raw(x: Tensor) -> Buffer:
    numbers = x.detach().float().cpu().contiguous().view(-1)
    if not len(numbers):
        return b""
    for chunk in torch.split(numbers, CHUNK):
        _check_finite(chunk, "the values computed by this peer contain NaN or infinity")
    return numbers.numpy().data.cast("B")


def _pad(flat: Tensor, multiple: int) -> Tensor:
    """Pad a tensor with zeros so that its length is divisible by `multiple`.

    No copy is made if the tensor is contiguous and needs no padding.
    """
    missing = -len(flat) % multiple
    return torch.nn.functional.pad(flat, (0, missing)) if missing else flat.contiguous()


def _pack_nibbles(nibbles: Tensor) -> Tensor:
    """Pack int8 values in the range [0, 15] two to a byte, with the low nibble first.

    The implementation uses int16 shifts because they are vectorized, whereas strided access is not.
    """
    pairs = _pad(nibbles, 2).view(torch.int16)
    return (pairs | (pairs >> 4)).to(torch.int8)


def _unpack_nibbles(packed: Tensor) -> Tensor:
    """Invert `_pack_nibbles`."""
    pairs = packed.view(torch.uint8).to(torch.int16)
    return pairs.bitwise_or_(pairs << 4).bitwise_and_(0x0F0F).view(torch.int8)


def _place(out: bytearray, offset: int, numbers: Tensor, dtype: torch.dtype) -> None:
    torch.frombuffer(out, dtype=dtype, offset=offset, count=numbers.numel()).copy_(numbers)


def _check_finite(numbers: Tensor, detail: str) -> None:
    if not math.isfinite(float(numbers.sum())) and not bool(torch.isfinite(numbers).all()):
        raise ProtocolError("non-finite", detail)


_REMAINDER_DTYPE = {4: torch.int8, 8: torch.int8, 16: torch.int16}
"""Integer dtype for each bit width of the remainders. The modulo operation is implemented by integer overflow."""

_MAX_STEPS = 2.0**22
"""Largest absolute grid index at which float32 can still represent half steps.

With a valid step size, grid indices never exceed this limit.
"""


def packed_bytes(bits: int, count: int) -> int:
    """Return the number of bytes needed to pack `count` remainders."""
    return -(-bits * count // 8)


def encode_remainders(x: Tensor, steps: Tensor, bits: int) -> bytearray:
    """Quantize a tensor of shape (groups, size) and return the remainders k mod L, packed group by group.

    `steps` has shape (groups,) and contains the positive step size s of each group.

    Raises:
        ProtocolError: If `x` contains non-finite values.
    """
    remainders = torch.empty(x.shape, dtype=_REMAINDER_DTYPE[bits])
    for first, last in _spans(x):
        remainders[first:last] = _rounded(x[first:last], steps[first:last])
    flat = remainders.view(-1)
    return bytearray((_pack_nibbles(flat & 15) if bits == 4 and len(flat) else flat).numpy().data)


def decode_difference(packed: bytearray | memoryview, own: Tensor, steps: Tensor, bits: int) -> Tensor:
    """Return the difference d between the partner's values and `own`.

    The result is a float32 CPU tensor of shape (groups, size).

    Raises:
        ProtocolError: If `packed` has the wrong size or `own` contains non-finite values.
    """
    if len(packed) != packed_bytes(bits, own.numel()):
        raise ProtocolError("malformed", f"expected {packed_bytes(bits, own.numel())} bytes, but got {len(packed)}")
    out = torch.empty(own.shape)
    if not own.numel():
        return out
    remainders = torch.frombuffer(bytearray(packed), dtype=_REMAINDER_DTYPE[bits])  # Copy to align the data.
    remainders = (_unpack_nibbles(remainders)[: own.numel()] if bits == 4 else remainders).view(own.shape)
    for first, last in _spans(own):
        wrapped = remainders[first:last].sub_(_rounded(own[first:last], steps[first:last]).to(remainders.dtype))
        c = out[first:last].copy_(wrapped.add_(8).bitwise_and_(15).sub_(8) if bits == 4 else wrapped)
        c.mul_((shrinkage_factor(c) * steps[first:last])[:, None])
    return out


def shrinkage_factor(c: Tensor) -> Tensor:
    """Return the shrinkage factor β for each group of `c` (groups × size) as a float32 tensor of shape (groups,)."""
    squares = c.float().square().mean(1)
    variance = torch.where(squares < 1 / math.pi, squares**2 * (math.pi / 2), squares - 1 / (2 * math.pi))
    return torch.where(squares > 0, variance / squares, squares)


def _spans(x: Tensor) -> Iterator[tuple[int, int]]:
    """Yield (begin, end) index ranges of consecutive groups, each small enough to fit in the CPU cache."""
    groups, size = x.shape
    height = max(1, CHUNK // max(1, size))
    return ((first, min(first + height, groups)) for first in range(0, groups, height))


def _rounded(x: Tensor, steps: Tensor) -> Tensor:
    """Return the grid indices k as an int32 tensor (groups × size)."""
    numbers = x.detach().float().cpu()
    if not bool(torch.isfinite(numbers.sum())):
        raise ProtocolError("non-finite", "the values computed by this peer contain NaN or infinity")
    whole = (numbers / steps[:, None]).clamp_(-_MAX_STEPS, _MAX_STEPS).add_(0.5).floor_()
    return whole.to(torch.int32)
