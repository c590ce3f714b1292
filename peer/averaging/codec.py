"""Codecs, which let two peers compute the difference between their weights.

A codec works on a float32 matrix of shape (pieces, size), in which each row holds one piece of a tensor (see
`peer.averaging.slices`). Below, a is the matrix of the peer that acts as the *encoder*, and b is that of its partner.
Three messages, called legs, are sent:

    leg 1, b → a    sketch(b)
    leg 2, a → b    encode(a, leg 1)
    leg 3, b → a    reply(b, leg 2)
    both sides      Δ = decode(leg 3) ≈ a − b

Both sides decode the same bytes, so they apply the same delta even if the codec is lossy. All computation runs on the
device of the weights. Only the encoded bytes pass through the host.

The arithmetic uses only functions that NumPy and PyTorch have in common, from a namespace `xp` as in the array API
standard. On the CPU it runs in NumPy, which has a much lower overhead per call than PyTorch. For small pieces, that
overhead is most of the cost.
"""

from __future__ import annotations

import hashlib
import math
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, Protocol

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from peer.errors import ProtocolError
from peer.replica.state import upload

Buffer = bytes | bytearray | memoryview

Shape = tuple[int, int]
"""Number of pieces, and number of elements in each piece."""

Array = Any
"""A NumPy array on the CPU, or a tensor on any other device."""


class Codec(Protocol):
    """The interface of a codec.

    `seed` is known to both peers and differs between exchanges. Each method that reads a leg may assume that the leg
    has the size given by `leg_bytes`, and raises `ProtocolError` if the leg contains an invalid value.
    """

    @property
    def captured(self) -> float:
        """Typical fraction of the squared distance ‖a − b‖² that a delta removes."""

    def leg_bytes(self, shape: Shape) -> tuple[int, int, int]:
        """Return the exact size of each leg in bytes."""

    def sketch(self, b: Tensor, seed: bytes) -> bytes:
        """Return leg 1."""

    def encode(self, a: Tensor, sketch: Buffer, seed: bytes) -> bytes:
        """Return leg 2."""

    def reply(self, b: Tensor, encoded: Buffer, seed: bytes) -> bytes:
        """Return leg 3."""

    def norms(self, reply: Buffer, shape: Shape) -> list[float]:
        """Return the L2 norm of each row of the delta, without decoding the delta."""

    def decode(self, reply: Buffer, shape: Shape, seed: bytes, device: torch.device) -> Tensor:
        """Return the delta as a float32 tensor of the given shape."""


class Float32Codec:
    """Sends the weights and their difference without compression, using 32 bits per element in each direction."""

    captured = 1.0

    def leg_bytes(self, shape: Shape) -> tuple[int, int, int]:
        """Return the exact size of each leg in bytes."""
        return 0, 4 * math.prod(shape), 4 * math.prod(shape)

    def sketch(self, b: Tensor, seed: bytes) -> bytes:
        """Return an empty leg."""
        return b""

    def encode(self, a: Tensor, sketch: Buffer, seed: bytes) -> bytes:
        """Return a."""
        return _write_floats(a)

    def reply(self, b: Tensor, encoded: Buffer, seed: bytes) -> bytes:
        """Return a − b."""
        return _write_floats(_upload(_read_floats(encoded), b.device).view(b.shape) - b)

    def norms(self, reply: Buffer, shape: Shape) -> list[float]:
        """Return the L2 norm of each row of the delta."""
        return [float(np.linalg.norm(row.astype(np.float64))) for row in _read_floats(reply).reshape(shape)]

    def decode(self, reply: Buffer, shape: Shape, seed: bytes, device: torch.device) -> Tensor:
        """Return a − b."""
        return _upload(_read_floats(reply), device).view(shape)


class ValuesCodec(Float32Codec):
    """Lets each peer send its own values. A float32 difference would lose a value that is far smaller than the other.

    Legs 2 and 3 have the same format, so `norms` and `decode` accept either, and refer to the values of its sender.
    """

    def reply(self, b: Tensor, encoded: Buffer, seed: bytes) -> bytes:
        """Return b."""
        return _write_floats(b)


SKETCH_SIZE = 16
"""Number of values per piece from which the standard deviation σ of the difference is estimated."""

SKETCH_MAX = 2**15 - 1
MIN_SCALE = np.finfo(np.float32).tiny

ROUNDING_VARIANCE = 1 / 12
"""Variance of the rounding error, in squared grid steps."""

MIN_COHERENCE = 0.2
"""Smallest mean cosine of the residues at which a piece is decoded.

A lower value means that the grid was more than twice too fine, so the residues say little about the difference.
"""

OUTER_LEVEL = 1.510 / 0.4528
THRESHOLD = 0.9816
"""Ratio of the levels and decision threshold of the optimal 2-bit quantizer for a unit normal (Max, 1960)."""


