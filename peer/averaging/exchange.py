"""Local state of one exchange, from offer to completion."""

from __future__ import annotations

import math
import time
from dataclasses import dataclass, field

from peer.averaging.bandwidth import ThroughputEstimator
from peer.averaging.exchange_driver import ExchangeDriver
from peer.averaging.protocol import Initiator, Phase, Responder
from peer.core.negotiation import Terms, check_norm
from peer.errors import Refusal
from peer.monitoring import events
from peer.net.base import Stream

LEAVING = Refusal("stopping", "this peer is leaving the swarm or replacing its state")


@dataclass
class Exchange:
    """State of a single exchange with a partner.

    Attributes:
        role: "initiator" if this peer offered the exchange, otherwise "responder".
        terms: The agreed terms, or None until both peers have agreed.
        rtt_s: Round-trip time of the offer in seconds, or None if this peer is the responder.
        declined: The partner's refusal of the offer. No new offer is sent for `retry_after_s` seconds.
        failed: The reason for the failure, if the exchange failed before its protocol started.
        model_norm: L2 norm of this peer's weights.
        prepared_s: CPU time spent choosing ranks and initial bases, in seconds.
        record_expires_s: Expiry time of the record used to dial the partner, or 0 if this peer is the responder.
        has_other_data: Whether the partner uses a different validation set, in which case the losses are not
            comparable.
        suspicious: Whether the delta has to be checked on the validation set.
        must_improve: Whether the delta is kept only if it lowers the validation loss.
        pull: Multiplier applied to the delta. `peer.core.token_count.partner_pull` computes it from the work weights of
            both peers. The multiplier is 1 until the partner has reported its work weight.
        bytes: Number of bytes sent and received. Set when the exchange ends.
    """

    role: str
    partner: str
    exchange_id: bytes
    terms: Terms | None = None
    began_s: float = field(default_factory=time.monotonic)
    partner_round: int = 0
    partner_compute_ms: int = 0
    rtt_s: float | None = None
    stream: Stream | None = None
    protocol: Initiator | Responder | None = None
    driver: ExchangeDriver | None = None
    declined: Refusal | None = None
    retry_after_s: float = 0.0
    failed: Refusal | None = None
    model_norm: float = 0.0
    prepared_s: float = 0.0
    record_expires_s: float = 0.0
    has_other_data: bool = False
    suspicious: bool = False
    must_improve: bool = False
    pull: float = 1.0
    bytes: tuple[int, int] = (0, 0)

    @property
    def applied(self) -> bool:
        """Whether both sides apply the delta."""
        return self.protocol is not None and self.protocol.phase is Phase.APPLIED

    @property
    def in_doubt(self) -> bool:
        """Whether the exchange ended before this peer could learn whether the partner applied the delta."""
        return self.protocol is not None and self.protocol.phase is Phase.IN_DOUBT

    @property
    def active(self) -> bool:
        """Whether the exchange counts toward the concurrency limit.

        An exchange no longer counts toward the limit once it has been aborted or its outcome is in doubt.
        """
        return self.protocol is None or self.protocol.phase not in (Phase.ABORTED, Phase.IN_DOUBT)

    @property
    def factor(self) -> float:
        """The fraction of the delta by which this peer moves toward its partner, or 0 before terms are agreed."""
        return self.terms.weight * self.pull if self.terms else 0.0

    @property
    def cpu_s(self) -> float:
        """CPU time that this peer has spent on the exchange, in seconds."""
        return self.prepared_s + (self.driver.cpu_s if self.driver else 0.0)

    @property
    def idle_s(self) -> float:
        """Duration of the exchange excluding the data transfer, in seconds."""
        return time.monotonic() - self.began_s - (self.driver.transfer_s if self.driver else 0.0)

    @property
    def throughput(self) -> ThroughputEstimator:
        """The measured throughput from this peer to the partner."""
        return self.driver.throughput if self.driver else ThroughputEstimator()

    def check_norm(self, norm: float) -> Refusal | None:
        """Return a refusal if the given delta norm is unacceptable, or None otherwise."""
        return check_norm(norm, self.model_norm)

    def mark_lost(self, reason: str, detail: str) -> None:
        """End the exchange after a lost connection or a protocol violation."""
        if self.protocol is not None:
            self.protocol.connection_lost(reason, detail)
        elif self.failed is None:
            self.failed = Refusal(reason, detail)

    def abandon(self, why: Refusal = LEAVING) -> None:
        """Abort the exchange and send the reason to the partner."""
        if self.driver is not None:
            self.driver.abandon(why)
        elif self.protocol is not None:
            self.protocol.connection_lost(why.reason, why.detail)

    def refusal(self) -> Refusal:
        """Return the reason why the exchange failed."""
        if self.protocol is None:
            return self.declined or self.failed or Refusal("lost", "this peer cancelled the exchange")
        if not math.isfinite(self.model_norm) and not self.in_doubt:
            return Refusal("diverged", "the local weights contain NaN or infinity")
        return Refusal("in-doubt" if self.in_doubt else self.protocol.reason or "lost", self.protocol.detail)

    def event(self, round: int) -> events.ExchangeDone:
        """Return the log event for an applied exchange, where `round` is this peer's round number."""
        assert self.protocol is not None and self.terms is not None
        sent, received = self.bytes
        return events.ExchangeDone(
            partner=self.partner,
            role=self.role,
            round=round,
            partner_round=self.partner_round,
            codec=self.terms.codec,
            budget_bytes=self.terms.budget_bytes,
            weight=self.factor,
            bytes_sent=sent,
            bytes_received=received,
            seconds=time.monotonic() - self.began_s,
            rtt_s=self.rtt_s,
            up_bits_per_s=self.throughput.bits_per_s,
            delta_norm=self.protocol.norm,
            divergence=self.protocol.divergence,
            exchange_id=self.exchange_id.hex(),
        )
