"""Readers for JSON, CSV, Parquet and plain text.

`units` splits files deterministically into parts that can be read independently. Each row of a unit is a document or a
`BadRow`.
"""

from __future__ import annotations

import codecs
import csv
import io
import itertools
import json
import logging
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, partial
from typing import IO, Any

import ijson
import pyarrow
from pyarrow import parquet
from pyarrow.types import is_primitive

from peer.errors import ConfigError
from peer.lm.data.layouts import SURROGATE, BadRow, RecordReader, Row, join_names
from peer.lm.data.row_count import RowCount
from peer.lm.data.source import Content, File, Format, unreadable
from peer.lm.models.chat import Conversation

logger = logging.getLogger(__name__)


READ_ERRORS = (OSError, EOFError, UnicodeDecodeError, pyarrow.ArrowException, ijson.JSONError, csv.Error)
"""Exceptions that indicate a truncated, corrupt or missing file."""

MAX_ROW_BYTES = 16 << 20
"""Maximum size of a row in bytes. Longer rows are skipped to limit memory use."""

_MAPPING = "select columns as in SOURCE#body or SOURCE#prompt=context+question,completion=answer"
_PREFERRED = "to train on the preferred answers, use SOURCE#prompt=prompt,completion=chosen or SOURCE#messages=chosen"

_MAX_REASONS = 8


class SourceUnavailable(Exception):
    """Raised when the disk or server that hosts a source is temporarily unreachable."""


TOO_LONG = BadRow(f"the row is longer than {MAX_ROW_BYTES >> 20} MB")
NOT_UTF8 = BadRow("the row is not UTF-8 text")
NOT_JSON = BadRow("the row is invalid JSON")


@dataclass(frozen=True)
class Unit:
    """A part of a source that is read sequentially and independently of the other parts.

    Attributes:
        name: A description of the unit, used in log and error messages.
        records: Function that yields the raw records in a deterministic order. It may raise `SourceUnavailable` or one
            of `READ_ERRORS`.
        parse: Function that converts a record to a row. It is not called for records that belong to other shards.
    """

    name: str
    records: Callable[[], Iterator[Any]]
    parse: Callable[[Any], Row]

    def head(self, count: int) -> Unit:
        """Return a unit with only the first ``count`` records of this one."""
        return Unit(self.name, lambda: itertools.islice(self.records(), count), self.parse)

    def rows(self, first: int = 0, step: int = 1) -> Iterator[tuple[int, Row]]:
        """Yield an (index, row) pair for every ``step``-th row, starting at index ``first``."""
        for index, record in itertools.islice(enumerate(self.records()), first, None, step):
            try:
                row = self.parse(record)
            except UnicodeDecodeError:
                row = NOT_UTF8
            yield index, TOO_LONG if isinstance(row, str) and len(row) > MAX_ROW_BYTES else row


def replace_invalid_bytes(file_name: str, text: str) -> str:
    """Replace the bytes that the "surrogateescape" error handler has marked with U+FFFD, and warn once per file."""
    if text.isascii() or not SURROGATE.search(text):
        return text
    _warn_of_invalid_bytes(file_name)
    return SURROGATE.sub("\ufffd", text)


@cache
def _warn_of_invalid_bytes(file_name: str) -> None:
    logger.warning(
        f"data '{file_name}' has bytes that are not valid UTF-8 and are read as U+FFFD; if it uses another encoding, "
        "convert it with iconv"
    )


