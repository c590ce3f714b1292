"""A peer's own place on the access list: its invitation, and the join link that it may pass on."""

import asyncio
from dataclasses import replace

from peer.errors import Refusal
from peer.membership.member_list import MemberList
from peer.net.join_link import JoinLink
from peer.net.link_scope import select_first_node, shareable
from peer.node.config import SwarmConfig
from peer.node.phase import TICK_S
from peer.run.access import AccessList
from peer.run.organizer import is_organizer
from peer.system import runtime
from peer.system.home import Home
from peer.system.progress import activity

INVITATION_TIMEOUT_S = 45.0
"""Time after which an invited peer reports that no member has confirmed its invitation. It keeps asking."""


class OwnAccess:
    """Tells whether the access list admits this peer, and whether this peer may admit others with the join link."""

    def __init__(self, home: Home, config: SwarmConfig, members: MemberList) -> None:
        self._home = home
        self._config = config
        self._members = members
        self._run = members.definition

    async def fetch_amendment(self) -> None:
        """Ask for the latest amendment. An invited peer persists, because a busy member may miss a request."""
        end_s = runtime.monotonic() + INVITATION_TIMEOUT_S
        with activity("asking for the access list"):
            await self._members.refresh_amendment()
            while self._is_invitation_unknown and runtime.monotonic() < end_s:
                await asyncio.sleep(2 * TICK_S)
                await self._members.refresh_amendment()

    def check(self) -> Refusal | None:
        """Return a `Refusal` if the access list excludes this peer, or is older than its invitation."""
        # An older access list might admit peers that the organizer has since excluded.
        if self._is_invitation_unknown:
            return Refusal("uninvited", "no peer has confirmed this invitation; ask the organizer to start a peer")
        return self._members.check_access(self._members.peer_id)

    @property
    def link(self) -> JoinLink:
        """The join link with the addresses of this peer and its bootstrap node, and with the secret if it is shared."""
        auxiliaries = self._access.auxiliary_addresses[:2]  # The second may replace a server that is gone.
        own = shareable(self._members.network.bootstraps)
        link = self._run.link().via([*auxiliaries, *select_first_node(self._config.bootstrap), *own])
        return link if self.may_share_link else replace(link, secret="")

    @property
    def may_share_link(self) -> bool:
        """Whether this peer may pass on the secret, which an invitation or an invitation-only run rules out."""
        is_invited = self._members.peer_id in self._access.invited and not is_organizer(self._home, self._run)
        return not (self._access.is_invitation_only or self._has_invitation or is_invited)

    @property
    def shared_link(self) -> str:
        """The join link as the events show it, or an empty string if it may not be shared."""
        return str(self.link) if self.may_share_link else ""

    @property
    def _access(self) -> AccessList:
        return self._members.amendment.access

    @property
    def _has_invitation(self) -> bool:
        return self._home.invited.exists()

    @property
    def _is_invitation_unknown(self) -> bool:
        return self._has_invitation and self._members.peer_id not in self._access.invited
