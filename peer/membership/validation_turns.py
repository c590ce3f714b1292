"""Members take turns at validating, so that the same share of their time gives the run a denser curve."""

from collections.abc import Mapping
from typing import NamedTuple

from peer.progress.validation import Validation


class Turn(NamedTuple):
    """A peer's place among the members that validate on the same data. The default is that of a peer alone.

    Attributes:
        wait: The time that this peer lets pass after anybody's measurement, as a fraction of its own period.
        last_round: The round of the latest measurement of another member, if there is one.
    """

    wait: float = 1.0
    last_round: int | None = None


def find_turn(peer_id: str, own: Validation | None, others: Mapping[str, Validation], dataset: str) -> Turn:
    """Return a peer's turn. The member with the oldest loss is next, and if it lets its turn pass, another takes it.

    Args:
        peer_id: The peer's id.
        own: Its latest measurement.
        others: The latest measurement of each other member.
        dataset: The peer's validation set.
    """
    queue = [(each.round, name) for name, each in others.items() if each.dataset == dataset]
    if not queue:
        return Turn()
    place = (own.round if own and own.dataset == dataset else -1, peer_id)
    return Turn((1 + sum(each < place for each in queue)) / (1 + len(queue)), max(queue)[0])
