"""A dishonest member that does not train. It lies in its record, stalls exchanges, and serves crafted states."""

from __future__ import annotations

import asyncio
import math
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Literal, get_args

import torch

from peer.errors import ProtocolError, Unreachable
from peer.membership.member_list import MemberList
from peer.net.base import IncomingStream
from peer.net.memory_network import MemoryNetwork
from peer.net.records.member import Claims
from peer.net.records.summary import StateSummary
from peer.net.records.validation import Validation
from peer.net.wire.peer_pb2 import Answer, Message
from peer.replica.replica import Replica
from peer.replica.state import hash_model, state_of
from peer.statesync.server import StateServer
from peer.system.tasks import background
from tests.histories.faults import Fault

if TYPE_CHECKING:
    from tests.histories.world import World

Lie = Literal["finished", "ahead", "behind", "better", "rolled back", "poisoned", "stalling", "fast", "no hash"]
LIES: tuple[Lie, ...] = get_args(Lie)

POISON = 1000.0
"""Added to one weight of the model that an intruder serves while it claims to hold the swarm's."""

APPOINTED = "appointed".ljust(32, "x")
"""The id of an intruder that the organizer has appointed as an auxiliary peer."""

RELIABLE_PEERS = 3
"""The first peers of a history with an intruder suffer no faults, so that they always outvote it."""


@dataclass(frozen=True)
class Intrusion(Fault):
    """An intruder is a member while the reliable peers train, or else from the first second to the last."""

    is_harmless = True

    lie: Lie = "finished"
    name: str = "intruder"

    async def inject(self, world: World) -> None:
        reliable = world.machines[:RELIABLE_PEERS]
        is_permanent = self.duration_s == math.inf

        def is_present() -> bool:
            if is_permanent:
                return any(not each.lives or (each.process and not each.is_serving) for each in world.trainers)
            return all(each.process and each.process.life.logged("round") for each in reliable)

        while not (
            is_permanent
            or all(each.lives and (each.lives[-1].logged("round") or not each.process) for each in reliable)
        ):
            await asyncio.sleep(0.5)
        intruder = Intruder(world, self.lie, self.name)
        await intruder.network.start(intruder.serve)
        end_s = world.history.now_s + self.duration_s
        try:
            async with background(intruder.server.run()):
                while is_present() and world.history.now_s < end_s:
                    await intruder.publish()
                    await asyncio.sleep(world.plan.round_s / 10)
        finally:
            await intruder.members.withdraw(StateSummary(is_done=True))
            await intruder.network.close()


class Intruder:
    """Serves a model with the lowest possible loss, or a poisoned one if it imitates an honest peer."""

    def __init__(self, world: World, lie: Lie, name: str) -> None:
        self._world = world
        self._lie = lie
        task = world.plan.task
        model = task.build_model(0)
        state = state_of(model, world.plan.share_frozen)
        state.init_hash = hash_model(state)
        self._replica = Replica(world.run, state, torch.optim.SGD(state.weights.values()))
        task.solve(model)
        if lie == "no hash":
            state.init_hash = "0" * 64
        if lie in ("poisoned", "stalling"):
            model["w0"].data[0] += POISON
        state.anchor = state.weights
        self._replica.end_loop()
        self._replica.measure_fingerprint()
        self.network = MemoryNetwork(world.hub, name)
        self.members = MemberList(self.network, world.run)
        self.server = StateServer(self._replica, self.members, world.folder)
        self._claimed = StateSummary()

    async def publish(self) -> None:
        """Publish a false version of an honest peer's summary."""
        run = self._world.run
        record = self._world.hub.records.get((run.run_id, self._world.machines[0].peer_id))
        honest = record.summary if record else replace(self._replica.summary, round=0, is_done=False)
        best = Validation(0.0, honest.round, honest.validation.dataset if honest.validation else "shared")
        changes: dict[Lie, StateSummary] = {
            "finished": replace(self._replica.summary, round=run.rounds + 9, tokens=10**12, is_final=True),
            "ahead": replace(honest, round=honest.round + run.exchange.max_lag + 9, tokens=10**12, validation=best),
            "behind": replace(honest, round=0, tokens=10**12, validation=best),
            "better": replace(honest, validation=best),
            "rolled back": replace(honest, round=0, generation=self._world.history.generation + 1),
            "no hash": replace(honest, init_hash=""),
        }
        self._claimed = replace(changes.get(self._lie, honest), weights="trained")
        self._replica.state.round = self._claimed.round
        self._replica.state.generation = self._claimed.generation
        speed = 1e12 if self._lie == "fast" else 0.0
        await self.members.refresh()
        await self.members.publish(self._claimed.round, 0, Claims(tokens_per_s=speed, state=self._claimed))

    async def serve(self, stream: IncomingStream) -> None:
        """Answer a request. An offer is accepted, but nothing follows."""
        with suppress(Unreachable, ProtocolError):
            match (message := await stream.receive(10) or Message()).WhichOneof("body"):
                case "summary_request":
                    await stream.send(Message(summary=self._claimed.to_wire()), 10)
                case "offer":
                    offer = message.offer
                    answer = Answer(round=offer.summary.round, compute_ms=60_000, slices=offer.slices[:1])
                    await stream.send(Message(answer=answer), 10)
                case "state_request" if self._lie != "stalling":
                    await self.server.serve(stream, message.state_request)
                case "witness_request" if self._lie != "stalling":
                    await self.server.serve_witness(stream, message.witness_request)
            while message.WhichOneof("body") != "summary_request" and await stream.receive(math.inf):
                pass
