"""Resumable downloads of models into the Hugging Face cache.

huggingface_hub provides metadata, authentication, the HTTP client and the location of the cache. Its own download
functions are not used, because they discard a partial file, cannot be throttled, and run in threads that ignore Ctrl-C.

A file is written to blobs/CHECKSUM.partial, verified, and renamed. The snapshot's symlinks are created only when all
files are complete. See https://huggingface.co/docs/huggingface_hub/guides/manage-cache for the layout of the cache.
"""

from __future__ import annotations

import errno
import hashlib
import logging
import math
import os
import re
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Protocol, TypeVar

import huggingface_hub
from huggingface_hub import constants
from huggingface_hub.errors import (
    GatedRepoError,
    HfHubHTTPError,
    HFValidationError,
    OfflineModeIsEnabled,
    RepositoryNotFoundError,
)
from huggingface_hub.file_download import repo_folder_name
from huggingface_hub.utils import build_hf_headers, filter_repo_objects, hf_raise_for_status  # type: ignore[attr-defined]

from peer.errors import ConfigError, PeerError, Unreachable
from peer.lm.models.hub import network_errors, reason
from peer.system import files
from peer.system.progress import activity
from peer.system.units import duration, rate, size

IDLE_TIMEOUT_S = 20.0
RETRY_S = 1.0
MAX_RETRY_S = 60.0
MAX_OUTAGE_S = 3600.0
"""A download is abandoned after this many seconds without progress. It resumes when the command is run again."""

PROGRESS_S = 10.0
CHECKSUM_ATTEMPTS = 2
MAX_PAGES = 100
WEIGHTS = "*.safetensors"
SUBFOLDERS = ["*/*"]
"""Files in subfolders are skipped, because they hold the same model in other formats."""

_COMMIT = re.compile("[0-9a-f]{40}")
_CHECKSUM = re.compile("[0-9a-f]{40}|[0-9a-f]{64}")

T = TypeVar("T")
logger = logging.getLogger(__name__)


class Limits(Protocol):
    """The user's limits on downloads."""

    def wait(self) -> None:
        """Block until downloading is allowed."""

    def count(self, size_bytes: int) -> bool:
        """Record received bytes, block as needed to limit the rate, and return whether the download may continue."""

    def flush(self) -> None:
        """Save the count of received bytes."""


_limits: Limits | None = None


@contextmanager
def limited(limits: Limits) -> Iterator[None]:
    """Apply limits to all model downloads of this process while the context is active."""
    global _limits
    previous = _limits
    _limits = limits
    try:
        yield
    finally:
        _limits = previous


def current_limits() -> Limits | None:
    """Return the limits of the enclosing `limited` context, if any."""
    return _limits


class _Interrupted(Exception):
    """Raised when a request has failed in a way that a retry may fix."""


@dataclass(frozen=True)
class RemoteFile:
    """A file of a model repository.

    Attributes:
        checksum: The SHA-256 of a large (LFS) file, or the Git object id of a small one.
    """

    name: str
    size_bytes: int
    checksum: str

    def matches(self, path: Path) -> bool:
        """Return whether a local file has this file's checksum."""
        is_lfs = len(self.checksum) == 64
        digest = hashlib.sha256() if is_lfs else hashlib.sha1(b"blob %d\0" % self.size_bytes, usedforsecurity=False)
        with path.open("rb") as file:
            return hashlib.file_digest(file, lambda: digest).hexdigest() == self.checksum


