"""Stream large sources by sharding, tokenizing, and packing their documents into windows."""

import hashlib
import itertools
import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace

import numpy as np

from peer.errors import ConfigError
from peer.lm.data.formats import READ_ERRORS, RowFilter, Unit, refusing_malformed
from peer.lm.data.retries import FileUnavailable, SourceUnavailable
from peer.lm.data.row_count import RowCount, kept_share
from peer.lm.data.sampler import DataCursor, ShardPartition, Tokens, batches_by_size
from peer.lm.data.source import MalformedFile
from peer.lm.models.chat import Conversation
from peer.lm.models.packing import has_conversations, pack, pack_array
from peer.lm.models.tokenizer import Tokenizer

HELD_OUT = 100
"""On average, one in every `HELD_OUT` documents is assigned to the validation set."""

MAX_PARTS = 256
"""Limit on the number of parts into which a source's units are split.

Splitting is limited because a peer must read a whole unit to use any of its parts.
"""

SAMPLED_UNITS, SAMPLED_ROWS, SAMPLED_CHARACTERS = 16, 1000, 1 << 22
"""Limits on the sample by which a source is judged before training. Validation reads as many units at a time."""

_BATCH_CHARACTERS, _MIN_CHARACTERS = 1 << 19, 1 << 13
"""Tokenizer batch size in characters. Each document counts as at least `_MIN_CHARACTERS` characters."""

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class TokenWindow:
    """A window of sequence_length + 1 tokens, together with the position at which the next window starts."""

    tokens: Tokens
    place: DataCursor


