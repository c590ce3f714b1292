"""Reads the records of CSV and TSV files, each with the line on which it begins."""

import csv
import io
import itertools
import logging
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import IO

from peer.lm.data.cells import SURROGATE, fold_name
from peer.lm.data.layouts import MAX_ROW_BYTES, NOT_UTF8, BadRow, RecordReader, Row
from peer.lm.data.source import File, MalformedFile
from peer.system.units import counted

logger = logging.getLogger(__name__)

DELIMITERS = ",;\t"

_NO_DELIMITER = "\x1f"
"""Stands in if the header has a single column, because a writer quotes only the delimiter that it was set to use."""

_DECLARED = re.compile(r'"?sep=(.)"?\n')
"""A first line that tells Excel the delimiter."""


@dataclass(frozen=True)
class CsvRecord:
    """The cells of a row, the names of their columns, and the line on which the row begins."""

    header: Sequence[str]
    cells: Sequence[str]
    line: int

    def parse(self, reader: RecordReader) -> Row:
        """Return the document of this row. Cells that are missing at its end are empty."""
        if any(SURROGATE.search(each) for each in self.cells if not each.isascii()):
            return NOT_UTF8.at(self.line)
        if len(self.cells) <= len(self.header):
            row = reader.read(dict(itertools.zip_longest(self.header, self.cells)))
            if not isinstance(row, BadRow):
                return row
            if len(self.cells) == len(self.header):
                return row.at(self.line)
        return BadRow(
            f"the row has {counted(len(self.cells), 'cell')}, but the header has {len(self.header)}; a cell that "
            "contains the delimiter or a line break must be in double quotes",
            self.line,
        )


def read_csv(file: File, reader: RecordReader) -> Iterator[CsvRecord]:
    """Yield the rows after the header.

    Raises:
        MalformedFile: If the header has no layout, or if the quotes leave it open where a row ends.
    """
    with io.TextIOWrapper(file.open_decompressed(), "utf-8-sig", errors="surrogateescape") as text:
        rows = _split_rows(text, file.name)
        for line, names in itertools.islice(rows, 1):
            header = [name.strip() or f"column {number}" for number, name in enumerate(names, start=1)]
            _check_header(header, line, reader)
            yield from (CsvRecord(header, cells, line) for line, cells in rows)


def _split_rows(text: IO[str], name: str) -> Iterator[tuple[int, list[str]]]:
    """Yield the first line and the cells of each row that is not a blank line. The header shows the dialect."""
    csv.field_size_limit(MAX_ROW_BYTES)
    lines = iter(lambda: text.readline(MAX_ROW_BYTES), "")
    delimiters = _NO_DELIMITER + DELIMITERS
    skipped = 0
    for header in lines:
        if declared := _DECLARED.fullmatch(header):
            delimiters = declared[1]
        elif header.strip():
            break
        skipped += 1
    else:
        return
    delimiter = max(delimiters, key=header.count)
    is_spaced = f"{delimiter} " in header
    rows = csv.reader(itertools.chain([header], lines), delimiter=delimiter, skipinitialspace=is_spaced, strict=True)
    line = skipped + 1
    has_warned = False
    try:
        for cells in rows:
            if cells and not (len(cells) == 1 and cells[0].isspace()):
                yield line, cells
            if delimiter == "\t" and not has_warned and (has_warned := _looks_like_several_rows(cells)):
                logger.warning(
                    f"data '{name}': lines {line:,} to {skipped + rows.line_num:,} are read as one row, because a "
                    "cell begins with a double quote; if they are separate rows, put that cell in double quotes and "
                    "double those within it"
                )
            line = skipped + rows.line_num + 1
    except csv.Error as error:
        limit = f" within {MAX_ROW_BYTES >> 20} MB" if "field limit" in str(error) else ""
        raise MalformedFile(
            f"in the row on line {line:,}, a cell begins with a double quote but does not end with one{limit}; put the "
            'whole cell in double quotes and double those within it, as in """Yes,"" he said."'
        ) from error


def _looks_like_several_rows(cells: list[str]) -> bool:
    """Return whether each line of a row would be a whole row of a TSV file that was written without any quoting."""
    lines = "\t".join(cells).split("\n")
    return min(len(lines), len(cells)) > 1 and all(each.strip().count("\t") == len(cells) - 1 for each in lines)


def _check_header(header: list[str], line: int, reader: RecordReader) -> None:
    if problem := reader.explain_columns(header):
        raise MalformedFile(f"the first row, on line {line:,}, must name the columns, but it {problem}")
    folded = list(map(fold_name, header))
    for name in reader.needed_columns(header):
        if folded.count(fold_name(name)) > 1 and (header.count(name) > 1 or not reader.mapping):
            raise MalformedFile(f'the header on line {line:,} has the column "{name}" twice; rename or remove one')
