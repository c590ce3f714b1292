"""The parts of a node that exist before the model is loaded."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from peer.membership.member_list import MemberList
from peer.monitoring.event_log import EventLog
from peer.monitoring.events import TaskInfo
from peer.net.base import Network
from peer.net.join_link import JoinLink
from peer.run import Run
from peer.statesync.run_config import RunConfigServer
from peer.storage.home import Home
from peer.swarm.config import SwarmConfig
from peer.swarm.gate import Gate


@dataclass(frozen=True, kw_only=True)
class NodeContext:
    """The settings and services that all tasks of a node share. See `Components` for those that need a replica."""

    run: Run
    home: Home
    config: SwarmConfig
    info: TaskInfo
    events: EventLog
    members: MemberList
    run_config: RunConfigServer
    gate: Gate
    loop: asyncio.AbstractEventLoop

    @property
    def network(self) -> Network:
        """The network through which the node reaches other peers."""
        return self.members.network

    @property
    def link(self) -> JoinLink:
        """The join link, which contains the addresses of this peer and its bootstrap node."""
        bootstraps = (*self.config.bootstrap[:1], *self.network.bootstraps[:1])
        return JoinLink.to(self.run.run_id, self.run.organizer, bootstraps)

    def call_soon(self, function: Callable[[], None]) -> None:
        """Schedule a function on the event loop from any thread. Nothing happens if the loop has been closed."""
        with suppress(RuntimeError):
            self.loop.call_soon_threadsafe(function)
