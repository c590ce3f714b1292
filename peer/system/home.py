"""A peer's home folder: the paths of its files, and its pause flag. `peer.system.lease` locks it."""

import os
import shlex
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from peer.errors import ConfigError
from peer.system import files, formats, toml
from peer.system.lease import Lease, LockHolder

HOME = Path("~/.peerloom")
"""Default data directory."""

BOOTSTRAP_HOME = HOME / "bootstrap"

RUN_FILE = "run.toml"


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
        self.lease = Lease(self.lock_file, self.checked_access)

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

        See `Lease.hold`. The lock is reentrant for the same `Home` instance, so the ids can be supplied by an inner
        call once they are known.

        Raises:
            ConfigError: If another daemon holds the lock.
        """
        if self.lease.is_held:
            self.lease.set_ids(run_id, peer_id)
            yield
            return
        self.create()
        with self.lease.hold(run_id, peer_id):
            formats.migrate_home(self.path)
            yield

    def holder(self) -> LockHolder | None:
        """Return the current or most recent holder of the lock, or None if the home folder has never been locked."""
        return self.lease.find_holder()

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
        except OSError, ValueError:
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
