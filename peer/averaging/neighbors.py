"""The few peers to which a peer offers its exchanges, as in the mesh of GossipSub v1.1 (arXiv:2007.02754).

Ten fixed neighbors mix the weights about as well as random partners do, and they meet often enough for their scores to
mean something. A peer chooses at least half of its neighbors itself, at random, so that others cannot surround it. The
rest are peers that have chosen it. A neighbor is replaced once it has left, fails, or is distrusted.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from peer.net.dht_keys import Random
from peer.net.records.member import Member

DEGREE = 10
"""Number of neighbors. In a swarm with no more other peers than this, all of them are neighbors."""

MAX_ACCEPTED = DEGREE // 2
"""Maximum number of neighbors that this peer has not chosen itself."""

MAX_SILENT_EXCHANGES = 8 * DEGREE
"""Number of exchanges with other partners after which an accepted neighbor that makes no offers is dropped."""


class Neighbors:
    """The neighbors of one peer.

    Args:
        generator: Chooses new neighbors. Other peers must not be able to predict its output.
    """

    def __init__(self, generator: Random) -> None:
        self._random = generator
        self._chosen: dict[str, Member] = {}
        self._accepted: dict[str, int] = {}  # the value of `_exchanges` at each one's latest offer
        self._exchanges = 0

    def __contains__(self, peer_id: str) -> bool:
        return peer_id in self._chosen or peer_id in self._accepted

    def __len__(self) -> int:
        return len(self._chosen) + len(self._accepted)

    def record_exchange(self, partner: str, is_initiator: bool) -> None:
        """Record a completed exchange. If there is room, a peer that has offered one becomes a neighbor."""
        self._exchanges += 1
        has_room = partner in self._accepted or len(self._accepted) < MAX_ACCEPTED
        if not is_initiator and has_room and partner not in self._chosen:
            self._accepted[partner] = self._exchanges

    def select(self, live: Sequence[Member], is_sample: bool, is_good: Callable[[str], bool]) -> list[Member]:
        """Replace the neighbors that are gone or not good, and return the latest records of those that can be dialed.

        Args:
            live: The records of the peers with which this peer could exchange.
            is_sample: Whether `live` is only a sample of a large swarm. A neighbor that it omits then stays, and its
                last known record is returned.
            is_good: Function that returns whether a peer is worth keeping. Others are used only if peers are scarce.
        """
        records = {each.peer_id: each for each in live}

        def stays(peer_id: str) -> bool:
            return (is_sample or peer_id in records) and is_good(peer_id)

        oldest = self._exchanges - MAX_SILENT_EXCHANGES
        self._accepted = {name: last for name, last in self._accepted.items() if last > oldest and stays(name)}
        kept = [records.get(name, known) for name, known in self._chosen.items() if stays(name)]
        self._chosen = {each.peer_id: each for each in kept[: DEGREE - len(self._accepted)]}
        if missing := DEGREE - len(self):
            strangers = [each for each in self._random.sample(live, len(live)) if each.peer_id not in self]
            strangers.sort(key=lambda each: not is_good(each.peer_id))
            self._chosen |= {each.peer_id: each for each in strangers[:missing]}
        return [*self._chosen.values(), *(records[name] for name in self._accepted if name in records)]
