"""Maintain warm starts for the power iteration in each exchange and allocate ranks to tensors.

A tensor's **warm start** stores the directions and magnitudes of the differences measured in recent exchanges. These
directions initialize the power iteration of the next exchange, regardless of the partner (`peer.core.compression`). A
peer's weights differ from those of other peers mostly in the directions of its own recent updates. The initiator
therefore first refines the stored directions Q₀ with one step of power iteration on its outer momentum M (m × n). The
result is Q = orth(Mᵀ M Q₀ + ε ‖M‖² / n Q₀). The second term preserves directions in which M is zero.

**Choice of ranks.** An exchange with a low-rank codec is limited by a byte budget. The initiator allocates this budget
greedily, adding directions in order of expected loss reduction per byte. The *energy* σ² of a direction is the
corresponding squared singular value of the difference. Averaging along a direction lowers the loss by about h σ², where
h is the sensitivity of the loss to the tensor (`Replica.sensitivity`). The estimate of σ² is taken from the warm start.
A new direction is assumed to have the same energy as the weakest known direction. The rank of a tensor therefore grows
gradually as long as the expected loss reduction per byte remains high enough. A tensor's estimated energies are
increased after each exchange that does not measure them.
"""

from __future__ import annotations

import heapq
import math
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from math import prod

import torch
from torch import Tensor

from peer.core.compression import (
    INITIAL_RANGE,
    Codec,
    InitialBasis,
    ModelDelta,
    TensorDelta,
    TensorSlice,
    row_std,
    split_rows,
    tensor_slice,
    tensor_slices,
    with_floor,
)
from peer.core.state import Read
from peer.errors import ProtocolError

# ------------------------------------------------------------------ warm starts

NARROWING = 4.0
"""Factor by which the quantization range is reduced after each exchange.

This factor has no effect once a difference has been measured.
"""

MIN_RANGE = 1e-3
"""Quantization range at which an undetected difference is treated as zero.

If no difference has been detected by the time the range falls to this value, the difference is assumed to be zero.
"""

FADING = 0.5
"""Decay factor applied to the estimated difference when a smaller difference is measured.

The estimate decays gradually because the difference may be larger with the next partner.
"""

MIN_SIZE = 0.1
"""Lower bound on a direction's expected difference, as a fraction of the largest expected difference.

The bound is needed because a small difference may grow before the next exchange.
"""

FLOOR = 0.1
"""Weight ε of the known directions, relative to the mean eigenvalue of Mᵀ M."""

TINY = 1e-12
"""Small constant added to the `FLOOR` term so that the known directions are preserved if the momentum is zero."""

GROWTH = 1.15
"""Factor by which a direction's estimated energy grows after each exchange that does not measure that direction."""


