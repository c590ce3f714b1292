"""The few peers to which a peer offers its exchanges, as in the mesh of GossipSub v1.1 (arXiv:2007.02754).

Ten fixed neighbors mix the weights about as well as random partners do, and a peer exchanges with each of them often
enough to measure whether it is harmful. A peer chooses at least half of its neighbors itself, at random, so that
attackers cannot take all the places (an eclipse attack). The rest are peers that have chosen it. A neighbor is replaced
once it has left, fails, or is refused.
"""

from collections.abc import Callable, Mapping, Sequence

from peer.averaging.partners import PartnerTable
from peer.net.dht_keys import RandomSampler
from peer.net.records.member import Member

DEGREE = 10
"""Number of neighbors. In a swarm with no more other peers than this, all of them are neighbors."""

MAX_ACCEPTED = DEGREE // 2
"""Maximum number of neighbors that this peer has not chosen itself."""

MAX_SILENT_EXCHANGES = 8 * DEGREE
"""Number of exchanges with other partners after which an accepted neighbor that makes no offers is dropped."""


class Neighbors:
    """Marks the neighbors of one peer in its table of partners.

    Args:
        generator: Chooses new neighbors. Other peers must not be able to predict its output.
    """

    def __init__(self, table: PartnerTable, generator: RandomSampler) -> None:
        self._table = table
        self._random = generator

    def __contains__(self, peer_id: str) -> bool:
        return self._table.get(peer_id).is_neighbor

    def __len__(self) -> int:
        return sum(row.is_neighbor for row in self._table.values())

    def accept(self, initiator: str) -> None:
        """Make the initiator of a completed exchange a neighbor, if there is room."""
        row = self._table.touch(initiator)
        others = sum(each.accepted_at is not None for each in self._table.values() if each is not row)
        if others < MAX_ACCEPTED and row.chosen_record is None:
            row.accepted_at = self._table.exchanges

    def select(self, live: Sequence[Member], is_sample: bool, is_good: Callable[[str], bool]) -> list[Member]:
        """Replace the neighbors that are gone or not good, and return the latest records of those that can be dialed.

        Args:
            live: The records of the peers with which this peer could exchange.
            is_sample: Whether `live` is only a sample of a large swarm. A neighbor that it omits then stays, and its
                last known record is returned.
            is_good: Function that returns whether a peer is worth keeping. Others are used only if peers are scarce.
        """
        records = {each.peer_id: each for each in live}
        table = self._table
        accepted = {name: row.accepted_at for name, row in table.items() if row.accepted_at is not None}
        chosen = [records.get(name, row.chosen_record) for name, row in table.items() if row.chosen_record]

        def stays(peer_id: str) -> bool:
            return (is_sample or peer_id in records) and is_good(peer_id)

        oldest = table.exchanges - MAX_SILENT_EXCHANGES
        accepted = {name: last for name, last in accepted.items() if last > oldest and stays(name)}
        kept = {
            each.peer_id: each for each in [each for each in chosen if stays(each.peer_id)][: DEGREE - len(accepted)]
        }
        if missing := DEGREE - len(kept) - len(accepted):
            taken = {*kept, *accepted}
            strangers = [each for each in self._random.sample(live, len(live)) if each.peer_id not in taken]
            strangers.sort(key=lambda each: not is_good(each.peer_id))
            kept |= {each.peer_id: each for each in strangers[:missing]}
        self._store(kept, accepted)
        return [*kept.values(), *(records[name] for name in accepted if name in records)]

    def _store(self, chosen: Mapping[str, Member], accepted: Mapping[str, int]) -> None:
        """Mark exactly these peers as neighbors, and record when each new one began to wait for its first exchange."""
        for row in self._table.values():
            row.chosen_record = row.accepted_at = None
        for name in (*chosen, *accepted):
            row = self._table.touch(name)
            row.chosen_record = chosen.get(name)
            row.accepted_at = accepted.get(name)
            if row.waiting_since is None:
                row.waiting_since = self._table.exchanges
