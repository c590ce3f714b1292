"""The table of what a peer knows about its partners, and the selection of the next one.

All decisions are local and depend only on the records, counters and time that are passed in.

A neighbor is a candidate for an exchange if it is within `max_lag` rounds of this peer and has not failed recently. A
candidate's priority is the caller's preference for it, multiplied by the number of exchanges since it was last a
partner. The candidate with the highest priority is selected, with ties broken at random.
"""

import math
from collections.abc import Callable, ItemsView, Sequence, ValuesView
from dataclasses import dataclass, field, replace
from typing import Protocol

from peer.averaging.refusal_streak import RefusalStreak
from peer.averaging.score import PartnerScore
from peer.errors import Refusal
from peer.net.records.member import Member

BUSY_REST_S = 0.5
"""Minimum time for which a busy partner gets no offers, in seconds."""

FIRST_REST_S = 2.0
LONGEST_REST_S = 300.0
"""Time for which a partner gets no offers after its first failure, and the limit up to which that time doubles."""

MAX_PARTNERS = 1024
"""Default capacity of a `PartnerTable`."""

FORGET_S = 3600.0
"""Time without any contact after which a partner is forgotten, in seconds.

It is short enough that a partner that was offline overnight returns without its old score and backoff.
"""

OFFENSES_UNTIL_BAN = 3
"""Number of consecutive offenses after which a peer is banned."""

FIRST_BAN_S, LONGEST_BAN_S = 30.0, 86_400.0
"""Duration of the first ban and maximum duration of a ban, in seconds."""

MIN_PREFERENCE, MAX_PREFERENCE = 1 / 64, 4.0
"""Bounds on a partner's relative selection weight.

The bounds keep slow peers from being starved and fast peers from being overloaded. They also limit the effect of a
falsely reported work weight.
"""


class Random(Protocol):
    """A source of randomness, such as `random.Random`."""

    def random(self) -> float:
        """Return a number in [0, 1)."""


@dataclass(frozen=True)
class Backoff:
    """Backoff state of one peer.

    Attributes:
        failures: Number of consecutive failures.
        until_s: Monotonic time at which the backoff ends.
        record_s: Expiration time of the record that was used for the last failed connection attempt. No further offers
            are sent until the peer publishes a newer record.
        offenses: Number of consecutive failures that suggest misbehavior, such as sending invalid data.
    """

    failures: int = 0
    until_s: float = 0.0
    record_s: float = 0.0
    offenses: int = 0


@dataclass
class Partner:
    """Everything that a peer knows about one partner. The defaults describe a stranger.

    Attributes:
        contact_s: Time at which the row was last touched.
        backoff: Its recent failures and offenses.
        divergences: The divergence that its latest delta of each parameter has shown.
        far_deltas: Number of its latest deltas that this peer has refused as too far (see `peer.averaging.gate`).
        streak: Its refusals as too far, including those that are not consecutive.
        is_frozen: Whether it has reported that its weights are frozen, and has completed no exchange since.
        score: The measured effect of its deltas.
        times_harmful: How often it has been found harmful since its score was last positive.
        harmful_rounds: The rounds in which it is refused for that reason.
        last_exchange: The 1-based index of the last exchange with it, or 0 if there was none.
        waiting_since: Number of exchanges that this peer had completed when the partner first became a neighbor.
        chosen_record: Its latest record, while it is a neighbor that this peer has chosen.
        accepted_at: The value of `PartnerTable.exchanges` when an exchange that it had offered last completed, while it
            is a neighbor that has chosen this peer.
        is_relayed: Whether the last stream that this peer has opened to it went through a relay.
        is_local: Whether the last exchange with it stayed on the local network, or None if there was none.
        served_slices: Number of slices that this peer, as an auxiliary peer, has granted it in the current period.
    """

    contact_s: float = 0.0
    backoff: Backoff = Backoff()
    divergences: dict[str, float] = field(default_factory=dict)
    far_deltas: int = 0
    streak: RefusalStreak = field(default_factory=RefusalStreak)
    is_frozen: bool = False
    score: PartnerScore = field(default_factory=PartnerScore)
    times_harmful: int = 0
    harmful_rounds: range = range(0)
    last_exchange: int = 0
    waiting_since: int | None = None
    chosen_record: Member | None = None
    accepted_at: int | None = None
    is_relayed: bool = False
    is_local: bool | None = None
    served_slices: int = 0

    @property
    def is_neighbor(self) -> bool:
        """Whether this peer offers it exchanges."""
        return self.chosen_record is not None or self.accepted_at is not None

    @property
    def is_established(self) -> bool:
        """Whether the partner is a neighbor, or has been harmful or banned. Merely sending an offer is not enough."""
        return self.is_neighbor or self.times_harmful > 0 or self.backoff.offenses >= OFFENSES_UNTIL_BAN


