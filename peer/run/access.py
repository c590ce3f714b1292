"""Who may take part in a run that has an organizer.

A peer is admitted if it passes two checks:

1. It has a ticket (`peer.net.tickets`), which proves that it knows the secret in the run's join link.
2. The organizer's *access list* does not exclude it.

An *invitation* is a join link that also contains an identity key, so it admits one peer by construction.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Annotated

from pydantic import Field

from peer.errors import Refusal
from peer.net.tickets import PEER_ID

MAX_BLOCKED = 20_000
MAX_INVITED = 2_000
MAX_AUXILIARIES = 8
"""Limits on the access list, chosen so that it fits in a single message."""

ORGANIZER = "organizer"
"""The name under which the organizer's own peer is invited."""

NAME = re.compile(r"\w[\w .'@+-]{0,63}")
"""A member's name. It contains nothing that a terminal, a web page or a Markdown table would interpret."""

_PeerId = Annotated[str, Field(pattern=f"^{PEER_ID.pattern}$")]
_Name = Annotated[str, Field(pattern=f"^{NAME.pattern}$")]
_Address = Annotated[str, Field(pattern="^[!-~]{1,400}$")]


@dataclass(frozen=True)
class AccessList:
    """The peers that the organizer has invited or blocked.

    Attributes:
        blocked: Ids of the peers that are excluded, including those whose invitations have been revoked.
        invited: The name of each invited member, keyed by peer id.
        is_invitation_only: Whether the shared join link is void, so that only invited peers are admitted.
        auxiliaries: The multiaddr of the DHT node of each invited peer that is an auxiliary peer, keyed by peer id.
    """

    blocked: frozenset[str] = frozenset()
    invited: Annotated[Mapping[_PeerId, _Name], Field(max_length=MAX_INVITED)] = field(default_factory=dict)
    is_invitation_only: bool = False
    auxiliaries: Annotated[Mapping[_PeerId, _Address], Field(max_length=MAX_AUXILIARIES)] = field(default_factory=dict)

    @property
    def auxiliary_addresses(self) -> list[str]:
        """The multiaddrs of the auxiliary peers whose appointments have not been revoked."""
        return [address for peer_id, address in self.auxiliaries.items() if peer_id not in self.blocked]

    @property
    def members(self) -> dict[str, str]:
        """The names of the members whose invitations are valid, keyed by peer id."""
        return {peer_id: name for peer_id, name in self.invited.items() if peer_id not in self.blocked}

    @property
    def is_open(self) -> bool:
        """Whether the list excludes nobody."""
        return not (self.blocked or self.is_invitation_only)

    def check(self, peer_id: str) -> Refusal | None:
        """Return a refusal if the list excludes a peer, or None otherwise."""
        if peer_id in self.blocked and peer_id in self.auxiliaries:
            return Refusal("blocked", "the organizer has dismissed this auxiliary peer, so it can be shut down")
        if peer_id in self.blocked and peer_id in self.invited:
            return Refusal("blocked", "the organizer has revoked this invitation; ask for a new one")
        if peer_id in self.blocked:
            return Refusal("blocked", f"this peer is blocked; the organizer can run: peer run unblock {peer_id}")
        if self.is_invitation_only and peer_id not in self.invited:
            detail = "this run is invitation-only; ask its organizer for a personal link, and join with that link"
            return Refusal("uninvited", detail)
        return None

    def describe(self) -> list[str]:
        """Return one clause for each way in which the list differs from an empty one."""
        invited = [each for each, name in self.members.items() if each not in self.auxiliaries and name != ORGANIZER]
        counts = {"invited": len(invited), "auxiliary": len(self.auxiliary_addresses), "blocked": len(self.blocked)}
        clauses = [f"{count} {what}" for what, count in counts.items() if count]
        return ["invitation-only", *clauses] if self.is_invitation_only else clauses
