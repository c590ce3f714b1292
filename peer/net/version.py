"""Protocol version and version mismatch messages (see "Versions" in docs/protocol.md)."""

from __future__ import annotations

from dataclasses import dataclass

from peer import __version__
from peer.errors import Refusal

PROTOCOL = 22
"""Version of the wire protocol.

Two peers are compatible if and only if their protocol versions match, regardless of their package versions.
"""

UPGRADE = "in the peerloom clone, run: git pull && make install"


@dataclass(frozen=True, order=True)
class Version:
    """The software version of a peer. Defaults to the local version.

    Attributes:
        protocol: Version of the wire protocol.
        release: Package version, used only for display. Empty if the peer does not report it.
    """

    protocol: int = PROTOCOL
    release: str = __version__

    @property
    def is_compatible(self) -> bool:
        """Whether this version is compatible with the locally installed version."""
        return self.protocol == PROTOCOL

    def __str__(self) -> str:
        return f"peerloom {self.release} (protocol {self.protocol})" if self.release else f"protocol {self.protocol}"


def describe_skew(other: Version, who: str = "the peers of this run") -> str:
    """Return a message that describes a version mismatch and explains which side must upgrade.

    Args:
        other: An incompatible version.
        who: A plural noun phrase for the peers that use this version.
    """
    side = "this machine" if other.protocol > PROTOCOL else "those peers"
    return f"{who} use {other}, but this machine has {Version()}; {side} must upgrade: {UPGRADE}"


def describe_unknown_format(what: str) -> str:
    """Return the error message for data that only a newer version can read.

    Args:
        what: Description of the data, used as the subject of the message.
    """
    return f"{what} is in a format unknown to {Version()}; this machine must upgrade: {UPGRADE}"


def check_protocol(protocol: int) -> Refusal | None:
    """Return a refusal if the protocol version is incompatible, or None otherwise.

    The text of the refusal is displayed on both peers.
    """
    if protocol == PROTOCOL:
        return None
    side = "server" if protocol > PROTOCOL else "client"
    versions = f"the client uses {Version(protocol, '')} and the server uses {Version()}"
    return Refusal("protocol", f"{versions}; the {side} must upgrade: {UPGRADE}")
