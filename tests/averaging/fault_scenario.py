"""Fault injection at one step of an exchange between two peers, with a third peer that stays available."""

import asyncio
import os
from collections.abc import Coroutine, Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch

from peer.averaging.exchange import Exchange
from peer.averaging.exchange_runner import IDLE_TIMEOUT_S
from peer.averaging.pacing import BandwidthBudget
from peer.averaging.protocol import MESSAGE_EVENTS, TABLE, ExchangeEvent, ExchangeProtocol, ExchangeState
from peer.net.memory_network import MemoryHub
from peer.net.wire.peer_pb2 import Message, Outcome
from peer.simulation.virtual_runtime import VirtualProcess
from tests.averaging.exchange_peer import ExchangePeer
from tests.averaging.faulty_stream import FaultyNetwork, FaultyStream

SHAPES: dict[str, tuple[int, ...]] = {"w": (256, 128), **{f"v{number}": (96, 128) for number in range(16)}}
"""A model with several slices, each of which takes several frames, so that both sides send acknowledgments."""

STEP_S = 0.05
FROZEN_S = 3 * IDLE_TIMEOUT_S

DEADLINE_S = 180.0
ATTEMPTS = 3
"""On a very busy machine, an exchange over gRPC may fail before it reaches the step."""

PAIR = ("ann", "ben")


@dataclass(frozen=True)
class ProtocolStep:
    """A state of an exchange and the event that is about to occur in it. `is_swapped` gives Ann less bandwidth."""

    state: ExchangeState
    event: ExchangeEvent
    is_swapped: bool = field(default=False, compare=False)

    def __str__(self) -> str:
        return f"{self.state.value}, {self.event.value}" + (", swapped" if self.is_swapped else "")


PROTOCOL_STEPS = (
    *(ProtocolStep(*pair) for pair in TABLE if pair != (ExchangeState.COMMITTING, ExchangeEvent.ACK)),
    *(ProtocolStep(state, event, is_swapped=True) for state, event in TABLE if state is not ExchangeState.INITIATING),
)

LOST_BEFORE = {
    ProtocolStep(ExchangeState.IN_DOUBT, ExchangeEvent.DONE): ExchangeEvent.DONE,
    ProtocolStep(ExchangeState.IN_DOUBT, ExchangeEvent.ABORT): ExchangeEvent.COMMIT_SENT,
}
"""The message that must be dropped first, so that the initiator queries the outcome and receives this answer."""


@dataclass(frozen=True)
class Fault:
    """A fault. `victim` is "this" (the peer that reached the step), "other", or "both"."""

    kind: str
    victim: str = "both"

    def __str__(self) -> str:
        return f"{self.kind}-{self.victim}"


FAULTS = {
    "killed": (Fault("killed", "this"), Fault("killed", "other")),
    "frozen": (Fault("frozen", "this"), Fault("frozen", "other")),
    "half-open": (Fault("half-open", "this"), Fault("half-open", "other")),
    "stalled": (Fault("stalled"),),
    "reset": (Fault("reset"),),
}


