"""Read access to the live weights for exchanges.

The weights may change between two reads. Such changes are harmless because both peers still apply the same delta.
A script may also convert its model at any time (see `peer.replica.conversions`), which postpones the reads.
"""

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial

import torch
from torch import Tensor

from peer.errors import ProtocolError
from peer.replica.buffer_roles import is_statistic, norm_of_parameters
from peer.replica.conversions import is_converted
from peer.replica.state import Checksum, State, Tensors, is_out_of_memory, upload
from peer.replica.weights_lock import CPU, WeightsLock

SAMPLE_SIZE = 4096
"""Approximate number of elements of a large tensor from which the norm of its local update is estimated."""


class _LiveWeights(Mapping[str, Tensor]):
    """Looks up aliases of the weights, which keep their dtype and their memory if the script converts its model."""

    def __init__(self, state: State, lock: WeightsLock) -> None:
        self._state = state
        self._lock = lock
        self._device = next((each.device for each in state.weights.values()), CPU)

    def __getitem__(self, name: str) -> Tensor:
        alias = self._state.weights[name].data  # Unlike `detach`, this holds the interpreter's lock.
        self._check(alias)
        self._lock.side.admit(alias)
        return alias

    def __iter__(self) -> Iterator[str]:
        return iter(self._state.weights)

    def __len__(self) -> int:
        return len(self._state.weights)

    def check(self) -> None:
        """Raise `ProtocolError` if any weight has been converted."""
        for weight in self._state.weights.values():
            self._check(weight)

    def _check(self, weight: Tensor) -> None:
        if is_converted(weight, self._device):
            raise ProtocolError("busy", "this peer's script has converted its model to another dtype or device for now")


class WeightsView:
    """Gives exchanges read access to the weights.

    Args:
        state: The live state.
        lock: The lock that protects the state.

    Attributes:
        weights: The live weights. They may be looked up only inside `computing`, and with the lock held.
        checksum: That of the last time that `norm` was computed.
    """

    def __init__(self, state: State, lock: WeightsLock) -> None:
        self._state = state
        self._lock = lock
        self.weights = _LiveWeights(state, lock)
        self.checksum = Checksum(0, 0)
        self._norm = 0.0
        self._norm_key = (-1, -1)
        self._update_norm: float | None = None

    @contextmanager
    def computing(self) -> Iterator[None]:
        """Run the enclosed operations on the side stream, so that they do not wait for the training step.

        Raises:
            ProtocolError: If the device runs out of memory, or if the weights are withheld or converted. This aborts an
                exchange without penalizing either peer.
        """
        self.weights.check()
        try:
            with self._lock.side.computing():
                yield
        except (RuntimeError, MemoryError) as error:
            if not is_out_of_memory(error):
                raise
            detail = "this peer's device is out of memory; the exchange will be retried later"
            raise ProtocolError("busy", detail) from None
        if self._lock.is_withheld():  # The script may have written the weights while they were being read.
            raise ProtocolError("busy", "this peer's script has written to the weights, and has not taken a step yet")

    def read(self, function: Callable[[Mapping[str, Tensor]], Tensor], has_buffers: bool = False) -> Tensor:
        """Apply `function` to the weights. The result may be used only inside `computing`.

        `function` runs under the weights lock and should take at most a few milliseconds. It must not synchronize with
        the GPU. It must also not return a view of a weight, because the weight may change afterward.
        `has_buffers` says whether it reads an averaged buffer.
        """
        with self._lock.for_read(has_buffers):
            return function(self.weights)

    def norm(self, recompute: bool = False) -> float:
        """Return the L2 norm of the parameters, or NaN if any averaged tensor is not finite.

        A finite norm is cached until the round ends or the number of steps has doubled, because the first steps may
        change it a lot. Pass ``recompute=True`` to bypass the cache.
        """
        key = (self._state.round, self._state.step.bit_length())
        if recompute or self._norm_key != key or not math.isfinite(self._norm):
            with self.computing():
                norms = [self.read(partial(_norm_of, name), is_statistic(name)) for name in self._state.weights]
                sums = [self.read(partial(_sum_bits, name), is_statistic(name)) for name in self._state.weights]
                values = torch.stack(norms).tolist()
                rounds = self.checksum.round + (key[0] != self._norm_key[0])
                self.checksum = Checksum(sum(torch.stack(sums).tolist()), rounds)
            self._norm = norm_of_parameters(dict(zip(self._state.weights, values, strict=True)))
            self._norm_key = key
            self._update_norm = None
        return self._norm

    def estimate_update_norm(self) -> float:
        """Return the L2 norm of the parameters minus their anchor.

        It is estimated from a sample of each tensor, which needs little memory and no full copy of an offloaded anchor.
        The result is cached until `norm` is computed again.
        """
        if (update_norm := self._update_norm) is None:
            names = [name for name in self._state.weights if not is_statistic(name)]
            with self.computing():
                norms = [self.read(partial(_estimate_distance, name, self._state.anchor)) for name in names]
                update_norm = math.hypot(*torch.stack(norms).tolist()) if norms else 0.0
            self._update_norm = update_norm
        return update_norm


def _estimate_distance(name: str, anchors: Tensors, weights: Mapping[str, Tensor]) -> Tensor:
    weight = weights[name].detach().flatten()
    stride = weight.numel() // SAMPLE_SIZE | 1  # An even stride would often stay in a few columns of a matrix.
    anchor = upload(anchors[name].flatten()[::stride].contiguous(), weight.device)
    distance: Tensor = torch.linalg.vector_norm(weight[::stride] - anchor) * math.sqrt(stride)
    return distance


def _norm_of(name: str, weights: Mapping[str, Tensor]) -> Tensor:
    norm: Tensor = torch.linalg.vector_norm(weights[name].detach())
    return norm


def _sum_bits(name: str, weights: Mapping[str, Tensor]) -> Tensor:
    return weights[name].detach().view(torch.int32).sum(dtype=torch.int32)  # Overflow does no harm.
