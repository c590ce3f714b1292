"""Utilities for writing, rotating and reading the event log, which is a JSON Lines file.

Most events describe a single exchange. These are removed from the older files, so that the remaining events, such as
rounds and alarms, are kept for months. Snapshots summarize the events before them, so that the time to read the status
does not depend on the size of the log.
"""

import errno
import json
import os
import re
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, suppress
from itertools import islice, pairwise
from pathlib import Path
from typing import Any, BinaryIO

from peer.events import Alarm, Event, ExchangeDone, Skip, Snapshot, record
from peer.events import EventRecord as EventRecord
from peer.system import runtime

LIMIT_BYTES = 8 << 20
KEPT_FILES = 7
COMPLETE_FILES = 3
"""Number of files, including the current one, that contain all events. The older ones form the archive."""

SNAPSHOT_BYTES = 128 << 10
"""A snapshot is written whenever the file has grown by this much."""

_PER_EXCHANGE = re.compile(f'"event": "({ExchangeDone.kind}|{Skip.kind})"'.encode())
_SNAPSHOT = re.compile(f'"event": "{Snapshot.kind}"'.encode())


class EventLog:
    """Thread-safe writer that appends events to a log file.

    Write errors are suppressed. If an alarm event cannot be written, the writer tries again when the next event is
    logged. Only the latest alarm of each kind is kept for this retry.

    Args:
        path: The log file.
        on_record: Callback that is invoked with each record, in the order in which the events are logged.
        limit_bytes: Size at which the file is rotated to PATH.1.
        now: Function that returns the current Unix time.
        summarize: Function that computes the content of a snapshot from the result of `read_recent`. If it is given,
            each new file begins with a snapshot, and another follows every `SNAPSHOT_BYTES`. Snapshots are not passed
            to `on_record`.

    Attributes:
        alarms: The kinds of the alarms that are on.
    """

    def __init__(
        self,
        path: Path,
        on_record: Callable[[EventRecord], None] | None = None,
        limit_bytes: int = LIMIT_BYTES,
        now: Callable[[], float] = runtime.time,
        summarize: Callable[[Iterable[EventRecord]], dict[str, Any]] | None = None,
    ) -> None:
        self._path = path
        self._on_record = on_record
        self._limit_bytes = limit_bytes
        self._now = now
        self._summarize = summarize
        self._lock = threading.Lock()
        self._file: int | None = None
        self._pending_alarms: dict[str, EventRecord] = {}
        self.alarms = frozenset[str]()

    def write(self, event: Event) -> None:
        """Append an event to the log. Write errors are suppressed."""
        with self._lock:
            entry = record(event, self._now())
            if isinstance(event, Alarm):
                self.alarms = self.alarms | {event.what} if event.on else self.alarms - {event.what}
            try:
                self._append(entry)
                self._pending_alarms.clear()
            except OSError:
                if isinstance(event, Alarm):
                    self._pending_alarms[event.what] = entry
                self._close_file()
            if self._on_record is not None:
                self._on_record(entry)

    def close(self) -> None:
        """Close the file if it is open. A later write reopens the file."""
        with self._lock:
            self._close_file()

    def _append(self, entry: EventRecord) -> None:
        data = b"".join(_line(each) for each in [*self._pending_alarms.values(), entry])
        file = self._open()
        size_bytes = os.fstat(file).st_size
        end_bytes = size_bytes + len(data)
        if end_bytes > self._limit_bytes or end_bytes // SNAPSHOT_BYTES > size_bytes // SNAPSHOT_BYTES:
            data = self._take_snapshot() + data
        if size_bytes and size_bytes + len(data) > self._limit_bytes:
            self._rotate()
            file, size_bytes = self._open(), 0
        elif size_bytes and os.pread(file, 1, size_bytes - 1) != b"\n":
            data = b"\n" + data  # Terminate the incomplete line left by a killed daemon.
        if os.write(file, data) != len(data):
            os.ftruncate(file, size_bytes)
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def _take_snapshot(self) -> bytes:
        """Return the line of a snapshot, or nothing if a damaged event prevents it, which must not stop the peer."""
        if self._summarize is not None:
            with suppress(LookupError, TypeError, ValueError):
                return _line(record(Snapshot(self._summarize(read_recent(self._path))), self._now()))
        return b""

    def _open(self) -> int:
        if self._file is None:
            self._file = _open_to_append(self._path)
        return self._file

    def _rotate(self) -> None:
        self._close_file()
        names = log_files(self._path)
        complete, archive = names[:COMPLETE_FILES], names[COMPLETE_FILES:]
        kept = b""
        with suppress(FileNotFoundError), complete[-1].open("rb") as oldest:
            kept = b"".join(line for line in oldest if not (_PER_EXCHANGE.search(line) or _SNAPSHOT.search(line)))
        _shift_files(complete)  # This comes first, because it frees space on a full disk.
        if archive[0].exists() and archive[0].stat().st_size + len(kept) > self._limit_bytes:
            _shift_files(archive)
        if kept:
            with open(_open_to_append(archive[0]), "ab") as file:
                file.write(kept)

    def _close_file(self) -> None:
        if self._file is not None:
            os.close(self._file)
            self._file = None


