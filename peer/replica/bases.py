"""Orthonormal bases of the directions in which a peer's matrices have recently moved.

A weight is viewed as a p × q matrix with p ≤ q. At the end of each round, one step of block power iteration on its
local update Δ turns the basis Q (p × r) toward the leading left singular vectors of Δ:

    Q' = qr(Δ Δᵀ Q)

LoRDO (arXiv:2602.04396) keeps its moments in such a basis, and `peer.averaging.projection` exchanges weights in it.
"""

import hashlib
import math
import re
from collections.abc import Callable, Mapping, Sequence

import numpy as np
import torch
from torch import Tensor

from peer.replica.buffer_roles import is_statistic
from peer.replica.state import Tensors, shapes_of

MAX_ASPECT_RATIO = 16
"""A matrix with a higher ratio of its sides is taken for an embedding or an adapter, whatever its name."""

MIN_SIDE = 16
"""A matrix with fewer rows or columns than this is not projected."""

MAX_FACTOR = 2**21
"""Maximum number of elements of QᵀW, which has to fit in one batch of an exchange."""

_EMBEDDING = re.compile(r"(^|[._])(emb|embed|embeddings?|wte|wpe|head|classifier|lora)([._]|$)|\bshared\.weight")
"""The usual names of embeddings, output layers and adapters."""


def basis_shapes(shapes: Mapping[str, Sequence[int]], rank: int) -> dict[str, tuple[int, int]]:
    """Return (p, r) for each weight that exchanges project. The rank r is at most p / 2."""
    found = {}
    for name, shape in shapes.items():
        if rank and len(shape) >= 2 and not (_EMBEDDING.search(name) or is_statistic(name)):
            short, long = sorted((shape[0], math.prod(shape[1:])))
            if short >= MIN_SIDE and long <= MAX_ASPECT_RATIO * short:
                found[name] = short, min(rank, short // 2, MAX_FACTOR // long)
    return found


class Bases:
    """The bases in which a peer exchanges its matrices. They are not saved, since a few rounds restore them.

    Attributes:
        current: Q for each name in `basis_shapes`, on the CPU, or nothing before the first update. An update replaces
            the dictionary, so any thread may read it.
    """

    def __init__(self, weights: Tensors, rank: int) -> None:
        self.current: Tensors = {}
        self._weights = weights
        self._shapes = basis_shapes(shapes_of(weights), rank)

    def update(self, local_update: Callable[[Tensor], Tensor], optimizer: torch.optim.Optimizer) -> None:
        """Update the basis of each weight at the end of a round.

        If the optimizer is LoRDO and has a basis of the right rank, that basis is copied. Otherwise, `next_basis` is
        applied to the weight's local update.
        """
        bases = {}
        for name, shape in self._shapes.items():
            weight = self._weights[name]
            basis = optimizer.state.get(weight, {}).get("basis")
            if not isinstance(basis, Tensor) or basis.shape != shape:
                old = self.current[name] if self.current else initial_basis(shape, 0, name)
                basis = next_basis(as_wide_matrix(local_update(weight)), old.to(weight))
            bases[name] = basis.to("cpu", copy=True)
        self.current = bases


def as_wide(matrix: Tensor) -> Tensor:
    """Return a view of the matrix, transposed if necessary so that it has no more rows than columns."""
    return matrix if matrix.shape[0] <= matrix.shape[1] else matrix.mT


def as_wide_matrix(tensor: Tensor) -> Tensor:
    """Return the p × q view of a contiguous tensor. One side of a convolution's kernel is its output channels."""
    return as_wide(tensor.detach().flatten(1))


def initial_basis(shape: Sequence[int], seed: int, name: str) -> Tensor:
    """Return a random orthonormal basis (p × r), which is identical on all peers of a run."""
    digest = int.from_bytes(hashlib.sha256(name.encode()).digest()[:16], "little")
    normal = np.random.Generator(np.random.PCG64([seed, digest])).standard_normal(shape)
    return _orthonormal(torch.from_numpy(normal))


def next_basis(update: Tensor, old: Tensor) -> Tensor:
    """Return Q' = qr(Δ Δᵀ Q) for a local update Δ (p × q) and the old basis Q (p × r).

    Before the QR decomposition, the old basis is added as an extra term, weighted by the square root of the machine
    epsilon. This term supplies the missing directions if Δ is rank-deficient. If Δ is zero or not finite, a copy of the
    old basis is returned.
    """
    low = project(old, update)
    size = float(low.norm())
    if not 0 < size < math.inf:
        return old.clone()
    image = update @ (low / size).mT
    return _orthonormal(image / image.norm() + torch.finfo(old.dtype).eps ** 0.5 * old)


def project(basis: Tensor, matrix: Tensor) -> Tensor:
    """Return the projection QᵀM (r × q) of a matrix M onto the basis Q."""
    # Avoid multiplying by a transposed view of the large matrix, which can take twice as long.
    return basis.mT @ matrix if matrix.is_contiguous() else (matrix.mT @ basis).mT


def _orthonormal(thin: Tensor) -> Tensor:
    # Run on the CPU in double precision: the matrix is small, and not every accelerator supports QR decomposition.
    # The result is made contiguous to match a restored checkpoint, since matmul rounding depends on the memory layout.
    basis: Tensor = torch.linalg.qr(thin.to("cpu", torch.float64))[0].contiguous()
    return basis.to(thin)
