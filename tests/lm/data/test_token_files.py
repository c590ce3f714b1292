"""`peer.lm.data.token_files`: text files are tokenized and cached, and .bin token files are memory-mapped."""

import functools
import gzip
import json
import re
import struct
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest

from peer.errors import ConfigError
from peer.lm.data import token_files
from peer.lm.data.layouts import RecordReader
from peer.lm.data.loader import SourceLoader
from peer.lm.data.sampler import Cursor, DataCursor, Sequences, Tokens
from peer.lm.data.token_files import Corpus
from peer.lm.models.tokenizer import load_tokenizer
from tests.lm.text_samples import compress, random_texts
from tests.support.messages import collect_messages

END = 256

tokenizer = functools.cache(load_tokenizer)


def load(source: str | Path | None, cache: Path | None = None, name: str = "bytes") -> Corpus:
    """Return all tokens of a source in their order, as the training split."""
    reader = RecordReader("", tokenizer(name).chat_text)
    found = token_files.tokenize_source(str(source or "moby-dick"), tokenizer(name), cache, reader, hold_out=False)
    return Corpus(found.tokens, found.tokens[:0], found.rows)


def all_tokens(corpus: Corpus) -> Tokens:
    return np.concatenate([corpus.train, corpus.heldout])


def content(corpus: Corpus) -> str:
    """Return the text of a byte-level corpus, with NUL for each end-of-text token."""
    tokens = all_tokens(corpus)
    return np.where(tokens == END, 0, tokens).astype(np.uint8).tobytes().decode()


def write(path: Path, text: str | bytes) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(compress(text.encode() if isinstance(text, str) else text, path.name))
    return path


