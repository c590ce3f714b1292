"""The lock that prevents two daemons from using the same home folder.

The lock is a `flock`, which the kernel releases when its holder dies. Many cluster file systems enforce it only within
one host, so the lock file also names the holder's host, and other hosts treat it as a lease that the holder renews.
"""

import fcntl
import json
import logging
import os
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from threading import Event, Thread

lazy import psutil

from peer.errors import ConfigError
from peer.system import files, runtime

LOCK_RETRY_S = 1.0
"""Timeout for acquiring the lock on a home folder, in seconds.

Waiting is necessary because `Lease.find_holder` also acquires the lock briefly.
"""

RENEW_S = 1.0
"""Interval at which the holder of the lock calls `Lease.renew`, in seconds."""

LEASE_S = 60.0
"""A holder on another host counts as dead if it has not renewed the lock for this many seconds."""

MIN_WATCH_S = 5.0
"""Seconds for which even an expired lease is watched for a renewal, because the clocks of two hosts may differ."""

RECORD_BYTES = 512
"""Size of the lock file. Each record overwrites the previous one in place, which also works on a full disk."""

logger = logging.getLogger(__name__)

_held_locks: set[int] = set()


def _close_inherited_locks() -> None:
    """Prevent a forked worker from holding the lock after its parent is killed."""
    while _held_locks:
        os.close(_held_locks.pop())


os.register_at_fork(after_in_child=_close_inherited_locks)


@dataclass(frozen=True)
class LockHolder:
    """The process that currently holds, or most recently held, the lock on a home folder.

    Attributes:
        host: Name of the machine on which the process runs.
        started: Unix time at which the process acquired the lock.
        live: Whether the process still holds the lock. A suspended or hung process also does, but for other hosts
            only until `LEASE_S` has passed.
        renewed: Unix time at which the process last called `Lease.renew`.
        released: Whether the process has given up the lock. A killed process has not.
        has_flock: Whether the file system enforces `flock` at least on the holder's host. Some grant every request.
    """

    pid: int
    host: str
    started: float
    run_id: str
    peer_id: str
    live: bool
    renewed: float
    released: bool
    has_flock: bool

    @property
    def has_lease(self) -> bool:
        """Whether only its renewals can show that the process still holds the lock. The lease may have expired."""
        return not self.released and (self.host != socket.gethostname() or not self.has_flock)


class _HeldLock:
    """The open lock file of the process that holds it."""

    def __init__(self, descriptor: int, has_flock: bool, run_id: str, peer_id: str) -> None:
        self._descriptor = descriptor
        self._has_flock = has_flock
        self.stat = os.fstat(descriptor)
        self.write(run_id, peer_id)

    def write(self, run_id: str, peer_id: str) -> None:
        """Name this process as the holder."""
        self.ids = (run_id, peer_id)
        process = {"pid": os.getpid(), "host": socket.gethostname(), "started": runtime.time()}
        self._record = {**process, "run_id": run_id, "peer_id": peer_id, "has_flock": self._has_flock}
        self._store(released=False)

    def release(self) -> None:
        """Tell other hosts that they need not wait for the lease to expire."""
        self._store(released=True)

    def _store(self, released: bool) -> None:
        self.content = json.dumps({**self._record, "released": released}).encode().ljust(RECORD_BYTES)
        os.pwrite(self._descriptor, self.content, 0)
        os.ftruncate(self._descriptor, len(self.content))
        os.close(os.dup(self._descriptor))  # NFS sends written data to its server when a descriptor is closed.


