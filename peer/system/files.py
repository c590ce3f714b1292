"""Utilities for atomic writes, disk error handling, and validation of values read from files."""

import errno
import fcntl
import hashlib
import os
import re
import resource
import shutil
import socket
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Any

lazy from safetensors import SafetensorError

from peer.errors import ConfigError
from peer.system.units import size

FULL = (errno.ENOSPC, errno.EDQUOT)
"""Error codes that indicate a full disk or an exceeded quota."""

UNSUPPORTED = (errno.ENOSYS, errno.EOPNOTSUPP, errno.ENOLCK)
"""Error codes with which a mounted drive or a network file system reports a feature that it lacks."""

MIN_FREE_BYTES = 64 << 10
"""Minimum free disk space, in bytes, that is required to write a log line reliably."""

MEMORY_FOLDER = "/dev/shm"
MIN_MEMORY_FOLDER_BYTES = 2**32
"""Free space below which `MEMORY_FOLDER` is not used. Containers have only 64 MB by default."""

POLL_S = 0.05

STALE_MARKER_S = 10.0
"""Seconds after which `exclusive_marker` assumes that a marker was left behind by a killed process."""

MAX_LEVELS = 32
"""Maximum nesting depth of tables and lists. This value is well below Python's recursion limit."""

MAX_BITS = 128
"""Maximum bit length of an integer. This limit ensures that integers can be converted to float without overflow."""

MAX_OPEN_FILES = 8192
"""Each connection needs a file descriptor, and the default limit is often 1024 or 256."""


def expand_user(path: str | Path) -> Path:
    """Expand a leading ~ or ~USER in a path.

    Raises:
        ConfigError: If the user does not exist.
    """
    try:
        return Path(path).expanduser()
    except RuntimeError as error:
        raise ConfigError(f"'{path}' refers to an unknown user; check the user name after ~") from error


@contextmanager
def if_supported() -> Iterator[None]:
    """Context manager that ignores the error of a file system that lacks an optional feature, such as permissions."""
    try:
        yield
    except OSError as error:
        if error.errno not in (*UNSUPPORTED, errno.EPERM, errno.EINVAL):
            raise


def sync(descriptor: int) -> None:
    """Write an open file or folder to the disk, if its file system can be asked to."""
    with if_supported():
        os.fsync(descriptor)


def write_atomically(path: Path, data: bytes, lasting: bool = True, private: bool = False) -> None:
    """Write a file atomically, replacing any existing file.

    Args:
        path: The file to write.
        data: The new content.
        lasting: Whether to call fsync so that the file survives a power failure.
        private: Whether to make the file readable only by its owner.

    Raises:
        OSError: If the file cannot be written.
    """
    fresh = path.with_suffix(".new")
    try:
        with fresh.open("wb") as file:
            if private:
                with if_supported():
                    os.fchmod(file.fileno(), 0o600)
            file.write(data)
            if lasting:
                file.flush()
                sync(file.fileno())
        fresh.replace(path)
    except OSError:
        with suppress(OSError):
            fresh.unlink()
        raise


@contextmanager
def system_errors(path: Path) -> Iterator[None]:
    """Context manager that converts a safetensors write error to an `OSError` with the original error code."""
    try:
        yield
    except SafetensorError as error:
        match = re.search(r"os error (\d+)", str(error))
        number = int(match[1]) if match else errno.EIO
        raise OSError(number, os.strerror(number), str(path)) from error


def free_bytes(folder: Path) -> int | None:
    """Return the number of free bytes on a folder's file system, or None if it cannot be determined."""
    try:
        found = os.statvfs(folder)
    except OSError:
        return None
    return found.f_bavail * found.f_frsize if found.f_blocks else None


def find_memory_folder() -> str | None:
    """Return a folder in memory for small temporary files, or None if there is none or the user has set TMPDIR."""
    if "TMPDIR" in os.environ or not os.access(MEMORY_FOLDER, os.W_OK):
        return None
    return MEMORY_FOLDER if (free_bytes(Path(MEMORY_FOLDER)) or 0) >= MIN_MEMORY_FOLDER_BYTES else None


def disk_error(folder: Path) -> str:
    """Return an error message if a folder is not writable, or an empty string otherwise."""
    if not os.access(folder, os.W_OK):
        return disk_error_advice(OSError(errno.EROFS, os.strerror(errno.EROFS)), folder)
    free = free_bytes(folder)
    if free is not None and free < MIN_FREE_BYTES:
        return disk_error_advice(OSError(errno.ENOSPC, os.strerror(errno.ENOSPC)), folder)
    return ""


