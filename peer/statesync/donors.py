"""The order in which the holders of a model are asked for it, and the backoff from those whose state was rejected."""

import zlib
from collections.abc import Iterable
from statistics import median, median_high

from cachetools import FIFOCache

from peer.net.records.member import Member

MAX_REJECTED = 1024
MAX_BACKOFF_S = 86_400.0
FIRST_PAUSE_S, MAX_PAUSE_S = 1.0, 60.0


def rank_donors(members: Iterable[Member], own_id: str, max_lag: int) -> list[Member]:
    """Return the reachable donors, sorted by round number in descending order.

    A round above the median counts as the median, so that a donor whose record is the newest does not get all joiners.

    Ties are broken by a hash of `own_id` and the donor's id, so that joining peers are distributed evenly among the
    donors. A donor is penalized by `max_lag` rounds if its upload rate is less than half of the median rate. The same
    penalty is also applied if the donor has no direct address.
    """
    donors = [member for member in members if member.addresses]
    rates = [member.claims.up_bits_per_s for member in donors if member.claims.up_bits_per_s is not None]
    slow = median(rates) / 2 if rates else 0.0
    top = median_high([member.round for member in donors] or [0])

    def rank(member: Member) -> tuple[int, int]:
        rate = member.claims.up_bits_per_s
        is_slow = rate is not None and rate < slow
        penalty = max_lag * (is_slow + (not member.is_dialed))
        return penalty - min(member.round, top), zlib.crc32(f"{own_id} {member.peer_id}".encode())

    return sorted(donors, key=rank)


class DownloadBackoff:
    """Delays repeated downloads of one model, so that a worse model or a failing donor cannot cause many of them.

    Attributes:
        next_s: The monotonic time before which the peer does not search for a donor during training.
    """

    def __init__(self) -> None:
        self.next_s = 0.0
        self._pause_s = FIRST_PAUSE_S
        self._rejected = FIFOCache[str, tuple[int, float]](MAX_REJECTED)  # number of rejections, end of the backoff

    def count(self, donor: str) -> int:
        """Return how often a donor's state has been rejected."""
        return self._rejected.get(donor, (0, 0.0))[0]

    def is_resting(self, donor: str, now_s: float) -> bool:
        """Return whether a donor's backoff is still in effect."""
        return donor in self._rejected and now_s < self._rejected[donor][1]

    def reject(self, donors: Iterable[str], now_s: float, first_backoff_s: float) -> None:
        """Record a rejection. The backoff doubles with each one."""
        for donor in donors:
            count = self.count(donor)
            self._rejected[donor] = count + 1, now_s + min(first_backoff_s * 2 ** min(count, 30), MAX_BACKOFF_S)

    def take_pause(self) -> float:
        """Return the delay until the next search, in seconds. It doubles with each call until `reset_pause`."""
        pause_s = self._pause_s
        self._pause_s = min(2 * pause_s, MAX_PAUSE_S)
        return pause_s

    def reset_pause(self) -> None:
        """Record that no search is needed anymore."""
        self._pause_s = FIRST_PAUSE_S
