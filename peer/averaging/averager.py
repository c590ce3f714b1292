"""The course of an exchange, from the offer to the delta. Exchanges run concurrently with training.

Either both sides of an exchange apply the same delta with opposite signs, or neither side applies it (see
`peer.averaging.protocol`).

    `Pacer`           when an offer is due, and how many slices it covers
    `Matchmaker`      to whom it goes
    `Admission`       which of the offered slices the responder accepts
    `ExchangeDriver`  sends and receives the encoded weights
    `Gate`            whether the partner or its delta is refused, before either side has committed
    `DeltaQueue`      queues the delta for the training thread
"""

from __future__ import annotations

import asyncio
import math
import random
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial

from cachetools import FIFOCache

from peer.averaging.admission import CROWDED, Admission, AuxiliaryAdmission
from peer.averaging.catch_up import Gap, check_mixing
from peer.averaging.codec import ONE_BIT_RATIO
from peer.averaging.delta import ExchangeLayout, SlicedModel
from peer.averaging.delta_queue import DeltaQueue
from peer.averaging.divergence import estimate_divergence
from peer.averaging.exchange import LEAVING, Exchange
from peer.averaging.exchange_driver import INTERNAL_ERROR, ROUND_TRIPS, ExchangeDriver
from peer.averaging.gate import FROZEN, HARMFUL, Gate
from peer.averaging.matchmaker import Matchmaker
from peer.averaging.mixing_meter import MixingMeter
from peer.averaging.negotiation import (
    EXCHANGE_ID_BYTES,
    MAX_COMPUTE_MS,
    check_answer,
    check_offer,
    choose_slices,
    should_swap,
)
from peer.averaging.observer import OBSERVE_S, SwarmObserver
from peer.averaging.open_exchanges import BUSY, OpenExchanges
from peer.averaging.outcomes import ANSWER_S, TRANSIENT, Counts, ExchangeStats, outcome_message, query_outcome
from peer.averaging.pacing import BandwidthBudget, Pacer, Pacers
from peer.averaging.partner_work import parse_partner_work, report_new_work
from peer.averaging.partners import BUSY_REST_S, PartnerTable
from peer.averaging.projection import ProjectedModel
from peer.averaging.protocol import ExchangeProtocol
from peer.errors import ProtocolError, Refusal, RelayBusy, Unreachable
from peer.membership.member_list import MemberList
from peer.net.base import IncomingStream, Stream
from peer.net.ledbat import Bandwidth
from peer.net.records.member import Claims, Member
from peer.net.records.summary import StateSummary
from peer.net.version import PROTOCOL
from peer.net.wire.peer_pb2 import Abort, Answer, Inquiry, Message, Offer
from peer.progress.stage import Stage
from peer.progress.token_count import bound_weight, partner_pull
from peer.replica.replica import Replica
from peer.replica.state import shapes_of
from peer.replica.weights_view import WeightsView
from peer.system import runtime
from peer.system.error_alarm import ErrorAlarm
from peer.system.event_log import EventLog
from peer.system.tasks import Notifier, background, task_group
from peer.system.units import rate

MAX_OUTCOMES = 2048
"""Number of recent exchanges for which a responder remembers whether it applied the delta."""

MIN_EXCHANGE_S = 0.1
"""A peer takes part in at most one exchange per this many seconds, because each has a fixed cost in CPU time."""

FINAL_EXCHANGE_S = 0.5
"""Upper limit on the time between exchanges during the final averaging, in seconds."""

FIRST_ROUND_S = 10.0
"""Assumed duration of a round in seconds, used until the first step has been timed."""

CPU_SHARE = 0.1
"""Maximum fraction of the time that a peer without a GPU spends on encoding, which competes with training."""

IDLE_TIMEOUT_S = 5.0
"""The receive timeout is this time + `ROUND_TRIPS` × RTT + 2 × the compute time announced by the slower peer."""

TIMED_EXCHANGES = 8
"""Number of recent exchanges from which a peer estimates the compute time that it announces."""

