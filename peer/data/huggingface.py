"""Datasets of the Hugging Face hub: which files a subset consists of, and their bytes, as they are asked for.

`datasets` says which files belong to a subset, as its card or their names have it, and runs nothing that comes from
there. The files are then read as those on the disk are, so that a place is found again without what lies before it.
"""

from __future__ import annotations

import io
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

from peer.data.files import Content, Format, content_by_name
from peer.data.formats import RowsLost
from peer.errors import ConfigError
from peer.models.hub import network_errors, reason, set_request_timeout

SPLIT = "train"
_SCHEME = "hf://"
_BLOCK_BYTES = 4 << 20
_BUFFER_BYTES = 1 << 18


@dataclass(frozen=True)
class HubFile:
    """A file of a dataset; size_bytes as the hub says."""

    url: str
    size_bytes: int
    filesystem: Any

    @property
    def name(self) -> str:
        """Where it is in the hub."""
        return self.url.removeprefix(_SCHEME)

    @property
    def content(self) -> Content:
        """What it holds by its name, as looking into thousands of files would take long."""
        return content_by_name(self.name) or Content(Format.TEXT)

    def open(self) -> IO[bytes]:
        """Open it for reading, at its beginning; all methods raise `RowsLost` while the hub is out of reach."""
        try:
            file = self.filesystem.open(self.url, "rb", block_size=_BLOCK_BYTES)
        except network_errors() as error:
            raise RowsLost(reason(error)) from error
        return io.BufferedReader(_Remote(file), _BUFFER_BYTES)


class _Remote(io.RawIOBase):
    """A file of fsspec's whose errors are told apart from those of what is in it."""

    def __init__(self, file: Any) -> None:
        self._file = file

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def tell(self) -> int:
        return int(self._file.tell())

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        return int(self._file.seek(offset, whence))

    def readinto(self, buffer: Any) -> int:
        try:
            found = self._file.read(len(buffer))
        except network_errors() as error:
            raise RowsLost(reason(error)) from error
        buffer[: len(found)] = found
        return len(found)


def hub_files(dataset: str, subset: str | None, cache: Path) -> list[HubFile]:
    """Return the files of a dataset's training split; cache: a folder for the little that is kept of the hub.

    Raises ConfigError for a dataset or a subset that there isn't, and `RowsLost` while the hub is out of reach.
    """
    import datasets
    import huggingface_hub

    set_request_timeout()
    _be_quiet(datasets, huggingface_hub)
    huggingface_hub.constants.HF_HUB_CACHE = str(cache)  # whose value as it is imported is a folder of the user's
    download = datasets.DownloadConfig(cache_dir=cache / "downloads")
    try:
        builder = datasets.load_dataset_builder(dataset, subset, cache_dir=str(cache), download_config=download)
        splits = {str(split): list(found) for split, found in (builder.config.data_files or {}).items()}
        filesystem = huggingface_hub.HfFileSystem()
        urls = [url for url in splits.get(SPLIT, []) if url.startswith(_SCHEME)]
        found = [HubFile(url, int(filesystem.info(url)["size"]), filesystem) for url in urls]
    except (datasets.exceptions.DatasetsError, datasets.data_files.EmptyDatasetError) as error:
        raise ConfigError(
            f"the hub has no dataset '{dataset}' for us ({reason(error)}); check its name, and log in with "
            "`hf auth login` if it is not open to everybody"
        ) from error
    except network_errors() as error:
        raise RowsLost(reason(error)) from error
    except (ValueError, RuntimeError) as error:  # such as a subset that is missing, or a dataset that is a program
        raise ConfigError(
            f"dataset '{dataset}' cannot be read: {reason(error)}; name a subset as hf:OWNER/NAME:SUBSET"
        ) from error
    if splits and not any(url.startswith(_SCHEME) for several in splits.values() for url in several):
        raise ConfigError(
            f"a folder '{dataset}' lies here, which goes before the hub's dataset of that name; "
            "start the peer from another folder"
        )
    if not found:
        kinds = ", ".join(splits) or "none"
        raise ConfigError(f"dataset '{dataset}' has no files on the hub for the split '{SPLIT}'; it has: {kinds}")
    if strange := [file.name for file in found if not _is_readable(file.name)]:
        raise ConfigError(
            f"dataset '{dataset}' has files such as '{strange[0]}', which can't be read here; "
            "give one of Parquet, JSON Lines, CSV or text"
        )
    return found


def _is_readable(name: str) -> bool:
    content = content_by_name(name)
    return content is not None and content.format is not Format.TOKENS


def _be_quiet(*libraries: Any) -> None:
    for library in libraries:
        library.utils.logging.set_verbosity_error()