@dataclass(frozen=True)
class WarmStart:
    """An estimate of how one tensor differs between this peer and its partners.

    All tensor-valued attributes are None before the first exchange.

    Attributes:
        basis: Matrix with one orthonormal column for each known direction, in order of decreasing magnitude.
        energy: Squared norm of the difference along each known direction. If the tensor was sent densely, every entry
            holds the mean over all directions.
        std: Expected standard deviation per direction. See `InitialBasis`.
        row_std: Expected standard deviation per row, used if the tensor is sent densely.
        max_ratio: See `InitialBasis`.
        idle: Number of consecutive exchanges in which this tensor was omitted.
    """

    basis: Tensor | None = None
    energy: Tensor | None = None
    std: Tensor | None = None
    row_std: Tensor | None = None
    max_ratio: float = INITIAL_RANGE
    idle: int = 0

    def expected_energy(self, rank: int) -> float:
        """Return the energy of direction `rank` (1-based), falling back to the last known direction's energy."""
        if self.energy is None:
            return math.inf
        return float(self.energy[min(rank, len(self.energy)) - 1]) * GROWTH**self.idle

    def initial_basis(self, part: TensorSlice, generator: torch.Generator) -> InitialBasis:
        """Return the initial basis for a slice's next exchange. Unknown directions are initialized randomly."""
        if not part.rank:
            if self.row_std is not None:
                return InitialBasis(None, self.row_std[part.first_row : part.first_row + part.rows], self.max_ratio)
            evenly = None if self.energy is None else (self.energy.sum() / prod(part.shape)).sqrt().expand(part.rows)
            return InitialBasis(None, evenly, self.max_ratio)
        random = torch.randn(part.columns, part.rank, generator=generator)
        known = random[:, :0] if self.basis is None else self.basis[:, : part.rank]
        new = random[:, known.shape[1] :]
        # The QR decomposition preserves the span of the known columns but may flip their signs, so only the new
        # columns are taken from its result.
        if new.numel():
            new = torch.linalg.qr(torch.cat((known, new), 1))[0][:, known.shape[1] :]
        std = self.std
        if std is None and self.energy is not None:
            std = (self.energy / part.rows).sqrt()
        if std is not None:
            std = torch.cat((std, std.min().expand(max(0, part.rank - len(std)))))[: part.rank]
        return InitialBasis(torch.cat((known, new), 1), std, self.max_ratio)

    def updated(self, deltas: Sequence[TensorDelta]) -> WarmStart:
        """Return the updated warm start after an exchange, given one delta per slice of the tensor, in order."""
        first, max_ratio = deltas[0], self.max_ratio / NARROWING
        part, squared_norm = first.part, sum(delta.squared_norm() for delta in deltas)
        if first.right is None:
            stds = torch.cat([row_std(delta.left, part.columns) for delta in deltas])
            directions = 1 if len(part.shape) < 2 else min(len(stds), part.columns)
            mean = squared_norm / max(1, directions)
            energy = torch.full((directions,), mean) if squared_norm else self._unmeasured_energy()
            return WarmStart(None, energy, None, _faded(self.row_std, stds), max_ratio)
        if not squared_norm:
            std = None if self.std is None else FADING * self.std
            return replace(self, energy=self._unmeasured_energy(), std=std, max_ratio=max_ratio, idle=0)
        basis, sizes, _ = torch.linalg.svd(first.right @ first.gram_root(), full_matrices=False)
        sizes = torch.maximum(sizes, MIN_SIZE * sizes[0])
        if first.std is not None:
            # C underestimates the difference if P̂ is misaligned with it, for example after a wraparound.
            # The magnitude of P is therefore used as a lower bound.
            sizes = torch.maximum(sizes, math.sqrt(part.rows) * first.std.sort(descending=True)[0])
        std = with_floor(sizes / math.sqrt(max(1, part.rows)))
        found = WarmStart(basis, sizes.square(), std, self.row_std, max_ratio)
        return found if self.basis is None or self.energy is None or self.std is None else self._merged(found)

    def _unmeasured_energy(self) -> Tensor | None:
        """Return the energy estimate after an exchange that produced a zero delta.

        The result is None if there is no earlier estimate and the quantization grid is too coarse to detect a
        difference.
        """
        if self.energy is not None:
            return FADING**2 * self.energy
        return None if self.max_ratio > MIN_RANGE else torch.zeros(1)

    def _merged(self, found: WarmStart) -> WarmStart:
        """Merge the newly measured directions with the stored directions that were not part of the exchange.

        A decay factor is applied to the previous magnitudes.
        """
        assert self.basis is not None and self.energy is not None and self.std is not None
        assert found.basis is not None and found.energy is not None and found.std is not None
        size, known = len(found.energy), len(self.energy)
        shared = min(size, known)
        std = found.std.clone()
        std[:shared] = _faded(self.std[:shared], std[:shared])
        if known <= size:
            return replace(found, std=std)
        basis = torch.linalg.qr(torch.cat((found.basis, self.basis[:, size:]), 1))[0][:, size:]
        weaker = torch.minimum(GROWTH * self.energy[size:], found.energy[-1])
        return replace(
            found,
            basis=torch.cat((found.basis, basis), 1),
            energy=torch.cat((found.energy, weaker)),
            std=torch.cat((std, self.std[size:])),
        )


WarmStarts = dict[str, WarmStart]
"""Mapping from parameter names to warm starts."""


def initial_warm_starts(names: Iterable[str]) -> WarmStarts:
    """Return the initial warm starts for a peer that has not yet completed an exchange."""
    return {name: WarmStart() for name in names}


def exchange_seed(exchange_id: bytes) -> int:
    """Return the seed that is used to generate the random directions of an exchange."""
    return int.from_bytes(exchange_id[:8], "big", signed=True)