class Tail:
    """Incremental reader that follows a growing log across file rotations."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._inode = -1
        self._offset = 0
        self._line = b""

    def new(self, with_exchanges: bool = True) -> Iterator[EventRecord]:
        """Yield the events written since the last call. The first call yields the whole log."""
        for line in self._new_lines():
            if (with_exchanges or not _PER_EXCHANGE.search(line)) and (entry := _parse(line)) is not None:
                yield entry

    def skip_to_snapshot(self) -> list[EventRecord]:
        """Continue after the last snapshot, and return a list with it. If none is recent, nothing is skipped."""
        for path in log_files(self._path)[:2]:  # The current file is empty for a moment after a rotation.
            with suppress(FileNotFoundError, NotADirectoryError, IsADirectoryError), path.open("rb") as file:
                stat = os.fstat(file.fileno())
                file.seek(max(0, stat.st_size - 2 * SNAPSHOT_BYTES))
                lines = file.readlines()
                offset = file.tell()
                for line in reversed(lines):
                    if _SNAPSHOT.search(line) and line.endswith(b"\n") and (entry := _parse(line)) is not None:
                        self._inode = stat.st_ino
                        self._offset = offset
                        self._line = line
                        return [entry]
                    offset -= len(line)
        return []

    def _new_lines(self) -> Iterator[bytes]:
        with ExitStack() as stack:
            unread: dict[int, BinaryIO] = {}
            # Open the newest file first, so that no file is missed if the log is rotated concurrently.
            for path in log_files(self._path):
                with suppress(FileNotFoundError, NotADirectoryError, IsADirectoryError):
                    file: BinaryIO = stack.enter_context(path.open("rb"))
                    unread[os.fstat(file.fileno()).st_ino] = file
                    if self._is_current(file):
                        file.seek(self._offset)
                        break
            else:
                if self._line:  # This reader has fallen behind, and has already seen a part of the archive.
                    unread = dict(islice(unread.items(), COMPLETE_FILES))
            for inode, file in reversed(unread.items()):
                offset = file.tell()
                while (line := file.readline()).endswith(b"\n"):  # An incomplete line is read again on the next call.
                    offset += len(line)
                    self._inode = inode
                    self._offset = offset
                    self._line = line
                    yield line

    def _is_current(self, file: BinaryIO) -> bool:
        """Return whether the most recently read line came from `file`.

        Because inode numbers can be reused, this method checks both the inode and the contents of the line.
        """
        line = os.pread(file.fileno(), len(self._line), self._offset - len(self._line))
        return (os.fstat(file.fileno()).st_ino, line) == (self._inode, self._line)


def read(path: Path) -> Iterator[EventRecord]:
    """Yield all events of a log, including its rotated files, oldest first. Malformed lines are skipped."""
    return Tail(path).new()


def read_recent(path: Path) -> Iterator[EventRecord]:
    """Yield the last snapshot and the events after it, or all events if there is no recent snapshot."""
    tail = Tail(path)
    yield from tail.skip_to_snapshot()
    yield from tail.new()


def read_history(path: Path) -> Iterator[EventRecord]:
    """Like `read`, but without the events of single exchanges, which take most of the time to parse."""
    return Tail(path).new(with_exchanges=False)


def log_files(path: Path) -> list[Path]:
    """Return the paths of the current log file and its rotated files, newest first."""
    return [path, *(path.with_name(f"{path.name}.{number}") for number in range(1, KEPT_FILES + 1))]


def _open_to_append(path: Path) -> int:
    return os.open(path, os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)


def _shift_files(names: list[Path]) -> None:
    """Give each file the next name in the list, which overwrites the last file."""
    for older, newer in pairwise(reversed(names)):
        if newer.exists():
            newer.replace(older)


def _line(entry: EventRecord) -> bytes:
    return json.dumps(entry, allow_nan=False).encode() + b"\n"


def _parse(line: bytes) -> EventRecord | None:
    try:
        entry = json.loads(line)
    except ValueError:
        return None
    return entry if isinstance(entry, dict) and {"event", "time"} <= entry.keys() else None
