"""Splits the rows of a source into training and validation rows. The split depends only on the tokens of the rows."""

import hashlib
import itertools
from collections.abc import Sequence

import numpy as np

from peer.lm.data.sampler import Tokens, permutation
from peer.lm.models.packing import has_conversations

HELDOUT_SHARE = 0.05
MIN_HELDOUT_ROWS = 2

MIN_PASSAGE, MAX_PASSAGE, PASSAGES = 128, 4096, 100
"""Bounds on the tokens in a passage of plain text, and the number of passages into which a small source is cut."""


def split_rows(files: Sequence[Sequence[Tokens]]) -> tuple[list[Tokens], list[Tokens]]:
    """Return the training rows and the validation rows, given the rows of each file.

    One of every 20 consecutive distinct rows is held out, together with its copies, so every file and every part of a
    file contributes its share. A row that is repeated, or is a whole file, was probably meant to be learned, and is
    chosen last. Long documents of plain text are first cut into passages, which count as rows.

    The validation rows are shuffled, so that any prefix represents the whole source. Training conversations are too, so
    that a packed sequence mixes topics. No row is held out if none would remain.
    """
    is_chat = any(has_conversations(rows[0]) for rows in files if rows)
    if not is_chat:
        size = min(max(sum(len(row) for rows in files for row in rows) // PASSAGES, MIN_PASSAGE), MAX_PASSAGE)
        files = [[each for row in rows for each in _cut(row, size)] for rows in files]
    rows = list(itertools.chain(*files))
    if len(rows) <= MIN_HELDOUT_ROWS:
        return rows, []
    keys = np.frombuffer(b"".join(hashlib.blake2b(row.tobytes(), digest_size=8).digest() for row in rows), "<u8")
    if len(np.unique(keys)) * HELDOUT_SHARE < 1:  # One row with its copies would be more than the share.
        keys = permutation(len(rows), 0).astype(np.uint64)
    _, firsts, copies = np.unique(keys, return_index=True, return_counts=True)
    is_whole_file = np.repeat([len(each) == 1 for each in files], [len(each) for each in files])[firsts]
    count = max(MIN_HELDOUT_ROWS, round(len(firsts) * HELDOUT_SHARE))
    # `firsts` is sorted by hash, so the lowest index among equals is a pseudorandom choice.
    stretches = np.array_split(np.argsort(firsts), count)
    chosen = firsts[[each[np.lexsort((each, is_whole_file[each], copies[each]))[0]] for each in stretches]]
    train = np.flatnonzero(~np.isin(keys, keys[chosen]))
    if is_chat:
        train = train[permutation(len(train), 0)]
    return [rows[at] for at in train], [rows[at] for at in chosen[permutation(count, 0)]]


def _cut(document: Tokens, max_tokens: int) -> list[Tokens]:
    return [document] if len(document) <= max_tokens else np.array_split(document, -(-len(document) // max_tokens))
