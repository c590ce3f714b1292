"""Assignment of data shards to peers without a coordinator."""

from __future__ import annotations

import zlib
from collections.abc import Collection


def choose_shard(peer_id: str, shards: int, taken: Collection[int]) -> int:
    """Choose a data shard for a peer.

    The search starts at an index derived from the peer id and returns the first free shard. If all shards are taken,
    the starting index is returned.
    """
    first = zlib.crc32(peer_id.encode())
    return next((at % shards for at in range(first, first + shards) if at % shards not in taken), first % shards)
