"""Reads datasets from the Hugging Face Hub using HTTP range requests. Small ones are downloaded once.

A single API request retrieves a dataset's commit, card and file sizes. The `datasets` library is not used, because it
lists folders one by one and retries internally, outside of this peer's deadlines and traffic limits.
"""

from __future__ import annotations

import fcntl
import hashlib
import io
import os
import re
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import IO, Any
from urllib.parse import quote

from pydantic import BaseModel, Field, ValidationError

from peer.errors import ConfigError
from peer.lm.data.formats import SourceUnavailable
from peer.lm.data.source import File, Format, HubDataset, content_by_name
from peer.lm.models.hub_client import REQUEST_TIMEOUT_S, network_errors, reason
from peer.system.files import disk_error_advice
from peer.system.progress import activity
from peer.system.units import size

DOWNLOAD_BYTES = 1 << 30
"""Size up to which a dataset is downloaded. It may have fewer independent parts than a run has shards, so that a peer
that streamed it would fetch each part again and again."""

RATE_WINDOW_S = 300
"""Length of the Hub's rate limit window, in seconds.

This is also the delay after an HTTP 429 response that does not specify a retry time.
"""

_MAX_PAUSE_S = 3600
_MAX_LISTING_BYTES = 64 << 20
_BLOCK_BYTES, _DOWNLOAD_BLOCK_BYTES = 4 << 20, 32 << 20
_CHUNK_BYTES = 1 << 18

_TRAIN_NAMES = (
    r"^data/train-\d{5}-of-\d{5}",
    r"(^|[-._ \d/])train(ing)?([-._ \d][^/]*)?/",
    r"(^|[-._ \d/])train(ing)?[-._ \d]",
    r"^(?!(.*[-._ \d/])?(val(id(ation)?)?|dev|test(ing)?|eval(uation)?)[-._ \d/])",
)
"""The Hub's naming conventions for the training split of a dataset without subsets, in order of precedence."""

_METADATA = re.compile(r"(^|/)(\.|__|README\.md$|(config|dataset_infos?|dataset_dict)\.json$)")


class RateLimited(SourceUnavailable):
    """Raised when the Hub's rate limit has been exceeded."""


class AccessDenied(SourceUnavailable):
    """Raised when a dataset or commit does not exist on the Hub or requires authentication."""


class _Split(BaseModel):
    split: str
    path: str | list[str]


class _Subset(BaseModel):
    config_name: str
    default: bool = False
    data_dir: str = ""
    data_files: str | list[str | _Split] = []


class _Card(BaseModel):
    configs: list[_Subset] = []


class _Entry(BaseModel):
    name: str = Field(alias="rfilename")
    size: int = Field(ge=0, le=1 << 40)


class Listing(BaseModel):
    """Metadata that the Hub returns for a dataset at a specific commit."""

    sha: str = Field(pattern="^[0-9a-f]{40}$")
    siblings: list[_Entry]
    card: _Card | None = Field(None, alias="cardData")


