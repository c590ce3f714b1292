"""The work that each invited member has contributed, as reported by the member itself."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from peer.core.member import Member
from peer.units import percent, quantity


@dataclass(frozen=True)
class Credit:
    """A member's name, and the most work that it has reported, in `Run.unit`. The work is 0 if none is known."""

    peer_id: str
    name: str
    work: int


def update_credits(known: Iterable[Credit], names: Mapping[str, str], records: Iterable[Member]) -> tuple[Credit, ...]:
    """Return one credit per member, starting with the largest. Members keep their credit after they have left.

    Args:
        known: The previous credits.
        names: The names of the current members, keyed by peer id.
        records: Records of any peers.
    """
    work = {each.peer_id: each.work for each in known}
    for record in records:
        work[record.peer_id] = max(work.get(record.peer_id, 0), record.claims.work)
    found = (Credit(peer_id, name, work.get(peer_id, 0)) for peer_id, name in names.items())
    return tuple(sorted(found, key=lambda each: (-each.work, each.name)))


def credit_rows(credits: Sequence[Credit]) -> list[tuple[str, str, str]]:
    """Return the name, the work and the share of the total work of each member, formatted for a table."""
    total = sum(each.work for each in credits)
    return [
        (each.name, quantity(each.work), percent(each.work / total)) if each.work else (each.name, "-", "-")
        for each in credits
    ]
