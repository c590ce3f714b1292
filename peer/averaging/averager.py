"""Pairwise gossip averaging: when a peer exchanges, with whom, and on which slices. It runs concurrently with training.

Either both sides of an exchange apply the same delta with opposite signs, or neither side applies it (see
`peer.averaging.protocol`).

* `Pacer` determines when an exchange starts and how many slices it covers.
* `Averager` makes an offer to one of its `Neighbors`, or answers an offer. A slice takes part in only one exchange at a
  time, so concurrent exchanges are independent.
* `ExchangeDriver` runs the protocol of an accepted offer over a stream.
* `DeltaQueue` scales the delta by the trust in the partner and queues it for the training thread.
"""

from __future__ import annotations

import asyncio
import math
import random
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from statistics import median_low

from cachetools import FIFOCache

from peer.averaging.delta import SlicedModel
from peer.averaging.delta_queue import DeltaQueue
from peer.averaging.divergence import estimate_divergence
from peer.averaging.exchange import LEAVING, Exchange
from peer.averaging.exchange_driver import INTERNAL_ERROR, ExchangeDriver
from peer.averaging.negotiation import (
    EXCHANGE_ID_BYTES,
    MAX_COMPUTE_MS,
    check_answer,
    check_offer,
    choose_slices,
    should_swap,
)
from peer.averaging.neighbors import Neighbors
from peer.averaging.outcomes import ANSWER_S, PASSING, Counts, ExchangeStats, outcome_message, query_outcome
from peer.averaging.pacing import BandwidthBudget, Pacer, SweepTimer
from peer.averaging.partners import LONGEST_REST_S, MAX_PREFERENCE, PeerScores, choose_partner
from peer.averaging.protocol import ExchangeProtocol
from peer.averaging.slices import SliceOrder
from peer.averaging.trust import Effect, PartnerTrust
from peer.core.liveness import is_fresh
from peer.core.member import Claims, Member
from peer.core.state import shapes_of
from peer.core.summary import StateSummary, check_partner
from peer.core.token_count import partner_pull, plausible_speeds
from peer.core.version import PROTOCOL
from peer.errors import ProtocolError, Refusal, Unreachable
from peer.membership.member_list import MemberList
from peer.monitoring.error_alarm import ErrorAlarm
from peer.monitoring.event_log import EventLog
from peer.net.base import IncomingStream, Stream
from peer.replica.replica import Replica
from peer.replica.weights_view import WeightsView
from peer.system import runtime
from peer.system.tasks import Notifier, background, task_group
from peer.units import duration, rate
from peer.wire.peer_pb2 import Abort, Answer, Inquiry, Message, Offer

MAX_OUTCOMES = 256
"""Number of recent exchanges for which a responder remembers whether it applied the delta."""

MAX_OPEN = 16
MAX_PER_PARTNER = 6
"""Maximum number of open exchanges, in total and with one partner.

An exchange takes about 20 round trips, most of them in TCP slow start, so a peer with a long delay needs many
concurrent exchanges to use its allowance. Otherwise, the token bucket keeps their number far below these limits.
"""

MIN_HOLD_S = 10.0
"""An exchange holds its slices for one round or this many seconds, whichever is longer.

A stalling partner therefore cannot block them. If a slower exchange completes after all, its
delta is outdated but still preserves the mean of the weights.
"""

MAX_TURNS = 4
"""A partner's offers have low priority until this many other exchanges, or one per two live peers, have completed."""

RECENT_OFFERS = 16
"""Number of recent offers whose senders take turns when this peer has nothing to spare."""

FASTER_RATIO = 1.5
"""Ratio of an initiator's allowance to the rate that this peer can use, above which the initiator has to take turns."""

RELAYED_BITS_PER_S = 1e6
"""Maximum upload rate of the exchanges that a peer offers through relays, which are other volunteers' connections.

These exchanges also run one at a time, because a relay accepts only two connections per peer.
"""

MIN_EXCHANGE_S = 0.1
"""A peer takes part in at most one exchange per this many seconds, because each has a fixed cost in CPU time."""

FINAL_EXCHANGE_S = 0.5
"""Replaces a longer time between exchanges during the final averaging."""

