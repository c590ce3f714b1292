"""Repeats a failed request for data, and tells a broken file from an outage of its server.

The request is repeated below the file readers, which keep what they have read so far. How long it is repeated is up to
the code above them, which says so with `waiting`.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass

from peer.system import runtime

FIRST_RETRY_S = 0.5
MAX_RETRY_S = 30.0

STRIKES = 5
"""A file is broken once it has failed this many times in a row, each time right after another file was served."""

BRIEF_ATTEMPTS, BRIEF_WAIT_S = 3, 30.0
"""Limits on an outage outside of a `waiting` context, where a user may be waiting for a command."""


class SourceUnavailable(Exception):
    """Raised when the disk or server that hosts a source is temporarily unreachable.

    Attributes:
        retry_s: The time for which the server wants no further request.
    """

    def __init__(self, reason: str, retry_s: float = 0.0) -> None:
        super().__init__(reason)
        self.retry_s = retry_s


class AccessDenied(SourceUnavailable):
    """Raised when a dataset or commit does not exist or requires authentication."""


class FileUnavailable(SourceUnavailable):
    """Raised when a file keeps failing although its server delivers other files."""


@dataclass(frozen=True)
class Outage:
    """The failures of a request since the server was last seen working.

    Attributes:
        error: The latest failure.
        delay_s: The time to wait before the next attempt.
    """

    error: SourceUnavailable
    attempts: int
    duration_s: float
    delay_s: float


def wait_briefly(outage: Outage) -> None:
    """Wait for the next attempt, or raise the error if the outage is more than a glitch."""
    if outage.attempts >= BRIEF_ATTEMPTS or outage.duration_s + outage.delay_s > BRIEF_WAIT_S:
        raise outage.error
    runtime.sleep(outage.delay_s)


_wait: ContextVar[Callable[[Outage], None]] = ContextVar("wait", default=wait_briefly)


@contextmanager
def waiting(wait: Callable[[Outage], None]) -> Iterator[None]:
    """Let `wait` take the place of `wait_briefly` in this thread. It blocks for the delay, or raises to give up."""
    token = _wait.set(wait)
    try:
        yield
    finally:
        _wait.reset(token)


def backoff_s(failures: int) -> float:
    """Return the delay after a number of consecutive failures."""
    return min(FIRST_RETRY_S * 2.0 ** min(failures - 1, 32), MAX_RETRY_S)


def repeat[T](request: Callable[[], T], serves_other_file: Callable[[], bool] | None = None) -> T:
    """Repeat a request until it succeeds.

    Args:
        request: Makes one attempt, and raises `SourceUnavailable` if that fails.
        serves_other_file: If the request is for a file, returns whether a similar request for another file succeeds.
            It is not called after a single failure.

    Raises:
        AccessDenied: At once, unless the request is for a file, which may be the only one that is denied.
        FileUnavailable: If the file is broken.
        SourceUnavailable: If the caller does not wait any longer.
    """
    failures = attempts = strikes = 0
    working_s = runtime.monotonic()
    while True:
        try:
            return request()
        except SourceUnavailable as error:
            if isinstance(error, AccessDenied) and serves_other_file is None:
                raise
            if strikes >= STRIKES:
                raise FileUnavailable(str(error)) from error
            failures += 1
            attempts += 1
            delay_s = max(backoff_s(strikes or failures), error.retry_s)
            _wait.get()(Outage(error, attempts, runtime.monotonic() - working_s, delay_s))
        if failures > 1 and serves_other_file and serves_other_file():
            strikes += 1
            attempts = 0
            working_s = runtime.monotonic()
        else:
            strikes = 0
