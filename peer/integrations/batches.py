"""What the integrations derive from a trainer's batches: the validation loss, the work, and the order."""

from __future__ import annotations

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
        tensors = {str(index): each for index, each in enumerate(_find_tensors(self.batches))}
        if tensors:
            if (ranks := find_rank()[1]) > 1:  # The loss of a job also covers the batches of its other ranks.
                tensors["ranks"] = torch.tensor(ranks)
            self.dataset = hash_tensors(tensors)[:16]

    def __call__(self) -> Iterator[Tensor | float]:
        return map(self._loss_of, self.batches)


def count_work(batch: Any, unit: str, sequences_per_sample: int = 1) -> int | None:
    """Return the size of a batch in tokens if `unit` is "tokens", None if it is "steps", and in samples otherwise."""
    if unit == "steps":
        return None
    fields = batch if isinstance(batch, Mapping) else {}
    if unit == "tokens" and fields.get("attention_mask") is not None:
        return int(fields["attention_mask"].sum())
    first = next((each for each in _find_tensors(fields.get("input_ids", batch)) if each.ndim), None)
    if first is None:
        return None
    if unit == "tokens":
        return first.numel()
    is_packed = fields.get("attention_mask") is None and fields.get("position_ids") is not None
    return (int((fields["position_ids"] == 0).sum()) if is_packed else len(first)) // sequences_per_sample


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


def _find_tensors(value: Any) -> Iterator[Tensor]:
    if isinstance(value, Tensor):
        yield value
    elif isinstance(value, Mapping | list | tuple):
        for each in value.values() if isinstance(value, Mapping) else value:
            yield from _find_tensors(each)