def prose(letter: str, count: int = 4000) -> str:
    return (letter * 9 + " ") * (count // 10)


# ------------------------------------------------------------------ text


def test_moby_dick_is_built_in() -> None:
    text = content(load(None))
    assert text.startswith("CHAPTER 1. Loomings.\n\nCall me Ishmael.")
    assert text.endswith("as it rolled five thousand years ago.\n\0")
    assert len(text.encode()) == 1_204_997 + 1


def test_the_last_5_percent_of_the_bundled_text_are_held_out(tmp_path: Path) -> None:
    corpus = token_files.load_corpus(None, tokenizer("bytes"), tmp_path, length=256)
    assert len(corpus.heldout) == 60_249 and isinstance(corpus.train, np.memmap)
    assert content(corpus) == content(load(None))


def test_every_line_of_jsonl_is_a_document_and_bad_ones_are_skipped(tmp_path: Path) -> None:
    lines = [json.dumps({"text": text}) for text in (prose("a"), "", "b\nb\u00e9")]
    path = write(tmp_path / "a.jsonl", "\n".join([*lines, "{broken"]))
    assert content(load(path)) == prose("a") + "\0b\nbé\0"
    assert sorted(map(list, load(path).rows.places.values())) == [["line 2"], ["line 4"]]


def test_folder_yields_its_text_files_in_order(tmp_path: Path) -> None:
    for name, letter in [("b.txt", "b"), ("a/z.txt.gz", "z"), ("a.txt", "a"), ("c.TXT", "c"), ("empty.txt", "")]:
        write(tmp_path / name, prose(letter) if letter else "")
    write(tmp_path / "picture.png", b"\x89PNG")
    write(tmp_path / "README.md", "no data")
    assert content(load(tmp_path)) == "\0".join(map(prose, "zabc")) + "\0"


@pytest.mark.parametrize("pattern", ["*.txt", "**/?.txt"])
def test_glob_yields_the_matching_files_in_order(tmp_path: Path, pattern: str) -> None:
    for name in ("b.txt", "a.txt", "c.text"):
        write(tmp_path / name, prose(name[0]))
    (tmp_path / "d.txt").mkdir()
    assert content(load(tmp_path / pattern)) == prose("a") + "\0" + prose("b") + "\0"


def test_a_long_file_is_read_in_chunks_with_the_same_tokens(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    text = "".join(random_texts(300))
    monkeypatch.setattr(token_files, "_CHUNK", 1000)
    tokens = all_tokens(load(write(tmp_path / "a.txt", text), name="gpt2"))
    np.testing.assert_array_equal(tokens[:-1], tokenizer("gpt2").encode(text))


def test_invalid_utf8_is_replaced(tmp_path: Path) -> None:
    path = write(
        tmp_path / "latin.txt", "éàüö ".encode() + b"caf\xe9 \xff\xfe and \xef\xbf\xbd itself, " + prose("a").encode()
    )
    assert content(load(path)) == "éàüö caf\ufffd \ufffd\ufffd and \ufffd itself, " + prose("a") + "\0"


# ------------------------------------------------------------------ cache


def cached_files(cache: Path) -> list[Path]:
    return sorted(cache.iterdir())


def test_cached_tokens_are_a_mapped_npy_file_that_is_written_once(tmp_path: Path) -> None:
    path, cache = write(tmp_path / "a.txt", prose("a")), tmp_path / "new" / "cache"
    first = load(path, cache)
    (file,) = cached_files(cache)
    inode = file.stat().st_ino
    for corpus in (first, load(path, cache)):
        assert isinstance(corpus.train, np.memmap)
        np.testing.assert_array_equal(all_tokens(corpus), all_tokens(load(path)))
    np.testing.assert_array_equal(np.load(file), all_tokens(first))
    assert file.stat().st_ino == inode


def test_tokens_are_cached_by_content_and_tokenizer(tmp_path: Path) -> None:
    path, cache = write(tmp_path / "a.txt", prose("a", 8000)), tmp_path / "cache"
    load(path, cache)
    load(write(tmp_path / "copy.txt", prose("a", 8000)), cache)
    assert len(cached_files(cache)) == 1
    load(path, cache, name="gpt2")
    assert len(cached_files(cache)) == 2
    write(path, prose("b", 8000))
    assert content(load(path, cache)) == prose("b", 8000) + "\0"
    assert len(cached_files(cache)) == 3


def test_the_same_bytes_with_another_extension_are_cached_separately(tmp_path: Path) -> None:
    line = f"text\n{prose('a')}"
    load(write(tmp_path / "a.txt", line), tmp_path / "cache")
    assert content(load(write(tmp_path / "a.csv", line), tmp_path / "cache")) == prose("a") + "\0"


def test_the_same_text_in_more_files_is_cached_separately(tmp_path: Path) -> None:
    write(tmp_path / "one" / "a.txt", prose("a") + prose("b"))
    write(tmp_path / "two" / "a.txt", prose("a"))
    write(tmp_path / "two" / "b.txt", prose("b"))
    load(tmp_path / "one", tmp_path / "cache")
    assert content(load(tmp_path / "two", tmp_path / "cache")) == prose("a") + "\0" + prose("b") + "\0"


@pytest.mark.parametrize(
    "damage",
    [
        lambda raw: b"",
        lambda raw: raw[:100],
        lambda raw: raw[:-1],
        lambda raw: raw[:-2],
        lambda raw: raw[:20] + b"{" * 60 + raw[80:],
        lambda raw: raw.replace(b"'<u2'", b"'<f2'"),
        lambda raw: raw[:1000],
        lambda raw: raw[:1001] + b"\xff" + raw[1002:],  # a token outside the vocabulary
    ],
)
def test_corrupted_token_cache_is_rebuilt(tmp_path: Path, damage: Callable[[bytes], bytes]) -> None:
    path, cache = write(tmp_path / "a.txt", prose("a")), tmp_path / "cache"
    load(path, cache)
    (file,) = cached_files(cache)
    whole = file.read_bytes()
    file.write_bytes(damage(whole))
    assert file.read_bytes() != whole
    assert content(load(path, cache)) == prose("a") + "\0"
    assert file.read_bytes() == whole
    assert cached_files(cache) == [file]


def test_tokens_stay_in_memory_with_a_message_if_the_cache_is_unwritable(tmp_path: Path) -> None:
    write(tmp_path / "cache", "a file, not a folder")
    messages = collect_messages()
    assert content(load(write(tmp_path / "a.txt", prose("a")), tmp_path / "cache")) == prose("a") + "\0"
    (message,) = messages
    assert "keeping the tokens in memory" in message
    assert message.endswith(f"make '{tmp_path / 'cache'}' writable")


def test_unfinished_files_are_removed_from_the_cache(tmp_path: Path) -> None:
    load(write(tmp_path / "a.txt", prose("a")), tmp_path / "cache")
    (whole,) = cached_files(tmp_path / "cache")
    write(whole.with_name(f"{whole.stem}x7_w.part") / whole.name, "half")
    token_files.sweep(tmp_path / "cache")
    assert cached_files(tmp_path / "cache") == [whole]
    token_files.sweep(tmp_path / "no such folder")


# ------------------------------------------------------------------ invalid text


@pytest.mark.parametrize("source", ["nowhere.txt", "no/*.txt", "mobydick"])
def test_missing_data_is_refused(tmp_path: Path, source: str) -> None:
    with pytest.raises(ConfigError) as refusal:
        load(tmp_path / source)
    assert f"data '{tmp_path / source}' does not exist; specify a text file" in str(refusal.value)


def test_a_folder_without_text_is_refused(tmp_path: Path) -> None:
    write(tmp_path / "picture.png", b"\x89PNG")
    with pytest.raises(ConfigError, match=rf"'{tmp_path}' has no \.txt"):
        load(tmp_path)


@pytest.mark.parametrize("count", [0, 255])
@pytest.mark.parametrize("cached", [False, True])
def test_too_little_text_is_refused(tmp_path: Path, count: int, cached: bool) -> None:
    path = write(tmp_path / "a.txt", "x" * count)
    for _ in range(2):
        with pytest.raises(ConfigError, match=rf"'{path}' is too small"):
            token_files.load_corpus(str(path), tokenizer("bytes"), tmp_path / "cache" if cached else None)


@pytest.mark.parametrize(
    ("name", "raw", "reason"),
    [
        ("a.jsonl", b'{"body": "a"}', "its columns are body"),
        ("a.parquet", b"PAR1 and no more", "a.parquet"),
        ("a.bin", b"\0" * 5000, "contains tokens"),
        ("a.txt.gz", gzip.compress(b"a" * 100_000)[:-20], "is damaged"),
        ("a.txt.zst", compress(b"a" * 100_000, ".zst")[:-3], "is damaged"),
    ],
)
def test_content_that_contradicts_the_extension_is_refused(tmp_path: Path, name: str, raw: bytes, reason: str) -> None:
    (tmp_path / name).write_bytes(raw)
    with pytest.raises(ConfigError, match=f"'{tmp_path / name}'") as refusal:
        load(tmp_path / name)
    assert reason in str(refusal.value)


@pytest.mark.skipif(not Path("/proc/self/mem").exists(), reason="needs Linux")
@pytest.mark.parametrize("cached", [False, True])
def test_read_error_is_reported(tmp_path: Path, cached: bool) -> None:
    # A file that opens but fails on read, even for root: this process's memory at address 0.
    with pytest.raises(ConfigError, match="cannot read data '/proc/self/mem': Input/output error"):
        load("/proc/self/mem", tmp_path / "cache" if cached else None)


# ------------------------------------------------------------------ token files


def write_tokens(path: Path, tokens: Tokens, kind: str = "plain") -> Path:
    magic, version, dtype = {"plain": (0, 0, "<u2"), "gpt2": (20240520, 1, "<u2"), "llama3": (20240801, 7, "<u4")}[kind]
    header = b"" if kind == "plain" else struct.pack("<3i", magic, version, len(tokens)).ljust(1024, b"\0")
    path.write_bytes(header + tokens.astype(dtype).tobytes())
    return path


def random_tokens(count: int, seed: int = 0) -> Tokens:
    return np.random.default_rng(seed).integers(0, 50257, count).astype(np.uint32)


@pytest.mark.parametrize("kind", ["plain", "gpt2", "llama3"])
def test_tokens_are_mapped_as_they_were_written(tmp_path: Path, kind: str) -> None:
    written = {
        name: random_tokens(3000, seed)
        for seed, name in enumerate(("a.bin", "medieval.bin", "web-validation.bin", "VAL_2.bin"))
    }
    paths = [write_tokens(tmp_path / name, tokens, kind) for name, tokens in written.items()]
    train, heldout = token_files.load_token_file(paths, 50257)
    assert [row.tolist() for row in train] == [written["a.bin"].tolist(), written["medieval.bin"].tolist()]
    assert heldout.tolist() == [*written["web-validation.bin"], *written["VAL_2.bin"]]
    assert all(isinstance(row, np.memmap) for row in train)


def test_last_5_percent_is_held_out_without_a_validation_file(tmp_path: Path) -> None:
    row = random_tokens(10_000)
    train, heldout = token_files.load_token_file([write_tokens(tmp_path / "train.bin", row)], 50257)
    assert (train[0].tolist(), heldout.tolist()) == (row[:9500].tolist(), row[9500:].tolist())


@pytest.mark.parametrize(
    ("name", "raw", "words"),
    [
        ("a.bin", b"", "has 0 bytes (expected tokens of 2 bytes"),
        ("a.bin", b"abc", "has 3 bytes (expected tokens of 2 bytes"),
        ("a.bin", struct.pack("<3i", 20240520, 1, 10).ljust(1042, b"\0"), "expected 10 tokens of 2 bytes"),
        ("a.bin", struct.pack("<3i", 20240801, 7, 3).ljust(1038, b"\0"), "expected 3 tokens of 4 bytes"),
        ("a.bin", struct.pack("<3i", 20240520, 1, 10)[:12], "has 12 bytes (expected 10 tokens"),
        (
            "a.bin",
            struct.pack("<2H", 5, 50257),
            "contains the token 50257, but the run's tokenizer has ids below 50257",
        ),
        ("val.bin", bytes(100), "is validation data (its name contains 'val'); add training files"),
    ],
)
def test_malformed_token_file_is_refused(tmp_path: Path, name: str, raw: bytes, words: str) -> None:
    (tmp_path / name).write_bytes(raw)
    with pytest.raises(ConfigError, match=f"data '{re.escape(str(tmp_path / name))}' .*{re.escape(words)}"):
        token_files.load_token_file([tmp_path / name], 50257)


def test_out_of_vocabulary_token_is_refused_no_later_than_when_read(tmp_path: Path) -> None:
    row = random_tokens(2_000_000)
    row[10_001] = 60_000
    train, _ = token_files.load_token_file([write_tokens(tmp_path / "a.bin", row)], 50257)
    sequences = Sequences(train, 100, 1, 0, 50257)
    with pytest.raises(ConfigError, match="contains the token 60000, but the run's tokenizer has ids below 50257"):
        sequences.read(0, DataCursor(), 19_000)


def test_a_folder_of_token_files_is_a_source(tmp_path: Path) -> None:
    write_tokens(tmp_path / "train_0.bin", random_tokens(4000), "gpt2")
    write_tokens(tmp_path / "train_1.bin", random_tokens(4000, 1))
    write_tokens(tmp_path / "val_0.bin", random_tokens(700, 2))
    loader = SourceLoader(tokenizer("gpt2"), 64, 4, 0, None)
    reader = loader.open([str(tmp_path)])
    windows, cursor = reader.read(Cursor(2), 5)
    assert windows.shape == (5, 65)
    assert cursor.places == {str(tmp_path): DataCursor(row=5)}
    assert reader.heldout(10_000, 65).tolist() == random_tokens(700, 2).tolist()
    (tmp_path / "a.txt").write_text("text")
    with pytest.raises(ConfigError, match=r"separately, such as DIR/\*\.bin"):
        loader.open([str(tmp_path)])
