"""Opens data sources and combines them into a single stream of sequences according to their weights."""

import itertools
import logging
import math
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

import numpy as np

from peer.errors import Cancelled, ConfigError, Unreachable
from peer.lm.data import huggingface, token_files
from peer.lm.data import source as naming
from peer.lm.data.batch_size import CorpusSize
from peer.lm.data.formats import Unit, read_footer, units
from peer.lm.data.layouts import RecordReader
from peer.lm.data.prefetch import IDLE_TIMEOUT_S, REMOTE_AHEAD_S, Prefetcher
from peer.lm.data.preview import PREVIEW_TOKENS, describe_example, first_words, split_examples
from peer.lm.data.retries import SourceUnavailable, wait_briefly, waiting
from peer.lm.data.row_count import RowCount
from peer.lm.data.sampler import Cursor, DataCursor, Ints, Sequences, Tokens, never
from peer.lm.data.source import File, Format, Source, local_file
from peer.lm.data.streaming import HELD_OUT, MAX_PARTS, Documents
from peer.lm.models.chat import Conversation
from peer.lm.models.packing import PADDING, UNLABELED, has_conversations, pack, pack_array
from peer.lm.models.tokenizer import Tokenizer
from peer.system import runtime
from peer.system.units import counted, quantity

logger = logging.getLogger(__name__)


_TICK_S = 0.05


@dataclass(frozen=True)
class Part:
    """A single data source in a `Mixture`.

    Attributes:
        name: The key under which a `Cursor` stores the read position of this source.
        weight: Sampling weight relative to the other sources.
        stream: The training sequences.
        heldout: Function that returns validation tokens, given the desired and the minimum number of tokens.
        split: How much of the source is held out, in words.
        problems: See `RowCount.problems`.
        tokens: Number of training tokens, or None if the source is streamed.
    """

    name: str
    weight: float
    stream: Sequences | Prefetcher
    heldout: Callable[[int, int], Tokens]
    split: str = f"1 in {HELD_OUT} documents"
    problems: str = ""
    tokens: int | None = None


