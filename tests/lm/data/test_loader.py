"""`peer.lm.data.loader`: sources are mixed by weight, keep their cursors, and are skipped while unavailable."""

from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from peer.errors import Cancelled
from peer.lm.data import loader
from peer.lm.data.loader import Mixture, Part
from peer.lm.data.sampler import Cursor, DataCursor, Ints, Tokens, never
from tests.lm.text_samples import random_texts, source_loader
from tests.support.messages import collect_messages


class NumberedStream:
    """A stream of [source, number] windows that is `lost` from number `end` onward."""

    def __init__(self, source: int, end: int | None = None) -> None:
        self.source, self.end = source, end
        self.lost, self.bad_rows, self.closed = "", 1, False

    def read(
        self, shard: int, place: DataCursor, count: int, given_up: Callable[[], bool] = never
    ) -> tuple[Ints, DataCursor]:
        available = count if self.end is None else min(count, self.end - place.row)
        self.lost = "no route" if available < count else ""
        windows = [[self.source, place.row + number] for number in range(available)]
        return np.array(windows, np.int64).reshape(-1, 2), DataCursor(row=place.row + available)

    def restore(self) -> None:
        self.end, self.lost = None, ""

    def close(self) -> None:
        self.closed = True


def heldout(tokens: int, least: int) -> Tokens:
    return np.arange(max(tokens, least), dtype=np.uint16)


def mixture(weights: list[float], streams: list[Any] | None = None) -> Mixture:
    """Mix sources with the names a, b, c, …"""
    streams = streams or [NumberedStream(number) for number in range(len(weights))]
    return Mixture(Part("abcdef"[number], weights[number], each, heldout) for number, each in enumerate(streams))


def counts_by_source(windows: Ints) -> Counter[int]:
    return Counter(windows[:, 0].tolist())


def test_sources_are_interleaved_by_weight() -> None:
    windows, cursor = mixture([2.0, 1.0, 1.0]).read(Cursor(), 8)
    assert windows.tolist() == [[0, 0], [1, 0], [2, 0], [0, 1], [0, 2], [1, 1], [2, 1], [0, 3]]
    assert cursor.places == {"a": DataCursor(row=4), "b": DataCursor(row=2), "c": DataCursor(row=2)}
    assert cursor.owed == {"a": 0.0, "b": 0.0, "c": 0.0}


@given(weights=st.lists(st.floats(0.01, 100.0), min_size=1, max_size=6), count=st.integers(1, 300))
def test_proportions_hold_for_any_number_of_sequences(weights: list[float], count: int) -> None:
    windows, _ = mixture(weights).read(Cursor(), count)
    found = counts_by_source(windows)
    for source, weight in enumerate(weights):
        assert abs(found[source] - count * weight / sum(weights)) < len(weights)


@given(counts=st.lists(st.integers(0, 9), max_size=9))
def test_incremental_reads_equal_a_single_read(counts: list[int]) -> None:
    weights = [0.3, 1.7, 0.9]
    whole, end = mixture(weights).read(Cursor(4), sum(counts))
    parts, cursor = [], Cursor(4)
    for count in counts:
        windows, cursor = mixture(weights).read(cursor, count)
        parts += windows.tolist()
    assert parts == whole.tolist()
    assert cursor == (end if counts else Cursor(4))


def test_added_source_gets_its_share_and_the_others_keep_their_cursors() -> None:
    _, cursor = mixture([1.0, 1.0]).read(Cursor(), 1000)
    windows, later = mixture([1.0, 1.0, 2.0]).read(cursor, 8)
    assert counts_by_source(windows) == {0: 2, 1: 2, 2: 4}
    assert later.places == {"a": DataCursor(row=502), "b": DataCursor(row=502), "c": DataCursor(row=4)}


def test_changed_weights_take_effect_immediately() -> None:
    _, cursor = mixture([1.0, 9.0]).read(Cursor(), 1000)
    windows, _ = mixture([9.0, 1.0]).read(cursor, 100)
    assert abs(counts_by_source(windows)[0] - 90) <= 2


