"""Exception classes and the `Refusal` type, which represents an expected rejection.

    PeerError
    ├── ConfigError     invalid input; the message suggests a fix
    │   └── OutOfMemory too little memory for an operation, which has changed nothing
    ├── GpuLost         the GPU has stopped working, and only a new process can use it again
    ├── ProtocolError   the partner violated the wire protocol
    └── Unreachable     a lost connection, or a peer that is unresponsive or offline

Functions that validate a request return a `Refusal` instead of raising an exception. A declined or failed exchange is
logged as a `peer.events.Skip` event.
"""

import difflib
import re
from collections.abc import Iterable
from dataclasses import dataclass

REASONS = {
    "alone": ("partner selection", "No other live peer is known."),
    "address": ("partner selection", "No live peer has a reachable address."),
    "lag": ("partner selection, responder", "The peers are more than `max_lag` rounds apart, or hold forks."),
    "backoff": ("partner selection", "All candidates have recently failed or been busy."),
    "busy": (
        "either, donor",
        "The peer is at capacity, has none of the offered slices free, or is out of device memory.",
    ),
    "too-many": ("responder", "The caller exceeded a stream limit."),
    "budget": ("responder", "The responder's bandwidth allowance is used up until `retry_after_ms`."),
    "paused": ("either", "The user has paused the peer."),
    "hours": ("either", "The peer is paused outside its allowed hours."),
    "quota": ("either", "The peer is paused, because its monthly traffic limit is reached."),
    "gpu": ("either", "The peer is paused while another program uses its GPU."),
    "ticket": ("responder", "The caller has not proven that it has the join link."),
    "blocked": ("either", "The access list blocks the peer."),
    "uninvited": ("either", "The access list has no invitation for the peer."),
    "starting": ("responder", "The peer has no training state yet."),
    "stopping": ("either", "The peer is leaving the swarm or replacing its state."),
    "protocol": ("responder", "The protocol versions differ."),
    "version": ("either", "An auxiliary peer is paused until it has the announced release."),
    "run": ("responder", "The run ids differ."),
    "init-hash": ("responder, joiner", "The initial weights differ."),
    "identity": ("responder", "The caller's certificate or TLS version is invalid."),
    "shapes": ("joiner", "The donor's parameters or buffers do not match the model."),
    "self": ("responder", "The offer carries the responder's own peer id."),
    "replayed": ("responder", "The exchange id has been used before."),
    "banned": ("responder", "The caller is temporarily banned for sending invalid data."),
    "far": ("either", "The partner is much farther away than the other partners."),
    "harmful": ("responder", "The caller's deltas have raised the loss."),
    "frozen": ("either", "The reporting peer's own weights do not change."),
    "malformed": ("either", "A message violates the protocol."),
    "oversized": ("either", "A frame has the wrong length, or a download is too large."),
    "checksum": ("either", "A file or a definition has the wrong hash."),
    "truncated": ("either", "The initiator has committed before the last leg."),
    "late": ("either", "A message arrives after the exchange has ended."),
    "non-finite": ("either", "The partner's data or weights contain NaN or infinity."),
    "diverged": ("either", "This peer's own weights contain NaN or infinity. The partner is not penalized."),
    "proportion": (
        "either",
        "The delta's norm exceeds twice that of the parameters, and its RMS exceeds 2. Neither peer applies it.",
    ),
    "error": ("either", "An unexpected exception has ended the exchange."),
    "unreachable": ("initiator", "The connection could not be established."),
    "lost": ("either", "The stream ended prematurely."),
    "silent": ("either", "The stream timed out."),
    "in-doubt": ("initiator", "`Done` was lost, and the partner did not answer the inquiry."),
    "rollback": ("either", "One model predates a rollback."),
    "finished": ("either", "The run is over, and the peer only serves the final model."),
    "state-sync": ("joiner", "A donor could not send its state."),
}
"""The reasons for refused or failed exchanges and state downloads, each with who reports it and its meaning.

Remote peers may send reasons that are not listed here.
"""

_REASON = re.compile(r"[a-z][a-z0-9-]{0,31}")
_MAX_DETAIL_LENGTH = 256


@dataclass(frozen=True)
class Refusal:
    """The reason for refusing a request.

    Attributes:
        reason: A stable identifier that is used in metrics and protocol messages.
        detail: A human-readable explanation that suggests a remedy.
    """

    reason: str
    detail: str


def refusal_from_peer(reason: str, detail: str) -> Refusal:
    """Sanitize a refusal received from another peer so that it can be logged.

    An invalid `reason` is replaced with "malformed". The `detail` text is enclosed in quotation marks, because it is
    written from the sender's point of view.
    """
    quoted = printable(detail or reason).replace('"', "'")
    return Refusal(reason if _REASON.fullmatch(reason) else "malformed", f'the remote peer reported: "{quoted}"')


def suggest(word: str, valid: Iterable[str]) -> str:
    """Return a message suffix such as " (did you mean 'join'?)", or an empty string if no valid word is similar."""
    spellings = {each.lower(): each for each in valid}
    matches = difflib.get_close_matches(word.lower(), spellings, n=1)
    return f" (did you mean '{spellings[matches[0]]}'?)" if matches else ""


def printable(text: str, max_length: int | None = _MAX_DETAIL_LENGTH) -> str:
    """Truncate untrusted text and replace non-printable characters with "?"."""
    return "".join(char if char.isprintable() else "?" for char in text[:max_length])


class PeerError(Exception):
    """Base class for peerloom errors. The error message is intended to be shown to the user."""


class ConfigError(PeerError):
    """Raised for errors that the user can fix. The message identifies the invalid input and suggests a remedy."""


class OutOfMemory(ConfigError):
    """Raised when there is too little memory for an operation. The training state is unchanged."""


class GpuLost(PeerError):
    """Raised when the GPU has stopped working. The state in its memory is lost."""


class ProtocolError(PeerError):
    """Raised when a remote peer violates the protocol. The data received from that peer is discarded."""

    def __init__(self, reason: str, detail: str = "") -> None:
        super().__init__(f"{reason}: {detail}" if detail else reason)
        self.reason = reason
        self.detail = detail


class Unreachable(PeerError):
    """Raised when a peer or the DHT does not respond."""


class RelayBusy(Unreachable):
    """Raised when a peer can be reached only through a relay that forwards nothing more at the moment."""


class Cancelled(Exception):
    """Raised when a blocking operation is cancelled. The operation has no effect and can be retried."""
