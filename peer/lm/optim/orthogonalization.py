"""The matrices of hidden layers, and the orthogonalization that Muon applies to their updates."""

import re
from collections import defaultdict
from collections.abc import Iterator, Mapping

import torch
from torch import Tensor

COEFFICIENTS = (3.4445, -4.775, 2.0315)
STEPS = 5
EPSILON = 1e-7
"""`COEFFICIENTS`, `STEPS` and `EPSILON` match the defaults of `torch.optim.Muon`."""

MAX_BATCH_ELEMENTS = 1 << 23
"""Maximum number of elements in a batch of matrices that are orthogonalized together. This limits memory usage."""

_HIDDEN = re.compile(r"(?:.*\.)?\d+\..+\.weight")


def is_hidden_matrix(name: str, shape: tuple[int, ...]) -> bool:
    """Return whether a parameter is a matrix of a numbered layer, such as "transformer.h.0.attn.c_attn.weight".

    Embeddings and output heads are not considered hidden matrices, even if they are numbered ("lm_heads.0.weight").
    """
    return len(shape) == 2 and _HIDDEN.fullmatch(name) is not None


def as_tall(matrix: Tensor) -> Tensor:
    """Return a view of the matrix, transposed if necessary so that it has no more columns than rows."""
    rows, columns = matrix.shape
    return matrix if rows >= columns else matrix.t()


def batch_by_shape[Key](matrices: Mapping[Key, Tensor]) -> Iterator[list[Key]]:
    """Yield the keys of batches of matrices that have the same shape up to a transposition."""
    by_shape = defaultdict(list)
    for key, matrix in matrices.items():
        by_shape[min(matrix.shape), max(matrix.shape)].append(key)
    for (rows, columns), keys in by_shape.items():
        count = max(1, MAX_BATCH_ELEMENTS // (rows * columns))
        for start in range(0, len(keys), count):
            yield keys[start : start + count]


def orthogonalize(matrices: Tensor, dtype: torch.dtype) -> Tensor:
    """Approximately orthogonalize a batch of matrices using Newton-Schulz iteration.

    Args:
        matrices: A float32 tensor of shape (batch, rows, columns).
        dtype: Data type used for the computation and the result. The matrices are normalized first, so the range of
            float16 is sufficient.
    """
    is_wide = matrices.shape[1] < matrices.shape[2]
    norms = torch.linalg.vector_norm(matrices, dim=(1, 2), keepdim=True).clamp_(min=EPSILON)
    tall: Tensor = ((matrices.mT if is_wide else matrices) / norms).to(dtype)
    a, b, c = COEFFICIENTS
    for _ in range(STEPS):
        gram = torch.bmm(tall.mT, tall)  # For small matrices, a CPU computes XᵀX twice as fast as XXᵀ.
        tall = torch.baddbmm(tall, tall, torch.baddbmm(gram, gram, gram, beta=b, alpha=c), beta=a)
    return tall.mT if is_wide else tall