class RowFilter:
    """Filters out the invalid and empty rows of a source.

    Attributes:
        valid: Number of rows that have passed.
        skipped: Number of skipped items by category, such as "rows". To limit log output, only the 1st, 10th, 100th,
            etc. item in each category is logged, and the first row with each reason.
        reasons: Number of skipped rows for each of the first few reasons.
    """

    def __init__(self, source: str) -> None:
        self.valid = 0
        self.skipped = Counter[str]()
        self.reasons = Counter[str]()
        self._source = source
        self._kinds: set[type] = set()

    @property
    def count(self) -> RowCount:
        """The valid and the skipped rows so far."""
        reasons = self.reasons + Counter({"of other reasons": self.skipped["rows"] - self.reasons.total()})
        return RowCount(self.valid, dict(reasons.most_common()))

    def documents(self, unit: Unit, first: int = 0, step: int = 1) -> Iterator[tuple[int, str]]:
        """Yield (index, document) pairs like `Unit.rows`, skipping invalid and empty rows."""
        for index, row in unit.rows(first, step):
            if isinstance(row, BadRow):
                if row.reason in self.reasons or len(self.reasons) < _MAX_REASONS:
                    self.reasons[row.reason] += 1
                self.skip("rows", f"row {index + 1} of {unit.name}: {row.reason}", self.reasons[row.reason] == 1)
            elif row:
                self.check_kind(Conversation if isinstance(row, Conversation) else str)
                self.valid += 1
                yield index, row

    def check_kind(self, kind: type) -> None:
        """Raise `ConfigError` if the source has yielded both `Conversation` and `str` documents."""
        self._kinds.add(kind)
        if len(self._kinds) > 1:
            raise ConfigError(f"data '{self._source}' mixes conversations and plain text; use separate sources")

    def skip(self, what: str, description: str, always_log: bool = False) -> None:
        """Increment the count of skipped items in the category ``what``."""
        self.skipped[what] += 1
        if always_log or str(self.skipped[what]).rstrip("0") == "1":
            logger.info(f"data '{self._source}': skipped {description} (skipped {what}: {self.skipped[what]})")


# ------------------------------------------------------------------ records

TEXT_CHUNK_BYTES = 1 << 16
"""Document size, in bytes, used to split streamed plain text."""

MAX_LEVELS = 1000
"""Maximum nesting depth of a JSON array. The memory use of ijson grows quadratically with the depth."""

_BATCH_BYTES = 4 << 20
_BATCH_ROWS = 1024


def _seek_line(raw: IO[bytes], offset: int) -> int:
    """Seek to the first line that starts at or after an offset, and return its position."""
    if raw.seekable():
        raw.seek(max(0, offset - 1))
    return offset - 1 + _skip_line(raw) if offset else 0


def _skip_line(raw: IO[bytes]) -> int:
    """Skip the rest of the line and return its length in bytes."""
    length = 0
    while piece := raw.readline(TEXT_CHUNK_BYTES):
        length += len(piece)
        if piece.endswith(b"\n"):
            break
    return length


def _lines(file: File, start: int, end: int | None) -> Iterator[bytes]:
    """Yield the lines that start in a byte range, each truncated to `MAX_ROW_BYTES` + 1 bytes."""
    with file.open_decompressed() as raw:
        position = _seek_line(raw, start)
        while (end is None or position < end) and (line := raw.readline(MAX_ROW_BYTES + 1)):
            position += len(line) if line.endswith(b"\n") else len(line) + _skip_line(raw)
            yield line


def _parse_line(reader: RecordReader, line: bytes) -> Row:
    if len(line) > MAX_ROW_BYTES:
        return TOO_LONG
    text = line.decode("utf-8-sig").strip()
    try:
        return text and reader.read(json.loads(text))
    except (ValueError, RecursionError):
        return NOT_JSON


def _text_chunks(file: File, start: int, end: int | None) -> Iterator[str]:
    """Yield chunks of text from the lines that start within a byte range.

    Chunks end at a line or word boundary if possible.
    """
    decoder = io.IncrementalNewlineDecoder(codecs.getincrementaldecoder("utf-8-sig")("surrogateescape"), translate=True)
    with file.open_decompressed() as raw:
        stop = sys.maxsize if end is None else _seek_line(raw, end)
        position, chunk = _seek_line(raw, start), b""
        while chunk := chunk + raw.read(min(TEXT_CHUNK_BYTES, stop - position) - len(chunk)):
            is_last = len(chunk) < TEXT_CHUNK_BYTES
            cut = len(chunk) if is_last else chunk.rfind(b"\n") + 1 or chunk.rfind(b" ") + 1 or len(chunk)
            yield replace_invalid_bytes(file.name, decoder.decode(chunk[:cut], is_last))
            position, chunk = position + cut, chunk[cut:]


