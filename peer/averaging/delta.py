"""The layout of an exchange, and the delta that results from it.

The pieces of the exchanged slices are grouped into batches, and the codec processes one batch at a time. Batches have a
bounded size, and a delta stays encoded until it is applied, so an exchange never holds a dense copy of the model.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import accumulate
from typing import ClassVar

import torch
from torch import Tensor

from peer.averaging.codec import CODECS, ESTIMATE_CODEC, ONE_BIT_CODECS, Buffer, Codec, OneBitCodec, Shape, ValuesCodec
from peer.averaging.slices import Piece, partition
from peer.replica.buffer_roles import is_statistic, norm_of_parameters
from peer.replica.scratch import Scratch
from peer.replica.state import Tensors, is_out_of_memory

MAX_BATCH = 2**21
"""Maximum number of elements in a batch. The codec needs about 20 bytes of temporary memory per element."""

MAX_SAMPLE = 2**22
"""Maximum number of elements of a delta that are kept to measure its effect."""

Read = Callable[["Batch"], Tensor]
"""Callable that returns `Batch.gather` of this peer's current weights."""


@dataclass(frozen=True)
class Batch:
    """Pieces of equal size that are encoded together. `peer.averaging.projection` has a low-rank subclass."""

    codec: Codec
    pieces: Sequence[Piece]

    is_projected: ClassVar[bool] = False
    has_buffers: ClassVar[bool] = False

    @cached_property
    def shape(self) -> Shape:
        """Shape of the matrix that `gather` returns."""
        return len(self.pieces), self.pieces[0].size

    @cached_property
    def keys(self) -> list[str]:
        """The name under which the size and the norm of each piece are reported."""
        return [piece.name for piece in self.pieces]

    @cached_property
    def leg_bytes(self) -> tuple[int, int, int]:
        """Size of this batch's part of each leg, in bytes."""
        return self.codec.leg_bytes(self.shape)

    def compute_leg(self, leg: int, read: Read, previous: Buffer, seed: bytes) -> bytes:
        """Return this batch's part of leg 1, 2 or 3, given its part of the previous leg."""
        if leg == 1:
            return self.codec.sketch(read(self), seed)
        answer = self.codec.encode if leg == 2 else self.codec.reply
        return answer(read(self), previous, seed)

    def select_own_part(self, encoded: Buffer, reply: Buffer) -> tuple[Batch, Buffer]:
        """Return what the encoder's partner applies, given this batch's legs 2 and 3, and the batch that decodes it."""
        return self, reply

    def gather(self, tensors: Mapping[str, Tensor]) -> Tensor:
        """Return a copy of the pieces, with one piece per row."""
        values = [self.read_piece(at, tensors[each.name]) for at, each in enumerate(self.pieces)]
        rows = values[0].new_empty(self.shape)
        for row, each in zip(rows.unbind(), values, strict=True):
            row.view_as(each).copy_(each)
        return rows

    def read_piece(self, index: int, tensor: Tensor) -> Tensor:
        """Return the values of a piece in its weight, or in the gradient of that weight."""
        return self.pieces[index].view(tensor)

    def add_piece_(self, index: int, tensor: Tensor, row: Tensor, factor: float, scratch: Scratch | None) -> None:
        """Add `factor` times the delta of a piece to its weight.

        Only buffer 1 of `scratch` may be used, because `row` may be a view of buffer 0.
        """
        target = self.pieces[index].view(tensor)
        target.add_(row.view_as(target), alpha=factor)


class StatisticsBatch(Batch):
    """Pieces of averaged buffers, for which a delta contains the partner's values instead of a difference.

    A difference is outdated when it is added, so it could make a variance negative. Interpolating between the present
    values and the partner's preserves every convex constraint, such as a range, a sum, or positive definiteness. If
    the buffer has not changed during the exchange, both are the same.
    """

    has_buffers: ClassVar[bool] = True

    def select_own_part(self, encoded: Buffer, reply: Buffer) -> tuple[Batch, Buffer]:
        """Return the encoder's values."""
        return self, bytes(encoded)  # A view would keep the whole leg in memory.

    def add_piece_(self, index: int, tensor: Tensor, row: Tensor, factor: float, scratch: Scratch | None) -> None:
        """Move a piece toward the partner's values, by the fraction ``abs(factor)`` of the way."""
        target = self.pieces[index].view(tensor)
        target.lerp_(row.view_as(target), abs(factor))


@dataclass(frozen=True)
class OneBitBatch(Batch):
    """Pieces for which the encoder's partner applies more than it replies (see `OneBitCodec`).

    Attributes:
        estimate: The partner's estimate, at four bits per element. It is known once this peer has computed leg 3.
    """

    codec: OneBitCodec
    estimate: bytearray = field(default_factory=bytearray)

    def compute_leg(self, leg: int, read: Read, previous: Buffer, seed: bytes) -> bytes:
        """See `Batch.compute_leg`."""
        if leg < 3:
            return super().compute_leg(leg, read, previous, seed)
        reply, self.estimate[:] = self.codec.reply_and_estimate(read(self), previous, seed)
        return reply

    def select_own_part(self, encoded: Buffer, reply: Buffer) -> tuple[Batch, Buffer]:
        """Return the estimate."""
        return Batch(ESTIMATE_CODEC, self.pieces), self.estimate


