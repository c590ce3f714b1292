"""Codecs, which let two peers compute the difference between their weights.

A codec works on a float32 matrix of shape (pieces, size), in which each row holds one piece of a tensor (see
`peer.averaging.slices`). Below, a is the matrix of the peer that acts as the *encoder*, and b is that of its partner.
Three messages, called legs, are sent:

    leg 1, b → a    sketch(b)
    leg 2, a → b    encode(a, leg 1)
    leg 3, b → a    reply(b, leg 2)
    both sides      Δ = decode(leg 3) ≈ a − b

Both sides decode the same bytes, so they apply the same delta even if the codec is lossy. Only with `OneBitCodec` are
their deltas merely equal in expectation. All computation runs on the device of the weights. Only the encoded bytes pass
through the host.

The arithmetic uses only functions that NumPy and PyTorch have in common, from a namespace `xp` as in the array API
standard. On the CPU it runs in NumPy, which has a much lower overhead per call than PyTorch. For small pieces, that
overhead is most of the cost. For large pieces, it is the traffic to memory, so floats are changed in place, and reduced
to bytes as early as possible. There is no matrix product on the device, whose precision a script may have lowered.
"""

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
        """Typical fraction of the squared distance ‖a − b‖² that a delta removes, or a lower bound if that varies."""

    @property
    def norm_ratio(self) -> float:
        """Typical ratio of the norm that leg 3 states to the distance ‖a − b‖."""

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
    norm_ratio = 1.0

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

SKETCH_BUCKETS = 251
"""Number of sums to which a piece is reduced first. It is prime, so that a column of a matrix reaches many of them."""

SKETCH_MAX = 2**15 - 1
MIN_SCALE = np.finfo(np.float32).tiny

ROUNDING_VARIANCE = 1 / 12
"""Variance of the rounding error, in squared grid steps."""

MIN_COHERENCE = 0.2
"""Smallest mean cosine of the residues at which a piece is decoded.

A lower value means that the grid was more than twice too fine, so the residues say little about the difference.
"""

POSTERIOR_SAMPLE = 2048
"""Minimum number of values per piece for which the posterior mean is computed. They calibrate the codes of the rest."""

INNER_LEVEL, OUTER_LEVEL = 3, 10
THRESHOLD = 0.9816
"""Relative levels, and decision threshold, of the optimal 2-bit quantizer for a unit normal (Max, 1960)."""

FOUR_BIT_STEP = 0.335
"""Step of the optimal uniform 4-bit quantizer for a unit normal (Max, 1960), which keeps 99% of the variance."""

SIGN_NOISE = math.pi / 2 - 1
"""Variance of the error of an unbiased estimate from the signs of a unit normal."""


