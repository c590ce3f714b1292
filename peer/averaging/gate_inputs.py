"""Measures what the gate decides by, and passes its limits on to each exchange (see `peer.averaging.gate`)."""

import asyncio
import math
from dataclasses import dataclass

from peer.averaging.delta import ExchangeLayout
from peer.averaging.delta_queue import DeltaQueue
from peer.averaging.divergence import DivergenceMonitor, estimate_divergence
from peer.averaging.exchange import Exchange
from peer.averaging.gate import Gate
from peer.errors import ProtocolError, Refusal
from peer.membership.member_list import MemberList
from peer.replica.replica import Replica
from peer.replica.weights_view import WeightsView


@dataclass
class GateInputs:
    """Connects the gate, which is pure, with the weights, the member list and the exchanges.

    Attributes:
        view: The weights that exchanges read.
        deltas: Measures the effects of the deltas on the loss.
        divergence: Knows the usual divergence from a partner.
    """

    gate: Gate
    members: MemberList
    replica: Replica
    view: WeightsView
    deltas: DeltaQueue
    divergence: DivergenceMonitor

    def advance(self) -> None:
        """Tell the gate the round, the absent members and the effects that have been measured since the last call."""
        status = self.replica.status
        self.gate.advance(status.round, status.revision, set(self.members.quorum.absent))
        self.deltas.update_scores()

    def limit_divergence(self, exchange: Exchange, layout: ExchangeLayout, lead_ratio: float) -> None:
        """Set the divergence above which the delta of an accepted exchange is refused."""
        # If a model starts from zeros, healthy peers can be as far apart as their weights are large.
        if not self.replica.run.exchange.non_iid and any(self.replica.status.origin):
            usual = self.divergence.median or 0.0
            exchange.max_divergence = self.gate.max_divergence(exchange.partner, layout.parameters, lead_ratio, usual)

    async def measure_norm(self, exchange: Exchange, recompute: bool = False) -> None:
        """Measure the norm of the weights for an exchange, and raise its limit to what local updates explain."""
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

    @property
    def is_frozen(self) -> bool:
        """Whether this peer's weights have stopped changing, although it applies deltas."""
        return self.gate.is_frozen(self.view.checksum)

    def record_divergences(self, exchange: Exchange) -> None:
        """Record the divergences that the delta of an exchange has shown, whether or not it was refused."""
        if exchange.divergence is not None:
            self.gate.record_divergences(exchange.partner, exchange.divergences, exchange.is_far)

    def record_movement(self, exchange: Exchange) -> None:
        """Record how far a delta that is about to be applied moves the weights."""
        self.gate.record_movement(self.view.checksum, abs(exchange.factor) * (exchange.divergence or 0.0))
