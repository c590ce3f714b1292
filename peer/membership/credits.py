"""The work that each invited member has contributed, as reported by the member and limited by the swarm's total."""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import dataclass

from peer.net.records.member import Member
from peer.system.units import percent, quantity

TOLERANCE = 1.25
"""Factor by which the credits may exceed the swarm's token count, which is an estimate and omits rolled back work."""


@dataclass(frozen=True)
class Credit:
    """A member's name and work, in `Run.unit`.

    Attributes:
        work: The work that counts, or 0 if none is known.
        claimed: The most work that the member has reported.
    """

    peer_id: str
    name: str
    work: int
    claimed: int = 0


def update_credits(
    known: Iterable[Credit], names: Mapping[str, str], records: Iterable[Member], tokens: int
) -> tuple[Credit, ...]:
    """Return one credit per member, starting with the largest. Members keep their credit after they have left.

    The largest claims are cut until the total fits the swarm's token count. A false claim thus gains only the work that
    no other member has claimed, and `TOLERANCE`.

    Args:
        known: The previous credits.
        names: The names of the current members, keyed by peer id.
        records: Records of any peers.
        tokens: The token count of the swarm.
    """
    claims = {each.peer_id: each.claimed for each in known}
    for record in records:
        claims[record.peer_id] = max(claims.get(record.peer_id, 0), record.claims.work)
    left = int(TOLERANCE * tokens)
    credits: list[Credit] = []
    for peer_id in sorted(names, key=lambda each: claims.get(each, 0)):
        claimed = claims.get(peer_id, 0)
        work = min(claimed, left // (len(names) - len(credits)))
        credits.append(Credit(peer_id, names[peer_id], work, claimed))
        left -= work
    return tuple(sorted(credits, key=lambda each: (-each.work, each.name)))


def split_work(saved: Mapping[str, int], peer_id: str, work: int) -> dict[str, int]:
    """Return the work that a home has done under each of its identities. A new invitation changes the identity.

    Args:
        saved: An earlier result of this function.
        peer_id: The present identity.
        work: All work of the home.
    """
    earlier = {each: done for each, done in saved.items() if each != peer_id}
    return earlier | {peer_id: max(0, work - sum(earlier.values()))}


def claim_work(split: Mapping[str, int], peer_id: str, members: Container[str]) -> int:
    """Return the work of a home, except for what is credited to an earlier identity because that is still a member."""
    return sum(done for each, done in split.items() if each == peer_id or each not in members)


def credit_rows(credits: Sequence[Credit]) -> list[tuple[str, str, str]]:
    """Return the name, the work and the share of the total work of each member, formatted for a table."""
    total = sum(each.work for each in credits)
    return [
        (each.name, quantity(each.work), percent(each.work / total)) if each.work else (each.name, "-", "-")
        for each in credits
    ]
