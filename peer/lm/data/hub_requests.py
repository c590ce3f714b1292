"""Sends the requests for datasets to the Hugging Face Hub, within its rate limits and the user's traffic limits."""

import math
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, NamedTuple
from urllib.parse import quote, urlsplit

from peer.errors import ConfigError
from peer.lm.data.retries import AccessDenied, FileUnavailable, SourceUnavailable, repeat
from peer.lm.data.source import HubDataset
from peer.lm.models.hub_client import (
    LOGIN,
    REQUEST_TIMEOUT_S,
    configure_session,
    find_token,
    network_errors,
    reason,
    requested_pause_s,
    token_problem,
)
from peer.system import runtime

BROKEN_S = 600.0
"""Time for which a broken file is not requested again, in seconds."""

_MAX_PAGE_BYTES = 64 << 20
_CHUNK_BYTES = 1 << 18


class TokenRejected(AccessDenied):
    """Raised when a dataset is not public, and the Hub rejects the user's token."""


class Response(NamedTuple):
    """The body of a response, and the query string of the next page if there is one."""

    body: bytearray
    next_query: str


class HubClient:
    """Sends requests to the Hub.

    Each process uses a single client, because rate and traffic limits apply to all data sources combined.
    """

    def __init__(self, clock: Callable[[], float] = runtime.monotonic) -> None:
        self._clock = clock
        self._on_download: Callable[[int], None] = lambda size_bytes: None
        self._resume_s = defaultdict[str, float](lambda: -math.inf)  # The API and the files have separate limits.
        self._broken: dict[str, tuple[float, str]] = {}  # By path: until when, and why.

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

    def read(self, path: str, span: range, sizes: Mapping[str, int]) -> bytearray:
        """Download a byte range of a file, and `repeat` the request if it fails.

        Args:
            path: The file's path on the Hub.
            span: The byte range.
            sizes: The size of every file of the dataset, by path.
        """
        if why := self._why_broken(path):
            raise FileUnavailable(why)
        others = self._try_other_files(path, len(span), sizes)
        try:
            return repeat(partial(self.request, quote(path), span), lambda: next(others, False)).body
        except FileUnavailable as error:
            why = f"'{path}' keeps failing ({error}), while other files of the dataset are served"
            self._broken[path] = self._clock() + BROKEN_S, why
            raise FileUnavailable(why) from error

    def request(self, path: str, span: range | None = None, is_anonymous: bool = False) -> Response:
        """Make one attempt to download a resource, or a byte range of it. An anonymous request omits the user's token.

        Raises:
            SourceUnavailable: If the request fails, or must not be sent yet.
        """
        from huggingface_hub import constants, get_session

        configure_session()
        bucket = path.partition("/")[0]
        if (wait_s := self._resume_s[bucket] - self._clock()) > 0:
            raise _rate_limited(wait_s)
        headers = {"user-agent": "peerloom"}
        body = bytearray()
        if not is_anonymous and (token := find_token()):
            # The HTTP client removes this header when it is redirected to another host.
            headers["authorization"] = f"Bearer {token}"
        if span:
            headers |= {"range": f"bytes={span[0]}-{span[-1]}", "accept-encoding": "identity"}
        url = f"{constants.ENDPOINT}/{path}"
        try:
            with get_session().stream("GET", url, headers=headers, timeout=REQUEST_TIMEOUT_S) as response:
                if pause_s := requested_pause_s(response):
                    self._resume_s[bucket] = self._clock() + pause_s
                _check_status(response, pause_s)
                for chunk in response.iter_bytes(_CHUNK_BYTES):
                    self._on_download(len(chunk))
                    body += chunk
                    if len(body) > (len(span) if span else _MAX_PAGE_BYTES):
                        break
        except network_errors() as error:
            raise SourceUnavailable(reason(error)) from error
        if span and len(body) != len(span):
            raise SourceUnavailable("the Hub or a proxy did not send the requested byte range")
        # Only the query is used, because a mirror's links may name another host, which must not get the token.
        return Response(body, urlsplit(response.links.get("next", {}).get("url", "")).query)

    def _why_broken(self, path: str) -> str:
        until_s, why = self._broken.get(path, (-math.inf, ""))
        return why if self._clock() < until_s else ""

    def _try_other_files(self, path: str, size_bytes: int, sizes: Mapping[str, int]) -> Iterator[bool]:
        """Yield whether another file is served, for as long as that is asked.

        The requests are as large as the one that fails, because a bad connection may still carry a few bytes. The file
        is chosen at random until one works, because several may be broken.
        """
        while others := [each for each in sizes if each != path and not self._why_broken(each)]:
            other = runtime.rng().choice(others)
            with suppress(SourceUnavailable):
                while True:
                    self.request(quote(other), range(min(size_bytes, sizes[other])))
                    yield True
            yield False


@contextmanager
def explaining_denial(dataset: HubDataset, problem: str, remedy: str) -> Iterator[None]:
    """Convert `AccessDenied` to a `ConfigError` with this problem and remedy, unless the token is the cause."""
    try:
        yield
    except TokenRejected as error:
        raise ConfigError(f"dataset '{dataset}' is gated, private or missing, and {error}") from error
    except AccessDenied as error:
        raise ConfigError(f"{problem} ({error}); {remedy}") from error


def _check_status(response: Any, pause_s: float) -> None:
    status, code = response.status_code, response.headers.get("x-error-code")
    if status == 429:
        raise _rate_limited(pause_s)
    if status == 401 or code in ("RepoNotFound", "RevisionNotFound", "GatedRepo"):
        if problem := token_problem(response):
            raise TokenRejected(problem)
        raise AccessDenied(f"HTTP {status}, {code or 'unauthorized'}")
    if status not in (200, 206):
        raise SourceUnavailable(f"HTTP {status} from {response.url.host}", pause_s)


def _rate_limited(wait_s: float) -> SourceUnavailable:
    return SourceUnavailable(f"the Hub's rate limit resets in {wait_s:.0f} s; it is higher after `{LOGIN}`", wait_s)
