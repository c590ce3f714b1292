"""Counts the tokens or the samples in a trainer's batch. A batch of unknown structure is refused, not guessed at."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from peer.errors import ConfigError
from peer.integrations.batches import find_tensors

IGNORED_LABEL = -100

_OTHER_WAYS = "use Run(unit='steps') if all peers have the same batch size, or pass work_fn to connect()"


def count_work(batch: Any, unit: str, sequences_per_sample: int = 1) -> int | None:
    """Return the size of a batch in tokens if `unit` is "tokens", None if it is "steps", and in samples otherwise.

    Raises:
        ConfigError: If the batch cannot be counted in that unit.
    """
    if unit == "steps":
        return None
    fields = batch if isinstance(batch, Mapping) else {}
    if isinstance(fields.get("input_ids"), Tensor):
        return _count_tokens(fields) if unit == "tokens" else _count_sequences(fields) // sequences_per_sample
    if unit == "tokens":
        return _count_unmasked(_find_token_ids(batch), fields.get("attention_mask"))
    if not (sizes := _find_batch_sizes(batch)):
        raise ConfigError(
            f"the parts of a batch have no common length, so its samples cannot be counted; {_OTHER_WAYS}"
        )
    return sizes[0] // sequences_per_sample


# ---------------------------------------------------------------- text


def _count_tokens(fields: Mapping[str, Any]) -> int:
    """Return the number of tokens in a batch of transformers, including those of a separate decoder."""
    tokens = _count_unmasked(fields["input_ids"], fields.get("attention_mask"))
    labels = fields.get("labels")
    decoder_ids = fields.get("decoder_input_ids")
    if isinstance(decoder_ids, Tensor) and (labels is None or "decoder_attention_mask" in fields):
        return tokens + _count_unmasked(decoder_ids, fields.get("decoder_attention_mask"))
    if isinstance(decoder_ids, Tensor) and isinstance(labels, Tensor):
        return tokens + int((labels != IGNORED_LABEL).sum())
    return tokens


def _count_unmasked(ids: Tensor, mask: object) -> int:
    """Return the number of tokens without padding. A mask of another shape, such as a 4-D one, does not mark it."""
    # The mask of a packed batch may number its sequences.
    return int(mask.count_nonzero()) if isinstance(mask, Tensor) and mask.shape == ids.shape else ids.numel()


def _count_sequences(fields: Mapping[str, Any]) -> int:
    ids = fields["input_ids"]
    positions = fields.get("position_ids")
    is_packed = fields.get("attention_mask") is None and isinstance(positions, Tensor) and positions.shape == ids.shape
    return max(len(ids), int((fields["position_ids"] == 0).sum())) if is_packed else len(ids)


def _find_token_ids(batch: Any) -> Tensor:
    """Return the first matrix of a batch, if it holds integers and the batch has no images, audio or features."""
    matrices = [each for each in find_tensors(batch) if each.ndim > 1]
    if matrices and matrices[0].ndim == 2 and matrices[0].dtype in (torch.int32, torch.int64):
        others = [each for each in matrices if each.shape != matrices[0].shape]
        if not any(each.is_floating_point() or each.dtype == torch.uint8 for each in others):
            return matrices[0]
    raise ConfigError(
        "the run counts tokens, but a batch has no 'input_ids' and does not look like text; for images or audio, use "
        f"Run(unit='samples'). Alternatively, {_OTHER_WAYS}"
    )


# ---------------------------------------------------------------- other data


def _find_batch_sizes(value: Any) -> list[int] | None:
    """Return the possible numbers of samples in part of a batch, the likeliest first, or None if any is possible."""
    if isinstance(graphs := getattr(value, "num_graphs", None), int):  # a batch of PyTorch Geometric
        return [graphs]
    if isinstance(value, Tensor | np.ndarray):
        return [len(value)] if value.ndim else None
    if isinstance(value, Mapping):
        return _find_common_sizes(value.values())
    if not (isinstance(value, list | tuple) and value):
        return None
    # A list holds either fields, such as inputs and labels, or samples, such as images of different sizes.
    sizes = _find_common_sizes(value)
    if not _are_alike(value):
        return sizes
    tensors = [each for each in find_tensors(value) if each.ndim]
    are_images = all(each.ndim == 3 and len(each) == 3 for each in tensors)
    return [len(value), *(sizes or ())] if are_images else [*(sizes or ()), len(value)]


def _find_common_sizes(parts: Iterable[Any]) -> list[int] | None:
    known = [sizes for sizes in map(_find_batch_sizes, parts) if sizes is not None]
    return [size for size in known[0] if all(size in sizes for sizes in known)] if known else None


def _are_alike(items: Sequence[Any]) -> bool:
    return len({(type(each), getattr(each, "ndim", None), getattr(each, "dtype", None)) for each in items}) == 1
