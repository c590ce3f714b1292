"""Parse data source specifications and locate the corresponding files.

In --data and in manifests, a source is written as SOURCE[#COLUMNS][@WEIGHT].
"""

import codecs
import glob
import io
import math
import os
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from pathlib import Path
from typing import IO

lazy import pyarrow

from peer.errors import ConfigError
from peer.lm.data.file_selection import FileSelection, select_in_folder, select_training_split
from peer.lm.models.hub import HUB
from peer.system.units import size

BUILT_IN = "moby-dick"

_WEIGHTED = re.compile(
    r"(?P<rest>.+)@(?![0-9a-f]{40}$)(?P<weight>[-+]?[\d.]+(?:e[-+]?\d+)?)", re.DOTALL | re.IGNORECASE
)
_COLUMNED = re.compile(r"(?P<rest>.+)#(?P<column>[A-Za-z_]\w*(\.\w+)*|\w+=[^#/]*)", re.DOTALL)
_DATASET = re.compile(r"hf:(?P<dataset>[\w.-]+/[\w.-]+)(?:@(?P<commit>[0-9a-f]{40}))?(?::(?P<subset>[^:]+))?")
_PIN = re.compile(r"local:([\w.*-]{0,100}):([0-9]{1,18}):([0-9a-f]{32})")

Columns = Mapping[str, tuple[str, ...]]
"""The columns of a record that fill each role, such as {"prompt": ("context", "question")}."""

_ROLE_SETS = (
    {"text"},
    {"messages"},
    {"system", "messages"},
    {"prompt", "completion"},
    {"system", "prompt", "completion"},
    {"history", "prompt", "completion"},
    {"system", "history", "prompt", "completion"},
)


@dataclass(frozen=True)
class Pin:
    """Identifies local files in a manifest by their content.

    The name is for display only and is never used as a path.
    """

    name: str
    size_bytes: int
    fingerprint: str

    def __str__(self) -> str:
        return f"local:{self.name}:{self.size_bytes}:{self.fingerprint}"


@dataclass(frozen=True)
class HubDataset:
    """A dataset on the Hugging Face Hub.

    An empty `subset` selects the default subset, and an empty `commit` selects the latest commit.
    """

    name: str
    subset: str = ""
    commit: str = ""

    def __str__(self) -> str:
        return HUB + self.name + (self.commit and f"@{self.commit}") + (self.subset and f":{self.subset}")