def initial_bases(
    parts: Iterable[TensorSlice], warm_starts: WarmStarts, seed: int, read_momentum: Read | None = None
) -> list[InitialBasis]:
    """Return the initial basis of each slice, rotated toward the outer momentum if `read_momentum` is given."""
    generator = torch.Generator().manual_seed(seed)
    starts = [warm_starts[part.name].initial_basis(part, generator) for part in parts]
    if read_momentum is None:
        return starts
    return [_turn_to_momentum(part, start, read_momentum) for part, start in zip(parts, starts, strict=True)]


def _turn_to_momentum(part: TensorSlice, start: InitialBasis, read_momentum: Read) -> InitialBasis:
    """Rotate an initial basis toward the dominant directions of the momentum."""
    q = start.basis
    if q is None:
        return start

    def turn(m: Tensor) -> Tensor:
        floor: Tensor = FLOOR * torch.linalg.vector_norm(m) ** 2 / part.columns + TINY
        return part.transposed_times(m, part.times(m, q)) + floor * q.to(m.device)

    return replace(start, basis=torch.linalg.qr(read_momentum(part.name, turn))[0])


def updated_warm_starts(delta: ModelDelta, old: WarmStarts) -> WarmStarts:
    """Return the updated warm starts after an exchange."""
    found: dict[str, list[TensorDelta]] = {}
    for each in delta.tensors:
        found.setdefault(each.part.name, []).append(each)
    return {
        name: start.updated(found[name]) if name in found else replace(start, idle=start.idle + 1)
        for name, start in old.items()
    }


def _faded(old: Tensor | None, new: Tensor) -> Tensor:
    return new if old is None else torch.maximum(new, old * FADING)


# ------------------------------------------------------------------ rank allocation

VECTOR_SHARE = 1 / 4
"""Fraction of the vectors' total size that is added to the byte budget of a fixed-rank codec."""

MAX_GROWTH = 4
"""Limits how quickly the rank of a tensor can grow.

In each exchange, a rank can increase by 25% (1 / `MAX_GROWTH`) or by one, whichever is larger.
"""

MAX_QR_WORK = 2**32
"""Upper bound on a slice's rows × rank², corresponding to about one second of CPU time.

The bound is needed because no data is sent while a slice is being computed.
"""

MAX_IDLE = 16
"""Maximum number of consecutive exchanges that can omit a tensor before the tensor is given the highest priority."""


@dataclass(frozen=True, order=True)
class _Candidate:
    """A candidate for increasing a tensor's rank by one. Candidates are ordered by cost and then by rank."""

    cost: float  # Negative of the expected loss reduction (h σ²) per byte.
    rank: int
    name: str
    bytes: int