class PartnerTable:
    """One row for each partner with which this peer has been in contact during the last `FORGET_S` seconds.

    A row is forgotten as a whole, no matter which of the two peers was offline, so a partner that returns is treated as
    a stranger. A full table evicts the row with the oldest contact. Rows for which `Partner.is_established` is true are
    evicted last, so that offers from many other peers do not erase them.

    Attributes:
        exchanges: Number of exchanges so far, including failed ones for which the partner is held responsible.
    """

    def __init__(self, capacity: int = MAX_PARTNERS) -> None:
        self.exchanges = 0
        self._capacity = capacity
        self._rows: dict[str, Partner] = {}
        self._stranger = Partner()
        self._now_s = 0.0
        self._last_new_partner = 0

    def __len__(self) -> int:
        return len(self._rows)

    def items(self) -> ItemsView[str, Partner]:
        """Return the peer ids and their rows."""
        return self._rows.items()

    def values(self) -> ValuesView[Partner]:
        """Return the rows."""
        return self._rows.values()

    def get(self, peer_id: str) -> Partner:
        """Return a partner's row for reading, or that of a stranger."""
        return self._rows.get(peer_id, self._stranger)

    def touch(self, peer_id: str) -> Partner:
        """Record a contact with a partner, and return its row for writing."""
        rows = self._rows
        if peer_id not in rows:
            if len(rows) >= self._capacity:
                del rows[min(rows, key=lambda name: (rows[name].is_established, rows[name].contact_s))]
            rows[peer_id] = Partner()
        rows[peer_id].contact_s = self._now_s
        return rows[peer_id]

    def advance(self, uptime_s: float) -> None:
        """Set the time, on a clock that includes suspends, and forget the partners that are out of contact."""
        self._now_s = uptime_s
        self._rows = {name: row for name, row in self.items() if uptime_s - row.contact_s < FORGET_S}

    # ------------------------------------------------------------------ turns

    def record_exchange(self, peer_id: str) -> None:
        """Record that a peer has had its turn, whether or not the exchange has produced a delta."""
        self.exchanges += 1
        row = self.touch(peer_id)
        if not row.last_exchange:
            self._last_new_partner = self.exchanges
        row.last_exchange = self.exchanges

    def last_exchange(self, peer_id: str) -> int:
        """Return the 1-based index of the last exchange with a peer, or 0 if there was none."""
        return self.get(peer_id).last_exchange

    def exchanges_since(self, peer_id: str) -> int:
        """Return the number of exchanges completed since the last exchange with the given peer.

        If there has been no exchange with that peer, the count starts when it became a neighbor. If it has never been
        one, the count starts at the latest first exchange with any peer. All strangers thus share one turn, and an
        attacker gains no additional turns by creating new identities.
        """
        row = self.get(peer_id)
        first = self._last_new_partner if row.waiting_since is None else row.waiting_since
        return self.exchanges - (row.last_exchange or first)

    # ------------------------------------------------------------------ backoff

    def reset_failures(self, peer_id: str) -> None:
        """Reset the failure and offense counts of a peer after a completed exchange."""
        self.touch(peer_id).backoff = Backoff()

    def record_busy(self, peer_id: str, now_s: float, rest_s: float = 0.0) -> None:
        """Back off from a busy peer for 0.5 s or the requested time, without counting a failure."""
        known = self.backoff(peer_id)
        rest_s = min(max(rest_s, BUSY_REST_S), LONGEST_REST_S)
        until_s = max(known.until_s, now_s + rest_s)
        self.touch(peer_id).backoff = Backoff(known.failures, until_s, offenses=known.offenses)

    def record_failure(self, peer_id: str, now_s: float, record_s: float = 0.0) -> None:
        """Back off exponentially, from 2 s to 5 min, after a failed connection or a permanent refusal.

        `record_s` is the expiration time of the record that was used for the connection attempt, if any.
        """
        known = self.backoff(peer_id)
        failures = known.failures + 1
        rest_s = min(FIRST_REST_S * 2.0 ** min(failures - 1, 30), LONGEST_REST_S)
        until_s = max(known.until_s, now_s + rest_s)
        self.touch(peer_id).backoff = Backoff(failures, until_s, record_s, known.offenses)

    def record_offense(self, peer_id: str, now_s: float) -> None:
        """Record that a peer sent invalid data. This offense also counts as a failure.

        A peer is banned for 30 s after its third consecutive offense. Each further offense doubles the duration of the
        ban, up to a maximum of one day.
        """
        self.record_failure(peer_id, now_s)
        known = self.backoff(peer_id)
        offenses = known.offenses + 1
        until_s = known.until_s
        if offenses >= OFFENSES_UNTIL_BAN:
            ban_s = min(FIRST_BAN_S * 2.0 ** min(offenses - OFFENSES_UNTIL_BAN, 30), LONGEST_BAN_S)
            until_s = max(until_s, now_s + ban_s)
        self.touch(peer_id).backoff = replace(known, until_s=until_s, offenses=offenses)

    def is_banned(self, peer_id: str, now_s: float) -> bool:
        """Return whether the given peer is banned, in which case its offers are refused."""
        known = self.backoff(peer_id)
        return known.offenses >= OFFENSES_UNTIL_BAN and now_s < known.until_s

    def is_resting(self, member: Member, now_s: float) -> bool:
        """Return whether a peer's backoff period is still in effect."""
        backoff = self.backoff(member.peer_id)
        return now_s < backoff.until_s or member.expires_s <= backoff.record_s

    def backoff(self, peer_id: str) -> Backoff:
        """Return a peer's backoff state, or the default state for an unknown peer."""
        return self.get(peer_id).backoff


