"""`peer.lm.data.formats`: every row yields text or is skipped with a reason, even in corrupted files."""

import gzip
import json
import os
from collections.abc import Callable
from compression import zstd
from dataclasses import replace
from pathlib import Path

import pyarrow
import pytest
from pyarrow import parquet

from peer.errors import ConfigError
from peer.lm.data import formats, json_files
from peer.lm.data.formats import RowFilter, Unit, units
from peer.lm.data.layouts import EMPTY, NOT_UTF8, TOO_LONG, BadRow, Row
from peer.lm.data.source import File, local_file
from tests.lm.text_samples import (
    FIELD,
    json_lines,
    open_documents,
    random_texts,
    read_epoch,
    write_files,
    write_parquet,
)
from tests.support.messages import collect_messages

NOT_TEXT, NOT_MESSAGES = BadRow('"text" is not text'), BadRow('"text" is neither text nor a list of messages')


def missing(*names: str) -> BadRow:
    if not names:
        return BadRow("the row is not an object with named columns")
    return BadRow(f"the row has no known layout; its columns are {', '.join(names)}")


def not_json(cause: str) -> BadRow:
    return BadRow(f"the row is invalid JSON ({cause})")


def rows(*several: Unit) -> list[Row]:
    return [row for unit in several for _, row in unit.rows(0, 1)]


def jsonl(folder: Path, raw: bytes) -> list[Unit]:
    """Return the units of a file that starts with a valid row, followed by `raw`."""
    (folder / "a.jsonl").write_bytes(b'\xef\xbb\xbf{"text": "0"}\n' + raw)
    return units([local_file(folder / "a.jsonl")], FIELD)


def table(folder: Path, **columns: pyarrow.Array) -> File:
    parquet.write_table(pyarrow.table(columns), folder / "a.parquet", row_group_size=2)
    return local_file(folder / "a.parquet")


def test_a_question_keeps_its_context_in_every_format(tmp_path: Path) -> None:
    record = {"instruction": "Translate.", "input": "Bonjour", "output": "Hello"}
    (tmp_path / "a.jsonl").write_text(json.dumps(record) + "\n")
    columns = {name: pyarrow.array([value]) for name, value in record.items()}
    several = [local_file(tmp_path / "a.jsonl"), table(tmp_path, **columns)]
    found = [rows(*units([each], FIELD)) for each in several]
    assert found[0] == found[1]
    assert "Bonjour" in str(found[0])


def test_csv_row_with_extra_cells_is_skipped(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text('text,id\na,1\nb,c,2\n"d,e",3\n')
    first, skipped, last = rows(*units([local_file(tmp_path / "a.csv")], FIELD))
    assert (first, last) == ("a", "d,e")
    assert isinstance(skipped, BadRow) and skipped.line == 3 and "3 cells" in skipped.reason


# ------------------------------------------------------------------ lines and plain text


@pytest.mark.parametrize(
    ("raw", "expected"),
    [
        (b'{"text": "a"}\n{"text": "b"}', ["a", "b"]),
        (b'{"text": "a"}\r\n{"text": "b\\r\\nc"}\r\n', ["a", "b\nc"]),
        (b'\n  \n{"text": "a"}\n\n', ["", "", "a", ""]),
        (b'\xef\xbb\xbf{"text": "a"}\n', ["a"]),
        (b'{"text": "a"}\n{"text": ', ["a", not_json("Expecting value")]),
        (b'["text"]\n"text"\nnull\n', [missing()] * 3),
        (b'{"body": "a"}\n{"text": null}\n{"text": ["a"]}\n', [missing("body"), EMPTY, NOT_MESSAGES]),
        (b'{"text": 1}\n{"content": "a"}\n{"id": {"text": "b"}}\n', [NOT_TEXT, "a", missing("id")]),
        ('{"text": "é"}\n'.encode() + b'{"text": "caf\xe9"}\n{"text": "a"}\n', ["é", NOT_UTF8, "a"]),
        (b'{"text": "\\ud83d\\ude00 \\ud83d"}\n', ["\U0001f600 \ufffd"]),
        ('{"text": "\u2028 and \u0085 end no line"}\n'.encode(), ["\u2028 and \u0085 end no line"]),
        (b'{"text": "a\\u0000b"}\n', ["a\0b"]),
        (b"[" * 100_000 + b'\n{"text": "a"}\n', [not_json("it is nested too deeply"), "a"]),
        (b'{"text": "a", "n": ' + b"9" * 5000 + b"}\n", [not_json("a number is too long")]),
        (b"", []),
    ],
)
def test_json_line_yields_text_or_a_skip_reason(tmp_path: Path, raw: bytes, expected: list[Row]) -> None:
    assert rows(*jsonl(tmp_path, raw))[1:] == expected


@pytest.mark.parametrize("end", [b"", b"\n", b'\n{"text": "b"}\n'])
def test_a_line_that_is_too_long_is_skipped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, end: bytes) -> None:
    for module in (formats, json_files):
        monkeypatch.setattr(module, "MAX_ROW_BYTES", 100)
    unit = jsonl(tmp_path, b'{"text": "a"}\n{"text": "' + b"x" * 500 + b'"}' + end)
    assert rows(*unit)[1:] == ["a", TOO_LONG, *(["b"] if b"b" in end else [])]