MIN_HELD_SLICES = 4
"""Minimum number of slices that an unanswered offer reserves. Above that, it reserves twice as many as it asks for."""

MAX_PROJECTING_SLICES = 4
"""Largest number of slices in an exchange that also includes projections.

Larger exchanges occur when bandwidth is plentiful. Their slices already cover much of what a projection would add.
"""

MIN_WAIT_S = 0.02
"""Minimum pause after an offer, and minimum timeout while waiting for the next one to become due, in seconds."""

RETRY_S = 0.25
"""Time after which a due offer is attempted again if no partner or no slice was available."""

RELAY_RETRY_S = 20.0
"""Time for which a partner is not dialed if its relay is full or paused."""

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
        is_serving_state: Returns whether joiners are downloading from this peer. Exchanges then leave them half of the
            available bandwidth.
    """

    def __init__(
        self, budget: BandwidthBudget, members: MemberList, replica: Replica, events: EventLog, block_advice: str = ""
    ) -> None:
        self._run = replica.run
        self._members = members
        self._replica = replica
        shapes = shapes_of(replica.state.weights)
        codec = replica.run.exchange.codec
        self._model = SlicedModel(shapes, codec)
        self._projected = ProjectedModel(shapes, codec, 0 if replica.is_auxiliary else replica.run.exchange_rank)
        self.view = WeightsView(replica.state, replica.lock)
        self._pacers = Pacers(
            replace(budget, is_server=replica.is_auxiliary),
            self._model.slice_bytes,
            runtime.monotonic(),
            self._model.count,
        )
        self.pacer.bandwidth = members.network.bandwidth
        if replica.is_auxiliary:
            members.network.disable_pacing()
        self.is_serving_state: Callable[[], bool] = lambda: False
        self._stats = ExchangeStats(events)
        self._errors = ErrorAlarm(events)
        self._outcomes = FIFOCache[bytes, bool](MAX_OUTCOMES)
        self._deltas = DeltaQueue(replica, self.gate, self._model.count, random.Random(runtime.rng().randbytes(16)))
        generator = random.Random(members.peer_id)
        self._open = OpenExchanges(members, replica, self._deltas, self._model.count, generator)
        self.matchmaker = Matchmaker(members, replica, self._stats, self._open, generator)
        admission = AuxiliaryAdmission if replica.is_auxiliary else Admission
        self._admission = admission(members, replica, self._stats, self._open, self.pacer)
        self._local_admission = Admission(members, replica, self._stats, self._open, self._pacers.local)
        self._observer = SwarmObserver(members, replica, self._stats, self._pacers, block_advice)
        self._mixing = MixingMeter(members, replica)
        self._changed = Notifier()  # An exchange has ended, or its delta has been applied.
        self._leaving = False
        self._has_left = False
        self._cpu_s = 0.0  # CPU time of the last exchange
        self._slice_s = deque([0.0], maxlen=TIMED_EXCHANGES)  # wall time per slice of each exchange's slowest leg
        self._rtt_s = 0.0  # round-trip time of the last offer
        self._reported_bytes = 0

    # ------------------------------------------------------------------ an active period

    async def run(self) -> None:
        """Offer exchanges at the rate that the pacer allows. Once cancelled, let the open exchanges end.

        Any exception that occurs while a delta is applied is re-raised here.
        """
        self._leaving = False
        self._has_left = False
        async with background(self._observer.run(self._observe)), task_group() as offers:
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

    def _next_partner(self) -> Member | Refusal | None:
        """Choose the partner for the next exchange.

        Returns:
            The partner, a refusal if no partner is available, or None if no exchange is due.
        """
        self._advance()
        if self._leaving or not self._makes_offers:
            return None
        due = [each for each in self._pacers.active if each.slices_to_offer()]
        if not due or self._open.is_busy or not self._open.has_free_slices:
            return None
        for pacer in due:
            if isinstance(partner := self.matchmaker.choose(pacer, pacer is self._pacers.local), Member):
                break
            if pacer is self.pacer and not self._open:
                self._stats.no_partner(partner)
        return partner

    @property
    def _makes_offers(self) -> bool:
        """Whether this peer initiates exchanges. An auxiliary peer only answers, since every member can dial it."""
        return (
            bool(self._run.exchange.per_round) and self._replica.stage < Stage.FINAL and not self._replica.is_auxiliary
        )

    @property
    def _wait_s(self) -> float:
        """Time after which an offer may be possible, even if no exchange ends before."""
        if (due_s := min(each.next_offer_in_s for each in self._pacers.active)) > 0:
            return min(max(due_s, MIN_WAIT_S), self.interval_s)
        return RETRY_S if self._members.live and self._replica.stage < Stage.FINAL else OBSERVE_S

    def _advance(self) -> None:
        """Refill the token bucket, and take note of what has happened since the last call."""
        self._update_gate()
        self.table.advance(runtime.uptime())
        self._open.evict_stalled()
        available, capacity = self._members.network.bandwidth
        self._pacers.uplink.bandwidth = Bandwidth(available / (2 if self.is_serving_state() else 1), capacity)
        self._pacers.local.bandwidth = self._members.network.local_bandwidth
        are_local = [self.table.get(each.peer_id).is_local for each in self._members.live]
        self._pacers.advance(runtime.monotonic(), self.interval_s, are_local)

    def _observe(self) -> None:
        self._update_gate()
        self._admission.observe()

    def _update_gate(self) -> None:
        status = self._replica.status
        self.gate.advance(status.round, status.revision, set(self._members.quorum.absent))
        self._deltas.update_scores()

    async def _end_open_exchanges(self) -> None:
        self._leaving = True
        try:
            # The first wait lets exchanges complete. The second gives the aborted ones time to tell their partners.
            for _ in range(2):
                await self._changed.wait_for(lambda: not self._open, GRACE_S / 2)
                self.abandon()
        finally:
            self._has_left = True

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

    # ------------------------------------------------------------------ as initiator

    async def offer(self, partner: Member) -> None:
        """Offer an exchange to one partner and run it if the partner accepts."""
        exchange = self._open_exchange(partner)
        stream: Stream | None = None
        try:
            stream = await self._members.dial(partner)
            self._correct_bucket(exchange, stream.is_local)
            if (offer := self._make_offer(exchange, stream.is_relayed)) is None:
                return
            sent_s = runtime.monotonic()
            await stream.send(Message(offer=offer, ticket=self._members.ticket), ANSWER_S)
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
        except RelayBusy as error:
            exchange.retry_after_s = RELAY_RETRY_S
            exchange.declined = Refusal("busy", str(error))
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

    def _open_exchange(self, partner: Member) -> Exchange:
        exchange_id = runtime.rng().randbytes(EXCHANGE_ID_BYTES)
        is_auxiliary = self._members.is_auxiliary(partner.peer_id)
        exchange = Exchange("initiator", partner.peer_id, exchange_id, is_auxiliary, record_expires_s=partner.expires_s)
        exchange.is_local = bool(self.table.get(partner.peer_id).is_local)
        self._reserve(exchange, self._pacers.select(exchange.is_local).slice_bytes)
        self._pacers.select(exchange.is_local).record_offer()
        self._open.add(exchange)
        return exchange

    def _correct_bucket(self, exchange: Exchange, is_local: bool) -> None:
        """Charge an offer to the right token bucket, once it is known whether its stream is on the local network."""
        if is_local != exchange.is_local:
            self._reserve(exchange, 0.0)
            exchange.is_local = is_local
            self._reserve(exchange, self._pacers.select(exchange.is_local).slice_bytes)

    def _make_offer(self, exchange: Exchange, is_relayed: bool = False) -> Offer | None:
        """Return the offer, or None if this peer has become busy while it was dialing.

        Slices are chosen only now, so that they are not blocked by a partner that is distant or unreachable.
        """
        exchange.is_relayed = is_relayed
        pacer = self._pacers.select(exchange.is_local)
        exchange.revision = self._replica.status.revision
        free = self._open.free_slices(exchange.partner)
        quota = self.matchmaker.slice_quota(exchange.partner, [each for each in self._open if each is not exchange])
        count = min(1 + pacer.affordable_slices, pacer.max_offer(len(free), self._rtt_s), quota)
        if not count or self._replica.status.is_starting:
            exchange.declined = BUSY
            return None
        # Only the first few free slices are reserved. If there are other peers, the offer nevertheless lists all free
        # slices, because the responder may be exchanging the reserved ones with a third peer.
        exchange.slices = free[: max(2 * count, MIN_HELD_SLICES)]
        if not exchange.is_auxiliary:
            exchange.projections = self._find_projections(exchange.partner, count)[: 2 * count]
        offer = Offer(
            protocol=PROTOCOL,
            run_id=self._run.run_id,
            exchange_id=exchange.exchange_id,
            compute_ms=self._compute_ms(count),
            slices=free if len(self._members.live) > 1 else exchange.slices,
            max_slices=count,
            projections=exchange.projections,
            allowance_bits_per_s=pacer.allowance,
            summary=replace(self._replica.summary, fingerprint=None).to_wire(),
            batches=self._replica.batches_hash,
            mixing=self._mixing.measure(pacer.sweep_s),
        )
        if exchange.is_auxiliary:
            offer.one_bit = pacer.download_allowance >= ONE_BIT_RATIO * pacer.allowance
            offer.lag_s = self._replica.outer.lag_steps * self._replica.status.step_s
            offer.diverted = self.matchmaker.share.diverted
        return offer

    def _read_answer(self, exchange: Exchange, offer: Offer, answer: Answer) -> None:
        """Start the protocol if the offer was accepted, or record why it was declined."""
        exchange.partner_round = answer.round
        exchange.partner_compute_ms = min(answer.compute_ms, MAX_COMPUTE_MS)
        exchange.retry_after_s = answer.retry_after_ms / 1000
        exchange.declined = check_answer(offer, answer)
        if exchange.declined is None:
            is_current = exchange.revision == self._replica.status.revision
            is_free = set(answer.slices) <= set(self._open.free_slices(exchange.partner, except_for=[exchange]))
            protocol = self._begin(exchange, answer, offer.summary.work_weight, answer.work_weight)
            protocol.partner_work = protocol.parse_work(answer.counter)
            check_mixing(answer.mixing)
            exchange.mixings = offer.mixing, answer.mixing
            self._observer.compare_batches(exchange.partner, answer.batches)
            self._pacers.select(exchange.is_local).record_offer(len(answer.slices), exchange.is_auxiliary)
            if not is_current:  # The partner has accepted a model that has been replaced or rolled back since.
                exchange.abandon()
            elif not is_free:  # Another offer has taken the slices in the meantime.
                exchange.abandon(BUSY)

    # ------------------------------------------------------------------ as responder

    async def answer_offer(self, stream: IncomingStream, offer: Offer) -> None:
        """Answer an offer and, if the offer is accepted, run the exchange."""
        answer, exchange = self._answer(stream.peer_id, offer, stream.is_local and not self._replica.is_auxiliary)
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

    def _answer(self, partner: str, offer: Offer, is_local: bool = False) -> tuple[Answer, Exchange | None]:
        """Return the answer to an offer, together with the new exchange if the offer is accepted."""
        self._advance()
        admission = self._local_admission if is_local else self._admission
        admission.record_offer(partner, offer)
        own = self._replica.summary
        slices = self._check_initiator(partner, offer, own) or admission.choose_slices(partner, offer)
        if isinstance(slices, Refusal):
            # An auxiliary peer's work weight grows with its rate of sweeps, and a higher weight lets more exchanges
            # share a slice. Counting the declined slices as exchanged lets the weight grow until it meets the demand.
            if slices is CROWDED:
                self._observer.sweeps.record(min(offer.max_slices, len(offer.slices)), runtime.monotonic())
            # Transient refusals and bans are counted by the initiator.
            if slices.reason not in (*TRANSIENT, "banned"):
                self._stats.declined(partner, slices)
            wait_ms = int(1000 * admission.retry_after_s(partner, offer, slices))
            return Answer(reason=slices.reason, detail=slices.detail, round=own.round, retry_after_ms=wait_ms), None
        other = StateSummary.from_wire(offer.summary)
        exchange = Exchange("responder", partner, offer.exchange_id, is_local=is_local)
        exchange.partner_round = other.round
        exchange.partner_compute_ms = offer.compute_ms
        answer = Answer(
            round=own.round,
            compute_ms=self._compute_ms(len(slices)),
            work_weight=own.work_weight,
            batches=self._replica.batches_hash,
            slices=slices,
            projections=choose_slices(offer.projections, self._find_projections(partner, len(slices)), len(slices)),
            swapped=should_swap(offer, self._pacers.select(is_local).allowance),
            mixing=self._mixing.measure(self._pacers.select(is_local).sweep_s),
        )
        exchange.mixings = answer.mixing, offer.mixing
        answer.one_bit = answer.swapped and admission.choose_one_bit(offer)
        protocol = self._begin(exchange, answer, own.work_weight, other.work_weight)
        self._observer.compare_batches(partner, offer.batches)
        answer.counter.CopyFrom(protocol.own_work.to_wire())
        self._open.add(exchange)
        answer.retry_after_ms = int(1000 * admission.retry_after_s(partner, offer, None))
        return answer, exchange

    def _check_initiator(self, partner: str, offer: Offer, own: StateSummary) -> Refusal | None:
        """Return the reason why this peer cannot exchange with the initiator at all, if there is one."""
        if self._leaving:
            return Refusal("stopping", "this peer is leaving the swarm; try another peer")
        if self._replica.stage is Stage.FINAL:
            return Refusal("finished", "the run has finished, so this peer no longer accepts exchanges")
        if partner == self._members.peer_id:
            return Refusal("self", "the offer uses this peer's own id; give each daemon a separate home folder")
        if self.table.is_banned(partner, runtime.monotonic()):
            return Refusal("banned", "temporarily banned after too many refused deltas; try another peer")
        if self.gate.is_harmful(partner):
            return HARMFUL
        if offer.exchange_id in self._outcomes or any(each.exchange_id == offer.exchange_id for each in self._open):
            return Refusal("replayed", "this exchange id has already been used; generate a new one")
        return check_offer(offer, self._run.run_id, own, self._run.exchange.max_lag, self._model.count)

    # ------------------------------------------------------------------ from the accepted offer to the delta

    def _find_projections(self, partner: str, slices: int) -> list[int]:
        """Return the groups of matrices that an exchange of that many slices may project, in order of preference."""
        replica = self._replica
        if slices > MAX_PROJECTING_SLICES or replica.stage > Stage.TRAINING or not replica.bases.current:
            return []
        return [index for index in self._open.free_projections(partner) if index < self._projected.count]

    def _begin(self, exchange: Exchange, answer: Answer, own_weight: float, claimed_weight: float) -> ExchangeProtocol:
        """Start the protocol of an accepted exchange, and return it."""
        # An auxiliary peer has no training speed, and is meant to be heavier than any member.
        weight = bound_weight(claimed_weight) if exchange.is_auxiliary else self._replica.cap_weight(claimed_weight)
        exchange.pull = partner_pull(own_weight, weight)
        exchange.slices = slices = list(answer.slices)
        exchange.revision = self._replica.status.revision
        layout = self._model.layout(slices, answer.one_bit)
        exchange.sweeps = sum(layout.parameters.values()) / max(1, self._model.parameters)
        # If a model starts from zeros, healthy peers can be as far apart as their weights are large.
        if not self._run.exchange.non_iid and any(self._replica.status.origin):
            ratio = 1.0 if self._replica.is_auxiliary else weight / bound_weight(own_weight)
            if exchange.is_auxiliary:  # It is not ahead if it is heavier, but it is still catching up if it is lighter.
                ratio = min(1.0, ratio)
            usual = self._stats.divergence.median or 0.0
            exchange.max_divergence = self.gate.max_divergence(exchange.partner, layout.parameters, ratio, usual)
        exchange.projections = groups = list(answer.projections)
        layout = ExchangeLayout([*layout.batches, *self._projected.batches(groups, self._replica.bases.current)])
        is_initiator = exchange.role == "initiator"
        exchange.protocol = ExchangeProtocol(
            is_initiator, layout, exchange.exchange_id, exchange.check_delta, answer.swapped
        )
        exchange.protocol.own_work = self._replica.state.counter.select(slices, self._model.count)
        exchange.protocol.parse_work = partial(parse_partner_work, self._members, exchange.protocol.own_work)
        exchange.is_encoder = exchange.protocol.is_encoder
        slice_bytes = self._model.one_bit_bytes[exchange.is_encoder] if answer.one_bit else self._model.slice_bytes
        slice_bytes += len(groups) / len(slices) * self._projected.group_bytes
        self._pacers.select(exchange.is_local).record_cost(slice_bytes, len(slices))
        self._reserve(exchange, len(slices) * slice_bytes)
        self._open.hold(exchange)
        return exchange.protocol

    async def _run_protocol(self, exchange: Exchange, stream: Stream) -> None:
        protocol = exchange.protocol
        assert protocol is not None
        await self._measure_norm(exchange)
        refusal = LEAVING if self._leaving or self._open.is_suspended else self._members.check_access(exchange.partner)
        if refusal is not None:
            exchange.abandon(refusal)
        elif self.gate.is_frozen(self.view.checksum):
            exchange.abandon(FROZEN)
        compute_s = max(exchange.partner_compute_ms, self._compute_ms(len(exchange.slices))) / 1000
        timeout_s = IDLE_TIMEOUT_S + ROUND_TRIPS * self._rtt_s + 2 * compute_s
        exchange.driver = ExchangeDriver(protocol, stream, self.view, timeout_s)
        await exchange.driver.run()
        if protocol.refusal is not None and protocol.refusal.reason == "non-finite":
            # The cached norm may be outdated. A new one shows whether the NaN or infinity is in this peer's weights, in
            # which case the partner is not penalized.
            await self._measure_norm(exchange, recompute=True)
        # An auxiliary peer receives many deltas at once. Worker threads can decode them on several cores, whereas the
        # training thread would decode them one after another.
        if self._replica.is_auxiliary and exchange.applied:
            await asyncio.to_thread(exchange.delta.decode_in_advance)

    async def _measure_norm(self, exchange: Exchange, recompute: bool = False) -> None:
        # Earlier deltas set too low a limit while the weights move fast, as in the first steps or after a burst,
        # and each refusal then lets the two drift further apart. A partner may always be two local updates away.
        needs_update_norm = math.isfinite(exchange.max_divergence)

        def measure() -> tuple[float, float]:
            return self.view.norm(recompute), self.view.estimate_update_norm() if needs_update_norm else 0.0

        try:
            exchange.model_norm, update_norm = await asyncio.to_thread(measure)
        except ProtocolError as error:
            exchange.abandon(Refusal(error.reason, error.detail))
        else:
            explained = estimate_divergence(2 * update_norm, 1.0, exchange.model_norm)
            exchange.max_divergence = max(exchange.max_divergence, explained)

    def _report_error(self, exchange: Exchange, error: Exception) -> None:
        exchange.mark_lost(INTERNAL_ERROR.reason, INTERNAL_ERROR.detail)
        self._errors.report("an exchange", error)

    def _end(self, exchange: Exchange, stream: Stream | None) -> None:
        """Settle the cost of an exchange, and then queue its delta or record why it has failed."""
        self._open.remove(exchange)
        self._changed.notify()
        if stream is not None:
            exchange.bytes = stream.sent_bytes, stream.received_bytes
        self.matchmaker.record_traffic(exchange, self._pacers.select(exchange.is_local))
        self._reserve(exchange, exchange.bytes[0])
        # Only an auxiliary peer sends as fast as the connection allows. Other partners limit their rate, so the arrival
        # times of their frames do not measure this peer's download bandwidth.
        if exchange.protocol is not None and exchange.is_auxiliary:
            self._pacers.select(exchange.is_local).download.add(exchange.partner, *exchange.protocol.download)
        if exchange.driver is not None:
            # A failed exchange also counts, since the partner may have timed out because this peer computes slowly.
            self._cpu_s = max(exchange.driver.cpu_s, 0.0 if exchange.applied else self._cpu_s)
            self._slice_s.append(exchange.driver.compute_s / len(exchange.slices))
        if exchange.role == "responder":
            self._outcomes[exchange.exchange_id] = exchange.applied
        if exchange.divergence is not None:
            self.gate.record_divergences(exchange.partner, exchange.divergences, exchange.is_far)
        if not exchange.applied:
            self._record_failure(exchange, exchange.refusal())
        elif self._has_left:
            detail = "this peer stopped before the partner confirmed the exchange"
            self._stats.failed(exchange, Refusal("in-doubt", detail))
        else:
            self._queue_delta(exchange)
        # Break the reference cycle between the protocol and the exchange. Otherwise, the delta would stay in memory
        # until the next full garbage collection.
        exchange.protocol = exchange.driver = None

    def _queue_delta(self, exchange: Exchange) -> None:
        def record_result(done: asyncio.Future[None]) -> None:
            self._deltas.record_result(done, exchange)
            self._changed.notify()

        assert exchange.protocol is not None
        exchange.gap = Gap.between(exchange.protocol.own_work, exchange.protocol.partner_work, *exchange.mixings)
        self.gate.record_movement(self.view.checksum, abs(exchange.factor) * (exchange.divergence or 0.0))
        exchange.work = report_new_work(
            self._members, self._replica, exchange.partner, exchange.arrived_work, exchange.slices, self._model.count
        )
        asyncio.wrap_future(self._deltas.add(exchange)).add_done_callback(record_result)
        self._observer.sweeps.record(len(exchange.slices), runtime.monotonic())
        event = exchange.event(self._replica.status.round, self._capacity, self.pacer.allowance)
        self._stats.done(event)
        self.table.touch(exchange.partner).is_local = exchange.is_local
        if exchange.role == "responder":
            self.matchmaker.neighbors.accept(exchange.partner)
        if exchange.retry_after_s:
            self.table.record_busy(exchange.partner, runtime.monotonic(), exchange.retry_after_s)

    def _record_failure(self, exchange: Exchange, refusal: Refusal) -> None:
        rest_s = exchange.retry_after_s
        # Without a random wait, peers whose offers have blocked each other in a cycle would collide again. An auxiliary
        # peer makes no offers, so it is never part of one.
        if refusal.reason in TRANSIENT and not exchange.is_auxiliary:
            rest_s = max(rest_s, BUSY_REST_S * (1 + runtime.rng().random()))
        if exchange.declined is not None or refusal.reason in TRANSIENT:
            self._stats.declined(exchange.partner, refusal, *exchange.bytes, rest_s)
        else:
            self._stats.failed(exchange, refusal)
        if exchange.is_wasted_by_partner:
            # The failed exchange counts as the partner's turn, so that a partner that keeps failing cannot occupy this
            # peer.
            self.table.record_exchange(exchange.partner)

    # ------------------------------------------------------------------ time and bandwidth

    @property
    def pacer(self) -> Pacer:
        """The token bucket that pays for the exchanges with most partners."""
        return self._pacers.main

    @property
    def interval_s(self) -> float:
        """Minimum time between two offers. A peer also answers offers, so it takes part in twice as many exchanges.

        After the last step, there is no training to leave time for, and the peers should agree as soon as possible.
        """
        status = self._replica.status
        round_s = status.round_s
        # In such a run, the idle time between steps grows with this interval (see `peer.replica.step_throttling`). It
        # is left out of the round's duration here, or else the two would prolong each other without limit.
        if self._run.exchange.is_throttled:
            round_s = self._run.round_seconds or (self._run.inner_steps or 0) * status.busy_s
        exchange_s = (round_s or FIRST_ROUND_S) / max(1, self._run.exchange.per_round)
        stages = [status.stage, *(each.summary.stage for each in self._members.live)]
        if status.stage >= Stage.ENDED or Stage.TRAINING not in stages:
            exchange_s = min(exchange_s, FINAL_EXCHANGE_S)
        cpu_s = self._cpu_s if self._replica.device.type == "cpu" and status.stage is Stage.TRAINING else 0.0
        return 2 * max(exchange_s, cpu_s / CPU_SHARE, MIN_EXCHANGE_S)

    @property
    def _capacity(self) -> float | None:
        """The upload bandwidth in bit/s, or None if it has not been measured.

        It is always None on an auxiliary peer, whose connection is too fast for any one partner to measure.
        """
        network = self._members.network
        bandwidth = network.local_bandwidth if self.pacer is self._pacers.local else network.bandwidth
        return None if self._replica.is_auxiliary else bandwidth.capacity

    def _compute_ms(self, slices: int) -> int:
        """Maximum time, in milliseconds, that this peer may spend computing without sending a message."""
        longest_s = max(self._replica.status.longest_step_s, slices * max(self._slice_s))
        return min(MAX_COMPUTE_MS, int(2000 * longest_s) + 1000)

    def _reserve(self, exchange: Exchange, size_bytes: float) -> None:
        """Set the total cost of an exchange, and charge or refund the difference from its previous cost."""
        self._pacers.select(exchange.is_local).spend(size_bytes - exchange.reserved_bytes)
        exchange.reserved_bytes = size_bytes

    # ------------------------------------------------------------------ reports

    @property
    def counts(self) -> Counts:
        """Number of exchanges and number of bytes transferred since the peer started."""
        return self._stats.counts

    @property
    def gate(self) -> Gate:
        """Decides which partners are refused."""
        return self._stats.gate

    @property
    def has_strayed(self) -> bool:
        """Whether this peer and most of its recent partners refuse each other as far or out of proportion.

        Averaging cannot bring such a peer back, so it has to download the state. The evidence is dropped whenever
        `ReplicaStatus.revision` changes. With a sole partner, the result is the same on both sides.
        """
        return self.gate.has_strayed(self._replica.status.revision, len(self._members.live))

    @property
    def table(self) -> PartnerTable:
        """What this peer knows about its partners."""
        return self._stats.table

    @property
    def partners(self) -> tuple[str, ...]:
        """Peer ids of the partners in the active exchanges."""
        return tuple(dict.fromkeys(exchange.partner for exchange in self._open.active if exchange.protocol is not None))

    @property
    def claims(self) -> Claims:
        """The statistics that this peer publishes in its record."""
        return replace(self._replica.claims, up_bits_per_s=self._capacity, partners=self.partners)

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
        return f"exchanges do not complete at {rate(self.pacer.allowance)}; raise --max-upload or --share if possible"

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


async def _receive_answer(stream: Stream) -> Answer:
    message = await stream.receive(ANSWER_S)
    if message is None:
        raise Unreachable("the partner closed the stream without responding")
    if message.HasField("abort"):
        return Answer(reason=message.abort.reason, detail=message.abort.detail)
    if not message.HasField("answer"):
        raise ProtocolError("malformed", "the partner sent an unexpected reply to an offer")
    return message.answer
