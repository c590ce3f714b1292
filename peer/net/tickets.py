"""A *ticket* proves that a peer knows the secret in a run's join link.

A ticket is valid only for one peer id, which TLS and the signature of a record authenticate. It is therefore useless to
anyone who sees it.
"""

import hmac
import re

from peer.errors import Refusal

PEER_ID = re.compile("[a-z2-7]{32}")

SECRET_BYTES = 16
TICKET_BYTES = 16

NO_TICKET = Refusal("ticket", "this run admits only peers that have its join link; ask its organizer for the link")


def make_ticket(secret: str, peer_id: str) -> bytes:
    """Return a peer's ticket (HMAC-SHA256), given the run's secret in hexadecimal. Without a secret, it is empty."""
    if not secret:
        return b""
    return hmac.digest(bytes.fromhex(secret), b"peerloom ticket v1\0" + peer_id.encode(), "sha256")[:TICKET_BYTES]


def has_ticket(secret: str, peer_id: str, ticket: bytes) -> bool:
    """Return whether a ticket is valid for a peer id. Without a secret, everybody is admitted."""
    return not secret or hmac.compare_digest(ticket, make_ticket(secret, peer_id))
