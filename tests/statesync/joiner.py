"""A peer that only downloads and measures states."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

from peer.events import EventRecord
from peer.membership.member_list import MemberList
from peer.net.base import Stream, cancel_tasks
from peer.net.memory_network import MemoryHub, MemoryNetwork
from peer.net.wire.peer_pb2 import Message
from peer.replica.validator import Validator
from peer.run.definition import Run
from peer.statesync.fetcher import Candidate
from peer.statesync.replacer import StateReplacer
from peer.statesync.sync import StateSync
from peer.system import event_log
from peer.system.event_log import EventLog
from peer.system.home import Home
from tests.statesync.fake_donor import RUN, initial_weights, refuse_calls, weights_of
from tests.support.forwarding_stream import ForwardingStream
from tests.support.manual_replica import ManualReplica

BLOCK_ELEMENTS = 512
BLOCKS = 16
"""A block size for tests, and the resulting number of blocks of `RUN`. Each block is one fragment."""

Delay = Callable[[], Awaitable[object]]
NO_DELAY: Delay = partial(asyncio.sleep, 0)


class DelayedNetwork(MemoryNetwork):
    """Waits for `delay` before every message of a stream except the first, and counts received `fragments`."""

    def __init__(self, hub: MemoryHub, name: str, delay: Delay) -> None:
        super().__init__(hub, name)
        self.delay = delay
        self.fragments = 0

    async def dial(self, address: str, timeout_s: float) -> Stream:
        return _DelayedStream(self, await super().dial(address, timeout_s))


class _DelayedStream(ForwardingStream):
    def __init__(self, network: DelayedNetwork, stream: Stream) -> None:
        super().__init__(stream)
        self._network = network

    async def receive(self, timeout_s: float) -> Message | None:
        if self.received_bytes:
            await self._network.delay()
        message = await super().receive(timeout_s)
        if message is not None and message.HasField("fragment"):
            self._network.fragments += 1
        return message


class Joiner:
    """A peer without a state. It measures a loss of 2 for its own weights, and of 1 for those of a `FakeDonor`."""

    def __init__(
        self, hub: MemoryHub, folder: Path, name: str = "new", delay: Delay = NO_DELAY, run: Run = RUN
    ) -> None:
        self.network = DelayedNetwork(hub, name, delay)
        self.home = Home(folder / name)
        self.home.create()
        events = EventLog(self.home.events)
        self.replica = ManualReplica(run, weights_of(0))
        self.replica.weights_status = "initial"
        self.validator = Validator(self.replica, self.loss, events.write)
        self.replacer = StateReplacer(self.validator, self.home, events.write)
        self.members = MemberList(self.network, run)
        self.sync = StateSync(self.members, self.replacer, self.home, events)

    def loss(self) -> float:
        """Return 1 plus the mean squared distance from the donors' weights."""
        errors = [
            (weight - initial_weights(0)[name] - 1).square() for name, weight in self.replica.state.weights.items()
        ]
        return 1 + sum(float(each.sum()) for each in errors) / sum(each.numel() for each in errors)

    async def fetch(self) -> Candidate:
        """Download a state, retrying while donors are busy."""
        await self.network.start(refuse_calls)
        while (found := await self.sync.fetch(is_waiting=True)) is None:
            assert self.sync.fetcher.busy_donors
            await asyncio.sleep(0.1)
        return found

    async def catch_up(self) -> bool:
        """Download and measure states as a starting peer does, and return whether one was adopted."""
        await self.network.start(refuse_calls)
        serving = asyncio.create_task(self.replica.serve_queue(0.01))
        try:
            return await self.sync.catch_up()
        finally:
            await cancel_tasks([serving])

    def events(self, kind: str) -> list[EventRecord]:
        """Return the logged events of one kind."""
        return [event for event in event_log.read(self.home.events) if event["event"] == kind]