def disk_error_advice(error: OSError, folder: Path, needed_bytes: int = 0) -> str:
    """Describe a disk error and its remedy, for use in an error message."""
    if error.errno in UNSUPPORTED:
        return f"the file system of '{folder}' lacks a feature such as file locks ({error.strerror}); use a local disk"
    if error.errno not in FULL:
        return f"{error.strerror}; make '{folder}' writable"
    needed = f": {size(needed_bytes)} are needed" if needed_bytes else ""
    return f"the disk is full; free some space for '{folder}'{needed}"


def check_bounds(value: Any, levels: int = MAX_LEVELS) -> None:
    """Check that a parsed value is within safe limits.

    Raises:
        ConfigError: If the value is nested too deeply, or contains an oversized integer or a NUL character. NUL
            characters are rejected because they are invalid in file names.
    """
    if isinstance(value, dict | list):
        if not levels:
            raise ConfigError(f"values are nested more than {MAX_LEVELS} levels deep")
        for inner in value.values() if isinstance(value, dict) else value:
            check_bounds(inner, levels - 1)
    elif isinstance(value, int) and value.bit_length() > MAX_BITS:
        raise ConfigError(f"a number has {value.bit_length()} bits; the maximum is {MAX_BITS}")
    elif isinstance(value, str) and "\0" in value:
        raise ConfigError("a string contains a NUL character, which is not allowed")


def lock_file(file: IO[bytes], timeout_s: float = 300.0) -> None:
    """Acquire an exclusive lock on an open file. The lock is released when the file is closed.

    Raises:
        ConfigError: If the lock cannot be acquired within `timeout_s` seconds.
    """
    deadline_s = time.monotonic() + timeout_s
    while time.monotonic() < deadline_s:
        with suppress(BlockingIOError):
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return
        time.sleep(POLL_S)
    raise ConfigError(f"another process has locked '{file.name}' for {timeout_s:g} s; stop that process and retry")


@contextmanager
def exclusive_marker(path: Path) -> Iterator[None]:
    """Context manager that lets one process at a time run a short block, even if the processes are on different hosts.

    Creating a file is atomic on network file systems on which `flock` is not.
    """
    deadline_s = time.monotonic() + STALE_MARKER_S
    while time.monotonic() < deadline_s:
        with suppress(FileExistsError):
            path.touch(0o600, exist_ok=False)
            break
        time.sleep(POLL_S)
    try:
        yield
    finally:
        path.unlink(missing_ok=True)


@contextmanager
def scratch_folder(parent: str | None = None, is_shared: bool = True) -> Iterator[Path]:
    """Context manager that creates a private temporary folder.

    Temporary folders left behind by killed processes are also removed. Each folder is locked while in use so that other
    processes do not remove it.

    Args:
        parent: Where to create the folder. Defaults to the system's temporary folder.
        is_shared: Whether other hosts may be using `parent`. Their folders are then kept, because their locks may not
            be visible on this host.
    """
    # The name is short, because the path of a socket in this folder has a limited length.
    owner = hashlib.sha256(os.fsencode(socket.gethostname())).hexdigest()[:7] if is_shared else "scratch"
    prefix = f"peer-{owner}-"
    new = Path(tempfile.mkdtemp(dir=parent))
    folder = new.with_name(prefix + new.name[-8:])
    with _open_folder(new) as lock:
        with suppress(OSError):
            fcntl.flock(lock, fcntl.LOCK_SH)
        new.rename(folder)  # Rename the folder after locking it, so that other processes never find it unlocked.
        try:
            if not _is_unlocked(folder):  # Some file systems grant every lock.
                for other in filter(_is_unlocked, folder.parent.glob(prefix + 8 * "?")):
                    shutil.rmtree(other, ignore_errors=True)
            yield folder
        finally:
            shutil.rmtree(folder, ignore_errors=True)


def _is_unlocked(folder: Path) -> bool:
    with suppress(OSError), _open_folder(folder) as probe:
        fcntl.flock(probe, fcntl.LOCK_EX | fcntl.LOCK_NB)
        return True
    return False


@contextmanager
def _open_folder(path: Path) -> Iterator[int]:
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def raise_file_limit() -> None:
    """Allow this process `MAX_OPEN_FILES` open files, or as many as the system permits."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    limit = MAX_OPEN_FILES if hard == resource.RLIM_INFINITY else min(hard, MAX_OPEN_FILES)
    if soft != resource.RLIM_INFINITY and soft < limit:
        resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