@dataclass(frozen=True)
class ModuloCodec:
    """Computes the difference with a few bits per element, by default 3 in one direction and 2 in the other.

    Two peers' weights are much closer to each other than to zero, so the high bits of a are already known to the
    partner. The encoder therefore sends only the low bits, as in Moniqua (Lu and De Sa, arXiv:2002.11787):

        rotation    Both sides apply the same random orthogonal map to each piece. The rotated difference is close to
                    normal even if the original has heavy tails.
        leg 1       A few random projections of b, from which the encoder estimates σ.
        leg 2       round(a / step) mod 8, where step = 0.95 σ.
        leg 3       The posterior mean of a − b, quantized to 2 bits, and the norm that minimizes the squared error.

    The delta is the projection of the posterior mean onto the transmitted direction, so it never increases the expected
    distance. The codec has no state, and works at any distance because σ is measured in each exchange.

    Attributes:
        encode_bits: Bits per element of leg 2, at most 4.
        reply_bits: Bits per element of leg 3, either 2 or 4. `OneBitCodec` has 1.
        step: Grid step in units of σ. Differences of up to 2^(encode_bits − 1) steps are decoded without wrapping.
        captured: See `Codec`.
    """

    encode_bits: int = 3
    reply_bits: int = 2
    step: float = 0.95
    captured: float = 0.79

    @property
    def norm_ratio(self) -> float:
        """See `Codec`. The delta is a projection, so its squared norm is what it removes."""
        return math.sqrt(self.captured)

    def leg_bytes(self, shape: Shape) -> tuple[int, int, int]:
        """Return the exact size of each leg in bytes. Each leg starts with one float32 per piece."""
        pieces, size = shape
        groups = math.ceil(pieces * rotated_size(size) / 8)
        sketch_bytes = 2 * pieces * min(size, SKETCH_SIZE)
        return 4 * pieces + sketch_bytes, 4 * pieces + self.encode_bits * groups, 4 * pieces + self.reply_bits * groups

    @np.errstate(all="ignore")
    def sketch(self, b: Tensor, seed: bytes) -> bytes:
        """Return a scale for each piece, followed by its random projections as int16."""
        sample = _project(_flip_signs(b, seed), b.shape[1], seed)  # (pieces, SKETCH_SIZE)
        scales = np.maximum(np.abs(sample).max(1, keepdims=True) / np.float32(SKETCH_MAX), MIN_SCALE)
        rounded: NDArray[np.int16] = np.rint(sample / scales.astype(np.float64)).astype("<i2")
        return _write_floats(scales) + rounded.tobytes()

    @np.errstate(all="ignore")
    def encode(self, a: Tensor, sketch: Buffer, seed: bytes) -> bytes:
        """Return the grid step of each piece, followed by the residues, which are the low bits of its rounded values.

        The step is 0 if the sketch shows no difference between the two peers' copies of a piece.
        """
        pieces = a.shape[0]
        scales, payload = _split_header(sketch, pieces)
        flipped = _flip_signs(a, seed)
        theirs = np.frombuffer(payload, "<i2").reshape(pieces, -1)
        # Rounding both samples to the same grid makes the difference exactly zero if the weights are equal.
        scales = np.maximum(scales, MIN_SCALE).astype(np.float64)
        difference = (np.rint(_project(flipped, a.shape[1], seed) / scales) - theirs) * scales
        steps = (self.step * np.sqrt(_row_mean(difference * difference))).astype(np.float32)
        residues = _round_to_low_byte(_fourier(flipped), steps)
        residues &= 2**self.encode_bits - 1
        return _write_floats(steps) + _pack(residues, self.encode_bits)

    @np.errstate(all="ignore")
    def reply(self, b: Tensor, encoded: Buffer, seed: bytes) -> bytes:
        """Return the norm of each piece's delta, followed by the codes of its direction."""
        norms, codes = self._measure_difference(b, encoded, seed).quantize(self.reply_bits)
        return _write_floats(norms) + _pack(codes, self.reply_bits)

    def _measure_difference(self, b: Tensor, encoded: Buffer, seed: bytes) -> _Difference:
        steps, payload = _split_header(encoded, b.shape[0])
        rotated = _rotate(b, seed)
        xp = _namespace(rotated)
        # The offsets of a from b are counted in ticks, of which the modulus has 256, so that a byte wraps with them.
        modulus = 2**self.encode_bits
        ticks = 256 // modulus
        offsets = _unpack(payload, self.encode_bits, rotated.shape, b.device) * ticks
        offsets -= _round_to_low_byte(rotated, steps / ticks)
        offsets = offsets.view(xp.int8)
        return _Difference(offsets, _posterior_mean(_sample(offsets), modulus), steps)

    def norms(self, reply: Buffer, shape: Shape) -> list[float]:
        """Return the L2 norm of each row of the delta, as stated in the header of leg 3.

        A partner cannot understate a norm to evade a refusal, because `decode` scales each row to the stated norm.
        Dropping the padding can only make it shorter.
        """
        norms: list[float] = _split_header(reply, shape[0])[0].ravel().tolist()
        return norms

    @np.errstate(all="ignore")
    def decode(self, reply: Buffer, shape: Shape, seed: bytes, device: torch.device) -> Tensor:
        """Return the delta as a float32 tensor of the given shape."""
        norms, payload = _split_header(reply, shape[0])
        pieces, size = shape
        levels = _levels(_unpack(payload, self.reply_bits, (pieces, rotated_size(size)), device), self.reply_bits)
        squares = (levels * levels).sum(1, keepdims=True) if self.reply_bits > 1 else levels.shape[1]
        levels *= _to_device(norms, device) / squares**0.5
        return _rotate_back(levels, size, seed)


