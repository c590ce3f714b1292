"""Donors that serve a state without training, and faults to inject into their messages."""

import asyncio
import itertools
import tempfile
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

import torch
from torch.nn.utils import parameters_to_vector

from peer.lm.models import causal_lm
from peer.membership.member_list import MemberList
from peer.net.base import IncomingStream, Stream
from peer.net.memory_network import MemoryHub, MemoryNetwork
from peer.net.records.liveness import LIFE_S, LONGEST_INTERVAL_S
from peer.net.records.member import Claims, Member
from peer.net.wire.peer_pb2 import Message
from peer.replica.state import State, Tensors
from peer.run.definition import Run
from peer.statesync import blocks
from peer.statesync.server import StateServer
from peer.system import runtime
from tests.support.false_claims import counter_of
from tests.support.forwarding_stream import ForwardingStream
from tests.support.manual_replica import ManualReplica
from tests.support.memory_swarm import tiny_run

LAG = 5
ROUND_TOKENS = 1000
RUN = tiny_run(rounds=100)
RUN = replace(RUN, exchange=replace(RUN.exchange, max_lag=LAG))


@cache
def initial_weights(seed: int) -> Tensors:
    return {name: weight.detach() for name, weight in causal_lm.build_model(RUN.config, seed).named_parameters()}


def weights_of(seed: int) -> Tensors:
    """Return weights that differ from another peer's by a few percent of their norm, as is typical."""
    return {name: weight + 0.05 * initial_weights(1000 + seed)[name] for name, weight in initial_weights(0).items()}


class FakeDonor:
    """A peer that serves its state. `served` counts streams; `fault` is called before each message is sent."""

    def __init__(self, hub: MemoryHub, name: str, seed: int, round: int, run: Run = RUN) -> None:
        self.hub, self.name, self.run = hub, name, run
        self.network = MemoryNetwork(hub, name)
        self.replica = ManualReplica(run, weights_of(seed), round + 0.99)
        self.state = self.replica.state
        self.state.work = 3 * round
        for weight in self.state.weights.values():
            weight += 1  # so that the weights differ from the anchor
        self.members = MemberList(self.network, run)
        self.serve_run(run)
        self.served = 0
        self.round_tokens = ROUND_TOKENS
        self.fault: Fault = no_fault

    def serve_run(self, run: Run) -> None:
        """Serve the state under the given run."""
        self.replica.run = run
        self.server = StateServer(self.replica, self.members, Path(tempfile.gettempdir()))

    async def start(self) -> None:
        """Accept requests, and publish a record that is renewed until the donor is killed."""
        await self.network.start(self.serve)
        await self.publish(self.state.round)
        self._renewing = asyncio.create_task(self._renew_record())

    async def publish(self, round: int, age_s: float = 0.0, tokens_per_s: float | None = None, **claims: Any) -> None:
        """Publish a record for the given round, backdated by `age_s`."""
        self._count_work()
        expires_s = runtime.time() + LIFE_S - age_s
        member = Member(self.run.run_id, self.name, self.network.addresses, round, 0, expires_s)
        member = replace(member, claims=Claims(None, tokens_per_s), ticket=self.run.ticket(self.name))
        await self.network.publish(member.with_summary(replace(self.replica.summary, round=round, **claims)))

    def _count_work(self) -> None:
        """Give the model the work of the round that a test has set."""
        if (tokens := self.round_tokens * (1 + self.state.round)) > self.state.tokens:
            self.state.counter = counter_of(tokens)

    async def serve(self, stream: IncomingStream) -> None:
        """Answer a request."""
        self._count_work()
        if (message := await stream.receive(10)) is None:
            return
        if message.HasField("summary_request"):
            await self.server.serve_summary(stream)
            return
        if not message.HasField("state_request"):
            return
        self.served += 1
        with suppress(EndOfStream):
            await self.server.serve(_FaultyStream(self, stream), message.state_request)

    async def _renew_record(self) -> None:
        while self.hub.up.get(self.name) is self.network:
            await asyncio.sleep(LONGEST_INTERVAL_S)
            if record := self.hub.records.get((self.run.run_id, self.name)):
                await self.network.publish(replace(record, expires_s=runtime.time() + LIFE_S))


class _FaultyStream(ForwardingStream):
    def __init__(self, donor: FakeDonor, stream: IncomingStream) -> None:
        super().__init__(stream)
        self._donor, self.peer_id = donor, stream.peer_id

    async def send(self, message: Message, timeout_s: float) -> None:
        await self._donor.fault(self._donor, message)
        await super().send(message, timeout_s)


async def start_donors(hub: MemoryHub, run: Run = RUN, **rounds: int) -> list[FakeDonor]:
    """Start donors with the given names and rounds, each with different weights."""
    donors = [FakeDonor(hub, name, seed, rounds[name], run) for seed, name in enumerate(rounds, start=1)]
    for donor in donors:
        await donor.start()
    return donors


async def start_client(hub: MemoryHub, name: str) -> MemoryNetwork:
    """Return the network of a peer that serves nothing."""
    network = MemoryNetwork(hub, name)
    await network.start(refuse_calls)
    return network


async def refuse_calls(stream: Stream) -> None:
    """Serve nothing."""


def blocks_by_donor(state: State, *donors: FakeDonor) -> Counter[str]:
    """Count the blocks whose weights equal those of each donor, up to rounding. "?" counts the other blocks."""
    own, *others = (parameters_to_vector(each.weights.values()) for each in (state, *(each.state for each in donors)))
    is_close = (torch.stack(others) - own).abs() <= 1e-3  # (donor, element)
    matches = [block.all(dim=1).tolist() for block in torch.split(is_close, blocks.BLOCK_ELEMENTS, dim=1)]
    return Counter(donors[each.index(True)].name if any(each) else "?" for each in matches)


def is_state_of(state: State, donor: FakeDonor) -> bool:
    """Return whether a downloaded state has the donor's round, identity and weights."""
    theirs = donor.state
    is_described = (state.round, state.init_hash) == (theirs.round, theirs.init_hash)
    return is_described and blocks_by_donor(state, donor).keys() == {donor.name}


# ---------------------------------------------------------------- faults

Fault = Callable[[FakeDonor, Message], Awaitable[None]]
"""Modifies a message before it is sent, or blocks forever."""


class EndOfStream(Exception):
    """Raised by a fault to close the stream cleanly."""


async def no_fault(donor: FakeDonor, message: Message) -> None:
    """Pass the message through unchanged."""


async def stall(donor: FakeDonor, message: Message) -> None:
    """Send nothing after the header, and keep the stream open."""
    if message.HasField("fragment"):
        await asyncio.Event().wait()


def die_after(messages: int) -> Fault:
    """Return a fault that kills the donor, like SIGKILL, after the given number of messages."""
    sent = itertools.count()

    async def fault(donor: FakeDonor, message: Message) -> None:
        if next(sent) == messages:
            donor.hub.kill(donor.name)

    return fault
