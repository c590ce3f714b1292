"""Schedules exchanges, sets their byte budgets and negotiates their terms."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from peer.averaging.bandwidth import BandwidthBudget, LinkEstimates
from peer.core.negotiation import (
    CPU_SHARE,
    CPU_SHARE_WITH_GPU,
    MAX_COMPUTE_MS,
    RELATIVE_CPU_COST,
    CodecCost,
    ExchangePlan,
    LocalState,
    ResourceLimits,
    Terms,
    agree_on_terms,
    check_answer,
    check_offer,
    codec_ladder,
    codec_within_budget,
    codecs_of,
    plan_exchanges,
)
from peer.core.state import shapes_of
from peer.core.version import PROTOCOL
from peer.core.warm_start import Allocation, initial_warm_starts
from peer.errors import Refusal
from peer.optim.outer import pair_weight
from peer.replica.replica import Replica
from peer.replica.round_clock import RoundClock
from peer.wire.peer_pb2 import Answer, Offer

ROUND_S = 10.0
"""Assumed duration of a round in seconds, used until a round has been measured."""

RELAYED_BITS_PER_S = 1e6
"""Assumed bandwidth of a relayed connection in bit/s. The value is kept low to limit the load on relays."""

UNEVEN_RATIO = 1.5
"""Ratio of received to sent bytes above which a peer offers its next exchange early.

When the whole model is exchanged in quantized form, the initiator uploads twice as much as the responder. Offering
early makes the peers alternate roles, which balances their uploads.
"""

NEWEST_WEIGHT = 0.25
"""Weight of the newest measurement in a running mean."""


class ExchangeSchedule:
    """Spreads exchanges over the duration of a round and enforces the round's byte budget."""

    def __init__(self, clock: RoundClock) -> None:
        self._clock = clock
        self._round, self._done = 0, 0
        self._paid_round, self._bytes = clock.round, 0.0
        self._last: float | None = None
        self._codecs: list[str] = []
        self._is_early = False

    def due(self, per_round: float, active: int) -> bool:
        """Return whether the next exchange should be offered now.

        Args:
            per_round: Planned number of exchanges per round.
            active: Number of exchanges in progress.
        """
        if per_round <= 0:
            return False
        self._begin_round(active if per_round >= 1 else 0)
        fraction, done = self._clock.fraction, self._done + active
        if per_round >= 1:
            return done < int(per_round) and fraction >= (done + (0 if self._is_early else 0.5)) / int(per_round)
        return (
            not active
            and done <= 0
            and (self._last is None or self._clock.round + fraction >= self._last + 1 / per_round)
        )

    def begin(self, terms: Terms) -> None:
        """Record the start of an exchange and deduct its byte budget from the current round's budget."""
        self.codecs.append(terms.codec)
        self.spend(terms.budget_bytes)

    def spend(self, size_bytes: int) -> None:
        """Deduct `size_bytes` from the round's byte budget. A negative value refunds unused bytes."""
        self._bytes += size_bytes

    def done(self, sent_bytes: int = 0, received_bytes: int = 0) -> None:
        """Record a completed exchange, regardless of which peer initiated it."""
        self._begin_round()
        self._done += 1
        self._last = self._clock.round + self._clock.fraction
        self._is_early = received_bytes > UNEVEN_RATIO * sent_bytes

    @property
    def codecs(self) -> list[str]:
        """Codecs of the exchanges that have started in this round."""
        self._begin_round()
        return self._codecs

    def spent(self, round_bytes: float) -> bool:
        """Return whether this round's byte budget is exhausted. Any excess is charged to the next round."""
        rounds, self._paid_round = self._clock.round - self._paid_round, self._clock.round
        if rounds:
            self._bytes = max(0.0, self._bytes - rounds * round_bytes) if rounds > 0 else 0.0
        return self._bytes >= round_bytes

    @property
    def left_s(self) -> float:
        """Time until the end of the current round, in seconds."""
        return max(0.0, 1 - self._clock.fraction) * self._clock.round_s

    def rounds_in(self, seconds: float) -> int:
        """Return the number of rounds that fit into `seconds`, or 0 if the round duration is unknown."""
        return int(seconds / self._clock.round_s) if self._clock.round_s else 0

    @property
    def compute_ms(self) -> int:
        """Maximum time, in milliseconds, that this peer may spend computing without sending a message.

        The value is announced to the partner, which extends its timeout accordingly.
        """
        return min(MAX_COMPUTE_MS, int(2000 * self._clock.step_s) + 1000)

    def _begin_round(self, active: int = 0) -> None:
        """Reset the counts if the round has changed. Active exchanges are attributed to the previous round."""
        if self._clock.round < self._round:  # a rollback
            self._last = None
        if self._round != self._clock.round:
            self._round, self._done, self._codecs = self._clock.round, -active, []


