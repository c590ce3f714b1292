"""Partition of a model into slices, which are averaged one after another.

A *slice* contains every 16th column of each matrix. The delta of a slice is therefore a low-rank update Δ = P Qᵀ,
where Q consists of columns of the identity matrix. Both peers know Q, so only P is sent. Different slices are
orthogonal, so concurrent exchanges of different slices do not affect each other.

A *piece* is the part of one tensor that belongs to a slice. The codec sends about 40 bytes of scales for each piece.
To amortize this overhead, small tensors are split into fewer pieces and appear in fewer slices. Pieces are defined on
the flattened tensor, so tensors of any shape are supported.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from torch import Tensor

MAX_SLICES = 16
"""Number of slices. A model has fewer slices only if it has fewer pieces."""

MIN_PIECE = 2**11
"""Tensors are not split into pieces with fewer elements than this."""

MAX_PIECE = 2**18
"""Maximum number of elements in a piece. Larger pieces are split by rows."""


class Piece(NamedTuple):
    """The elements ``tensor.flatten()[start:stop:step]`` of the named tensor."""

    name: str
    start: int
    stop: int
    step: int

    @property
    def size(self) -> int:
        """Number of elements."""
        return len(range(self.start, self.stop, self.step))

    def view(self, tensors: Mapping[str, Tensor]) -> Tensor:
        """Return a view of shape (size,). The named tensor must be contiguous."""
        return tensors[self.name].detach().view(-1)[self.start : self.stop : self.step]


def partition(shapes: Mapping[str, Sequence[int]]) -> list[list[Piece]]:
    """Split a model into disjoint slices of similar size that together contain every element.

    The result depends only on the names and shapes, so it is the same on all peers.
    """
    sizes = {name: math.prod(shape) for name, shape in shapes.items()}
    slices: list[list[Piece]] = [[] for _ in range(MAX_SLICES)]
    loads = [0] * MAX_SLICES
    for name in sorted(sizes, key=lambda name: (-sizes[name], name)):
        step = 1
        while step < MAX_SLICES and 2 * step * MIN_PIECE <= sizes[name]:
            step *= 2
        smallest = sorted(range(MAX_SLICES), key=loads.__getitem__)[:step]
        for offset, index in enumerate(smallest):
            for piece in _pieces(name, sizes[name], offset, step):
                slices[index].append(piece)
                loads[index] += piece.size
    return [pieces for pieces in slices if pieces]


def _pieces(name: str, size: int, offset: int, step: int) -> Iterator[Piece]:
    span = step * MAX_PIECE
    for start in range(offset, size, span):
        yield Piece(name, start, min(size, start + span), step)


class SliceOrder:
    """Tracks the order in which slices were last exchanged, so that the least recently exchanged ones come next."""

    def __init__(self, count: int) -> None:
        self._order = list(range(count))

    def stalest(self, excluded: set[int]) -> list[int]:
        """Return the slices that are not excluded, starting with the one that was exchanged least recently."""
        return [index for index in self._order if index not in excluded]

    def record(self, slices: Sequence[int]) -> None:
        """Record that an exchange of the given slices has started."""
        self._order = [index for index in self._order if index not in slices] + list(slices)
