"""Every supported file format yields the same tokens; other files are refused with advice."""

import csv
import gzip
import io
import json
import random
from collections.abc import Callable
from compression import zstd
from pathlib import Path

import numpy as np
import pyarrow
import pytest
from pyarrow import parquet

from peer.errors import ConfigError
from peer.lm.data import loader
from peer.lm.data.loader import SourceLoader
from peer.lm.data.sampler import Tokens
from peer.lm.models.tokenizer import load_tokenizer
from tests.support.messages import collect_messages

WORDS = "Ihre Katze – “Mia” – schläft; naïve façades, déjà vu. Was sie träumt, weiß niemand.\n\tEnde, oder?\n"
TEXT = "".join(f"{number}. {WORDS}" for number in range(40))
TOKENIZER = load_tokenizer("bytes")


def read(source: str | Path, cache: Path, tokenizer: str = "bytes") -> Tokens:
    """Return all tokens of a source."""
    return SourceLoader(load_tokenizer(tokenizer), 32, 2, 0, cache).read(str(source), 1 << 20)


def text_of(tokens: Tokens) -> str:
    return TOKENIZER.decode(tokens)


def save(name: str, content: bytes) -> Callable[[Path], Path]:
    """Return a function that writes a file into a folder and returns its path."""

    def write(folder: Path) -> Path:
        folder.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content)
        return folder / name

    return write


def as_csv(between: str = ",") -> bytes:
    file = io.StringIO(newline="")
    csv.writer(file, delimiter=between).writerows([["id", "text"], ["1", TEXT]])
    return file.getvalue().encode()


def as_parquet(folder: Path) -> Path:
    parquet.write_table(pyarrow.table({"id": [1], "text": [TEXT]}), folder / "a.parquet")
    return folder / "a.parquet"


def as_link(folder: Path) -> Path:
    save("a.txt", TEXT.encode())(folder / "elsewhere")
    (folder / "data").mkdir()
    (folder / "data" / "books").symlink_to(folder / "elsewhere", target_is_directory=True)
    return folder / "data"


def as_mac_folder(folder: Path) -> Path:
    """Return a folder with hidden files from macOS, notebooks and version control."""
    save("a.txt", TEXT.encode())(folder / "data")
    save("._a.txt", b"\0\5\x16\7" + bytes(100))(folder / "data")
    save("a-checkpoint.txt", TEXT.encode())(folder / "data" / ".ipynb_checkpoints")
    save("old.txt", TEXT.encode())(folder / "data" / ".git")
    save("._a.txt", bytes(100))(folder / "data" / "__MACOSX")
    save("README.md", b"where it is from")(folder / "data")
    (folder / "data" / "gone.txt").symlink_to(folder / "nowhere")
    return folder / "data"


RECORD = {"id": 1, "text": TEXT}

READABLE: dict[str, Callable[[Path], Path]] = {
    "plain": save("a.txt", TEXT.encode()),
    "no extension": save("book", TEXT.encode()),
    "a strange extension": save("book.tex", TEXT.encode()),
    "a byte order mark": save("a.txt", TEXT.encode("utf-8-sig")),
    "Windows lines": save("a.txt", TEXT.replace("\n", "\r\n").encode()),
    "gzip": save("a.txt.gz", gzip.compress(TEXT.encode())),
    "zstandard": save("a.txt.zst", zstd.compress(TEXT.encode())),
    "JSON lines": save("a.jsonl", json.dumps(RECORD).encode() + b"\n"),
    "a JSON array": save("a.json", json.dumps([RECORD]).encode()),
    "an indented JSON array": save("a.json", json.dumps([RECORD], indent=2).encode()),
    "the field content": save("a.jsonl", json.dumps({"content": TEXT}).encode()),
    "CSV": save("a.csv", as_csv()),
    "CSV of a German Excel": save("a.csv", as_csv(";")),
    "tabs": save("a.tsv", as_csv("\t")),
    "Parquet": as_parquet,
    "a linked folder": as_link,
    "a folder from a Mac": as_mac_folder,
}


@pytest.mark.parametrize("form", READABLE)
def test_all_text_formats_yield_the_same_tokens(form: str, tmp_path: Path) -> None:
    tokens = read(READABLE[form](tmp_path), tmp_path / "cache")
    assert text_of(tokens) == f"{TEXT}<|endoftext|>"


