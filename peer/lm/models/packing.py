"""Packs conversations into training windows.

The token ids of a conversation carry two flags in their high bits, so a batch is still a single integer array and can
mix conversation rows with plain-text rows. `split_windows` converts such a batch into the model's inputs.
"""

from collections.abc import Iterable, Iterator
from typing import Any

import numpy as np
from numpy.typing import NDArray

from peer.errors import ConfigError

START, UNLABELED = 1 << 29, 1 << 30
"""Token flags: `START` marks the first token of a conversation, and `UNLABELED` excludes a token from the loss."""

IGNORE_INDEX = -100
PADDING_ID = 0
PADDING = np.array([PADDING_ID | UNLABELED], np.uint32)

_MAX_DROPPED = 1000

Ids = NDArray[Any]


def has_conversations(tokens: Ids) -> bool:
    """Return whether a token array, or any row of a batch, starts with a conversation."""
    return int(tokens[..., :1].max(initial=0)) >= START


def token_ids(tokens: Ids) -> Ids:
    """Return token ids without their flags."""
    return tokens if tokens.itemsize < 4 else tokens & (START - 1)


def split_conversations(tokens: Ids) -> list[Ids]:
    """Split concatenated conversations. Plain text has none."""
    return np.split(np.asarray(tokens), np.flatnonzero(tokens & START)[1:]) if has_conversations(tokens) else []


def count_labels(windows: Ids) -> int:
    """Count the tokens that contribute to the loss in a batch of shape (sequences, length + 1)."""
    return int(np.count_nonzero(windows[:, 1:] < UNLABELED))


def split_windows(windows: Ids) -> tuple[Ids, ...]:
    """Split int64 windows into inputs and targets.

    If the windows contain conversations, this function also returns position ids, which restart at the beginning of
    each conversation.
    """
    inputs, targets = windows[:, :-1], windows[:, 1:]
    if windows.max() < START:
        return inputs, targets
    index = np.arange(inputs.shape[1])
    positions = index - np.maximum.accumulate(np.where(inputs & START, index, 0), axis=1)
    return token_ids(inputs), np.where(targets & UNLABELED, IGNORE_INDEX, targets), positions


def pack[Key](conversations: Iterable[tuple[Key, Ids]], length: int) -> Iterator[tuple[Ids, Key | None]]:
    """Pack conversations into padded windows of ``length`` + 1 tokens.

    Each window is yielded together with the key of the next conversation. For the last window, the key is None.

    Conversations are never split. A conversation longer than ``length`` is truncated. If truncation would leave no
    labeled tokens, the conversation is dropped instead.

    Raises:
        ConfigError: If all conversations, or `_MAX_DROPPED` consecutive conversations, are dropped.
    """
    window = PADDING.repeat(length + 1)
    used = 0
    dropped = 0
    for key, conversation in conversations:
        tokens = conversation[:length]
        dropped = 0 if count_labels(tokens[None]) else dropped + 1
        if dropped == _MAX_DROPPED:
            break
        if dropped:
            continue
        if used + len(tokens) > length:
            yield window, key
            window, used = PADDING.repeat(length + 1), 0
        window[used : used + len(tokens)] = tokens
        used += len(tokens)
    if dropped == _MAX_DROPPED or not used:
        raise ConfigError(f"no answer starts within {length} tokens; increase sequence_length in the run's manifest")
    yield window, None


def pack_array(tokens: Ids, length: int) -> Ids:
    """Pack concatenated conversations so that a window starts at every multiple of ``length``.

    Plain text is returned unchanged.
    """
    if not has_conversations(tokens):
        return tokens
    conversations = split_conversations(tokens)
    return np.concatenate([*(window[:-1] for window, _ in pack(enumerate(conversations), length)), PADDING])
