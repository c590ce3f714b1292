"""Device memory that is reserved at startup, so that outer steps and deltas cannot run out of memory halfway."""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor

MAX_ELEMENTS = 2**22
"""Maximum size of each buffer. It must hold a batch of a delta (`peer.averaging.delta.MAX_BATCH`)."""


class Scratch:
    """Two buffers on the device of the weights. Only the training thread may use them.

    Attributes:
        size: Number of elements in each buffer.
    """

    def __init__(self, weights: Mapping[str, Tensor]) -> None:
        self.size = max(1, min(MAX_ELEMENTS, sum(weight.numel() for weight in weights.values())))
        example = next(iter(weights.values())).detach()
        self._buffers = [example.new_empty(self.size) for _ in range(2)]

    def like(self, tensor: Tensor, index: int = 0) -> Tensor:
        """Return a view of buffer 0 or 1 that is shaped like a contiguous tensor of at most `size` elements."""
        return self._buffers[index].as_strided(tensor.shape, tensor.stride())

    def split(self, tensor: Tensor) -> tuple[Tensor, ...]:
        """Split a contiguous tensor into views of at most `size` elements."""
        return (tensor,) if tensor.numel() <= self.size else torch.split(tensor.view(-1), self.size)