def choose_partner(
    members: Sequence[Member],
    own_id: str,
    round: int,
    max_lag: int,
    table: PartnerTable,
    now_s: float,
    random: Random,
    relative_weight: Callable[[Member], float] = lambda member: 1.0,
) -> Member | Refusal:
    """Return the next partner, or a refusal with the reason "alone", "address", "lag" or "backoff".

    Args:
        now_s: Current time, measured with the same clock as the times in `table`.
        relative_weight: Function that returns the preference for a member, which is 1 for a peer that equals this one.
    """
    others = [member for member in members if member.peer_id != own_id]
    if not others:
        return Refusal("alone", "no other live peer of this run is known; other peers can join with --bootstrap")
    reachable = [member for member in others if member.addresses]
    if not reachable:
        detail = f"none of the {len(others)} peers is reachable; keep this peer's port open so that they can connect"
        return Refusal("address", detail)
    near = [member for member in reachable if abs(member.round - round) <= max_lag]
    if not near:
        return _too_far(reachable, round, max_lag)
    ready = [member for member in near if not table.is_resting(member, now_s)]
    if not ready:
        wait_s = max(0.0, min(table.backoff(member.peer_id).until_s for member in near) - now_s)
        detail = f"all {len(near)} eligible peers are busy or have failed; retrying in {wait_s:.1f} s"
        return Refusal("backoff", detail)

    def priority(member: Member) -> float:
        preference = min(max(relative_weight(member), MIN_PREFERENCE), MAX_PREFERENCE)
        # Round to a power of two, so that a slightly faster partner is not selected by all peers at once.
        return math.ldexp(1 + table.exchanges_since(member.peer_id), math.floor(math.log2(preference) + 0.5))

    priorities = list(map(priority, ready))  # only once, because the training thread may change `relative_weight`
    highest = max(priorities)
    due = [member for member, each in zip(ready, priorities, strict=True) if each == highest]
    return due[min(int(random.random() * len(due)), len(due) - 1)]


def _too_far(members: Sequence[Member], round: int, max_lag: int) -> Refusal:
    nearest = min((member.round for member in members), key=lambda other: abs(other - round))
    advice = "this peer has to catch up" if nearest > round else "the other peers have to catch up"
    detail = f"this peer is at round {round}, and the closest of {len(members)} peers at {nearest} (max_lag={max_lag})"
    return Refusal("lag", f"{detail}; {advice}")
