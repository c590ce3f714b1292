"""The part of an exchange that is the same for both sides, from the accepted offer to its end."""

import asyncio
from collections import deque
from dataclasses import dataclass, field
from functools import partial

from peer.averaging.bandwidth_account import BandwidthAccount
from peer.averaging.delta import ExchangeLayout, SlicedModel
from peer.averaging.exchange import LEAVING, Exchange
from peer.averaging.exchange_driver import INTERNAL_ERROR, ROUND_TRIPS, ExchangeDriver
from peer.averaging.gate import FROZEN
from peer.averaging.gate_inputs import GateInputs
from peer.averaging.negotiation import (
    MAX_COMPUTE_MS,
)
from peer.averaging.open_exchanges import OpenExchanges
from peer.averaging.partner_work import parse_partner_work
from peer.averaging.projection import ProjectedModel
from peer.averaging.protocol import ExchangeProtocol
from peer.averaging.settlement import Settlement
from peer.membership.member_list import MemberList
from peer.net.base import Stream
from peer.net.wire.peer_pb2 import Answer
from peer.progress.stage import Stage
from peer.progress.token_count import partner_pull
from peer.replica.replica import Replica
from peer.system.error_alarm import ErrorAlarm

IDLE_TIMEOUT_S = 5.0
"""The receive timeout is this time + `ROUND_TRIPS` × RTT + 2 × the compute time announced by the slower peer."""

TIMED_EXCHANGES = 8
"""Number of recent exchanges from which a peer estimates the compute time that it announces."""

MAX_PROJECTING_SLICES = 4
"""Largest number of slices in an exchange that also includes projections.

Larger exchanges occur when bandwidth is plentiful. Their slices already cover much of what a projection would add.
"""


@dataclass
class ExchangeRunner:
    """Sets up the protocol of each accepted exchange, runs it with a timeout, and ends the exchange.

    Attributes:
        is_leaving: Whether the peer is leaving the swarm, so that no further exchange may start.
        rtt_s: Round-trip time of the last offer. The initiator keeps it up to date.
    """

    members: MemberList
    replica: Replica
    model: SlicedModel
    projected: ProjectedModel
    exchanges: OpenExchanges
    account: BandwidthAccount
    gate_inputs: GateInputs
    settlement: Settlement
    errors: ErrorAlarm
    is_leaving: bool = False
    rtt_s: float = 0.0
    # the wall time per slice of each exchange's slowest leg
    _slice_s: deque[float] = field(default_factory=lambda: deque([0.0], maxlen=TIMED_EXCHANGES))

    def compute_ms(self, slices: int) -> int:
        """Maximum time, in milliseconds, that this peer may spend computing without sending a message."""
        longest_s = max(self.replica.status.longest_step_s, slices * max(self._slice_s))
        return min(MAX_COMPUTE_MS, int(2000 * longest_s) + 1000)

    def find_projections(self, partner: str, slices: int) -> list[int]:
        """Return the groups of matrices that an exchange of that many slices may project, in order of preference."""
        replica = self.replica
        if slices > MAX_PROJECTING_SLICES or replica.stage > Stage.TRAINING or not replica.bases.current:
            return []
        return [index for index in self.exchanges.free_projections(partner) if index < self.projected.count]

    def begin(self, exchange: Exchange, answer: Answer, own_weight: float, claimed_weight: float) -> ExchangeProtocol:
        """Start the protocol of an accepted exchange, and return it."""
        weight = exchange.policy.weigh_partner(self.replica, claimed_weight)
        exchange.pull = partner_pull(own_weight, weight)
        exchange.slices = slices = list(answer.slices)
        exchange.revision = self.replica.status.revision
        layout = self.model.layout(slices, answer.one_bit, exchange.responder_pull)
        exchange.sweeps = sum(layout.parameters.values()) / max(1, self.model.parameters)
        self.gate_inputs.limit_divergence(exchange, layout, exchange.policy.lead_ratio(own_weight, weight))
        exchange.projections = groups = list(answer.projections)
        layout = ExchangeLayout([*layout.batches, *self.projected.batches(groups, self.replica.bases.current)])
        is_initiator = exchange.role == "initiator"
        exchange.protocol = ExchangeProtocol(
            is_initiator, layout, exchange.exchange_id, exchange.check_delta, answer.swapped
        )
        exchange.protocol.own_work = self.replica.state.counter.select(slices, self.model.count)
        exchange.protocol.parse_work = partial(parse_partner_work, self.members, exchange.protocol.own_work)
        exchange.is_encoder = exchange.protocol.is_encoder
        self.account.charge_slices(exchange, answer.one_bit, len(groups) / len(slices) * self.projected.group_bytes)
        self.exchanges.hold(exchange)
        return exchange.protocol

    async def run(self, exchange: Exchange, stream: Stream) -> None:
        """Send and receive the legs of an exchange until it has ended."""
        protocol = exchange.protocol
        assert protocol is not None
        await self.gate_inputs.measure_norm(exchange)
        is_stopping = self.is_leaving or self.exchanges.is_suspended
        refusal = LEAVING if is_stopping else self.members.check_access(exchange.partner)
        if refusal is not None:
            exchange.abandon(refusal)
        elif self.gate_inputs.is_frozen:
            exchange.abandon(FROZEN)
        compute_s = max(exchange.partner_compute_ms, self.compute_ms(len(exchange.slices))) / 1000
        timeout_s = IDLE_TIMEOUT_S + ROUND_TRIPS * self.rtt_s + 2 * compute_s
        exchange.driver = ExchangeDriver(protocol, stream, self.gate_inputs.view, timeout_s)
        await exchange.driver.run()
        if protocol.refusal is not None and protocol.refusal.reason == "non-finite":
            # The cached norm may be outdated. A new one shows whether the NaN or infinity is in this peer's weights, in
            # which case the partner is not penalized.
            await self.gate_inputs.measure_norm(exchange, recompute=True)
        if exchange.policy.decodes_in_advance and exchange.applied:
            await asyncio.to_thread(exchange.delta.decode_in_advance)

    def report_error(self, exchange: Exchange, error: Exception) -> None:
        """Fail an exchange because of an unexpected exception, and raise an alarm."""
        exchange.mark_lost(INTERNAL_ERROR.reason, INTERNAL_ERROR.detail)
        self.errors.report("an exchange", error)

    def end(self, exchange: Exchange, stream: Stream | None) -> None:
        """End an exchange, however far it has come."""
        self.exchanges.remove(exchange)
        if stream is not None:
            exchange.bytes = stream.sent_bytes, stream.received_bytes
        if exchange.driver is not None:
            # A failed exchange also counts, since the partner may have timed out because this peer computes slowly.
            self._slice_s.append(exchange.driver.compute_s / len(exchange.slices))
        self.settlement.settle(exchange)
        # Break the reference cycle between the protocol and the exchange. Otherwise, the delta would stay in memory
        # until the next full garbage collection.
        exchange.protocol = exchange.driver = None
