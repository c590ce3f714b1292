"""A peer without a model that runs real exchanges on a few tensors."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import torch

from peer.averaging.averager import Averager
from peer.averaging.pacing import BandwidthBudget
from peer.events import EventRecord
from peer.membership.member_list import MemberList
from peer.net.base import IncomingStream
from peer.net.records.member import Claims
from peer.net.records.summary import StateSummary
from peer.replica.state import Tensors
from peer.run.definition import Run
from peer.system import event_log
from peer.system.event_log import EventLog
from tests.averaging.faulty_stream import FaultyNetwork
from tests.support.manual_replica import ManualReplica

SHAPES: dict[str, tuple[int, ...]] = {"w": (48, 32)}
"""A model that consists of one slice."""

SLICED: dict[str, tuple[int, ...]] = {"w": (256, 128), "bias": (32,)}
"""A model that has the maximum number of slices."""

RUN = Run("test", rounds=1000, round_seconds=60.0)
DEADLINE_S = 100.0
TICK_S = 0.05

DIFFERENCE = 0.05
"""Relative difference between two peers' weights; all models of a run share their initial weights."""


class ExchangePeer:
    """A peer that exchanges deltas. `init_hash` is the hash of its initial weights."""

    def __init__(
        self,
        network: FaultyNetwork,
        folder: Path,
        run: Run = RUN,
        init_hash: str = "same",
        shapes: dict[str, tuple[int, ...]] = SHAPES,
        budget: BandwidthBudget | None = None,
    ) -> None:
        self.name, self.network = network.peer_id, network
        weights = {
            key: shared + DIFFERENCE * torch.randn(shared.shape, generator=_seeded(self.name))
            for key, shared in shared_weights(shapes).items()
        }
        self.replica = ManualReplica(run, weights, 0.99, init_hash)
        self.state = self.replica.state
        self.members = MemberList(self.network, run)
        self._log = folder / f"{self.name}.jsonl"
        self.averager = Averager(budget or BandwidthBudget(), self.members, self.replica, EventLog(self._log))

    @property
    def claims(self) -> Claims:
        """The part of a real peer's record without which no partner would choose this one."""
        return Claims(state=StateSummary(init_hash=self.state.init_hash[:16]))

    async def serve(self, stream: IncomingStream) -> None:
        """Answer an offer or an inquiry."""
        message = await stream.receive(DEADLINE_S)
        if message is None:
            return
        if message.HasField("offer"):
            await self.averager.answer_offer(stream, message.offer)
        elif message.HasField("inquiry"):
            await self.averager.responder.answer_inquiry(stream, message.inquiry)

    async def renew_records(self) -> None:
        """Publish this peer's record and read the other records, more often than a daemon does."""
        while True:
            await self.members.publish(self.state.round, 0, replace(self.claims, sweep_s=self.averager.claims.sweep_s))
            await self.members.refresh()
            await asyncio.sleep(1)

    async def offer_to(self, partner: str) -> None:
        """Offer one exchange to a peer."""
        await self.averager.initiator.offer(next(member for member in self.members.live if member.peer_id == partner))

    @property
    def is_idle(self) -> bool:
        """Whether no exchange is open and no delta is waiting to be applied."""
        return not (self.averager._open or self.averager._deltas.pending)

    def weights(self) -> Tensors:
        """Return a copy of the weights."""
        return {name: weight.clone() for name, weight in self.state.weights.items()}

    def events(self, *kinds: str) -> list[EventRecord]:
        """Return the events of the given kinds."""
        return [event for event in event_log.read(self._log) if event["event"] in kinds]


def shared_weights(shapes: dict[str, tuple[int, ...]]) -> Tensors:
    """Return the weights from which those of each peer differ by `DIFFERENCE`."""
    return {key: torch.randn(shape, generator=_seeded("all")) for key, shape in shapes.items()}


def _seeded(name: str) -> torch.Generator:
    return torch.Generator().manual_seed(sum(name.encode()))


@asynccontextmanager
async def training(*peers: ExchangePeer, offering: Iterable[ExchangePeer] = ()) -> AsyncIterator[None]:
    """Start peers that train and know each other. Those in `offering` initiate exchanges automatically."""
    tasks = []
    for peer in peers:
        await peer.network.start(peer.serve)
        await peer.members.publish(0, 0, peer.claims)
    for peer in peers:
        await peer.members.refresh()
        tasks += [asyncio.create_task(peer.replica.serve_queue(TICK_S)), asyncio.create_task(peer.renew_records())]
    tasks += [asyncio.create_task(peer.averager.run()) for peer in offering]
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        for peer in peers:
            await peer.network.close()


async def until(condition: Callable[[], object]) -> None:
    """Wait until a condition holds."""
    async with asyncio.timeout(DEADLINE_S):
        while not condition():
            await asyncio.sleep(TICK_S)
