"""A member of a run, as described by its signed record."""

from dataclasses import dataclass, field, replace
from functools import cached_property

from peer.net.records.summary import StateSummary
from peer.net.version import Version


@dataclass(frozen=True)
class Claims:
    """Unverified training statistics from a peer's record. Unknown values are None.

    Attributes:
        loss: Mean loss over the last round, in nats per token.
        up_bits_per_s: Highest recent upload rate, capped at the user's limit. For a relay, its maximum rate.
        partners: Ids of the peer's current partners.
        state: See `Member.summary`.
        work: The peer's own work in its model, in `Run.unit`.
        step_work: Mean work of the recent inner steps, in `Run.unit`. It is known from the first step on.
        sweep_s: Measured time in which the peer exchanges the whole model once, in seconds.
        is_overloaded: In the record of a relay, whether it slows down the peers that depend on it.
        alarms: The alarms that are on. See `peer.net.records.alarm_mask`.
        has_own_data: Whether the peer trains on other data than the run's corpus.
    """

    loss: float | None = None
    tokens_per_s: float | None = None
    up_bits_per_s: float | None = None
    partners: tuple[str, ...] = ()
    state: StateSummary = field(default_factory=StateSummary)
    work: int = 0
    step_work: float | None = None
    sweep_s: float | None = None
    is_overloaded: bool = False
    alarms: int = 0
    has_own_data: bool | None = None


@dataclass(frozen=True)
class Member:
    """A peer that participates in a run, as described by its signed record.

    Attributes:
        addresses: The peer's addresses in order of preference, or an empty tuple if the peer has left. A direct address
            has the form "KEY@host:port", and a relayed address has the form "KEY@host:port/RELAY KEY".
        expires_s: Unix time at which the record expires.
        node: Multiaddr of the peer's DHT node, or an empty string if the address is unknown.
        swarm_size: The peer's estimate of the number of live peers.
        signed: The serialized record, which is kept so that it can be forwarded to other peers.
        version: The peer's version. If the version is incompatible, only the envelope of the record is parsed.
        ticket: Proof that the peer has the join link (see `peer.run.access`).
    """

    run_id: str
    peer_id: str
    addresses: tuple[str, ...]
    round: int
    shard: int
    expires_s: float
    claims: Claims = Claims()
    node: str = ""
    swarm_size: float = 1.0
    signed: bytes = field(default=b"", repr=False, compare=False)
    version: Version = field(default_factory=Version)
    ticket: bytes = field(default=b"", repr=False)

    @property
    def is_dialed(self) -> bool:
        """Whether the record contains a directly reachable address."""
        return any("/" not in address for address in self.addresses)

    @cached_property
    def summary(self) -> StateSummary:
        """The training state that the peer reports."""
        state = self.claims.state
        return state if state.round == self.round else replace(state, round=self.round)

    def with_summary(self, summary: StateSummary) -> Member:
        """Return a copy of this member with an updated state summary."""
        return replace(self, round=summary.round, claims=replace(self.claims, state=summary))