@dataclass(frozen=True)
class ModuloCodec:
    """Computes the difference with a few bits per element, by default 3 in one direction and 2 in the other.

    Two peers' weights are much closer to each other than to zero, so the high bits of a are already known to the
    partner. The encoder therefore sends only the low bits, as in Moniqua (Lu and De Sa, arXiv:2002.11787):

        rotation    Both sides apply the same random orthogonal map to each piece. The rotated difference is close to
                    normal even if the original has heavy tails.
        leg 1       A few rotated values of b, from which the encoder estimates σ.
        leg 2       round(a / step) mod 8, where step = 0.95 σ.
        leg 3       The posterior mean of a − b, quantized to 2 bits, and the norm that minimizes the squared error.

    The delta is the projection of the posterior mean onto the transmitted direction, so it never increases the expected
    distance. The codec has no state, and works at any distance because σ is measured in each exchange.

    Attributes:
        encode_bits: Bits per element of leg 2, at most 4.
        reply_bits: Bits per element of leg 3, either 1 or 2.
        step: Grid step in units of σ. Differences of up to 2^(encode_bits − 1) steps are decoded without wrapping.
        captured: See `Codec`.
    """

    encode_bits: int = 3
    reply_bits: int = 2
    step: float = 0.95
    captured: float = 0.79

    def leg_bytes(self, shape: Shape) -> tuple[int, int, int]:
        """Return the exact size of each leg in bytes. Each leg starts with one float32 per piece."""
        pieces, size = shape
        groups = math.ceil(pieces * size / 8)
        sketch_bytes = 2 * pieces * min(size, SKETCH_SIZE)
        return 4 * pieces + sketch_bytes, 4 * pieces + self.encode_bits * groups, 4 * pieces + self.reply_bits * groups

    @np.errstate(all="ignore")
    def sketch(self, b: Tensor, seed: bytes) -> bytes:
        """Return a scale for each piece, followed by a sample of the rotated values as int16."""
        sample = _sample(_rotate(b, seed), seed, b.device)  # (pieces, SKETCH_SIZE)
        scales = np.maximum(np.abs(sample).max(1, keepdims=True) / np.float32(SKETCH_MAX), MIN_SCALE)
        rounded: NDArray[np.int16] = np.rint(sample / scales.astype(np.float64)).astype("<i2")
        return _write_floats(scales) + rounded.tobytes()

    @np.errstate(all="ignore")
    def encode(self, a: Tensor, sketch: Buffer, seed: bytes) -> bytes:
        """Return the grid step of each piece, followed by the residues, which are the low bits of its rounded values.

        The step is 0 if the sketch shows no difference between the two peers' copies of a piece.
        """
        pieces = a.shape[0]
        device = a.device
        scales, payload = _split_header(sketch, pieces)
        rotated = _rotate(a, seed)
        theirs = np.frombuffer(payload, "<i2").reshape(pieces, -1)
        # Rounding both samples to the same grid makes the difference exactly zero if the weights are equal.
        scales = np.maximum(scales, MIN_SCALE).astype(np.float64)
        difference = (np.rint(_sample(rotated, seed, device) / scales) - theirs) * scales
        steps = (self.step * np.sqrt(_row_mean(difference * difference))).astype(np.float32)
        xp = _namespace(rotated)
        grid = xp.round(rotated / _to_device(np.where(steps > 0, steps, np.float32(np.inf)), device))
        # Clipping prevents an overflow of int32 and does not change any residue. Both the bounds and every float32
        # beyond them are multiples of the modulus, so their residue is 0.
        residues = xp.asarray(grid.clip(-(2.0**30), 2.0**30), dtype=xp.int32) & (2**self.encode_bits - 1)
        return _write_floats(steps) + _pack(residues, self.encode_bits)

    @np.errstate(all="ignore")
    def reply(self, b: Tensor, encoded: Buffer, seed: bytes) -> bytes:
        """Return the norm of each piece's delta, followed by the codes of its direction."""
        pieces, size = b.shape
        header, payload = _split_header(encoded, pieces)
        steps = _to_device(header, b.device)
        residues = _unpack(payload, self.encode_bits, (pieces, size), b.device)
        xp = _namespace(residues)
        offsets = xp.asarray(residues, dtype=xp.float32) - _rotate(b, seed) / steps
        estimate = _posterior_mean(offsets, 2**self.encode_bits)  # in grid steps
        codes = xp.asarray(estimate > 0, dtype=xp.int32)
        if self.reply_bits == 2:
            squares = estimate * estimate
            codes = 2 * codes + (squares > THRESHOLD**2 * _row_mean(squares))
        norms = (estimate * _direction(codes, self.reply_bits)).sum(1, keepdims=True) * steps
        return _write_floats(norms) + _pack(codes, self.reply_bits)

    def norms(self, reply: Buffer, shape: Shape) -> list[float]:
        """Return the L2 norm of each row of the delta, as stated in the header of leg 3.

        A partner cannot understate a norm to evade a refusal, because `decode` scales each row to the stated norm.
        """
        norms: list[float] = _split_header(reply, shape[0])[0].ravel().tolist()
        return norms

    @np.errstate(all="ignore")
    def decode(self, reply: Buffer, shape: Shape, seed: bytes, device: torch.device) -> Tensor:
        """Return the delta as a float32 tensor of the given shape."""
        norms, payload = _split_header(reply, shape[0])
        rotated = _direction(_unpack(payload, self.reply_bits, shape, device), self.reply_bits)
        rotated *= _to_device(norms, device)
        delta = _hartley(rotated)
        delta *= _to_device(_hash_signs(shape[1], seed), device)
        return _as_tensor(delta)


