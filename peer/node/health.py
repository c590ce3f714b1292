"""Logs what a running peer is doing and what keeps it from working, so that neither has to be guessed."""

import logging
from dataclasses import replace

from cachetools import LRUCache

from peer.events import Activity, Alarm, ReachabilityChange
from peer.membership.member_list import MemberList
from peer.net.addresses import location_of
from peer.net.base import describe_overload
from peer.net.dht_time import clock_warning
from peer.net.records.liveness import is_fresh
from peer.net.records.summary import check_partner
from peer.node.components import Components
from peer.node.phase import Phase
from peer.node.verdict import Outcome
from peer.progress.stage import Stage
from peer.system import runtime
from peer.system.event_log import EventLog
from peer.system.units import counted, duration

STALL_S = 60.0
STALL_STEPS = 5
"""Training is stalled if no step has completed for `STALL_S` seconds and for the duration of `STALL_STEPS` steps."""

LONG_JOB_S = 600.0
"""Replaces `STALL_S` for work of unknown duration: loading the model, the first step, validation and saving."""

MAX_NAMED = 4096

IDLE_ROUNDS = 3
MIN_IDLE_S = 30.0
"""An alarm is raised after this many rounds and this many seconds without an exchange, if other peers are online."""

logger = logging.getLogger(__name__)


class HealthMonitor:
    """Watches the training thread, the exchanges and the network from the event loop, and logs every change.

    While the peer trains, the training thread must complete steps. At all other times, it must be waiting for commands.
    A thread that does neither is reported as stalled.

    Durations are sums of the intervals passed to `check`, so the time during which a process is suspended is excluded.

    Args:
        is_organizer: Whether to log each member when it is first seen, and to report overloaded relays.
    """

    def __init__(self, members: MemberList, events: EventLog, is_organizer: bool = False) -> None:
        self._is_organizer = is_organizer
        self._named = LRUCache[str, None](MAX_NAMED)
        self._members = members
        self._events = events
        self._progress: tuple[Phase, int, int] | None = None
        self._silent_s = 0.0
        self._logged: Activity | None = None
        self._exchanges = 0
        self._idle_s = 0.0
        self._alarms: dict[str, str] = {}
        self._route = "unknown"
        self._has_warned_of_clock = False

    def check(self, phase: Phase, components: Components | None, interval_s: float = 0.0) -> None:
        """Run all checks.

        Args:
            phase: The node's phase.
            components: The replica and its services, or None while the model is being loaded.
            interval_s: Time since the previous periodic check.
        """
        self._report_activity(phase, components, interval_s)
        # An alarm that precedes the `start` event would be missing from the status.
        if phase.is_active and components is not None:
            self._check_exchanges(components, interval_s)
            self.check_network()
            if self._is_organizer:
                self._name_members()
            if self._is_organizer or components.replica.is_auxiliary:
                self._set_alarm("relay", describe_overload(self._members.network), "no relay is overloaded anymore")

    def _report_activity(self, phase: Phase, components: Components | None, interval_s: float) -> None:
        if phase is Phase.PAUSED:  # A `pause` event gives the reason.
            self._logged = self._progress = None
            return
        name = "stalled" if self._is_stalled(phase, components, interval_s) else phase.value
        activity = Activity(name, 0 if phase is Phase.STARTING else self._members.count)
        if components is not None:
            activity = replace(
                activity,
                downloaded=components.sync.fetcher.downloaded,
                readers=len(set(components.state_server.readers)),
                served_bytes=components.state_server.served_bytes,
                auxiliaries=0 if phase is Phase.STARTING else len(self._members.auxiliaries),
                final_averaging=components.ending.progress if phase is Phase.FINISHING else "",
                is_one_model=phase is Phase.SERVING and components.ending.verdict.outcome is Outcome.ONE_MODEL,
            )
        if activity != self._logged:
            self._events.write(activity)
            self._logged = activity

    def _is_stalled(self, phase: Phase, components: Components | None, interval_s: float) -> bool:
        progress = (phase, 0, 0)
        step_s = 0.0
        is_idle = False
        if components is not None:
            status = components.replica.status
            queue = components.replica.queue
            progress = (phase, status.step, 0 if phase is Phase.TRAINING else queue.turns)
            step_s = status.longest_step_s
            is_idle = queue.is_idle
        self._silent_s = 0.0 if is_idle or progress != self._progress else self._silent_s + interval_s
        self._progress = progress
        return self._silent_s > max(STALL_S if phase is Phase.TRAINING and step_s else LONG_JOB_S, STALL_STEPS * step_s)

    def _check_exchanges(self, components: Components, interval_s: float) -> None:
        """Raise an alarm if exchanges have stopped for any reason, although there are peers to exchange with."""
        averager = components.averager
        status = components.replica.status
        online = sum(is_fresh(each, self._members.now()) for each in self._members.live)
        is_expected = online and components.replica.run.exchange.per_round and status.stage < Stage.UNCONFIRMED
        is_idle = is_expected and averager.counts.exchanges == self._exchanges
        self._exchanges = averager.counts.exchanges
        # A long first step or evaluation holds up the exchanges, which is no problem unless it counts as a stall.
        if is_idle and averager.is_waiting_for_step and not (self._logged and self._logged.phase == "stalled"):
            return
        self._idle_s = self._idle_s + interval_s if is_idle else 0.0
        round_s = max(status.round_s, components.replica.run.round_seconds or 0.0)  # A budget shortens the last round.
        if not is_idle:
            self._set_alarm("no-exchanges", "", "the no-exchanges alarm has been cleared")
        elif self._idle_s > max(MIN_IDLE_S, IDLE_ROUNDS * max(round_s, averager.account.interval_s)):
            detail = f"no exchange for {duration(self._idle_s)} with {counted(online, 'other peer')} online"
            is_apart = all(check_partner(components.replica.summary, each.summary) for each in self._members.live)
            obstacle = components.sync.disk_problem or (is_apart and components.sync.obstacle) or averager.obstacle
            self._set_alarm("no-exchanges", self._alarms.get("no-exchanges") or f"{detail}: {obstacle}")

    def check_network(self) -> None:
        """Log changes in how this peer reaches its bootstrap nodes, and in how other peers reach it."""
        network = self._members.network
        problem = " ".join(each.detail for each in network.bootstrap_failures if each.has_other_key)
        self._set_alarm("bootstrap", problem, "no bootstrap address answers with another identity anymore")
        stale = network.stale_link
        problem = stale.detail if stale and (stale.concerns_members or self._is_organizer) else ""
        self._set_alarm("stale-link", problem, "the join link's address works again")
        if not self._has_warned_of_clock and (warning := clock_warning(runtime.time(), network.now())):
            logger.warning(warning)
            self._has_warned_of_clock = True
        found = network.reachability
        if found.is_final and found.route != self._route:
            self._route = found.route
            logger.log(logging.WARNING if found.route == "none" else logging.INFO, found.detail)
            addresses = tuple(map(location_of, network.addresses))
            self._events.write(ReachabilityChange(found.route, found.detail, addresses))

    def _name_members(self) -> None:
        new = [each.peer_id for each in self._members.live if each.peer_id not in self._named]
        self._named.update(dict.fromkeys(new))
        if names := sorted(self._members.amendment.access.invited.get(each, f"peer {each[:8]}") for each in new):
            logger.info("%s %s joined", ", ".join(names), "has" if len(names) == 1 else "have")

    def _set_alarm(self, what: str, problem: str, all_clear: str = "") -> None:
        if problem != self._alarms.get(what, ""):
            self._alarms[what] = problem
            self._events.write(Alarm(what, bool(problem), problem or all_clear))
