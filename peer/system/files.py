"""Atomic writes, disk errors, and bounds for values that were read from files."""

from __future__ import annotations

import errno
import fcntl
import os
import re
import shutil
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Any

from peer.errors import ConfigError
from peer.units import size

FULL = (errno.ENOSPC, errno.EDQUOT)
"""Error numbers of a full disk."""

MIN_FREE_BYTES = 64 << 10
"""Minimum free space for writing a log line reliably."""

SCRATCH_PREFIX = "peer-scratch-"

MAX_LEVELS = 32
"""Maximum nesting depth of tables and lists, well below Python's recursion limit."""

MAX_BITS = 128
"""Maximum bit length of an integer, so that it converts to float without overflow."""


def expand_user(path: str | Path) -> Path:
    """Expand a leading ~ or ~USER; raises `ConfigError` for an unknown user."""
    try:
        return Path(path).expanduser()
    except RuntimeError as error:
        raise ConfigError(f"'{path}' is in the home of an unknown user; check the name after ~") from error


def write_atomically(path: Path, data: bytes, lasting: bool = True, private: bool = False) -> None:
    """Replace a file atomically; raises OSError.

    Args:
        path: The file to write.
        data: The new content.
        lasting: Call fsync, so that the file survives a power failure.
        private: Make the file readable only by its owner.
    """
    fresh = path.with_suffix(".new")
    try:
        with fresh.open("wb") as file:
            if private:
                os.fchmod(file.fileno(), 0o600)
            file.write(data)
            if lasting:
                file.flush()
                os.fsync(file.fileno())
        fresh.replace(path)
    except OSError:
        with suppress(OSError):
            fresh.unlink()
        raise


@contextmanager
def system_errors(path: Path) -> Iterator[None]:
    """Convert safetensors' errors while writing to OSError with the system's error number."""
    from safetensors import SafetensorError  # imports numpy, which a bootstrap node does not need

    try:
        yield
    except SafetensorError as error:
        match = re.search(r"os error (\d+)", str(error))
        number = int(match[1]) if match else errno.EIO
        raise OSError(number, os.strerror(number), str(path)) from error


def free_bytes(folder: Path) -> int | None:
    """Return the free space of a folder's file system; None if unknown."""
    try:
        found = os.statvfs(folder)
    except OSError:
        return None
    return found.f_bavail * found.f_frsize if found.f_blocks else None


def disk_error(folder: Path) -> str:
    """Return an error message if a folder is not writable, otherwise an empty string."""
    if not os.access(folder, os.W_OK):
        return disk_error_advice(OSError(errno.EROFS, os.strerror(errno.EROFS)), folder)
    free = free_bytes(folder)
    if free is not None and free < MIN_FREE_BYTES:
        return disk_error_advice(OSError(errno.ENOSPC, os.strerror(errno.ENOSPC)), folder)
    return ""


def disk_error_advice(error: OSError, folder: Path, needed_bytes: int = 0) -> str:
    """Return the cause of a disk error and what to do about it, as a clause of a message."""
    if error.errno not in FULL:
        return f"{error.strerror}; make '{folder}' writable"
    needed = f": {size(needed_bytes)} are needed" if needed_bytes else ""
    return f"the disk is full; free some space for '{folder}'{needed}"


def check_bounds(value: Any, levels: int = MAX_LEVELS) -> None:
    """Raise `ConfigError` for excessive nesting, oversized integers, or NUL characters (invalid in file names)."""
    if isinstance(value, dict | list):
        if not levels:
            raise ConfigError(f"values are nested more than {MAX_LEVELS} deep")
        for inner in value.values() if isinstance(value, dict) else value:
            check_bounds(inner, levels - 1)
    elif isinstance(value, int) and value.bit_length() > MAX_BITS:
        raise ConfigError(f"a number has {value.bit_length()} bits; the maximum is {MAX_BITS}")
    elif isinstance(value, str) and "\0" in value:
        raise ConfigError("a string contains the character NUL; remove it")


def lock_file(file: IO[bytes], timeout_s: float = 300.0) -> None:
    """Lock an open file exclusively until it is closed; raises `ConfigError` if it stays locked for `timeout_s`."""
    deadline_s = time.monotonic() + timeout_s
    while time.monotonic() < deadline_s:
        with suppress(BlockingIOError):
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return
        time.sleep(0.05)
    raise ConfigError(f"another process has locked '{file.name}' for {timeout_s:g} s; stop that process and retry")


@contextmanager
def scratch_folder(parent: str | None = None) -> Iterator[Path]:
    """Yield a private temporary folder, and remove those left by killed processes. A folder in use is locked."""
    new = Path(tempfile.mkdtemp(dir=parent))
    folder = new.with_name(SCRATCH_PREFIX + new.name[-8:])
    with _open_folder(new) as lock:
        with suppress(OSError):  # on a file system without locks nothing is removed below
            fcntl.flock(lock, fcntl.LOCK_SH)
        new.rename(folder)  # other processes see the folder only after it is locked
        try:
            for other in folder.parent.glob(SCRATCH_PREFIX + 8 * "?"):
                with suppress(OSError), _open_folder(other) as probe:
                    fcntl.flock(probe, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    shutil.rmtree(other)
            yield folder
        finally:
            shutil.rmtree(folder, ignore_errors=True)


@contextmanager
def _open_folder(path: Path) -> Iterator[int]:
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        yield descriptor
    finally:
        os.close(descriptor)