CODECS: dict[str, Codec] = {"modulo": ModuloCodec(), "none": Float32Codec()}
"""The values of `ExchangeConfig.codec`."""

ONE_BIT_CODECS = {**CODECS, "modulo": ModuloCodec(encode_bits=4, reply_bits=1, step=0.6, captured=0.6)}
"""Variants of `CODECS` in which the encoder sends 4 bits per element, and its partner replies with 1 bit.

The partner removes more of the distance per bit that it uploads. They are used if the encoder has upload to spare.
"""

ONE_BIT_RATIO = 4
"""Ratio of the partner's download to its upload with `ONE_BIT_CODECS`."""


def _posterior_mean(offsets: Array, modulus: int) -> Array:
    """Estimate a normal difference from its rounded value, which is known only modulo `modulus`.

    The variance of each row is measured rather than assumed, using E[cos(ω x)] = exp(−ω² σ² / 2). A row is set to zero
    if its grid was too fine, or if its step is 0.

    Args:
        offsets: Array of shape (pieces, size), in grid steps.
        modulus: Number of grid steps after which the offsets wrap around.
    """
    xp = _namespace(offsets)
    omega = 2 * math.pi / modulus
    nearest = offsets - modulus * xp.round(offsets / modulus)
    coherence = _row_mean(xp.cos(omega * nearest))
    variance = (-2 / omega**2 * xp.log(coherence)).clip(min=ROUNDING_VARIANCE)
    has_wrapped = 0.5 + 0.5 * xp.tanh((abs(nearest) - modulus / 2) * (modulus / 2 / variance))  # a probability
    unwrapped = nearest - modulus * xp.sign(nearest) * has_wrapped
    return xp.where(coherence > MIN_COHERENCE, (1 - ROUNDING_VARIANCE / variance) * unwrapped, 0.0)


def _direction(codes: Array, bits: int) -> Array:
    """Map each row of codes to a unit vector. The high bit is the sign, and a second bit selects the level."""
    xp = _namespace(codes)
    if bits == 1:
        return (xp.asarray(codes, dtype=xp.float32) - 0.5) * (2 / math.sqrt(codes.shape[1]))
    levels = 1 + (OUTER_LEVEL - 1) * xp.asarray(codes & 1, dtype=xp.float32)
    levels *= xp.asarray((codes & 2) - 1, dtype=xp.float32)
    levels /= xp.sqrt((levels * levels).sum(1, keepdims=True))
    return levels


def _row_mean(rows: Array) -> Array:
    return rows.sum(1, keepdims=True) / rows.shape[1]


# ------------------------------------------------------------------ the columns of a basis

DIRECTION_BITS = 3
"""Bits per element with which a basis is sent (see `peer.averaging.projection`)."""

DIRECTION_STEP = 0.586
"""Step of the optimal uniform 3-bit quantizer for a unit normal (Max, 1960), which keeps 96% of the variance."""


def directions_bytes(shape: Shape) -> int:
    """Return the size of the result of `quantize_directions`."""
    return DIRECTION_BITS * math.ceil(math.prod(shape) / 8)


def quantize_directions(rows: Tensor, seed: bytes) -> bytes:
    """Encode unit vectors, which are the rows of a matrix on the CPU. A rotation makes their values nearly normal."""
    levels = np.floor(np.nan_to_num(_rotate(rows, seed)) * (math.sqrt(rows.shape[1]) / DIRECTION_STEP))
    return _pack((levels + 2 ** (DIRECTION_BITS - 1)).clip(0, 2**DIRECTION_BITS - 1).astype(np.int32), DIRECTION_BITS)


def dequantize_directions(payload: Buffer, shape: Shape, seed: bytes) -> Tensor:
    """Decode the result of `quantize_directions` into a float64 matrix on the CPU.

    The rows have the encoded directions, but are not normalized. They are finite and nonzero for any payload.
    """
    levels = _unpack(payload, DIRECTION_BITS, shape, torch.device("cpu")) - (2**DIRECTION_BITS - 1) / 2
    return _as_tensor(_hartley(levels) * _hash_signs(shape[1], seed))


