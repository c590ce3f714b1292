"""Compression of the difference between two models.

Each tensor is compressed separately and transferred in up to three messages, called legs.

A low-rank codec performs one step of power iteration on the difference D = X_a − X_b, as in PowerGossip (Vogels et al.,
2020). Below, a is the initiator, b is the responder, X is a tensor viewed as a matrix (m × n, m ≥ n), and r is the
rank:

    leg 1, a → b:   Q (n × r), P_a = X_a Q (m × r)            b computes P = P_a − X_b Q = D Q
    leg 2, b → a:   P̂ = orth(P) (m × r), Z_b = X_bᵀ P̂ (n × r)  a computes Z = X_aᵀ P̂ − Z_b = Dᵀ P̂
    leg 3, a → b:   W = Z (P̂ᵀ P̂)⁻¹ (n × r)
    both sides:     C = P̂ Wᵀ (m × n), the projection of D on the columns of P̂

Only two legs are needed if the tensor is a vector or if the codec is not low-rank. The first leg carries X_a, and the
second carries C = X_a − X_b.

Two kinds of quantization are used. Q, P̂, W and C are quantized in blocks. P_a, Z_b and X_a are called *references* and
have the same magnitude as the weights. The difference D is at most about 1% as large as the weights, so the rounding
error of blockwise quantization would obscure it. References therefore use modulo quantization instead. They are sent as
remainders on a grid whose range matches the magnitude of D, and the receiver decodes them using its own values. Both
kinds of quantization are implemented in `peer.core.quantization`.

Both sides compute C from the rounded values that were sent, so their results are bitwise identical. Machine-dependent
operations run on one side only: the responder computes the QR decomposition, and the initiator solves the linear
system.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import groupby
from math import prod

import torch
from torch import Tensor

from peer.core.framing import Buffer
from peer.core.quantization import (
    Format,
    decode,
    decode_difference,
    encode,
    encode_remainders,
    encoded_bytes,
    packed_bytes,
)
from peer.core.state import Tensors, on_device, upload
from peer.errors import ConfigError, ProtocolError

# ------------------------------------------------------------------ codecs


@dataclass(frozen=True)
class Rounding:
    """Parameters for the modulo quantization of a reference.

    Attributes:
        bits: Number of bits per remainder.
        step: Grid step, in units of the expected standard deviation of D.
    """

    bits: int
    step: float


@dataclass(frozen=True)
class Codec:
    """A compression scheme for the difference between two models.

    Attributes:
        rank: If set, the byte budget is the size of an exchange in which every matrix has this rank. If None, the peers
            negotiate the budget.
        format: Format of Q, P̂, W and C.
        p_rounding: Quantization of P_a, or None to send it in float32.
        z_rounding: Quantization of Z_b and X_a, or None to send them in float32.
    """

    spec: str
    low_rank: bool
    rank: int | None
    format: Format
    p_rounding: Rounding | None
    z_rounding: Rounding | None


SPECS = "none, int8, int4, rank-int8, rank-int4, or rankR[-int8|-int4] for a fixed rank R (e.g. rank4-int4)"

_SPEC = re.compile(r"(?:(?P<low>rank)(?P<rank>[1-9][0-9]{0,3})?(?:-int(?P<thin>[48]))?|none|int(?P<whole>[48]))")

_ROUNDINGS = {
    "4": (Format.INT4, Rounding(4, 0.9), Rounding(8, 0.125)),
    "8": (Format.INT8, Rounding(8, 0.06), Rounding(16, 2**-6)),
}


def parse_codec(spec: str) -> Codec:
    """Parse a codec name.

    Raises:
        ConfigError: If `spec` is not a valid codec name.
    """
    match = _SPEC.fullmatch(spec)
    if not match:
        raise ConfigError(f"unknown codec {spec!r}: use {SPECS}")
    rank = int(match["rank"]) if match["rank"] else None
    digits = match["thin"] or match["whole"]
    format, p_rounding, z_rounding = _ROUNDINGS[digits] if digits else (Format.FP32, None, None)
    return Codec(spec, bool(match["low"]), rank, format, p_rounding, z_rounding)


# ------------------------------------------------------------------ tensor slices

SLICE = 2**18
"""Maximum number of elements in a dense slice, chosen so that a slice fits in the CPU cache and in a frame.