class Scenario:
    """Ann offers Ben an exchange, and a fault is injected at one of its steps. Cat stays available.

    `exchanges` has one entry per peer, `survivors` excludes killed peers, and `frozen` is the suspended peer. Peers can
    be killed or frozen only on the virtual clock, on which gRPC is not available.
    """

    def __init__(
        self, folder: Path, step: ProtocolStep, fault: Fault, network: type[FaultyNetwork] = FaultyNetwork
    ) -> None:
        folder.mkdir()
        hub = MemoryHub()
        budgets = {"ann": BandwidthBudget(share=0.25)} if step.is_swapped else {}
        self.peers = {
            name: ExchangePeer(network(hub, name, self._on_message), folder, shapes=SHAPES, budget=budgets.get(name))
            for name in (*PAIR, "cat")
        }
        self.exchanges: dict[str, Exchange] = {}
        self._protocols: dict[str, ExchangeProtocol] = {}
        self.survivors = set(PAIR)
        self.frozen: str | None = None
        self._step, self._fault = step, fault
        self._tasks: list[asyncio.Task[None]] = []
        self._processes = {name: VirtualProcess(name) for name in self.peers} if network is FaultyNetwork else {}

    async def start(self) -> None:
        """Start all peers, and return once the fault has been injected."""
        for name, peer in self.peers.items():
            await self._run(name, peer.network.start(peer.serve))
            await peer.members.publish(0, 0)
            self._run(name, peer.replica.serve_queue(STEP_S))
            self._run(name, peer.renew_records())  # After a failed offer, a peer waits for a newer record.
        for peer in self.peers.values():
            await peer.members.refresh()
        for _ in range(ATTEMPTS):
            if await self._exchange():
                return
        raise AssertionError(f"{self._step} was never reached")

    async def _exchange(self) -> bool:
        """Have Ann offer Ben an exchange; return False if it ended before reaching the step."""
        self._happened = self._prepared = False
        self._endings = {name: len(self.peers[name].events("exchange", "skip")) for name in PAIR}
        self._weights = {name: self.peers[name].weights() for name in PAIR}
        offering = self._run("ann", self.peers["ann"].offer_to("ben"))
        while not self._happened:
            if offering.done() and not any(self._is_busy(name) for name in PAIR):
                return False
            await asyncio.sleep(STEP_S)
        return True

    async def settle(self) -> None:
        """Wait until the exchange ends for the survivors; a frozen peer resumes after its partner times out."""
        if self.frozen:
            await asyncio.sleep(FROZEN_S)
            while self.peers[_other(self.frozen)].averager._deltas.pending:
                await asyncio.sleep(STEP_S)
            self._processes[self.frozen].resume()
        while any(self._is_busy(name) for name in self.survivors):
            await asyncio.sleep(STEP_S)

    async def exchange_with_cat(self, *names: str) -> None:
        """Have the given peers offer exchanges until each has completed one with Cat."""
        for name in names:
            self._run(name, self.peers[name].averager.run())
        while not all(self.peers[name].averager.table.last_exchange("cat") for name in names):
            await asyncio.sleep(STEP_S)

    async def end(self) -> None:
        """Stop all peers."""
        for task in self._tasks:
            task.cancel()
        for process in self._processes.values():
            process.resume()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await asyncio.gather(*(peer.network.close() for peer in self.peers.values()))

    def has_delta(self, name: str) -> bool:
        """Return whether a peer applied the delta, asserting that it did so atomically and logged the outcome."""
        peer, expected = self.peers[name], self._weights[name]
        (ending,) = peer.events("exchange", "skip")[self._endings[name] :]
        applied: bool = ending["event"] == "exchange"
        if applied:
            delta = self._protocols[name].delta
            assert delta is not None
            delta.add_(-0.5 if self._protocols[name].is_encoder else 0.5, expected)
        assert all(torch.equal(peer.state.weights[key], expected[key]) for key in expected)
        return applied

    def _is_busy(self, name: str) -> bool:
        return not self.peers[name].is_idle

    def _run(self, name: str, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = self._processes[name].start_task(work) if self._processes else asyncio.create_task(work)
        self._tasks.append(task)
        return task

    # ------------------------------------------------------------------ reaching the step

    async def _on_message(self, stream: FaultyStream, message: Message, sending: bool) -> Message | None:
        """Inject the fault once the exchange reaches the step, and return the message to deliver."""
        open_exchanges = self.peers[stream.owner].averager._open
        exchange = next((each for each in open_exchanges if each.partner in PAIR), None)
        if self._happened or exchange is None or exchange.protocol is None:
            return message
        self.exchanges[stream.owner], self._protocols[stream.owner] = exchange, exchange.protocol
        phase, event = exchange.protocol.state, _event(message, sending)
        if event is ExchangeEvent.COMMIT_SENT:  # the phase changes before the message is sent
            phase = ExchangeState.INITIATING
        if (phase, event) == (self._step.state, self._step.event):
            return await self._inject(stream, message, sending)
        if self._prepared or not self._prepare(stream.owner, exchange.protocol.state, event, sending):
            return message
        return await self._inject(stream, message, sending) if self._step.event is ExchangeEvent.LOST else None

    def _prepare(self, name: str, phase: ExchangeState, event: ExchangeEvent | None, sending: bool) -> bool:
        """Force a step that exchanges do not normally reach; return False if it is too early."""
        if self._step in LOST_BEFORE:
            self._prepared = event is LOST_BEFORE[self._step]
        elif phase is self._step.state and (event is ExchangeEvent.COMMIT_SENT or not sending):
            self._prepared = self._step.event in (ExchangeEvent.LOST, ExchangeEvent.ABORT)
        if self._prepared and self._step.event is ExchangeEvent.ABORT and self._step not in LOST_BEFORE:
            self.peers[_other(name)].averager.abandon()
        elif self._prepared:
            self._cut()
        return self._prepared

    async def _inject(self, stream: FaultyStream, message: Message, sending: bool) -> Message | None:
        self._happened = True
        passes = self._break(stream.owner, sending)
        await asyncio.sleep(0)  # a frozen peer stops here
        return message if passes else None

    def _break(self, name: str, sending: bool) -> bool:
        """Apply the fault to the peer at the step or to its partner; return whether the message is delivered."""
        victim = name if self._fault.victim == "this" else _other(name)
        network = self.peers[victim].network
        match self._fault.kind:
            case "killed":
                self._processes[victim].suspend()
                network.vanish()
                self.survivors.remove(victim)
            case "frozen":
                self._processes[victim].suspend()
                self.frozen = victim
            case "half-open":
                self._silence(victim)
                return sending == (victim != name)  # the partner's messages still arrive
            case "stalled":
                self._silence(*PAIR)
            case "reset":
                self._cut()
        return self._fault.kind == "frozen"

    def _cut(self) -> None:
        for name in PAIR:
            self.peers[name].network.cut()

    def _silence(self, *names: str) -> None:
        for name in names:
            self.peers[name].network.silence(self.peers[_other(name)].network)


def _other(name: str) -> str:
    return PAIR[1 - PAIR.index(name)]


def _event(message: Message, sending: bool) -> ExchangeEvent | None:
    """Return the protocol event that a message represents on this side of the stream."""
    body = message.WhichOneof("body") or ""
    if sending:
        return ExchangeEvent.COMMIT_SENT if body == "commit" else None
    if body == "outcome":
        return ExchangeEvent.DONE if message.outcome.result == Outcome.APPLIED else ExchangeEvent.ABORT
    return MESSAGE_EVENTS.get(body)


async def _run_scenario(scenario: Scenario, turn: asyncio.Lock) -> None:
    async with asyncio.timeout(DEADLINE_S):
        try:
            async with turn:
                await scenario.start()
            await scenario.settle()
            applied = {name: scenario.has_delta(name) for name in scenario.survivors}
            assert len(set(applied.values())) == 1, f"one side alone has the delta: {applied}"
            await scenario.exchange_with_cat(*scenario.survivors)
        except asyncio.CancelledError:
            print({name: peer.events("skip") for name, peer in scenario.peers.items()})  # pytest shows it on failure
            raise
        finally:
            await scenario.end()


async def find_harm(
    folder: Path, steps: Iterable[ProtocolStep], faults: Iterable[Fault], network: type[FaultyNetwork]
) -> dict[str, str]:
    """Inject every fault at every step, and return the cases in which a survivor failed, with the errors."""
    turn = asyncio.Lock()  # scenarios reach their steps sequentially, then continue concurrently
    cases = {f"{fault} at {step}": (step, fault) for step in steps for fault in faults}
    scenarios = [Scenario(folder / name, step, fault, network) for name, (step, fault) in cases.items()]
    results = await asyncio.gather(*(_run_scenario(scenario, turn) for scenario in scenarios), return_exceptions=True)
    return {name: repr(result) for name, result in zip(cases, results, strict=True) if result is not None}


def crash(_: object) -> None:
    """End the process as a driver error would."""
    os._exit(1)
