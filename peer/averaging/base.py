"""Pairwise gossip averaging logic, shared by real and simulated peers. It performs no I/O.

Either both sides of an exchange apply the same delta with opposite signs, or neither side applies it (see
`peer.averaging.protocol`).

* `Planner` determines the number and size of exchanges per round.
* `BaseAverager` selects a partner and negotiates terms, or responds to an offer.
* Subclasses implement the transport. `Averager` uses the network, whereas the simulator passes messages in memory.
* `DeltaQueue` clips the delta and queues it for the training thread to apply between steps.
"""

from __future__ import annotations

import math
import random
import time
from abc import ABC, abstractmethod
from concurrent.futures import Future
from statistics import median_low
from typing import Protocol

from peer.averaging.bandwidth import BandwidthBudget, LinkEstimates
from peer.averaging.delta_queue import DeltaQueue
from peer.averaging.exchange import Exchange
from peer.averaging.outcomes import PASSING, Counts, ExchangeStats, OutcomeCache
from peer.averaging.partners import choose_partner
from peer.averaging.planner import ExchangeSchedule, Negotiator, Planner
from peer.averaging.protocol import Initiator, Responder
from peer.core.liveness import is_fresh
from peer.core.member import Member
from peer.core.negotiation import MAX_COMPUTE_MS, MIN_EXCHANGES, Terms
from peer.core.summary import StateSummary, check_partner, validate_on_different_data
from peer.core.token_count import LIGHT_PULL, partner_pull
from peer.core.warm_start import exchange_seed, initial_bases
from peer.errors import ProtocolError, Refusal
from peer.replica.replica import Replica
from peer.replica.step_queue import WeightsView
from peer.units import rate, size
from peer.wire.peer_pb2 import Answer, Offer

MAX_ACTIVE = 3
"""Maximum number of concurrent exchanges.

Exchanges run concurrently so that a slow partner does not block exchanges with other partners.
"""

MAX_OPEN = 2 * MAX_ACTIVE
"""Maximum number of open exchanges, including those whose outcome is still being queried."""

MAX_PENDING_FACTOR = 0.85
"""Limit on the sum of `Exchange.factor` over pending exchanges.

To prevent overshooting, no new exchange starts while the sum exceeds this limit.
"""

ADVISED_UPLOAD_MODELS = 0.25
"""Recommended upload volume per round, as a fraction of the model size. Uploading less lowers the work weight."""

MIN_RELATIVE_SPEED = MIN_UPLOAD_MODELS = 0.01
"""Alarm thresholds for the training speed and the upload volume.

`MIN_RELATIVE_SPEED` is the minimum ratio of this peer's training speed to the median speed of the other peers.
`MIN_UPLOAD_MODELS` is the minimum upload volume per round, as a fraction of the model size.
"""


class Members(Protocol):
    """The subset of the `MemberList` interface used for partner selection."""

    @property
    def peer_id(self) -> str:
        """The id of this peer."""

    @property
    def live(self) -> list[Member]:
        """The other live peers."""

    @property
    def record_age_s(self) -> float:
        """Maximum age, in seconds, of the record of a peer that is considered live."""

    def now(self) -> float:
        """Return the current time according to the clock that determines when records expire."""


