"""Fits the batch of a fine-tuning run to a small corpus, which the default batch would use up in a few steps."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

MIN_STEPS_PER_EPOCH = 16
MIN_LENGTH = 128


class CorpusSize(NamedTuple):
    """The number of tokens in a source without padding, and in its longest conversation (0 for plain text)."""

    tokens: int
    longest: int


def fit_batch(batch: int, length: int, sources: Sequence[CorpusSize]) -> tuple[int, int]:
    """Return a batch size and a sequence length with which an epoch has `MIN_STEPS_PER_EPOCH` steps, if possible.

    Neither grows. The batch shrinks first, and the length never so far that it would truncate a conversation.
    """
    max_tokens = sum(each.tokens for each in sources) / MIN_STEPS_PER_EPOCH
    min_length = max(MIN_LENGTH, *(each.longest for each in sources))
    while batch * length > max_tokens and batch > 1:
        batch //= 2
    while length > max_tokens and length // 2 >= min_length:
        length //= 2
    return batch, length
