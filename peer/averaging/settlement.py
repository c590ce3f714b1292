"""The end of an exchange: its cost is settled, and its delta is queued or its failure is recorded."""

import asyncio
from dataclasses import dataclass, field

from peer.averaging.bandwidth_account import BandwidthAccount
from peer.averaging.catch_up import Gap, Side
from peer.averaging.delta_queue import DeltaQueue
from peer.averaging.exchange import Exchange
from peer.averaging.gate_inputs import GateInputs
from peer.averaging.matchmaker import Matchmaker
from peer.averaging.observer import SwarmObserver
from peer.averaging.outcomes import TRANSIENT, ExchangeStats
from peer.averaging.partner_work import report_new_work
from peer.averaging.partners import BUSY_REST_S
from peer.errors import Refusal
from peer.membership.member_list import MemberList
from peer.replica.replica import Replica
from peer.system import runtime
from peer.system.tasks import Notifier


@dataclass
class Settlement:
    """Passes the result of each exchange on to all who keep track of it.

    Attributes:
        changed: Notified when an exchange has ended, and when its delta has been applied.
        has_left: Whether the peer has stopped applying deltas.
    """

    members: MemberList
    replica: Replica
    account: BandwidthAccount
    gate_inputs: GateInputs
    deltas: DeltaQueue
    stats: ExchangeStats
    matchmaker: Matchmaker
    observer: SwarmObserver
    changed: Notifier = field(default_factory=Notifier)
    has_left: bool = False

    def settle(self, exchange: Exchange) -> None:
        """Settle the cost of an exchange that has ended, and then queue its delta or record why it has failed."""
        self.changed.notify()
        self.matchmaker.record_traffic(exchange, self.account.pacer_of(exchange))
        self.account.settle(exchange)
        self.gate_inputs.record_divergences(exchange)
        if not exchange.applied:
            self._record_failure(exchange, exchange.refusal())
        elif self.has_left:
            detail = "this peer stopped before the partner confirmed the exchange"
            self.stats.failed(exchange, Refusal("in-doubt", detail))
        else:
            self._queue_delta(exchange)

    def _queue_delta(self, exchange: Exchange) -> None:
        def record_result(done: asyncio.Future[None]) -> None:
            self.deltas.record_result(done, exchange)
            self.changed.notify()

        assert exchange.protocol is not None
        own_mixing, partner_mixing = exchange.mixings
        exchange.gap = Gap.between(
            Side(self.members.peer_id, exchange.protocol.own_work, own_mixing, exchange.pull),
            Side(exchange.partner, exchange.protocol.partner_work, partner_mixing, 1 - exchange.pull),
        )
        self.gate_inputs.record_movement(exchange)
        slices = self.account.pacers.main.slices
        exchange.work = report_new_work(
            self.members, self.replica, exchange.partner, exchange.arrived_work, exchange.slices, slices
        )
        asyncio.wrap_future(self.deltas.add(exchange)).add_done_callback(record_result)
        self.observer.sweeps.record(len(exchange.slices), runtime.monotonic())
        event = exchange.event(self.replica.status.round, self.account.capacity, self.account.pacers.main.allowance)
        self.stats.done(event)
        self.matchmaker.record_success(exchange)

    def _record_failure(self, exchange: Exchange, refusal: Refusal) -> None:
        rest_s = exchange.retry_after_s
        # Without a random wait, peers whose offers have blocked each other in a cycle would collide again.
        if refusal.reason in TRANSIENT and exchange.policy.is_mutual:
            rest_s = max(rest_s, BUSY_REST_S * (1 + runtime.rng().random()))
        if exchange.declined is not None or refusal.reason in TRANSIENT:
            self.stats.declined(exchange.partner, refusal, *exchange.bytes, rest_s)
        else:
            self.stats.failed(exchange, refusal)
        self.matchmaker.record_failure(exchange)
