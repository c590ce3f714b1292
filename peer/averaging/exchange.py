"""Local state of one exchange, from offer to completion."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field

from peer import events
from peer.averaging.catch_up import Gap
from peer.averaging.delta import Delta
from peer.averaging.divergence import estimate_divergence
from peer.averaging.exchange_driver import ExchangeDriver
from peer.averaging.negotiation import check_norm
from peer.averaging.policy import Policy
from peer.averaging.protocol import ExchangeProtocol, ExchangeState
from peer.errors import Refusal
from peer.membership.work_counter import WorkCounter
from peer.net.wire.peer_pb2 import Mixing
from peer.replica.outer_rule import EQUAL_PULL
from peer.system import runtime

LEAVING = Refusal("stopping", "this peer is leaving the swarm or replacing its state")


@dataclass(eq=False)
class Exchange:
    """State of a single exchange with a partner.

    Attributes:
        role: "initiator" if this peer offered the exchange, otherwise "responder".
        policy: The rules that depend on who the two sides are.
        is_relayed: Whether the stream passes through a relay, or None if this peer is the responder.
        is_local: Whether the stream stays on the local network. Until the partner has been dialed, this is a guess
            based on the previous exchange with it.
        slices: The slices that this exchange reserves, so that no other exchange uses them. These are some of the
            offered slices until the offer is answered, and the accepted slices afterward.
        projections: The same for the groups of projected matrices (see `peer.averaging.projection`).
        sweeps: Fraction of the model's parameters that the agreed slices contain.
        revision: The revision of the state that the delta is computed for (see `ReplicaStatus.revision`).
        reserved_bytes: Tokens taken from the bucket in advance.
        held_until_s: Time at which the slices become available to other exchanges, even if this one has not ended.
        rtt_s: Round-trip time of the offer in seconds, or None if this peer is the responder.
        protocol: The state machine, or None until the offer has been accepted.
        declined: The partner's refusal of the offer. No new offer is sent for `retry_after_s` seconds.
        failed: The reason for the failure, if the exchange failed before its protocol started.
        model_norm: L2 norm of this peer's parameters.
        record_expires_s: Expiry time of the record used to dial the partner, or 0 if this peer is the responder.
        pull: The fraction of the way by which the work weights move this peer toward its partner.
        mixings: What this peer and its partner have sent as their `Mixing`.
        gap: The work that only one side holds (see `peer.averaging.catch_up`). Set when the exchange ends.
        is_encoder: See `ExchangeProtocol.is_encoder`.
        max_divergence: The divergence above which this peer refuses the delta (see `peer.averaging.gate`).
        divergence: The divergence that the delta shows. It is None if the delta is unknown, invalid, or has no
            parameters.
        divergences: The same for each parameter, extrapolated as if the whole model diverged like it.
        work: The amount by which the exchange raises this peer's count. Set when the exchange ends.
        bytes: Number of bytes sent and received. Set when the exchange ends.
    """

    role: str
    partner: str
    exchange_id: bytes
    policy: Policy = field(default_factory=Policy)
    is_relayed: bool | None = None
    is_local: bool = False
    slices: Sequence[int] = ()
    projections: Sequence[int] = ()
    sweeps: float = 0.0
    revision: int = 0
    reserved_bytes: float = 0.0
    held_until_s: float = math.inf
    began_s: float = field(default_factory=runtime.monotonic)
    partner_round: int = 0
    partner_compute_ms: int = 0
    rtt_s: float | None = None
    protocol: ExchangeProtocol | None = None
    driver: ExchangeDriver | None = None
    declined: Refusal | None = None
    retry_after_s: float = 0.0
    failed: Refusal | None = None
    model_norm: float = 0.0
    record_expires_s: float = 0.0
    pull: float = 0.5
    mixings: tuple[Mixing, Mixing] = field(default_factory=lambda: (Mixing(), Mixing()))
    gap: Gap = field(default_factory=Gap)
    is_encoder: bool = False
    max_divergence: float = math.inf
    divergence: float | None = None
    divergences: dict[str, float] = field(default_factory=dict)
    bytes: tuple[int, int] = (0, 0)
    work: int = 0

    @property
    def applied(self) -> bool:
        """Whether both sides apply the delta."""
        return self.protocol is not None and self.protocol.state is ExchangeState.APPLIED

    @property
    def in_doubt(self) -> bool:
        """Whether the exchange ended before this peer could learn whether the partner applied the delta."""
        return self.protocol is not None and self.protocol.state is ExchangeState.IN_DOUBT

    @property
    def active(self) -> bool:
        """Whether the exchange can still produce a delta.

        An exchange whose outcome is in doubt does not count, because the partner has usually left for good.
        """
        return self.protocol is None or self.protocol.state not in (ExchangeState.ABORTED, ExchangeState.IN_DOUBT)

    @property
    def is_wasted_by_partner(self) -> bool:
        """Whether the partner is held responsible for the failure of an exchange that had been accepted.

        It is responsible unless the cause was a problem of this peer. If the partner has aborted the exchange, its
        stated reason is ignored, because it could always state one that carries no penalty.
        """
        if self.protocol is None or (reason := self.refusal().reason) == "diverged":
            return False
        return self.protocol.is_aborted_by_partner or reason not in ("busy", "stopping", "error")

    @property
    def delta(self) -> Delta:
        """The delta of an applied exchange."""
        assert self.applied and self.protocol is not None and self.protocol.delta is not None
        return self.protocol.delta

    @property
    def sign(self) -> int:
        """-1 if this peer subtracts the delta, or 1 if it adds the delta."""
        return -1 if self.is_encoder else 1

    @property
    def responder_pull(self) -> float:
        """The responder's `pull`."""
        return self.pull if self.role == "responder" else 1 - self.pull

    @property
    def pull_to_mean(self) -> float:
        """See `Conditions.pull`. Only an auxiliary peer stands for the mean, so any other partner counts as equal."""
        return max(self.pull, EQUAL_PULL) if self.policy.is_partner_the_mean else EQUAL_PULL

    @property
    def factor(self) -> float:
        """The multiple of the delta that this peer adds to its weights, apart from `Gap.catch_up`."""
        return self.sign * self.pull * self.gap.averaged

    @property
    def arrived_work(self) -> WorkCounter:
        """The counter that an applied exchange merges into this peer's."""
        protocol = self.protocol
        assert protocol is not None
        return self.gap.count_arrived(protocol.own_work, protocol.partner_work, protocol.layout.captured)

    @property
    def is_far(self) -> bool:
        """Whether this peer refuses the delta because the partner is too far away."""
        return self.divergence is not None and self.divergence > self.max_divergence

    def check_delta(self, delta: Delta) -> Refusal | None:
        """Measure the divergence that a delta shows, and return a refusal if neither side may apply the delta."""
        sizes = delta.layout.parameters
        size = sum(sizes.values())
        if refusal := check_norm(delta.norm, self.model_norm, size):
            return refusal
        if sizes:
            self.divergences = {
                name: estimate_divergence(distance, self.sweeps * sizes[name] / size, self.model_norm)
                for name, distance in delta.distances.items()
            }
            self.divergence = estimate_divergence(delta.distance, self.sweeps, self.model_norm)
        if self.is_far:
            return Refusal("far", f"the weights diverge by {self.divergence:.0%}, far more than with other partners")
        return None

    def mark_lost(self, reason: str, detail: str) -> None:
        """End the exchange after a lost connection or a protocol violation."""
        if self.protocol is not None:
            self.protocol.connection_lost(Refusal(reason, detail))
        elif self.failed is None:
            self.failed = Refusal(reason, detail)

    def abandon(self, why: Refusal = LEAVING) -> None:
        """Abort the exchange and send the reason to the partner."""
        if self.driver is not None:
            self.driver.abandon(why)
        elif self.protocol is not None:
            self.protocol.abort(why)

    def refusal(self) -> Refusal:
        """Return the reason why the exchange failed."""
        if self.protocol is None or self.protocol.refusal is None:
            return self.declined or self.failed or Refusal("lost", "this peer cancelled the exchange")
        if self.in_doubt:
            return Refusal("in-doubt", self.protocol.refusal.detail)
        if not math.isfinite(self.model_norm):
            return Refusal("diverged", "the local weights contain NaN or infinity")
        return self.protocol.refusal

    def event(self, round: int, up_bits_per_s: float | None, allowance_bits_per_s: float) -> events.ExchangeDone:
        """Return the log event for an applied exchange, given this peer's round, estimated bandwidth and allowance."""
        sent, received = self.bytes
        return events.ExchangeDone(
            partner=self.partner,
            role=self.role,
            round=round,
            partner_round=self.partner_round,
            slices=len(self.slices),
            weight=abs(self.factor) + self.gap.catch_up(self.gap.lacking),
            bytes_sent=sent,
            bytes_received=received,
            seconds=runtime.monotonic() - self.began_s,
            rtt_s=self.rtt_s,
            up_bits_per_s=up_bits_per_s,
            delta_norm=self.delta.norm,
            divergence=self.divergence,
            exchange_id=self.exchange_id.hex(),
            allowance_bits_per_s=allowance_bits_per_s,
            is_relayed=self.is_relayed,
            projections=len(self.projections),
            is_local=self.is_local,
            work=self.work,
        )
