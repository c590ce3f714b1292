"""Runs a peer's exchanges over the network, concurrently with training."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Coroutine, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from typing import Any

from peer.averaging.bandwidth import BandwidthBudget, LinkEstimates
from peer.averaging.base import BaseAverager
from peer.averaging.exchange import LEAVING, Exchange
from peer.averaging.exchange_driver import ExchangeDriver
from peer.averaging.outcomes import ANSWER_S, ExchangeStats, outcome_message, query_outcome
from peer.core.compression import ModelDelta
from peer.core.member import Member
from peer.core.negotiation import EXCHANGE_ID_BYTES
from peer.core.warm_start import updated_warm_starts
from peer.errors import ProtocolError, Refusal, Unreachable
from peer.membership.member_list import MemberList
from peer.monitoring.event_log import EventLog
from peer.net.base import Stream, cancel_tasks
from peer.replica.replica import Replica
from peer.wire.peer_pb2 import Abort, Answer, Inquiry, Message, Offer

IDLE_TIMEOUT_S = 5.0
ROUND_TRIPS = 8
"""Number of round-trip times (RTT) added to the receive timeout.

The timeout is `IDLE_TIMEOUT_S` + `ROUND_TRIPS` × RTT + 2 × the compute time announced by the slower peer.
"""

TICK_S = 0.05
IDLE_S = 0.25


class Averager(BaseAverager):
    """Network implementation of `BaseAverager` that manages streams, timeouts and worker threads.

    The node calls `run` each time the peer starts or resumes participating in the swarm.
    """

    _members: MemberList

    def __init__(self, budget: BandwidthBudget, members: MemberList, replica: Replica, events: EventLog) -> None:
        super().__init__(
            budget, members, replica, ExchangeStats(events), LinkEstimates(max_bits_per_s=budget.max_upload)
        )
        self._one_ended = asyncio.Event()
        self._updating_warm_starts = asyncio.Lock()
        self._tasks: set[asyncio.Task[None]] = set()

    # ------------------------------------------------------------------ an active period

    async def run(self) -> None:
        """Offer exchanges at the planned rate until cancelled.

        Any exception that occurs while a delta is applied is re-raised here.
        """
        self._leaving = False
        self._deltas.check = True
        try:
            while self._deltas.fault is None:
                if isinstance(partner := self._next_partner(), Member):
                    self._spawn(self.offer(partner))
                await asyncio.sleep(IDLE_S if isinstance(partner, Refusal) else TICK_S)
            raise self._deltas.fault
        finally:
            await cancel_tasks(self._tasks)

    async def close(self, grace_s: float) -> None:
        """Stop accepting offers and abort any exchanges that are still open after `grace_s / 2` seconds."""
        self._leaving = True
        self._deltas.check = False
        for _ in range(2):
            end_s = time.monotonic() + grace_s / 2
            while self._open and (left_s := end_s - time.monotonic()) > 0:
                self._one_ended.clear()
                with suppress(TimeoutError):
                    async with asyncio.timeout(left_s):
                        await self._one_ended.wait()
            self.abandon()

    def end_round(self, waited_s: float) -> float:
        """Finish a round and return the total time, in seconds, that training was stalled by exchanges.

        The total is the time spent waiting for the lock on the weights (`waited_s`) plus the time spent applying
        deltas.
        """
        self._adapt()
        stall_s = waited_s + self._deltas.take_stall_s()
        self._planner.note_stall(stall_s, self._stats.take_done())
        return stall_s

    def abandon(self) -> None:
        """Abort all open exchanges without applying their deltas."""
        for exchange in self._open:
            exchange.abandon()

    @contextmanager
    def suspend(self) -> Iterator[None]:
        """Context manager that aborts all open exchanges and blocks new exchanges until it exits."""
        self._suspended = True
        try:
            self.abandon()
            yield
        finally:
            self._suspended = False

    def abandon_refused(self) -> None:
        """Abort exchanges with peers that are no longer admitted."""
        for exchange in self._open:
            if (refusal := self._members.check_access(exchange.partner)) is not None:
                exchange.abandon(refusal)

    # ------------------------------------------------------------------ as initiator

    async def offer(self, partner: Member) -> None:
        """Offer an exchange to one partner and run it if the partner accepts."""
        exchange_id = os.urandom(EXCHANGE_ID_BYTES)
        exchange = self._open_exchange(partner, exchange_id)
        try:
            exchange.stream = await self._members.dial(partner)
            offer, sent_s = self._make_offer(exchange, exchange.stream.is_relayed), time.monotonic()
            await exchange.stream.send(Message(offer=offer), ANSWER_S)
            answer = await _receive_answer(exchange.stream)
            exchange.rtt_s = time.monotonic() - sent_s
            if (terms := self._read_answer(exchange, offer, answer)) is None:
                return
            self._members.add_records(answer.records, partner.peer_id)
            async with self._updating_warm_starts:
                exchange.protocol = await asyncio.to_thread(self._initiator, exchange, terms)
            await self._run_protocol(exchange, exchange.stream)
            if exchange.in_doubt:
                applied = await query_outcome(self._members, partner, exchange_id)
                if applied is not None:
                    exchange.protocol.resolve(applied)
        except Unreachable as error:
            exchange.mark_lost("unreachable", str(error))
        except ProtocolError as error:
            exchange.mark_lost(error.reason, error.detail)
            # If the exchange has a driver, the driver sends the abort reason.
            if exchange.stream is not None and exchange.driver is None:
                with suppress(Unreachable):
                    await exchange.stream.send(Message(abort=Abort(reason=error.reason, detail=error.detail)), ANSWER_S)
        finally:
            self._conclude(exchange)
            if exchange.stream is not None:
                await exchange.stream.close()

    # ------------------------------------------------------------------ as responder

    async def answer_offer(self, stream: Stream, offer: Offer) -> None:
        """Answer an offer and, if the offer is accepted, run the exchange."""
        answer, exchange = self._answer(offer)
        if exchange is None:
            with suppress(Unreachable):
                await stream.send(Message(answer=answer), ANSWER_S)
            return
        answer.records.extend(self._members.records_for_partner())
        assert exchange.protocol is not None
        exchange.stream = stream
        try:
            await stream.send(Message(answer=answer), ANSWER_S)
            layout = await stream.receive(ANSWER_S + 2 * offer.compute_ms / 1000)
            if layout is None:
                raise Unreachable("the initiator closed the stream after its offer was accepted")
            exchange.protocol.receive(layout)
            await self._run_protocol(exchange, stream)
        except Unreachable as error:
            exchange.mark_lost("lost", str(error))
        except ProtocolError as error:
            with suppress(Unreachable):
                await stream.send(exchange.protocol.abort(error.reason, error.detail), ANSWER_S)
        finally:
            self._conclude(exchange)

    async def answer_inquiry(self, stream: Stream, inquiry: Inquiry) -> None:
        """Report whether the delta of an exchange was applied. If the exchange is still open, it is aborted first."""
        applied = self._outcomes.get(inquiry.exchange_id)
        for exchange in self._open:
            if exchange.role == "responder" and exchange.exchange_id == inquiry.exchange_id:
                exchange.mark_lost("lost", "the initiator was disconnected during the exchange")
                applied = exchange.applied
        await stream.send(outcome_message(applied), ANSWER_S)

    # ------------------------------------------------------------------ both

    async def _run_protocol(self, exchange: Exchange, stream: Stream) -> None:
        assert exchange.protocol is not None
        exchange.model_norm = await asyncio.to_thread(self._view.norm)
        refusal = LEAVING if self._leaving or self._suspended else self._members.check_access(exchange.partner)
        if refusal is not None:
            exchange.abandon(refusal)
        slower_s = max(exchange.partner_compute_ms, self._schedule.compute_ms) / 1000
        rtt_s = self.link.rtt_s if exchange.rtt_s is None else exchange.rtt_s
        timeout_s = IDLE_TIMEOUT_S + ROUND_TRIPS * rtt_s + 2 * slower_s
        bits_per_s = self.link.bits_per_s_to(exchange.partner)
        exchange.driver = ExchangeDriver(exchange.protocol, stream, self._view, timeout_s, bits_per_s, rtt_s)
        await exchange.driver.run()
        if exchange.protocol.reason == "non-finite":  # determine which side is at fault
            exchange.model_norm = await asyncio.to_thread(self._view.norm, True)

    def _conclude(self, exchange: Exchange) -> None:
        self._one_ended.set()
        if exchange.stream is not None:
            exchange.bytes = exchange.stream.sent_bytes, exchange.stream.received_bytes
        self.link.add(exchange.partner, exchange.throughput, exchange.rtt_s)
        super()._conclude(exchange)

    def _on_queued(self, exchange: Exchange, adding: Future[Refusal | None]) -> None:
        assert exchange.protocol is not None and exchange.terms is not None
        asyncio.wrap_future(adding).add_done_callback(lambda done: self._deltas.record_result(done, exchange))
        self._planner.note_idle(exchange.idle_s)
        codec, size_bytes = exchange.terms.codec, sum(exchange.bytes)
        self._spawn(self._update_warm_starts(exchange.protocol.delta, codec, exchange.cpu_s, size_bytes))

    async def _update_warm_starts(self, delta: ModelDelta, codec: str, cpu_s: float, size_bytes: int) -> None:
        """Update the warm-start bases of the low-rank codec from a delta and record the CPU cost per byte."""

        def update() -> float:
            began_s = time.thread_time()
            self._planner.warm_starts = updated_warm_starts(delta, self._planner.warm_starts)
            return time.thread_time() - began_s

        async with self._updating_warm_starts:
            cpu_s += await asyncio.to_thread(update)
        self._planner.note_cpu(codec, cpu_s, size_bytes)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)


async def _receive_answer(stream: Stream) -> Answer:
    message = await stream.receive(ANSWER_S)
    if message is None:
        raise Unreachable("the partner closed the stream without responding")
    if message.HasField("abort"):
        return Answer(reason=message.abort.reason, detail=message.abort.detail)
    if not message.HasField("answer"):
        raise ProtocolError("malformed", "the partner sent an unexpected reply to an offer")
    return message.answer