FIRST_ROUND_S = 10.0
"""Assumed duration of a round in seconds, used until the first step has been timed."""

CPU_SHARE = 0.1
"""Maximum fraction of the time that a peer without a GPU spends on encoding, which competes with training."""

MIN_RELATIVE_SPEED = 0.01
"""Ratio of this peer's training speed to the median speed of the other peers below which an alarm is raised."""

MAX_SWEEP_ROUNDS = 10
"""Number of rounds needed to exchange the whole model once, above which an alarm is raised."""

IDLE_TIMEOUT_S = 5.0
ROUND_TRIPS = 8
"""Number of round-trip times (RTT) added to the receive timeout.

The timeout is `IDLE_TIMEOUT_S` + `ROUND_TRIPS` × RTT + 2 × the compute time announced by the slower peer.
"""

MIN_WAIT_S = 0.02
RETRY_S = 0.25
"""Time after which a due offer is attempted again if no partner or no slice was available."""

REPORTED_EXCESS = 2.0
"""A peer is reported if it claims a speed that is this many times as high as the one that counts."""

OBSERVE_S = 1.0
"""Interval at which the replica is told about the swarm."""

GRACE_S = 1.5
"""Time that open exchanges get to end when the peer leaves. They are aborted after half of it."""

NON_IID_ADVICE = "If peers are meant to train on different data, use a run with exchange.non_iid = true"

