"""Logs what a running peer is doing, so that its status does not have to be guessed from its last round."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace

from peer.monitoring.events import Activity, Alarm
from peer.swarm.components import Components
from peer.swarm.context import NodeContext
from peer.swarm.life_cycle import LifeCycle, Phase

CHECK_S = 1.0
REPEAT_S = 600.0
"""Interval at which an unchanged activity is logged again, so that it survives the rotation of the log."""

STALL_S = 60.0
STALL_STEPS = 5
"""Training is stalled if no step has completed for `STALL_S` seconds and for the duration of `STALL_STEPS` steps."""

LONG_JOB_S = 600.0
"""Replaces `STALL_S` for work of unknown duration: loading the model, the first step, validation and saving."""

_STARTING = (Phase.RESTORING, Phase.CONNECTING, Phase.LOADING, Phase.JOINING)


class ActivityReporter:
    """Watches the training thread and the network from the event loop, and logs every change.

    While the peer trains, the training thread must complete steps. At all other times, it must wait for the node and
    call `record_poll`. A thread that does neither is reported as stalled.

    Args:
        context: The parts of the node that do not need a replica.
        life: The node's life cycle.
        find_components: Function that returns the node's components, or None while the model is being loaded.
    """

    def __init__(self, context: NodeContext, life: LifeCycle, find_components: Callable[[], Components | None]) -> None:
        self._context = context
        self._life = life
        self._find_components = find_components
        self._polls = 0
        self._evidence: tuple[str | None, int, int] | None = None
        self._logged: Activity | None = None
        self._bootstrap_problem = ""
        # Times are counted in checks, so that the time during which the whole process was suspended is excluded.
        self._silent_s = 0.0
        self._since_logged_s = 0.0

    def record_poll(self) -> None:
        """Record that the training thread is waiting for the node. This method can be called from any thread."""
        self._polls += 1

    async def run(self) -> None:
        """Report until cancelled."""
        while True:
            await asyncio.sleep(CHECK_S)
            self._silent_s += CHECK_S
            self._since_logged_s += CHECK_S
            self.report()
            # An alarm that precedes the `start` event would be missing from the status.
            if self._life.phase is Phase.ACTIVE:
                self._report_bootstraps()

    def report(self) -> None:
        """Log the activity if it has changed. Nothing is logged while the peer is paused or has left for good."""
        phase = self._find_phase()
        self._update_evidence(phase)
        if phase is None:
            self._logged = None
            return
        peers = 0 if phase == "starting" else self._context.members.count
        activity = Activity("stalled" if self._silent_s > self._max_silence_s(phase) else phase, peers)
        if (components := self._find_components()) is not None:
            activity = replace(
                activity,
                downloaded=components.sync.fetcher.downloaded,
                readers=len(set(components.state_server.readers)),
                served_bytes=components.state_server.served_bytes,
            )
        if activity != self._logged or self._since_logged_s >= REPEAT_S:
            self._context.events.write(activity)
            self._logged = activity
            self._since_logged_s = 0.0

    def _find_phase(self) -> str | None:
        """Return the `Activity.phase` of a peer that is not stalled, or None if there is nothing to report."""
        phase = self._life.phase
        if phase is Phase.LEAVING:
            return "leaving"
        if self._context.gate.closed.is_set():
            return None
        if phase in _STARTING:
            return "starting"
        components = self._find_components()
        if components is None or phase not in (Phase.ACTIVE, Phase.SYNCING, Phase.PAUSED):
            return None
        replica = components.replica
        if phase is Phase.PAUSED or replica.weights_status == "missing":
            return "syncing"
        if replica.clock.is_done:
            return "serving" if replica.is_final else "finishing"
        if phase is Phase.SYNCING:
            return "syncing"
        return "waiting" if components.awaited_peers else "training"

    def _update_evidence(self, phase: str | None) -> None:
        components = self._find_components()
        steps = 0 if components is None else components.replica.state.step
        evidence = (phase, steps, 0 if phase == "training" else self._polls)
        if evidence != self._evidence:
            self._evidence = evidence
            self._silent_s = 0.0

    def _max_silence_s(self, phase: str) -> float:
        components = self._find_components()
        step_s = 0.0 if components is None else components.replica.clock.step_s
        return max(STALL_S if phase == "training" and step_s else LONG_JOB_S, STALL_STEPS * step_s)

    def _report_bootstraps(self) -> None:
        failures = self._context.network.bootstrap_failures
        problem = " ".join(each.detail for each in failures if each.found_key)
        if problem != self._bootstrap_problem:
            self._bootstrap_problem = problem
            detail = problem or "no bootstrap address answers with another identity anymore"
            self._context.events.write(Alarm("bootstrap", bool(problem), detail))
