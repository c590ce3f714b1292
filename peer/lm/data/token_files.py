"""Load corpora as memory-mapped token arrays, either from the token cache or from nanoGPT and llm.c .bin files."""

from __future__ import annotations

import hashlib
import io
import logging
import os
import re
import shutil
import struct
import tempfile
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from tokenize import TokenError

import numpy as np

from peer.errors import ConfigError
from peer.lm.data.formats import READ_ERRORS, RowFilter, replace_invalid_bytes, units
from peer.lm.data.layouts import RecordReader
from peer.lm.data.sampler import Tokens, check_ids
from peer.lm.data.source import BUILT_IN as BUILT_IN
from peer.lm.data.source import File, Format, find_files, local_file, unreadable
from peer.lm.models.packing import START, count_labels, has_conversations, pack_array, token_ids
from peer.lm.models.tokenizer import Tokenizer, last_gap
from peer.system import files as system_files

logger = logging.getLogger(__name__)


_CHUNK = 1 << 22
"""Number of characters to read at a time from a plain text file."""

HELDOUT_SHARE = 0.05
MIN_HELDOUT_TOKENS = 1025
"""Minimum number of validation tokens, equal to GPT-2's context length plus one."""

PART = ".part"
"""Suffix of the temporary folder in which a cache file is written."""

_FORMAT = "4"
"""Version of the cache format. Increment it whenever a change affects the tokens produced for the same text."""


@dataclass(frozen=True)
class Corpus:
    """Disjoint training and validation splits, each stored as a one-dimensional uint16 or uint32 array of token ids."""

    train: Tokens
    heldout: Tokens


def load_corpus(
    source: str | None, tokenizer: Tokenizer, cache: Path | None, reader: RecordReader | None = None, length: int = 0
) -> Corpus:
    """Tokenize a source (default: "moby-dick") and split it into training and validation tokens.

    Conversations are packed into sequences of ``length`` tokens, and the split falls on a window boundary.

    Raises:
        ConfigError: If the source is too small.
    """
    tokens = load_tokens(source or BUILT_IN, tokenizer, cache, reader or RecordReader("", tokenizer.chat_text))
    if not has_conversations(tokens):
        cut = len(tokens) - max(MIN_HELDOUT_TOKENS, int(len(tokens) * HELDOUT_SHARE))
        if cut < MIN_HELDOUT_TOKENS:
            raise ConfigError(f"data '{source}' is too small; provide at least {2 * MIN_HELDOUT_TOKENS} tokens")
        return Corpus(tokens[:cut], tokens[cut:])
    if not length:
        raise ConfigError(f"data '{source}' has conversations, which this command does not support; use plain text")
    warn_of_long_conversations(source, tokens, length)
    tokens = pack_array(tokens, length)
    windows = len(tokens) // length
    # Keep at least two validation windows.
    cut = (windows - max(2, int(windows * HELDOUT_SHARE))) * length
    if cut <= 0:
        raise ConfigError(f"data '{source}' fills fewer than 3 sequences of {length} tokens; add more conversations")
    return Corpus(tokens[: cut + 1], tokens[cut:])


def warn_of_long_conversations(source: str | None, tokens: Tokens, length: int) -> None:
    """Log how many of the concatenated conversations do not fit into a sequence of ``length`` tokens."""
    starts = np.flatnonzero(tokens & START)
    if len(too_long := starts[np.diff(starts, append=len(tokens)) > length]):
        dropped = sum(not count_labels(tokens[None, start : start + length]) for start in too_long)
        counts = f"{len(too_long) - dropped} were truncated and {dropped} dropped"
        logger.warning(
            f"data '{source}' has conversations longer than {length} tokens: {counts} (of {len(starts)}); to keep them "
            "whole, increase sequence_length in the run's manifest"
        )