class Planner:
    """Plans a replica's exchanges based on the measured bandwidth and CPU cost.

    Args:
        replica: The replica whose exchanges are planned.
        budget: The bandwidth limits set by the user.
        link: Bandwidth estimates. The caller is responsible for updating them.
    """

    def __init__(self, replica: Replica, budget: BandwidthBudget, link: LinkEstimates | None = None) -> None:
        exchange, shapes = replica.run.exchange, shapes_of(replica.state.weights)
        self.link = link or LinkEstimates()
        self.warm_starts = initial_warm_starts(shapes)
        self.allocations = {spec: Allocation(shapes, codec) for spec, codec in codecs_of(exchange.codec).items()}
        self._exchange, self._clock, self._device = exchange, replica.clock, replica.device
        self._share, self._max_bits_per_s = budget.share, budget.max_rate
        self._round_seconds, self._idle_s, self._stall_s = replica.run.round_seconds, 0.0, 0.0
        self._cpu_s_per_byte: dict[str, float] = {}
        self._budget_bytes = self._fixed_budget()

    @property
    def plan(self) -> ExchangePlan:
        """The current plan."""
        bits_per_s, share, most = self.link.bits_per_s, self._share, self._max_bits_per_s
        limited = most is not None and most < share * bits_per_s
        if most is not None and limited:
            # The user's limit applies to this peer only, so the peer may use all of it.
            bits_per_s, share = most, 1.0
        limits = ResourceLimits(
            bits_per_s=bits_per_s,
            waiting_s=self._idle_s,
            round_s=self._round_s,
            share=share,
            stall_s=self._stall_s,
            max_exchanges=self._max_exchanges,
            budget_bytes=self._budget_bytes,
            limited=limited,
        )
        return plan_exchanges(limits, self._exchange.codec, self._costs)

    def codec_and_budget(self, partner: str, is_relayed: bool = False, used: Sequence[str] = ()) -> tuple[str, int]:
        """Return the codec and byte budget to use with a partner. Relayed connections are assumed to be slow.

        Args:
            partner: Peer id of the partner.
            is_relayed: Whether the connection to the partner goes through a relay.
            used: Codecs of the exchanges that have started in this round (see `ExchangeSchedule.codecs`).
        """
        plan = self.plan
        if self._budget_bytes is not None:
            return plan.codec, self._budget_bytes
        bits_per_s = self.link.bits_per_s_to(partner)
        if is_relayed:
            bits_per_s = min(bits_per_s, RELAYED_BITS_PER_S)
        return codec_within_budget(plan, self._costs, bits_per_s, self._round_s, used)

    def max_bytes(self, codec: str) -> int | None:
        """Return the largest byte budget that the CPU can sustain with this codec, or None if there is no limit."""
        if self._budget_bytes is not None or not self.allocations[codec].codec.low_rank:
            return None
        cost = self._costs[codec]
        most = cost.affordable_bytes(self._round_s) / max(1.0, self.plan.exchanges)
        return max(cost.min_bytes, int(min(most, cost.whole_bytes)))

    def note_idle(self, seconds: float) -> None:
        """Record the idle time of an exchange."""
        self._idle_s = _mean(self._idle_s, seconds)

    def note_cpu(self, codec: str, seconds: float, size_bytes: int) -> None:
        """Record the CPU time of an exchange that transferred a total of `size_bytes` bytes (sent and received)."""
        if size_bytes:
            known = self._cpu_s_per_byte.pop(codec, 0.0)
            # Reinsert the entry so that the most recently used codec is last in the dictionary.
            self._cpu_s_per_byte[codec] = _mean(known, seconds / size_bytes)

    def note_stall(self, seconds: float, exchanges: int) -> None:
        """Record how long training was stalled by exchanges during a round."""
        if exchanges:
            self._stall_s = _mean(self._stall_s, seconds / exchanges)

    @property
    def _costs(self) -> dict[str, CodecCost]:
        cpu_share = CPU_SHARE if self._device.type == "cpu" else CPU_SHARE_WITH_GPU
        return {
            spec: CodecCost(allocation.min_bytes, allocation.whole_bytes, self._cpu_of(spec), cpu_share)
            for spec, allocation in self.allocations.items()
        }

    def _cpu_of(self, codec: str) -> float:
        """Return the CPU cost of a codec, in seconds per byte.

        If the codec has not been used yet, its cost is extrapolated from that of the most recently used codec.
        """
        known = self._cpu_s_per_byte
        if codec in known or not known:
            return known.get(codec, 0.0)
        last = next(reversed(known))
        return known[last] * RELATIVE_CPU_COST[codec] / RELATIVE_CPU_COST[last]

    @property
    def _max_exchanges(self) -> float:
        """The run's target number of exchanges per round, capped at one exchange per inner step."""
        clock, target = self._clock, self._exchange.per_round
        if not (self._round_seconds and clock.step_s) or clock.run_is_over:
            return target
        return min(target, self._round_seconds / clock.step_s)

    @property
    def _round_s(self) -> float:
        return self._clock.round_s or ROUND_S

    def _fixed_budget(self) -> int | None:
        """Return the size of an exchange in bytes if the run's codec has a fixed size, or None otherwise."""
        if len(self.allocations) > 1:
            return None
        (allocation,) = self.allocations.values()
        if not allocation.codec.low_rank:
            return allocation.whole_bytes
        return None if allocation.codec.rank is None else allocation.bytes_for_rank(allocation.codec.rank)


