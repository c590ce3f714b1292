"""Look up the records of a run under the keys that `peer.net.dht_keys` assigns to them."""

import heapq
from collections.abc import Awaitable, Callable, Collection, Sequence

from peer.net.dht_keys import MAX_PER_KEY, RandomSampler, SwarmSize, key_of, number_of_keys
from peer.net.records.member import Member

KEYS_AT_ONCE = 64
"""Number of concurrent key lookups when reading more than a sample, and the most that one member's claim can cause."""

MAX_KEY_RATIO = 4
"""Limit on the additional keys that a lookup reads in a small swarm, as a multiple of this peer's number of keys.

While a swarm grows, other members may already spread their records over more keys than this peer assumes.
"""

ReadKeys = Callable[[Sequence[int], bool], Awaitable[list[list[Member]]]]
"""Returns the records under each key that has not timed out. The second argument is whether to merge all replicas."""


async def look_up(
    read_keys: ReadKeys,
    swarm: SwarmSize,
    random: RandomSampler,
    now: Callable[[], float],
    everyone: bool = False,
    including: Collection[str] = (),
) -> list[Member]:
    """Return the records of a few random keys, and update `swarm`. See `Network.members` for the last arguments."""
    found: list[Member] = []
    is_done = False
    while not is_done:
        # In a small swarm, all replicas are read because a single node may be missing some records.
        thorough = swarm.is_counted
        assumed_keys = number_of_keys(swarm.size)
        if not (read := await read_keys(swarm.next_keys(random), thorough)):
            break
        swarm.record_read([record for records in read for record in records], len(read), now())
        shuffled = [random.sample(records, len(records)) for records in read]
        # If a key holds too many records, keep a random subset that prefers those of members.
        found = [each for records in shuffled for each in heapq.nlargest(MAX_PER_KEY, records, swarm.is_member)]
        # If too many keys were assumed, the sample is so small that it may hold only peers that have vanished.
        is_done = thorough if swarm.is_counted else bool(found) and number_of_keys(swarm.size) >= assumed_keys
    # Other peers may have another estimate of the swarm size, and so use other keys.
    keys = sorted({key_of(peer_id, factor * swarm.size) for peer_id in including for factor in (0.5, 1, 2)})
    own = number_of_keys(swarm.size)
    used = max((number_of_keys(each.swarm_size) for each in found if swarm.is_member(each)), default=own)
    if everyone and found:
        # A key that happens to hold few records makes the swarm seem small, so the members' estimates count too.
        keys = list(range(max(number_of_keys(2 * swarm.size), min(used, KEYS_AT_ONCE))))
        found = []
    elif swarm.is_counted:
        # The loop has read all keys that this peer assumes, so only those that other members use in addition remain.
        keys = list(range(own, min(used, MAX_KEY_RATIO * own)))
    for first in range(0, len(keys), KEYS_AT_ONCE):
        read = await read_keys(keys[first : first + KEYS_AT_ONCE], swarm.is_counted)
        found += [record for records in read for record in records]
    return found
