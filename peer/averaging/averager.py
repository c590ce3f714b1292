"""Runs a peer's exchanges over the network, concurrently with training."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress

from peer.averaging.base import BaseAverager
from peer.averaging.exchange import LEAVING, Exchange
from peer.averaging.exchange_driver import INTERNAL_ERROR, ExchangeDriver
from peer.averaging.negotiation import EXCHANGE_ID_BYTES
from peer.averaging.outcomes import ANSWER_S, ExchangeStats, outcome_message, query_outcome
from peer.averaging.pacing import BandwidthBudget
from peer.core.member import Member
from peer.errors import ProtocolError, Refusal, Unreachable
from peer.membership.member_list import MemberList
from peer.monitoring.error_alarm import ErrorAlarm
from peer.monitoring.event_log import EventLog
from peer.net.base import IncomingStream, Stream
from peer.replica.replica import Replica
from peer.system import runtime
from peer.system.tasks import Notifier, background, task_group
from peer.wire.peer_pb2 import Abort, Answer, Inquiry, Message, Offer

IDLE_TIMEOUT_S = 5.0
ROUND_TRIPS = 8
"""Number of round-trip times (RTT) added to the receive timeout.

The timeout is `IDLE_TIMEOUT_S` + `ROUND_TRIPS` × RTT + 2 × the compute time announced by the slower peer.
"""

MIN_WAIT_S = 0.02
RETRY_S = 0.25
"""Time after which a due offer is attempted again if no partner or no slice was available."""

OBSERVE_S = 1.0
"""Interval at which the replica is told about the swarm."""

GRACE_S = 1.5
"""Time that open exchanges get to end when the peer leaves. They are aborted after half of it."""

NON_IID_ADVICE = "If peers are meant to train on different data, use a run with exchange.non_iid = true"


class Averager(BaseAverager):
    """Network implementation of `BaseAverager` that manages streams, timeouts and worker threads.

    The node calls `run` each time the peer starts or resumes participating in the swarm. `block_advice` tells the user
    how to block distrusted peers, with {} in place of their ids.
    """

    _members: MemberList

    def __init__(
        self, budget: BandwidthBudget, members: MemberList, replica: Replica, events: EventLog, block_advice: str = ""
    ) -> None:
        super().__init__(budget, members, replica, ExchangeStats(events), runtime.rng().randbytes(16))
        self._block_advice = block_advice
        self._rtt_s = 0.0  # round-trip time of the last offer
        self._reported_bytes = 0
        self._errors = ErrorAlarm(events)
        self._changed = Notifier()  # An exchange has ended, or its delta has been applied.

    # ------------------------------------------------------------------ an active period

    async def run(self) -> None:
        """Offer exchanges at the rate that the pacer allows. Once cancelled, let the open exchanges end.

        Any exception that occurs while a delta is applied is re-raised here.
        """
        self._leaving = self._has_left = False
        self._start_period()
        async with background(self._keep_observing()), task_group() as offers:
            try:
                while self._deltas.fault is None:
                    if isinstance(partner := self._next_partner(), Member):
                        offers.create_task(self.offer(partner))
                        await asyncio.sleep(MIN_WAIT_S)
                    else:
                        await self._changed.wait(self._wait_s)
                raise self._deltas.fault
            finally:
                await self._end_open_exchanges()

    @property
    def _wait_s(self) -> float:
        """Time after which an offer may be possible, even if no exchange ends before."""
        if (due_s := self.pacer.next_offer_in_s) > 0:
            return min(max(due_s, MIN_WAIT_S), self.interval_s)
        return RETRY_S if self._members.live and not self._replica.status.is_final else OBSERVE_S

    async def _keep_observing(self) -> None:
        checked_round = self._replica.status.round
        while True:
            self._deltas.update_trust()
            self._observe_swarm(self._members.count)
            if (round := self._replica.status.round) != checked_round:
                checked_round = round
                self._check_contribution()
                self._stats.report_distrusted({each.peer_id for each in self._members.live}, self._advice)
            await asyncio.sleep(OBSERVE_S)

    async def _end_open_exchanges(self) -> None:
        self._leaving = True
        try:
            for _ in range(2):
                await self._changed.wait_for(lambda: not self._open, GRACE_S / 2)
                self.abandon()
        finally:
            self._has_left = True

    @property
    def _advice(self) -> str:
        """What the user can do about distrusted peers, with {} in place of their ids."""
        return ". ".join(filter(None, ["" if self._run.exchange.non_iid else NON_IID_ADVICE, self._block_advice]))

    def take_stall_s(self) -> float:
        """Return the time for which exchanges have stalled training since the last call, in seconds.

        This is the time spent waiting for the lock on the weights plus the time spent applying deltas. Call this method
        on the training thread.
        """
        return self._replica.lock.take_waited_s() + self._deltas.take_stall_s()

    def take_sent_bytes(self) -> int:
        """Return the number of bytes sent in the exchanges that have ended since the last call."""
        before_bytes, self._reported_bytes = self._reported_bytes, self.counts.bytes_sent
        return self._reported_bytes - before_bytes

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
        exchange = self._open_exchange(partner, runtime.rng().randbytes(EXCHANGE_ID_BYTES))
        stream: Stream | None = None
        try:
            stream = await self._members.dial(partner)
            if (offer := self._make_offer(exchange, stream.is_relayed)) is None:
                return
            sent_s = runtime.monotonic()
            await stream.send(Message(offer=offer), ANSWER_S)
            answer = await _receive_answer(stream)
            exchange.rtt_s = self._rtt_s = runtime.monotonic() - sent_s
            self._read_answer(exchange, offer, answer)
            if exchange.protocol is None:
                return
            self._members.add_records(answer.records, partner.peer_id)
            await self._run_protocol(exchange, stream)
            if exchange.in_doubt:
                applied = await query_outcome(self._members, partner, exchange.exchange_id)
                if applied is not None:
                    exchange.protocol.resolve(applied)
        except Unreachable as error:
            exchange.mark_lost("unreachable", str(error))
        except ProtocolError as error:
            exchange.mark_lost(error.reason, error.detail)
            # If the exchange has a driver, the driver sends the abort reason.
            if stream is not None and exchange.driver is None:
                with suppress(Unreachable):
                    await stream.send(Message(abort=Abort(reason=error.reason, detail=error.detail)), ANSWER_S)
        except Exception as error:  # noqa: BLE001  see `ErrorAlarm`
            self._report_error(exchange, error)
        finally:
            self._end(exchange, stream)
            if stream is not None:
                await stream.close()

    # ------------------------------------------------------------------ as responder

    async def answer_offer(self, stream: IncomingStream, offer: Offer) -> None:
        """Answer an offer and, if the offer is accepted, run the exchange."""
        answer, exchange = self._answer(stream.peer_id, offer)
        if exchange is None:
            with suppress(Unreachable):
                await stream.send(Message(answer=answer), ANSWER_S)
            return
        answer.records.extend(self._members.records_for_partner())
        try:
            await stream.send(Message(answer=answer), ANSWER_S)
            await self._run_protocol(exchange, stream)
        except Unreachable as error:
            exchange.mark_lost("lost", str(error))
        except Exception as error:  # noqa: BLE001  see `ErrorAlarm`
            self._report_error(exchange, error)
        finally:
            self._end(exchange, stream)

    async def answer_inquiry(self, stream: Stream, inquiry: Inquiry) -> None:
        """Report whether the delta of an exchange was applied. If the exchange is still open, it is aborted first."""
        applied = self._outcomes.get(inquiry.exchange_id)
        for exchange in self._open:
            if exchange.role == "responder" and exchange.exchange_id == inquiry.exchange_id:
                exchange.abandon(Refusal("lost", "the initiator was disconnected during the exchange"))
                applied = exchange.applied
        await stream.send(outcome_message(applied), ANSWER_S)

    # ------------------------------------------------------------------ both

    async def _run_protocol(self, exchange: Exchange, stream: Stream) -> None:
        protocol = exchange.protocol
        assert protocol is not None
        await self._measure_norm(exchange)
        refusal = LEAVING if self._leaving or self._suspended else self._members.check_access(exchange.partner)
        if refusal is not None:
            exchange.abandon(refusal)
        compute_s = max(exchange.partner_compute_ms, self._compute_ms) / 1000
        timeout_s = IDLE_TIMEOUT_S + ROUND_TRIPS * self._rtt_s + 2 * compute_s
        exchange.driver = ExchangeDriver(protocol, stream, self._view, timeout_s, self.pacer.allowance)
        await exchange.driver.run()
        if protocol.refusal is not None and protocol.refusal.reason == "non-finite":
            await self._measure_norm(exchange, recompute=True)  # Determine which side is at fault.

    async def _measure_norm(self, exchange: Exchange, recompute: bool = False) -> None:
        try:
            exchange.model_norm = await asyncio.to_thread(self._view.norm, recompute)
        except ProtocolError as error:
            exchange.abandon(Refusal(error.reason, error.detail))

    def _report_error(self, exchange: Exchange, error: Exception) -> None:
        exchange.mark_lost(INTERNAL_ERROR.reason, INTERNAL_ERROR.detail)
        self._errors.report("an exchange", error)

    def _end(self, exchange: Exchange, stream: Stream | None) -> None:
        self._changed.notify()
        if stream is not None:
            exchange.bytes = stream.sent_bytes, stream.received_bytes
        if exchange.protocol is not None:
            self.pacer.bandwidth.add(exchange.partner, *exchange.protocol.upload)
        if exchange.driver is not None:
            # A failed exchange also counts, since the partner may have timed out because this peer computes slowly.
            self._cpu_s = max(exchange.driver.cpu_s, 0.0 if exchange.applied else self._cpu_s)
        self._conclude(exchange)

    def _on_queued(self, exchange: Exchange, adding: Future[None]) -> None:
        def record_result(done: asyncio.Future[None]) -> None:
            self._deltas.record_result(done, exchange)
            self._changed.notify()

        asyncio.wrap_future(adding).add_done_callback(record_result)


async def _receive_answer(stream: Stream) -> Answer:
    message = await stream.receive(ANSWER_S)
    if message is None:
        raise Unreachable("the partner closed the stream without responding")
    if message.HasField("abort"):
        return Answer(reason=message.abort.reason, detail=message.abort.detail)
    if not message.HasField("answer"):
        raise ProtocolError("malformed", "the partner sent an unexpected reply to an offer")
    return message.answer