@dataclass(frozen=True)
class OneBitCodec(ModuloCodec):
    """A `ModuloCodec` for an encoder with upload to spare. It sends 4 bits per element, and its partner replies with 1.

    The partner learns 96% of the squared difference, whereas its reply holds only 61%. It therefore keeps its own
    *estimate* and applies that, so that the noise of the signs stays out of its weights. The encoder applies the signs,
    which are scaled to equal the estimate in expectation over the rotation (DRIVE; Vargaftik et al., arXiv:2105.08339).
    The weighted mean is thus preserved in expectation. A bias remains if a handful of elements hold most of a piece's
    difference, since the rotation cannot make that normal. Noise and bias shrink with the distance, so peers converge.

    An encoder that moves by the fraction p of the way takes on noise of p² `SIGN_NOISE` times the squared distance.
    Both deltas are multiplied by 1 / (1 + p² `SIGN_NOISE`), which minimizes the distance that is left. That is nearly 1
    for a heavy encoder, and 2 / π for one that only copies its partner.

    Attributes:
        encoder_pull: The fraction p.
    """

    encode_bits: int = 4
    reply_bits: int = 1
    step: float = 0.6
    captured: float = 0.6
    encoder_pull: float = 1.0

    @property
    def norm_ratio(self) -> float:
        """See `Codec`."""
        return self._shrinkage * math.sqrt(ESTIMATE_CODEC.captured * (1 + SIGN_NOISE))

    @property
    def _shrinkage(self) -> float:
        return 1 / (1 + self.encoder_pull**2 * SIGN_NOISE)

    def reply(self, b: Tensor, encoded: Buffer, seed: bytes) -> bytes:
        """Return leg 3."""
        return self.reply_and_estimate(b, encoded, seed)[0]

    @np.errstate(all="ignore")
    def reply_and_estimate(self, b: Tensor, encoded: Buffer, seed: bytes) -> tuple[bytes, bytes]:
        """Return leg 3, and the estimate as a reply of `ESTIMATE_CODEC`.

        No row of the estimate is longer than leg 3 states, so a check of that leg covers the deltas of both peers.
        """
        bits = ESTIMATE_CODEC.reply_bits
        norms, codes = self._measure_difference(b, encoded, seed).quantize(bits)
        norms *= self._shrinkage
        levels = _levels(_sample(codes), bits)
        cosines = _to_host(_row_mean(abs(levels)) / _row_mean(levels * levels) ** 0.5)  # between the two directions
        reply = _write_floats(norms / cosines) + _pack(codes >> bits - 1, 1)
        return reply, _write_floats(norms) + _pack(codes, bits)


ESTIMATE_CODEC = ModuloCodec(encode_bits=4, reply_bits=4, step=OneBitCodec.step, captured=0.96)
"""The format in which the partner in a `OneBitCodec` keeps its estimate until it is applied. It is never sent."""

CODECS: dict[str, Codec] = {"modulo": ModuloCodec(), "none": Float32Codec()}
"""The values of `ExchangeConfig.codec`."""

ONE_BIT_CODECS = {**CODECS, "modulo": OneBitCodec()}
"""Variants of `CODECS` with which the encoder's partner removes more of the distance per bit that it uploads."""

ONE_BIT_RATIO = 4
"""Ratio of the partner's download to its upload with `ONE_BIT_CODECS`."""


