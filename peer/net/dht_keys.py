"""Distribute the records of a run over DHT keys, and estimate the size of the swarm from the records found.

A peer's record is stored under key h mod K of its run, where h is a hash of its peer id. K grows with the swarm, so
that every key holds about `RECORDS_PER_KEY` records.

K is derived from the swarm size, and every peer publishes its estimate of this size in its record. Each peer takes the
median of the published estimates and adjusts it according to the number of records found. As a result, all peers
converge on the same K without a leader. Because K is a power of two, the keys for a smaller K are a subset of the keys
for a larger K. Peers can therefore discover each other even before they agree on K. These shared keys also allow a
partitioned swarm to merge. A joining peer starts with K = 64 and reduces K until it finds records. Starting with a
large K spreads the load from joining peers across many keys.
"""

import hashlib
import math
from collections.abc import Callable, Iterable, Sequence
from statistics import median
from typing import Protocol

from peer.net.records.liveness import is_fresh
from peer.net.records.member import Member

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

MIN_WITNESSES = 4
"""Number of records below which the published estimates are not trusted to raise the estimated size.

If a read finds fewer records, the size is at most what their number suggests. The keys of a large swarm are never this
empty, and a single peer could control the median of so few estimates.
"""

MAX_PER_KEY = 4 * RECORDS_PER_KEY
"""Maximum number of records that are read from one key at a time."""


class RandomSampler(Protocol):
    """A source of randomness, such as `random.Random`."""

    def sample[T](self, population: Sequence[T], k: int) -> list[T]:
        """Return k distinct elements."""


def number_of_keys(swarm_size: float) -> int:
    """Return the number of DHT keys K, a power of two such that each key holds about `RECORDS_PER_KEY` records."""
    return min(MAX_KEYS, 1 << max(0, round(math.log2(swarm_size / RECORDS_PER_KEY))))


def key_of(peer_id: str, swarm_size: float) -> int:
    """Return the index of the DHT key under which a peer's record is stored."""
    return _hash(peer_id) % number_of_keys(swarm_size)


def key_distance(peer_id: str, center: int) -> int:
    """Return a distance between a peer and a random 32-bit number, for drawing a sample that is cheap to look up.

    The distance is the XOR with the hash of the peer id, with its bits reversed. The lowest bits of the hash select the
    DHT key, so the peers nearest to `center` have their records under only a few keys.
    """
    return int(f"{_hash(peer_id) ^ center:032b}"[::-1], 2)


def _hash(peer_id: str) -> int:
    return int.from_bytes(hashlib.sha256(peer_id.encode()).digest()[:4], "little")


class SwarmSize:
    """Estimates the number of live peers, including this peer, and selects the DHT keys to read.

    Attributes:
        is_member: Function that returns whether a record belongs to a member of the run. Other records are not counted,
            because anyone can store records under a run's keys.
    """

    def __init__(self) -> None:
        self.size = FIRST_SIZE
        self.is_member: Callable[[Member], bool] = lambda record: True

    def next_keys(self, random: RandomSampler) -> list[int]:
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
        estimates = [
            each.swarm_size for each in records if each.addresses and is_fresh(each, now_s) and self.is_member(each)
        ]
        if not estimates:
            self.size = max(1.0, self.size / 8)
            return
        others, keys = median(estimates), number_of_keys(self.size)
        max_keys = 2 * number_of_keys(others)
        found = sum(max(keys, min(number_of_keys(size), max_keys)) for size in estimates) / keys_read
        # If every record stands for exactly one peer, all keys have been read, and the count replaces the estimate.
        weight = 1.0 if found == len(estimates) else CORRECTION
        max_size = len(estimates) * keys / keys_read if len(estimates) < MIN_WITNESSES else math.inf
        self.size = max(1.0, min(others + weight * (found - others), max_size))

    @property
    def is_counted(self) -> bool:
        """Whether the size is an exact count. The count is exact if every refresh reads all records."""
        return number_of_keys(self.size) <= KEYS_PER_READ
