"""Keep a run open on its auxiliary peer from the moment at which the organizer has started it until it has a model.

A member needs somebody to send it the run's definition, and to tell it that there is no model to wait for. Until the
first member has come, only the auxiliary peer can do that. It gets its model from that member.
"""

import asyncio
from collections.abc import Callable

from peer.membership.member_list import MemberList
from peer.net.records.liveness import SHORTEST_INTERVAL_S
from peer.net.records.member import Claims
from peer.net.records.summary import StateSummary
from peer.system.home import Home

NO_MODEL = StateSummary(weights="missing")


async def host_new_run(home: Home, members: MemberList, has_model: Callable[[], bool]) -> None:
    """Publish a record without a model until this peer has one. Returns at once unless `Home.new_run` exists."""
    while home.new_run.exists():
        if has_model():
            home.new_run.unlink(missing_ok=True)
            return
        members.network.set_access(members.amendment.access)
        await members.publish(0, 0, Claims(tokens_per_s=0.0, state=NO_MODEL))
        await asyncio.sleep(SHORTEST_INTERVAL_S)
