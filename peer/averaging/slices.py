"""Partition of a model into slices, which are averaged one after another.

A *slice* contains every 16th row of each matrix. Different slices are orthogonal, so concurrent exchanges of different
slices do not affect each other. A very tall matrix, such as an embedding, is cut into 16 blocks of adjacent columns
instead. Either way, an exchange reads and writes runs of adjacent memory.

A *piece* is the part of one tensor that belongs to a slice. The codec sends about 40 bytes of scales for each piece.
To amortize this overhead, small tensors are split into fewer pieces and appear in fewer slices. A tensor of any other
shape is treated as a matrix: a vector as one row, and a convolution's kernel as one row per output channel.

The averaged buffers of a module stay in one slice unless they are large, because they may be valid only together: a
covariance of which only some rows have been averaged is not even symmetric.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import pairwise, product
from typing import NamedTuple

from cachetools import LRUCache
from torch import Tensor

from peer.averaging.partners import MAX_PARTNERS, Random
from peer.replica.buffer_roles import is_statistic

MAX_SLICES = 16
"""Number of slices. A model has fewer slices only if it has fewer pieces."""

MIN_PIECE = 2**11
"""Tensors are not split into pieces with fewer elements than this."""

MAX_PIECE = 2**18
"""Maximum number of elements in a piece. A larger part of a tensor consists of several pieces."""

MAX_ASPECT_RATIO = 4
"""A matrix with more rows per column than this is split by columns."""


class Piece(NamedTuple):
    """Some rows and columns of the named tensor, which is viewed as a matrix (see `matrix_shape`)."""

    name: str
    rows: range
    columns: range

    @property
    def size(self) -> int:
        """Number of elements."""
        return len(self.rows) * len(self.columns)

    def view(self, tensor: Tensor) -> Tensor:
        """Return a view of shape (rows, columns) of a contiguous tensor that has the shape of the named one."""
        rows, columns = self.rows, self.columns
        matrix = tensor.detach() if tensor.ndim == 2 else tensor.detach().view(matrix_shape(tensor.shape))
        row_stride, column_stride = matrix.stride()
        offset = matrix.storage_offset() + rows.start * row_stride + columns.start * column_stride
        return matrix.as_strided((len(rows), len(columns)), (rows.step * row_stride, column_stride), offset)


def matrix_shape(shape: Sequence[int]) -> tuple[int, int]:
    """Return the number of rows and columns with which a tensor is sliced."""
    return (shape[0], math.prod(shape[1:])) if len(shape) > 1 else (1, math.prod(shape))


def partition(shapes: Mapping[str, Sequence[int]]) -> list[list[Piece]]:
    """Split a model into disjoint slices of similar size that together contain every element.

    The result depends only on the names and shapes, so it is the same on all peers.
    """
    slices: list[list[Piece]] = [[] for _ in range(MAX_SLICES)]
    loads = [0] * MAX_SLICES
    for parts in sorted(_find_parts(shapes), key=lambda parts: (-sum(map(_size_of, parts)), parts[0][0].name)):
        smallest_first = sorted(range(MAX_SLICES), key=loads.__getitem__)
        for index, part in zip(smallest_first, parts, strict=False):
            slices[index] += part
            loads[index] += _size_of(part)
    return [pieces for pieces in slices if pieces]


def _find_parts(shapes: Mapping[str, Sequence[int]]) -> Iterator[list[list[Piece]]]:
    """Yield the parts of each tensor, which go to different slices. The small buffers of a module are a single part."""
    modules: dict[str, list[Piece]] = defaultdict(list)
    for name in sorted(name for name in shapes if math.prod(shapes[name])):
        rows, columns = matrix_shape(shapes[name])
        if is_statistic(name) and rows * columns <= MAX_PIECE:
            modules[name.rpartition(".")[0]].append(Piece(name, range(rows), range(columns)))
        else:
            yield [list(_limit_size(part)) for part in _split(name, rows, columns)]
    yield from ([pieces] for pieces in modules.values())


def _size_of(pieces: Sequence[Piece]) -> int:
    return sum(piece.size for piece in pieces)


def _split(name: str, rows: int, columns: int) -> list[Piece]:
    """Divide a matrix into one part for each slice in which it appears."""
    count = 1
    while count < MAX_SLICES and 2 * count * MIN_PIECE <= rows * columns:
        count *= 2
    if rows < count or (rows > MAX_ASPECT_RATIO * columns and columns >= count):
        edges = [columns * number // count for number in range(count + 1)]
        return [Piece(name, range(rows), range(start, stop)) for start, stop in pairwise(edges)]
    return [Piece(name, range(first, rows, count), range(columns)) for first in range(count)]


def _limit_size(part: Piece) -> Iterator[Piece]:
    width = min(len(part.columns), MAX_PIECE)
    height = MAX_PIECE // width
    for top, left in product(range(0, len(part.rows), height), range(0, len(part.columns), width)):
        yield Piece(part.name, part.rows[top : top + height], part.columns[left : left + width])


class SliceOrder:
    """Decides which slices to exchange with a partner next.

    Each pair of peers goes through all slices before it repeats one, starting with those that have waited the longest.
    The waiting time alone would not do: partners take turns, so each could get the same slices every time, and those
    slices would never be averaged across the whole swarm.
    """

    def __init__(self, count: int, generator: Random) -> None:
        self._stalest_first = list(range(count))
        self._exchanges = LRUCache[str, Counter[int]](MAX_PARTNERS)  # how often each partner has had each slice
        self._random = generator

    def for_partner(self, partner: str, excluded: Collection[int] = (), jitter: float = 0.0) -> list[int]:
        """Return the slices that are not excluded, in order of preference.

        Each slice moves back by a random number of positions up to `jitter`, but not behind one that the partner has
        had more often.
        """
        exchanges = self._exchanges.get(partner, Counter())
        free = [index for index in self._stalest_first if index not in excluded]
        return sorted(free, key=lambda index: (exchanges[index], free.index(index) + jitter * self._random.random()))

    def record(self, partner: str, slices: Sequence[int]) -> None:
        """Record that an exchange has started."""
        self._exchanges.setdefault(partner, Counter()).update(slices)
        self._stalest_first = [index for index in self._stalest_first if index not in slices] + list(slices)