A slice can exceed this limit only if it consists of a single row.
"""

_FEW_COLUMNS = 3
"""Products with at most this many columns are computed in transposed form, which doubles their speed."""


@dataclass(frozen=True)
class TensorSlice:
    """The part of a tensor that is sent in an exchange, viewed as a matrix X (rows × columns).

    Attributes:
        transposed: Whether X is the transpose of the tensor. A low-rank slice is transposed if necessary so that it has
            at least as many rows as columns.
        rank: Rank of the approximation. If 0, the slice is dense and all elements are sent in memory order.
        leg_bytes: Encoded size of the slice in each leg, in bytes.
        first_row: Index of the first row of this slice. Large dense tensors are split into several slices.
    """

    name: str
    shape: tuple[int, ...]
    rows: int
    columns: int
    transposed: bool
    rank: int
    leg_bytes: tuple[int, int, int]
    first_row: int = 0

    def view(self, x: Tensor) -> Tensor:
        """Return a (rows × columns) view of a dense slice of `x`."""
        matrix = x.view(-1, self.columns) if x.numel() else x.view(self.rows, self.columns)
        return matrix[self.first_row : self.first_row + self.rows]

    def copy(self, x: Tensor) -> Tensor:
        """Return a (rows × columns) copy of a dense slice of `x`."""
        return self.view(x.detach()).clone()

    def times(self, x: Tensor, q: Tensor) -> Tensor:
        """Return the float32 product X Q of shape (rows, rank), where Q has shape (columns, rank)."""
        q = upload(q, x.device)
        return _left_product(x, q) if self.transposed else _right_product(x, q)

    def transposed_times(self, x: Tensor, p: Tensor) -> Tensor:
        """Return the float32 product Xᵀ P of shape (columns, rank), where P has shape (rows, rank)."""
        p = upload(p, x.device)
        return _right_product(x, p) if self.transposed else _left_product(x, p)


def _flat(x: Tensor) -> Tensor:
    return x.detach().reshape(x.shape[0], -1).float()


def _right_product(x: Tensor, thin: Tensor) -> Tensor:
    if thin.shape[1] <= _FEW_COLUMNS:
        return (thin.T.contiguous() @ _flat(x).T).T
    return _flat(x) @ thin


def _left_product(x: Tensor, thin: Tensor) -> Tensor:
    # For small ranks, this is more than ten times faster than _flat(x).T @ thin.
    return (thin.T @ _flat(x)).T


def tensor_slices(shapes: Mapping[str, tuple[int, ...]], codec: Codec) -> list[TensorSlice]:
    """Return all slices of a model in the order given by `shapes`, using the codec's rank for every matrix."""
    each = [tensor_slice(name, tuple(shape), codec, codec.rank or 1) for name, shape in shapes.items()]
    return [piece for one in each for piece in split_rows(one, codec)]


def tensor_slice(name: str, shape: tuple[int, ...], codec: Codec, rank: int) -> TensorSlice:
    """Return the slice that represents a tensor at the given rank.

    A dense slice (rank 0) is returned instead if the low-rank encoding would not be smaller.
    """
    count = prod(shape)
    height = shape[0] if len(shape) > 1 and count else 1
    width = count // height
    whole = TensorSlice(name, shape, height, width, False, 0, _whole_leg_bytes(codec, height, width))
    if not codec.low_rank or len(shape) < 2 or count == 0:
        return whole
    rows, columns = max(height, width), min(height, width)
    rank = min(rank, columns)
    leg_bytes = (
        encoded_bytes(codec.format, columns * rank) + reference_bytes(codec.p_rounding, rank, rows),
        encoded_bytes(codec.format, rows * rank)
        + encoded_bytes(Format.BF16, rank)
        + reference_bytes(codec.z_rounding, rank, columns),
        encoded_bytes(codec.format, columns * rank),
    )
    if sum(leg_bytes) >= sum(whole.leg_bytes):
        return whole
    return TensorSlice(name, shape, rows, columns, width > height, rank, leg_bytes)


