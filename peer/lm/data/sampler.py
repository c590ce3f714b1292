"""Sample training windows using a seed. Within an epoch, different shards read disjoint windows."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any

import numpy as np
from numpy.typing import NDArray

from peer.errors import ConfigError

Ints = NDArray[np.int64]

_GROUPS, _ASSIGNMENT, _OFFSETS, _ORDER = range(4)
"""Tags that are combined with the seed to derive independent permutations."""


@dataclass(frozen=True)
class DataCursor:
    """The read position in a single data source.

    Attributes:
        epoch: Number of completed passes over the source.
        unit: Number of units, or parts of units, read in this epoch. Token files have no units.
        row: Index of the next row in the current unit. For token files, this is the index of the next sequence.
        token: Number of tokens already consumed from the next row.
    """

    epoch: int = 0
    unit: int = 0
    row: int = 0
    token: int = 0


@dataclass(frozen=True)
class Cursor:
    """A peer's read position in each of its data sources.

    Attributes:
        shard: Index of the data shard that this peer reads.
        places: Read position of each source, by name. Sources without an entry start at the beginning.
        owed: Number of sequences by which each source lags behind its target share of the mixture.
    """

    shard: int = 0
    places: Mapping[str, DataCursor] = field(default_factory=dict)
    owed: Mapping[str, float] = field(default_factory=dict)

    def moved(self, shard: int) -> Cursor:
        """Return a cursor that points to the start of the given shard and has the same epoch counts."""
        return Cursor(shard, {name: DataCursor(place.epoch) for name, place in self.places.items()}, self.owed)


class ShardPartition:
    """Partitions ``range(count)`` into one group per shard, using a seeded permutation.

    In each epoch, a permutation assigns one group to each shard, so the shards are disjoint within an epoch. A group is
    read in a random order that depends on the seed, the epoch and the group. The assignment rotates so that each shard
    reads every group once over the course of ``shards`` epochs. If there are fewer indices than shards, some indices
    are assigned to multiple shards, and each shard reads them in an independent order.
    """

    def __init__(self, count: int, shards: int, seed: int) -> None:
        self.count = count
        self.shards = shards
        self.groups = max(1, min(count, shards))
        self._seed = seed
        # Permutations are cached because an epoch may be as short as one window if the groups are small.
        self._shuffle = lru_cache(maxsize=4)(permutation)
        self._cached: tuple[tuple[int, int], Ints] | None = None

    def group(self, shard: int, epoch: int) -> int:
        """Return the index of the group that is assigned to a shard in the given epoch."""
        # Each block of `groups` epochs uses one Latin square. Its rows are cyclic shifts, and both the offsets and the
        # groups are shuffled.
        block, row = divmod(epoch, self.groups)
        assignment = self._shuffle(self.groups, self._seed, _ASSIGNMENT, block)
        offsets = self._shuffle(self.groups, self._seed, _OFFSETS, block, shard // self.groups)
        return int(assignment[(shard + offsets[row]) % self.groups])

    def order(self, shard: int, epoch: int) -> Ints:
        """Return the indices that a shard reads in an epoch.

        Raises:
            ConfigError: If the shard index is out of range.
        """
        if not 0 <= shard < self.shards:
            raise ConfigError(f"shard {shard} is out of range; expected 0 to {self.shards - 1}")
        if self._cached is None or self._cached[0] != (shard, epoch):
            group = self.group(shard, epoch)
            first, end = (self.count * each // self.groups for each in (group, group + 1))
            members = self._shuffle(self.count, self._seed, _GROUPS)[first:end]
            order = members[permutation(len(members), self._seed, _ORDER, epoch, group)]
            self._cached = ((shard, epoch), order)
        return self._cached[1]


def permutation(size: int, *seed: int) -> Ints:
    """Return a pseudorandom permutation of ``range(size)``."""
    # The permutation must not depend on the NumPy version. The generator's raw output is guaranteed to be stable
    # across versions, whereas the output of Generator.permutation is not.
    keys: NDArray[np.uint64] = np.random.PCG64(np.random.SeedSequence(seed)).random_raw(size)
    return np.argsort(keys, kind="stable")


def never() -> bool:
    """Always return False. This is the default cancellation callback."""
    return False


Tokens = NDArray[np.unsignedinteger[Any]]


class Sequences:
    """Reads windows of sequence_length + 1 tokens in shuffled order. Adjacent windows overlap by one token.

    ``rows`` is either a single token array or a list of token arrays. A window never spans two arrays. `DataCursor.row`
    counts the windows read in the current epoch.

    Raises:
        ConfigError: If there is no complete window, or if ``vocabulary_size`` is given and a token id is out of range.
    """

    bad_rows = 0
    lost = ""

    def __init__(
        self,
        rows: Tokens | Sequence[Tokens],
        sequence_length: int,
        shards: int,
        seed: int,
        vocabulary_size: int | None = None,
    ) -> None:
        self._rows = [rows] if isinstance(rows, np.ndarray) else list(rows)
        self._length = sequence_length
        self._vocabulary_size = vocabulary_size
        counts = [max(0, len(row) - 1) // sequence_length for row in self._rows]
        self._firsts = np.cumsum([0, *counts])  # index of the first window of each row
        self._sampler = ShardPartition(sum(counts), shards, seed)
        if not any(counts):
            raise ConfigError(
                f"the training data is shorter than one sequence of {sequence_length} tokens; use more text"
            )

    def read(
        self, shard: int, place: DataCursor, count: int, given_up: Callable[[], bool] = never
    ) -> tuple[Ints, DataCursor]:
        """Return the next ``count`` windows and the advanced read position, without blocking.

        The windows have shape (count, sequence_length + 1).
        """
        epoch = place.epoch
        row = place.row
        indices = list[int]()
        while len(indices) < count:
            order = self._sampler.order(shard, epoch)
            part = order[row : row + count - len(indices)]
            indices.extend(part)
            row += len(part)
            if row >= len(order):
                epoch, row = epoch + 1, 0
        windows = np.empty((count, self._length + 1), np.int64)
        for window, index in zip(windows, indices, strict=True):
            owner = np.searchsorted(self._firsts, index, side="right") - 1
            start = (index - self._firsts[owner]) * self._length
            window[:] = self._rows[owner][start : start + len(window)]
        if self._vocabulary_size is not None:
            check_ids(windows, "the training data", self._vocabulary_size)
        return windows, DataCursor(epoch, 0, row)

    def close(self) -> None:
        """Do nothing. Memory maps are released when the object is garbage collected."""


def check_ids(tokens: Tokens | Ints, where: str, vocabulary_size: int) -> None:
    """Check that all token ids are within the vocabulary.

    Raises:
        ConfigError: If an id is out of range. The error message refers to the data as ``where``.
    """
    if tokens.size and tokens.max() >= vocabulary_size:
        raise ConfigError(
            f"{where} contains the token {tokens.max()}, but the run's tokenizer has ids below {vocabulary_size}; "
            "prepare the data with that tokenizer"
        )


def heldout_batches(tokens: Tokens, sequence_length: int, batch: int, limit: int) -> Iterator[Ints]:
    """Yield at most `limit` evenly spaced validation windows, in batches of shape (≤ batch, sequence_length + 1).

    Raises:
        ConfigError: If there is no complete window. The error is raised when the function is called, before iteration
            starts.
    """
    windows = (len(tokens) - 1) // sequence_length
    if windows < 1:
        raise ConfigError(
            f"the validation data is shorter than one sequence of {sequence_length} tokens; use more text"
        )
    chosen = max(0, min(windows, limit))
    starts = np.arange(chosen, dtype=np.int64) * windows // max(1, chosen) * sequence_length
    index = starts[:, None] + np.arange(sequence_length + 1)
    return (np.asarray(tokens[index[at : at + batch]], np.int64) for at in range(0, chosen, batch))


def batches_by_size[T](items: Iterable[T], size: Callable[[T], int], limit: int) -> Iterator[list[T]]:
    """Group consecutive items into batches with a total size of at most ``limit``.

    An item that exceeds the limit forms its own batch.
    """
    batch, total = list[T](), 0
    for item in items:
        if batch and total + size(item) > limit:
            yield batch
            batch, total = [], 0
        batch.append(item)
        total += size(item)
    if batch:
        yield batch
