"""Reads datasets from the Hugging Face Hub using HTTP range requests. Small ones are downloaded once.

The `datasets` library is not used, because it lists folders one by one and retries internally, outside of this peer's
deadlines and traffic limits.
"""

import fcntl
import hashlib
import io
import itertools
import json
import logging
import os
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import IO, Any
from urllib.parse import quote

lazy from fsspec.utils import glob_translate

from peer.errors import ConfigError
from peer.lm.data.hub_listing import Catalog, Subset, cache_folder
from peer.lm.data.hub_requests import HubClient, explaining_denial
from peer.lm.data.retries import AccessDenied, FileUnavailable, Outage, SourceUnavailable, repeat, waiting
from peer.lm.data.source import File, Format, HubDataset, content_by_name
from peer.lm.models.hub_client import LOGIN
from peer.system import runtime
from peer.system.files import disk_error_advice
from peer.system.progress import activity, log_progress
from peer.system.units import duration, size

DOWNLOAD_BYTES = 1 << 30
"""Size up to which a dataset is downloaded. It may have fewer independent parts than a run has shards, so that a peer
that streamed it would fetch each part again and again."""

MAX_OUTAGE_S = 3600.0
"""The download of a small dataset is abandoned after this many seconds without progress."""

_BLOCK_BYTES, _DOWNLOAD_BLOCK_BYTES = 4 << 20, 32 << 20

_TRAIN_NAMES = (
    r"^data/train-\d{5}-of-\d{5}",
    r"(^|[-._ \d/])train(ing)?([-._ \d][^/]*)?/",
    r"(^|[-._ \d/])train(ing)?[-._ \d]",
    r"^(?!(.*[-._ \d/])?(val(id(ation)?)?|dev|test(ing)?|eval(uation)?)[-._ \d/])",
)
"""The Hub's naming conventions for the training split of a dataset without subsets, in order of precedence."""

_METADATA = re.compile(r"(^|/)(\.|__|README\.md$|(config|dataset_infos?|dataset_dict)\.json$)")

client = HubClient()
catalog = Catalog(client)


class _RangeReader(io.RawIOBase):
    """A seekable remote file that sends one HTTP range request per read. ``sizes`` is as in `HubClient.read`."""

    def __init__(self, path: str, sizes: Mapping[str, int]) -> None:
        self._path = path
        self._sizes = sizes
        self._size_bytes = sizes[path]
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
            buffer[: len(span)] = client.read(self._path, span, self._sizes)
            self._position = span.stop
        return len(span)


def _open_remote(path: str, sizes: Mapping[str, int], format: Format) -> IO[bytes]:
    # The Parquet reader requests whole column chunks, so reading ahead would only download unused columns.
    return io.BufferedReader(_RangeReader(path, sizes), 1 if format is Format.PARQUET else _BLOCK_BYTES)


def list_files(dataset: HubDataset) -> list[File]:
    """Return the files of a dataset's training split, sorted by name.

    Raises:
        ConfigError: If the dataset or subset does not exist, requires authentication, or has no readable files.
        SourceUnavailable: If the listing is not stored yet, and the Hub is unreachable.
    """
    listing = catalog.listing(dataset)
    contents = {
        name: content
        for name, size_bytes in listing.sizes.items()
        if size_bytes and (content := content_by_name(name)) and content.format is not Format.TOKENS
        if not _METADATA.search(name)
    }
    names = _training_split(_select_subset(dataset, listing.subsets), sorted(contents))
    if not names:
        raise ConfigError(
            f"dataset '{dataset}' has no Parquet, JSON, CSV or text files in the split 'train', and dataset "
            "scripts are never run; use another dataset or subset"
        )
    paths = {f"datasets/{dataset.name}/resolve/{listing.commit}/{name}": name for name in names}
    sizes = {path: listing.sizes[name] for path, name in paths.items()}
    return [
        File(path, sizes[path], contents[name], partial(_open_remote, path, sizes, contents[name].format))
        for path, name in paths.items()
    ]


def hub_files(dataset: HubDataset) -> list[File]:
    """Return `list_files`, after verifying that one of them can be downloaded.

    Raises:
        ConfigError: See `list_files`. Also raised if the dataset is gated.
        SourceUnavailable: If the Hub or its file servers are unreachable.
    """
    files = list_files(dataset)
    remedy = f"request access on its page, and log in with `{LOGIN}`"
    with explaining_denial(dataset, f"dataset '{dataset}' is gated", remedy):
        _probe(files)
    return files