class Allocation:
    """Divides the byte budget of an exchange among the tensors of a model.

    `shapes` must list the tensors in the order in which the model defines them.
    """

    def __init__(self, shapes: Mapping[str, Sequence[int]], codec: Codec) -> None:
        self.codec = codec
        self._shapes = {name: tuple(shape) for name, shape in shapes.items() if prod(shape)}  # skip empty tensors
        self._max_ranks = {name: _max_rank(shape) for name, shape in self._shapes.items()}
        self._slices: dict[tuple[str, int], TensorSlice] = {}
        self.whole_bytes = sum(_bytes(self._slice(name, self._max_ranks[name])) for name in self._shapes)
        rank_one_bytes = max(_bytes(self._slice(name, 1)) for name in self._shapes)
        self.min_bytes = rank_one_bytes if codec.low_rank else self.whole_bytes

    def bytes_for_rank(self, rank: int) -> int:
        """Return the byte budget needed to send every matrix at the given rank."""
        total = sum(_bytes(self._slice(name, rank)) * _share(shape) for name, shape in self._shapes.items())
        return max(int(total), self.min_bytes)

    def rank_for_bytes(self, budget_bytes: int) -> int:
        """Return the largest uniform rank that fits within a byte budget. The result is at least 1."""
        ranks = range(2, max(self._max_ranks.values()) + 1)
        return 1 + bisect_right(ranks, budget_bytes, key=self.bytes_for_rank)

    def ranks(
        self, warm_starts: Mapping[str, WarmStart], sensitivity: Mapping[str, float], budget_bytes: int | None = None
    ) -> list[int]:
        """Return the rank of every tensor (0 if omitted), or an empty list for codecs that send all tensors in full.

        Tensors that are missing from `sensitivity` have a sensitivity of 1. `budget_bytes` covers all three legs of the
        exchange and defaults to the budget implied by the codec's rank.
        """
        if not self.codec.low_rank:
            return []
        left = self._budget(budget_bytes)
        ranks, first_rank = dict.fromkeys(self._shapes, 0), self.rank_for_bytes(left)
        heap = [each for name in self._shapes for each in self._next(name, 1, first_rank, warm_starts, sensitivity)]
        heapq.heapify(heap)
        while heap:
            best = heapq.heappop(heap)
            if best.bytes <= left:
                left -= best.bytes
                ranks[best.name] = best.rank
                for more in self._next(best.name, best.rank + 1, first_rank, warm_starts, sensitivity):
                    heapq.heappush(heap, more)
        return list(ranks.values())

    def parts(self, ranks: Sequence[int], budget_bytes: int | None = None) -> list[TensorSlice]:
        """Return the slices to exchange, in transmission order. Both peers call this method with the same ranks.

        Raises:
            ProtocolError: If the ranks exceed the budget or do not match the codec and the model.
        """
        if not self.codec.low_rank:
            if ranks:
                raise ProtocolError("malformed", f"received ranks, but codec {self.codec.spec} is not a low-rank codec")
            return tensor_slices(self._shapes, self.codec)
        if len(ranks) != len(self._shapes):
            raise ProtocolError("malformed", f"received {len(ranks)} ranks for {len(self._shapes)} tensors")
        chosen = [self._slice(name, rank) for name, rank in zip(self._shapes, ranks, strict=True) if rank]
        size, limit = sum(map(_bytes, chosen)), self._budget(budget_bytes)
        if not chosen or size > limit:
            detail = f"the requested ranks need {size} bytes, but the allowed range is 1 to {limit} bytes"
            raise ProtocolError("malformed", detail)
        return [piece for each in _in_order(chosen) for piece in split_rows(each, self.codec)]

    def _budget(self, budget_bytes: int | None) -> int:
        if budget_bytes is None:
            return self.bytes_for_rank(self.codec.rank or 1)
        return max(budget_bytes, self.min_bytes)

    def _next(
        self,
        name: str,
        rank: int,
        first_rank: int,
        warm_starts: Mapping[str, WarmStart],
        sensitivity: Mapping[str, float],
    ) -> Iterator[_Candidate]:
        """Yield a candidate for increasing a tensor's rank to `rank`, unless `rank` exceeds the tensor's limit."""
        start, before = warm_starts[name], self._slice(name, rank - 1) if rank > 1 else None
        if before is not None and not before.rank:
            return  # The tensor is already sent in full.
        known = None if start.energy is None else len(start.energy)
        max_rank = first_rank if known is None else known + max(1, known // MAX_GROWTH)
        more_bytes = _bytes(self._slice(name, rank)) - (_bytes(before) if before else 0)
        if rank <= max_rank and more_bytes > 0:
            energy = math.inf if rank == 1 and start.idle >= MAX_IDLE else start.expected_energy(rank)
            yield _Candidate(-energy * sensitivity.get(name, 1.0) / more_bytes, rank, name, more_bytes)

    def _slice(self, name: str, rank: int) -> TensorSlice:
        rank = min(rank, self._max_ranks[name])  # Clamp the rank to limit the size of the cache.
        if (name, rank) not in self._slices:
            self._slices[name, rank] = tensor_slice(name, self._shapes[name], self.codec, rank)
        return self._slices[name, rank]


def _max_rank(shape: tuple[int, ...]) -> int:
    columns, rows = sorted((prod(shape[:1]), prod(shape[1:])))
    return max(1, min(columns, math.isqrt(MAX_QR_WORK // rows)))


def _in_order(parts: list[TensorSlice]) -> list[TensorSlice]:
    """Move the largest slice away from the start of the transmission order.

    The largest slice, usually the embedding, is slow to compute. It is placed at the first position where the preceding
    slices add up to at least half its size. If this slice were sent first, the partner would be idle while the slice
    was being computed. If the slice were sent last, both peers would have to wait for it.
    """
    largest = max(parts, key=_bytes)
    others, before = [each for each in parts if each is not largest], 0
    for index, each in enumerate(others):
        if 2 * before >= _bytes(largest):
            return [*others[:index], largest, *others[index:]]
        before += _bytes(each)
    return [*others, largest]


def _bytes(part: TensorSlice) -> int:
    return sum(part.leg_bytes)


def _share(shape: tuple[int, ...]) -> float:
    return 1 if len(shape) > 1 else VECTOR_SHARE
