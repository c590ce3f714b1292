"""Schedules a peer's exchanges, which run concurrently with training, and connects the parts that they pass through.

Either both sides of an exchange apply the same delta with opposite signs, or neither side applies it (see
`peer.averaging.protocol`).

    `BandwidthAccount`  when an offer is due, and how many slices it covers
    `Matchmaker`        to whom it goes
    `Initiator`         makes the offer
    `Responder`         answers it, with the slices that its `Admission` accepts
    `ExchangeRunner`    sends and receives the encoded weights, on both sides
    `Gate`              whether the partner or its delta is refused, before either side has committed
    `Settlement`        records the result, and queues the delta for the training thread
"""

import asyncio
import random
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

from peer.averaging.admission import Admission
from peer.averaging.auxiliary import AsAuxiliary, AuxiliaryAdmission
from peer.averaging.bandwidth_account import BandwidthAccount
from peer.averaging.delta import SlicedModel
from peer.averaging.delta_queue import DeltaQueue
from peer.averaging.exchange_runner import ExchangeRunner
from peer.averaging.gate import Gate
from peer.averaging.gate_inputs import GateInputs
from peer.averaging.initiator import Initiator
from peer.averaging.matchmaker import Matchmaker
from peer.averaging.mixing_meter import MixingMeter
from peer.averaging.observer import OBSERVE_S, SwarmObserver
from peer.averaging.open_exchanges import OpenExchanges
from peer.averaging.outcomes import Counts, ExchangeStats
from peer.averaging.pacing import BandwidthBudget, Pacer
from peer.averaging.partners import PartnerTable
from peer.averaging.policy import Policy
from peer.averaging.projection import ProjectedModel
from peer.averaging.responder import Responder
from peer.averaging.settlement import Settlement
from peer.errors import Refusal
from peer.membership.member_list import MemberList
from peer.net.base import IncomingStream
from peer.net.records.member import Claims, Member
from peer.net.wire.peer_pb2 import Offer
from peer.progress.stage import Stage
from peer.replica.replica import Replica
from peer.replica.state import shapes_of
from peer.replica.weights_view import WeightsView
from peer.system import runtime
from peer.system.error_alarm import ErrorAlarm
from peer.system.event_log import EventLog
from peer.system.tasks import background, cleaning_up, task_group
from peer.system.units import rate

MIN_WAIT_S = 0.02
"""Minimum pause after an offer, and minimum timeout while waiting for the next one to become due, in seconds."""

RETRY_S = 0.25
"""Time after which a due offer is attempted again if no partner or no slice was available."""

GRACE_S = 1.5
"""Time that open exchanges get to end when the peer leaves. They are aborted after half of it."""


