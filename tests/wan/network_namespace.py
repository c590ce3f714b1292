"""Anonymous network namespaces. Requires Linux and root."""

import contextlib
import ctypes
import os
from collections.abc import Callable, Iterator

_CLONE_NEWNET = 0x40000000
_CURRENT = "/proc/thread-self/ns/net"
_libc = ctypes.CDLL(None, use_errno=True)


class NetworkNamespace:
    """A new namespace with all devices down, freed after `close` once its last process exits. Raises OSError.

    `descriptor` is a file descriptor through which other processes can enter it. With `path`, an existing namespace is
    opened instead.
    """

    def __init__(self, path: str | None = None) -> None:
        with _restored():
            if path is None:
                _call(_libc.unshare, _CLONE_NEWNET)
            self.descriptor = os.open(path or _CURRENT, os.O_RDONLY)

    @contextlib.contextmanager
    def entered(self) -> Iterator[None]:
        """Move this thread into the namespace temporarily; anything started meanwhile stays in it."""
        with _restored():
            _call(_libc.setns, self.descriptor, _CLONE_NEWNET)
            yield

    def close(self) -> None:
        """Release the namespace."""
        os.close(self.descriptor)


@contextlib.contextmanager
def _restored() -> Iterator[None]:
    """Restore this thread's current namespace on exit."""
    before = os.open(_CURRENT, os.O_RDONLY)
    try:
        yield
    finally:
        _call(_libc.setns, before, _CLONE_NEWNET)
        os.close(before)


def _call(function: Callable[..., int], *arguments: int) -> None:
    if function(*arguments):
        error = ctypes.get_errno()
        raise OSError(error, os.strerror(error), "network namespace")