@dataclass(frozen=True)
class Source:
    """A parsed data source.

    Attributes:
        name: The source specification without the weight suffix. The read position is stored under this key.
        where: The location of the data. This can be "moby-dick", a path, a glob, a `Pin` or a `HubDataset`.
        column: The columns to read; see `parse_columns`.
        weight: Sampling weight relative to the other sources.
        written: The source specification as it was originally written.
    """

    name: str
    where: str
    column: str = ""
    weight: float = 1.0
    written: str = field(default="", compare=False)

    @classmethod
    def parse(cls, text: str) -> Source:
        """Parse a source specification without checking that the data exists.

        Raises:
            ConfigError: If the specification is invalid.
        """
        weight, name = 1.0, text
        if found := _WEIGHTED.fullmatch(text):
            name, weight = found["rest"], _weight(found["weight"], text)
        column = _COLUMNED.fullmatch(name)
        where = column["rest"] if column else name
        if not where:
            raise ConfigError("data source is empty; specify a text file, folder, glob, hf:OWNER/NAME, or moby-dick")
        if where.startswith(HUB) and not _DATASET.fullmatch(where):
            raise ConfigError(
                f"data '{where}' is not a valid Hub dataset; use hf:OWNER/NAME[@COMMIT][:SUBSET], such as "
                "hf:HuggingFaceFW/fineweb-edu:sample-10BT"
            )
        columns = column["column"] if column else ""
        parse_columns(columns)
        return cls(name, where, columns, weight, text)

    @property
    def local(self) -> bool:
        """Whether the source is a local path or glob."""
        return self.where != BUILT_IN and not self.where.startswith(HUB) and self.pin is None

    @property
    def pin(self) -> Pin | None:
        """The `Pin` that identifies the source's files by their content, or None if the source has no `Pin`."""
        found = _PIN.fullmatch(self.where)
        return Pin(found[1], int(found[2]), found[3]) if found else None

    @property
    def location(self) -> str:
        """The value of `where`, with local paths converted to absolute paths."""
        return os.path.abspath(os.path.expanduser(self.where)) if self.local else self.where

    @property
    def label(self) -> str:
        """The display name of the source."""
        return f"{self.moved(self.pin.name)} ({size(self.pin.size_bytes)})" if self.pin else self.written

    def moved(self, where: str) -> str:
        """Return this source's specification with the location replaced by ``where``.

        The column and the weight are preserved.
        """
        return where + self.written.removeprefix(self.where)

    @property
    def dataset(self) -> HubDataset | None:
        """The Hub dataset that the source refers to, or None if the source is not on the Hub."""
        found = _DATASET.fullmatch(self.where)
        return HubDataset(found["dataset"], found["subset"] or "", found["commit"] or "") if found else None

    def paths(self) -> list[Path]:
        """Return the local files that are read. For the copy of a Hub dataset, the Hub has selected the split."""
        selection = select_files(self.where)
        return sorted([*selection.used, *(selection.left_out if self.name.startswith(HUB) else ())])

    def at_commit(self, commit: str) -> str:
        """Return this source pinned to ``commit``, or unpinned if ``commit`` is empty.

        Sources that are not on the Hub are returned unchanged.
        """
        return self.moved(str(replace(self.dataset, commit=commit))) if self.dataset else self.written


def parse(texts: Iterable[str]) -> tuple[Source, ...]:
    """Parse several source specifications.

    Raises:
        ConfigError: If a source is invalid or listed twice.
    """
    sources = tuple(map(Source.parse, texts))
    for source in sources:
        if sum(each.name == source.name for each in sources) > 1:
            raise ConfigError(f"data '{source.name}' is listed twice; list it once, with a weight: '{source.name}@2'")
    return sources


def parse_columns(text: str) -> Columns:
    """Parse the part of a source after "#", which is empty, COLUMN, or ROLE=COLUMN[+COLUMN...][,ROLE=...].

    Raises:
        ConfigError: If a role is unknown or repeated, or the roles do not form a layout.
    """
    if "=" not in text:
        return {"text": (text,)} if text else {}
    parts = [each.partition("=") for each in text.split(",")]
    columns = {role.strip(): tuple(names.split("+")) for role, _, names in parts}
    if len(columns) < len(parts) or {*columns} not in _ROLE_SETS or not all(map(all, columns.values())):
        raise ConfigError(
            f"the columns '#{text}' are invalid; use #text=COLUMN, #messages=COLUMN or "
            "#prompt=COLUMN,completion=COLUMN. A conversation may add ,system=COLUMN, a prompt may add "
            ",history=COLUMN, and COLUMN+COLUMN joins columns"
        )
    return columns


def absolute(text: str, base: str | Path | None = None) -> str:
    """Make a source's path absolute by resolving it against ``base`` (by default, the working directory)."""
    if not Source.parse(text).local:
        return text
    return os.path.abspath(os.path.join(base or os.curdir, os.path.expanduser(text)))


def _weight(written: str, text: str) -> float:
    try:
        weight = float(written)
    except ValueError:
        weight = math.nan
    if not 0 < weight < 1e9:
        raise ConfigError(f"data '{text}' has an invalid weight {written}; expected a positive number, such as @0.5")
    return weight


# ------------------------------------------------------------------ files

HEAD_BYTES = 1 << 16
"""Number of bytes at the start of a file that are inspected to validate its format."""


class Format(Enum):
    """A supported file format."""

    TEXT = auto()
    JSON = auto()
    CSV = auto()
    PARQUET = auto()
    TOKENS = auto()
    ARROW = auto()


