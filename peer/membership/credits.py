"""The work that each invited member has contributed to a model."""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from peer.run.access import AccessList
from peer.system.units import percent, quantity


@dataclass(frozen=True)
class Credit:
    """A member's present peer id, name and work, in `Run.unit`."""

    peer_id: str
    name: str
    work: int


def count_credits(access: AccessList, work_of: Callable[[str], int]) -> tuple[Credit, ...]:
    """Return one credit per member that trains, starting with the largest.

    Args:
        access: The access list. A name that has been invited again keeps the work of its revoked invitations.
        work_of: Function that returns the work of a peer id, such as `WorkCounter.work_of`.
    """
    work: Counter[str] = Counter()
    for peer_id, name in access.invited.items():
        work[name] += work_of(peer_id)
    ids = {name: peer_id for peer_id, name in access.members.items() if peer_id not in access.auxiliaries}
    credits = [Credit(peer_id, name, work[name]) for name, peer_id in ids.items()]
    return tuple(sorted(credits, key=lambda each: (-each.work, each.name)))


def credit_rows(credits: Sequence[Credit]) -> list[tuple[str, str, str]]:
    """Return the name, the work and the share of the total work of each member, formatted for a table."""
    total = sum(each.work for each in credits)
    return [
        (each.name, quantity(each.work), percent(each.work / total)) if each.work else (each.name, "-", "-")
        for each in credits
    ]