def _array_items(file: File, start: int) -> Iterator[object]:
    with file.open_decompressed() as raw:
        raw.read(start)
        yield from ijson.items(raw, "item", use_float=True)


def _csv_records(file: File) -> Iterator[object]:
    """Yield the rows after the header.

    If a row has more cells than the header, this function yields None because the cells cannot be matched to columns.
    """
    csv.field_size_limit(MAX_ROW_BYTES)
    with io.TextIOWrapper(file.open_decompressed(), "utf-8-sig", errors="surrogateescape", newline="") as text:
        lines = map(partial(replace_invalid_bytes, file.name), text)
        header = next(lines, "")
        delimiter = max(",;\t", key=header.count)
        for row in csv.DictReader(itertools.chain([header], lines), delimiter=delimiter, strict=True):
            yield None if None in row else row


def _table_records(
    file: File, reader: RecordReader, footer: Any, part: int, parts: int
) -> Iterator[pyarrow.StructScalar]:
    """Yield the records in one part of a Parquet file.

    The row groups of the file are divided into ``parts`` equal ranges.

    If ``footer`` is None, the footer is read from the file.
    """
    with file.open() as raw, parquet.ParquetFile(raw, metadata=footer, pre_buffer=False) as table:
        columns = reader.select_columns(table.schema_arrow.names)
        for group in range(table.num_row_groups * part // parts, table.num_row_groups * (part + 1) // parts):
            metadata = table.metadata.row_group(group)
            rows = _BATCH_BYTES * metadata.num_rows // max(1, metadata.total_byte_size)
            for batch in table.iter_batches(max(1, min(_BATCH_ROWS, rows)), [group], columns, use_threads=False):
                yield from batch.to_struct_array()


# ------------------------------------------------------------------ units

MIN_RANGE_BYTES = 1 << 20
MAX_RANGE_BYTES = 64 << 20
RANGES = 1024
"""Target number of byte ranges per source.

This number is fixed so that the validation set does not depend on the number of shards.
"""

TABLES_OPENED, TABLE_BYTES_OPENED = 64, 8 << 30
"""Limits on the number of files and the total size in bytes of a Parquet source.

If a source is within these limits, all of its footers are read at startup and each row group becomes one unit.
"""

TABLE_UNIT_BYTES = 32 << 20
"""Size of a unit, in bytes, for Parquet sources that exceed the limits above.

These sources are split based on file size instead of the metadata in their footers.
"""

_ROWS_TRIED = 100


def units(files: Sequence[File], reader: RecordReader) -> list[Unit]:
    """Split files into units.

    Raises:
        ConfigError: If a file is unreadable, or the first nonempty file has no text.
    """
    ranged = [file for file in files if file.content in (Content(Format.TEXT), Content(Format.JSON))]
    range_bytes = min(max(sum(file.size_bytes for file in ranged) // RANGES, MIN_RANGE_BYTES), MAX_RANGE_BYTES)
    tables = [file.size_bytes for file in files if file.content.format is Format.PARQUET]
    read_footers = len(tables) <= TABLES_OPENED and sum(tables) <= TABLE_BYTES_OPENED
    found: list[Unit] = []
    has_text = False
    for file in files:
        try:
            if file.content.format is Format.PARQUET:
                parts = list(_table_units(file, reader, read_footer(file, reader) if read_footers else None))
                has_text = has_text or read_footer(file, reader).num_rows > 0
            else:
                parts = list(_text_units(file, reader, range_bytes))
                has_text = has_text or any(map(_has_text, parts))
            found += parts
        except READ_ERRORS as error:
            raise unreadable(file.name, error) from error
    return found


def _table_units(file: File, reader: RecordReader, footer: parquet.FileMetaData | None) -> Iterator[Unit]:
    parts = max(1, file.size_bytes // TABLE_UNIT_BYTES) if footer is None else footer.num_row_groups
    for part in range(parts):
        records = partial(_table_records, file, reader, footer, part, parts)
        yield Unit(f"'{file.name}', part {part + 1} of {parts}", records, partial(_parse_table_row, reader))


def _parse_table_row(reader: RecordReader, record: pyarrow.StructScalar) -> Row:
    row = record.as_py()
    return reader.read({name: _without_nulls(each) if isinstance(each, list) else each for name, each in row.items()})


def _without_nulls(value: object) -> object:
    """Remove the null fields that Parquet adds so that all messages, tool calls and tools have the same fields."""
    if isinstance(value, dict):
        return {key: _without_nulls(each) for key, each in value.items() if each is not None}
    return list(map(_without_nulls, value)) if isinstance(value, list) else value


def _text_units(file: File, reader: RecordReader, range_bytes: int) -> Iterator[Unit]:
    format, name = file.content.format, f"'{file.name}'"
    if format is Format.TOKENS:
        raise ConfigError(f"{name} contains tokens; list token files separately, such as DIR/*.bin")
    if format is Format.CSV:
        yield Unit(name, partial(_csv_records, file), reader.read)
    elif format is Format.JSON and (head := file.head()).removeprefix(codecs.BOM_UTF8).lstrip().startswith(b"["):
        if max(itertools.accumulate((byte in b"[{") - (byte in b"]}") for byte in head)) > MAX_LEVELS:
            raise ConfigError(f"data {name} is JSON nested more than {MAX_LEVELS} levels deep; use other data")
        yield Unit(name, partial(_array_items, file, head.index(b"[")), reader.read)
    else:
        read, parse = (_lines, partial(_parse_line, reader)) if format is Format.JSON else (_text_chunks, str)
        starts = range(1) if file.content.compression else range(0, file.size_bytes, range_bytes)
        for start, end in itertools.zip_longest(starts, starts[1:]):
            yield Unit(f"{name} after byte {start}" if start else name, partial(read, file, start, end), parse)


def _readable_columns(schema: pyarrow.Schema) -> list[str]:
    """Return the names of the columns of a table, except for a "text" or "content" column that holds numbers."""
    return [each.name for each in schema if each.name not in ("text", "content") or not is_primitive(each.type)]


def read_footer(file: File, reader: RecordReader) -> parquet.FileMetaData:
    """Return the metadata of a Parquet file.

    Raises:
        ConfigError: If the file does not have the columns of a layout.
    """
    with file.open() as raw, parquet.ParquetFile(raw) as table:
        footer, schema = table.metadata, table.schema_arrow
    names = _readable_columns(schema)
    if reader.layout_of(names) is None:
        wanted = f"the columns '{reader.mapping}'" if reader.mapping else "a known layout"
        advice = _PREFERRED if "chosen" in names else _MAPPING
        raise ConfigError(f"'{file.name}' does not have {wanted}, only {join_names(names) or 'no text'}; {advice}")
    return footer


def _has_text(unit: Unit) -> bool:
    """Return True if a unit contains text, or False if the unit is empty.

    Raises:
        ConfigError: If the first rows of the unit are all invalid.
    """
    reason = ""
    with suppress(*READ_ERRORS):  # read errors are reported when the unit is used
        for _, row in itertools.islice(unit.rows(), _ROWS_TRIED):
            if isinstance(row, BadRow):
                reason = row.reason
            elif row:
                return True
    if reason:
        raise ConfigError(
            f"cannot use the first rows of {unit.name}: {reason}. Fix or remove these rows, {_MAPPING}, or use "
            'JSON Lines with one {"text": ...} or {"messages": [...]} per line'
        )
    return False
