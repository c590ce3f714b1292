"""Show training data as the model sees it, with the tokens that contribute to the loss marked."""

import itertools
import re

import numpy as np

from peer.lm.data.sampler import Tokens
from peer.lm.models.packing import PADDING, START, UNLABELED, has_conversations, token_ids
from peer.lm.models.tokenizer import Tokenizer

OPEN, CLOSE = "⟦", "⟧"
"""The marks around tokens that are trained on."""

PREVIEW_CHARACTERS = 120
"""Number of characters in the preview of plain text."""

PREVIEW_TOKENS = 4096
"""Number of tokens decoded for the preview of plain text."""

_CONTROL = re.compile("[\0-\x08\n-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]")
"""Characters that a terminal would interpret, or that reorder the text around them."""

_CUT_CHARACTER = re.compile(f"^[\ufffd{OPEN}]+|[\ufffd{CLOSE}]+$")
"""The ends of a sequence, which may hold only some of the tokens of a character."""


def split_examples(window: Tokens) -> list[Tokens]:
    """Return the conversations in a packed window without its padding, or the whole window if it is plain text."""
    if not has_conversations(window):
        return [window]
    end = np.flatnonzero(window != PADDING[0])[-1] + 1
    return np.split(window[:end], np.flatnonzero(window[:end] & START)[1:])


def describe_example(tokens: Tokens, tokenizer: Tokenizer) -> str:
    """Return the token counts of an example, followed by its whole text with the trained tokens marked."""
    is_trained = tokens.astype(np.int64) < UNLABELED
    is_trained[0] = False  # The first token is never predicted.
    ids = token_ids(tokens)
    text = tokenizer.decode(ids)
    # Decode prefixes instead of pieces, because some decoders drop the space at the beginning of a piece.
    changes = np.flatnonzero(np.diff(is_trained, append=False)) + 1
    cuts = [0, *(len(tokenizer.decode(ids[:at])) for at in changes), len(text)]
    pieces = (text[start:end] for start, end in itertools.pairwise(cuts))
    marked = "".join(OPEN + piece + CLOSE if number % 2 else piece for number, piece in enumerate(pieces))
    marked = _CUT_CHARACTER.sub(lambda found: re.sub("\ufffd+", "…", found[0]), marked)
    lines = "\n".join(f"  | {_printable(line)}" for line in marked.split("\n"))
    return f"{len(tokens):,} tokens, of which the {is_trained.sum():,} in {OPEN} {CLOSE} are trained on:\n{lines}"


def first_words(tokens: Tokens, tokenizer: Tokenizer) -> str:
    """Return the beginning of a text on one line. The result is empty if the text begins with a lot of whitespace."""
    words = " ".join(tokenizer.decode(token_ids(tokens[:PREVIEW_TOKENS])).split())
    return _printable(words[:PREVIEW_CHARACTERS])


def _printable(text: str) -> str:
    """Write control characters as their escape sequences."""
    return _CONTROL.sub(lambda found: found[0].encode("unicode_escape").decode(), text)
