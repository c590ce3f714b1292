"""The layout of an exchange, and the delta that results from it.

The pieces of the exchanged slices are grouped into batches, and the codec processes one batch at a time. Batches have a
bounded size, and a delta stays encoded until it is applied, so an exchange never holds a dense copy of the model.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property

import torch
from torch import Tensor

from peer.averaging.codec import CODECS, ONE_BIT_CODECS, Buffer, Codec, Shape
from peer.averaging.slices import Piece, partition
from peer.replica.scratch import Scratch
from peer.replica.state import Tensors, is_out_of_memory, is_statistic

MAX_BATCH = 2**21
"""Maximum number of elements in a batch. The codec needs about 50 bytes of temporary memory per element."""

MAX_SAMPLE = 2**22
"""Maximum number of elements of a delta that are kept to measure its effect."""


@dataclass(frozen=True)
class Batch:
    """Pieces of equal size that are encoded together."""

    codec: Codec
    pieces: Sequence[Piece]

    @cached_property
    def shape(self) -> Shape:
        """Shape of the matrix that `gather` returns."""
        return len(self.pieces), self.pieces[0].size

    def gather(self, tensors: Mapping[str, Tensor]) -> Tensor:
        """Return a copy of the pieces, with one piece per row."""
        return torch.stack([piece.view(tensors[piece.name]).flatten() for piece in self.pieces])


@dataclass(frozen=True)
class ExchangeLayout:
    """The batches of an exchange. Each leg is the concatenation of the encoded batches, in this order."""

    batches: Sequence[Batch]

    @cached_property
    def sizes(self) -> Counter[str]:
        """Number of exchanged elements of each tensor, keyed by name."""
        sizes = Counter[str]()
        for batch in self.batches:
            for piece in batch.pieces:
                sizes[piece.name] += piece.size
        return sizes

    @cached_property
    def leg_bytes(self) -> tuple[int, ...]:
        """Size of each of the three legs in bytes."""
        return tuple(map(sum, zip(*(batch.codec.leg_bytes(batch.shape) for batch in self.batches), strict=True)))

    def split(self, leg: int, payload: Buffer) -> Iterator[tuple[Batch, memoryview]]:
        """Yield each batch together with its part of leg 1, 2 or 3."""
        rest = memoryview(payload)
        for batch in self.batches:
            size_bytes = batch.codec.leg_bytes(batch.shape)[leg - 1]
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
        slice_bytes: Mean number of bytes that each peer uploads to exchange one slice.
    """

    def __init__(self, shapes: Mapping[str, Sequence[int]], codec: str) -> None:
        self._codec = codec
        self._slices = partition(shapes)
        self.count = len(self._slices)
        self.sizes = {name: math.prod(shape) for name, shape in shapes.items()}
        self.slice_bytes = sum(self.layout(range(self.count)).leg_bytes) / 2 / self.count

    def layout(self, slices: Sequence[int], is_one_bit: bool = False) -> ExchangeLayout:
        """Return the layout of an exchange of the given slices, optionally with `ONE_BIT_CODECS`."""
        groups: dict[tuple[bool, int], list[Piece]] = defaultdict(list)
        for index in slices:
            for piece in self._slices[index]:
                groups[is_statistic(piece.name), piece.size].append(piece)
        batches = []
        for (are_statistics, size), pieces in groups.items():
            codec = (ONE_BIT_CODECS if is_one_bit else CODECS)["none" if are_statistics else self._codec]
            rows = MAX_BATCH // size
            batches += [Batch(codec, pieces[first : first + rows]) for first in range(0, len(pieces), rows)]
        return ExchangeLayout(batches)


class DeltaSample:
    """Some batches of a decoded delta, with at most `MAX_SAMPLE` elements. `Delta.add_` fills the sample.

    Args:
        layout: The layout of the delta.
        order: A random permutation of the indices of the layout's batches, whose first entries are chosen.
    """

    def __init__(self, layout: ExchangeLayout, order: Sequence[int]) -> None:
        self._rows: list[tuple[Batch, Tensor]] = []
        self._chosen: set[int] = set()
        size = 0
        for index in order:
            if size + math.prod(layout.batches[index].shape) > MAX_SAMPLE:
                break
            self._chosen.add(index)
            size += math.prod(layout.batches[index].shape)
        self._scale = len(layout.batches) / len(self._chosen)

    def keep(self, index: int, batch: Batch, rows: Tensor) -> None:
        """Store the decoded rows of the layout's batch at `index`, if that batch has been chosen."""
        if index in self._chosen:
            self._rows.append((batch, rows))

    def slope(self, weights: Tensors) -> float:
        """Estimate the dot product of the delta and the weights' gradients. Returns NaN if there are no gradients."""
        products = [
            torch.dot(row, piece.view(gradient.contiguous()).flatten())
            for batch, rows in self._rows
            for piece, row in zip(batch.pieces, rows, strict=True)
            if (gradient := weights[piece.name].grad) is not None and not gradient.is_sparse
        ]
        return self._scale * float(torch.stack(products).sum().detach()) if products else math.nan


