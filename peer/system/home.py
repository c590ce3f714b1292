"""A peer's home folder, which stores its data.

This module manages the pause flag, the paths within the home folder, and the lock that prevents two daemons from using
the same folder.

The lock is a `flock`, which the kernel releases when its holder dies. Many cluster file systems enforce it only within
one host, so the lock file also names the holder's host, and other hosts treat it as a lease that the holder renews.
"""

from __future__ import annotations

import fcntl
import json
import logging
import os
import shlex
import socket
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from threading import Event, Thread

from peer.errors import ConfigError
from peer.system import files, formats, runtime, toml

HOME = Path("~/.peerloom")
"""Default data directory."""

BOOTSTRAP_HOME = HOME / "bootstrap"

RUN_FILE = "run.toml"

LOCK_RETRY_S = 1.0
"""Timeout for acquiring the lock on a home folder, in seconds.

Waiting is necessary because `Home.holder` also acquires the lock briefly.
"""

RENEW_S = 1.0
"""Interval at which the holder of the lock calls `Home.renew_lock`, in seconds."""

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
        renewed: Unix time at which the process last called `Home.renew_lock`.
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


class Home:
    """The data directory of a peer.

    The constructor does not access the disk. The directory is created by `create` or `lock`.
    """

    def __init__(self, path: str | Path) -> None:
        self.path = files.expand_user(path)
        self.identity_key = self.path / "identity.key"
        self.invited = self.path / "invited"  # exists if the identity is that of an invitation
        self.joined = self.path / "joined"  # see `expect_history`
        self.new_run = self.path / "new-run"  # see `peer.node.new_run`
        self.link_attempt = self.path / "link-attempt"  # exists if a link was given, but no run has been stored
        self.checkpoints = self.path / "checkpoints"
        self.events = self.path / "events.jsonl"
        self.config = self.path / "config.toml"
        self.inputs = self.path / "inputs.json"
        self.environment = self.path / "environment.json"  # see `peer.system.environment`
        self.baseline = self.path / "baseline.json"  # see `peer.lm.daemon.improvement`
        self.manifest = self.path / RUN_FILE
        self.definition = self.path / "definition.json"  # see `Run.load_definition`
        self.cache = self.path / "cache"
        self.lock_file = self.path / "lock"
        self.swarm = self.path / "swarm.json"
        self.traffic = self.path / "traffic.json"
        self.samples = self.path / "samples.json"
        self.pause_file = self.path / "paused"
        self.address = self.path / "address"
        self.link = self.path / "link"  # the link of a public node
        self.organizer_key = self.path / "organizer.key"
        self.rollback = self.path / "rollback"
        self.history = self.path / "history.json"  # see `peer.replica.checkpoints.history`
        self.shapes = self.path / "shapes"  # see `peer.statesync.model_shapes`
        self.download = self.path / "state.part"
        self._lock: _HeldLock | None = None

    @property
    def option(self) -> str:
        """The CLI option that selects this folder (" --home FOLDER"), or an empty string for the default folder."""
        return "" if self.path == HOME.expanduser() else f" --home {shlex.quote(str(self.path))}"

    @property
    def is_running(self) -> bool:
        """Whether a process holds the lock on this home folder."""
        holder = self.holder()
        return holder is not None and holder.live

    @property
    def is_library(self) -> bool:
        """Whether the run is trained by a user script rather than by `peer join`.

        This property is True if the manifest does not specify a model.
        """
        try:
            return "model" not in toml.parse(toml.read(self.manifest))
        except ConfigError:
            return False

    @property
    def start_advice(self) -> str:
        """Message text that explains how to start the peer that uses this home folder."""
        return "start your training script" if self.is_library else f"start it with: peer join{self.option}"

    def amendment(self, run_id: str) -> Path:
        """Return the path of a run's amendment. An organizer's home folder can store amendments for several runs."""
        return self.path / f"amendment-{run_id}"

    @property
    def is_restored(self) -> bool:
        """Whether the folder has an organizer key, but no record of a run that the key has signed."""
        return self.organizer_key.exists() and not any(self.path.glob(self.amendment("*").name))

    def expect_history(self) -> None:
        """Record that this home's run was started elsewhere, so that its peer does not start from round 0 alone."""
        with self.checked_access():
            self.joined.touch()

    def create(self) -> None:
        """Create the directory and make it accessible only to its owner.

        Raises:
            ConfigError: If the directory cannot be created, is not writable, or belongs to a later release.
        """
        formats.check_home(self.path)
        with self.checked_access():
            self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
            tempfile.TemporaryFile(dir=self.path).close()

    def check_format(self) -> None:
        """Raise `NewerFormat` if a later release has migrated this home. Only one file is read."""
        formats.HOME.check(self.path / formats.HOME_FILE)

    def check_trained(self, advice: str = "") -> None:
        """Check that this home folder has been used for training.

        Args:
            advice: Text to append to the error message.

        Raises:
            ConfigError: If no peer has used this home folder for training, or if it belongs to a later release.
        """
        self.check_format()
        if not os.path.exists(self.manifest):  # Path.exists raises if the folder is inaccessible
            raise ConfigError(
                f"no peer has trained in home '{self.path}' yet; start one with: peer join, or select a home with "
                f"--home{advice}"
            )

    @contextmanager
    def lock(self, run_id: str = "", peer_id: str = "") -> Iterator[None]:
        """Acquire an exclusive lock on the home folder, and migrate the files that an earlier release has written.

        The kernel releases the lock when the process exits, even if the process is killed. If the previous holder was
        killed on another host, this method waits for up to `LEASE_S` seconds. The lock is reentrant for the same `Home`
        instance, so the ids can be supplied by an inner call once they are known.

        Raises:
            ConfigError: If another daemon holds the lock.
        """
        if self._lock is not None:
            if run_id and self._lock.ids != (run_id, peer_id):
                if self.lost:
                    raise self.lost_error()
                with self.checked_access():
                    self._lock.write(run_id, peer_id)
                self.renew_lock()
            yield
            return
        self.create()
        with self.checked_access():
            file = os.open(self.lock_file, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        _held_locks.add(file)
        try:
            with self.checked_access(), open(file, "rb", closefd=False) as opened:
                try:
                    files.lock_file(opened, LOCK_RETRY_S)
                except ConfigError:
                    raise self.in_use(self.holder()) from None
                previous = self._wait_for_lease()
                with files.exclusive_marker(self.lock_file.with_suffix(".claim")):
                    self._check_unclaimed(self._read_holder(), previous)
                    self._lock = _HeldLock(file, self._is_flocked(), run_id, peer_id)
            self.renew_lock()
            formats.migrate_home(self.path)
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
            raise self.in_use(latest)

    def renew_lock(self) -> None:
        """Record that the holder of the lock is responsive.

        Only the modification time of the lock file changes, so this also works if the disk is full.
        """
        now_s = runtime.time()
        with suppress(OSError):
            os.utime(self.lock_file, (now_s, now_s))

    @contextmanager
    def renewing_lock(self) -> Iterator[None]:
        """Renew the lock in a background thread, for blocking work that has no event loop."""
        done = Event()

        def renew() -> None:
            while not done.wait(RENEW_S):
                self.renew_lock()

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
            with open(self.lock_file, "rb", buffering=0) as file:
                is_same_file = os.path.samestat(self._lock.stat, os.fstat(file.fileno()))
                return not is_same_file or file.read() != self._lock.content
        except (FileNotFoundError, NotADirectoryError):
            return True
        except OSError:
            # This may be a transient disk error.
            return False

    def holder(self) -> LockHolder | None:
        """Return the current or most recent holder of the lock, or None if the home folder has never been locked."""
        if (holder := self._read_holder()) is None:
            return None
        is_leased = holder.has_lease and runtime.time() - holder.renewed < LEASE_S
        return replace(holder, live=is_leased or self._is_flocked())

    def _is_flocked(self) -> bool:
        with self.checked_access(), suppress(FileNotFoundError), self.lock_file.open("rb") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                return True
        return False

    def _read_holder(self) -> LockHolder | None:
        """Read the lock file without determining `live`. Unlike `stat`, opening a file bypasses NFS's cache."""
        missing_or_empty = suppress(FileNotFoundError, NotADirectoryError, ValueError, TypeError)
        with self.checked_access(), missing_or_empty, self.lock_file.open("rb") as file:
            return LockHolder(**json.load(file), live=False, renewed=os.fstat(file.fileno()).st_mtime)
        return None

    def write_address(self, address: str) -> None:
        """Write the address of a bootstrap node to a file so that scripts can read it.

        Raises:
            ConfigError: If the file cannot be written.
        """
        with self.checked_access():
            files.write_atomically(self.address, f"{address}\n".encode())

    def read_address(self) -> str:
        """Return the address written by a bootstrap node, or an empty string if there is none."""
        try:
            return self.address.read_text().strip()
        except (OSError, ValueError):
            return ""

    def write_link(self, link: str) -> None:
        """Save the link of a public node for its next start, or remove it if `link` is empty.

        Raises:
            ConfigError: If the file cannot be written.
        """
        with self.checked_access():
            if not link:
                self.link.unlink(missing_ok=True)
            elif link != self.read_link():
                files.write_atomically(self.link, f"{link}\n".encode(), private=True)

    def read_link(self) -> str:
        """Return the saved link of a public node, or an empty string if there is none.

        Raises:
            ConfigError: If the file cannot be read.
        """
        with self.checked_access(), suppress(FileNotFoundError, NotADirectoryError):
            return self.link.read_text(errors="replace").strip()
        return ""

    def in_use(self, holder: LockHolder | None) -> ConfigError:
        """Return the error to raise when another daemon has locked the home folder."""
        if holder is not None and (holder.host, holder.pid) == (socket.gethostname(), os.getppid()):
            return ConfigError(
                f"home '{self.path}' is in use by the parent of this process. The workers of a data loader run the "
                'script again, so put its code under `if __name__ == "__main__":`'
            )
        daemon = f"the daemon with process id {holder.pid} on {holder.host}" if holder else "another daemon"
        return ConfigError(
            f"home '{self.path}' is in use by {daemon}; stop that daemon first (with Ctrl-C or kill), or "
            "select a separate folder with --home"
        )

    def lost_error(self) -> ConfigError:
        """Return the error to raise when the home folder is `lost`."""
        if (holder := self._read_holder()) is not None and holder.has_lease:
            return ConfigError(
                f"home '{self.path}' was taken over by process {holder.pid} on {holder.host} while this peer was not "
                "responding; exiting without saving. Give each peer its own folder with --home"
            )
        return ConfigError(
            f"home '{self.path}' was removed or moved while this peer was running; exiting without saving. Stop the "
            "peer before moving its home, then pass the new folder with --home"
        )

    @contextmanager
    def checked_access(self) -> Iterator[None]:
        """Context manager that converts an `OSError` to a `ConfigError` with a suggested remedy."""
        try:
            yield
        except (FileExistsError, NotADirectoryError) as error:
            raise ConfigError(f"home '{self.path}' is not a folder. Use --home to select a folder.") from error
        except OSError as error:
            why = files.disk_error_advice(error, self.path)
            raise ConfigError(f"cannot use home '{self.path}': {why}. Use --home to select another folder.") from error

    @property
    def paused_s(self) -> float | None:
        """Unix time at which the peer was paused, or None if it is not paused."""
        try:
            return os.stat(self.pause_file).st_mtime
        except OSError:
            return None

    def pause(self) -> None:
        """Set the pause flag, which also applies to daemons that start later."""
        with self.checked_access():
            self.pause_file.touch(0o600)

    def resume(self) -> bool:
        """Clear the pause flag and return whether it was previously set."""
        with self.checked_access(), suppress(FileNotFoundError, NotADirectoryError):
            self.pause_file.unlink()
            return True
        return False