class Documents:
    """Provides access to the documents of a streamed data source.

    ``find_units`` is not called until first use, because it may require network access. Samples come from all over a
    source if it ``is_local``, and otherwise from its beginning, which takes fewer downloads. Skipped rows are logged
    as they are read, unless it ``is_quiet``.

    `ShardPartition` assigns the units to the shards. If there are fewer units than shards, each unit is split into
    parts, and its rows are assigned to the parts in round-robin order. A shard's documents are concatenated, with an
    end-of-text token after each document. The result is split into windows of sequence_length + 1 tokens, with an
    overlap of one token between consecutive windows. Whether a document is held out depends on a hash of its text, so
    every peer has the same validation set. Conversations are packed without being split.
    """

    def __init__(
        self,
        name: str,
        find_units: Callable[[], list[Unit]],
        tokenizer: Tokenizer,
        length: int,
        shards: int,
        seed: int,
        is_local: bool = False,
        is_quiet: bool = False,
    ) -> None:
        self.name = name
        self.length = length
        self.filter = RowFilter(name, is_quiet)
        self._find_units = find_units
        self._tokenizer = tokenizer
        self._shards = shards
        self._seed = seed
        self._is_local = is_local
        self._units: list[Unit] = []
        self._broken_files = set[str]()  # those that have been reported
        # The training and validation readers start concurrently, so the lookup of the units is guarded by a lock.
        self._lock = threading.Lock()

    def units(self) -> list[Unit]:
        """Return the units of the source.

        Any method of this class, including this one, may raise `ConfigError` or `SourceUnavailable`.
        """
        with self._lock:
            self._units = self._units or self._find_units()
        if not self._units:
            raise ConfigError(f"data '{self.name}' is empty; use other data")
        return self._units

    def windows(self, shard: int, place: DataCursor) -> Iterator[TokenWindow]:
        """Yield a shard's windows indefinitely, starting at ``place``."""
        pending, documents = np.empty(0, self._tokenizer.dtype), self._tokens(shard, place)
        for at, tokens in documents:
            if has_conversations(tokens):
                packed = pack(self._report_long(itertools.chain([(at, tokens)], documents)), self.length)
                yield from (TokenWindow(window, following) for window, following in packed if following is not None)
                return
            consumed = place.token if at == replace(place, token=0) else 0
            pending = np.concatenate([pending, tokens[consumed:]])
            while len(pending) > self.length:
                window, pending = pending[: self.length + 1], pending[self.length :]
                yield TokenWindow(window, replace(at, token=len(tokens) - len(pending)))

    def texts(self, shard: int, place: DataCursor) -> Iterator[tuple[DataCursor, str]]:
        """Yield a shard's training documents and their positions, starting at ``place``."""
        units = self.units()
        parts = -(-min(self._shards, MAX_PARTS) // len(units))
        sampler = ShardPartition(len(units) * parts, self._shards, self._seed)
        epoch = place.epoch
        done = place.unit
        row = place.row
        last_nonempty = epoch
        # This number of epochs is sufficient to visit every part of the source.
        while epoch <= last_nonempty + 2 * sampler.groups:
            for number in range(done, len(order := sampler.order(shard, epoch))):
                unit, part = divmod(int(order[number]), parts)
                for at, text in self._read_if_served(units[unit], row + (part - row) % parts, parts):
                    if not held_out(text):
                        last_nonempty = epoch
                        yield DataCursor(epoch, number, at), text
                row = 0
            epoch = epoch + 1
            done = 0
            row = 0
        raise ConfigError(f"data '{self.name}' contains no text to train on; check its content, or use other data")

    def all_texts(self) -> Iterator[str]:
        """Yield the training and validation documents in file order."""
        return (text for unit in self.units() for _, text in self._read(unit, 0, 1))

    def first(self, count: int) -> Tokens:
        """Return the first ``count`` tokens in file order."""
        return self._encode(self.all_texts(), count)

    def sample(self) -> tuple[RowCount, Tokens]:
        """Return what becomes of a sample of the rows before packing, and the conversations among them."""
        row_filter = RowFilter(self.name, is_quiet=True)
        chosen = self._unit_groups()[0]
        conversations: list[Tokens] = [np.empty(0, np.uint32)]
        for unit in chosen:
            characters = 0
            with suppress(*READ_ERRORS), refusing_malformed(unit):  # Training reports the other errors.
                for _, text in row_filter.documents(unit.head(SAMPLED_ROWS // len(chosen))):
                    if isinstance(text, Conversation):
                        conversations.append(self._tokenizer.encode(text))
                    if (characters := characters + len(text)) > SAMPLED_CHARACTERS // len(chosen):
                        break
        return replace(row_filter.count, is_sample=True), np.concatenate(conversations)

    def heldout(self, count: int, min_count: int) -> Tokens:
        """Return the first ``count`` validation tokens.

        Raises:
            ConfigError: If the source has fewer than ``min_count`` validation tokens.
        """
        if len(tokens := self._encode(self._heldout_texts(), count)) < min_count:
            raise ConfigError(
                f"data '{self.name}' has {len(tokens)} validation tokens, but {min_count} are required; "
                "use a larger dataset"
            )
        return tokens

    def _unit_groups(self) -> list[list[Unit]]:
        """Divide the units into groups that each span a local source, or into single units of a remote one."""
        units = self.units()
        step = -(-len(units) // (SAMPLED_UNITS if self._is_local else 1))
        return [units[first::step] for first in range(step)]

    def _heldout_texts(self) -> Iterator[str]:
        """Yield the validation documents, alternating between the units of each group."""
        for group in self._unit_groups():
            readers = [(text for _, text in self._read(unit, 0, 1) if held_out(text)) for unit in group]
            yield from filter(None, itertools.chain.from_iterable(itertools.zip_longest(*readers)))

    def _encode(self, texts: Iterator[str], count: int) -> Tokens:
        parts, total = [np.empty(0, self._tokenizer.dtype)], 0
        for text in texts:
            parts += self._tokenizer.encode_documents([text])
            total += len(parts[-1])
            if total >= count:
                break
        return pack_array(np.concatenate(parts), self.length)[:count]

    def _report_long(self, conversations: Iterator[tuple[DataCursor, Tokens]]) -> Iterator[tuple[DataCursor, Tokens]]:
        """Pass conversations on, and count and log those that packing will truncate or drop."""
        for place, tokens in conversations:
            if (share := kept_share(tokens, self.length)) < 1:
                description = f"a conversation of {len(tokens):,} tokens, since a sequence has {self.length:,}"
                if share:
                    self.filter.skip("ends of conversations", f"the end of {description}")
                else:
                    self.filter.skip("conversations", description)
            yield place, tokens

    def _tokens(self, shard: int, place: DataCursor) -> Iterator[tuple[DataCursor, Tokens]]:
        documents = self.texts(shard, place)
        for batch in batches_by_size(documents, lambda each: max(len(each[1]), _MIN_CHARACTERS), _BATCH_CHARACTERS):
            places, texts = zip(*batch, strict=True)
            yield from zip(places, self._tokenizer.encode_documents(texts), strict=True)

    def _read_if_served(self, unit: Unit, first: int, step: int) -> Iterator[tuple[int, str]]:
        """Like `_read`, but pass over a broken file. Only training may, since all peers share one validation set."""
        try:
            yield from self._read(unit, first, step)
        except FileUnavailable as error:
            if str(error) not in self._broken_files:
                self._broken_files.add(str(error))
                logger.warning("data '%s': %s; it is passed over until it works again", self.name, error)

    def _read(self, unit: Unit, first: int, step: int) -> Iterator[tuple[int, str]]:
        """Yield the documents of a unit, skipping corrupt content.

        Raises:
            SourceUnavailable: If a file system error occurs.
        """
        try:
            yield from self.filter.documents(unit, first, step)
        except READ_ERRORS as error:
            if isinstance(error, OSError) and error.errno:
                raise SourceUnavailable(f"{unit.name}: {error.strerror}") from error
            cause = error if isinstance(error, MalformedFile) else f"damaged data ({error}); download it again"
            self.filter.skip("parts of files", f"the rest of {unit.name}: {cause}", isinstance(error, MalformedFile))


def held_out(text: str) -> bool:
    """Return whether a document belongs to the validation set."""
    digest = hashlib.blake2b(text.encode(), digest_size=8).digest()
    return int.from_bytes(digest, "little") % HELD_OUT == 0
