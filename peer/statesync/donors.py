"""Selection of the peers from which to download state, based on their published records."""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Sequence
from statistics import median, median_high

from peer.core.member import Member


def median_round(members: Sequence[Member], round: int) -> int:
    """Return the lower median of the other live peers' round numbers, or `round` if there are no such peers."""
    rounds = sorted(member.round for member in members)
    return rounds[(len(rounds) - 1) // 2] if rounds else round


def rank_donors(members: Iterable[Member], own_id: str, max_lag: int) -> list[Member]:
    """Return the reachable donors, sorted by round number in descending order.

    A round above the median counts as the median, so a peer cannot attract all joining peers by overstating its round.
    Donors that are far ahead of the median round are ranked last.

    Ties are broken by a hash of `own_id` and the donor's id, so that joining peers are distributed evenly among the
    donors. A donor is penalized by `max_lag` rounds if its upload rate is less than half of the median rate. The same
    penalty is also applied if the donor has no direct address.
    """
    donors = [member for member in members if member.addresses]
    rates = [member.claims.up_bits_per_s for member in donors if member.claims.up_bits_per_s is not None]
    slow, max_round = median(rates) / 2 if rates else 0.0, median_round(donors, 0) + 2 * max_lag + 1
    top = median_high([member.round for member in donors] or [0])

    def rank(member: Member) -> tuple[bool, int, int]:
        rate = member.claims.up_bits_per_s
        is_slow = rate is not None and rate < slow
        penalty = max_lag * (is_slow + (not member.is_dialed))
        return member.round > max_round, penalty - min(member.round, top), _tie_break(member, own_id)

    return sorted(donors, key=rank)


def _most_advanced_first(members: Iterable[Member], own_id: str) -> list[Member]:
    return sorted(members, key=lambda member: (-member.round, _tie_break(member, own_id)))


def _tie_break(member: Member, own_id: str) -> int:
    return zlib.crc32(f"{own_id} {member.peer_id}".encode())
