"""Encoding and decoding of join links.

A join link encodes everything needed to join a run:

    peerloom:3vQB7B6MrGQZaxCuFg4oh…

The prefix is followed by a base58 string with a checksum. This string encodes a format version, the run id, the
keys of a run that has an organizer, and up to three bootstrap addresses. The parser ignores extra characters added by
chat applications, such as line breaks and quotes.
"""

import hashlib
import re
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from itertools import takewhile

import base58

from peer.errors import ConfigError
from peer.net.addresses import Multiaddr, parse_bootstrap, parse_multiaddr
from peer.net.version_skew import describe_unknown_format
lazy from peer.net.identity import Identity

PREFIX = "peerloom:"
MAX_BOOTSTRAPS = 3
MAX_CHARACTERS = 2000
"""Maximum length of a join link. The limit allows for three bootstrap addresses with the longest valid host names."""

_VERSION = 4
_CONTENT = re.compile(rb".(.{16})(?:\x00|\x01(.{32})|\x02(.{32})(.{16})|\x03(.{32})(.{16})(.{16}))([ -~]*)", re.DOTALL)
"""The version, the run id, the number of keys, the keys, and the addresses."""


@dataclass(frozen=True)
class JoinLink:
    """A decoded join link.

    Attributes:
        run_id: The run id, as a string of 32 hexadecimal digits.
        organizer: The organizer's public key in hexadecimal, or an empty string if the run has no organizer.
        bootstraps: Multiaddrs of DHT nodes.
        secret: The run's secret in hexadecimal (see `peer.run.access`). A link that has an organizer but no secret
            identifies the run without admitting anyone.
        invitation: The seed of an invited member's identity in hexadecimal, or an empty string for a shared link.
    """

    run_id: str
    organizer: str = ""
    bootstraps: tuple[str, ...] = ()
    secret: str = field(default="", repr=False)
    invitation: str = field(default="", repr=False)

    @property
    def identity(self) -> Identity | None:
        """The only identity that this link admits, or None if the link is not an invitation."""
        if not self.invitation:
            return None
        return Identity(hashlib.sha256(b"peerloom invited identity\0" + bytes.fromhex(self.invitation)).digest())

    @property
    def appointment(self) -> Multiaddr | None:
        """The address at which the holder of this link is to serve as an auxiliary peer, or None for other links.

        `peer run appoint` creates such a link by listing the invited identity among the bootstrap addresses.
        """
        own = self.identity
        return next((each for each in map(parse_multiaddr, self.bootstraps) if own and each.key == own.dht_id), None)

    def via(self, bootstraps: Sequence[str]) -> JoinLink:
        """Return a copy with the first `MAX_BOOTSTRAPS` distinct addresses."""
        return replace(self, bootstraps=tuple(dict.fromkeys(bootstraps))[:MAX_BOOTSTRAPS])

    @classmethod
    def parse(cls, text: str) -> JoinLink:
        """Decode a join link from text that the user has pasted.

        Raises:
            ConfigError: If the text is not a join link, or the link is damaged or has an unknown format.
        """
        _, prefix, rest = text.partition(PREFIX)
        if not prefix:
            raise ConfigError(f"{text[:40]!r} is not a join link; join links begin with {PREFIX}")
        try:
            data = base58.b58decode_check(re.sub("[^0-9A-Za-z]+", "", rest[: 2 * MAX_CHARACTERS])[:MAX_CHARACTERS])
        except ValueError:
            raise ConfigError(
                "the join link is damaged: a character is missing or mistyped; copy the entire link again"
            ) from None
        if data[:1] != bytes([_VERSION]):
            raise ConfigError(describe_unknown_format("the join link"))
        if not (match := _CONTENT.fullmatch(data)):
            raise ConfigError("the join link has invalid content; ask for a new link")
        run_id, *keys, addresses = (each for each in match.groups() if each is not None)
        organizer, secret, invitation = (*(each.hex() for each in keys), "", "", "")[:3]
        bootstraps = tuple(map(parse_bootstrap, addresses.decode().split()))
        return cls(run_id.hex(), organizer, bootstraps, secret, invitation)

    def __str__(self) -> str:
        keys = [bytes.fromhex(each) for each in takewhile(bool, (self.organizer, self.secret, self.invitation))]
        data = bytes([_VERSION]) + bytes.fromhex(self.run_id) + bytes([len(keys)]) + b"".join(keys)
        return PREFIX + base58.b58encode_check(data + " ".join(self.bootstraps).encode()).decode()
