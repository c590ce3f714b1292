"""The waits of a member that has a model, but may not train it yet."""

import logging
import math
from collections.abc import Callable

from peer.events import Alarm
from peer.membership.member_list import MemberList
from peer.node.absence import RESTART_ALONE, AbsenceMonitor, Wait
from peer.node.components import Components
from peer.node.ending import AWAITS_ROLLBACK
from peer.progress.stage import Stage
from peer.replica.replica import Replica
from peer.system import runtime
from peer.system.event_log import EventLog
from peer.system.progress import activity
from peer.system.tasks import Notifier
from peer.system.units import counted

MIN_ROLLBACK_WAIT_S = 300.0
"""Shortest time for which a peer waits for the weights of a rollback."""

logger = logging.getLogger(__name__)


class TrainingWaits:
    """Holds a peer back until enough peers have come, absent ones have returned, or a rollback has arrived.

    Each wait has an alarm that tells the user its reason. The peer stays in the swarm meanwhile.

    Args:
        members: The run's member list.
        events: Receives the alarms.
        peers: See `SwarmConfig.peers`.
        changed: Notifies of changes to the member list and to the replica's status.
        on_wait: Function that is called when a wait begins.

    Attributes:
        has_missed_rollback: Whether the peer has given up waiting for the weights of a rollback.
    """

    def __init__(
        self, members: MemberList, events: EventLog, peers: int | None, changed: Notifier, on_wait: Callable[[], None]
    ) -> None:
        self.has_missed_rollback = False
        self._members = members
        self._events = events
        self._required_peers = peers or members.definition.peers or 1
        self._changed = changed
        self._on_wait = on_wait

    def awaits_rollback(self, replica: Replica) -> bool:
        """Return whether the latest amendment discards the replica's weights. It may not have received it yet."""
        return self._members.amendment.generation > replica.status.generation

    async def wait_for_peers(self, replica: Replica) -> None:
        """Wait until the number of peers that the run requires has joined, or another peer has begun to train."""
        if not self._count_missing_peers(replica):
            return
        self._on_wait()
        while missing := self._count_missing_peers(replica):
            detail = f"waiting for {counted(missing, 'more peer')}; to start immediately, {RESTART_ALONE}"
            self._events.write(Alarm("waiting", True, detail))
            with activity(detail):
                while self._count_missing_peers(replica) == missing:
                    await self._changed.wait()
                    await self._members.refresh()
        self._events.write(Alarm("waiting", False, "training begins"))

    async def wait_for_rollback(self, parts: Components, is_over: Callable[[], bool]) -> bool:
        """Stay in the swarm without training until the weights of the organizer's rollback have been loaded.

        Returns:
            False if they have not arrived in the time that the rest of the run would have taken.
        """
        replica = parts.replica
        order = self._members.amendment.rollback
        assert order is not None
        status = replica.status
        run_s = ((status.expected_rounds or status.rounds) - order.round) * status.round_s
        end_s = math.inf if replica.is_auxiliary else runtime.monotonic() + max(run_s, MIN_ROLLBACK_WAIT_S)
        holder = self._members.amendment.access.invited.get(order.donor, f"peer {order.donor[:8]}")
        detail = f"the organizer has ordered a rollback to round {order.round}; waiting for its weights"
        detail += f" from {holder}" if order.donor else ""
        self._on_wait()
        self._events.write(Alarm("awaiting-rollback", True, detail))
        try:
            with activity(detail):
                while self.awaits_rollback(replica) and self._members.amendment.rollback == order and not is_over():
                    if runtime.monotonic() >= end_s and not parts.sync.is_busy:
                        logger.warning("%s", AWAITS_ROLLBACK.detail)
                        self.has_missed_rollback = True
                        return False
                    await self._changed.wait()
        finally:
            self._events.write(Alarm("awaiting-rollback", False, "this peer no longer waits for a rollback"))
        return True

    async def wait_for_absent_peers(self, absence: AbsenceMonitor, wait: Wait, is_over: Callable[[], bool]) -> None:
        """Serve and average the model without training, for as long as the reason to wait holds."""
        self._on_wait()
        detail = absence.describe(wait)
        self._events.write(Alarm("waiting", True, detail))
        with activity(detail):
            while not is_over() and absence.check() is wait:
                began_s = runtime.monotonic()
                await self._changed.wait()
                if wait is Wait.RECENT_ABSENCE:  # The other wait can last for days, so the usual refreshes suffice.
                    await self._members.refresh()
                absence.follow_round()
                absence.waited_s += runtime.monotonic() - began_s
        self._events.write(Alarm("waiting", False, "training continues"))

    def _count_missing_peers(self, replica: Replica) -> int:
        status = replica.status
        has_begun = (
            status.tokens or status.stage > Stage.TRAINING or any(each.summary.tokens for each in self._members.live)
        )
        if has_begun or replica.is_auxiliary:
            return 0
        return max(0, self._required_peers - 1 - self._members.count)
