"""Assignment of data shards to peers without a coordinator."""

import zlib
from collections.abc import Collection, Mapping


def choose_shard(peer_id: str, shards: int, taken: Collection[int]) -> int:
    """Choose a data shard for a peer.

    The search starts at an index derived from the peer id and returns the first free shard. If all shards are taken,
    the starting index is returned.
    """
    first = zlib.crc32(peer_id.encode())
    return next((at % shards for at in range(first, first + shards) if at % shards not in taken), first % shards)


def resolve_conflict(peer_id: str, shard: int, shards: int, others: Mapping[str, int]) -> int | None:
    """Return a free shard if one exists and a peer with a lower id reads `shard`. `others` maps peer ids to shards."""
    if not any(each == shard and other < peer_id for other, each in others.items()):
        return None
    taken = set(others.values())
    free = choose_shard(peer_id, shards, taken)
    return None if free in taken else free