# ------------------------------------------------------------------ the random rotation


def _rotate(rows: Tensor, seed: bytes) -> Array:
    """Flip the signs of random columns and apply the Hartley transform, which spreads each value over its row."""
    return _hartley(_as_array(rows) * _to_device(_hash_signs(rows.shape[1], seed), rows.device))


def _hartley(rows: Array) -> Array:
    """Apply the orthonormal discrete Hartley transform to each row. The transform is its own inverse."""
    spectrum = _as_array(torch.fft.fft(_as_tensor(rows), norm="ortho"))
    return spectrum.real - spectrum.imag


@lru_cache(maxsize=8)  # Each leg of an exchange needs the same signs, once per batch.
def _hash_signs(size: int, seed: bytes) -> NDArray[np.int8]:
    """Return `size` random values from {−1, 1}. They come from a hash, so they are the same on every machine."""
    digest = hashlib.shake_256(b"signs" + seed).digest(math.ceil(size / 8))
    return 2 * np.unpackbits(np.frombuffer(digest, np.uint8), count=size).view(np.int8) - 1


def _sample(rows: Array, seed: bytes, device: torch.device) -> NDArray[np.float32]:
    """Return `SKETCH_SIZE` random columns, or all columns of a narrower matrix."""
    if rows.shape[1] > SKETCH_SIZE:
        draws = np.frombuffer(hashlib.shake_256(b"sample" + seed).digest(4 * SKETCH_SIZE), "<u4")
        rows = rows[:, _to_device(draws.astype(np.int64) % rows.shape[1], device)]
    return _check_finite(_to_host(rows))


# ------------------------------------------------------------------ bytes


def _pack(codes: Array, bits: int) -> bytes:
    """Pack int32 from [0, 2^bits) in row-major order. Each group of 8 is a little-endian number of `bits` bytes."""
    words = codes.reshape(-1)
    if padding := -words.shape[0] % 8:
        words = _as_array(torch.nn.functional.pad(_as_tensor(words), (0, padding)))
    for width in (bits, 2 * bits, 4 * bits):
        words = words[::2] | (words[1::2] << width)
    return _to_host(words).astype("<i4", copy=False).view(np.uint8).reshape(-1, 4)[:, :bits].tobytes()


def _unpack(payload: Buffer, bits: int, shape: Shape, device: torch.device) -> Array:
    """Invert `_pack`, returning an int32 array of the given shape."""
    padded = bytes(payload) + bytes(4 - bits)
    # Each word also reads the first bytes of the next group, which the mask removes.
    words = np.ndarray((len(payload) // bits, 1), "<i4", padded, strides=(bits, 4))
    shifts = np.arange(0, 8 * bits, bits, dtype=np.int32)
    codes = (_to_device(words, device) >> _to_device(shifts, device)) & (2**bits - 1)
    return codes.reshape(-1)[: math.prod(shape)].reshape(shape)


def _split_header(leg: Buffer, pieces: int) -> tuple[NDArray[np.float32], memoryview]:
    """Split a leg into its non-negative float32 header of shape (pieces, 1) and the remaining bytes."""
    header = np.frombuffer(leg, "<f4", pieces)
    if not all(0 <= value < math.inf for value in header.tolist()):
        _check_finite(header)
        raise ProtocolError("malformed", "the partner sent a negative scale")
    return header[:, None], memoryview(leg)[4 * pieces :]


@np.errstate(over="ignore")
def _write_floats(values: Array) -> bytes:
    return _check_finite(_to_host(values).astype("<f4", copy=False)).tobytes()


def _read_floats(payload: Buffer) -> NDArray[np.float32]:
    return _check_finite(np.frombuffer(payload, "<f4"))


def _check_finite(values: NDArray[np.float32]) -> NDArray[np.float32]:
    if not np.isfinite(values).all():
        raise ProtocolError("non-finite", "the exchanged weights contain NaN or infinity")
    return values


# ------------------------------------------------------------------ arrays


def _namespace(array: Array) -> Any:
    return np if isinstance(array, np.ndarray) else torch


def _as_array(tensor: Tensor) -> Array:
    return tensor.numpy() if tensor.is_cpu else tensor


def _as_tensor(array: Array) -> Tensor:
    return torch.from_numpy(array) if isinstance(array, np.ndarray) else array


def _to_host(array: Array) -> NDArray[Any]:
    return array if isinstance(array, np.ndarray) else array.cpu().numpy()


def _to_device(array: NDArray[Any], device: torch.device) -> Array:
    return array if device.type == "cpu" else _upload(array, device)


def _upload(array: NDArray[Any], device: torch.device) -> Tensor:
    return upload(torch.from_numpy(array.copy()), device)