class HubClient:
    """Sends requests to the Hub.

    Each process uses a single client, because rate and traffic limits apply to all data sources combined.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._resume_s = clock()
        self._on_download: Callable[[int], None] = lambda size_bytes: None
        self._listings: dict[tuple[str, str], Listing] = {}

    @contextmanager
    def metered(self, on_download: Callable[[int], None]) -> Iterator[None]:
        """Report the size, in bytes, of each downloaded chunk to ``on_download`` while the context is active.

        The callback may block to limit the download rate.
        """
        previous, self._on_download = self._on_download, on_download
        try:
            yield
        finally:
            self._on_download = previous

    def listing(self, dataset: HubDataset) -> Listing:
        """Return the listing of the dataset's pinned commit, or of its latest commit if none is pinned.

        Raises:
            ConfigError: If the dataset does not exist or requires authentication.
            SourceUnavailable: If the Hub is unreachable or sends an invalid listing.
        """
        name, revision = dataset.name, dataset.commit or "main"
        if (name, revision) not in self._listings:
            try:
                found = Listing.model_validate_json(self.get(f"api/datasets/{name}/revision/{revision}?blobs=true"))
            except AccessDenied as error:
                raise ConfigError(
                    f"the Hub does not provide dataset '{dataset}' ({error}); check its name, and log in with "
                    "`hf auth login` if it is gated or private"
                ) from error
            except ValidationError as error:
                raise SourceUnavailable(f"the Hub or a proxy sent an invalid listing: {reason(error)}") from error
            self._listings[name, revision] = self._listings[name, found.sha] = found
        return self._listings[name, revision]

    def get(self, path: str, span: range | None = None) -> bytearray:
        """Download a resource, or a byte range of the resource.

        Raises:
            SourceUnavailable: If the request fails. Requests are not retried.
        """
        from huggingface_hub import constants, get_session, get_token

        self._check_rate_limit()
        url = f"{constants.ENDPOINT}/{path}"
        headers = {"user-agent": "peerloom"}
        body = bytearray()
        if not constants.HF_HUB_DISABLE_IMPLICIT_TOKEN and (token := get_token()):
            # The HTTP client removes this header when it is redirected to another host.
            headers["authorization"] = f"Bearer {token}"
        if span:
            headers |= {"range": f"bytes={span[0]}-{span[-1]}", "accept-encoding": "identity"}
        try:
            with get_session().stream("GET", url, headers=headers, timeout=REQUEST_TIMEOUT_S) as response:
                self._check_status(response)
                for chunk in response.iter_bytes(_CHUNK_BYTES):
                    self._on_download(len(chunk))
                    body += chunk
                    if len(body) > (len(span) if span else _MAX_LISTING_BYTES):
                        break
        except network_errors() as error:
            raise SourceUnavailable(reason(error)) from error
        if span and len(body) != len(span):
            raise SourceUnavailable("the Hub or a proxy did not send the requested byte range")
        return body

    def _check_status(self, response: Any) -> None:
        status, headers = response.status_code, response.headers
        if status == 429:
            named = re.findall(r"\bt=(\d{1,9})\b", f"{headers.get('ratelimit')} t={headers.get('retry-after')}")
            self._resume_s = self._clock() + min(max(map(int, named), default=RATE_WINDOW_S), _MAX_PAUSE_S)
            self._check_rate_limit()
        if status == 401 or headers.get("x-error-code") in ("RepoNotFound", "RevisionNotFound", "GatedRepo"):
            raise AccessDenied(f"HTTP {status}, {headers.get('x-error-code', 'unauthorized')}")
        if status not in (200, 206):
            raise SourceUnavailable(f"HTTP {status} from {response.url.host}")

    def _check_rate_limit(self) -> None:
        if (wait_s := self._resume_s - self._clock()) > 0:
            raise RateLimited(f"the Hub's rate limit resets in {wait_s:.0f} s; `hf auth login` raises the limit")


client = HubClient()


class _RangeReader(io.RawIOBase):
    """A seekable remote file that sends one HTTP range request per read."""

    def __init__(self, path: str, size_bytes: int) -> None:
        self._path = path
        self._size_bytes = size_bytes
        self._position = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        self._position = offset + (0, self._position, self._size_bytes)[whence]
        return self._position

    def readinto(self, buffer: Any) -> int:
        if span := range(self._position, min(self._position + len(buffer), self._size_bytes)):
            buffer[: len(span)] = client.get(quote(self._path), span)
            self._position = span.stop
        return len(span)


def _open_remote(path: str, size_bytes: int, format: Format) -> IO[bytes]:
    # The Parquet reader requests whole column chunks, so reading ahead would only download unused columns.
    return io.BufferedReader(_RangeReader(path, size_bytes), 1 if format is Format.PARQUET else _BLOCK_BYTES)


def hub_files(dataset: HubDataset) -> list[File]:
    """Return the files of a dataset's training split, sorted by name.

    The first file is probed to verify that the dataset can be downloaded.

    Raises:
        ConfigError: If the dataset or subset does not exist, requires authentication, or has no readable files.
        SourceUnavailable: If the Hub or its file servers are unreachable.
    """
    listing = client.listing(dataset)
    data = {}
    for entry in listing.siblings:
        path, content = f"datasets/{dataset.name}/resolve/{listing.sha}/{entry.name}", content_by_name(entry.name)
        if entry.size and content and content.format is not Format.TOKENS and not _METADATA.search(entry.name):
            data[entry.name] = File(path, entry.size, content, partial(_open_remote, path, entry.size, content.format))
    files = [data[name] for name in _training_split(_select_subset(dataset, listing.card or _Card()), sorted(data))]
    if not files:
        raise ConfigError(
            f"dataset '{dataset}' has no Parquet, JSON, CSV or text files in the split 'train', and dataset "
            "scripts are never run; use another dataset or subset"
        )
    try:
        client.get(quote(files[0].name), range(1))
    except AccessDenied as error:
        raise ConfigError(
            f"dataset '{dataset}' is gated ({error}); request access on its page, and log in with `hf auth login`"
        ) from error
    return files


def local_copy(dataset: HubDataset) -> Path | None:
    """Return a folder with the files of a small dataset, after downloading them or the rest of them if necessary.

    Returns:
        None if the dataset is larger than `DOWNLOAD_BYTES`, or if the Hub cannot tell its size at the moment.

    Raises:
        ConfigError: See `hub_files`. Also raised if the files cannot be stored.
        SourceUnavailable: If the download is interrupted.
    """
    try:
        dataset = replace(dataset, commit=dataset.commit or client.listing(dataset).sha)
        if (complete := _copy_folder(dataset) / ".complete").exists():
            return complete.parent
        files = hub_files(dataset)
    except SourceUnavailable:
        return None
    if (total_bytes := sum(file.size_bytes for file in files)) > DOWNLOAD_BYTES:
        return None
    folder = complete.parent
    try:
        folder.mkdir(parents=True, exist_ok=True)
        with activity(f"downloading {dataset.name} ({size(total_bytes)})"), (folder / ".lock").open("wb") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)  # Another peer on this machine may be downloading it.
            for number, file in enumerate(files):
                _download(file, folder / f"{number:05}-{Path(file.name).name[-100:]}")
            complete.touch()
    except OSError as error:
        raise ConfigError(f"cannot store '{dataset}': {disk_error_advice(error, folder)}, or set HF_HOME") from error
    return folder


def _copy_folder(dataset: HubDataset) -> Path:
    from huggingface_hub import constants

    name = f"{dataset.name.replace('/', '--')}-{hashlib.sha256(str(dataset).encode()).hexdigest()[:16]}"
    return Path(constants.HF_ASSETS_CACHE) / "peerloom" / "datasets" / name


def _download(file: File, path: Path) -> None:
    with path.open("ab") as copy:
        for start in range(copy.tell(), file.size_bytes, _DOWNLOAD_BLOCK_BYTES):
            copy.write(client.get(quote(file.name), range(start, min(start + _DOWNLOAD_BLOCK_BYTES, file.size_bytes))))
        copy.flush()
        os.fsync(copy.fileno())


def _select_subset(dataset: HubDataset, card: _Card) -> _Subset:
    subsets = {each.config_name: each for each in card.configs or [_Subset(config_name="default")]}
    default = next((name for name, each in subsets.items() if each.default or len(subsets) == 1), "default")
    if (name := dataset.subset or default) not in subsets:
        raise ConfigError(
            f"dataset '{dataset.name}' has no subset '{name}'; use hf:{dataset.name}:SUBSET with one of its "
            f"{len(subsets)} subsets, such as {', '.join(map(repr, list(subsets)[:8]))}"
        )
    return subsets[name]


def _training_split(subset: _Subset, names: Sequence[str]) -> list[str]:
    """Return the names of the files in the training split.

    Files are selected by the glob patterns in the dataset card. If the card lists no data files, the Hub's naming
    conventions are used.
    """
    from fsspec.utils import glob_translate

    globs: list[str] = []
    for entry in [subset.data_files] if isinstance(subset.data_files, str) else subset.data_files:
        if isinstance(entry, str):
            globs.append(entry)
        elif entry.split == "train":
            globs += [entry.path] if isinstance(entry.path, str) else entry.path
    folder = f"{subset.data_dir.rstrip('/')}/".removeprefix("./").lstrip("/")
    inside = [name.removeprefix(folder) for name in names if name.startswith(folder)]
    try:
        declared = ["^(" + "|".join(glob_translate(each.removeprefix("./")) for each in globs) + ")"] if globs else []
    except ValueError as error:
        raise ConfigError(f"the dataset's card has an invalid file pattern ({error}); use other data") from error
    for pattern in declared if subset.data_files else _TRAIN_NAMES:
        if found := [folder + name for name in inside if re.search(pattern, name)]:
            return found
    return []
