"""The versions of the files in a home (see "Stored formats" in docs/protocol.md).

A versioned file is a JSON object with the key "format". Reading upgrades an older one in memory, so a backup or the
home of a running peer is never changed by it. The holder of a home's lock also rewrites such files, with
`migrate_home`. To change what a released version has stored, raise the version here, and add a step to
`peer.system.migrations`.
"""

import hashlib
import json
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from peer.errors import ConfigError
from peer.system import files, migrations

Content = dict[str, Any]


class UnknownFormat(ConfigError):
    """Raised for an intact file that this release cannot read. Such a file must not be changed."""


class NewerFormat(UnknownFormat):
    """Raised for a file that a later release has written."""


class RetiredFormat(UnknownFormat):
    """Raised for a checkpoint from before 0.3.0, for which there is no migration."""


@dataclass(frozen=True)
class StoredFormat:
    """A kind of versioned file.

    Attributes:
        version: The version that this release writes.
        steps: For each older version, the function that converts its content to that of the next version.
        parse_binary: Converts version 1, if that was not JSON, to the content of version 2.
        has_checksum: Whether the key "check" holds the `checksum` of the other keys, in all versions.
    """

    name: str
    version: int
    steps: Mapping[int, Callable[[Content], Content]] = field(default_factory=dict)
    parse_binary: Callable[[bytes], Content] | None = None
    has_checksum: bool = False

    def read(self, path: Path) -> Content:
        """Return the content of a file in the current version.

        Raises:
            OSError: If the file cannot be read.
            ValueError: If it is damaged.
            UnknownFormat: If its version is unknown.
        """
        return self._read(path)[0]

    def write(self, path: Path, content: Mapping[str, Any]) -> None:
        """Write a file atomically.

        Raises:
            OSError: If the file cannot be written.
        """
        stored = {"format": self.version, **content}
        if self.has_checksum:
            stored["check"] = checksum(stored)
        files.write_atomically(path, json.dumps(stored).encode() + b"\n")

    def check(self, path: Path) -> None:
        """Raise `NewerFormat` if a later release has written a file. A missing or damaged file passes."""
        with suppress(OSError, ValueError, RetiredFormat):
            self._read(path)

    def migrate(self, path: Path) -> None:
        """Rewrite a file if it has an older version. If that fails, the file stays as it is, and is still read."""
        with suppress(OSError, ValueError, UnknownFormat):
            content, version = self._read(path)
            if version < self.version:
                self.write(path, content)

    def _read(self, path: Path) -> tuple[Content, int]:
        """Return the upgraded content of a file, and the version that is stored."""
        data = path.read_bytes()
        if self.parse_binary and not data.startswith(b"{"):
            return self._upgrade({"format": 2, **self.parse_binary(data)}, path), 1
        content = json.loads(data)
        if not isinstance(content, dict) or not isinstance(content.get("format"), int):
            raise ValueError("the format is missing")
        if self.has_checksum and content.pop("check", None) != checksum(content):
            raise ValueError("checksum mismatch")
        return self._upgrade(content, path), content["format"]

    def _upgrade(self, content: Content, path: Path) -> Content:
        found = f"'{path}' has {self.name} format {content['format']}, but this version reads format {self.version}"
        if content["format"] > self.version:
            raise NewerFormat(f"{found}; install a newer version of peerloom, or choose another folder with --home")
        for version in range(content["format"], self.version):
            if version not in self.steps:
                raise RetiredFormat(f"{found}; use the version that wrote it, or choose another folder with --home")
            content = self.steps[version](content)
        return content | {"format": self.version}


HOME = StoredFormat("home", 1)
"""Covers the names of a home's files, and the files that have no version of their own."""

CHECKPOINT = StoredFormat("checkpoint", 6, {5: migrations.upgrade_checkpoint_5}, has_checksum=True)
AMENDMENT = StoredFormat("amendment", 2, parse_binary=migrations.parse_amendment_1)
SHAPES = StoredFormat("shapes", 2, parse_binary=migrations.parse_shapes_1)
ARCHIVE = StoredFormat("archive", 2, parse_binary=migrations.parse_archive_1)
ENVIRONMENT = StoredFormat("environment", 1)
HISTORY = StoredFormat("history", 1)

HOME_FILE = "format.json"

_PATTERNS = {
    HOME_FILE: HOME,
    "checkpoints/[!.]*/state.json": CHECKPOINT,
    "rollback/state.json": CHECKPOINT,
    "amendment-" + 32 * "?": AMENDMENT,
    "shapes": SHAPES,
    "archived-records": ARCHIVE,
    "environment.json": ENVIRONMENT,
    "history.json": HISTORY,
}


def checksum(content: Mapping[str, Any]) -> str:
    """Return the SHA-256 digest of a JSON object, with sorted keys and without spaces."""
    return hashlib.sha256(json.dumps(content, sort_keys=True, separators=(",", ":")).encode()).hexdigest()


def check_home(home: Path) -> None:
    """Raise `NewerFormat` if a later release has written a file in a home."""
    for path, kind in _find_files(home):
        kind.check(path)


def migrate_home(home: Path) -> None:
    """Rewrite the older files of a home, one at a time. The caller must hold the lock of the home.

    An interruption or a full disk leaves some files in their old versions, which the next call takes up.
    """
    for path, kind in _find_files(home):
        kind.migrate(path)
    with suppress(OSError):
        if not (home / HOME_FILE).exists():
            HOME.write(home / HOME_FILE, {})


def _find_files(home: Path) -> Iterator[tuple[Path, StoredFormat]]:
    for pattern, kind in _PATTERNS.items():
        with suppress(OSError):
            yield from [(path, kind) for path in home.glob(pattern)]
