"""Notice when the work that is counted for a member rises faster than the speed that it reports.

The result changes no model and refuses no exchange. It tells the organizer since when a count is in doubt. The bound is
generous, so that it holds for all honest members. A member that also lies about its speed stays within it.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from peer.membership.work_counter import WorkCounter

SPEED_MARGIN = 1.5
"""Factor by which a member's count may exceed what its highest reported speed explains."""


class Excess(NamedTuple):
    """A member's work when its speed last explained it, and when it was first found to be too much."""

    clean_work: int
    work: int


class Delay(NamedTuple):
    """The time that work needs to spread through the swarm, and the work that the whole swarm does in that time."""

    seconds: float
    work: int


@dataclass
class _Account:
    """A member's work at the last time when none of it was under way, and what has been observed since.

    Attributes:
        clean_work: See `Excess`.
        delay_work: The `Delay.work` at that time, by which the member's own count may have been ahead.
        excess: The excess, if there is one, and the lowest speed that would explain it.
    """

    work: int
    time_s: float
    clean_work: int
    delay_work: int = 0
    excess: tuple[Excess, float] | None = None


class CountAudit:
    """Compares the successive counters of one generation with the members' speeds.

    Args:
        counter: The first counter, which is believed.
        speeds: The highest speed that each member has reported. The caller keeps it up to date. A member is not judged
            until it has an entry.
        start_s: The earliest time at which a member may have done work that this counter lacks.
    """

    def __init__(self, counter: WorkCounter, speeds: Mapping[str, float], start_s: float) -> None:
        self._counter = counter
        self._speeds = speeds
        self._start_s = start_s
        self._accounts: dict[str, _Account] = {}

    @property
    def excesses(self) -> dict[str, Excess]:
        """The first excess of each member. It is withdrawn if the member later reports a speed that explains it."""
        return {peer_id: each.excess[0] for peer_id, each in self._accounts.items() if each.excess}

    def check(
        self, counter: WorkCounter, members: Iterable[str], reported: Mapping[str, int], now_s: float, delay: Delay
    ) -> None:
        """Check the present counter.

        Args:
            counter: The counter.
            members: The ids of the known members.
            reported: The work that each member that is online counts for itself.
            now_s: The present time.
            delay: The delay of gossip before this counter.
        """
        new = [each for each in members if each not in self._accounts]
        before = self._counter.work_by_peer(new)
        present = counter.work_by_peer([*self._accounts, *new])
        for peer_id in present.keys() - self._accounts.keys():
            work = before.get(peer_id, 0)
            self._accounts[peer_id] = _Account(work, self._start_s, work)
        for peer_id in present.keys() & self._speeds.keys():
            # An absent member may be training apart, and its work can arrive all at once.
            has_arrived = peer_id in reported and reported[peer_id] <= present[peer_id] + delay.work
            self._check_member(peer_id, present[peer_id], has_arrived, now_s, delay)
        self._counter = counter

    def _check_member(self, peer_id: str, work: int, has_arrived: bool, now_s: float, delay: Delay) -> None:
        account = self._accounts[peer_id]
        max_speed = SPEED_MARGIN * self._speeds[peer_id]
        if account.excess and account.excess[1] > max_speed:
            return
        added = work - account.work
        elapsed_s = max(0.0, now_s - account.time_s)
        # Each of two partners may hold recent work that the other lacks.
        min_speed = (added - 2 * max(delay.work, account.delay_work)) / max(1.0, elapsed_s + delay.seconds)
        account.excess = (Excess(account.clean_work, work), min_speed) if min_speed > max_speed else None
        if added <= max_speed * elapsed_s:
            account.clean_work = work
            if has_arrived:
                self._accounts[peer_id] = _Account(work, now_s, work, delay.work)
