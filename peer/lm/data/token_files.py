"""Load corpora as memory-mapped token arrays, either from the token cache or from nanoGPT and llm.c .bin files."""

import hashlib
import io
import itertools
import json
import logging
import os
import shutil
import struct
import tempfile
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from tokenize import TokenError
from typing import Any

import numpy as np

from peer.errors import ConfigError
from peer.lm.data.file_selection import VALIDATION_TOKENS
from peer.lm.data.formats import READ_ERRORS, RowFilter, check_plain_text, replace_invalid_bytes, units
from peer.lm.data.holdout import HELDOUT_SHARE, split_rows
from peer.lm.data.layouts import RecordReader
from peer.lm.data.row_count import RowCount, kept_share
from peer.lm.data.sampler import Tokens, batches_by_size, check_ids
from peer.lm.data.source import BUILT_IN as BUILT_IN
from peer.lm.data.source import File, Format, find_files, local_file, unreadable
from peer.lm.models.packing import (
    PADDING,
    START,
    UNLABELED,
    has_conversations,
    pack_array,
    split_conversations,
    token_ids,
)
from peer.lm.models.tokenizer import Tokenizer
from peer.system import files as system_files
from peer.system.units import quantity

logger = logging.getLogger(__name__)


_CHUNK = 1 << 22
"""Number of characters to read at a time from a plain text file."""

_BATCH_CHARACTERS = 1 << 18
"""Number of characters in the rows that are tokenized together."""

SMALL_SEQUENCES = 100
"""Plain text of fewer sequences is continued from its beginning to fill the last one, whose rows would be lost."""

PART = ".part"
"""Suffix of the temporary folder in which a cache file is written."""

_FORMAT = "8"
"""Version of the cache format. Increment it whenever a change affects the tokens produced for the same text."""


@dataclass(frozen=True)
class Corpus:
    """Disjoint training and validation splits, each stored as a one-dimensional uint16 or uint32 array of token ids.

    Attributes:
        rows: The rows of the source that are used and skipped.
        split: How much of the source is held out, in words.
    """

    train: Tokens
    heldout: Tokens
    rows: RowCount = field(default_factory=RowCount)
    split: str = ""


