"""Maintain a partial view of the swarm through peer sampling, at a cost that is independent of the swarm's size.

Each peer maintains a random sample of the live peers. It obtains their signed records in two ways:

    DHT        A peer's record is stored under key h mod K of its run, where h is a hash of its peer id. K grows with
               the swarm, so that every key holds about `RECORDS_PER_KEY` records. A peer reads a few random keys at
               a time. This yields a uniform sample, and the number of records per key indicates the swarm's size.
    exchanges  The responder of an exchange sends the initiator a few random records from its own sample. This is
               the pull variant of the protocol by Jelasity et al. (2007). It requires no lookup and puts no load
               on the DHT.

K is derived from the swarm size, and every peer publishes its estimate of this size in its record. Each peer takes the
median of the published estimates and adjusts it according to the number of records found. As a result, all peers
converge on the same K without a leader. Because K is a power of two, the keys for a smaller K are a subset of the keys
for a larger K. Peers can therefore discover each other even before they agree on K. These shared keys also allow a
partitioned swarm to merge. A joining peer starts with K = 64 and reduces K until it finds records. Starting with a
large K spreads the load from joining peers across many keys.

The caller verifies the signatures of records.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Iterable, Sequence
from statistics import median
from typing import Protocol, TypeVar

from peer.core.peer_selection import Member

LIFE_S = 60.0
"""Lifetime of a record in seconds. A dead peer is dropped when its record expires."""

CLOCK_SLACK_S = 15.0
"""Tolerance for clock skew in seconds, added to `LIFE_S`.

Records with a remaining lifetime above `LIFE_S` + `CLOCK_SLACK_S` are ignored, because they would displace the records
of honest peers.
"""

SHORTEST_INTERVAL_S, LONGEST_INTERVAL_S, SMALL_SWARM = 5.0, 25.0, 25
"""Bounds on the DHT refresh interval in seconds, and the swarm size at which the upper bound is reached.

Peers in a small swarm refresh more often, because their DHT lookups are cheap.
"""

RECORDS_PER_KEY = 8
KEYS_PER_READ = 3
MAX_KEYS = 1 << 20
FIRST_SIZE = 64.0 * RECORDS_PER_KEY
"""Swarm size that a joining peer initially assumes."""

CORRECTION = 0.2
"""Weight of the local record count in the estimate of the swarm size.

The remaining weight is given to the median of the other peers' estimates.

A change in the swarm's size is detected after about 1 / `CORRECTION` reads.
"""

MAX_PER_KEY = 4 * RECORDS_PER_KEY
"""Maximum number of records that are read from one key at a time."""

MAX_PER_PARTNER = 16
"""Maximum number of records in a sample that may originate from a single partner."""

CAPACITY = 512

T = TypeVar("T")


class Random(Protocol):
    """A source of randomness, such as `random.Random`."""

    def sample(self, population: Sequence[T], k: int) -> list[T]:
        """Return k distinct elements."""


def number_of_keys(swarm_size: float) -> int:
    """Return the number of DHT keys K, a power of two such that each key holds about `RECORDS_PER_KEY` records."""
    return min(MAX_KEYS, 1 << max(0, round(math.log2(swarm_size / RECORDS_PER_KEY))))


def key_of(peer_id: str, swarm_size: float) -> int:
    """Return the index of the DHT key under which a peer's record is stored."""
    return int.from_bytes(hashlib.sha256(peer_id.encode()).digest()[:4], "little") % number_of_keys(swarm_size)


def refresh_interval_s(size: float) -> float:
    """Return the interval in seconds between DHT refreshes for a swarm of the given size."""
    return min(LONGEST_INTERVAL_S, max(SHORTEST_INTERVAL_S, LONGEST_INTERVAL_S * size / SMALL_SWARM))


def greatest_age_s(size: float) -> float:
    """Return the maximum age of a record in seconds for a given swarm size.

    A peer is presumed dead if its record exceeds this age.
    """
    return max(3 * SHORTEST_INTERVAL_S, 1.2 * refresh_interval_s(size))


def is_fresh(record: Member, now_s: float) -> bool:
    """Return whether a record was renewed on time. A dead peer's record remains until it expires."""
    return record.expires_s > now_s + LIFE_S - greatest_age_s(record.swarm_size)


class SwarmSize:
    """Estimates the number of live peers, including this peer, and selects the DHT keys to read."""

    def __init__(self) -> None:
        self.size = FIRST_SIZE

    def next_keys(self, random: Random) -> list[int]:
        """Return the distinct keys to read next."""
        keys = number_of_keys(self.size)
        return random.sample(range(keys), min(KEYS_PER_READ, keys))

    def record_read(self, records: Iterable[Member], keys_read: int, now_s: float) -> None:
        """Update the size estimate based on the result of a DHT read.

        `records` includes this peer's own record.

        If m of K keys were read, each record represents K / m peers. If the peer that published a record assumes a
        larger number of keys, that number is used in place of K. If all of the keys that were read are empty, K is too
        large. In that case, the caller should read again immediately unless the estimate has reached 1.
        """
        estimates = [record.swarm_size for record in records if record.addresses and is_fresh(record, now_s)]
        if not estimates:
            self.size = max(1.0, self.size / 8)
            return
        others, keys = median(estimates), number_of_keys(self.size)
        max_keys = 2 * number_of_keys(others)
        found = sum(max(keys, min(number_of_keys(size), max_keys)) for size in estimates) / keys_read
        weight = 1.0 if found == len(estimates) else CORRECTION
        self.size = max(1.0, others + weight * (found - others))

    @property
    def is_counted(self) -> bool:
        """Whether the size is an exact count. The count is exact if every refresh reads all records."""
        return number_of_keys(self.size) <= KEYS_PER_READ


class PeerSample:
    """The latest known record of each sampled peer.

    A record that was not read from the DHT is attributed to the partner that sent it first. Each partner can contribute
    only a limited number of records and cannot evict records contributed by other partners.
    """

    def __init__(self, own_id: str, random: Random) -> None:
        self._own_id, self._random = own_id, random
        self._known: dict[str, tuple[Member, str]] = {}

    def add(self, records: Iterable[Member], now_s: float, partner: str = "") -> None:
        """Add the records that are new and have not expired.

        `partner` is the id of the peer that sent the records, or an empty string if they were read from the DHT.
        """
        for record in records:
            known = self._known.get(record.peer_id)
            if record.peer_id == self._own_id or not now_s < record.expires_s <= now_s + LIFE_S + CLOCK_SLACK_S:
                continue
            if known is None or known[0].expires_s < record.expires_s:
                self._known[record.peer_id] = record, partner if known is None else known[1]
        self._known = {peer: known for peer, known in self._known.items() if known[0].expires_s > now_s}
        if partner:
            self._drop_some([peer for peer, (_, sender) in self._known.items() if sender == partner], MAX_PER_PARTNER)
        self._drop_some(list(self._known), CAPACITY)

    def live(self, now_s: float) -> list[Member]:
        """Return the records of live peers, sorted by peer id."""
        return [known for _, (known, _) in sorted(self._known.items()) if known.addresses and known.expires_s > now_s]

    def select(self, now_s: float) -> list[Member]:
        """Return a random sample of records to send to a partner.

        The sample may include the records of peers that have left.
        """
        known = [record for record, _ in self._known.values() if record.expires_s > now_s]
        return self._random.sample(known, min(MAX_PER_PARTNER, len(known)))

    def _drop_some(self, peers: list[str], limit: int) -> None:
        for peer in self._random.sample(peers, max(0, len(peers) - limit)):
            del self._known[peer]