_FORMATS = {
    **dict.fromkeys((".txt", ".text", ".md"), Format.TEXT),
    **dict.fromkeys((".jsonl", ".ndjson", ".json"), Format.JSON),
    **dict.fromkeys((".csv", ".tsv"), Format.CSV),
    ".parquet": Format.PARQUET,
    ".bin": Format.TOKENS,
}
_COMPRESSIONS = {".gz": "gzip", ".zst": "zstd"}
_ARROW = ".arrow"
"""The extension of the files of `save_to_disk`, which are read only from a local disk."""

_EXTENSIONS = ", ".join([*_FORMATS, _ARROW])
_SPREADSHEET = re.compile(r"\.(xls[xmb]?|ods|numbers)$", re.IGNORECASE)
_AS_CSV = 'in a spreadsheet program, save the sheet as "CSV UTF-8"'

_UNSUPPORTED = re.compile(r"\.(pdf|rtf|ipynb|tgz|tar|(tar|parquet|arrow|bin)\.(gz|zst))$", re.IGNORECASE)
"""Extensions of unsupported formats that may not be detectable from the first bytes of a file."""


class MalformedFile(Exception):
    """Raised when the rest of a file cannot be divided into rows. The message has the line, the cause and a remedy."""


@dataclass(frozen=True)
class Content:
    """The format and compression of a file.

    `compression` is "gzip", "zstd", or empty for an uncompressed file. Compressed files are not seekable.
    """

    format: Format
    compression: str = ""


@dataclass(frozen=True)
class File:
    """A seekable local or remote file.

    For a compressed file, `size_bytes` and `open` refer to the compressed data.
    """

    name: str
    size_bytes: int
    content: Content
    open: Callable[[], IO[bytes]]

    def open_decompressed(self) -> IO[bytes]:
        """Open the file for reading, decompressing it if necessary."""
        if not self.content.compression:
            return self.open()
        stream = pyarrow.CompressedInputStream(pyarrow.PythonFile(self.open(), mode="r"), self.content.compression)
        return io.BufferedReader(stream, 1 << 18)

    def head(self) -> bytes:
        """Return the first `HEAD_BYTES` bytes of the decompressed content."""
        with self.open_decompressed() as raw:
            return raw.read(HEAD_BYTES)


def local_file(path: Path) -> File:
    """Return a `File` for a local path, inferring the format from the extension.

    Files with an unknown extension are treated as text.

    Raises:
        ConfigError: If the file is unreadable or its content does not match the format.
    """
    other = Format.ARROW if path.suffix == _ARROW else Format.TEXT
    content = content_by_name(path.name) or Content(other, _COMPRESSIONS.get(path.suffix.lower(), ""))
    try:
        file = File(str(path), path.stat().st_size, content, lambda: path.open("rb"))
        _check_head(file.name, content.format, file.head())
    except OSError as error:
        raise unreadable(str(path), error) from error
    return file


def content_by_name(name: str) -> Content | None:
    """Return the format indicated by a file's extension, or None if the extension is not recognized."""
    path = Path(name.lower())
    compression = _COMPRESSIONS.get(path.suffix, "")
    format = _FORMATS.get(Path(path.stem).suffix if compression else path.suffix)
    return None if format is None else Content(format, compression)