@dataclass(frozen=True)
class TokenizedSource:
    """The rows of a source before they are packed. The first ``cut`` tokens belong to the training rows."""

    name: str
    tokens: Tokens
    cut: int
    rows: RowCount

    def pack(self, length: int) -> Corpus:
        """Return both splits, with conversations packed into sequences of ``length`` tokens.

        Raises:
            ConfigError: If the source is too small, or if too little of it is usable.
        """
        train, heldout = self.tokens[: self.cut], self.tokens[self.cut :]
        rows = self.rows.truncate(self.tokens, length)
        if has_conversations(train) and not length:
            raise ConfigError(
                f"data '{self.name}' has conversations, which this command does not support; use plain text"
            )
        rows.check(self.name)
        if not len(heldout):
            raise ConfigError(f"data '{self.name}' is too small to hold out a part of it; add more rows or more text")
        if not has_conversations(train):
            if length < len(train) < SMALL_SEQUENCES * length:
                train = np.resize(train, -(-(len(train) - 1) // length) * length + 1)
            return Corpus(train, _pad(heldout, length), rows, f"{quantity(len(heldout))} tokens")
        count = sum(kept_share(each, length) > 0 for each in split_conversations(heldout))
        heldout = pack_array(heldout, length) if count else heldout[:0]
        split = f"{count:,} of {rows.valid - rows.dropped:,} conversations"
        return Corpus(pack_array(train, length), heldout, rows, split)


def _pad(text: Tokens, length: int) -> Tokens:
    """Return plain text that is too short for one window in the form of a packed conversation."""
    if len(text) > length:
        return text
    window = PADDING.repeat(length + 1)
    window[: len(text)] = text
    window[0] |= START | UNLABELED
    return window


def load_corpus(
    source: str | None, tokenizer: Tokenizer, cache: Path | None, reader: RecordReader | None = None, length: int = 0
) -> Corpus:
    """Tokenize a source (default: "moby-dick"), split and pack it, and log what cannot be used.

    Conversations are packed into sequences of ``length`` tokens.

    Raises:
        ConfigError: If the source is too small, or if too little of it is usable.
    """
    name = source or BUILT_IN
    corpus = tokenize_source(name, tokenizer, cache, reader or RecordReader("", tokenizer.chat_text)).pack(length)
    warn_of_problems(name, corpus.rows)
    return corpus


def warn_of_problems(source: str, rows: RowCount) -> None:
    """Log the rows of a source that are skipped, truncated or dropped."""
    if rows.problems:
        logger.warning(f"data '{source}': {rows.problems}; {rows.advice}")


def tokenize_source(
    name: str,
    tokenizer: Tokenizer,
    cache: Path | None,
    reader: RecordReader,
    hold_out: bool = True,
    paths: list[Path] | None = None,
) -> TokenizedSource:
    """Tokenize a source, appending the end-of-text token to every document that is not a conversation.

    Args:
        name: A file path, a folder path, a glob pattern, or "moby-dick".
        tokenizer: The run's tokenizer.
        cache: Folder in which the tokens are cached, keyed by content and tokenizer. If ``cache`` is None or the folder
            is read-only, the tokens are kept in memory.
        reader: Extracts the text from a record.
        hold_out: Whether to hold out rows as `split_rows` does, or the end of the bundled novel. If False, all rows
            stay in their order.
        paths: The files of the source, if they have been selected already.

    Raises:
        ConfigError: If the source is unreadable, or if most of its rows are skipped.
    """
    paths = paths or find_files(name)
    is_spread = hold_out and name != BUILT_IN

    def read() -> tuple[Tokens, dict[str, Any]]:
        row_filter = RowFilter(name, is_quiet=True)
        files = [_tokenize(file, tokenizer, reader, row_filter) for file in map(local_file, paths)]
        row_filter.count.check(name)
        train, heldout = split_rows(files) if is_spread else (list(itertools.chain(*files)), [])
        tokens = np.concatenate([np.empty(0, tokenizer.dtype), *train, *heldout])
        return tokens, {"cut": sum(map(len, train)), "rows": asdict(row_filter.count)}

    named = [str(each) for each in paths if str(each) != name != BUILT_IN]  # The notes locate skipped rows in these.
    tokens, notes = cached_tokens(f"{fingerprint(paths)} {named} {reader.mapping} {is_spread}", read, tokenizer, cache)
    tail = int(len(tokens) * HELDOUT_SHARE) if hold_out and not is_spread else 0
    return TokenizedSource(name, tokens, notes["cut"] - tail, RowCount(**notes["rows"]))


def _tokenize(file: File, tokenizer: Tokenizer, reader: RecordReader, row_filter: RowFilter) -> list[Tokens]:
    """Return the tokens of each row of a file. A plain text file is a single row."""
    try:
        if file.content.format is not Format.TEXT:
            documents = (each for unit in units([file], reader, split=False) for _, each in row_filter.documents(unit))
            batches = batches_by_size(documents, len, _BATCH_CHARACTERS)
            return [tokens for batch in batches for tokens in tokenizer.encode_documents(batch)]
        if not file.head():
            return []
        check_plain_text(file, reader)
        row_filter.check_kind(str, f"'{file.name}'")
        row_filter.valid += 1
        with io.TextIOWrapper(file.open_decompressed(), "utf-8-sig", errors="surrogateescape") as stream:
            chunks = iter(lambda: replace_invalid_bytes(file.name, stream.read(_CHUNK)), "")
            return [np.concatenate(list(tokenizer.encode_long_document(chunks)))]
    except READ_ERRORS as error:
        raise unreadable(file.name, error) from error


def fingerprint(files: list[Path]) -> str:
    """Return a SHA-256 hex digest computed from the content and format of each file.

    Raises:
        ConfigError: If a file is unreadable.
    """
    digest = hashlib.sha256()
    for path in files:
        try:
            with path.open("rb") as file:
                digest.update(repr(local_file(path).content).encode() + hashlib.file_digest(file, "sha256").digest())
        except OSError as error:
            raise unreadable(str(path), error) from error
    return digest.hexdigest()


def cached_tokens(
    key: str, read: Callable[[], tuple[Tokens, dict[str, Any]]], tokenizer: Tokenizer, cache: Path | None
) -> tuple[Tokens, dict[str, Any]]:
    """Return the tokens cached under ``key`` as a memory-mapped array, and the notes that follow them as JSON.

    If the cache entry is missing or corrupt, ``read`` is called and its result is cached.
    """
    if cache is None:
        return read()
    name = hashlib.sha256(f"{_FORMAT} {key} {tokenizer.fingerprint} {tokenizer.chat_config}".encode()).hexdigest()
    path = cache / f"tokens-{name[:32]}.npy"
    with suppress(OSError, EOFError, ValueError, TokenError):
        mapped = np.load(path, mmap_mode="r")
        if mapped.dtype in (tokenizer.dtype, np.uint32) and token_ids(mapped).max() < tokenizer.vocabulary_size:
            with path.open("rb") as stored:
                stored.seek(mapped.offset + mapped.nbytes)
                return mapped, json.load(stored)
    tokens, notes = read()
    try:
        cache.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(PART, dir=cache) as folder, open(Path(folder, path.name), "wb") as file:
            np.save(file, tokens)
            file.write(json.dumps(notes).encode())
            file.flush()
            os.fsync(file.fileno())
            os.replace(file.name, path)
        tokens = np.load(path, mmap_mode="r")
    except OSError as error:
        logger.info(f"keeping the tokens in memory; caching failed: {system_files.disk_error_advice(error, cache)}")
    return tokens, notes


def sweep(cache: Path) -> None:
    """Remove incomplete cache files that a killed process left behind."""
    for left in cache.glob(f"*{PART}"):
        shutil.rmtree(left, ignore_errors=True)


HEADER_BYTES = 1024
_KINDS = {(20240520, 1): "<u2", (20240801, 7): "<u4"}
"""Maps the magic number and version in an llm.c file header to the dtype of the tokens."""

_SAMPLES = 64
_SAMPLE_TOKENS = 4096


def load_token_file(paths: list[Path], vocabulary_size: int) -> tuple[list[Tokens], Tokens]:
    """Return a list of training token arrays (one per training .bin file) and an array of validation tokens.

    Files with "val" or "validation" in their names form the validation set. If there are no such files, the final 5% of
    the last file is used for validation.

    Raises:
        ConfigError: If a file is invalid, or there are no training files.
    """
    rows = {path: _map_bin(path, vocabulary_size) for path in paths}
    train = [row for path, row in rows.items() if not VALIDATION_TOKENS.search(path.name)]
    val = [row for path, row in rows.items() if VALIDATION_TOKENS.search(path.name)]
    if not train:
        raise ConfigError(f"data '{paths[0]}' is validation data (its name contains 'val'); add training files")
    if val:
        return train, val[0] if len(val) == 1 else np.concatenate(val)
    cut = len(train[-1]) - int(len(train[-1]) * HELDOUT_SHARE)
    return [*train[:-1], train[-1][:cut]], train[-1][cut:]


def first_tokens(paths: list[Path], vocabulary_size: int, max_tokens: int) -> Tokens:
    """Return about ``max_tokens`` tokens, taken in equal parts from the beginning of each .bin file."""
    share = -(-max_tokens // len(paths))
    tokens = np.concatenate([_map_bin(path, vocabulary_size)[:share] for path in paths])
    check_ids(tokens, f"data '{paths[0]}'", vocabulary_size)
    return tokens


def _map_bin(path: Path, vocabulary_size: int) -> Tokens:
    """Memory-map a token file and check a sample of its token ids against the vocabulary."""
    try:
        size_bytes = path.stat().st_size
        with path.open("rb") as file:
            magic, version, declared = struct.unpack("<3i", file.read(12).ljust(12, b"\0"))
    except OSError as error:
        raise unreadable(str(path), error) from error
    kind = _KINDS.get((magic, version))
    start, dtype = HEADER_BYTES if kind else 0, np.dtype(kind or ("<u4" if vocabulary_size > 1 << 16 else "<u2"))
    count, rest = divmod(size_bytes - start, dtype.itemsize)
    if rest or count <= 0 or (kind and count != declared):
        expected = f"{declared} tokens of {dtype.itemsize} bytes" if kind else f"tokens of {dtype.itemsize} bytes"
        raise ConfigError(f"data '{path}' has {size_bytes} bytes (expected {expected}); recreate or download it again")
    row: Tokens = np.memmap(path, dtype, "r", start, (count,))
    if row[:_SAMPLE_TOKENS].any() and not row[1:_SAMPLE_TOKENS:2].any():
        raise ConfigError(f"every other token in '{path}' is 0; save the tokens as {dtype.name}")
    for at in range(0, count, -(-count // _SAMPLES)):
        check_ids(row[at : at + _SAMPLE_TOKENS], f"data '{path}'", vocabulary_size)
    return row