def test_omitted_source_keeps_its_cursor() -> None:
    _, cursor = mixture([1.0, 1.0]).read(Cursor(3), 10)
    _, cursor = mixture([1.0]).read(cursor, 10)
    assert cursor.places == {"a": DataCursor(row=15), "b": DataCursor(row=5)}
    windows, _ = mixture([1.0, 1.0]).read(cursor, 2)
    assert sorted(windows.tolist()) == [[0, 15], [1, 5]]


def test_remaining_sources_fill_in_for_an_unavailable_one() -> None:
    messages = collect_messages()
    lost = NumberedStream(2, end=10)
    mixed = mixture([1.0, 1.0, 2.0], [NumberedStream(0), NumberedStream(1), lost])
    windows, cursor = mixed.read(Cursor(), 100)
    assert counts_by_source(windows) == {0: 45, 1: 45, 2: 10}
    windows, cursor = mixed.read(cursor, 100)
    assert counts_by_source(windows) == {0: 50, 1: 50}
    assert messages == ["data 'c' cannot be reached (no route); using the other sources while retrying"]
    lost.restore()
    windows, cursor = mixed.read(cursor, 100)
    assert 50 <= counts_by_source(windows)[2] <= 52  # it gets its share from now on, without catching up
    assert cursor.places["c"].row == 10 + counts_by_source(windows)[2]
    assert messages[1:] == ["data 'c' is available again"]


def test_reading_blocks_while_all_sources_are_unavailable() -> None:
    messages = collect_messages()
    lost = NumberedStream(0, end=1)
    mixed = mixture([1.0], [lost])
    answers = iter([False, False, True])
    with pytest.raises(Cancelled):
        mixed.read(Cursor(), 2, lambda: next(answers))
    assert messages == ["data 'a' cannot be reached (no route); pausing training while retrying"]

    def restore() -> bool:
        lost.restore()
        return False

    windows, _ = mixed.read(Cursor(), 2, restore)
    assert windows.tolist() == [[0, 0], [0, 1]]
    assert messages[1:] == ["data 'a' is available again"]


def test_each_source_contributes_its_share_of_validation_tokens() -> None:
    assert mixture([3.0, 1.0]).heldout(100, 10).tolist() == [*range(75), *range(25)]
    assert len(mixture([99.0, 1.0]).heldout(100, 10)) == 99 + 10


def test_validation_share_holds_for_files_of_any_size(tmp_path: Path) -> None:
    for name, text in (("a", "a" * 40_000), ("b", "b" * 400_000)):
        (tmp_path / f"{name}.txt").write_text(text)
    mixed = source_loader().open([f"{tmp_path}/a.txt@3", f"{tmp_path}/b.txt@1"])
    found = bytes(mixed.heldout(1000, 100).tolist())
    assert (found.count(b"a"), found.count(b"b")) == (750, 250)


def test_cursor_is_independent_of_path_spelling(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("a.txt").write_text(" ".join(map(str, range(20_000))))
    whole, _ = source_loader().open(["a.txt"]).read(Cursor(), 8)
    first, cursor = source_loader().open(["a.txt"]).read(Cursor(), 4)
    second, _ = source_loader().open([str(tmp_path / "a.txt")]).read(cursor, 4)
    assert np.array_equal(np.concatenate((first, second)), whole)


def test_bad_rows_are_summed_and_close_closes_all_sources() -> None:
    streams = [NumberedStream(0), NumberedStream(1)]
    mixed = mixture([1.0, 1.0], streams)
    assert mixed.bad_rows == 2
    mixed.close()
    assert all(each.closed for each in streams)


# ------------------------------------------------------------------ files


def test_only_small_datasets_are_tokenized_up_front(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = str(tmp_path / "a.txt")
    Path(path).write_text("\n".join(random_texts(1000)))
    sources = source_loader(shards=2)
    assert sources.open([path]).read(Cursor(), 1)[1].places[path] == DataCursor(row=1)
    monkeypatch.setattr(loader, "SMALL_BYTES", 1000)
    reader = sources.open([path])
    assert reader.read(Cursor(), 1)[1].places[path].token > 0
    reader.close()
