"""Reads the records of JSON Lines, of JSON arrays, and of the objects in which pandas and others save a whole table."""

import codecs
import io
import json
import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import IO, Any

from peer.lm.data.cells import JSON, SURROGATE
from peer.lm.data.layouts import MAX_ROW_BYTES, NOT_UTF8, TOO_LONG, BadRow, RecordReader, Row, join_names
from peer.lm.data.source import File, MalformedFile

MAX_VALUE_CHARACTERS = 64 << 20
"""Maximum size of an item of an array, or of an object around all rows, which is parsed as a whole."""

_CHUNK_CHARACTERS = 1 << 16
_LONGEST_TOKEN = len("\\ud83d\\ude00")
_SPACE = re.compile(r"[ \t\r\n]*")
_LINES_NAME = re.compile(r"\.(jsonl|ndjson)(\.\w+)?$", re.IGNORECASE)


def has_json_lines(file: File) -> bool:
    """Return whether a file has one value per line, whatever its extension. Otherwise, it needs `read_json`."""
    first, _, rest = file.head().removeprefix(codecs.BOM_UTF8).strip().partition(b"\n")
    with suppress(ValueError, RecursionError):
        if rest and json.loads(first):
            return True
    is_whole_line = first.strip() != b"{" and not first.startswith(b"[") and b"\r" not in first.strip()
    return bool(_LINES_NAME.search(file.name)) and is_whole_line


def parse_line(reader: RecordReader, line: bytes) -> Row:
    """Return the document on one line, or an empty string if the line is blank."""
    if len(line) > MAX_ROW_BYTES:
        return TOO_LONG
    if not (text := line.decode("utf-8-sig").strip()):
        return ""
    try:
        record = JSON.decode(text)
    except (ValueError, RecursionError) as error:
        return BadRow(f"the row is invalid JSON ({_describe(error)})")
    return reader.read(record)


@dataclass(frozen=True)
class JsonRecord:
    """A decoded value, and the line on which it begins, or 0 if only its position among the rows is known."""

    value: object
    line: int = 0
    is_utf8: bool = True

    def parse(self, reader: RecordReader) -> Row:
        """Return the document of this value."""
        row = reader.read(self.value) if self.is_utf8 else NOT_UTF8
        return row.at(self.line) if isinstance(row, BadRow) else row


def read_json(file: File, reader: RecordReader) -> Iterator[JsonRecord]:
    """Yield the items of an array, the rows within a single object, or each of several objects.

    Raises:
        MalformedFile: If the file is invalid JSON, or if it is unclear where an object holds the rows.
    """
    with io.TextIOWrapper(file.open_decompressed(), "utf-8-sig", errors="surrogateescape") as text:
        values = _ValueStream(text)
        is_first = True
        while values.peek():
            if values.skip("["):
                yield from _array_items(values)
            elif isinstance((record := values.decode()).value, dict) and is_first and not values.peek():
                if not record.is_utf8:
                    raise MalformedFile("it is not UTF-8 text; convert it with iconv")
                yield from map(JsonRecord, _table_rows(record.value, reader))
            else:
                yield record
            is_first = False


def _array_items(values: _ValueStream) -> Iterator[JsonRecord]:
    while not values.skip("]"):
        yield values.decode()
        if not (values.skip(",") or values.peek() == "]"):
            raise MalformedFile(f"line {values.line:,} is invalid JSON (a comma or a closing bracket is missing)")


