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

from peer.averaging.codec import CODECS, Buffer, Codec, Shape
from peer.averaging.slices import Piece, partition
from peer.core.state import State, Tensors, is_statistic, upload

MAX_BATCH = 2**21
"""Maximum number of elements in a batch. The codec needs about 50 bytes of temporary memory per element."""


@dataclass(frozen=True)
class Batch:
    """Pieces of equal size that are encoded together."""

    codec: Codec
    pieces: Sequence[Piece]

    @property
    def shape(self) -> Shape:
        """Shape of the matrix that `gather` returns."""
        return len(self.pieces), self.pieces[0].size

    def gather(self, tensors: Mapping[str, Tensor]) -> Tensor:
        """Return a copy of the pieces, with one piece per row."""
        return torch.stack([piece.view(tensors) for piece in self.pieces])

    def read(self, state: State, lookahead: float) -> Tensor:
        """Return the values to average: weights + `lookahead` × (weights − anchor), with one piece per row."""
        weights = self.gather(state.weights)
        if not lookahead or is_statistic(self.pieces[0].name):
            return weights
        anchor = torch.stack([upload(piece.view(state.anchor), weights.device) for piece in self.pieces])
        return weights.lerp_(anchor, -lookahead)


@dataclass(frozen=True)
class Layout:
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

    def layout(self, slices: Sequence[int]) -> Layout:
        """Return the layout of an exchange of the given slices."""
        groups: dict[tuple[bool, int], list[Piece]] = defaultdict(list)
        for index in slices:
            for piece in self._slices[index]:
                groups[is_statistic(piece.name), piece.size].append(piece)
        batches = []
        for (are_statistics, size), pieces in groups.items():
            codec = CODECS["none" if are_statistics else self._codec]
            rows = MAX_BATCH // size
            batches += [Batch(codec, pieces[first : first + rows]) for first in range(0, len(pieces), rows)]
        return Layout(batches)


class Delta:
    """The encoded difference between the initiator's and the responder's weights on some slices.

    With equal work weights, the initiator subtracts half of the delta and the responder adds half of it.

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

    def __init__(self, layout: Layout, reply: Buffer, seed: bytes) -> None:
        self.layout = layout
        self._reply = reply
        self._seed = seed
        self.norms = dict.fromkeys(layout.sizes, 0.0)
        self.distance = 0.0
        for batch, part in layout.split(3, reply):
            for piece, norm in zip(batch.pieces, batch.codec.norms(part, batch.shape), strict=True):
                self.norms[piece.name] = math.hypot(self.norms[piece.name], norm)
                self.distance = math.hypot(self.distance, norm / math.sqrt(batch.codec.captured))

    @property
    def norm(self) -> float:
        """L2 norm of the delta."""
        return math.hypot(*self.norms.values())

    def add_(self, factor: float, *models: Tensors) -> None:
        """Add `factor` times the delta in place to each model, such as the weights and the anchor.

        The delta is decoded on the device of the first model. The other models may be offloaded to the CPU.
        """
        for batch, part in self.layout.split(3, self._reply):
            device = models[0][batch.pieces[0].name].device
            rows = batch.codec.decode(part, batch.shape, self._seed, device)
            copies = {rows.device: rows}  # A copy to the CPU blocks the host, so it is made only once per batch.
            for model in models:
                for index, piece in enumerate(batch.pieces):
                    target = piece.view(model)
                    if target.device not in copies:
                        copies[target.device] = rows.to(target.device)
                    target.add_(copies[target.device][index], alpha=factor)
