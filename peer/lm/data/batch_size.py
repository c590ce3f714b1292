"""Fits the batch of a fine-tuning run to its data, which may be very small or have long conversations."""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from peer.lm.data.sampler import Tokens
from peer.lm.models.packing import split_conversations

MIN_STEPS_PER_EPOCH = 16
MIN_LENGTH = 128

MIN_SEQUENCES = 8
"""Number of sequences that a peer's data should fill, so that the padding of the last one does not matter."""

USUAL_LENGTH, MAX_LENGTH = 1024, 4096
"""Sequences grow to the first length for any conversation. They need more memory beyond it, so outliers don't count."""


class CorpusSize(NamedTuple):
    """The size of a source in tokens.

    Attributes:
        tokens: All training tokens, without padding.
        longest: The longest conversation, or 0 for plain text.
        long: The length that 95% of the conversations do not exceed.
    """

    tokens: int
    longest: int
    long: int = 0

    @classmethod
    def of(cls, tokens: int, conversations: Tokens) -> CorpusSize:
        """Return the size of a source with the given concatenated conversations, or with plain text in their place."""
        lengths = [len(each) for each in split_conversations(conversations)] or [0]
        return cls(tokens, max(lengths), int(np.quantile(lengths, 0.95, method="higher")))


def fit_batch(batch: int, length: int, sources: Sequence[CorpusSize], limit: int = 0) -> tuple[int, int]:
    """Return a new run's batch size and sequence length, with which an epoch has `MIN_STEPS_PER_EPOCH` steps.

    The length first grows to hold the conversations, up to ``limit``. Then the batch shrinks, and then the
    length, but never so far that it would truncate a conversation.
    """
    max_tokens = sum(each.tokens for each in sources) / MIN_STEPS_PER_EPOCH
    fitted = _fit_length(length, sources, max_tokens, limit)
    batch = max(1, min(batch, batch * length // fitted))
    while batch * fitted > max_tokens and batch > 1:
        batch //= 2
    return batch, fitted


def fit_own_batch(batch: int, length: int, sources: Sequence[CorpusSize], limit: int) -> tuple[int, int]:
    """Return the batch size and sequence length of a peer that brings its own data to a run.

    A step has as many tokens as the run's, except that it holds at least one whole conversation, and at most all of
    the data once.
    """
    tokens = sum(each.tokens for each in sources)
    fitted = _fit_length(length, sources, tokens / MIN_SEQUENCES, limit)
    return max(1, min(batch * length, tokens) // fitted), fitted


def _fit_length(length: int, sources: Sequence[CorpusSize], max_tokens: float, limit: int) -> int:
    """Double a length until the conversations fit, or halve it toward ``max_tokens`` for as long as they do."""
    longest = max(each.longest for each in sources)
    needed = max(min(longest, USUAL_LENGTH), *(each.long for each in sources))
    while length < min(needed, limit):
        length = min(2 * length, limit)
    while length > max_tokens and length // 2 >= max(MIN_LENGTH, longest):
        length //= 2
    return length