def load_tokens(name: str, tokenizer: Tokenizer, cache: Path | None, reader: RecordReader) -> Tokens:
    """Tokenize a source, appending the end-of-text token to every document that is not a conversation.

    Args:
        name: A file path, a folder path, a glob pattern, or "moby-dick".
        tokenizer: The run's tokenizer.
        cache: Folder in which the tokens are cached, keyed by content and tokenizer. If ``cache`` is None or the folder
            is read-only, the tokens are kept in memory.
        reader: Extracts the text from a record.
    """
    paths = find_files(name)

    def read() -> Tokens:
        buffer, row_filter = bytearray(), RowFilter(name)
        dtype = np.dtype(tokenizer.dtype)
        for file in map(local_file, paths):
            try:
                for tokens in _tokenize(file, tokenizer, reader, row_filter):
                    buffer += tokens.tobytes()
                    dtype = tokens.dtype  # Conversations always have 32 bits.
            except READ_ERRORS as error:
                raise unreadable(file.name, error) from error
        if (skipped := row_filter.skipped["rows"]) > 1:
            reasons = "; ".join(f"{count:,} because {reason}" for reason, count in row_filter.reasons.most_common())
            logger.warning(f"data '{name}': skipped {skipped:,} rows in total: {reasons}")
        if skipped and not buffer:
            raise ConfigError(f"data '{name}' has no usable row: {next(iter(row_filter.reasons))}; use other data")
        return np.frombuffer(buffer, dtype)

    return cached_tokens(f"{fingerprint(paths)} {reader.mapping}", read, tokenizer, cache)


def _tokenize(file: File, tokenizer: Tokenizer, reader: RecordReader, row_filter: RowFilter) -> Iterator[Tokens]:
    if file.content.format is not Format.TEXT:
        for unit in units([file], reader):
            for _, document in row_filter.documents(unit):
                yield from tokenizer.encode_documents([document])
    elif file.head():  # A plain text file is treated as a single document.
        row_filter.check_kind(str)
        with io.TextIOWrapper(file.open_decompressed(), "utf-8-sig", errors="surrogateescape") as stream:
            text = ""
            while chunk := stream.read(_CHUNK):
                text += replace_invalid_bytes(file.name, chunk)
                cut = last_gap(text)
                yield tokenizer.encode(text[:cut])
                text = text[cut:]
        yield from tokenizer.encode_documents([text])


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


def cached_tokens(key: str, read: Callable[[], Tokens], tokenizer: Tokenizer, cache: Path | None) -> Tokens:
    """Return the tokens cached under ``key`` as a memory-mapped array.

    If the cache entry is missing or corrupt, ``read`` is called and its result is cached.
    """
    if cache is None:
        return read()
    name = hashlib.sha256(f"{_FORMAT} {key} {tokenizer.fingerprint} {tokenizer.chat}".encode()).hexdigest()
    path = cache / f"tokens-{name[:32]}.npy"
    with suppress(OSError, EOFError, ValueError, TokenError):
        tokens: Tokens = np.load(path, mmap_mode="r")
        if tokens.dtype in (tokenizer.dtype, np.uint32) and token_ids(tokens).max() < tokenizer.vocabulary_size:
            return tokens
    tokens = read()
    try:
        cache.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(PART, dir=cache) as folder, open(Path(folder, path.name), "wb") as file:
            np.save(file, tokens)
            file.flush()
            os.fsync(file.fileno())
            os.replace(file.name, path)
        tokens = np.load(path, mmap_mode="r")
    except OSError as error:
        logger.info(f"keeping the tokens in memory; caching failed: {system_files.disk_error_advice(error, cache)}")
    return tokens


def sweep(cache: Path) -> None:
    """Remove incomplete cache files that a killed process left behind."""
    for left in cache.glob(f"*{PART}"):
        shutil.rmtree(left, ignore_errors=True)


HEADER_BYTES = 1024
_KINDS = {(20240520, 1): "<u2", (20240801, 7): "<u4"}
"""Maps the magic number and version in an llm.c file header to the dtype of the tokens."""

_VAL = re.compile(r"(?<![a-z])val(id(ation)?)?(?![a-z])", re.IGNORECASE)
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
    train = [row for path, row in rows.items() if not _VAL.search(path.name)]
    val = [row for path, row in rows.items() if _VAL.search(path.name)]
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
