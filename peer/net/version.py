"""The protocol version (see "Versions" in docs/protocol.md)."""

import re
from dataclasses import dataclass

from peer import __version__
from peer.errors import Refusal

PROTOCOL = 26
"""Version of the wire protocol.

Two peers are compatible if and only if their protocol versions match, regardless of their package versions.
"""

RELEASE = re.compile(r"[0-9A-Za-z.+!-]{1,32}")
"""The name of a release, as records and amendments of all protocols carry it."""


@dataclass(frozen=True, order=True)
class Version:
    """The software version of a peer. Defaults to the local version.

    Attributes:
        protocol: Version of the wire protocol.
        release: Package version, which tells a user with an incompatible version what to install. Empty if the peer
            does not report it.
    """

    protocol: int = PROTOCOL
    release: str = __version__

    @property
    def is_compatible(self) -> bool:
        """Whether this version is compatible with the locally installed version."""
        return self.protocol == PROTOCOL

    def __str__(self) -> str:
        return f"peerloom {self.release} (protocol {self.protocol})" if self.release else f"protocol {self.protocol}"


def release_numbers(release: str) -> tuple[int, ...]:
    """Return the major, minor and patch number of a release, or nothing if its name has another form."""
    found = re.match(r"([0-9]+)\.([0-9]+)\.([0-9]+)", release)
    return tuple(map(int, found.groups())) if found else ()


def satisfies(release: str, needed: str) -> bool:
    """Return whether a release is the needed one, or a later patch of it, which has the same protocol."""
    own = release_numbers(release)
    other = release_numbers(needed)
    return release == needed or (bool(own) and own[:2] == other[:2] and own >= other)


def check_protocol(protocol: int) -> Refusal | None:
    """Return a refusal if the protocol version is incompatible, or None otherwise.

    The text of the refusal is displayed on both peers.
    """
    if protocol == PROTOCOL:
        return None
    versions = f"the client uses {Version(protocol, '')} and the server uses {Version()}"
    return Refusal("protocol", f"{versions}; on the client, `peer doctor` says how to install the same version")