class BaseAverager(ABC):
    """Manages the incoming and outgoing exchanges of one peer."""

    def __init__(
        self, budget: BandwidthBudget, members: Members, replica: Replica, stats: ExchangeStats, link: LinkEstimates
    ) -> None:
        self._run, self._members, self._replica, self._stats, self.link = replica.run, members, replica, stats, link
        self._view = WeightsView(replica.state, replica.lock)
        self._planner = Planner(replica, budget, link)
        self._schedule = ExchangeSchedule(replica.clock)
        self._negotiator = Negotiator(members.peer_id, replica, self._planner, self._schedule)
        self._outcomes = OutcomeCache()
        self._deltas = DeltaQueue(replica, self._view, stats)
        self._random = random.Random(members.peer_id)
        self._open: list[Exchange] = []
        self._leaving = self._suspended = False
        self._model_bytes, self._sent_bytes = 4 * sum(self._view.sizes.values()), 0
        # Time of the last accepted offer from a peer with a low work weight.
        self._light_s = -math.inf

    @property
    def counts(self) -> Counts:
        """Number of exchanges and number of bytes transferred since the peer started."""
        return self._stats.counts

    @property
    def partners(self) -> tuple[str, ...]:
        """Peer ids of the partners in the active exchanges."""
        return tuple(exchange.partner for exchange in self._active if exchange.terms is not None)[:MAX_ACTIVE]

    def _adapt(self) -> None:
        """Update the replica's settings and the alarms after a round."""
        plan, enough = self._planner.plan, min(MIN_EXCHANGES, self._run.exchange.per_round)
        by_bytes = plan.round_bytes / 2 / self._model_bytes / ADVISED_UPLOAD_MODELS
        mixing = min(1.0, by_bytes**2, plan.exchanges / enough) if enough else 1.0
        # The final averaging and model exports use the work weights that were in effect during training.
        if not self._replica.clock.run_is_over:
            self._replica.adapt_settings(self._sent_bytes / self._model_bytes, mixing)
        self._sent_bytes = 0
        self._check_contribution()

    def _check_contribution(self) -> None:
        """Raise an alarm if this peer trains too slowly to contribute or uploads too little for the model size."""
        clock, unit, live = self._replica.clock, self._run.unit, self._members.live
        speeds = [each.claims.tokens_per_s for each in live if each.claims.tokens_per_s]
        if speeds and (own := self._replica.claims.tokens_per_s) and not self._run.exchange.equal_weights:
            typical = median_low(speeds)
            detail = (
                f"this peer is too slow to contribute ({own:.3g} {unit}/s, compared with a median of {typical:.3g}); "
                "use a GPU, or join a run with a smaller model"
            )
            self._stats.check_minimum("slow-device", own / typical, MIN_RELATIVE_SPEED, detail)
        if live and self.link.seen_bits_per_s and clock.round_s:
            round_s = self._run.round_seconds or clock.round_s  # the last round may have been unusually short or long
            sent, model = self._planner.plan.round_bytes / 2 * round_s / clock.round_s, self._model_bytes
            needed = rate(8 * ADVISED_UPLOAD_MODELS * model / round_s)
            detail = (
                f"this peer can upload only {size(sent)} per round for a model of {size(model)}, so most of its work "
                f"is lost. Allow {needed} for exchanges (--max-upload, --share), or choose a smaller model"
            )
            self._stats.check_minimum("slow-upload", sent / model, MIN_UPLOAD_MODELS, detail)

    @property
    def _active(self) -> list[Exchange]:
        """The exchanges in progress, excluding those whose outcome is being queried."""
        return [exchange for exchange in self._open if exchange.active]

    @property
    def _pending(self) -> list[Exchange]:
        """The exchanges whose deltas have not been applied yet."""
        return self._active + self._deltas.pending

    @property
    def _load(self) -> float:
        """The weighted number of pending exchanges.

        Each exchange contributes 1 to the total, or less than 1 if the partner has a lower work weight than this peer.
        """
        return sum(min(1.0, each.pull) for each in self._pending)

    @property
    def _is_busy(self) -> bool:
        return len(self._pending) >= MAX_ACTIVE or sum(each.factor for each in self._pending) > MAX_PENDING_FACTOR

    def _pull(self, own: float, claimed: float) -> float:
        return partner_pull(own, self._run.exchange.work_weight(claimed))

    def _weigh(self, exchange: Exchange, own: float, claimed: float) -> None:
        """Set how far this peer moves toward its partner, based on the work weights of both peers.

        If the partner reports an implausibly high work weight, the delta is kept only if it improves the model.
        """
        exchange.pull = self._pull(own, claimed)
        exchange.must_improve = self._run.exchange.work_weight(claimed) > self._replica.max_plausible_weight

    # ------------------------------------------------------------------ as initiator

    def _next_partner(self) -> Member | Refusal | None:
        """Choose the partner for the next exchange.

        Returns:
            The partner, a refusal if no partner is available, or None if no exchange is due.
        """
        plan = self._planner.plan
        self._stats.planned(plan, self.link, self._replica.clock.round)
        if self._leaving or self._suspended or self._replica.is_final or self._replica.clock.is_stalled:
            return None
        if self._is_busy or len(self._open) >= MAX_OPEN:
            return None
        if self._schedule.spent(plan.round_bytes) or not self._schedule.due(plan.exchanges, len(self._active)):
            return None
        partner = self._choose_partner()
        if isinstance(partner, Refusal) and not self._open:
            self._stats.no_partner(partner)
        return partner

    def _choose_partner(self) -> Member | Refusal:
        busy_with = {exchange.partner for exchange in self._open}
        members, now_s = self._members.live, self._members.now()
        members = [member for member in members if is_fresh(member, now_s)] or members
        own = self._replica.summary
        checked = [(each, check_partner(own, each.summary)) for each in members if each.peer_id not in busy_with]
        refusals = [refusal for _, refusal in checked if refusal is not None]
        if refusals and len(refusals) == len(checked):
            return refusals[0]
        return choose_partner(
            [member for member, refusal in checked if refusal is None],
            self._members.peer_id,
            self._replica.clock.round,
            self._run.exchange.max_lag + self._schedule.rounds_in(self._members.record_age_s),
            self._stats.scores,
            self._stats.now(),
            self._random,
            lambda member: self._run.exchange.work_weight(member.claims.state.work_weight) / own.work_weight,
        )

    def _open_exchange(self, partner: Member, exchange_id: bytes) -> Exchange:
        exchange = Exchange("initiator", partner.peer_id, exchange_id, record_expires_s=partner.expires_s)
        exchange.has_other_data = validate_on_different_data(self._replica.summary, partner.summary)
        self._open.append(exchange)
        return exchange

    def _make_offer(self, exchange: Exchange, is_relayed: bool = False) -> Offer:
        self._stats.scores.record_route(exchange.partner, is_relayed)
        preferred = self._negotiator.preferred_terms(exchange.partner, self._load, is_relayed)
        offer = self._negotiator.offer(exchange.exchange_id, preferred)
        offer.summary.CopyFrom(self._replica.summary.to_wire())
        return offer

    def _read_answer(self, exchange: Exchange, offer: Offer, answer: Answer) -> Terms | None:
        """Return the agreed terms, or None if the offer was declined."""
        exchange.partner_round, exchange.retry_after_s = answer.round, answer.retry_after_ms / 1000
        exchange.partner_compute_ms = min(answer.compute_ms, MAX_COMPUTE_MS)
        terms = self._negotiator.accepted_terms(Terms(offer.codec, offer.budget_bytes, offer.weight), answer)
        if isinstance(terms, Refusal):
            exchange.declined = terms
        else:
            exchange.terms = terms
            self._weigh(exchange, offer.summary.work_weight, answer.work_weight)
            self._schedule.begin(terms)
        return exchange.terms

    def _initiator(self, exchange: Exchange, terms: Terms) -> Initiator:
        """Allocate a rank to each tensor and choose the initial bases."""
        allocation, began_s = self._planner.allocations[terms.codec], time.thread_time()
        warm_starts = self._planner.warm_starts
        ranks = allocation.ranks(warm_starts, self._replica.sensitivity, terms.budget_bytes)
        slices = allocation.parts(ranks, terms.budget_bytes)
        seed = exchange_seed(exchange.exchange_id)
        bases = initial_bases(slices, warm_starts, seed, self._view.read_momentum)
        exchange.prepared_s = time.thread_time() - began_s
        sample = self._view.sample(exchange.exchange_id)
        return Initiator(allocation.codec, ranks, slices, bases, exchange.check_norm, sample)

    # ------------------------------------------------------------------ as responder

    def _answer(self, offer: Offer) -> tuple[Answer, Exchange | None]:
        """Return the answer to an offer, together with the new exchange if the offer is accepted."""
        terms = self._decide(offer)
        answer = self._negotiator.answer(terms)
        if isinstance(terms, Refusal):
            # Transient refusals and bans are counted by the initiator.
            if terms.reason not in (*PASSING, "banned"):
                self._stats.declined(offer.peer_id[:64], terms)
            return answer, None
        exchange = Exchange("responder", offer.peer_id, offer.exchange_id, terms)
        summary = StateSummary.from_wire(offer.summary)
        exchange.has_other_data = validate_on_different_data(self._replica.summary, summary)
        answer.work_weight = self._replica.work_weight
        self._weigh(exchange, answer.work_weight, summary.work_weight)
        if exchange.pull < LIGHT_PULL:
            self._light_s = self._stats.now()
        exchange.partner_round, exchange.partner_compute_ms = offer.round, offer.compute_ms
        allocation = self._planner.allocations[terms.codec]
        exchange.protocol = Responder(
            allocation.codec,
            lambda ranks: allocation.parts(ranks, terms.budget_bytes),
            exchange.check_norm,
            self._view.sample(offer.exchange_id),
        )
        self._open.append(exchange)
        self._schedule.begin(terms)
        return answer, exchange

    def _decide(self, offer: Offer) -> Terms | Refusal:
        """Return the terms of an offered exchange, or a refusal."""
        if self._leaving:
            return Refusal("stopping", "this peer is leaving the swarm; try another peer")
        if self._replica.is_final:
            return Refusal("finished", "the run has finished, so this peer no longer accepts exchanges")
        if self._stats.scores.is_banned(offer.peer_id, self._stats.now()):
            return Refusal("banned", "temporarily banned after too many refused deltas; try another peer")
        if offer.exchange_id in self._outcomes:
            return Refusal("replayed", "this exchange id has already been used; generate a new one")
        try:
            if (refusal := check_partner(self._replica.summary, StateSummary.from_wire(offer.summary))) is not None:
                return refusal
        except ProtocolError as error:
            return Refusal(error.reason, error.detail)
        with_initiator = [exchange for exchange in self._active if exchange.partner == offer.peer_id]
        offering = any(each.protocol is None and each.role == "initiator" for each in with_initiator)
        is_away = self._suspended or self._replica.clock.is_stalled
        busy = is_away or self._is_busy or self._is_crowding(offer) or (bool(with_initiator) and not offering)
        return self._negotiator.decide(offer, busy, offering, self._load + 1)

    def _is_crowding(self, offer: Offer) -> bool:
        """Return whether an offer exceeds the rate limit for partners with a low work weight.

        The limit is shared by all such partners and allows at least one exchange per round.
        """
        own, claimed = self._replica.work_weight, offer.summary.work_weight
        if (pull := self._pull(own, claimed)) >= LIGHT_PULL:
            return False
        others = [each.claims.state.work_weight for each in self._members.live if each.peer_id != offer.peer_id]
        pulls = [pull, *(self._pull(own, weight) for weight in others)]
        share = sum(each for each in pulls if each < LIGHT_PULL) / sum(pulls)
        interval_s = self._replica.clock.round_s / max(1.0, share * self._planner.plan.exchanges)
        return share < 1 and self._stats.now() < self._light_s + interval_s

    # ------------------------------------------------------------------ both

    def _conclude(self, exchange: Exchange) -> None:
        """Queue the agreed delta, or record why the exchange failed."""
        self._open.remove(exchange)
        if exchange.role == "responder":
            self._outcomes.add(exchange.exchange_id, exchange.applied)
        self._schedule.spend(sum(exchange.bytes) - (exchange.terms.budget_bytes if exchange.terms else 0))
        refusal = self._deltas.clip(exchange) if exchange.applied else exchange.refusal()
        if refusal is None and (adding := self._deltas.add(exchange)) is not None:
            if exchange.role == "initiator" or exchange.pull >= LIGHT_PULL:
                self._schedule.done(*exchange.bytes)
            self._sent_bytes += exchange.bytes[0]
            self._stats.done(exchange.event(self._replica.clock.round), exchange.pull < LIGHT_PULL)
            self._on_queued(exchange, adding)
        elif refusal is None:
            detail = "this peer stopped before the partner confirmed the exchange"
            self._stats.failed(exchange, Refusal("in-doubt", detail))
        elif exchange.declined is not None or refusal.reason in PASSING:
            self._stats.declined(exchange.partner, refusal, *exchange.bytes, exchange.retry_after_s)
        else:
            self._stats.failed(exchange, refusal)
        # Break the reference cycle between the protocol and the exchange. Otherwise, the delta would stay in memory
        # until the next full garbage collection.
        exchange.protocol = exchange.driver = None

    @abstractmethod
    def _on_queued(self, exchange: Exchange, adding: Future[Refusal | None]) -> None:
        """Handle a completed exchange whose delta has been queued.

        Implementations must update the planner. They must also call `DeltaQueue.record_result` once the `adding` future
        completes.
        """
