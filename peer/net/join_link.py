"""Encoding and decoding of join links.

A join link encodes everything needed to join a run:

    peerloom:3vQB7B6MrGQZaxCuFg4oh…

The prefix is followed by a base58 string with a checksum. This string encodes a format version, the run id, the
organizer's public key if the run has one, and up to three bootstrap addresses. The parser ignores extra characters
added by chat applications, such as line breaks and quotes.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass

import base58

from peer.core.version import describe_unknown_format
from peer.errors import ConfigError
from peer.net.addresses import parse_bootstrap

PREFIX = "peerloom:"
MAX_BOOTSTRAPS = 3
MAX_CHARACTERS = 2000
"""Maximum length of a join link. The limit allows for three bootstrap addresses with the longest valid host names."""

_VERSION = 2


@dataclass(frozen=True)
class JoinLink:
    """A decoded join link.

    Attributes:
        run_id: The run id, as a string of 32 hexadecimal digits.
        organizer: The organizer's public key in hexadecimal, or an empty string if the run has no organizer.
        bootstraps: Multiaddrs of DHT nodes.
    """

    run_id: str
    organizer: str = ""
    bootstraps: tuple[str, ...] = ()

    @classmethod
    def to(cls, run_id: str, organizer: str, bootstraps: Sequence[str]) -> JoinLink:
        """Return a run's join link, with at most `MAX_BOOTSTRAPS` addresses."""
        return cls(run_id, organizer, tuple(dict.fromkeys(bootstraps))[:MAX_BOOTSTRAPS])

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
        if not (match := re.fullmatch(rb".(.{16})(?:\x00|\x01(.{32}))([ -~]*)", data, re.DOTALL)):
            raise ConfigError("the join link has invalid content; ask for a new link")
        run_id, key, addresses = match.groups(b"")
        return cls(run_id.hex(), key.hex(), tuple(map(parse_bootstrap, addresses.decode().split())))

    def __str__(self) -> str:
        key = bytes.fromhex(self.organizer)
        data = bytes([_VERSION]) + bytes.fromhex(self.run_id) + bytes([bool(key)]) + key
        return PREFIX + base58.b58encode_check(data + " ".join(self.bootstraps).encode()).decode()
