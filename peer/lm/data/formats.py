"""Reads the rows of JSON, CSV, Parquet, Arrow and plain text files.

`units` splits files deterministically into parts that can be read independently. Each row of a unit is a document or a
`BadRow`.
"""

import codecs
import io
import itertools
import logging
import operator
import re
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import cache, partial
from json import JSONDecodeError
from typing import IO, Any

import pyarrow
from pyarrow import ipc, parquet
from pyarrow.types import is_primitive

from peer.errors import ConfigError
from peer.lm.data.cells import JSON, SURROGATE, is_serialized_chat, without_nulls
from peer.lm.data.csv_files import DELIMITERS, read_csv
from peer.lm.data.json_files import has_json_lines, parse_line, read_json
from peer.lm.data.layouts import EMPTY, MAPPING_ADVICE, MAX_ROW_BYTES, NOT_UTF8, TOO_LONG, BadRow, RecordReader, Row
from peer.lm.data.retries import FileUnavailable
from peer.lm.data.row_count import RowCount
from peer.lm.data.source import Content, File, Format, MalformedFile, unreadable
from peer.lm.models.chat import Conversation

logger = logging.getLogger(__name__)


READ_ERRORS = (OSError, EOFError, UnicodeDecodeError, pyarrow.ArrowException, MalformedFile)
"""Exceptions that indicate a truncated, corrupt or missing file."""

_MAX_REASONS, _MAX_PLACES = 8, 3


@dataclass(frozen=True)
class Unit:
    """A part of a source that is read sequentially and independently of the other parts.

    Attributes:
        name: A description of the unit, used in log and error messages.
        records: Function that yields the raw records in a deterministic order. It may raise `SourceUnavailable` or one
            of `READ_ERRORS`.
        parse: Function that converts a record to a row. It is not called for records that belong to other shards.
        record_name: What a record is called in messages.
    """

    name: str
    records: Callable[[], Iterator[Any]]
    parse: Callable[[Any], Row]
    record_name: str = "row"

    def head(self, count: int) -> Unit:
        """Return a unit with only the first ``count`` records of this one."""
        return replace(self, records=lambda: itertools.islice(self.records(), count))

    def rows(self, first: int = 0, step: int = 1) -> Iterator[tuple[int, Row]]:
        """Yield an (index, row) pair for every ``step``-th row, starting at index ``first``."""
        for index, record in itertools.islice(enumerate(self.records()), first, None, step):
            try:
                row = self.parse(record)
            except UnicodeDecodeError:
                row = NOT_UTF8
            yield index, TOO_LONG if isinstance(row, str) and len(row) > MAX_ROW_BYTES else row

    def locate(self, index: int, row: Row) -> str:
        """Return where a row is within this unit, such as "line 3"."""
        return f"line {row.line:,}" if isinstance(row, BadRow) and row.line else f"{self.record_name} {index + 1:,}"


@contextmanager
def refusing_malformed(unit: Unit) -> Iterator[None]:
    """Convert `MalformedFile` into a `ConfigError`. Before training has begun, the owner can still mend the file."""
    try:
        yield
    except MalformedFile as error:
        raise ConfigError(f"cannot read data {unit.name}: {error}") from error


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
    """Filters out the invalid and empty rows of a source, and logs them unless it ``is_quiet``.

    Attributes:
        valid: Number of rows that have passed.
        skipped: Number of skipped items by category, such as "rows". To limit log output, only the 1st, 10th, 100th,
            etc. item in each category is logged, and the first row with each reason.
        reasons: Number of skipped rows for each of the first few reasons.
    """

    def __init__(self, source: str, is_quiet: bool = False) -> None:
        self.valid = 0
        self.skipped = Counter[str]()
        self.reasons = Counter[str]()
        self._places: dict[str, list[str]] = {}
        self._source = source
        self._is_quiet = is_quiet
        self._kinds: set[type] = set()

    @property
    def count(self) -> RowCount:
        """The valid and the skipped rows so far."""
        reasons = self.reasons + Counter({"of other reasons": self.skipped["rows"] - self.reasons.total()})
        return RowCount(self.valid, dict(reasons.most_common()), dict(self._places))

    def documents(self, unit: Unit, first: int = 0, step: int = 1) -> Iterator[tuple[int, str]]:
        """Yield (index, document) pairs like `Unit.rows`, skipping invalid and empty rows."""
        for index, row in unit.rows(first, step):
            if isinstance(row, BadRow):
                self._skip_row(row.reason, unit.locate(index, row), unit.name)
            elif row:
                self.check_kind(Conversation if isinstance(row, Conversation) else str, unit.name, index)
                self.valid += 1
                yield index, row

    def check_kind(self, kind: type, name: str, index: int = 0) -> None:
        """Raise `ConfigError` if the source has yielded both `Conversation` and `str` documents."""
        self._kinds.add(kind)
        if len(self._kinds) > 1:
            raise ConfigError(
                f"data '{self._source}' mixes conversations and plain text, from row {index + 1:,} of {name} on; use "
                "separate sources"
            )

    def _skip_row(self, reason: str, place: str, name: str) -> None:
        if reason in self.reasons or len(self.reasons) < _MAX_REASONS:
            self.reasons[reason] += 1
            if self.reasons[reason] <= _MAX_PLACES:
                self._places.setdefault(reason, []).append(f"{place} of {name}".removesuffix(f" of '{self._source}'"))
        self.skip("rows", f"{place} of {name}: {reason}", self.reasons[reason] == 1)

    def skip(self, what: str, description: str, always_log: bool = False) -> None:
        """Increment the count of skipped items in the category ``what``."""
        self.skipped[what] += 1
        if not self._is_quiet and (always_log or str(self.skipped[what]).rstrip("0") == "1"):
            logger.info(f"data '{self._source}': skipped {description} (skipped {what}: {self.skipped[what]})")