class Averager:
    """Manages the incoming and outgoing exchanges of one peer.

    The node calls `run` each time the peer starts or resumes participating in the swarm.

    Args:
        budget: The user's bandwidth limits.
        members: The member list, from which partners are chosen.
        replica: The replica whose weights are averaged.
        events: Event log that receives the exchanges and alarms.
        block_advice: Tells the user how to block distrusted peers, with {} in place of their ids.

    Attributes:
        view: The weights that exchanges read.
        matchmaker: Chooses the partners.
        initiator: Makes the offers.
        responder: Answers offers and inquiries.
        account: Pays for the exchanges.
        table: What this peer knows about its partners.
        gate: Decides which partners are refused.
    """

    def __init__(
        self, budget: BandwidthBudget, members: MemberList, replica: Replica, events: EventLog, block_advice: str = ""
    ) -> None:
        self._run = replica.run
        self._members = members
        self._replica = replica
        policy = self._policy = AsAuxiliary() if replica.is_auxiliary else Policy()
        shapes = shapes_of(replica.state.weights)
        codec = replica.run.exchange.codec
        model = SlicedModel(shapes, codec)
        projected = ProjectedModel(shapes, codec, replica.run.exchange_rank if policy.has_gradients else 0)
        self.view = WeightsView(replica.state, replica.lock)

        table = self.table = PartnerTable()
        table.advance(runtime.uptime())
        gate = self.gate = Gate(table)
        stats = self._stats = ExchangeStats(events, table, gate)
        deltas = self._deltas = DeltaQueue(replica, gate, model.count, random.Random(runtime.rng().randbytes(16)))
        gate_inputs = self._gate_inputs = GateInputs(gate, members, replica, self.view, deltas, stats.divergence)

        budget = replace(budget, is_server=policy.is_server)
        account = self.account = BandwidthAccount(budget, members, replica, table, model)
        generator = random.Random(members.peer_id)
        exchanges = self._open = OpenExchanges(members, replica, deltas, model.count, policy.max_open, generator)
        matchmaker = self.matchmaker = Matchmaker(members, replica, table, gate, exchanges, generator)
        observer = self._observer = SwarmObserver(members, replica, gate, stats, account.pacers, block_advice)
        local_admission = Admission(members, replica, table, gate, stats, exchanges, account.pacers.local)
        admission = Admission(members, replica, table, gate, stats, exchanges, self.pacer)
        if replica.is_auxiliary:
            admission = AuxiliaryAdmission(members, replica, table, gate, stats, exchanges, self.pacer, observer)

        self._settlement = Settlement(members, replica, account, gate_inputs, deltas, stats, matchmaker, observer)
        runner = self._runner = ExchangeRunner(
            members, replica, model, projected, exchanges, account, gate_inputs, self._settlement, ErrorAlarm(events)
        )
        mixing = MixingMeter(members, replica)
        self.initiator = Initiator(members, replica, exchanges, account, runner, matchmaker, mixing, observer)
        self.responder = Responder(
            members, replica, policy, exchanges, account, runner, admission, local_admission, mixing, observer
        )
        self._reported_bytes = 0

    # ------------------------------------------------------------------ an active period

    async def run(self) -> None:
        """Offer exchanges at the rate that the pacer allows. Once cancelled, let the open exchanges end.

        Any exception that occurs while a delta is applied is re-raised here.
        """
        self._runner.is_leaving = False
        self._settlement.has_left = False
        observing = background(self._observer.run(self._observe))
        async with observing, task_group() as offers, cleaning_up(self._end_open_exchanges):
            while self._deltas.fault is None:
                if isinstance(partner := self._next_partner(), Member):
                    offers.create_task(self.initiator.offer(partner))
                    await asyncio.sleep(MIN_WAIT_S)
                else:
                    await self._settlement.changed.wait(self._wait_s)
            raise self._deltas.fault

    async def answer_offer(self, stream: IncomingStream, offer: Offer) -> None:
        """Bring the buckets and the gate up to date, and let the responder answer an offer."""
        self._advance()
        await self.responder.answer_offer(stream, offer)

    def _next_partner(self) -> Member | Refusal | None:
        """Choose the partner for the next exchange.

        Returns:
            The partner, a refusal if no partner is available, or None if no exchange is due.
        """
        self._advance()
        if self._runner.is_leaving or not self._makes_offers:
            return None
        due = [each for each in self.account.pacers.active if each.slices_to_offer()]
        if not due or self._open.is_busy or not self._open.has_free_slices:
            return None
        for pacer in due:
            if isinstance(partner := self.matchmaker.choose(pacer, pacer is self.account.pacers.local), Member):
                break
            if pacer is self.pacer and not self._open:
                self._stats.no_partner(partner)
        return partner

    @property
    def _makes_offers(self) -> bool:
        """Whether this peer initiates exchanges."""
        return bool(self._run.exchange.per_round) and self._replica.stage < Stage.FINAL and not self._policy.is_server

    @property
    def _wait_s(self) -> float:
        """Time after which an offer may be possible, even if no exchange ends before."""
        if (due_s := min(each.next_offer_in_s for each in self.account.pacers.active)) > 0:
            return min(max(due_s, MIN_WAIT_S), self.account.interval_s)
        return RETRY_S if self._members.live and self._replica.stage < Stage.FINAL else OBSERVE_S

    def _advance(self) -> None:
        """Refill the token bucket, and take note of what has happened since the last call."""
        self._gate_inputs.advance()
        self.table.advance(runtime.uptime())
        self._open.evict_stalled()
        self.account.advance()

    def _observe(self) -> None:
        self._gate_inputs.advance()
        self.responder.admission.observe()

    async def _end_open_exchanges(self) -> None:
        self._runner.is_leaving = True
        try:
            # The first wait lets exchanges complete. The second gives the aborted ones time to tell their partners.
            for _ in range(2):
                await self._settlement.changed.wait_for(lambda: not self._open, GRACE_S / 2)
                self.abandon()
        finally:
            self._settlement.has_left = True

    def abandon(self) -> None:
        """Abort all open exchanges without applying their deltas."""
        for exchange in self._open:
            exchange.abandon()

    def abandon_refused(self) -> None:
        """Abort exchanges with peers that are no longer admitted."""
        for exchange in self._open:
            if (refusal := self._members.check_access(exchange.partner)) is not None:
                exchange.abandon(refusal)

    @contextmanager
    def suspend(self) -> Iterator[None]:
        """Context manager that aborts all open exchanges and blocks new exchanges until it exits."""
        self._open.is_suspended = True
        try:
            self.abandon()
            yield
        finally:
            self._open.is_suspended = False

    # ------------------------------------------------------------------ reports

    @property
    def counts(self) -> Counts:
        """Number of exchanges and number of bytes transferred since the peer started."""
        return self._stats.counts

    @property
    def pacer(self) -> Pacer:
        """The token bucket that pays for the exchanges with most partners."""
        return self.account.pacers.main

    @property
    def has_strayed(self) -> bool:
        """Whether this peer and most of its recent partners refuse each other as far or out of proportion.

        Averaging cannot bring such a peer back, so it has to download the state. The evidence is dropped whenever
        `ReplicaStatus.revision` changes. With a sole partner, the result is the same on both sides.
        """
        return self.gate.has_strayed(self._replica.status.revision, len(self._members.live))

    @property
    def partners(self) -> tuple[str, ...]:
        """Peer ids of the partners in the active exchanges."""
        return tuple(dict.fromkeys(exchange.partner for exchange in self._open.active if exchange.protocol is not None))

    @property
    def claims(self) -> Claims:
        """The statistics that this peer publishes in its record."""
        return replace(self._replica.claims, up_bits_per_s=self.account.capacity, partners=self.partners)

    @property
    def is_waiting_for_step(self) -> bool:
        """Whether exchanges are held up until the training loop takes its next step."""
        status = self._replica.status
        return status.is_stalled or status.is_starting or bool(self._deltas.pending)

    @property
    def obstacle(self) -> str:
        """What has most recently kept this peer from exchanging."""
        if self.is_waiting_for_step:
            return "the next call to step() is long overdue; check whether the training loop is evaluating, or hung"
        if (refusal := self._stats.usual_refusal) is not None:
            return refusal.detail
        options = "--max-upload" if self._replica.is_auxiliary else "--max-upload or --share"
        return f"exchanges do not complete at {rate(self.pacer.allowance)}; raise {options} if possible"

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
