"""Ports on which another process is going to listen."""

import random
from contextlib import suppress

from peer.net.ports import find_free_port

UNASSIGNED = range(10_000, 32_768)
"""Linux and macOS never give these to a socket that asks for any port, as those of other tests do all the time."""


def choose_port() -> int:
    """Return a free port that is likely to stay free."""
    while True:
        with suppress(OSError):
            return find_free_port(random.SystemRandom().choice(UNASSIGNED))