@dataclass(frozen=True)
class ExchangeLayout:
    """The batches of an exchange. Each leg is the concatenation of the encoded batches, in this order."""

    batches: Sequence[Batch]

    @cached_property
    def sizes(self) -> Counter[str]:
        """Number of exchanged elements for each of the `Batch.keys`."""
        sizes = Counter[str]()
        for batch in self.batches:
            for key in batch.keys:
                sizes[key] += batch.shape[1]
        return sizes

    @cached_property
    def sliced(self) -> ExchangeLayout:
        """The layout without the projected batches. Unlike those, it is a representative sample of the model."""
        return ExchangeLayout([batch for batch in self.batches if not batch.is_projected])

    @cached_property
    def parameters(self) -> dict[str, int]:
        """Number of elements in the slices for each tensor that is not a running statistic."""
        return {name: size for name, size in self.sliced.sizes.items() if not is_statistic(name)}

    @property
    def captured(self) -> float:
        """The lowest `Codec.captured` of the batches."""
        return min(batch.codec.captured for batch in self.batches)

    @cached_property
    def leg_bytes(self) -> tuple[int, ...]:
        """Size of each of the three legs in bytes."""
        return tuple(map(sum, zip(*(batch.leg_bytes for batch in self.batches), strict=True)))

    def split(self, leg: int, payload: Buffer) -> Iterator[tuple[Batch, memoryview]]:
        """Yield each batch together with its part of leg 1, 2 or 3."""
        rest = memoryview(payload)
        for batch in self.batches:
            size_bytes = batch.leg_bytes[leg - 1]
            yield batch, rest[:size_bytes]
            rest = rest[size_bytes:]


class SlicedModel:
    """The slices of a model, and the codec that is used for each tensor.

    Running statistics are never compressed, because the codec spreads its error evenly over a piece, and the variances
    of a normalization layer can differ by many orders of magnitude.

    Args:
        shapes: Shapes of the averaged tensors, keyed by name.
        codec: A key of `CODECS`.

    Attributes:
        count: Number of slices.
        sizes: Number of elements in each tensor, keyed by name.
        parameters: Number of elements that are not running statistics.
        slice_bytes: Mean number of bytes that each peer uploads to exchange one slice.
        one_bit_bytes: The same with `ONE_BIT_CODECS`, for the encoder's partner and for the encoder.
    """

    def __init__(self, shapes: Mapping[str, Sequence[int]], codec: str) -> None:
        self._codec = codec
        self._slices = partition(shapes)
        self.count = len(self._slices)
        self.sizes = {name: math.prod(shape) for name, shape in shapes.items()}
        self.parameters = sum(size for name, size in self.sizes.items() if not is_statistic(name))
        self.slice_bytes = sum(self.layout(range(self.count)).leg_bytes) / 2 / self.count
        sketch, encoded, reply = self.layout(range(self.count), is_one_bit=True).leg_bytes
        self.one_bit_bytes = (sketch + reply) / self.count, encoded / self.count

    def layout(self, slices: Sequence[int], is_one_bit: bool = False, encoder_pull: float = 1.0) -> ExchangeLayout:
        """Return the layout of one exchange of the given slices.

        Args:
            slices: The indices of the slices.
            is_one_bit: Whether to use `ONE_BIT_CODECS`.
            encoder_pull: See `OneBitCodec`.
        """
        groups: dict[tuple[bool, int], list[Piece]] = defaultdict(list)
        for index in slices:
            for piece in self._slices[index]:
                groups[is_statistic(piece.name), piece.size].append(piece)
        codec = (ONE_BIT_CODECS if is_one_bit else CODECS)[self._codec]
        batches: list[Batch] = []
        for (are_statistics, size), pieces in groups.items():
            rows = MAX_BATCH // size
            for first in range(0, len(pieces), rows):
                chosen = pieces[first : first + rows]
                if are_statistics:
                    batches.append(StatisticsBatch(ValuesCodec(), chosen))
                elif isinstance(codec, OneBitCodec):
                    batches.append(OneBitBatch(replace(codec, encoder_pull=encoder_pull), chosen))
                else:
                    batches.append(Batch(codec, chosen))
        return ExchangeLayout(batches)