def _mean(old: float, new: float) -> float:
    return new if not old else (1 - NEWEST_WEIGHT) * old + NEWEST_WEIGHT * new


class Negotiator:
    """Creates, validates and answers exchange offers."""

    def __init__(self, peer_id: str, replica: Replica, planner: Planner, schedule: ExchangeSchedule) -> None:
        self._peer_id, self._run, self._state = peer_id, replica.run, replica.state
        self._planner, self._schedule = planner, schedule
        self._ladder = codec_ladder(replica.run.exchange.codec)

    def preferred_terms(self, partner: str, active: float, is_relayed: bool = False) -> Terms:
        """Return this peer's preferred terms, given the number of active exchanges (including the new one)."""
        codec, budget_bytes = self._planner.codec_and_budget(partner, is_relayed, self._schedule.codecs)
        return Terms(codec, budget_bytes, pair_weight(self._run.outer.alpha, active))

    def offer(self, exchange_id: bytes, terms: Terms) -> Offer:
        """Build the `Offer` message that proposes an exchange."""
        return Offer(
            protocol=PROTOCOL,
            run_id=self._run.run_id,
            init_hash=self._state.init_hash,
            peer_id=self._peer_id,
            round=self._state.round,
            exchange_id=exchange_id,
            codec=terms.codec,
            weight=terms.weight,
            compute_ms=self._schedule.compute_ms,
            budget_bytes=terms.budget_bytes,
        )

    def accepted_terms(self, preferred: Terms, answer: Answer) -> Terms | Refusal:
        """Return the agreed terms based on the partner's answer, or a refusal if the offer was declined."""
        refusal = check_answer(answer, self._ladder)
        if refusal is not None:
            return refusal
        return self._agree(preferred, Terms(answer.codec, answer.budget_bytes, answer.weight))

    def decide(self, offer: Offer, busy: bool, offering: bool, active: float) -> Terms | Refusal:
        """Return the terms for an offered exchange, or a refusal if the offer is declined.

        Args:
            offer: The initiator's offer.
            busy: Whether this peer has no free exchange slot.
            offering: Whether this peer has a pending offer to the same partner.
            active: Number of active exchanges, including this one.
        """
        mine = LocalState(
            run_id=self._run.run_id,
            init_hash=self._state.init_hash,
            peer_id=self._peer_id,
            round=self._state.round,
            max_lag=self._run.exchange.max_lag,
            codecs=self._ladder,
        )
        refusal = check_offer(offer, mine, busy, offering)
        if refusal is not None:
            return refusal
        if self._schedule.spent(self._planner.plan.round_bytes):
            detail = "this peer has used up its bandwidth budget for this round; try another peer or retry later"
            return Refusal("budget", detail)
        theirs = Terms(offer.codec, offer.budget_bytes, offer.weight)
        return self._agree(self.preferred_terms(offer.peer_id, active), theirs)

    def answer(self, terms: Terms | Refusal) -> Answer:
        """Build the `Answer` message that accepts or declines an offer."""
        answer = Answer(peer_id=self._peer_id, round=self._state.round, compute_ms=self._schedule.compute_ms)
        if isinstance(terms, Refusal):
            answer.reason, answer.detail = terms.reason, terms.detail
            if terms.reason == "budget":
                answer.retry_after_ms = int(1000 * self._schedule.left_s)
        else:
            answer.accepted = True
            answer.codec, answer.weight, answer.budget_bytes = terms.codec, terms.weight, terms.budget_bytes
        return answer

    def _agree(self, mine: Terms, theirs: Terms) -> Terms:
        """Return terms that both peers accept.

        The byte budget is checked again because a lossier codec costs more CPU time per byte.
        """
        terms = agree_on_terms(mine, theirs, self._ladder)
        most = self._planner.max_bytes(terms.codec)
        return terms if most is None else replace(terms, budget_bytes=min(terms.budget_bytes, most))