def _check_head(name: str, format: Format, head: bytes) -> None:
    if head.startswith(b"version https://git-lfs"):
        raise ConfigError(f"data '{name}' is a Git LFS pointer; download the file with: git lfs pull")
    text = codecs.getincrementaldecoder("utf-8")("replace").decode(head)
    # A few corrupt bytes are tolerated. If the file is not UTF-8, most non-ASCII characters fail to decode.
    is_text = head.count(0) <= len(head) / 100 and 2 * text.count("\ufffd") <= len(re.findall("[^\0-\x7f]", text))
    if format is Format.TOKENS and (head.startswith(b"PK\x03\x04") or (head and is_text)):
        raise ConfigError(f"data '{name}' is not a raw token file; save tokens with numpy's tofile, or text as .txt")
    if _SPREADSHEET.search(name):
        raise ConfigError(f"data '{name}' is a workbook, which cannot be read; {_AS_CSV}")
    if not is_text and format in (Format.CSV, Format.JSON):
        line = 1 + re.split("[\0\ufffd]", text, maxsplit=1)[0].count("\n")
        advice = f", or {_AS_CSV}" if format is Format.CSV else ""
        raise ConfigError(f"line {line:,} of data '{name}' is not UTF-8 text; convert the file with iconv{advice}")
    if _UNSUPPORTED.search(name) or (format is Format.TEXT and not is_text):
        raise ConfigError(
            f"data '{name}' is neither UTF-8 text nor in a supported format ({_EXTENSIONS}); extract or convert it "
            "first, for example with tar, iconv, pdftotext or pandoc"
        )


def unreadable(name: str, error: Exception) -> ConfigError:
    """Convert a read error into a `ConfigError` that suggests a fix."""
    if isinstance(error, MalformedFile):
        return ConfigError(f"cannot read data '{name}': {error}")
    if isinstance(error, OSError) and error.errno is not None:
        return ConfigError(f"cannot read data '{name}': {error.strerror}; check the file and its permissions")
    return ConfigError(f"data '{name}' is damaged ({error}); check its extension, or download it again")


def find_files(source: str) -> list[Path]:
    """Return the files that are read for a source, in their order. See `select_files`."""
    return list(select_files(source).used)


def select_files(source: str) -> FileSelection:
    """Return the files of a path, a folder, a glob or "moby-dick", and which of them are left out.

    Raises:
        ConfigError: If the source does not refer to any local files.
    """
    if (named := Source(source, source)).pin:
        raise ConfigError(f"the run trains on {named.label}; pass the path of a copy with --data")
    if named.dataset:
        raise ConfigError(f"data '{source}' is on the Hub, but this command needs local text; use a file or moby-dick")
    path = Path(__file__).with_name("assets") / "moby-dick.txt.gz" if source == BUILT_IN else Path(source).expanduser()
    if path.is_dir():
        return _select_in_folder(path)
    if path.exists() and not path.is_file():
        raise ConfigError(f"'{source}' is a pipe or a device, which cannot be reread; save the data to a file")
    if path.exists():
        return FileSelection(path.parent, [path])
    # Use the nearest existing folder as the root, because its name may contain brackets that glob would interpret.
    folder = next(each for each in path.parents if each.is_dir())
    matches = glob.glob(str(path.relative_to(folder)), root_dir=folder, recursive=True)
    found = sorted(folder / each for each in matches if (folder / each).is_file())
    if not found:
        raise ConfigError(f"data '{source}' does not exist; specify a text file, a folder, a glob, or moby-dick")
    return select_training_split(folder, found)


def has_supported_extension(path: Path) -> bool:
    """Return whether a file in a folder is considered as data."""
    return bool(content_by_name(path.name)) or path.suffix == _ARROW


def _select_in_folder(folder: Path) -> FileSelection:
    """Select among the files of a folder and its subfolders that are not hidden."""
    visited, paths = set[str](), list[Path]()
    for parent, folders, names in os.walk(folder, followlinks=True):
        folders[:] = sorted(each for each in folders if not each.startswith("."))
        if os.path.realpath(parent) in visited:
            folders.clear()
            continue
        visited.add(os.path.realpath(parent))
        paths += [Path(parent, name) for name in names if not name.startswith(".") and Path(parent, name).is_file()]
    supported = sorted(filter(has_supported_extension, paths))
    selection = select_in_folder(folder, supported, sorted({*paths} - {*supported}))
    if not selection.used:
        has_workbook = any(_SPREADSHEET.search(each.name) for each in paths)
        advice = _AS_CSV if has_workbook else "convert them, or select text files with a glob"
        raise ConfigError(f"'{folder}' has no {_EXTENSIONS} files with data; {advice}")
    return selection