def split_rows(whole: TensorSlice, codec: Codec) -> list[TensorSlice]:
    """Split a dense slice by rows if it has more than `SLICE` elements. Other slices are returned unchanged."""
    if whole.rank or whole.rows * whole.columns <= SLICE:
        return [whole]
    height = max(1, SLICE // whole.columns)
    spans = [(first, min(height, whole.rows - first)) for first in range(0, whole.rows, height)]
    return [
        replace(whole, first_row=first, rows=rows, leg_bytes=_whole_leg_bytes(codec, rows, whole.columns))
        for first, rows in spans
    ]


def _whole_leg_bytes(codec: Codec, rows: int, columns: int) -> tuple[int, int, int]:
    return reference_bytes(codec.z_rounding, rows, columns), encoded_bytes(codec.format, rows * columns), 0


# ------------------------------------------------------------------ the three legs

INITIAL_RANGE = 8.0
"""Largest weight difference that the first exchange can represent, relative to the magnitude of the weights."""

ReadTensor = Callable[[Callable[[Tensor], Tensor]], Tensor]
"""Callable that applies a function to a parameter and returns the result.

Updates to the parameter are blocked during the call.
"""

RIDGE = 1e-4
"""Ridge regularization term for P̂ᵀ P̂, whose diagonal entries are close to 1.

The term stabilizes the solution when columns of P̂ are nearly collinear.
"""

OUTSIDE = 2.0
"""Expected magnitude of the columns of Z, relative to the estimate derived from P.

The factor exceeds 1 because P captures only the part of D that lies in the span of Q.
"""


@dataclass(frozen=True)
class InitialBasis:
    """The initial values from which the first leg of a slice is computed.

    Attributes:
        basis: Orthonormal matrix Q (columns × rank), or None for a dense slice.
        std: Expected standard deviation of each column of P, or of each row of D for a dense slice. A value of None or
            0 indicates that the standard deviation is unknown.
        max_ratio: Largest expected difference, relative to the magnitude of the weights. Used only where `std` is
            unknown.
    """

    basis: Tensor | None
    std: Tensor | None = None
    max_ratio: float = INITIAL_RANGE


@dataclass(frozen=True)
class PartialDelta:
    """The responder's intermediate result after leg 2.

    Attributes:
        left: P̂ (rows × rank), or the complete delta C for a dense slice.
        std: Standard deviation of each column of P, as a tensor of shape (rank,), or None for a dense slice.
    """

    left: Tensor
    std: Tensor | None = None


def encode_leg1(part: TensorSlice, codec: Codec, read: ReadTensor, start: InitialBasis) -> Buffer:
    """Encode leg 1 on the initiator.

    The leg contains Q and P_a = X_a Q. For a dense slice, the leg contains X_a instead.
    """
    if start.basis is None:
        return encode_reference(read(part.copy), start.std, codec.z_rounding, start.max_ratio)
    sent_q = encode(start.basis.T, codec.format)
    q = decode(sent_q, codec.format, (part.rank, part.columns)).T
    p_a = read(lambda x: part.times(x, q)).T.contiguous()  # rank × rows
    return b"".join((sent_q, encode_reference(p_a, start.std, codec.p_rounding, start.max_ratio)))


def encode_leg2(part: TensorSlice, codec: Codec, read: ReadTensor, leg1: Buffer) -> tuple[Buffer, PartialDelta]:
    """Encode leg 2 on the responder.

    The responder first computes P = P_a − X_b Q. The leg contains P̂ = orth(P), the standard deviation of each column
    of P, and Z_b = X_bᵀ P̂. For a dense slice, the leg contains C instead.
    """
    view = memoryview(leg1)
    if not part.rank:
        sent_c = encode(decode_reference(view, read(part.copy), codec.z_rounding), codec.format)
        return sent_c, PartialDelta(decode(sent_c, codec.format, (part.rows, part.columns)))
    q_bytes = encoded_bytes(codec.format, part.columns * part.rank)
    q = decode(view[:q_bytes], codec.format, (part.rank, part.columns)).T
    x_b_q = read(lambda x: part.times(x, q)).T.contiguous()
    p = decode_reference(view[q_bytes:], x_b_q, codec.p_rounding)  # rank × rows
    p_hat, r = torch.linalg.qr(p.T)  # rows × rank, rank × rank
    p_std = measured_std(p, view[q_bytes:], codec.p_rounding)
    sent_p = b"".join((encode(p_hat.T, codec.format), encode(p_std, Format.BF16)))
    partial = _decode_p(part, codec, memoryview(sent_p))
    z_std = OUTSIDE * with_floor(row_std(r, part.columns))
    z_b = read(lambda x: part.transposed_times(x, partial.left)).T  # rank × columns
    return b"".join((sent_p, encode_reference(z_b, z_std, codec.z_rounding))), partial


def encode_leg3(part: TensorSlice, codec: Codec, read: ReadTensor, leg2: Buffer) -> tuple[Buffer, TensorDelta]:
    """Encode leg 3 on the initiator and return the encoded data together with the delta C.

    The leg contains W = Z (P̂ᵀ P̂)⁻¹, where Z = X_aᵀ P̂ − Z_b. For a dense slice, the leg is empty.
    """
    if not part.rank:
        return b"", TensorDelta(part, decode(leg2, codec.format, (part.rows, part.columns)), None)
    view = memoryview(leg2)
    partial = _decode_p(part, codec, view)
    x_a_p = read(lambda x: part.transposed_times(x, partial.left)).T  # rank × columns
    z_b = view[encoded_bytes(codec.format, part.rows * part.rank) + encoded_bytes(Format.BF16, part.rank) :]
    w = -decode_reference(z_b, x_a_p, codec.z_rounding)
    if codec.format is not Format.FP32:  # In float32, P̂ is already orthonormal.
        gram = partial.left.T @ partial.left + RIDGE * torch.eye(part.rank)
        w = torch.linalg.solve_ex(gram, w)[0]
    sent_w = encode(w, codec.format)
    return sent_w, reconstruct_delta(part, codec, partial, sent_w)


def reconstruct_delta(part: TensorSlice, codec: Codec, partial: PartialDelta, leg3: Buffer) -> TensorDelta:
    """Reconstruct the delta C = P̂ Wᵀ. Both peers call this function."""
    if not part.rank:
        return TensorDelta(part, partial.left, None)
    return TensorDelta(part, partial.left, decode(leg3, codec.format, (part.rank, part.columns)).T, partial.std)


def _decode_p(part: TensorSlice, codec: Codec, leg2: memoryview) -> PartialDelta:
    p_bytes, std_bytes = encoded_bytes(codec.format, part.rows * part.rank), encoded_bytes(Format.BF16, part.rank)
    p_hat = decode(leg2[:p_bytes], codec.format, (part.rank, part.rows)).T
    return PartialDelta(p_hat, decode(leg2[p_bytes : p_bytes + std_bytes], Format.BF16, (part.rank,)).abs())


# ------------------------------------------------------------------ the result

_CHUNK = 2**18
_GRAM_ROWS = 1024

_TINY = 1e-9
"""Small constant that is added to the diagonal of P̂ᵀ P̂ to keep the matrix positive definite."""


@dataclass(frozen=True)
class TensorDelta:
    """The delta C of one slice, stored as ``left @ right.T``.

    Attributes:
        left: Left factor (rows × rank), or the complete delta for a dense slice.
        right: Right factor (columns × rank), or None for a dense slice.
        std: Standard deviation of each column of P = D Q, as measured by the responder. The shape is (rank,).
    """

    part: TensorSlice
    left: Tensor
    right: Tensor | None
    std: Tensor | None = None

    def add_(self, x: Tensor, weight: float) -> None:
        """Add weight × C to a tensor in place, using that tensor's device and dtype."""
        if self.right is None:
            self.part.view(x).add_(upload(self.left, x.device).to(x.dtype), alpha=weight)
            return
        left, right = upload(self.left, x.device), upload(self.right, x.device)
        if self.part.transposed:
            left, right = right, left
        flat = x.view(x.shape[0], -1)
        if x.dtype == torch.float32:
            flat.addmm_(left, right.T, alpha=weight)
        else:
            flat.add_((left @ right.T).mul_(weight).to(x.dtype))

    def squared_norm(self) -> float:
        """Return ‖C‖², computed as tr((P̂ᵀP̂)(WᵀW)) for a low-rank delta to avoid materializing C."""
        return self._squared_norm

    @cached_property
    def _squared_norm(self) -> float:
        if self.right is None:
            # Sum in chunks, since a single float32 sum over this many squares has an error of 0.3%.
            chunks = torch.split(self.left.reshape(-1), _CHUNK)
            return math.fsum(float(torch.linalg.vector_norm(chunk)) ** 2 for chunk in chunks)
        right = self.right.double()
        return float((self._gram * (right.T @ right)).sum().clamp(min=0))

    def reported_norm(self) -> float:
        """Return the largest column norm of P = D Q, as reported by the responder, or 0 for a dense slice."""
        return 0.0 if self.std is None else math.sqrt(self.part.rows) * float(self.std.max())

    def gram_root(self) -> Tensor:
        """Return the lower triangular Cholesky factor L (rank × rank) of P̂ᵀP̂.

        The product W L has the same singular values as C.
        """
        gram = self._gram
        lower: Tensor = torch.linalg.cholesky_ex(gram.diagonal_scatter(gram.diagonal() + _TINY))[0]
        return lower.float()

    @cached_property
    def _gram(self) -> Tensor:
        """The Gram matrix P̂ᵀP̂, computed in float64.

        If float32 were used, a malicious partner could conceal a large delta by sending factors that nearly cancel.
        """
        gram = self.left.new_zeros((self.left.shape[1],) * 2, dtype=torch.float64)
        for rows in map(Tensor.double, torch.split(self.left, _GRAM_ROWS)):
            gram.addmm_(rows.T, rows)
        return gram


@dataclass(frozen=True)
class ModelDelta:
    """The delta C of a whole model.

    With averaging weight w, the initiator subtracts w C from its weights and the responder adds w C. This update
    preserves the mean of the two models.
    """

    tensors: tuple[TensorDelta, ...]

    @torch.no_grad()
    def add_(self, weight: float, *models: Tensors) -> None:
        """Add weight × C in place to one or more identically shaped models, such as the weights and the anchor.

        The computation runs on the device of the first model. An offloaded tensor is copied to that device and back
        only once, regardless of how many slices it has.
        """
        for name, group in groupby(self.tensors, lambda delta: delta.part.name):
            deltas = list(group)
            for model in models:
                with on_device(model[name], models[0][name].device) as tensor:
                    for delta in deltas:
                        delta.add_(tensor, weight)

    def norm(self) -> float:
        """Return the L2 norm of C over all tensors."""
        return math.sqrt(sum(delta.squared_norm() for delta in self.tensors))


# ------------------------------------------------------------------ references: P_a, Z_b and X_a

WRAP_RATIO = 0.85
WRAP_FACTOR = 4.0
"""Constants for detecting wraparound in modulo quantization.

If a measured standard deviation exceeds `WRAP_RATIO` times the standard deviation of uniformly random remainders, the
difference has probably wrapped around. The measurement is then replaced with `WRAP_FACTOR` times the standard deviation
of random remainders.
"""

MIN_STEP = 2.0**-21
"""Minimum quantization step as a fraction of the largest absolute value.

This step is four times the machine epsilon of float32.
"""

MIN_STD = 0.25
"""Lower bound on a column's expected standard deviation, as a fraction of the maximum over all columns."""


def encode_reference(
    own: Tensor, std: Tensor | None, rounding: Rounding | None, max_ratio: float = INITIAL_RANGE
) -> Buffer:
    """Encode a tensor of shape (groups, size) with modulo quantization.

    The payload contains the step size of each group, followed by the remainders of the values.

    `std` is the expected standard deviation of the difference in each group. Where `std` is None or 0, the grid covers
    differences of up to `max_ratio` times the root mean square of the values.

    Raises:
        ProtocolError: If a value is not finite.
    """
    if rounding is None:
        return encode(own, Format.FP32)
    sent_steps = encode(_steps(own, std, rounding, max_ratio), Format.BF16)
    return b"".join((sent_steps, encode_remainders(own, _decode_steps(sent_steps, own.shape[0]), rounding.bits)))


def decode_reference(reference: memoryview, own: Tensor, rounding: Rounding | None) -> Tensor:
    """Return the partner's values minus `own` as a float32 CPU tensor of shape (groups, size)."""
    if rounding is None:
        return decode(reference, Format.FP32, (own.shape[0], own.shape[1])) - own.detach().float().cpu()
    steps_bytes = encoded_bytes(Format.BF16, own.shape[0])
    steps = _decode_steps(reference[:steps_bytes], own.shape[0])
    return decode_difference(reference[steps_bytes:], own, steps, rounding.bits)


def measured_std(difference: Tensor, reference: memoryview, rounding: Rounding | None) -> Tensor:
    """Return the standard deviation of each group of a decoded difference.

    `difference` has shape (groups, size), and the result has shape (groups,).

    The estimate is increased for groups whose difference has probably wrapped around because the grid was too narrow.
    """
    std = row_std(difference, difference.shape[1])
    if rounding is None:
        return std
    steps = _decode_steps(reference[: encoded_bytes(Format.BF16, len(std))], len(std))
    random_std = steps * 2**rounding.bits / math.sqrt(12)
    return torch.where(std > WRAP_RATIO * random_std, WRAP_FACTOR * random_std, std)


def row_std(rows: Tensor, size: int) -> Tensor:
    """Return the L2 norm of each row divided by √`size`, as a tensor of shape (rows,).

    When applied to the factor R of the QR decomposition D Q = P̂ R, this function gives a lower bound on the standard
    deviation of each column of Dᵀ P̂.
    """
    norms: Tensor = torch.linalg.vector_norm(rows, dim=1) / math.sqrt(max(1, size))
    return norms


def with_floor(std: Tensor) -> Tensor:
    """Clamp standard deviations to at least `MIN_STD` times their maximum.

    Without this floor, a grid that is too narrow could make a dominant direction appear small, and later exchanges
    would never recover that direction.
    """
    return torch.maximum(std, MIN_STD * std.max()) if len(std) else std


def reference_bytes(rounding: Rounding | None, groups: int, size: int) -> int:
    """Return the number of bytes needed to encode a reference of shape (groups, size)."""
    if rounding is None:
        return encoded_bytes(Format.FP32, groups * size)
    return encoded_bytes(Format.BF16, groups) + packed_bytes(rounding.bits, groups * size)


def _steps(own: Tensor, std: Tensor | None, rounding: Rounding, max_ratio: float) -> Tensor:
    if not own.numel():
        return torch.ones(own.shape[0])
    numbers = own.detach().float()
    smallest = MIN_STEP * numbers.abs().amax(1).cpu()
    steps = max_ratio * numbers.square().mean(1).sqrt().cpu() / 2 ** (rounding.bits - 1)
    if std is not None:
        steps = torch.where(std > 0, rounding.step * std, steps)
    steps = torch.maximum(steps, smallest)
    return torch.where(steps > 0, steps, 1.0)


def _decode_steps(payload: Buffer, groups: int) -> Tensor:
    steps = decode(payload, Format.BF16, (groups,))
    if not bool((steps > 0).all()):
        raise ProtocolError("malformed", "the partner sent a non-positive grid step")
    return steps
