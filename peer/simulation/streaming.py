"""Streaming DiLoCo (Douillard et al., arXiv:2501.18512), which trains while it communicates.

The model is divided into fragments, and a round into as many periods. One fragment is under way during each period, so
its mean update arrives one period late. Each peer then adds its progress of that period to the new shared weights, as
in CoCoD-SGD (arXiv:1906.12043), so that every step enters exactly one update.
"""

from collections.abc import Callable, Mapping

import torch
from torch import Tensor

from peer.simulation.config import SynchronousConfig


class StreamingOuterOptimizer:
    """The state that all peers share. Weights are flat vectors, and a mapping holds those of the online peers.

    Attributes:
        shared: The weights after the latest outer step of each fragment.
    """

    def __init__(self, weights: Tensor, config: SynchronousConfig) -> None:
        self.shared = weights.clone()
        self._fragments = self.shared.tensor_split(config.fragments)
        nesterov = config.momentum > 0
        self._sgd = torch.optim.SGD(self._fragments, config.lr, config.momentum, nesterov=nesterov, maximize=True)
        self._index = -1  # of the fragment that is under way
        self._sent: dict[int, Tensor] = {}

    def send(self, weights: Mapping[int, Tensor], reduce: Callable[[Tensor, int], Tensor]) -> None:
        """Begin to average the next fragment. `reduce` gets its local updates of shape (peers, size), and its index."""
        self._index = (self._index + 1) % len(self._fragments)
        self._sent = {peer: self._select(each).clone() for peer, each in weights.items()}
        fragment = self._fragments[self._index]
        fragment.grad = reduce(torch.stack(list(self._sent.values())) - fragment, self._index)

    def receive(self, weights: Mapping[int, Tensor]) -> None:
        """Take the outer step of the fragment that is under way, and update the peers' weights in place.

        A peer that has joined since `send` must have started from `shared`.
        """
        fragment = self._fragments[self._index]
        before = fragment.clone()
        self._sgd.step()
        self._sgd.zero_grad()
        for peer, each in weights.items():
            self._select(each).add_(fragment - self._sent.get(peer, before))
        self._sent = {}

    def _select(self, weights: Tensor) -> Tensor:
        return weights.tensor_split(len(self._fragments))[self._index]
