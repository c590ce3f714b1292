"""Computes the fingerprint of a model (see `peer.progress.fingerprint`).

The tensors are first summed into one vector with random signs, as in a count sketch, so that a fingerprint costs one
pass over the model. The signs derive from the tensors' names, and the arithmetic runs on the CPU in float64, so the
result is the same on all peers and devices.
"""

import hashlib
import math
from collections.abc import Iterable, Iterator, Mapping
from functools import cache

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from peer.progress.fingerprint import MAX_VALUE, SIZE, Fingerprint, Projection
from peer.replica.buffer_roles import is_statistic, may_differ
from peer.replica.state import State

WIDTH = 4093
"""Length of the vector into which the tensors are summed.

It is prime, so that the elements of one column of a matrix are spread over the whole vector.
"""

CHUNK = SIZE * WIDTH


def measure_fingerprint(state: State, frozen: Projection | None = None) -> Fingerprint:
    """Return the fingerprint of a state. `frozen` is the result of `project_frozen`, if it is already known."""
    statistics = {name: each for name, each in state.weights.items() if is_statistic(name)}
    return Fingerprint(
        project_parameters(state.weights), frozen or project_frozen(state), project_normalized(statistics)
    )


def project_frozen(state: State) -> Projection:
    """Return the projection of the tensors that must be equal on all peers, but are not averaged."""
    return project_normalized(find_frozen(state), state.unshared_folds.values())


def find_frozen(state: State) -> dict[str, Tensor]:
    """Return the tensors that must be equal on all peers, but are not averaged."""

    def is_readable(tensor: Tensor) -> bool:
        return not tensor.is_meta and type(tensor.detach()) is type(torch.empty(0, device=tensor.device))

    tensors = {**state.fixed, **state.unshared, **state.buffers}
    return {name: each for name, each in tensors.items() if is_readable(each) and not may_differ(name)}


def project_parameters(weights: Mapping[str, Tensor]) -> Projection:
    """Return a projection that preserves the L2 distance between two sets of weights, without the averaged buffers."""
    folds = (_fold(name, tensor)[0] for name, tensor in weights.items() if not is_statistic(name))
    return _project(sum(folds, np.zeros(WIDTH)))


def project_normalized(tensors: Mapping[str, Tensor], folds: Iterable[Tensor] = ()) -> Projection:
    """Return a projection of some tensors. Each is normalized, so that a large one does not hide a small one.

    `folds` are the results of `fold_frozen` for further tensors.
    """
    parts = [*(fold_frozen(name, each) for name, each in tensors.items()), *(each.numpy() for each in folds)]
    return _project(sum(parts, np.zeros(WIDTH)) / math.sqrt(max(1, len(parts))))


def fold_frozen(name: str, tensor: Tensor) -> NDArray[np.float64]:
    """Return the contribution of one tensor to `project_normalized`, with shape (`WIDTH`,)."""
    folded, norm = _fold(name, tensor)
    if norm:
        folded /= norm
        # Normalizing has removed the scale, so the norm is added separately to detect a tensor that was rescaled.
        folded[_offset(f"{name} norm")] += math.log(norm)
    return folded


def _fold(name: str, tensor: Tensor) -> tuple[NDArray[np.float64], float]:
    """Return the signed sum of the tensor's rows of `WIDTH` elements, and the tensor's L2 norm."""
    folded = np.zeros(WIDTH)
    squares = 0.0
    for index, values in enumerate(_read_chunks(tensor)):
        rows = np.pad(values, (0, -len(values) % WIDTH)).reshape(-1, WIDTH)
        folded += np.einsum("r,rc,rc->c", _signs(f"{name} {index}", len(rows)), _sign_matrix("fold")[: len(rows)], rows)
        squares += float(np.einsum("i,i", values, values))
    return np.roll(folded, _offset(name)), math.sqrt(squares)


def _read_chunks(tensor: Tensor) -> Iterator[NDArray[np.float64]]:
    """Yield the elements on the CPU. Infinite values, which masks commonly contain, are replaced by finite ones."""
    for chunk in torch.split(tensor.detach().to_dense().reshape(-1), CHUNK):
        values = chunk.to("cpu", copy=True)
        values = torch.view_as_real(values).reshape(-1) if values.is_complex() else values
        yield values.double().nan_to_num_(0.0).clamp_(-MAX_VALUE, MAX_VALUE).numpy()


def _project(folded: NDArray[np.float64]) -> Projection:
    values = (np.einsum("sc,c->s", _sign_matrix("project"), folded) / math.sqrt(SIZE)).clip(-MAX_VALUE, MAX_VALUE)
    # Round to float32, so that the values do not change when they are sent to another peer.
    return tuple(values.astype(np.float32).tolist())


@cache
def _sign_matrix(seed: str) -> NDArray[np.float64]:
    return _signs(seed, SIZE * WIDTH).reshape(SIZE, WIDTH)


def _signs(seed: str, count: int) -> NDArray[np.float64]:
    return np.where(np.frombuffer(hashlib.shake_128(seed.encode()).digest(count), np.uint8) & 1, 1.0, -1.0)


def _offset(seed: str) -> int:
    return int.from_bytes(hashlib.shake_128(seed.encode()).digest(4)) % WIDTH
