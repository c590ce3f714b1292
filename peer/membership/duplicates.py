"""Detect organizers who have started separate runs from the same definition.

Signing a definition changes the run id, so two people who enter the same command do not train together. Each organizer
therefore also publishes a record under the id of the unsigned definition, and warns its user about the other records
found there. Anyone can publish such a record, so a peer never switches to the other run by itself.
"""

from __future__ import annotations

import asyncio
import logging

from peer.membership.member_list import MemberList
from peer.net.addresses import location_of
from peer.net.base import Member
from peer.net.records.liveness import LIFE_S, LONGEST_INTERVAL_S

logger = logging.getLogger(__name__)


async def watch_for_duplicates(members: MemberList, definition_id: str) -> None:
    """Announce a definition until canceled, and warn once if another organizer announces it too."""
    network, key = members.network, f"organizers-{definition_id}"
    has_warned = False
    while True:
        found = await network.members(key)
        size = network.swarm_size(key).size
        expires_s = network.now() + LIFE_S
        await network.publish(Member(key, members.peer_id, network.addresses, 0, 0, expires_s, swarm_size=size))
        # Homes with a copy of the same organizer key belong to the same run.
        same_run = {members.peer_id, *(each.peer_id for each in members.live)}
        other = next((each for each in found if each.addresses and each.peer_id not in same_run), None)
        if other is not None and not has_warned:
            has_warned = True
            logger.warning(
                "peer %s at %s has started a separate run with the same settings, so it does not train with this "
                "peer. To train together, one of you must use the other's join link and a new home folder.",
                other.peer_id[:8],
                location_of(other.addresses[0]),
            )
        await asyncio.sleep(LONGEST_INTERVAL_S)
