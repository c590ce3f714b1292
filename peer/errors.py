"""Exception hierarchy, and `Refusal` for expected rejections.

    PeerError
    ├── ConfigError     invalid input; the message suggests a fix
    ├── ProtocolError   the partner violated the wire protocol
    └── Unreachable     a lost connection, or a peer that is unresponsive or offline

Checks return a `Refusal` instead of raising. A declined or failed exchange is logged as a `peer.monitoring.events.Skip`
event.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

_REASONS = """
    address alone backoff banned blocked budget busy checksum codec collision diverged finished gpu harmful hours
    identity in-doubt init-hash lag late lost malformed no-gain non-finite oversized paused proportion protocol
    quality quota replayed rollback run self shapes silent starting state-sync stopping too-many truncated uninvited
    unreachable
"""

REASONS = frozenset(_REASONS.split())
"""Known reasons for refused or failed exchanges and state downloads (see docs/protocol.md).

Remote peers may send reasons that are not in this set.
"""

_REASON = re.compile(r"[a-z][a-z0-9-]{0,31}")
_MAX_DETAIL_LENGTH = 256


@dataclass(frozen=True)
class Refusal:
    """Why a request is refused.

    Attributes:
        reason: A stable identifier, used in metrics and on the wire.
        detail: One sentence for the user that says what to do.
    """

    reason: str
    detail: str


def refusal_from_peer(reason: str, detail: str) -> Refusal:
    """Sanitize a refusal from another peer for logging. An invalid reason becomes "malformed".

    The detail is marked as a quotation, because "this peer" in its text refers to the sender.
    """
    quoted = printable(detail or reason).replace('"', "'")
    return Refusal(reason if _REASON.fullmatch(reason) else "malformed", f'the remote peer says: "{quoted}"')


def printable(text: str, max_length: int | None = _MAX_DETAIL_LENGTH) -> str:
    """Truncate untrusted text and replace non-printable characters with "?"."""
    return "".join(char if char.isprintable() else "?" for char in text[:max_length])


class PeerError(Exception):
    """Base class of peerloom's errors. The message is one sentence for the user."""


class ConfigError(PeerError):
    """An error that the user can fix. The message names the invalid input and the remedy."""


class ProtocolError(PeerError):
    """A peer violated the protocol. Nothing that it sent is applied."""

    def __init__(self, reason: str, detail: str = "") -> None:
        super().__init__(f"{reason}: {detail}" if detail else reason)
        self.reason = reason
        self.detail = detail


class Unreachable(PeerError):
    """A peer, or the DHT, did not answer."""


class Cancelled(Exception):
    """A blocking operation was cancelled. It had no effect and can be retried."""
