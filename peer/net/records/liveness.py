"""The lifetime and refresh interval of a peer's record, which determine when the peer is presumed dead."""

from peer.net.records.member import Member

LIFE_S = 60.0
"""Lifetime of a record in seconds. A dead peer is dropped when its record expires."""

RETENTION_S = 14 * 24 * 3600.0
"""Time for which the nodes of the join link remember a member's last record after it has expired."""

SHORTEST_INTERVAL_S, LONGEST_INTERVAL_S, SMALL_SWARM = 5.0, 25.0, 25
"""Bounds on the DHT refresh interval in seconds, and the swarm size at which the upper bound is reached.

Peers in a small swarm refresh more often, because their DHT lookups are cheap.
"""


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