# ------------------------------------------------------------------ records

TEXT_CHUNK_BYTES = 1 << 16
"""Document size, in bytes, used to split streamed plain text."""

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


def _arrow_records(file: File, reader: RecordReader) -> Iterator[pyarrow.StructScalar]:
    """Yield the records of a file in Arrow's streaming format, which `save_to_disk` writes."""
    with file.open() as raw, ipc.open_stream(raw) as batches:
        if problem := reader.explain_columns(_readable_columns(batches.schema)):
            raise MalformedFile(f"it {problem}")
        columns = reader.select_columns(batches.schema.names)
        for batch in batches:
            yield from batch.select(columns).to_struct_array()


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
_PEEKED_CHARACTERS = 4096


def units(
    files: Sequence[File], reader: RecordReader, split: bool = True, counts: dict[str, int] | None = None
) -> list[Unit]:
    """Split files into units.

    Args:
        files: The files of a source.
        reader: Converts their records to rows.
        split: If False, each file is one unit, whose rows are numbered from its beginning.
        counts: The number of units of each file as of earlier calls, which is updated. A remote file that is broken
            now keeps its number, on which the shards depend. If the number is unknown, it gets one unit.

    Raises:
        ConfigError: If a file is unreadable, or the first nonempty file has no text.
    """
    ranged = [file for file in files if file.content in (Content(Format.TEXT), Content(Format.JSON))]
    range_bytes = min(max(sum(file.size_bytes for file in ranged) // RANGES, MIN_RANGE_BYTES), MAX_RANGE_BYTES)
    tables = [file.size_bytes for file in files if file.content.format is Format.PARQUET]
    read_footers = len(tables) <= TABLES_OPENED and sum(tables) <= TABLE_BYTES_OPENED

    def split_file(file: File) -> list[Unit]:
        if file.content.format is Format.PARQUET:
            return list(_table_units(file, reader, read_footer(file, reader) if read_footers else None, split))
        return list(_sequential_units(file, reader, range_bytes if split else sys.maxsize))

    counts = {} if counts is None else counts
    found: list[Unit] = []
    has_text = False
    for file in files:
        try:
            parts = split_file(file)
            counts[file.name] = len(parts)
            with suppress(FileUnavailable):
                has_text = has_text or _check_content(file, reader, parts)
        except FileUnavailable:
            parts = _deferred_units(file.name, partial(split_file, file), counts.get(file.name, 1))
        except READ_ERRORS as error:
            raise unreadable(file.name, error) from error
        found += parts
    return found


def _check_content(file: File, reader: RecordReader, parts: Sequence[Unit]) -> bool:
    """Return whether a file has any text, or raise `ConfigError` if its beginning is unusable."""
    if file.content.format is Format.PARQUET:
        return bool(read_footer(file, reader).num_rows)
    if file.content.format is Format.TEXT:
        check_plain_text(file, reader)
    return any(map(_has_text, parts))


def _deferred_units(name: str, split_file: Callable[[], list[Unit]], count: int) -> list[Unit]:
    """Return ``count`` units that share those of a file, which is split only when one of them is read."""

    def records(part: int) -> Iterator[Callable[[], Row]]:
        found = split_file()
        for unit in found[len(found) * part // count : len(found) * (part + 1) // count]:
            yield from (partial(unit.parse, record) for record in unit.records())

    return [Unit(_name_part(name, part, count), partial(records, part), operator.call) for part in range(count)]


def _name_part(name: str, part: int, parts: int) -> str:
    return f"'{name}', part {part + 1} of {parts}" if parts > 1 else f"'{name}'"


def _table_units(file: File, reader: RecordReader, footer: parquet.FileMetaData | None, split: bool) -> Iterator[Unit]:
    parts = max(1, file.size_bytes // TABLE_UNIT_BYTES) if footer is None else footer.num_row_groups
    parts = parts if split else 1
    for part in range(parts):
        name = _name_part(file.name, part, parts)
        yield Unit(name, partial(_table_records, file, reader, footer, part, parts), partial(_parse_table_row, reader))


def _parse_table_row(reader: RecordReader, record: pyarrow.StructScalar) -> Row:
    try:
        row = _decode_json_fields(record.as_py(), record.type)
    except JSONDecodeError, RecursionError:
        return BadRow("a field of the row is invalid JSON")
    return reader.read({name: without_nulls(each) if isinstance(each, list) else each for name, each in row.items()})


def _decode_json_fields(value: Any, kind: pyarrow.DataType) -> Any:
    """Decode the values of Arrow's JSON type, in which `datasets` stores fields whose type varies between rows."""
    if isinstance(value, dict):
        return {field.name: _decode_json_fields(value[field.name], field.type) for field in kind}
    if isinstance(value, list) and hasattr(kind, "value_type") and not is_primitive(kind.value_type):
        return [_decode_json_fields(each, kind.value_type) for each in value]
    is_json = isinstance(value, str) and getattr(kind, "extension_name", "") == "arrow.json"
    return JSON.decode(value) if is_json else value


def _sequential_units(file: File, reader: RecordReader, range_bytes: int) -> Iterator[Unit]:
    format, name = file.content.format, f"'{file.name}'"
    if format is Format.TOKENS:
        raise ConfigError(f"{name} contains tokens; list token files separately, such as DIR/*.bin")
    if format is Format.ARROW:
        yield Unit(name, partial(_arrow_records, file, reader), partial(_parse_table_row, reader))
    elif format is Format.CSV:
        yield Unit(name, partial(read_csv, file, reader), lambda record: record.parse(reader))
    elif format is Format.JSON and not has_json_lines(file):
        yield Unit(name, partial(read_json, file, reader), lambda record: record.parse(reader))
    else:
        starts = range(1) if file.content.compression else range(0, file.size_bytes, range_bytes)
        for start, end in itertools.zip_longest(starts, starts[1:]):
            part = f"{name} after byte {start}" if start else name
            if format is Format.JSON:
                yield Unit(part, partial(_lines, file, start, end), partial(parse_line, reader), "line")
            else:
                yield Unit(part, partial(_text_chunks, file, start, end), str)


def check_plain_text(file: File, reader: RecordReader) -> None:
    """Raise `ConfigError` if a text file holds rows. Notepad and Excel give such files the extension .txt."""
    head = file.head().decode("utf-8-sig", "replace").lstrip()
    first = head.partition("\n")[0]
    keys = re.findall(r'"([^"]+)"\s*:', head[:_PEEKED_CHARACTERS]) if re.match(r'\[?\s*\{\s*"', head) else []
    cells = [each.strip('"\r ') for each in first.split(max(DELIMITERS, key=first.count))]
    is_header = len(cells) > 1 and all(re.fullmatch(r"\w*", each) for each in cells)
    if is_serialized_chat(head) or reader.layout_of(keys):
        raise ConfigError(f"data '{file.name}' holds rows of JSON from line 1 on; give it the extension .jsonl")
    if is_header and reader.layout_of(cells):
        raise ConfigError(f"data '{file.name}' has the header of a table on line 1; give it the extension .csv")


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
    if problem := reader.explain_columns(_readable_columns(schema)):
        raise ConfigError(f"'{file.name}' {problem}")
    return footer


def _has_text(unit: Unit) -> bool:
    """Return True if a unit contains text, or False if the unit is empty.

    Raises:
        ConfigError: If the first rows of the unit are all invalid.
    """
    places: dict[str, list[str]] = {}
    with suppress(*READ_ERRORS), refusing_malformed(unit):  # Other errors are reported when the unit is used.
        for index, row in itertools.islice(unit.rows(), _ROWS_TRIED):
            if row and not isinstance(row, BadRow):
                return True
            if isinstance(row, BadRow) and row != EMPTY:
                places.setdefault(row.reason, []).append(unit.locate(index, row))
    if places:
        reason = max(places, key=lambda each: len(places[each]))
        raise ConfigError(
            f"cannot use the first rows of {unit.name}, such as {places[reason][0]}: {reason}. Fix or remove these "
            f'rows, {MAPPING_ADVICE}, or use JSON Lines with one {{"text": ...}} or {{"messages": [...]}} per line'
        )
    return False
