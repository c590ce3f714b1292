"""Lists the files of a dataset on the Hugging Face Hub, and keeps the listing of each commit on disk.

The shards and the validation set depend on every file, so the list comes from the paged tree. The `siblings` in a
repository's metadata may be incomplete.
"""

import logging
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Annotated, Literal
from urllib.parse import quote

from pydantic import BaseModel, Field, TypeAdapter, ValidationError

from peer.errors import ConfigError
from peer.lm.data.hub_requests import HubClient, explaining_denial
from peer.lm.data.retries import SourceUnavailable, repeat
from peer.lm.data.source import HubDataset
from peer.lm.models.hub_client import LOGIN, reason
from peer.system.files import write_atomically

MAX_PAGES = 2000
"""Limit on the pages of a listing. The Hub sends 1,000 entries per page."""

_Size = Annotated[int, Field(ge=0, le=1 << 40)]

logger = logging.getLogger(__name__)


class Split(BaseModel):
    """The glob patterns of a split's files."""

    split: str
    path: str | list[str]


class Subset(BaseModel):
    """An entry of `configs` in a dataset card."""

    config_name: str
    default: bool = False
    data_dir: str = ""
    data_files: str | list[str | Split] = []


class Listing(BaseModel):
    """A dataset at one commit. This is also the stored format.

    Attributes:
        subsets: The subsets that the dataset card declares.
        sizes: The size of every file in bytes, by path.
    """

    version: Literal[1]
    commit: str
    subsets: list[Subset]
    sizes: dict[str, _Size]


class _UnitCounts(BaseModel):
    """The stored format of `Catalog.unit_counts`."""

    version: Literal[1]
    counts: dict[str, Annotated[int, Field(ge=0, le=1 << 24)]]


class _Card(BaseModel):
    configs: list[Subset] = []


class _Revision(BaseModel):
    sha: str = Field(pattern="^[0-9a-f]{40}$")
    card: _Card | None = Field(None, alias="cardData")


class _Entry(BaseModel):
    type: str
    path: str
    size: _Size = 0


class Catalog:
    """Looks up datasets. No page is requested twice, so a listing that a rate limit has interrupted is continued."""

    def __init__(self, client: HubClient) -> None:
        self._client = client
        self._revisions: dict[tuple[str, str], _Revision] = {}
        self._pages: dict[str, list[tuple[dict[str, int], str]]] = {}  # By route: sizes, and the next page's query.
        self._listings: dict[Path, Listing] = {}

    def commit(self, dataset: HubDataset) -> str:
        """Return the dataset's pinned commit, or else its latest one. See `listing` for the errors."""
        with _explained(dataset):
            return dataset.commit or self._revision(dataset.name, "main").sha

    def listing(self, dataset: HubDataset) -> Listing:
        """Return the complete listing of the dataset's `commit`.

        Raises:
            ConfigError: If the dataset does not exist or requires authentication.
            SourceUnavailable: If the Hub is unreachable or sends an invalid listing.
        """
        commit = self.commit(dataset)
        path = _stored_path(dataset.name, commit, "json")
        if path not in self._listings:
            with _explained(dataset):
                self._listings[path] = _load(path, Listing) or _store(path, self._download(dataset.name, commit))
        return self._listings[path]

    @contextmanager
    def unit_counts(self, dataset: HubDataset) -> Iterator[dict[str, int]]:
        """Yield the stored `counts` for `peer.lm.data.formats.units`, and store its changes."""
        path = _stored_path(dataset.name, self.commit(dataset), f"units-{quote(dataset.subset, safe='')}.json")
        stored = _load(path, _UnitCounts)
        counts = dict(stored.counts) if stored else {}
        yield counts
        if not stored or counts != stored.counts:
            _store(path, _UnitCounts(version=1, counts=counts))

    def _download(self, name: str, commit: str) -> Listing:
        card = self._revision(name, commit).card or _Card()
        route = f"api/datasets/{name}/tree/{commit}"
        pages = list(self._pages.get(route, []))  # A copy, because another thread may be listing the same dataset.
        while query := pages[-1][1] if pages else "recursive=true&expand=false":
            if len(pages) >= MAX_PAGES:
                raise ConfigError(f"dataset '{name}' has too many files, over {MAX_PAGES} pages; use other data")
            entries, following = repeat(partial(self._request, f"{route}?{query}", list[_Entry]))
            pages.append(({each.path: each.size for each in entries if each.type == "file"}, following))
            self._pages[route] = pages
        self._pages.pop(route, None)
        sizes = {path: size_bytes for page, _ in pages for path, size_bytes in page.items()}
        return Listing(version=1, commit=commit, subsets=card.configs, sizes=sizes)

    def _revision(self, name: str, revision: str) -> _Revision:
        if (name, revision) not in self._revisions:
            path = f"api/datasets/{name}/revision/{revision}?expand=sha&expand=cardData"
            found, _ = repeat(partial(self._request, path, _Revision))
            self._revisions[name, revision] = self._revisions[name, found.sha] = found
        return self._revisions[name, revision]

    def _request[T](self, path: str, schema: type[T]) -> tuple[T, str]:
        response = self._client.request(path)
        try:
            return TypeAdapter(schema).validate_json(response.body), response.next_query
        except ValidationError as error:
            raise SourceUnavailable(f"the Hub or a proxy sent an invalid listing: {reason(error)}") from error


def cache_folder() -> Path:
    """Return peerloom's folder in Hugging Face's assets cache."""
    from huggingface_hub import constants

    return Path(constants.HF_ASSETS_CACHE) / "peerloom"


def _stored_path(name: str, commit: str, extension: str) -> Path:
    return cache_folder() / "listings" / f"{name.replace('/', '--')}@{commit}.{extension}"


def _load[Stored: BaseModel](path: Path, schema: type[Stored]) -> Stored | None:
    """Return the content of a file, or None if it is missing, damaged or of another version."""
    with suppress(OSError, ValidationError):
        return schema.model_validate_json(path.read_bytes())
    return None


def _store[Stored: BaseModel](path: Path, content: Stored) -> Stored:
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        write_atomically(path, content.model_dump_json().encode(), lasting=False)
    except OSError as error:
        logger.debug("cannot store %s: %s", path, error)
    return content


def _explained(dataset: HubDataset) -> AbstractContextManager[None]:
    remedy = f"check its name, and log in with `{LOGIN}` if it is gated or private"
    return explaining_denial(dataset, f"the Hub does not provide dataset '{dataset}'", remedy)
