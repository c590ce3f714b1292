"""`peer.lm.data.streaming`: shards partition the documents of any file format and read them in windows."""

import itertools
from pathlib import Path

import numpy as np
import pytest

from peer.errors import ConfigError
from peer.lm.data import formats, streaming
from peer.lm.data.retries import SourceUnavailable
from peer.lm.data.sampler import DataCursor
from peer.lm.data.streaming import HELD_OUT, MAX_PARTS, Documents, held_out
from tests.lm.text_samples import (
    KINDS,
    LENGTH,
    SHARDS,
    TOKENIZER,
    open_documents,
    random_texts,
    read_epoch,
    write_files,
)

TEXTS = random_texts()


@pytest.fixture(autouse=True)
def small_units(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(formats, "MIN_RANGE_BYTES", 1000)
    monkeypatch.setattr(formats, "TEXT_CHUNK_BYTES", 64)
    monkeypatch.setattr(streaming, "_MIN_CHARACTERS", 1 << 17)


@pytest.fixture(params=KINDS)
def kind(request: pytest.FixtureRequest) -> str:
    return str(request.param)


def trained_texts(documents: Documents, kind: str) -> list[str]:
    """Return the sorted training texts; for plain text, these are spans of the file."""
    texts = TEXTS
    if kind == "txt":
        rows = [row for unit in documents.units() for _, row in unit.rows(0, 1)]
        texts = [row for row in rows if isinstance(row, str)]
        assert "".join(texts) == "".join(f"{text}\n" for text in TEXTS)
    return sorted(text for text in texts if not held_out(text))


@pytest.mark.parametrize("shards", [1, SHARDS, pytest.param(MAX_PARTS, marks=pytest.mark.slow)])
def test_shards_partition_the_documents_in_every_epoch(tmp_path: Path, kind: str, shards: int) -> None:
    documents = open_documents(write_files(tmp_path, kind, TEXTS), shards)
    for epoch in (0, 1) if shards > SHARDS else range(2 * shards):
        texts = [text for shard in range(shards) for text in read_epoch(documents, shard, epoch)]
        assert sorted(texts) == trained_texts(documents, kind)


def test_windows_are_the_concatenated_documents(tmp_path: Path, kind: str) -> None:
    documents = open_documents(write_files(tmp_path, kind, TEXTS))
    windows = [window.tokens for window in itertools.islice(documents.windows(2, DataCursor()), 500)]
    assert {len(window) for window in windows} == {LENGTH + 1}
    joined = np.concatenate([windows[0][:1], *(window[1:] for window in windows)])
    texts = [text for _, text in itertools.islice(documents.texts(2, DataCursor()), 1000)]
    expected = TOKENIZER.encode("".join(f"{text}<|endoftext|>" for text in texts))
    np.testing.assert_array_equal(joined, expected[: len(joined)])


@pytest.mark.parametrize("shards", [7, pytest.param(90, marks=pytest.mark.slow)])
def test_reading_can_resume_at_every_window(tmp_path: Path, kind: str, shards: int) -> None:
    documents = open_documents(write_files(tmp_path, kind, TEXTS[:60]), shards)
    windows = list(itertools.islice(documents.windows(0, DataCursor(3)), 130 if shards < 10 else 20))
    for number, window in enumerate(windows[:-2]):
        again = itertools.islice(documents.windows(0, window.place), 2)
        for one, other in zip(again, windows[number + 1 :], strict=False):
            np.testing.assert_array_equal(one.tokens, other.tokens)
            assert one.place == other.place
    assert windows[-1].place.epoch > 3


def test_the_order_depends_on_the_seed_and_the_epoch(tmp_path: Path) -> None:
    paths = write_files(tmp_path, "parquet", TEXTS)
    orders = {tuple(read_epoch(open_documents(paths, 1, seed), 0, epoch)) for seed in range(3) for epoch in range(3)}
    assert len(orders) == 9


@pytest.mark.slow
def test_one_document_in_a_hundred_is_held_out_for_any_number_of_shards(tmp_path: Path, kind: str) -> None:
    texts = random_texts(3000)
    share = sum(map(held_out, texts)) / len(texts)
    assert 0.5 / HELD_OUT < share < 1.7 / HELD_OUT  # binomial, four standard deviations
    paths = write_files(tmp_path, kind, texts)
    documents = open_documents(paths, 3)
    tokens = documents.heldout(10**6, 1)
    np.testing.assert_array_equal(tokens, open_documents(paths, 64).heldout(10**6, 1))
    np.testing.assert_array_equal(tokens[:50], documents.heldout(50, 1))
    found = TOKENIZER.decode(tokens).split("<|endoftext|>")[:-1]
    assert found and all(map(held_out, found))
    if kind != "txt":
        assert sorted(found) == sorted(filter(held_out, texts))


def test_too_little_validation_text_is_refused(tmp_path: Path) -> None:
    documents = open_documents(write_files(tmp_path, "jsonl", ["one", "two"]))
    with pytest.raises(ConfigError, match=r"validation tokens, .* larger dataset"):
        documents.heldout(100, 33)


def test_documents_without_any_text_are_refused(tmp_path: Path) -> None:
    documents = open_documents(write_files(tmp_path, "jsonl", ["", "", ""]))
    with pytest.raises(ConfigError, match="no text to train on"):
        next(documents.windows(0, DataCursor()))


@pytest.mark.parametrize("place", [DataCursor(), DataCursor(2, 0, 1), DataCursor(4, 1), DataCursor(7, 9, 9, 9)])
def test_one_document_is_enough_for_any_number_of_shards(tmp_path: Path, place: DataCursor) -> None:
    documents = open_documents(write_files(tmp_path, "jsonl", ["a lonely document"]), shards=40)
    assert "a lonely document" in TOKENIZER.decode(next(documents.windows(17, place)).tokens)


def test_temporarily_missing_folder_loses_no_text(tmp_path: Path) -> None:
    (tmp_path / "here").mkdir()
    documents = open_documents(write_files(tmp_path / "here", "jsonl", TEXTS))
    (tmp_path / "here").rename(tmp_path / "away")
    with pytest.raises(SourceUnavailable, match="No such file"):
        next(documents.windows(0, DataCursor()))
    (tmp_path / "away").rename(tmp_path / "here")
    next(documents.windows(0, DataCursor()))