@dataclass(frozen=True)
class _Difference:
    """What the encoder's partner knows about the rotated difference a − b after leg 2.

    Attributes:
        offsets: The difference as int8, in units of 1/256 of the range after which it wraps around.
        estimate: The posterior mean at the positions of `_sample`, in grid steps.
        steps: The grid step of each piece.
    """

    offsets: Array
    estimate: Array
    steps: NDArray[np.float32]

    def quantize(self, bits: int) -> tuple[NDArray[np.float32], Array]:
        """Return the norm of each row that minimizes the squared error, and the codes of its direction."""
        codes = self._two_bit_codes() if bits == 2 else self._four_bit_codes()
        levels = _levels(_sample(codes), bits)
        norms = _row_mean(self.estimate * levels) * _namespace(codes).sqrt(codes.shape[1] / _row_mean(levels * levels))
        return _to_host(norms) * self.steps, codes

    def _two_bit_codes(self) -> Array:
        xp = _namespace(self.offsets)
        signs = (self.offsets > 0).view(xp.uint8)
        # The posterior mean rises with the offset, and falls again where that may have wrapped.
        distances = abs(self.offsets).view(xp.uint8)
        squares = self.estimate * self.estimate
        is_outer = (squares > THRESHOLD**2 * _row_mean(squares)).view(xp.uint8)
        # Inner values count as 255 and as 0. NumPy's `where` would branch on every element, which is much slower.
        low = xp.amin(_sample(distances) | (is_outer - 1), 1, keepdims=True)
        high = xp.amax(_sample(distances) * is_outer, 1, keepdims=True)
        return signs + signs + ((distances >= low) & (distances <= high)).view(xp.uint8)

    def _four_bit_codes(self) -> Array:
        xp = _namespace(self.offsets)
        values = xp.asarray(self.offsets, dtype=xp.float32)
        values /= FOUR_BIT_STEP * xp.sqrt(_row_mean(_sample(values) ** 2)).clip(min=1)
        values += 8
        return xp.asarray(xp.clip(values, 0, 15, out=values), dtype=xp.uint8)