class Lease:
    """The lock of one home folder. Any process may look at it, and at most one holds it.

    Args:
        path: The lock file, which lies in the home folder.
        checked_access: See `Home.checked_access`.
    """

    def __init__(self, path: Path, checked_access: Callable[[], AbstractContextManager[None]]) -> None:
        self._path = path
        self._home = path.parent
        self._checked_access = checked_access
        self._lock: _HeldLock | None = None

    @property
    def is_held(self) -> bool:
        """Whether `hold` is in effect. The lock may have been `lost`."""
        return self._lock is not None

    def set_ids(self, run_id: str, peer_id: str) -> None:
        """Name the run and the peer in the lock that is held, unless `run_id` is empty."""
        assert self._lock is not None
        if run_id and self._lock.ids != (run_id, peer_id):
            if self.lost:
                raise self.lost_error()
            with self._checked_access():
                self._lock.write(run_id, peer_id)
            self.renew()

    @contextmanager
    def hold(self, run_id: str, peer_id: str) -> Iterator[None]:
        """Acquire the lock for the duration of a block.

        The kernel releases the lock when the process exits, even if the process is killed. If the previous holder was
        killed on another host, this method waits for up to `LEASE_S` seconds.

        Raises:
            ConfigError: If another daemon holds the lock.
        """
        with self._checked_access():
            file = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        _held_locks.add(file)
        try:
            with self._checked_access(), open(file, "rb", closefd=False) as opened:
                try:
                    files.lock_file(opened, LOCK_RETRY_S)
                except ConfigError:
                    raise self._in_use_error(self.find_holder()) from None
                previous = self._wait_for_lease()
                with files.exclusive_marker(self._path.with_suffix(".claim")):
                    self._check_unclaimed(self._read_holder(), previous)
                    self._lock = _HeldLock(file, self._is_flocked(), run_id, peer_id)
            self.renew()
            yield
        finally:
            if file in _held_locks and self._lock is not None and not self.lost:
                with suppress(OSError):
                    self._lock.release()
            self._lock = None
            if file in _held_locks:
                _held_locks.remove(file)
                # The file system may not support locks.
                with suppress(OSError):
                    fcntl.flock(file, fcntl.LOCK_UN)
                os.close(file)

    def _wait_for_lease(self) -> LockHolder | None:
        """Wait until no other host holds the lock, and return the last holder.

        Raises:
            ConfigError: If a holder on another host renews the lock.
        """
        holder = self._read_holder()
        if holder is None or not holder.has_lease:
            return holder
        wait_s = min(max(holder.renewed + LEASE_S - runtime.time(), MIN_WATCH_S), LEASE_S)
        logger.info("checking for up to %.0f s whether a peer on %s still uses this home", wait_s, holder.host)
        deadline_s = time.monotonic() + wait_s
        while (latest := self._read_holder()) == holder and time.monotonic() < deadline_s:
            time.sleep(files.POLL_S)
        self._check_unclaimed(latest, holder)
        return latest

    def _check_unclaimed(self, latest: LockHolder | None, earlier: LockHolder | None) -> None:
        if latest is not None and latest != earlier and latest.has_lease:
            raise self._in_use_error(latest)

    def renew(self) -> None:
        """Record that the holder of the lock is responsive.

        Only the modification time of the lock file changes, so this also works if the disk is full.
        """
        now_s = runtime.time()
        with suppress(OSError):
            os.utime(self._path, (now_s, now_s))

    @contextmanager
    def renewing(self) -> Iterator[None]:
        """Renew the lock in a background thread, for blocking work that has no event loop."""
        done = Event()

        def renew() -> None:
            while not done.wait(RENEW_S):
                self.renew()

        thread = Thread(target=renew, name="lock renewal", daemon=True)
        thread.start()
        try:
            yield
        finally:
            done.set()
            thread.join()

    @property
    def lost(self) -> bool:
        """Whether the folder was removed, moved or taken over by another host while this process held the lock."""
        if self._lock is None:
            return False
        try:
            with open(self._path, "rb", buffering=0) as file:
                is_same_file = os.path.samestat(self._lock.stat, os.fstat(file.fileno()))
                return not is_same_file or file.read() != self._lock.content
        except FileNotFoundError, NotADirectoryError:
            return True
        except OSError:
            # This may be a transient disk error.
            return False

    def find_holder(self) -> LockHolder | None:
        """Return the current or most recent holder of the lock, or None if the home folder has never been locked."""
        if (holder := self._read_holder()) is None:
            return None
        is_leased = holder.has_lease and runtime.time() - holder.renewed < LEASE_S
        return replace(holder, live=is_leased or self._is_flocked())

    def _is_flocked(self) -> bool:
        with self._checked_access(), suppress(FileNotFoundError), self._path.open("rb") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                return True
        return False

    def _read_holder(self) -> LockHolder | None:
        """Read the lock file without determining `live`. Unlike `stat`, opening a file bypasses NFS's cache."""
        missing_or_empty = suppress(FileNotFoundError, NotADirectoryError, ValueError, TypeError)
        with self._checked_access(), missing_or_empty, self._path.open("rb") as file:
            return LockHolder(**json.load(file), live=False, renewed=os.fstat(file.fileno()).st_mtime)
        return None

    def _in_use_error(self, holder: LockHolder | None) -> ConfigError:
        """Return the error to raise when another daemon has locked the home folder."""
        ancestors = {(socket.gethostname(), each.pid) for each in psutil.Process().parents()}
        if holder is not None and (holder.host, holder.pid) in ancestors:
            return ConfigError(
                f"home '{self._home}' is in use by the process that has started this one. The workers of a data loader "
                'run the script again, so put its code under `if __name__ == "__main__":`'
            )
        daemon = f"the daemon with process id {holder.pid} on {holder.host}" if holder else "another daemon"
        return ConfigError(
            f"home '{self._home}' is in use by {daemon}; stop that daemon first (with Ctrl-C or kill), or "
            "select a separate folder with --home"
        )

    def lost_error(self) -> ConfigError:
        """Return the error to raise when the home folder is `lost`."""
        if (holder := self._read_holder()) is not None and holder.has_lease:
            return ConfigError(
                f"home '{self._home}' was taken over by process {holder.pid} on {holder.host} while this peer was not "
                "responding; exiting without saving. Give each peer its own folder with --home"
            )
        return ConfigError(
            f"home '{self._home}' was removed or moved while this peer was running; exiting without saving. Stop the "
            "peer before moving its home, then pass the new folder with --home"
        )
