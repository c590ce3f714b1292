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
"""

from __future__ import annotations

import hashlib
import math
from dataclasses import dataclass
from functools import lru_cache
from typing import Protocol

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from peer.errors import ProtocolError
from peer.replica.state import upload

Buffer = bytes | bytearray | memoryview

Shape = tuple[int, int]
"""Number of pieces, and number of elements in each piece."""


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
        return _write_floats(_to_device(_read_floats(encoded), b.device).view(b.shape) - b)

    def norms(self, reply: Buffer, shape: Shape) -> list[float]:
        """Return the L2 norm of each row of the delta."""
        return [float(np.linalg.norm(row.astype(np.float64))) for row in _read_floats(reply).reshape(shape)]

    def decode(self, reply: Buffer, shape: Shape, seed: bytes, device: torch.device) -> Tensor:
        """Return a − b."""
        return _to_device(_read_floats(reply), device).view(shape)


SKETCH_SIZE = 16
"""Number of values per piece from which the standard deviation σ of the difference is estimated."""

SKETCH_MAX = 2**15 - 1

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

    @torch.inference_mode()
    def sketch(self, b: Tensor, seed: bytes) -> bytes:
        """Return a scale for each piece, followed by a sample of the rotated values as int16."""
        sample = _sample(_rotate(b, seed), seed)  # (pieces, SKETCH_SIZE)
        scales = np.abs(sample).max(1, keepdims=True) / np.float32(SKETCH_MAX)
        scales = scales.clip(min=np.finfo(np.float32).tiny)
        rounded: NDArray[np.int16] = np.rint(sample / scales.astype(np.float64)).astype("<i2")
        return _write_floats(scales) + rounded.tobytes()

    @torch.inference_mode()
    def encode(self, a: Tensor, sketch: Buffer, seed: bytes) -> bytes:
        """Return the grid step of each piece, followed by the residues. A step of 0 marks a piece that is equal."""
        scales, payload = _split_header(sketch, len(a))
        rotated = _rotate(a, seed)
        theirs = np.frombuffer(payload, "<i2").reshape(len(a), -1)
        # Rounding both samples to the same grid makes the difference exactly zero if the weights are equal.
        scales = scales.astype(np.float64).clip(min=np.finfo(np.float32).tiny)
        difference = (np.rint(_sample(rotated, seed) / scales) - theirs) * scales
        steps = self.step * np.sqrt(np.square(difference).mean(1, keepdims=True))
        header = _write_floats(steps)
        residues = (
            (rotated / _to_device(_read_floats(header), a.device)[:, None]).round_().remainder_(2**self.encode_bits)
        )
        return header + _pack(residues.nan_to_num_(0.0), self.encode_bits)

    @torch.inference_mode()
    def reply(self, b: Tensor, encoded: Buffer, seed: bytes) -> bytes:
        """Return the norm of each piece's delta, followed by the codes of its direction."""
        header, payload = _split_header(encoded, len(b))
        steps = _to_device(header, b.device)
        residues = _unpack(payload, self.encode_bits, (b.shape[0], b.shape[1]), b.device)
        estimate = _posterior_mean(residues - _rotate(b, seed) / steps, 2**self.encode_bits)  # in grid steps
        codes = (estimate > 0).int()
        if self.reply_bits == 2:
            codes = 2 * codes + (estimate.abs() > THRESHOLD * estimate.square().mean(1, keepdim=True).sqrt()).int()
        norms = (estimate * _direction(codes, self.reply_bits)).sum(1, keepdim=True) * steps
        return _write_floats(norms) + _pack(codes, self.reply_bits)

    def norms(self, reply: Buffer, shape: Shape) -> list[float]:
        """Return the L2 norm of each row of the delta. A partner cannot understate it, because `decode` uses it."""
        return [float(norm) for norm in _split_header(reply, shape[0])[0].ravel()]

    def decode(self, reply: Buffer, shape: Shape, seed: bytes, device: torch.device) -> Tensor:
        """Return the delta as a float32 tensor of the given shape."""
        norms, payload = _split_header(reply, shape[0])
        rotated = _direction(_unpack(payload, self.reply_bits, shape, device), self.reply_bits) * _to_device(
            norms, device
        )
        return _hartley(rotated).mul_(_signs(shape[1], seed, device))


CODECS: dict[str, Codec] = {"modulo": ModuloCodec(), "none": Float32Codec()}
"""The values of `ExchangeConfig.codec`."""

ONE_BIT_CODECS = {**CODECS, "modulo": ModuloCodec(encode_bits=4, reply_bits=1, step=0.6, captured=0.6)}
"""Their variants for an encoder that has upload to spare, which give its partner more mixing per uploaded bit."""

ONE_BIT_RATIO = 4
"""Ratio of the partner's download to its upload with `ONE_BIT_CODECS`."""