def test_line_of_maximum_length_is_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    line = b'{"text": "abcdef"}\n'
    for module in (formats, json_files):
        monkeypatch.setattr(module, "MAX_ROW_BYTES", len(line))
    assert rows(*jsonl(tmp_path, 3 * line))[1:] == ["abcdef"] * 3


@pytest.mark.parametrize(
    ("raw", "expected"),
    [
        (b"", []),
        (b"one\r\ntwo\r\n", ["one\ntwo\n"]),
        (b"\xef\xbb\xbfone", ["one"]),
        ("é".encode() + b" caf\xe9", ["é caf\ufffd"]),
        (b"12345678\n12345678\n12345678\n", ["12345678\n", "12345678\n", "12345678\n"]),
        (b"1234 5678 9012 3456 7890", ["1234 5678 9012 ", "3456 7890"]),
        ("€".encode() * 12, ["€" * 5, "€" * 5, "€" * 2]),
        (b"x" + "😀".encode() * 9, ["x😀😀😀", "😀" * 4, "😀" * 2]),
        (b"x" * 40, ["x" * 16, "x" * 16, "x" * 8]),
    ],
)
def test_plain_text_is_split_at_lines_then_words_then_characters(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, raw: bytes, expected: list[Row]
) -> None:
    monkeypatch.setattr(formats, "TEXT_CHUNK_BYTES", 16)
    (tmp_path / "a.txt").write_bytes(raw)
    assert rows(*units([local_file(tmp_path / "a.txt")], FIELD)) == expected


@pytest.mark.parametrize("size", [1, 7, 50, 1000])
@pytest.mark.parametrize("kind", ["jsonl", "txt"])
def test_byte_ranges_cover_the_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, size: int, kind: str) -> None:
    monkeypatch.setattr(formats, "TEXT_CHUNK_BYTES", 16)
    monkeypatch.setattr(formats, "MAX_RANGE_BYTES", size)
    (path,) = write_files(tmp_path, kind, texts := random_texts(30))
    ranges = units([local_file(path)], FIELD)
    assert len(ranges) > 1
    assert rows(*ranges) == texts if kind == "jsonl" else "".join(map(str, rows(*ranges))) == path.read_text()


# ------------------------------------------------------------------ Parquet


@pytest.mark.parametrize(
    "kind", [pyarrow.string(), pyarrow.large_string(), pyarrow.dictionary(pyarrow.int32(), pyarrow.string())]
)
def test_text_column_is_read_regardless_of_its_type(tmp_path: Path, kind: pyarrow.DataType) -> None:
    texts = pyarrow.array(["a", None, "", "é\0b", "a"], pyarrow.string()).cast(kind)
    assert rows(*units([table(tmp_path, text=texts)], FIELD)) == ["a", EMPTY, EMPTY, "é\0b", "a"]


def test_invalid_utf8_in_a_table_is_skipped(tmp_path: Path) -> None:
    raw = pyarrow.array([b"a", b"caf\xe9", b"b"], pyarrow.binary())
    text = pyarrow.Array.from_buffers(pyarrow.string(), 3, raw.buffers())
    assert rows(*units([table(tmp_path, text=text)], FIELD)) == ["a", NOT_UTF8, "b"]


