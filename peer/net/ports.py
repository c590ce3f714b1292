"""The port of a home. It is kept between sessions, so that the addresses that other peers have stored remain valid."""

import socket
import zlib
from contextlib import suppress
from pathlib import Path

from peer.system.files import write_atomically

PORT_FILE = "port"

PREFERRED_PORTS = range(20000, 32000)
"""The ports that `prefer_port` selects. They are below the range of Linux's ephemeral ports."""


def load_port(home: Path) -> int:
    """Return the port that the peer in `home` has last used, or 0 if there is none or it is now in use."""
    with suppress(OSError, ValueError, OverflowError):
        return find_free_port(int((home / PORT_FILE).read_text("ascii")))
    return 0


def save_port(home: Path, port: int) -> None:
    """Save the port for the next start. Disk errors are ignored."""
    with suppress(OSError):
        write_atomically(home / PORT_FILE, f"{port}\n".encode())


def prefer_port(home: Path, seed: str) -> None:
    """Derive the port from `seed`, unless the home already has one.

    A home that is recreated with the same seed thus gets the same port, and the addresses that others know stay valid.
    """
    if not (home / PORT_FILE).exists():
        save_port(home, PREFERRED_PORTS[zlib.crc32(seed.encode()) % len(PREFERRED_PORTS)])


def find_free_port(port: int = 0) -> int:
    """Return the given TCP port, or any free one for 0.

    Raises:
        OSError: If the port is in use.
    """
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # ignores connections in the TIME_WAIT state
        probe.bind(("", port))
        return int(probe.getsockname()[1])
