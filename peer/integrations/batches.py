"""What the integrations derive from a trainer's batches: the validation loss and the order."""

import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import islice
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset, SequentialSampler

from peer.distributed.rendezvous import find_rank
from peer.replica.state import hash_tensors

logger = logging.getLogger(__name__)


class BatchValidation:
    """An ``eval_fn`` that measures the loss on the first batches of a loader.

    Attributes:
        dataset: A hash of the batches, so that peers compare their losses only if they have the same data.
    """

    def __init__(self, loader: Iterable[Any], count: int, loss_of: Callable[[Any], Tensor | float]) -> None:
        self.batches = list(islice(loader, count))
        self._loss_of = loss_of
        tensors = {str(index): each for index, each in enumerate(find_tensors(self.batches))}
        if tensors:
            if (ranks := find_rank()[1]) > 1:  # The loss of a job also covers the batches of its other ranks.
                tensors["ranks"] = torch.tensor(ranks, device="cpu")
            self.dataset = hash_tensors(tensors)[:16]

    def __call__(self) -> Iterator[Tensor | float]:
        return map(self._loss_of, self.batches)


def warn_of_fixed_order(loader: Any) -> None:
    """Warn if a loader's order does not depend on the global seed, which is different on each peer."""
    if not isinstance(loader, DataLoader):
        return
    is_sequential = isinstance(loader.sampler, SequentialSampler) or isinstance(loader.dataset, IterableDataset)
    if is_sequential or loader.generator is not None:
        logger.warning(
            "the order of the training data may be the same on all peers and after each restart, so the same batches "
            "would be trained on repeatedly; shuffle without a fixed seed, or give each peer its own data"
        )


def find_tensors(value: Any) -> Iterator[Tensor]:
    """Yield the tensors in nested dicts, lists and tuples."""
    if isinstance(value, Tensor):
        yield value
    elif isinstance(value, Mapping | list | tuple):
        for each in value.values() if isinstance(value, Mapping) else value:
            yield from find_tensors(each)