BUSY = Refusal("busy", "busy with other exchanges; retry later")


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
        pacer: The token bucket from which exchanges are paid.
        neighbors: The peers to which exchanges are offered.
    """

    def __init__(
        self, budget: BandwidthBudget, members: MemberList, replica: Replica, events: EventLog, block_advice: str = ""
    ) -> None:
        self._run = replica.run
        self._members = members
        self._replica = replica
        self._block_advice = block_advice
        self._model = SlicedModel(shapes_of(replica.state.weights), replica.run.exchange.codec)
        self.view = WeightsView(replica.state, replica.lock)
        self.pacer = Pacer(budget, self._model.slice_bytes, runtime.monotonic())
        self._stats = ExchangeStats(events)
        self._errors = ErrorAlarm(events)
        self._order = SliceOrder(self._model.count)
        self._sweep = SweepTimer(self._model.count, runtime.monotonic())
        self._outcomes = FIFOCache[bytes, bool](MAX_OUTCOMES)
        self._deltas = DeltaQueue(replica, self._stats, random.Random(runtime.rng().randbytes(16)))
        self._random = random.Random(members.peer_id)
        self.neighbors = Neighbors(random.Random(runtime.rng().randbytes(16)))
        self._open: list[Exchange] = []
        self._initiators: deque[str] = deque(maxlen=RECENT_OFFERS)
        self._changed = Notifier()  # An exchange has ended, or its delta has been applied.
        self._leaving = self._has_left = self._suspended = False
        self._relay_free_s = -math.inf  # earliest time of the next offer through a relay
        self._cpu_s = 0.0  # CPU time of the last exchange
        self._rtt_s = 0.0  # round-trip time of the last offer
        self._reported_bytes = 0

    # ------------------------------------------------------------------ an active period

    async def run(self) -> None:
        """Offer exchanges at the rate that the pacer allows. Once cancelled, let the open exchanges end.

        Any exception that occurs while a delta is applied is re-raised here.
        """
        self._leaving = self._has_left = False
        self._sweep = SweepTimer(self._model.count, runtime.monotonic())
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

    def _next_partner(self) -> Member | Refusal | None:
        """Choose the partner for the next exchange.

        Returns:
            The partner, a refusal if no partner is available, or None if no exchange is due.
        """
        self._advance()
        if self._leaving or self._replica.status.is_final or not self._run.exchange.per_round:
            return None
        if not self.pacer.slices_to_offer() or self._is_busy or not self._free_slices():
            return None
        partner = self._choose_partner()
        if isinstance(partner, Refusal) and not self._open:
            self._stats.no_partner(partner)
        return partner

    @property
    def _wait_s(self) -> float:
        """Time after which an offer may be possible, even if no exchange ends before."""
        if (due_s := self.pacer.next_offer_in_s) > 0:
            return min(max(due_s, MIN_WAIT_S), self.interval_s)
        return RETRY_S if self._members.live and not self._replica.status.is_final else OBSERVE_S

    def _advance(self) -> None:
        """Refill the token bucket, and take note of what has happened since the last call."""
        self._deltas.update_trust()
        self._evict_stalled()
        self.pacer.advance(runtime.monotonic(), self.interval_s)

    def _evict_stalled(self) -> None:
        """If all slots are taken, abort the oldest exchange that no longer holds its slices."""
        if len(self._open) < MAX_OPEN or len(active := self._active) < MAX_OPEN:
            return
        if overdue := [each for each in active if each.held_until_s <= runtime.monotonic()]:
            overdue[0].abandon(Refusal("silent", "the exchange was too slow, and its slot was needed"))

    async def _end_open_exchanges(self) -> None:
        self._leaving = True
        try:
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
        self._suspended = True
        try:
            self.abandon()
            yield
        finally:
            self._suspended = False

    def retry_partners(self) -> None:
        """End the backoff after failures, whose causes may be gone. Bans and requested delays remain."""
        for member in self._members.live:
            backoff = self.scores.backoff(member.peer_id)
            if backoff.failures and not backoff.offenses:
                self.scores.reset_failures(member.peer_id)

    # ------------------------------------------------------------------ as initiator

    async def offer(self, partner: Member) -> None:
        """Offer an exchange to one partner and run it if the partner accepts."""
        exchange = self._open_exchange(partner)
        stream: Stream | None = None
        try:
            stream = await self._members.dial(partner)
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

    def _choose_partner(self) -> Member | Refusal:
        own = self._replica.summary
        round_s = self._replica.status.round_s
        max_lag = self._run.exchange.max_lag + (int(self._members.record_age_s / round_s) if round_s else 0)
        neighbors = self._select_neighbors(own, max_lag)
        self.scores.record_neighbors(neighbors)
        checked = [(each, check_partner(own, each.summary)) for each in neighbors if self._can_offer_to(each.peer_id)]
        refusals = [refusal for _, refusal in checked if refusal is not None]
        if refusals and len(refusals) == len(checked):
            return refusals[0]
        return choose_partner(
            [member for member, refusal in checked if refusal is None],
            self._members.peer_id,
            own.round,
            max_lag,
            self.scores,
            runtime.monotonic(),
            self._random,
            partial(self._preference, own),
        )

    def _preference(self, own: StateSummary, member: Member) -> float:
        """Return what an exchange with a member is worth, relative to one with an equal peer.

        A partner that mixes faster is closer to the swarm's mean, and passes this peer's work on sooner.
        """
        mixing = self._replica.sweep_s / member.claims.sweep_s if member.claims.sweep_s else 1.0
        mixing = min(mixing, MAX_PREFERENCE) if mixing < math.inf else 1.0
        return mixing * self._relative_weight(member.peer_id, member.claims.state.work_weight, own)

    def _select_neighbors(self, own: StateSummary, max_lag: int) -> list[Member]:
        """Update the neighbors. One that has no current record is presumed to keep up until it refuses an offer."""
        members, now_s = self._members.live, self._members.now()
        live = {each.peer_id: each for each in [each for each in members if is_fresh(each, now_s)] or members}

        def is_good(peer_id: str) -> bool:
            if (record := live.get(peer_id)) and (
                abs(record.round - own.round) > max_lag or check_partner(own, record.summary)
            ):
                return False
            has_failed = self.scores.backoff(peer_id).failures or self._members.check_access(peer_id)
            return self.trust.is_trusted(peer_id) and not has_failed

        return [
            each if each.peer_id in live else each.with_summary(replace(own, work_weight=each.summary.work_weight))
            for each in self.neighbors.select(list(live.values()), not self._members.knows_all, is_good)
        ]

    def _can_offer_to(self, partner: str) -> bool:
        is_relayed = self.scores.is_relayed
        if is_relayed(partner):
            is_relay_busy = any(is_relayed(each.partner) for each in self._open)
            return runtime.monotonic() >= self._relay_free_s and not is_relay_busy
        is_waiting = any(each.partner == partner and each.protocol is None for each in self._open)
        return not is_waiting and self._slice_quota(partner, self._open) > 0

    def _open_exchange(self, partner: Member) -> Exchange:
        exchange_id = runtime.rng().randbytes(EXCHANGE_ID_BYTES)
        exchange = Exchange("initiator", partner.peer_id, exchange_id, record_expires_s=partner.expires_s)
        self._reserve(exchange, self._model.slice_bytes)
        self.pacer.record_offer(is_accepted=False)
        self._open.append(exchange)
        return exchange

    def _make_offer(self, exchange: Exchange, is_relayed: bool = False) -> Offer | None:
        """Return the offer, or None if other exchanges have taken all slices while this peer was dialing.

        Slices are chosen only now, so that they are not blocked by a partner that is distant or unreachable.
        """
        self.scores.record_route(exchange.partner, is_relayed)
        free = self._slices_for(exchange.partner)
        quota = self._slice_quota(exchange.partner, [each for each in self._open if each is not exchange])
        if not (count := min(1 + self.pacer.affordable_slices, len(free), quota)):
            exchange.declined = BUSY
            return None
        if self._replica.status.is_done:
            # Without steps in between, exchanges are so regular that each partner might always get the same half.
            count = self._random.randint(math.ceil(count / 2), count)
        exchange.slices = free[: 2 * count]  # Let the responder choose from twice as many slices as needed.
        return Offer(
            protocol=PROTOCOL,
            run_id=self._run.run_id,
            exchange_id=exchange.exchange_id,
            compute_ms=self._compute_ms,
            slices=exchange.slices,
            max_slices=count,
            allowance_bits_per_s=self.pacer.allowance,
            summary=replace(self._replica.summary, fingerprint=None).to_wire(),
        )

    def _read_answer(self, exchange: Exchange, offer: Offer, answer: Answer) -> None:
        """Start the protocol if the offer was accepted, or record why it was declined."""
        exchange.partner_round = answer.round
        exchange.partner_compute_ms = min(answer.compute_ms, MAX_COMPUTE_MS)
        exchange.retry_after_s = answer.retry_after_ms / 1000
        exchange.declined = check_answer(offer, answer)
        if exchange.declined is None:
            is_free = set(answer.slices) <= set(self._free_slices(except_for=[exchange]))
            self._begin(exchange, answer, offer.summary.work_weight, answer.work_weight)
            self.pacer.record_offer(is_accepted=True)
            if not is_free:  # This peer has yielded the slices to a crossing offer.
                exchange.abandon(BUSY)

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

    def _answer(self, partner: str, offer: Offer) -> tuple[Answer, Exchange | None]:
        """Return the answer to an offer, together with the new exchange if the offer is accepted."""
        self._advance()
        self.trust.record_offer(partner)
        self._initiators.append(partner)
        own = self._replica.summary
        slices = self._check(partner, offer, own) or self._choose_slices(partner, offer, own)
        if isinstance(slices, Refusal):
            # Transient refusals and bans are counted by the initiator.
            if slices.reason not in (*PASSING, "banned"):
                self._stats.declined(partner, slices)
            wait_s = self.pacer.refill_s(self._is_early(partner, offer, own)) if slices.reason == "budget" else 0.0
            answer = Answer(reason=slices.reason, detail=slices.detail, round=own.round)
            if slices.reason in ("budget", "busy"):
                answer.retry_after_ms = int(1000 * min(wait_s + self._turn_s(offer), LONGEST_REST_S))
            return answer, None
        other = StateSummary.from_wire(offer.summary)
        exchange = Exchange("responder", partner, offer.exchange_id)
        exchange.partner_round = other.round
        exchange.partner_compute_ms = offer.compute_ms
        answer = Answer(
            round=own.round,
            compute_ms=self._compute_ms,
            work_weight=own.work_weight,
            slices=slices,
            swapped=should_swap(offer, self.pacer.allowance),
        )
        self._begin(exchange, answer, own.work_weight, other.work_weight)
        self._open.append(exchange)
        if self.pacer.is_in_debt or not self._free_slices():
            answer.retry_after_ms = int(1000 * min(self._turn_s(offer), LONGEST_REST_S))
        return answer, exchange

    def _check(self, partner: str, offer: Offer, own: StateSummary) -> Refusal | None:
        """Return the reason why this peer cannot exchange with the initiator at all, if there is one."""
        if self._leaving:
            return Refusal("stopping", "this peer is leaving the swarm; try another peer")
        if self._replica.status.is_final:
            return Refusal("finished", "the run has finished, so this peer no longer accepts exchanges")
        if partner == self._members.peer_id:
            return Refusal("self", "the offer uses this peer's own id; give each daemon a separate home folder")
        if self.scores.is_banned(partner, runtime.monotonic()):
            return Refusal("banned", "temporarily banned after too many refused deltas; try another peer")
        if offer.exchange_id in self._outcomes or any(each.exchange_id == offer.exchange_id for each in self._open):
            return Refusal("replayed", "this exchange id has already been used; generate a new one")
        return check_offer(offer, self._run.run_id, own, self._run.exchange.max_lag, self._model.count)

    def _choose_slices(self, partner: str, offer: Offer, own: StateSummary) -> list[int] | Refusal:
        """Return the offered slices that this peer has time and bandwidth for."""
        if not (count := min(offer.max_slices, self.pacer.slices_to_accept(self._is_early(partner, offer, own)))):
            return Refusal("budget", "no bandwidth to spare; retry later")
        # If two offers cross, the peer with the smaller id keeps the slices that it has offered.
        unanswered = [each for each in self._open if each.partner == partner and each.protocol is None]
        free = self._slices_for(partner, except_for=unanswered if partner < self._members.peer_id else ())
        # Unanswered offers do not count, because peers that are dialing each other would all decline.
        accepted = [each for each in self._open if each.protocol is not None]
        slices = choose_slices(offer.slices, free, min(count, self._slice_quota(partner, accepted)))
        return slices if slices and not self._is_busy else BUSY

    def _turn_s(self, offer: Offer) -> float:
        """Return the time for which an initiator should wait if this peer has nothing to spare.

        Faster peers would otherwise keep asking, and leave it no bandwidth for the partners of its own choice. They
        wait until it can have exchanged with each of the other initiators, and made as many offers itself.
        """
        status = self._replica.status
        sweep_s = max(self.allowed_sweep_s, 0.0 if status.is_done else status.step_s)  # A delta waits for a step.
        allowed_bits = self.allowed_sweep_s * self.pacer.allowance
        if offer.allowance_bits_per_s * sweep_s <= FASTER_RATIO * allowed_bits:
            return 0.0
        return 2 * (len(set(self._initiators)) - 1) * sweep_s * min(0.5, self.pacer.min_slices / self._model.count)

    def _is_early(self, partner: str, offer: Offer, own: StateSummary) -> bool:
        """Return whether a partner's turn has not come yet, in which case it is served only from spare bandwidth.

        No partner can thus crowd out the others. Its turn comes later the less it contributes.
        """
        weight = min(1.0, self._relative_weight(partner, offer.summary.work_weight, own))
        turns = min(MAX_TURNS, len(self._members.live) // 2, self.counts.exchanges)
        return round(weight * self.scores.exchanges_since(partner)) < turns

    # ------------------------------------------------------------------ from the accepted offer to the delta

    def _begin(self, exchange: Exchange, answer: Answer, own_weight: float, claimed_weight: float) -> None:
        """Start the protocol of an accepted exchange."""
        exchange.pull = partner_pull(own_weight, self._run.exchange.cap_weight(claimed_weight))
        exchange.slices = slices = list(answer.slices)
        exchange.revision = self._replica.status.revision
        layout = self._model.layout(slices)
        exchange.size = layout.sizes.total()
        exchange.sweeps = layout.sizes.total() / sum(self._model.sizes.values())
        is_initiator = exchange.role == "initiator"
        exchange.protocol = ExchangeProtocol(
            is_initiator, layout, exchange.exchange_id, exchange.check_norm, answer.swapped
        )
        exchange.is_encoder = exchange.protocol.is_encoder
        self._reserve(exchange, len(slices) * self._model.slice_bytes)
        exchange.held_until_s = runtime.monotonic()
        if self.trust.is_trusted(exchange.partner):  # Other deltas are mostly discarded, so they replace no exchange.
            exchange.held_until_s += max(MIN_HOLD_S, self._replica.status.round_s)
            self._order.record(slices)

    async def _run_protocol(self, exchange: Exchange, stream: Stream) -> None:
        protocol = exchange.protocol
        assert protocol is not None
        await self._measure_norm(exchange)
        refusal = LEAVING if self._leaving or self._suspended else self._members.check_access(exchange.partner)
        if refusal is not None:
            exchange.abandon(refusal)
        compute_s = max(exchange.partner_compute_ms, self._compute_ms) / 1000
        timeout_s = IDLE_TIMEOUT_S + ROUND_TRIPS * self._rtt_s + 2 * compute_s
        exchange.driver = ExchangeDriver(protocol, stream, self.view, timeout_s, self.pacer.allowance)
        await exchange.driver.run()
        if protocol.refusal is not None and protocol.refusal.reason == "non-finite":
            await self._measure_norm(exchange, recompute=True)  # Determine which side is at fault.

    async def _measure_norm(self, exchange: Exchange, recompute: bool = False) -> None:
        try:
            exchange.model_norm = await asyncio.to_thread(self.view.norm, recompute)
        except ProtocolError as error:
            exchange.abandon(Refusal(error.reason, error.detail))

    def _report_error(self, exchange: Exchange, error: Exception) -> None:
        exchange.mark_lost(INTERNAL_ERROR.reason, INTERNAL_ERROR.detail)
        self._errors.report("an exchange", error)

    def _end(self, exchange: Exchange, stream: Stream | None) -> None:
        """Settle the cost of an exchange, and then queue its delta or record why it has failed."""
        self._open.remove(exchange)
        self._changed.notify()
        if stream is not None:
            exchange.bytes = stream.sent_bytes, stream.received_bytes
        self._reserve(exchange, exchange.bytes[0])
        if exchange.protocol is not None:
            self.pacer.bandwidth.add(exchange.partner, *exchange.protocol.upload)
        if exchange.driver is not None:
            # A failed exchange also counts, since the partner may have timed out because this peer computes slowly.
            self._cpu_s = max(exchange.driver.cpu_s, 0.0 if exchange.applied else self._cpu_s)
        if exchange.role == "responder":
            self._outcomes[exchange.exchange_id] = exchange.applied
        elif self.scores.is_relayed(exchange.partner):
            self._relay_free_s = runtime.monotonic() + 8 * exchange.bytes[0] / RELAYED_BITS_PER_S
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

        exchange.divergence = estimate_divergence(exchange.delta.distance, exchange.sweeps, exchange.model_norm)
        asyncio.wrap_future(self._deltas.add(exchange)).add_done_callback(record_result)
        self.neighbors.record_exchange(exchange.partner, exchange.role == "initiator")
        is_trusted = self.trust.is_trusted(exchange.partner)
        self._sweep.record(len(exchange.slices) if is_trusted else 0, runtime.monotonic())
        event = exchange.event(self._replica.status.round, self.pacer.bandwidth.bits_per_s, self.pacer.allowance)
        self._stats.done(event)
        if exchange.retry_after_s:
            self.scores.record_busy(exchange.partner, runtime.monotonic(), exchange.retry_after_s)

    def _record_failure(self, exchange: Exchange, refusal: Refusal) -> None:
        if exchange.declined is not None or refusal.reason in PASSING:
            self._stats.declined(exchange.partner, refusal, *exchange.bytes, exchange.retry_after_s)
        else:
            self._stats.failed(exchange, refusal)
        if exchange.is_wasted_by_partner:
            self.scores.record_exchange(exchange.partner)  # It has had its turn.
            wasted = Effect(0.0, exchange.sweeps, exchange.pull, self._replica.status.step)
            self.trust.record_effect(exchange.partner, wasted)

    # ------------------------------------------------------------------ slices and bandwidth

    @property
    def allowed_sweep_s(self) -> float:
        """Time in which the allowance pays for exchanging the whole model once, in seconds."""
        return 8 * self._model.slice_bytes * self._model.count / self.pacer.allowance

    @property
    def interval_s(self) -> float:
        """Minimum time between two offers. A peer also answers offers, so it takes part in twice as many exchanges.

        After the last step, there is no training to leave time for, and the peers should agree as soon as possible.
        """
        status = self._replica.status
        exchange_s = (status.round_s or FIRST_ROUND_S) / max(1, self._run.exchange.per_round)
        if status.has_run_ended or (status.is_done and all(each.summary.is_done for each in self._members.live)):
            exchange_s = min(exchange_s, FINAL_EXCHANGE_S)
        cpu_s = self._cpu_s if self._replica.device.type == "cpu" and not status.is_done else 0.0
        return 2 * max(exchange_s, cpu_s / CPU_SHARE, MIN_EXCHANGE_S)

    @property
    def _compute_ms(self) -> int:
        """Maximum time, in milliseconds, that this peer may spend computing without sending a message."""
        return min(MAX_COMPUTE_MS, int(2000 * max(self._replica.status.step_s, self._cpu_s)) + 1000)

    @property
    def _active(self) -> list[Exchange]:
        """The exchanges in progress, excluding those whose outcome is being queried."""
        return [exchange for exchange in self._open if exchange.active]

    @property
    def _is_busy(self) -> bool:
        return self._suspended or self._replica.status.is_stalled or len(self._open) >= MAX_OPEN

    def _slice_quota(self, partner: str, counted: Sequence[Exchange]) -> int:
        """Return the maximum number of slices for another exchange with a partner.

        An exchange covers at most half of the model. If there are other peers, so do all exchanges with one partner,
        because a partner that stalls would otherwise block all averaging.
        """
        shared = [each for each in counted if each.partner == partner]
        if len(shared) >= MAX_PER_PARTNER:
            return 0
        held = sum(len(each.slices) for each in shared) if shared and len(self._members.live) > 1 else 0
        return max(0, math.ceil(self._model.count / 2) - held)

    def _free_slices(self, except_for: Sequence[Exchange] = ()) -> list[int]:
        """Return the slices that no exchange holds and that have no pending delta, least recently exchanged first."""
        holding = [each for each in self._active if each.held_until_s > runtime.monotonic()] + self._deltas.pending
        return self._order.stalest({index for each in holding if each not in except_for for index in each.slices})

    def _slices_for(self, partner: str, except_for: Sequence[Exchange] = ()) -> list[int]:
        """Return the free slices in order of preference.

        Exchanges with a distrusted partner leave the order unchanged, so a random order keeps them from repeating.
        """
        free = self._free_slices(except_for)
        return free if self.trust.is_trusted(partner) else self._random.sample(free, len(free))

    def _reserve(self, exchange: Exchange, size_bytes: float) -> None:
        """Change the number of tokens that an exchange has taken from the bucket."""
        self.pacer.spend(size_bytes - exchange.reserved_bytes)
        exchange.reserved_bytes = size_bytes

    def _relative_weight(self, partner: str, claimed: float, own: StateSummary) -> float:
        """Return the ratio of a partner's work weight to this peer's, capped and multiplied by the trust in it."""
        ratio = self._run.exchange.cap_weight(claimed) / own.work_weight
        return self.trust.trust(partner) * min(ratio, MAX_PREFERENCE)

    # ------------------------------------------------------------------ reports

    @property
    def counts(self) -> Counts:
        """Number of exchanges and number of bytes transferred since the peer started."""
        return self._stats.counts

    @property
    def trust(self) -> PartnerTrust:
        """The trust in each partner."""
        return self._stats.trust

    @property
    def scores(self) -> PeerScores:
        """The partners' failures and bans."""
        return self._stats.scores

    @property
    def partners(self) -> tuple[str, ...]:
        """Peer ids of the partners in the active exchanges."""
        return tuple(dict.fromkeys(exchange.partner for exchange in self._active if exchange.protocol is not None))

    @property
    def claims(self) -> Claims:
        """The statistics that this peer publishes in its record."""
        return replace(self._replica.claims, up_bits_per_s=self.pacer.bandwidth.bits_per_s, partners=self.partners)

    @property
    def obstacle(self) -> str:
        """What has most recently kept this peer from exchanging."""
        if self._replica.status.is_stalled or self._deltas.pending:
            return "the training loop has stopped calling step()"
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

    async def _keep_observing(self) -> None:
        checked_round = self._replica.status.round
        while True:
            self._deltas.update_trust()
            self._observe_swarm()
            if (round := self._replica.status.round) != checked_round:
                checked_round = round
                self._check_contribution()
                self._check_partners()
            await asyncio.sleep(OBSERVE_S)

    def _observe_swarm(self) -> None:
        """Tell the replica how fast it is being mixed, and what the other peers do. Distrusted peers count as idle."""
        replica = self._replica
        live = [each for each in self._members.live if self._members.is_possible(each.summary)]
        idle = {each.peer_id for each in live if not self.trust.is_trusted(each.peer_id)}
        sweep_s = self._sweep.estimate(runtime.monotonic(), self.allowed_sweep_s, replica.status.round_s)
        replica.queue.send("swarm", partial(replica.observe_swarm, live, self._members.count, idle))
        if self._run.exchange.per_round:
            replica.queue.send("mixing", partial(replica.observe_mixing, sweep_s, self._stats.divergence.median))

    def _check_partners(self) -> None:
        live = self._members.live
        outliers: set[str] = set()
        # A peer can overstate its speed in its record, which spends the budget, or in its work weight.
        for own, claims in (
            (self._replica.clock.work_per_s, [each.claims.tokens_per_s for each in live]),
            (self._replica.work_weight**2, [each.summary.work_weight**2 for each in live]),
        ):
            counted = plausible_speeds(own, claims, self._run.exchange.max_speed)
            for member, claim, speed in zip(live, claims, counted, strict=True):
                if own and len(live) > 1 and (claim or 0.0) > REPORTED_EXCESS * speed:
                    outliers.add(member.peer_id)
        self._stats.report_distrusted({each.peer_id for each in live}, self._advice, outliers)

    def _check_contribution(self) -> None:
        """Raise an alarm if this peer trains too slowly to contribute or uploads too little for the model size."""
        unit, live = self._run.unit, self._members.live
        speeds = [each.claims.tokens_per_s for each in live if each.claims.tokens_per_s]
        clock = self._replica.clock
        # Unlike the claimed speed, the speed of a typical step does not depend on pauses of the training loop.
        if speeds and clock.is_speed_known and (own := clock.work_per_s) and not self._run.exchange.equal_weights:
            typical = median_low(speeds)
            detail = (
                f"this peer is too slow to contribute ({own:.3g} {unit}/s, compared with a median of {typical:.3g}); "
                "use a GPU, or join a run with a smaller model"
            )
            self._stats.check_minimum("slow-device", own / typical, MIN_RELATIVE_SPEED, detail)
        round_s = self._run.round_seconds or self._replica.status.round_s
        if live and self.pacer.is_allowance_known and round_s:
            sweep_s = self.allowed_sweep_s
            detail = (
                f"this peer needs {duration(sweep_s)} to exchange the model once, so most of its work is lost. Allow "
                f"{rate(self.pacer.allowance * sweep_s / round_s)} for exchanges (--max-upload, --share), or choose a "
                "smaller model"
            )
            self._stats.check_minimum("slow-upload", round_s / sweep_s, 1 / MAX_SWEEP_ROUNDS, detail)

    @property
    def _advice(self) -> str:
        """What the user can do about distrusted peers, with {} in place of their ids."""
        return ". ".join(filter(None, ["" if self._run.exchange.non_iid else NON_IID_ADVICE, self._block_advice]))


async def _receive_answer(stream: Stream) -> Answer:
    message = await stream.receive(ANSWER_S)
    if message is None:
        raise Unreachable("the partner closed the stream without responding")
    if message.HasField("abort"):
        return Answer(reason=message.abort.reason, detail=message.abort.detail)
    if not message.HasField("answer"):
        raise ProtocolError("malformed", "the partner sent an unexpected reply to an offer")
    return message.answer
