"""The low-rank part of an exchange: the difference of whole matrices, projected onto one partner's basis.

    Δ = Q Qᵀ (W_a − W_b)        W: p × q with p ≤ q;  Q: p × r with orthonormal columns

Q spans the directions in which the weights have recently moved (`peer.replica.bases`). It belongs to the peer that
sends leg 1, and precedes the sketch in that leg. The codec then computes the difference of the factors QᵀW (r × q),
exactly as it does for a piece of a slice.

The matrices are divided into `GROUPS` groups, and an exchange adds up to one group for each of its slices. The
directions of the basis are thus averaged four times per sweep. The slices still cover all weights, so they alone
determine the count of work and the divergence.

A basis is untrusted. It is sent as small integers, which both peers orthonormalize. Whatever the bytes, Q Qᵀ is
therefore an orthogonal projection, and the norm of Δ is that of the factor.
"""

import math
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property

import torch
from torch import Tensor

from peer.averaging.codec import CODECS, Buffer, dequantize_directions, directions_bytes, quantize_directions
from peer.averaging.delta import MAX_BATCH, Batch, Read
from peer.averaging.slices import Piece
from peer.replica.bases import as_wide_matrix, basis_shapes, project
from peer.replica.scratch import Scratch
from peer.replica.state import Tensors, upload

GROUPS = 4
"""Number of groups into which the projected matrices are divided. An exchange projects whole groups."""


@dataclass(frozen=True)
class ProjectedBatch(Batch):
    """The factors QᵀW of some matrices of equal shape. Each of its pieces stands for a whole factor.

    Attributes:
        side: The shorter side p of the matrices.
        own_bases: This peer's bases by name, which are used if it sends leg 1.
        bases: The bases on which both peers have agreed, one for each piece. They are known after leg 1.
    """

    side: int
    own_bases: Mapping[str, Tensor]
    bases: list[Tensor] = field(default_factory=list)

    is_projected = True

    @cached_property
    def keys(self) -> list[str]:
        """See `Batch.keys`.

        The names differ from those of the tensors, because the differences within a basis are larger than those in a
        slice.
        """
        return [f"{piece.name} projected" for piece in self.pieces]

    @cached_property
    def leg_bytes(self) -> tuple[int, int, int]:
        """See `Batch.leg_bytes`."""
        sketch, encoded, reply = self.codec.leg_bytes(self.shape)
        return directions_bytes(self._columns_shape) + sketch, encoded, reply

    @property
    def _columns_shape(self) -> tuple[int, int]:
        return len(self.pieces) * len(self.pieces[0].rows), self.side

    def compute_leg(self, leg: int, read: Read, previous: Buffer, seed: bytes) -> bytes:
        """See `Batch.compute_leg`."""
        sent = b""
        if leg == 1:
            sent = quantize_directions(torch.cat([self.own_bases[each.name].mT for each in self.pieces]), seed)
            self._agree_on_bases(sent, seed)
        elif leg == 2:
            size_bytes = directions_bytes(self._columns_shape)
            self._agree_on_bases(previous[:size_bytes], seed)
            previous = previous[size_bytes:]
        return sent + super().compute_leg(leg, read, previous, seed)

    def _agree_on_bases(self, sent: Buffer, seed: bytes) -> None:
        columns = dequantize_directions(sent, self._columns_shape, seed)
        # Householder QR returns orthonormal columns even if the input is rank-deficient. Their signs depend on the
        # linear algebra library, so they are normalized to give both peers the same basis.
        bases, triangles = torch.linalg.qr(columns.view(len(self.pieces), -1, self.side).mT)
        signs = torch.where(triangles.diagonal(dim1=1, dim2=2) < 0, -1.0, 1.0)
        self.bases[:] = (bases * signs[:, None]).float().contiguous().unbind()

    def read_piece(self, index: int, tensor: Tensor) -> Tensor:
        """Return QᵀW."""
        with torch.autocast(tensor.device.type, enabled=False):  # The script may call `step` under autocast.
            return project(upload(self.bases[index], tensor.device), as_wide_matrix(tensor))

    def add_piece_(self, index: int, tensor: Tensor, row: Tensor, factor: float, scratch: Scratch | None) -> None:
        """Add `factor` times Q R to the weight in place, where R is the r × q matrix in `row`."""
        basis = self.bases[index]
        basis = upload(basis, tensor.device) if scratch is None else scratch.like(basis, 1).copy_(basis)
        as_wide_matrix(tensor).addmm_(basis, row.view(basis.shape[1], -1), alpha=factor)


class ProjectedModel:
    """The groups of a model's matrices. They depend only on the arguments, so they are the same on all peers.

    Args:
        shapes: Shapes of the averaged tensors, keyed by name.
        codec: A key of `CODECS`.
        rank: See `ExchangeConfig.rank`.

    Attributes:
        count: Number of groups, which is 0 if nothing is projected.
        group_bytes: Mean number of bytes that each peer uploads to exchange one group.
    """

    def __init__(self, shapes: Mapping[str, Sequence[int]], codec: str, rank: int) -> None:
        self._codec = CODECS[codec]
        self._shapes = basis_shapes(shapes, rank)
        factors = [
            Piece(name, range(columns), range(math.prod(shapes[name]) // side))
            for name, (side, columns) in self._shapes.items()
        ]
        self.count = min(GROUPS, len(factors))
        self._groups: list[list[Piece]] = [[] for _ in range(self.count)]
        for factor in sorted(factors, key=lambda each: (-each.size, each.name)):
            min(self._groups, key=lambda group: sum(each.size for each in group)).append(factor)
        total_bytes = sum(sum(each.leg_bytes) for each in self.batches(range(self.count), {}))
        self.group_bytes = total_bytes / 2 / max(1, self.count)

    def batches(self, groups: Sequence[int], own_bases: Tensors) -> Iterator[ProjectedBatch]:
        """Yield the batches for one exchange of the given groups."""
        by_shape: dict[tuple[int, int], list[Piece]] = defaultdict(list)
        for index in groups:
            for factor in self._groups[index]:
                by_shape[self._shapes[factor.name][0], len(factor.columns)].append(factor)
        for (side, _), factors in by_shape.items():
            rows = MAX_BATCH // factors[0].size
            for first in range(0, len(factors), rows):
                yield ProjectedBatch(self._codec, factors[first : first + rows], side, own_bases)