def is_public(dataset: HubDataset) -> bool:
    """Return whether anybody can download a dataset. No token is sent for one that is private.

    That includes a gated dataset whose requests for access are approved automatically.
    A commit that has once been public is remembered, so that a peer can restart while the Hub is unreachable.

    Raises:
        ConfigError: See `list_files`.
        SourceUnavailable: If the Hub or its file servers are unreachable.
    """
    marker = _copy_folder(dataset).with_name(f"{_copy_folder(dataset).name}.public")
    if dataset.commit and marker.exists():
        return True
    revision = f"api/datasets/{dataset.name}/revision/{dataset.commit or 'main'}?expand=gated"
    try:
        if not _admits_anybody(repeat(partial(client.request, revision, is_anonymous=True)).body):
            _probe(list_files(dataset), is_anonymous=True)  # Anyone may list the files of a gated dataset.
    except AccessDenied:
        return False
    with suppress(OSError):
        marker.parent.mkdir(parents=True, exist_ok=True)
        marker.touch()
    return True


def _admits_anybody(metadata: bytearray) -> bool:
    """Return whether a dataset's metadata says that it has a gate with automatic approval."""
    with suppress(ValueError, TypeError, KeyError):
        return bool(json.loads(metadata)["gated"] == "auto")
    return False


def _probe(files: Sequence[File], is_anonymous: bool = False) -> None:
    """Download one byte of the first file, or of another one if that fails."""
    probed = itertools.chain(files[:1], iter(lambda: runtime.rng().choice(files[1:] or files), None))
    repeat(lambda: client.request(quote(next(probed).name), range(1), is_anonymous))


def local_copy(dataset: HubDataset) -> Path | None:
    """Return a folder with the files of a small dataset, after downloading them or the rest of them if necessary.

    Returns:
        None if the dataset must be streamed: it is larger than `DOWNLOAD_BYTES`, the Hub cannot be reached at the
        moment, or a file is broken.

    Raises:
        ConfigError: See `hub_files`. Also raised if the files cannot be stored.
        SourceUnavailable: If the download is interrupted for `MAX_OUTAGE_S`.
    """
    try:
        dataset = replace(dataset, commit=catalog.commit(dataset))
        if (complete := _copy_folder(dataset) / ".complete").exists():
            return complete.parent
        if (total_bytes := sum(file.size_bytes for file in list_files(dataset))) > DOWNLOAD_BYTES:
            return None
        files = hub_files(dataset)
    except SourceUnavailable:
        return None
    folder = complete.parent
    try:
        folder.mkdir(parents=True, exist_ok=True)
        with activity(f"downloading {dataset.name} ({size(total_bytes)})"), (folder / ".lock").open("wb") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)  # Another peer on this machine may be downloading it.
            sizes = {file.name: file.size_bytes for file in files}
            for number, file in enumerate(files):
                _download(file, sizes, folder / f"{number:05}-{Path(file.name).name[-100:]}")
            complete.touch()
    except FileUnavailable:
        return None
    except OSError as error:
        raise ConfigError(f"cannot store '{dataset}': {disk_error_advice(error, folder)}, or set HF_HOME") from error
    return folder


def _copy_folder(dataset: HubDataset) -> Path:
    name = f"{dataset.name.replace('/', '--')}-{hashlib.sha256(str(dataset).encode()).hexdigest()[:16]}"
    return cache_folder() / "datasets" / name


def _download(file: File, sizes: Mapping[str, int], path: Path) -> None:
    with path.open("ab") as copy, waiting(_wait_for_download):
        for start in range(copy.tell(), file.size_bytes, _DOWNLOAD_BLOCK_BYTES):
            span = range(start, min(start + _DOWNLOAD_BLOCK_BYTES, file.size_bytes))
            copy.write(client.read(file.name, span, sizes))
        copy.flush()
        os.fsync(copy.fileno())


def _wait_for_download(outage: Outage) -> None:
    if outage.duration_s >= MAX_OUTAGE_S:
        raise outage.error
    line = f"the download of a dataset was interrupted ({outage.error}); retrying in {duration(outage.delay_s)}"
    log_progress("download", line, logging.WARNING)
    runtime.sleep(outage.delay_s)


def _select_subset(dataset: HubDataset, declared: Sequence[Subset]) -> Subset:
    subsets = {each.config_name: each for each in declared or [Subset(config_name="default")]}
    default = next((name for name, each in subsets.items() if each.default or len(subsets) == 1), "default")
    if (name := dataset.subset or default) not in subsets:
        raise ConfigError(
            f"dataset '{dataset.name}' has no subset '{name}'; use hf:{dataset.name}:SUBSET with one of its "
            f"{len(subsets)} subsets, such as {', '.join(map(repr, list(subsets)[:8]))}"
        )
    return subsets[name]


def _training_split(subset: Subset, names: Sequence[str]) -> list[str]:
    """Return the names of the files in the training split.

    Files are selected by the glob patterns in the dataset card. If the card lists no data files, the Hub's naming
    conventions are used.
    """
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