class DeltaSample:
    """A random subset of the batches of a decoded delta, which is kept to measure the delta's effect on the loss.

    It has at most `MAX_SAMPLE` elements of the slices. `Delta.add_` fills it.

    Args:
        layout: The layout of the delta.
        order: A random permutation of the indices of the layout's batches, whose first entries are chosen.
    """

    def __init__(self, layout: ExchangeLayout, order: Sequence[int]) -> None:
        self._rows: list[tuple[Batch, Tensor]] = []
        indices = [index for index in order if not layout.batches[index].is_projected]
        totals = accumulate(math.prod(layout.batches[index].shape) for index in indices)
        self._chosen = set(indices[: sum(total <= MAX_SAMPLE for total in totals)])
        self._scale = len(indices) / max(1, len(self._chosen))

    def keep(self, index: int, batch: Batch, rows: Tensor) -> None:
        """Store the decoded rows of the layout's batch at `index`, if that batch has been chosen."""
        if index in self._chosen:
            self._rows.append((batch, rows))

    def slope(self, weights: Tensors) -> float:
        """Estimate the dot product of the weights' gradients and the delta's slices. Without gradients, it is NaN."""
        products = [
            torch.dot(row, batch.read_piece(index, gradient.contiguous()).flatten())
            for batch, rows in self._rows
            for index, row in enumerate(rows)
            if (gradient := weights[batch.pieces[index].name].grad) is not None and not gradient.is_sparse
        ]
        return self._scale * float(torch.stack(products).sum().detach()) if products else math.nan


class Delta:
    """The encoded difference between the encoder's and its partner's weights on some slices.

    With equal work weights, the encoder subtracts half of the delta and its partner adds half of it. Averaged buffers
    are interpolated instead (see `StatisticsBatch`). With a `OneBitBatch`, the partner's delta is the more precise one.

    Args:
        layout: The layout of the exchange.
        reply: Leg 3.
        seed: The seed that was passed to the codec.
        received: Leg 2 if this peer has received it, or None if this peer is the encoder.

    Attributes:
        norms: L2 norm of the delta for each of the `Batch.keys`. For a buffer, it is that of the partner's values.
            Otherwise, it is the one that leg 3 states, which is the same on both sides, and an upper bound for both.
        distances: Estimated L2 distance between the two peers on the exchanged slices, for each parameter.

    Raises:
        ProtocolError: If a leg contains an invalid value.
    """

    def __init__(self, layout: ExchangeLayout, reply: Buffer, seed: bytes, received: Buffer | None = None) -> None:
        self.layout = layout
        replies: list[tuple[Batch, Buffer]] = list(layout.split(3, reply))
        self._parts = replies
        if received is not None:
            legs = zip(layout.split(2, received), replies, strict=True)
            self._parts = [batch.select_own_part(encoded, part) for (batch, encoded), (_, part) in legs]
        self._seed = seed
        self._sample: DeltaSample | None = None
        self._decoded: dict[int, Tensor] = {}
        self.norms = dict.fromkeys(layout.sizes, 0.0)
        self.distances = dict.fromkeys(layout.parameters, 0.0)
        for (batch, part), (_, own_part) in zip(replies, self._parts, strict=True):
            norms = batch.codec.norms(own_part if batch.has_buffers else part, batch.shape)
            for key, norm in zip(batch.keys, norms, strict=True):
                self.norms[key] = math.hypot(self.norms[key], norm)
                if not (batch.is_projected or is_statistic(key)):
                    self.distances[key] = math.hypot(self.distances[key], norm / batch.codec.norm_ratio)

    @property
    def numel(self) -> int:
        """Number of weights that the delta's slices cover."""
        return self.layout.sliced.sizes.total()

    @property
    def distance(self) -> float:
        """Estimated L2 distance between the two peers' parameters on the exchanged slices."""
        return math.hypot(*self.distances.values())

    @property
    def norm(self) -> float:
        """L2 norm of the delta of the parameters, or NaN if any part of the delta is not finite."""
        return norm_of_parameters(self.norms)

    def take_sample(self, order: Sequence[int]) -> DeltaSample:
        """Return a `DeltaSample` that the next call to `add_` fills."""
        self._sample = DeltaSample(self.layout, order)
        return self._sample

    def decode_in_advance(self) -> None:
        """Decode the delta on the CPU, which takes 4 bytes per element, so that `add_` only has to add it."""
        for number, (batch, part) in enumerate(self._parts):
            self._decoded[number] = batch.codec.decode(part, batch.shape, self._seed, torch.device("cpu"))

    def add_(self, factor: float, weights: Tensors, scratch: Scratch | None = None) -> None:
        """Add `factor` times the delta in place to the weights, on whose device it is decoded.

        If `scratch` is given, the whole delta is added even if the device has no free memory. A batch that cannot be
        decoded on the device is decoded on the CPU and uploaded into `scratch`, and is left out of the sample. Any
        other error ends the call between two batches.
        """
        for number, (batch, part) in enumerate(self._parts):
            try:
                rows = self._decode(number, batch, part, weights[batch.pieces[0].name].device)
                if self._sample is not None:
                    self._sample.keep(number, batch, rows)
            except (RuntimeError, MemoryError) as error:
                if scratch is None or not is_out_of_memory(error):
                    raise
                rows = self._decode(number, batch, part, torch.device("cpu"))
                rows = scratch.like(rows).copy_(rows)
            for index, row in enumerate(rows.unbind()):
                weight = weights[batch.pieces[index].name]
                batch.add_piece_(index, weight, row.to(weight.device), factor, scratch)

    def _decode(self, number: int, batch: Batch, part: Buffer, device: torch.device) -> Tensor:
        if (rows := self._decoded.pop(number, None)) is None:
            rows = batch.codec.decode(part, batch.shape, self._seed, device)
        return rows
