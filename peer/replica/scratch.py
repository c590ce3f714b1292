"""Device memory that is reserved at startup, so that outer steps and deltas cannot run out of memory halfway."""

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
        self._views: dict[tuple[int, torch.Size], Tensor] = {}

    def like(self, tensor: Tensor, index: int = 0) -> Tensor:
        """Return a view of buffer 0 or 1 that has the shape of a tensor with at most `size` elements."""
        key = index, tensor.shape
        if (view := self._views.get(key)) is None:
            view = self._views[key] = self._buffers[index][: tensor.numel()].view(tensor.shape)
        return view

    def split(self, tensor: Tensor) -> tuple[Tensor, ...]:
        """Split a contiguous tensor into views of at most `size` elements."""
        return (tensor,) if tensor.numel() <= self.size else torch.split(tensor.view(-1), self.size)