class Mixture:
    """Interleaves sources by smooth weighted round-robin.

    For every sequence, each source's credit in `Cursor.owed` increases by its normalized weight. The sequence is then
    read from the source with the highest credit, and that source's credit decreases by 1. The share of an unavailable
    source is redistributed to the other sources. When the source becomes available again, it does not receive extra
    reads to make up for the outage.
    """

    def __init__(self, parts: Iterable[Part]) -> None:
        self._parts = {part.name: part for part in parts}
        self._outages: dict[str, str] = {}  # Outages that have already been logged, keyed by source name.

    @property
    def bad_rows(self) -> int:
        """Total number of rows skipped so far across all sources."""
        return sum(part.stream.bad_rows for part in self._parts.values())

    @property
    def split(self) -> str:
        """How much of the sources is held out for validation, in words."""
        return " and ".join(dict.fromkeys(part.split for part in self._parts.values()))

    @property
    def problems(self) -> str:
        """The rows of the sources that are skipped, truncated or dropped, in words."""
        return "; ".join(f"'{Path(name).name}': {part.problems}" for name, part in self._parts.items() if part.problems)

    @property
    def tokens(self) -> int | None:
        """Number of training tokens in all sources, or None if one of them is streamed."""
        counts = [part.tokens for part in self._parts.values()]
        return None if None in counts else sum(filter(None, counts))

    def select(self, sources: Sequence[str]) -> Mixture:
        """Return a mixture of some of the sources, which shares their streams with this one."""
        return Mixture(self._parts[naming.absolute(each.name)] for each in naming.parse(sources))

    def start(self, shard: int, epoch: int) -> Cursor:
        """Return the position at which a shard begins an epoch."""
        return Cursor(shard, dict.fromkeys(self._parts, DataCursor(epoch)))

    def read(self, cursor: Cursor, count: int, given_up: Callable[[], bool] = never) -> tuple[Ints, Cursor]:
        """Read the next ``count`` windows.

        Returns:
            The windows as an int64 array of shape (count, sequence_length + 1), and the advanced cursor.

        Raises:
            Cancelled: If ``given_up`` returns True while this method is waiting for data.
            ConfigError: If the data is unusable.
        """
        # Sources that are no longer in the mixture keep their positions, in case they are added again.
        places = {**dict.fromkeys(self._parts, DataCursor()), **cursor.places}
        owed = {**dict.fromkeys(self._parts, 0.0), **cursor.owed}
        windows: list[Ints | None] = [None] * count
        while missing := [number for number, window in enumerate(windows) if window is None]:
            chosen = self._choose(owed, missing, self._wait_for_sources(given_up))
            for name, numbers in chosen.items():
                found, places[name] = self._parts[name].stream.read(cursor.shard, places[name], len(numbers), given_up)
                for number, window in zip(numbers, found, strict=False):
                    windows[number] = window
                if len(found) < len(numbers):  # The source is unavailable. Restore its credit, capped at one sequence.
                    owed[name] = min(1.0, owed[name] + len(numbers) - len(found))
            self._log_outages()
        return np.array(windows, np.int64), Cursor(cursor.shard, places, owed)

    def sample(self, shard: int, epoch: int, count: int, given_up: Callable[[], bool] = never) -> Ints:
        """Return the first windows that a shard reads in an epoch. See `read` for the shape and the errors."""
        return self.read(self.start(shard, epoch), count, given_up)[0]

    def heldout(self, tokens: int, min_tokens: int) -> Tokens:
        """Return about ``tokens`` validation tokens, drawn from the sources in proportion to their weights.

        Each source contributes at least one window of ``min_tokens`` tokens.
        """
        total = sum(part.weight for part in self._parts.values())
        wanted = {name: max(min_tokens, round(tokens * part.weight / total)) for name, part in self._parts.items()}
        rows = [part.heldout(wanted[name], min_tokens) for name, part in self._parts.items()]
        if len(rows) == 1:
            return rows[0]
        rows = [row[:max_tokens] for row, max_tokens in zip(rows, wanted.values(), strict=True)]
        # Keep the windows aligned, and exclude predictions across source boundaries from the loss.
        if any(map(has_conversations, rows)):
            length = min_tokens - 1
            rows = [*(row[: len(row) // length * length].astype(np.uint32) for row in rows), PADDING.copy()]
            for row in rows:
                row[:1] |= UNLABELED
        return np.concatenate(rows)

    def close(self) -> None:
        """Stop all background threads and release all files. This method is idempotent."""
        for part in self._parts.values():
            part.stream.close()

    def _choose(self, owed: dict[str, float], missing: list[int], names: list[str]) -> dict[str, list[int]]:
        """Choose a source for each sequence that remains to be read, updating the credits in ``owed`` in place."""
        total = sum(self._parts[name].weight for name in names)
        chosen: dict[str, list[int]] = {}
        for number in missing:
            for name in names:
                owed[name] += self._parts[name].weight / total
            behind = max(names, key=lambda name: owed[name])
            owed[behind] -= 1.0
            chosen.setdefault(behind, []).append(number)
        return chosen

    def _wait_for_sources(self, given_up: Callable[[], bool]) -> list[str]:
        """Block until at least one source is available, then return the available sources."""
        while not (available := [name for name, part in self._parts.items() if not part.stream.lost]):
            self._log_outages()
            if given_up():
                raise Cancelled
            runtime.sleep(_TICK_S)
        return available

    def _log_outages(self) -> None:
        """Log one message when a source becomes unavailable and another when it recovers."""
        lost = {name: why for name, part in self._parts.items() if (why := part.stream.lost)}
        for name in lost.keys() - self._outages.keys():
            others = "using the other sources" if len(lost) < len(self._parts) else "pausing training"
            logger.info(f"data '{name}' cannot be reached ({lost[name]}); {others} while retrying")
        for name in self._outages.keys() - lost.keys():
            logger.info(f"data '{name}' is available again")
        self._outages = lost


def single_source(stream: Sequences) -> Mixture:
    """Wrap a single stream in a `Mixture` with an empty validation set."""
    return Mixture([Part("data", 1.0, stream, lambda tokens, min_tokens: np.empty(0, np.uint16))])


SMALL_BYTES = 256 << 20
"""Maximum size, in bytes, of a text source that is tokenized in advance and cached so that it can be shuffled.

Larger sources are streamed.
"""


@dataclass(frozen=True)
class SourceLoader:
    """Opens data sources as sequences of ``length`` tokens.

    Tokenized text is cached in the folder ``cache``. If ``cache`` is None, caching is disabled. An example of each
    source is logged if ``logs_example`` is True. Sources whose names are in ``reported`` are not described again.
    """

    tokenizer: Tokenizer
    length: int
    shards: int
    seed: int
    cache: Path | None
    logs_example: bool = True
    reported: set[str] = field(default_factory=set, compare=False)

    def open(self, names: Sequence[str]) -> Mixture:
        """Open the given sources as a mixture.

        Small Hub datasets are downloaded. If the Hub cannot be reached, the mixture's reads wait for it.

        Raises:
            ConfigError: If a source is invalid, missing or unreadable, or if too little of it is usable.
            Unreachable: If a download is interrupted.
        """
        return Mixture([self._part(_downloaded(each)) for each in naming.parse(names)])

    def read(self, name: str, max_tokens: int) -> Tokens:
        """Return a source's tokens without a validation split. Large sources are truncated to ``max_tokens``."""
        source = Source.parse(name)
        files = _local_files(source)
        if paths := _token_paths(files):
            return token_files.first_tokens(paths, self.tokenizer.vocabulary_size, max_tokens)
        if _are_small(files):
            found = self._tokenize(source, hold_out=False)
            token_files.warn_of_problems(source.name, found.rows.truncate(found.tokens, self.length))
            return pack_array(found.tokens, self.length)
        with _unreachable_if_lost(source):
            return self._documents(source, files, is_quiet=False).first(max_tokens)

    def examples(self, name: str, count: int) -> list[Tokens]:
        """Return a source's first ``count`` examples, which are truncated or dropped as in training.

        An example is a conversation, or one sequence of plain text. Only the beginning of the source is read, so
        it is `open` that checks the source and reports its problems.

        Raises:
            ConfigError: If the source is missing or unusable.
            Unreachable: If the Hub cannot be reached.
        """
        source = Source.parse(name)
        files = _local_files(source)
        if paths := _token_paths(files):
            tokens = token_files.first_tokens(paths[:1], self.tokenizer.vocabulary_size, count * self.length)
        else:
            with _unreachable_if_lost(source):
                documents = self._documents(source, files)
                texts = documents.all_texts()
                if isinstance(first := next(texts, ""), Conversation):
                    conversations = map(self.tokenizer.encode, itertools.chain([first], texts))
                    windows = (window for window, _ in pack(enumerate(conversations), self.length))
                    return list(itertools.islice(itertools.chain.from_iterable(map(split_examples, windows)), count))
                tokens = documents.first(count * self.length)
        if not len(tokens):
            raise ConfigError(f"data '{source.name}' has no usable row; check its content")
        return np.split(tokens, range(self.length, len(tokens), self.length))

    def count_tokens(self, source: Source) -> int:
        """Return the number of training tokens in one source, as described in `estimate_tokens`."""
        source = _downloaded(source)
        files = _local_files(source)
        if paths := _token_paths(files):
            return sum(map(len, token_files.load_token_file(paths, self.tokenizer.vocabulary_size)[0]))
        if _are_small(files):
            return len(self._tokenize(source).pack(self.length).train)
        with _unreachable_if_lost(source):
            files = huggingface.hub_files(source.dataset) if source.dataset else files
            return round(math.fsum(map(_text_bytes, files)) / self._bytes_per_token(source, files))

    def measure(self, source: Source, sample: bool = False) -> CorpusSize | None:
        """Return the size of a source before it is packed, or None for token files.

        If the source is streamed or ``sample`` is True, a sample is measured, and the tokens count as unlimited.
        """
        source = source if sample else _downloaded(source)
        if _token_paths(files := _local_files(source)):
            return None
        if _are_small(files) and not sample:
            found = self._tokenize(source)
            return CorpusSize.of(found.cut, found.tokens)
        return CorpusSize.of(sys.maxsize, self._sample(source, files)[1])

    def _sample(self, source: Source, files: list[File]) -> tuple[RowCount, Tokens]:
        """Return `Documents.sample`, or no rows if that needs the Hub and the Hub is down or the model cannot chat."""
        if files or self.tokenizer.chat:
            with suppress(SourceUnavailable):
                return self._documents(source, files).sample()
        return RowCount(), np.empty(0, np.uint32)

    def _bytes_per_token(self, source: Source, files: list[File]) -> float:
        """Estimate the number of bytes per token.

        For plain text, a typical ratio is assumed. For conversations, the ratio is measured on a padded sample.
        """
        texts = itertools.islice(self._documents(source, files).all_texts(), 500) if self.tokenizer.chat else ()
        if not (sample := [text for text in texts if isinstance(text, Conversation)]):
            return 1.0 if self.tokenizer.vocabulary_size < 1000 else 4.5
        row_bytes = sum(each.record_bytes for each in sample) / len(sample)
        if files[0].content.format is Format.PARQUET:
            row_bytes = _text_bytes(files[0]) / max(1, read_footer(files[0], self._reader(source)).num_rows)
        packed = pack_array(np.concatenate(self.tokenizer.encode_documents(sample)), self.length)
        return row_bytes * len(sample) / len(packed)

    def _reader(self, source: Source) -> RecordReader:
        return RecordReader(source.column, self.tokenizer.chat_text, source.name)

    def _tokenize(self, source: Source, hold_out: bool = True) -> token_files.TokenizedSource:
        reader = self._reader(source)
        return token_files.tokenize_source(source.where, self.tokenizer, self.cache, reader, hold_out, source.paths())

    def _documents(self, source: Source, files: list[File], is_quiet: bool = True) -> Documents:
        """Return the documents of a source. Only a reader that streams all of it should log the skipped rows."""

        @waiting(wait_briefly)  # Other readers wait for the result.
        def find_units() -> list[Unit]:
            if source.dataset is None:
                return units(files, self._reader(source))
            with huggingface.catalog.unit_counts(source.dataset) as counts:
                found = units(huggingface.hub_files(source.dataset), self._reader(source), counts=counts)
            if (waste := min(self.shards, MAX_PARTS) // max(1, len(found))) > 1:
                logger.warning(
                    f"data '{source.name}' can be read in only {counted(len(found), 'part')}, so a peer downloads "
                    f"{waste} times as much as it trains on; use a dataset in Parquet or uncompressed JSON Lines"
                )
            return found

        return Documents(
            source.name, find_units, self.tokenizer, self.length, self.shards, self.seed, bool(files), is_quiet
        )

    def _part(self, source: Source) -> Part:
        files, name = _local_files(source), naming.absolute(source.name)
        if paths := _token_paths(files):
            train, validation = token_files.load_token_file(paths, self.tokenizer.vocabulary_size)
            self._check_and_report(source, train[0], RowCount())
            stream = Sequences(train, self.length, self.shards, self.seed, self.tokenizer.vocabulary_size)
            split = f"{quantity(len(validation))} tokens"
            return Part(name, source.weight, stream, lambda *_: validation, split, tokens=sum(map(len, train)))
        if not _are_small(files):
            return self._streamed_part(source, files)
        corpus = self._tokenize(source).pack(self.length)
        self._check_and_report(source, corpus.train, corpus.rows)
        next(self._documents(source, files).all_texts(), None)  # Name the ignored columns even if tokens were cached.
        stream = Sequences(corpus.train, self.length, self.shards, self.seed)
        problems = corpus.rows.problems
        return Part(name, source.weight, stream, lambda *_: corpus.heldout, corpus.split, problems, len(corpus.train))

    def _streamed_part(self, source: Source, files: list[File]) -> Part:
        name = naming.absolute(source.name)
        documents = self._documents(source, files, is_quiet=False)
        rows, conversations = self._sample(source, files)
        rows = rows.truncate(conversations, self.length)
        rows.check(source.name)
        if files:
            with _unreachable_if_lost(source):
                self._check_and_report(source, documents.first(max(PREVIEW_TOKENS, self.length)), rows)
            stream = Prefetcher(documents, math.inf)
        else:
            token_files.warn_of_problems(source.name, rows)
            preview = None if source.name in self.reported else partial(self._log_preview, source)
            self.reported.add(source.name)
            stream = Prefetcher(documents, IDLE_TIMEOUT_S, REMOTE_AHEAD_S, preview)

        @_unreachable_if_lost(source)
        def heldout(tokens: int, min_tokens: int) -> Tokens:
            cache = self.cache if source.dataset and source.dataset.commit else None
            key = f"{name} {tokens} {min_tokens}"
            return token_files.cached_tokens(
                key, lambda: (documents.heldout(tokens, min_tokens), {}), self.tokenizer, cache
            )[0]

        return Part(name, source.weight, stream, heldout, problems=rows.problems)

    def _check_and_report(self, source: Source, tokens: Tokens, rows: RowCount) -> None:
        if not first_words(tokens, self.tokenizer):
            raise ConfigError(f"the first rows of data '{source.name}' are empty or invalid; check its content")
        if source.where != token_files.BUILT_IN and source.name not in self.reported:
            self.reported.add(source.name)
            self._log_preview(source, tokens)
            token_files.warn_of_problems(source.name, rows)

    def _log_preview(self, source: Source, tokens: Tokens) -> None:
        """Log one whole conversation, or the beginning of plain text, so that the user can verify the data."""
        if not self.logs_example:
            return
        if has_conversations(tokens):
            example = describe_example(split_examples(tokens[: self.length])[0], self.tokenizer)
            logger.info("an example of data '%s' (see more with `peer preview`) has %s", source.name, example)
        else:
            logger.info("data '%s' begins: %s", source.name, first_words(tokens, self.tokenizer))


@contextmanager
def _unreachable_if_lost(source: Source) -> Iterator[None]:
    try:
        yield
    except SourceUnavailable as error:
        raise Unreachable(f"data '{source.name}' cannot be reached ({error}); try again later") from error


def pin_commit(source: Source) -> str:
    """Pin a Hub dataset to its latest commit.

    Local sources and datasets that already specify a commit are returned unchanged.

    Raises:
        ConfigError: If the dataset does not exist or requires authentication.
        Unreachable: If the Hub cannot be reached.
    """
    if source.dataset is None or source.dataset.commit:
        return source.written
    with _unreachable_if_lost(source):
        return source.at_commit(huggingface.catalog.commit(source.dataset))


def is_restricted(source: Source) -> bool:
    """Return whether a source is a Hub dataset that is not public (see `huggingface.is_public`), or is missing.

    Raises:
        ConfigError: If the dataset has no readable files.
        Unreachable: If the Hub cannot be reached.
    """
    with _unreachable_if_lost(source):
        return source.dataset is not None and not huggingface.is_public(source.dataset)


def estimate_tokens(sources: Sequence[str], tokenizer: Tokenizer, cache: Path | None, sequence_length: int) -> int:
    """Return the total number of training tokens in all sources.

    The same data always produces the same result.

    The count is exact for token files and for text sources no larger than `SMALL_BYTES`. For all other sources, it is
    estimated from the file sizes.

    Args:
        sources: The data sources, in the format that `SourceLoader.open` accepts. Local files must be specified by path
            rather than by content hash. Sampling weights are ignored.
        tokenizer: The run's tokenizer.
        cache: Folder for tokenized text.
        sequence_length: Number of tokens per sequence. This length determines how much padding is added to packed
            conversations. As in training, padding tokens are counted.

    Raises:
        ConfigError: If a source is missing or unreadable.
        Unreachable: If the Hub cannot be reached.
    """
    loader = SourceLoader(tokenizer, sequence_length, shards=1, seed=0, cache=cache)
    return sum(loader.count_tokens(each) for each in naming.parse(sources))


def _text_bytes(file: File) -> float:
    """Estimate the uncompressed size of a file's text in bytes, using typical compression ratios for English."""
    if file.content.format is Format.PARQUET:
        return 1.6 * file.size_bytes
    return 2.7 * file.size_bytes if file.content.compression else file.size_bytes


def _downloaded(source: Source) -> Source:
    """Return a source that reads the local copy of a small Hub dataset under its name, or else the source itself."""
    with _unreachable_if_lost(source):
        folder = huggingface.local_copy(source.dataset) if source.dataset else None
    return replace(source, where=str(folder / "*")) if folder else source


def _local_files(source: Source) -> list[File]:
    return [] if source.dataset else [local_file(path) for path in source.paths()]


def _token_paths(files: Sequence[File]) -> list[Path]:
    """Return the paths of the files if all of them are token files, or an empty list otherwise.

    A mix of token files and text files is rejected later by the text reader.
    """
    return [Path(file.name) for file in files] if all(file.content.format is Format.TOKENS for file in files) else []


def _are_small(files: Sequence[File]) -> bool:
    """Return whether the files are local and small enough to be tokenized up front."""
    return bool(files) and sum(map(_text_bytes, files)) <= SMALL_BYTES