def _table_rows(table: dict[str, Any], reader: RecordReader) -> list[object]:
    """Return the rows of an object that is a whole file. The comments name the ``orient`` of pandas."""
    parts = list(table.values())
    match table:
        case {"columns": [str(), *_] as names, "data": list(rows)} if all(_has_length(each, names) for each in rows):
            return [dict(zip(map(str, names), each, strict=True)) for each in rows]  # "split"
    if parts and all(isinstance(each, dict) for each in parts):
        if not reader.explain_columns(table) and all(each.keys() == parts[0].keys() for each in parts):
            if not reader.mapping or all(map(str.isdigit, parts[0])):  # A mapping may select the fields of one row.
                return [{name: column[key] for name, column in table.items()} for key in parts[0]]  # "columns"
        elif all(map(str.isdigit, table)):
            return parts  # "index"
    if not reader.explain_columns(table):
        is_columns = all(_has_length(each, parts[0]) for each in parts)
        if is_columns and any(isinstance(cell, str | list) for each in parts for cell in each):
            return [dict(zip(table, cells, strict=True)) for cells in zip(*parts, strict=True)]  # "list"
        return [table]
    lists = [name for name, each in table.items() if isinstance(each, list) and each and isinstance(each[0], dict)]
    if len(lists) > 1:
        raise MalformedFile(
            f"it is one object with several lists of rows ({join_names(lists)}); save the list to train on as a file "
            "of its own, for example with: jq -c '.LIST[]' old.json > new.jsonl"
        )
    return list(table[lists[0]]) if lists else [table]


def _has_length(value: object, other: Any) -> bool:
    return isinstance(value, list) and len(value) == len(other)


def _describe(error: Exception) -> str:
    if isinstance(error, json.JSONDecodeError):
        return error.msg.removesuffix(" at").removesuffix(" starting")
    return "it is nested too deeply" if isinstance(error, RecursionError) else "a number is too long"


class _ValueStream:
    """Hands a file to the standard library's decoder one value at a time, so that a large array is never in memory.

    Streaming parsers refuse the NaN that Python writes, and do not tell the line of an error.
    """

    def __init__(self, text: IO[str]) -> None:
        self.line = 1
        self._text = text
        self._buffer = ""
        self._position = 0

    def peek(self) -> str:
        """Skip whitespace, and return the next character, or an empty string at the end of the file."""
        while True:
            space = _SPACE.match(self._buffer, self._position)
            self._advance(space.end() if space else self._position)
            if self._position < len(self._buffer) or not self._read_more():
                return self._buffer[self._position : self._position + 1]

    def skip(self, character: str) -> bool:
        """Skip a character if it comes next, and return whether it does."""
        is_next = self.peek() == character
        self._position += is_next
        return is_next

    def decode(self) -> JsonRecord:
        """Return the next value."""
        self.peek()
        while True:
            try:
                value, end = JSON.raw_decode(self._buffer, self._position)
            except json.JSONDecodeError as error:
                is_cut = error.msg.startswith("Unterminated") or error.pos > len(self._buffer) - _LONGEST_TOKEN
                if not (is_cut and self._read_more()):
                    self._advance(error.pos)
                    raise MalformedFile(f"line {self.line:,} is invalid JSON ({_describe(error)})") from error
            except (ValueError, RecursionError) as error:
                raise MalformedFile(f"line {self.line:,} is invalid JSON ({_describe(error)})") from error
            else:
                if end < len(self._buffer) - _LONGEST_TOKEN or not self._read_more():  # A number may continue.
                    record = JsonRecord(value, self.line, not SURROGATE.search(self._buffer, self._position, end))
                    self._advance(end)
                    return record

    def _advance(self, position: int) -> None:
        self.line += self._buffer.count("\n", self._position, position)
        self._position = position

    def _read_more(self) -> bool:
        """Double the unread part of the buffer, or return False at the end of the file."""
        unread = len(self._buffer) - self._position
        if unread > MAX_VALUE_CHARACTERS:
            raise MalformedFile(
                f"the value that begins on line {self.line:,} is larger than {MAX_VALUE_CHARACTERS >> 20} MB; save "
                'one row per line, as to_json(path, orient="records", lines=True) does'
            )
        if more := self._text.read(min(max(_CHUNK_CHARACTERS, unread), MAX_VALUE_CHARACTERS + 1 - unread)):
            self._buffer = self._buffer[self._position :] + more
            self._position = 0
        return bool(more)
