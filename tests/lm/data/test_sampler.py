"""`peer.lm.data.sampler`: which windows of the data each shard reads, and in which order."""

from collections import Counter

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from peer.errors import ConfigError
from peer.lm.data.sampler import DataCursor, Ints, Sequences, heldout_batches
from peer.membership.shards import choose_shard

LENGTH = 4


def numbered(windows: int, shards: int, seed: int = 0, spare: int = 0) -> Sequences:
    """Return windows over the tokens 0, 1, 2, …, so that the first token identifies a window."""
    return Sequences(np.arange(windows * LENGTH + 1 + spare, dtype=np.uint16), LENGTH, shards, seed)


def read_epoch(sequences: Sequences, shard: int, epoch: int) -> list[list[int]]:
    """Return the windows that a peer with this shard reads in an epoch, in order."""
    windows: list[list[int]] = []
    place = DataCursor(epoch)
    while place.epoch == epoch:
        rows, place = sequences.read(shard, place, 1)
        windows += rows.tolist()
    return windows


def numbers(sequences: Sequences, shard: int, epoch: int) -> list[int]:
    return [window[0] // LENGTH for window in read_epoch(sequences, shard, epoch)]


@pytest.fixture(
    params=[(1, 1), (7, 1), (7, 7), (24, 4), (23, 5), (100, 9)], ids=lambda sizes: f"{sizes[0]}-in-{sizes[1]}"
)
def sizes(request: pytest.FixtureRequest) -> tuple[int, int]:
    """Numbers of windows and of shards."""
    windows, shards = request.param
    return windows, shards


def test_incomplete_last_window_is_dropped() -> None:
    assert [len(numbers(numbered(5, 1, spare=spare), 0, 0)) for spare in range(LENGTH + 1)] == [5, 5, 5, 5, 6]


@pytest.mark.parametrize("shards", [1, 4])
def test_no_window_spans_two_files(shards: int) -> None:
    files = [np.arange(size, dtype=np.uint32) + 1000 * number for number, size in enumerate([1, 33, 1000, 20, 777])]
    sequences = Sequences(files, 16, shards, 0)
    windows = [window for shard in range(shards) for window in read_epoch(sequences, shard, 0)]
    assert sorted(windows) == [file[at : at + 17].tolist() for file in files for at in range(0, len(file) - 16, 16)]


def test_shards_partition_the_windows_in_every_epoch(sizes: tuple[int, int]) -> None:
    windows, shards = sizes
    sequences = numbered(windows, shards)
    for epoch in range(2 * shards + 1):
        parts = [numbers(sequences, shard, epoch) for shard in range(shards)]
        assert sorted(window for part in parts for window in part) == list(range(windows))
        assert {len(part) for part in parts} <= {windows // shards, -(-windows // shards)}


def test_over_as_many_epochs_as_shards_a_peer_reads_every_window_once(sizes: tuple[int, int]) -> None:
    windows, shards = sizes
    sequences = numbered(windows, shards)
    for shard in range(shards):
        for first in (0, shards, 5 * shards):
            read = [window for epoch in range(first, first + shards) for window in numbers(sequences, shard, epoch)]
            assert sorted(read) == list(range(windows))


def test_every_epoch_has_a_different_order() -> None:
    assert len({tuple(numbers(numbered(64, 1), 0, epoch)) for epoch in range(8)}) == 8


def test_order_is_shuffled_and_depends_on_the_seed() -> None:
    one, other = numbers(numbered(1000, 4, seed=1), 2, 0), numbers(numbered(1000, 4, seed=2), 2, 0)
    assert one != other
    # 250 of 1000 random windows: expected mean 499.5, standard error about 16; ascents and descents equally likely.
    assert 420 < np.mean(one) < 580
    assert 90 < int((np.diff(one) > 0).sum()) < 160


def test_order_is_independent_of_the_numpy_version() -> None:
    rows, place = numbered(12, 3, seed=42).read(1, DataCursor(), 6)
    assert (rows[:, 0] // LENGTH).tolist() == [6, 0, 3, 9, 2, 7]
    assert place == DataCursor(1, row=2)


@given(
    shard=st.integers(0, 4),
    start=st.integers(0, 30),
    counts=st.lists(st.integers(0, 17), max_size=8),
    restarted=st.booleans(),
)
def test_incremental_reads_equal_a_single_read(shard: int, start: int, counts: list[int], restarted: bool) -> None:
    sequences = numbered(23, 5, seed=3)
    _, place = sequences.read(shard, DataCursor(), start)
    whole, end = sequences.read(shard, place, sum(counts))
    parts: list[Ints] = [np.empty((0, LENGTH + 1), np.int64)]
    for count in counts:
        reader = numbered(23, 5, seed=3) if restarted else sequences
        rows, place = reader.read(shard, place, count)
        parts.append(rows)
    np.testing.assert_array_equal(np.concatenate(parts), whole)
    assert place == end


def test_cursor_counts_the_windows_of_its_epoch() -> None:
    sequences = numbered(20, 4)  # five windows per epoch
    assert sequences.read(3, DataCursor(), 0)[1] == DataCursor()
    assert sequences.read(3, DataCursor(), 4)[1] == DataCursor(0, row=4)
    assert sequences.read(3, DataCursor(), 5)[1] == DataCursor(1)
    assert sequences.read(3, DataCursor(1, row=3), 14)[1] == DataCursor(4, row=2)


def test_cursor_past_the_end_of_an_epoch_wraps_to_the_next() -> None:
    sequences = numbered(20, 4)
    rows, place = sequences.read(3, DataCursor(0, row=99), 2)
    np.testing.assert_array_equal(rows, sequences.read(3, DataCursor(1), 2)[0])
    assert place == DataCursor(1, row=2)


@pytest.mark.parametrize("tokens", [0, 4])
def test_fewer_tokens_than_one_window_are_refused(tokens: int) -> None:
    with pytest.raises(ConfigError, match="shorter than one sequence"):
        Sequences(np.zeros(tokens, np.uint16), LENGTH, 1, 0)
    Sequences(np.zeros(LENGTH + 1, np.uint16), LENGTH, 1, 0)


def test_shards_overlap_when_there_are_fewer_windows_than_shards() -> None:
    sequences = numbered(3, 8)
    first = [int(sequences.read(shard, DataCursor(), 1)[0][0, 0]) for shard in range(8)]
    assert sorted(first[:3]) == [0, LENGTH, 2 * LENGTH]
    assert sorted(first[:3]) == sorted(first[3:6]) == sorted(set(first))


@pytest.mark.parametrize("shard", [-1, 4])
def test_a_shard_that_does_not_exist_is_refused(shard: int) -> None:
    with pytest.raises(ConfigError, match=rf"shard {shard} is out of range; expected 0 to 3"):
        numbered(20, 4).read(shard, DataCursor(), 1)


@pytest.mark.parametrize(
    ("tokens", "batch", "limit", "starts"),
    [
        (41, 4, 100, [[0, 4, 8, 12], [16, 20, 24, 28], [32, 36]]),
        (44, 4, 100, [[0, 4, 8, 12], [16, 20, 24, 28], [32, 36]]),
        (41, 5, 10, [[0, 4, 8, 12, 16], [20, 24, 28, 32, 36]]),
        (41, 2, 3, [[0, 12], [24]]),  # windows 0, 3 and 6 of 10
        (5, 8, 8, [[0]]),
        (41, 8, 0, []),
    ],
)
def test_validation_windows_are_evenly_spaced_up_to_the_limit(
    tokens: int, batch: int, limit: int, starts: list[list[int]]
) -> None:
    batches = list(heldout_batches(np.arange(tokens, dtype=np.uint16), LENGTH, batch, limit))
    assert [each[:, 0].tolist() for each in batches] == starts
    for each in batches:
        assert each.dtype == np.int64
        np.testing.assert_array_equal(each, each[:, :1] + np.arange(LENGTH + 1))


def test_less_than_one_window_of_validation_text_is_refused() -> None:
    with pytest.raises(ConfigError, match="shorter than one sequence of 4"):
        heldout_batches(np.zeros(4, np.uint16), LENGTH, 1, 1)


def test_a_peer_chooses_the_first_free_shard_in_its_own_order() -> None:
    taken: list[int] = []
    for _ in range(8):
        taken.append(choose_shard("alice", 8, taken))
    assert sorted(taken) == list(range(8))
    assert choose_shard("alice", 8, taken[:3] + taken[4:]) == taken[3]
    assert choose_shard("alice", 8, range(8)) == taken[0]  # all are taken


def test_claims_of_shards_that_do_not_exist_are_ignored() -> None:
    assert choose_shard("alice", 1, [5, -3]) == 0


def test_peers_spread_over_the_shards() -> None:
    first = Counter(choose_shard(f"peer-{i}", 8, ()) for i in range(800))
    # Binomial with mean 100 and standard deviation 9.4.
    assert set(first) == set(range(8))
    assert all(60 < count < 140 for count in first.values())