class Delta:
    """The encoded difference between the encoder's and its partner's weights on some slices.

    With equal work weights, the encoder subtracts half of the delta and its partner adds half of it.

    Args:
        layout: The layout of the exchange.
        reply: Leg 3.
        seed: The seed that was passed to the codec.

    Attributes:
        norms: L2 norm of the delta of each tensor, keyed by name.
        distance: Estimated L2 distance between the two peers' weights on the exchanged slices.

    Raises:
        ProtocolError: If `reply` contains an invalid value.
    """

    def __init__(self, layout: ExchangeLayout, reply: Buffer, seed: bytes) -> None:
        self.layout = layout
        self._reply = reply
        self._seed = seed
        self._factors: Mapping[str, float] = {}
        self._sample: DeltaSample | None = None
        self._decoded: dict[int, Tensor] = {}
        self.norms = dict.fromkeys(layout.sizes, 0.0)
        self.distance = 0.0
        for batch, part in layout.split(3, reply):
            for piece, norm in zip(batch.pieces, batch.codec.norms(part, batch.shape), strict=True):
                self.norms[piece.name] = math.hypot(self.norms[piece.name], norm)
                self.distance = math.hypot(self.distance, norm / math.sqrt(batch.codec.captured))

    @property
    def numel(self) -> int:
        """Number of weights that the delta covers."""
        return self.layout.sizes.total()

    @property
    def norm(self) -> float:
        """L2 norm of the delta."""
        return math.hypot(*self.norms.values())

    def scale_(self, factors: Mapping[str, float]) -> None:
        """Multiply tensors of the delta by the given factors, keyed by name. `norms` and `distance` do not change."""
        self._factors = {name: factor for name, factor in factors.items() if factor != 1}

    def take_sample(self, order: Sequence[int]) -> DeltaSample:
        """Return a `DeltaSample` that the next call to `add_` fills."""
        self._sample = DeltaSample(self.layout, order)
        return self._sample

    def decode_in_advance(self) -> None:
        """Decode the delta on the CPU, which takes 4 bytes per element, so that `add_` only has to add it."""
        for number, (batch, part) in enumerate(self.layout.split(3, self._reply)):
            self._decoded[number] = batch.codec.decode(part, batch.shape, self._seed, torch.device("cpu"))

    def add_(self, factor: float, weights: Tensors, scratch: Scratch | None = None) -> None:
        """Add `factor` times the delta in place to the weights, on whose device it is decoded.

        If `scratch` is given, the whole delta is added even if the device has no free memory. A batch that cannot be
        decoded on the device is decoded on the CPU and uploaded into `scratch`, and is left out of the sample. Any
        other error ends the call between two batches.
        """
        for number, (batch, part) in enumerate(self.layout.split(3, self._reply)):
            try:
                rows = self._decode(number, batch, part, weights[batch.pieces[0].name].device)
                if self._sample is not None:
                    self._sample.keep(number, batch, rows)
            except (RuntimeError, MemoryError) as error:
                if scratch is None or not is_out_of_memory(error):
                    raise
                rows = self._decode(number, batch, part, torch.device("cpu"))
                rows = scratch.like(rows).copy_(rows)
            for piece, row in zip(batch.pieces, rows.unbind(), strict=True):
                target = piece.view(weights[piece.name])
                target.add_(row.view_as(target), alpha=factor)

    def _decode(self, number: int, batch: Batch, part: Buffer, device: torch.device) -> Tensor:
        if (rows := self._decoded.pop(number, None)) is None:
            rows = batch.codec.decode(part, batch.shape, self._seed, device)
        for index, piece in enumerate(batch.pieces):
            if piece.name in self._factors:
                rows[index].mul_(self._factors[piece.name])
        return rows