@pytest.mark.parametrize("small_bytes", [0, loader.SMALL_BYTES])
def test_invalid_utf8_is_replaced_with_one_warning(
    small_bytes: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(loader, "SMALL_BYTES", small_bytes)
    name = "a.txt"
    messages = collect_messages()
    valid = "text\nnaïve déjà vu \ufffd".encode()
    read(save(name, valid)(tmp_path / "valid"), tmp_path / "cache")
    assert not messages
    assert "caf\ufffd d\ufffd" in text_of(
        read(save(name, valid + "éééé".encode() + b"caf\xe9 d\xe9\n")(tmp_path), tmp_path / "cache")
    )
    assert ["UTF-8" in each and name in each for each in messages] == [True]


def test_whitespace_only_data_is_refused(tmp_path: Path) -> None:
    path = save("blank.txt", b" \n" * 5000)(tmp_path)
    with pytest.raises(ConfigError, match="whitespace"):
        SourceLoader(TOKENIZER, 32, 2, 0, None).open([str(path)])


def test_text_that_is_shorter_than_a_sequence_can_be_evaluated(tmp_path: Path) -> None:
    assert text_of(read(save("a.txt", b"short")(tmp_path), tmp_path / "cache")) == "short<|endoftext|>"


def test_glob_works_under_a_folder_with_brackets(tmp_path: Path) -> None:
    save("a.txt", TEXT.encode())(tmp_path / "[books]")
    assert text_of(read(tmp_path / "[books]" / "*.txt", tmp_path / "cache")) == f"{TEXT}<|endoftext|>"


def test_text_preview_is_shown(tmp_path: Path) -> None:
    messages = collect_messages()
    path = save("a.txt", TEXT.encode())(tmp_path)
    SourceLoader(TOKENIZER, 32, 2, 0, tmp_path).open([str(path)])
    assert messages[-1].startswith(f"data '{path}' begins: 0. Ihre Katze – “Mia”")


# ------------------------------------------------------------------ chats

MESSAGES = [{"role": "user", "content": f"Who? {TEXT}"}, {"role": "assistant", "content": "Mia."}]
CHATS: dict[str, object] = {
    "messages": {"messages": MESSAGES},
    "ShareGPT": {
        "conversations": [{"from": "human", "value": MESSAGES[0]["content"]}, {"from": "gpt", "value": "Mia."}]
    },
    "Alpaca": {"instruction": MESSAGES[0]["content"], "input": "", "output": "Mia."},
    "prompts": {"prompt": MESSAGES[0]["content"], "completion": "Mia."},
}


@pytest.mark.parametrize("form", CHATS)
def test_chat_is_rendered_as_text_with_roles(form: str, tmp_path: Path) -> None:
    path = save("a.jsonl", json.dumps(CHATS[form]).encode())(tmp_path)
    assert text_of(read(path, tmp_path / "cache")) == f"user: Who? {TEXT}\n\nassistant: Mia.<|endoftext|>"


# ------------------------------------------------------------------ unsupported files

REFUSED: dict[str, tuple[bytes, str]] = {
    "book.pdf": (b"%PDF-1.7 ...", "pdftotext"),
    "books.tar.gz": (gzip.compress(b"a"), "extract"),
    "notes.ipynb": (b"{}", "pandoc"),
    "data.arrow": (b"", "damaged"),
    "pointer.parquet": (b"version https://git-lfs.github.com/spec/v1\noid", "git lfs pull"),
    **{f"{each}.txt": (TEXT.encode(each), "iconv") for each in ("cp1252", "utf-16", "utf-16-le")},
    "noise.txt": (random.Random(0).randbytes(5000), "UTF-8"),
    "torch.bin": (b"PK\x03\x04" + bytes(100), "tofile"),
    "text.bin": (TEXT.encode(), ".txt"),
    "wide.bin": (np.arange(200).tobytes(), "uint16"),
    "deep.json": (b"[" * 500_000, "nested too deeply"),
    "telegram.json": (b'{"messages": [{"from": "Ann", "text": "Hi"}]}', "JSON Lines"),
    "numbers.csv": (b"id,size\n1,2\n", "id, size"),
}


@pytest.mark.parametrize("name", REFUSED)
def test_an_unsupported_file_is_refused_with_advice(name: str, tmp_path: Path) -> None:
    content, advice = REFUSED[name]
    path = save(name, content)(tmp_path)
    with pytest.raises(ConfigError) as refusal:
        read(path, tmp_path / "cache")
    assert str(path) in str(refusal.value) and advice in str(refusal.value)
