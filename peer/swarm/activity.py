"""Logs what a running peer is doing, so that its status does not have to be guessed from its last round."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from peer.membership.member_list import MemberList
from peer.monitoring.event_log import EventLog
from peer.monitoring.events import Activity, Alarm
from peer.replica.replica import Replica

CHECK_S = 1.0
REPEAT_S = 600.0
"""Interval at which an unchanged activity is logged again, so that it survives the rotation of the log."""

STALL_S = 60.0
STALL_STEPS = 5
"""Training is stalled if no step has completed for `STALL_S` seconds and for the duration of `STALL_STEPS` steps."""

FIRST_STEP_S = 600.0
"""Time allowed for the first step, which may include compilation."""


class ActivityReporter:
    """Watches the training thread and the network from the event loop, and logs every change.

    Args:
        replica: The replica that the training thread updates.
        members: The member list.
        events: The log to write to.
        awaited_peers: Function that returns how many more peers must join before training starts.
    """

    def __init__(
        self, replica: Replica, members: MemberList, events: EventLog, awaited_peers: Callable[[], int]
    ) -> None:
        self._replica = replica
        self._members = members
        self._events = events
        self._awaited_peers = awaited_peers
        self._step = replica.state.step
        self._logged: Activity | None = None
        self._bootstrap_problem = ""
        # Times are counted in checks, so that the time during which the whole process was suspended is excluded.
        self._since_step_s = 0.0
        self._since_logged_s = 0.0

    async def run(self, is_away: Callable[[], bool]) -> None:
        """Report until cancelled. Nothing is logged while `is_away` returns True, which means paused or exiting."""
        while True:
            if is_away():
                self._logged = None
                self._since_step_s = 0.0
            else:
                self._report_activity()
                self._report_bootstraps()
            await asyncio.sleep(CHECK_S)

    def report_leaving(self) -> None:
        """Log that the peer has stopped training and is waiting for the training thread to save a checkpoint."""
        self._logged = Activity("leaving", self._members.count)
        self._events.write(self._logged)

    def _report_activity(self) -> None:
        phase = self._phase()
        is_waiting_for_step = phase == "training" and self._replica.state.step == self._step
        self._step = self._replica.state.step
        self._since_step_s = self._since_step_s + CHECK_S if is_waiting_for_step else 0.0
        step_s = self._replica.clock.step_s
        if self._since_step_s > (max(STALL_S, STALL_STEPS * step_s) if step_s else FIRST_STEP_S):
            phase = "stalled"
        activity = Activity(phase, self._members.count)
        self._since_logged_s += CHECK_S
        if activity != self._logged or self._since_logged_s >= REPEAT_S:
            self._events.write(activity)
            self._logged = activity
            self._since_logged_s = 0.0

    def _phase(self) -> str:
        replica = self._replica
        if replica.weights_status == "missing":
            return "syncing"
        if replica.clock.run_is_over:
            return "serving" if replica.is_final else "finishing"
        if not replica.is_active:
            return "syncing"
        return "waiting" if self._awaited_peers() else "training"

    def _report_bootstraps(self) -> None:
        failures = self._members.network.bootstrap_failures
        problem = " ".join(each.detail for each in failures if each.found_key)
        if problem != self._bootstrap_problem:
            self._bootstrap_problem = problem
            detail = problem or "no bootstrap address answers with another identity anymore"
            self._events.write(Alarm("bootstrap", bool(problem), detail))