class ModelDownload:
    """Downloads the files of one model that are missing from the cache.

    Args:
        name: The repository, as OWNER/NAME.
        revision: A branch, tag or commit.
        patterns: Glob patterns of the files to download.
        wait: Whether to wait for the Hub even if nothing has been received from it yet.
    """

    def __init__(self, name: str, revision: str, patterns: list[str], wait: bool = True) -> None:
        self._name = name
        self._revision = revision
        self._patterns = patterns
        self._wait = wait
        self._cache = Path(constants.HF_HUB_CACHE).expanduser().absolute()
        try:
            self._folder = self._cache / repo_folder_name(repo_id=name, repo_type="model")
        except HFValidationError as error:
            raise ConfigError(f"'{name}' is not a valid Hub model ({reason(error)}); check its name") from error
        self._missing: Sequence[RemoteFile] = ()

    def run(self) -> Path:
        """Return the folder of the complete snapshot.

        Raises:
            ConfigError: If the model does not exist, requires authentication, or cannot be stored.
            Unreachable: If the Hub remains unreachable, or keeps sending a corrupted file.
        """
        listing = self._retry(self._list_or_find_cached)
        if isinstance(listing, Path):
            return listing
        commit, wanted = listing
        snapshot = self._folder / "snapshots" / commit
        try:
            if not all(_is_complete(snapshot / each.name, each) for each in wanted):
                with self._locked():
                    self._complete(snapshot, wanted)
        except OSError as error:
            raise ConfigError(
                f"cannot store model '{self._name}' ({reason(error)}); set HF_HOME to a folder with enough free space"
            ) from error
        finally:
            if _limits is not None:
                _limits.flush()
        if self._revision != commit and WEIGHTS in self._patterns:  # The reference must lead to a complete snapshot.
            with suppress(OSError):  # A complete cache may be read-only.
                (self._folder / "refs").mkdir(exist_ok=True)
                files.write_atomically(self._folder / "refs" / self._revision, commit.encode())
        return snapshot

    # ------------------------------------------------------------------ the listing

    def _list_or_find_cached(self) -> tuple[str, list[RemoteFile]] | Path:
        try:
            return self._list()
        except (_Interrupted, PeerError) as error:
            with suppress(OSError, ValueError):
                found = huggingface_hub.snapshot_download(
                    self._name,
                    revision=self._revision,
                    allow_patterns=self._patterns,
                    ignore_patterns=SUBFOLDERS,
                    local_files_only=True,
                )
                if any(Path(found).glob(WEIGHTS)):  # Other programs may have cached only the config.
                    logger.info("using the cached copy of %s (%s)", self._name, error)
                    return Path(found)
            raise

    def _list(self) -> tuple[str, list[RemoteFile]]:
        """Return the commit and the wanted files, largest first."""
        try:
            with self._request_errors():
                info = huggingface_hub.HfApi().model_info(self._name, revision=self._revision, timeout=IDLE_TIMEOUT_S)
                if not _COMMIT.fullmatch(commit := str(info.sha)):
                    raise ValueError("the commit is malformed")
                found = {each.name: each for each in self._list_files(commit)}
        except (ValueError, TypeError, LookupError) as error:
            raise _Interrupted(f"the Hub or a proxy sent an invalid listing: {reason(error)}") from error
        names = filter_repo_objects(found, allow_patterns=self._patterns, ignore_patterns=SUBFOLDERS)
        wanted = [found[name] for name in names]
        if not all(_CHECKSUM.fullmatch(each.checksum) for each in wanted):  # A checksum becomes a file name.
            raise self._access_denied()  # The Hub masks the checksums of a gated model.
        return commit, sorted(wanted, key=lambda each: -each.size_bytes)

    def _list_files(self, commit: str) -> Iterator[RemoteFile]:
        """Yield the files in the top folder. `HfApi.list_repo_tree` is not used because it retries for minutes."""
        url = f"{constants.ENDPOINT}/api/models/{self._name}/tree/{commit}"
        for _ in range(MAX_PAGES):
            response = huggingface_hub.get_session().get(url, headers=_headers(), timeout=IDLE_TIMEOUT_S)
            hf_raise_for_status(response)
            for entry in response.json():
                if entry["type"] == "file":
                    yield RemoteFile(str(entry["path"]), int(entry["size"]), str((entry.get("lfs") or entry)["oid"]))
            if not (url := response.links.get("next", {}).get("url", "")):
                return
        raise ValueError(f"it has more than {MAX_PAGES} pages")

    # ------------------------------------------------------------------ the cache

    @contextmanager
    def _locked(self) -> Iterator[None]:
        path = self._cache / ".locks" / self._folder.name / "peerloom.lock"
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("ab") as file:
            with activity(f"waiting for another process that is downloading {self._name}"):
                files.lock_file(file, math.inf)
            yield

    def _complete(self, snapshot: Path, wanted: Sequence[RemoteFile]) -> None:
        """Download the missing blobs and link them into the snapshot."""
        unlinked = [each for each in wanted if not _is_complete(snapshot / each.name, each)]
        missing = {each.checksum: each for each in unlinked if not _is_complete(self._blob(each), each)}
        self._missing = list(missing.values())
        for folder in (self._folder / "blobs", snapshot.parent):
            folder.mkdir(parents=True, exist_ok=True)
        if self._missing:
            needed_bytes = self._total_bytes - self._stored_bytes
            if (free_bytes := files.free_bytes(self._folder)) is not None and free_bytes < needed_bytes:
                raise OSError(errno.ENOSPC, f"{size(needed_bytes)} are needed, but {size(free_bytes)} are free")
            logger.info("%s", self._describe_progress())
            for file in self._missing:
                self._download(file, snapshot.name)
            logger.info("downloaded and verified %s (%s)", self._name, size(self._total_bytes))
        snapshot.mkdir(exist_ok=True)
        for file in unlinked:
            self._link(file, snapshot / file.name)
        if WEIGHTS in self._patterns:  # Otherwise, a partial file may hold weights that are still needed.
            for outdated in (self._folder / "blobs").glob("*.partial"):
                outdated.unlink()

    def _link(self, file: RemoteFile, path: Path) -> None:
        path.unlink(missing_ok=True)
        with files.if_supported():
            path.symlink_to(os.path.relpath(self._blob(file), path.parent))
        if not path.is_symlink():  # The file system, such as exFAT or a mounted drive, has none.
            self._blob(file).replace(path)

    def _blob(self, file: RemoteFile) -> Path:
        return self._folder / "blobs" / file.checksum

    def _partial(self, file: RemoteFile) -> Path:
        return self._blob(file).with_suffix(".partial")

    @property
    def _total_bytes(self) -> int:
        return sum(each.size_bytes for each in self._missing)

    @property
    def _stored_bytes(self) -> int:
        return sum(_size_of(self._partial(each)) or _size_of(self._blob(each)) for each in self._missing)

    def _describe_progress(self, bytes_per_s: float = 0.0) -> str:
        stored_bytes = self._stored_bytes
        text = f"downloading {self._name} from the Hugging Face Hub: {size(stored_bytes)} of {size(self._total_bytes)}"
        if bytes_per_s:
            text += f", {rate(8 * bytes_per_s)}, {duration((self._total_bytes - stored_bytes) / bytes_per_s)} left"
        return text

    # ------------------------------------------------------------------ the transfer

    def _download(self, file: RemoteFile, commit: str) -> None:
        """Download and verify one blob."""
        path = self._partial(file)
        url = huggingface_hub.hf_hub_url(self._name, file.name, revision=commit)
        self._blob(file).unlink(missing_ok=True)  # It has the wrong size if it exists.
        for _ in range(CHECKSUM_ATTEMPTS):
            path.touch()
            while _size_of(path) < file.size_bytes:
                self._retry(partial(self._receive, file, url))
            with activity(f"verifying {file.name}"):
                if file.matches(path):
                    with path.open("rb") as complete:
                        files.sync(complete.fileno())
                    path.replace(self._blob(file))
                    return
            path.unlink()
            logger.warning("checksum mismatch in %s of %s; the file is discarded", file.name, self._name)
        raise Unreachable(
            f"checksum mismatch in {file.name} of model '{self._name}'; check this machine's proxy and HF_ENDPOINT, or "
            "use a folder"
        )

    def _receive(self, file: RemoteFile, url: str) -> None:
        """Append to a partial file until it is complete or the user's limits suspend the download."""
        if _limits is not None:
            _limits.wait()
        with self._partial(file).open("ab") as target, self._request_errors():
            headers = _headers() | {"accept-encoding": "identity"}
            if target.tell():
                headers["range"] = f"bytes={target.tell()}-"
            # The client removes the token when it is redirected to another host.
            with huggingface_hub.get_session().stream("GET", url, headers=headers, timeout=IDLE_TIMEOUT_S) as response:
                hf_raise_for_status(response)
                position = _first_byte(response, file, target.tell())
                for chunk in self._with_progress(response.iter_bytes()):
                    # A server that ignores the range repeats the part that is already stored.
                    target.write(chunk[target.tell() - position : file.size_bytes - position])
                    target.flush()
                    position += len(chunk)
                    may_continue = _limits is None or _limits.count(len(chunk))
                    if position >= file.size_bytes or not may_continue:
                        return
        raise _Interrupted("the connection was closed before the end of the file")

    def _with_progress(self, chunks: Iterator[bytes]) -> Iterator[bytes]:
        since_s = time.monotonic()
        received_bytes = 0
        for chunk in chunks:
            yield chunk
            received_bytes += len(chunk)
            if (elapsed_s := time.monotonic() - since_s) > PROGRESS_S:
                logger.info("%s", self._describe_progress(received_bytes / elapsed_s))
                since_s = time.monotonic()
                received_bytes = 0

    def _retry(self, request: Callable[[], T]) -> T:
        """Repeat a request with exponential backoff for as long as the outage is tolerated."""
        delay_s = RETRY_S
        waited_s = 0.0
        while True:
            before_bytes = self._stored_bytes
            try:
                return request()
            except _Interrupted as error:
                if self._stored_bytes > before_bytes:
                    delay_s = RETRY_S
                    waited_s = 0.0
                if waited_s >= MAX_OUTAGE_S or not (self._wait or self._stored_bytes):
                    raise self._unreachable(str(error)) from error
                kept = f"{size(self._stored_bytes)} of {size(self._total_bytes)} are stored; " if self._missing else ""
                logger.warning("cannot download %s (%s); %sretrying in %s", self._name, error, kept, duration(delay_s))
            time.sleep(delay_s)
            waited_s += delay_s
            delay_s = min(2 * delay_s, MAX_RETRY_S)

    @contextmanager
    def _request_errors(self) -> Iterator[None]:
        """Convert network errors to `_Interrupted`, or to a `PeerError` if a retry would not help."""
        try:
            yield
        except OfflineModeIsEnabled as error:
            raise self._unreachable("HF_HUB_OFFLINE is set") from error
        except HfHubHTTPError as error:
            status = error.response.status_code
            if status not in (401, 403, 404):
                raise _Interrupted(f"HTTP {status} from {error.response.url.host}") from error
            if isinstance(error, GatedRepoError) or (status != 404 and not isinstance(error, RepositoryNotFoundError)):
                raise self._access_denied() from error
            raise ConfigError(
                f"the Hub has no model '{self._name}' ({reason(error)}); check its name. If it is private, ask its "
                "owner for access, and log in with `hf auth login`"
            ) from error
        except network_errors() as error:
            if isinstance(error, OSError) and not isinstance(error, ConnectionError | TimeoutError):
                raise  # The HTTP client wraps its errors, so this one comes from the disk.
            is_silent = "Timeout" in type(error).__name__
            why = f"the Hub has been silent for {duration(IDLE_TIMEOUT_S)}" if is_silent else reason(error)
            raise _Interrupted(why) from error

    def _access_denied(self) -> ConfigError:
        return ConfigError(
            f"the Hub denies access to model '{self._name}'; request access at {constants.ENDPOINT}/{self._name}, then "
            "log in with `hf auth login`, using a token that may read gated repositories"
        )

    def _unreachable(self, why: str) -> Unreachable:
        return Unreachable(f"model '{self._name}' cannot be downloaded from the Hub: {why}; try again, or use a folder")


def _headers() -> dict[str, str]:
    return build_hf_headers(library_name="peerloom")


def _first_byte(response: Any, file: RemoteFile, requested: int) -> int:
    """Return the offset in the file at which a response begins.

    Raises:
        _Interrupted: If the response is not a part of the file, such as the login page of a captive portal.
    """
    headers = response.headers
    if response.status_code == 206 and headers.get("content-range", "").startswith(f"bytes {requested}-"):
        return requested
    may_fit = "content-encoding" in headers or headers.get("content-length") in (None, str(file.size_bytes))
    if response.status_code == 200 and may_fit and "html" not in headers.get("content-type", ""):
        return 0
    raise _Interrupted(f"the Hub or a proxy sent something other than {file.name}")


def _size_of(path: Path) -> int:
    return path.stat().st_size if path.exists() else 0


def _is_complete(path: Path, file: RemoteFile) -> bool:
    return path.exists() and path.stat().st_size == file.size_bytes