def _posterior_mean(offsets: Tensor, modulus: int) -> Tensor:
    """Estimate a normal difference from its rounded value, which is known only modulo `modulus`.

    The variance of each row is measured rather than assumed, using E[cos(ω x)] = exp(−ω² σ² / 2). A row is set to zero
    if its grid was too fine, or if its step is 0.

    Args:
        offsets: Tensor of shape (pieces, size), in grid steps.
        modulus: Number of grid steps after which the offsets wrap around.
    """
    omega = 2 * math.pi / modulus
    nearest = (offsets + modulus / 2).remainder_(modulus).sub_(modulus / 2)
    coherence = (omega * nearest).cos_().mean(1, keepdim=True)
    variance = (-2 / omega**2 * coherence.log()).clamp(min=ROUNDING_VARIANCE)
    has_wrapped = (nearest.abs() - modulus / 2).mul_(modulus / variance).sigmoid_()  # a probability
    unwrapped = nearest - modulus * nearest.sign() * has_wrapped
    return torch.where(coherence > MIN_COHERENCE, (1 - ROUNDING_VARIANCE / variance) * unwrapped, 0.0)


def _direction(codes: Tensor, bits: int) -> Tensor:
    """Map each row of codes to a unit vector. The high bit is the sign, and a second bit selects the level."""
    if bits == 1:
        return (codes - 0.5).mul_(2 / math.sqrt(codes.shape[1]))
    levels = ((codes & 2) - 1) * (1 + (OUTER_LEVEL - 1) * (codes & 1).float())
    return levels.div_(levels.square().sum(1, keepdim=True).sqrt())


# ------------------------------------------------------------------ the random rotation


def _rotate(rows: Tensor, seed: bytes) -> Tensor:
    """Flip the signs of random columns and apply the Hartley transform, which spreads each value over its row."""
    return _hartley(rows * _signs(rows.shape[1], seed, rows.device))


def _hartley(rows: Tensor) -> Tensor:
    """Apply the orthonormal discrete Hartley transform to each row. The transform is its own inverse."""
    spectrum: Tensor = torch.fft.fft(rows, norm="ortho")
    return spectrum.real - spectrum.imag


def _signs(size: int, seed: bytes, device: torch.device) -> Tensor:
    """Return `size` random values from {−1, 1}. They come from a hash, so they are the same on every machine."""
    return _to_device(_hash_signs(size, seed), device)


@lru_cache(maxsize=8)  # Each leg of an exchange needs the same signs, once per batch.
def _hash_signs(size: int, seed: bytes) -> NDArray[np.int8]:
    bits = np.unpackbits(np.frombuffer(hashlib.shake_256(b"signs" + seed).digest(math.ceil(size / 8)), np.uint8))
    return 2 * bits[:size].astype(np.int8) - 1


def _sample(rows: Tensor, seed: bytes) -> NDArray[np.float32]:
    """Return `SKETCH_SIZE` random columns, or all columns of a narrower matrix."""
    if rows.shape[1] > SKETCH_SIZE:
        draws = np.frombuffer(hashlib.shake_256(b"sample" + seed).digest(4 * SKETCH_SIZE), "<u4")
        rows = rows.index_select(1, _to_device(draws.astype(np.int64) % rows.shape[1], rows.device))
    return _check_finite(rows.cpu().numpy())


# ------------------------------------------------------------------ bytes


def _pack(codes: Tensor, bits: int) -> bytes:
    """Pack integers from [0, 2^bits) in row-major order. Each group of 8 is a little-endian number of `bits` bytes."""
    groups = torch.nn.functional.pad(codes.flatten().int(), (0, -codes.numel() % 8)).view(-1, 8)
    words = (groups << _shifts(8, bits, codes.device)).sum(1, keepdim=True, dtype=torch.int32)
    packed = (words >> _shifts(bits, 8, codes.device)) & 0xFF
    return packed.to(torch.uint8).cpu().numpy().tobytes()


def _unpack(payload: Buffer, bits: int, shape: Shape, device: torch.device) -> Tensor:
    """Invert `_pack`, returning an int32 tensor of the given shape."""
    packed = _to_device(np.frombuffer(payload, np.uint8), device).view(-1, bits).int()
    words = (packed << _shifts(bits, 8, device)).sum(1, keepdim=True, dtype=torch.int32)
    codes: Tensor = (words >> _shifts(8, bits, device)) & (2**bits - 1)
    return codes.flatten()[: math.prod(shape)].view(shape)


def _shifts(count: int, bits: int, device: torch.device) -> Tensor:
    return torch.arange(0, count * bits, bits, dtype=torch.int32, device=device)


def _split_header(leg: Buffer, pieces: int) -> tuple[NDArray[np.float32], memoryview]:
    """Split a leg into its non-negative float32 header of shape (pieces, 1) and the remaining bytes."""
    header = _read_floats(leg[: 4 * pieces])
    if (header < 0).any():
        raise ProtocolError("malformed", "the partner sent a negative scale")
    return header[:, None], memoryview(leg)[4 * pieces :]


def _write_floats(values: Tensor | NDArray[np.floating]) -> bytes:
    array = values.cpu().numpy() if isinstance(values, Tensor) else values
    with np.errstate(over="ignore"):
        return _check_finite(array.astype("<f4")).tobytes()


def _read_floats(payload: Buffer) -> NDArray[np.float32]:
    return _check_finite(np.frombuffer(payload, "<f4"))


def _check_finite(values: NDArray[np.float32]) -> NDArray[np.float32]:
    if not np.isfinite(values).all():
        raise ProtocolError("non-finite", "the exchanged weights contain NaN or infinity")
    return values


def _to_device(array: NDArray[np.generic], device: torch.device) -> Tensor:
    return upload(torch.from_numpy(array.copy()), device)