@pytest.mark.parametrize(
    ("columns", "words"),
    [
        ({"body": ["a"], "id": [1]}, "a known layout, only body, id; .* SOURCE#body"),
        ({"text": [1], "title": ["b"]}, "a known layout, only title"),
        ({"text": [1]}, "a known layout, only no text"),
    ],
)
def test_missing_or_non_text_column_error_lists_the_text_columns(
    tmp_path: Path, columns: dict[str, list[object]], words: str
) -> None:
    file = table(tmp_path, **{name: pyarrow.array(values) for name, values in columns.items()})
    with pytest.raises(ConfigError, match=words):
        units([file], FIELD)


def test_another_column_can_be_named(tmp_path: Path) -> None:
    file = table(tmp_path, body=pyarrow.array(["a"]), text=pyarrow.array(["b"]))
    assert rows(*units([file], replace(FIELD, mapping="body"))) == ["a"]


def test_an_empty_table_has_no_rows(tmp_path: Path) -> None:
    assert rows(*units([table(tmp_path, text=pyarrow.array([], pyarrow.string()))], FIELD)) == []


# ------------------------------------------------------------------ corrupted files


@pytest.mark.parametrize(
    ("name", "compress"),
    [
        ("a.jsonl.gz", gzip.compress),
        ("a.jsonl.zst", lambda raw: zstd.compress(raw, options={zstd.CompressionParameter.checksum_flag: 1})),
        ("a.txt.gz", gzip.compress),
    ],
)
@pytest.mark.parametrize(
    "damage",
    [
        lambda raw: raw[:-3],
        lambda raw: raw[: len(raw) // 2],
        lambda raw: raw[: len(raw) // 2] + b"\xff" * 64 + raw[len(raw) // 2 + 64 :],
        lambda raw: raw + b"garbage",
    ],
    ids=["end", "half", "middle", "more"],
)
def test_corrupted_file_is_read_up_to_the_corruption_in_every_epoch(
    tmp_path: Path, name: str, compress: Callable[[bytes], bytes], damage: Callable[[bytes], bytes]
) -> None:
    texts = [os.urandom(3000).hex() for _ in range(250)]
    (tmp_path / name).write_bytes(damage(compress("\n".join(texts).encode() if ".txt" in name else json_lines(texts))))
    messages = collect_messages()
    documents = open_documents([tmp_path / name], shards=1)
    first = read_epoch(documents)
    assert first and first == read_epoch(documents, epoch=1)
    assert any("damaged" in message for message in messages)


def test_corrupted_row_group_is_skipped_and_the_others_are_read(tmp_path: Path) -> None:
    texts = [os.urandom(100).hex() for _ in range(300)]
    path = tmp_path / "a.parquet"
    write_parquet(path, texts, group=100)
    at = parquet.ParquetFile(path).metadata.row_group(1).column(1).dictionary_page_offset
    raw = bytearray(path.read_bytes())
    raw[at + 40 : at + 4000] = b"\xff" * 3960
    path.write_bytes(raw)
    messages = collect_messages()
    first = set(read_epoch(open_documents([path], shards=1)))
    assert len(first & set(texts[:100])) > 90 and len(first & set(texts[200:])) > 90
    assert messages and "part 2 of 3" in messages[0]


@pytest.mark.parametrize("damage", [lambda raw: raw[:-5], lambda raw: raw[:50], lambda raw: b"", lambda raw: b"x" * 99])
def test_truncated_parquet_file_is_refused(tmp_path: Path, damage: Callable[[bytes], bytes]) -> None:
    (path,) = write_files(tmp_path, "parquet", random_texts(50))
    path.write_bytes(damage(path.read_bytes()))
    with pytest.raises(ConfigError, match=f"'{path}'.*"):
        open_documents([path])


def test_bad_rows_are_counted_and_reported_at_1_10_100() -> None:
    messages = collect_messages()
    row_filter = RowFilter("it")
    assert not list(row_filter.documents(Unit("a", lambda: iter(range(150)), FIELD.read)))
    assert row_filter.skipped.total() == 150
    assert all(f"row {row} " in message for row, message in zip((1, 10, 100), messages, strict=True))