def _sample(rows: Array) -> Array:
    """Return at least `POSTERIOR_SAMPLE` columns. The stride is odd, so they have both real and imaginary parts."""
    return rows[:, :: max(0, rows.shape[1] // POSTERIOR_SAMPLE - 1) | 1]


def _posterior_mean(offsets: Array, modulus: int) -> Array:
    """Estimate a normal difference, in grid steps, from its rounded value, which is known only modulo `modulus`.

    The variance of each row is measured rather than assumed, using E[cos(ω x)] = exp(−ω² σ² / 2). A row is set to zero
    if its grid was too fine, or if its step is 0.

    Args:
        offsets: Array of shape (pieces, size) with some of `_Difference.offsets`.
        modulus: Number of grid steps after which the offsets wrap around.
    """
    xp = _namespace(offsets)
    nearest = xp.asarray(offsets, dtype=xp.float32)
    nearest *= modulus / 256
    omega = 2 * math.pi / modulus
    coherence = _row_mean(xp.cos(omega * nearest))
    variance = (-2 / omega**2 * xp.log(coherence.clip(min=MIN_COHERENCE))).clip(min=ROUNDING_VARIANCE)
    has_wrapped = 0.5 + 0.5 * xp.tanh((abs(nearest) - modulus / 2) * (modulus / 2 / variance))  # a probability
    nearest -= modulus * xp.sign(offsets) * has_wrapped
    nearest *= xp.where(coherence > MIN_COHERENCE, 1 - ROUNDING_VARIANCE / variance, 0.0)
    return nearest


def _round_to_low_byte(rows: Array, steps: NDArray[np.float32]) -> Array:
    """Return round(rows / steps) mod 256 as uint8, or 0 where the step is 0. `rows` is overwritten.

    The result is arbitrary for a quotient that overflows int32, whose float32 has no low bits in any case.
    """
    xp = _namespace(rows)
    rows /= _to_device(np.where(steps > 0, steps, np.float32(np.inf)), _as_tensor(rows).device)
    return xp.asarray(xp.asarray(xp.round(rows, out=rows), dtype=xp.int32), dtype=xp.uint8)


def _levels(codes: Array, bits: int) -> Array:
    """Map codes to unnormalized float32 values. The high bit is the sign. Only two bits have uneven levels."""
    xp = _namespace(codes)
    codes = codes.view(xp.int8)
    if bits != 2:
        return xp.asarray(2 * codes - (2**bits - 1), dtype=xp.float32)
    return xp.asarray((INNER_LEVEL + (OUTER_LEVEL - INNER_LEVEL) * (codes & 1)) * ((codes & 2) - 1), dtype=xp.float32)


def _row_mean(rows: Array) -> Array:
    return rows.sum(1, keepdims=True) / rows.shape[1]


# ------------------------------------------------------------------ the columns of a basis

DIRECTION_BITS = 3
"""Bits per element with which a basis is sent (see `peer.averaging.projection`)."""

DIRECTION_STEP = 0.586
"""Step of the optimal uniform 3-bit quantizer for a unit normal (Max, 1960), which keeps 96% of the variance."""


def directions_bytes(shape: Shape) -> int:
    """Return the size of the result of `quantize_directions`."""
    return DIRECTION_BITS * math.ceil(shape[0] * rotated_size(shape[1]) / 8)


def quantize_directions(rows: Tensor, seed: bytes) -> bytes:
    """Encode unit vectors, which are the rows of a matrix on the CPU. A rotation makes their values nearly normal."""
    rotated = np.nan_to_num(_rotate(rows.float(), seed))
    levels = np.floor(rotated * (math.sqrt(rotated.shape[1]) / DIRECTION_STEP))
    return _pack((levels + 2 ** (DIRECTION_BITS - 1)).clip(0, 2**DIRECTION_BITS - 1).astype(np.uint8), DIRECTION_BITS)


def dequantize_directions(payload: Buffer, shape: Shape, seed: bytes) -> Tensor:
    """Decode the result of `quantize_directions` into a float64 matrix on the CPU.

    The rows have the encoded directions, but are not normalized. They are finite for any payload.
    """
    codes = _unpack(payload, DIRECTION_BITS, (shape[0], rotated_size(shape[1])), torch.device("cpu"))
    return _rotate_back(codes - (2**DIRECTION_BITS - 1) / 2, shape[1], seed)


# ------------------------------------------------------------------ the random rotation


@lru_cache(maxsize=1024)
def rotated_size(size: int) -> int:
    """Return the length to which a piece is padded: the next even number without a prime factor above 7.

    Other lengths take several times as long to transform. Above 2,048 elements, the padding is below 5%.
    """
    odd = [1]
    for prime in (3, 5, 7):
        multiples = [each * prime**power for each in odd for power in range(size.bit_length())]
        odd = [each for each in multiples if each <= size]
    return min((each << max(1, ((size - 1) // each).bit_length()) for each in odd), default=0)


def _rotate(rows: Tensor, seed: bytes) -> Array:
    """Apply a random orthogonal map that spreads each value over its row, which gets the length `rotated_size`."""
    return _fourier(_flip_signs(rows, seed))


def _rotate_back(rotated: Array, size: int, seed: bytes) -> Tensor:
    """Invert `_rotate` for rows of `size` elements."""
    rows = _fourier(rotated, is_inverse=True)[:, :size]
    rows *= _signs(size, seed, _as_tensor(rows).device)
    return _as_tensor(rows)


def _flip_signs(rows: Tensor, seed: bytes) -> Array:
    """Return a copy in which random columns are negated, and which is padded with zeros to `rotated_size`."""
    pieces, size = rows.shape
    flipped = _as_array(rows.new_empty(pieces, rotated_size(size)))
    flipped[:, size:] = 0
    _namespace(flipped).multiply(_as_array(rows), _signs(size, seed, rows.device), out=flipped[:, :size])
    return flipped


def _fourier(rows: Array, is_inverse: bool = False) -> Array:
    """Apply the unitary Fourier transform to each row, whose values are taken as real and imaginary parts in turn."""
    tensor = _as_tensor(rows)
    transform = torch.fft.ifft if is_inverse else torch.fft.fft
    return _as_array(transform(tensor.view(tensor.dtype.to_complex()), norm="ortho").view(tensor.dtype))


def _signs(size: int, seed: bytes, device: torch.device) -> Array:
    signs = _to_device(_hash_signs(size, b"signs" + seed), device)
    xp = _namespace(signs)
    return xp.asarray(signs, dtype=xp.float32)


@lru_cache(maxsize=16)  # Each leg of an exchange needs the same signs, once per batch.
def _hash_signs(size: int, seed: bytes) -> NDArray[np.int8]:
    """Return `size` random values from {−1, 1}. They come from a hash, so they are the same on every machine."""
    digest = hashlib.shake_256(seed).digest(math.ceil(size / 8))
    return 2 * np.unpackbits(np.frombuffer(digest, np.uint8), count=size).view(np.int8) - 1


def _project(flipped: Array, size: int, seed: bytes) -> NDArray[np.float32]:
    """Return `SKETCH_SIZE` random projections of each row, whose expected square is the row's mean square.

    `flipped` is the result of `_flip_signs` for rows of `size` elements. Shorter rows than that are returned in full.
    """
    if size <= SKETCH_SIZE:
        return _check_finite(_to_host(flipped[:, :size]))
    pieces, length = flipped.shape
    buckets = min(SKETCH_BUCKETS, length)
    rest = length % buckets
    sums = flipped[:, : length - rest].reshape(pieces, -1, buckets).sum(1)
    sums[:, :rest] += flipped[:, length - rest :]
    signs = _hash_signs(SKETCH_SIZE * SKETCH_BUCKETS, b"sketch" + seed).reshape(SKETCH_SIZE, -1)[:, :buckets]
    products = (sums / math.sqrt(length))[:, None] * _to_device(signs, _as_tensor(sums).device)
    return _check_finite(_to_host(products.sum(2)))


# ------------------------------------------------------------------ bytes


def _pack(codes: Array, bits: int) -> bytes:
    """Pack uint8 from [0, 2^bits) in row-major order. Each group of 8 is a little-endian number of `bits` bytes."""
    codes = codes.reshape(-1)
    if padding := -codes.shape[0] % 8:
        codes = _as_array(torch.nn.functional.pad(_as_tensor(codes), (0, padding)))
    words = codes.view(_namespace(codes).int64)
    for run in (1, 2, 4):  # Each pass joins neighboring runs of codes.
        joined = words >> run * (8 - bits)
        joined |= words
        joined &= _mask(2 * run, bits)
        words = joined
    packed = _to_host(_namespace(words).asarray(words, dtype=_namespace(words).int32))
    return np.ndarray(len(packed), f"V{bits}", packed, strides=(4,)).tobytes()


def _unpack(payload: Buffer, bits: int, shape: Shape, device: torch.device) -> Array:
    """Invert `_pack`, returning a uint8 array of the given shape."""
    padded = bytes(payload) + bytes(4 - bits)
    # Each word also reads the first bytes of the next group, which the first mask removes.
    words = _to_device(np.ndarray(len(payload) // bits, "<i4", padded, strides=(bits,)), device)
    xp = _namespace(words)
    words = xp.asarray(words, dtype=xp.int64)
    words &= _mask(8, bits)
    for run in (4, 2, 1):
        words |= words << run * (8 - bits)
        words &= _mask(run, bits)
    return words.view(xp.uint8)[: math.prod(shape)].reshape(shape)


@lru_cache(maxsize=16)
def _mask(run: int, bits: int) -> int:
    """Return the bits of a word that hold codes, if each group of `run` bytes begins with `run` packed codes."""
    return sum((2 ** (run * bits) - 1) << start for start in range(0, 64, 8 * run))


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
