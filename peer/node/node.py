"""The life of a peer, as one coroutine on the swarm's event loop.

    connect ─► join ─► train ─► finish ─► serve ─► leave
                         ▲                           │
                         └───────── resume ◄─────────┘   after a pause, to catch up, or to replace non-finite weights

Each phase owns its tasks, and the failure of any task fails the peer. Stopping a peer cancels the coroutine, which
leaves the swarm and saves a checkpoint on its way out. Every way out ends with a `Stop` event that has a verdict.

The node never changes the model itself. It sends commands to the replica's queue, and the training thread runs them
between two steps. That thread blocks in `Node.wait_for_turn` whenever the node has not released the replica.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import math
import os
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import asdict, replace
from functools import partial
from statistics import median, median_low
from typing import Any, TypeVar

import torch

from peer import __version__
from peer.errors import ConfigError, PeerError, Refusal
from peer.events import Alarm, Amended, Pause, Resume, Round, Start, Stop, TaskInfo
from peer.membership.member_list import MemberList
from peer.membership.shards import choose_shard, resolve_conflict
from peer.net.addresses import location_of
from peer.net.base import Network, describe_isolation
from peer.net.join_link import JoinLink
from peer.net.link_scope import describe_scope, select_first_node, shareable
from peer.net.records.alarms import encode_alarms
from peer.net.records.liveness import is_fresh
from peer.net.records.member import Claims
from peer.net.version_skew import describe_needed_release
from peer.node.absence import RESTART_ALONE
from peer.node.attendance import Wait
from peer.node.availability import Availability
from peer.node.clock_check import correct_start
from peer.node.components import Components
from peer.node.config import SwarmConfig
from peer.node.ending import AWAITS_ROLLBACK
from peer.node.gate import AvailabilityGate
from peer.node.health import HealthMonitor
from peer.node.new_run import host_new_run
from peer.node.phase import Phase
from peer.node.request_server import RequestServer
from peer.node.verdict import Outcome, Verdict
from peer.progress.stage import Stage
from peer.replica.checkpoints import checkpoint, checkpoint_list
from peer.replica.outer_step import reset_to_anchor
from peer.replica.replica import RoundStats
from peer.replica.state import all_finite
from peer.replica.validator import Validator
from peer.run.access import AccessList
from peer.run.amendment import MAX_ROUNDS, Amendment, DataPhase
from peer.run.amendment_store import AmendmentStore
from peer.run.definition import Run
from peer.run.organizer import is_organizer, sign_end
from peer.statesync.run_config import MAX_POLL_S, QUIET_ATTEMPTS
from peer.system import runtime
from peer.system.cpu import release_freed_memory
from peer.system.event_log import EventLog
from peer.system.gpu_loss import find_gpu_loss
from peer.system.home import Home
from peer.system.progress import activity
from peer.system.tasks import Notifier, background, run_to_completion, run_until
from peer.system.units import counted, duration

TICK_S = 1.0
"""Interval at which the node checks what sends no notification, such as the time of day and the files in its home."""

BOOTSTRAP_TIMEOUT_S = 30.0
"""Time after which a new peer that reaches no bootstrap node goes on without one."""

LONG_SYNC_S = 10.0
"""Time after which a peer that is still catching up checks whether an even further model is offline."""

LAST_LOOKUP_S = 1.0
"""Time for which a peer that leaves looks for other holders of the model."""

MIN_SUSPEND_S = 30.0
"""Shortest suspend after which a peer looks for the latest model before it trains on."""

INVITATION_TIMEOUT_S = 45.0
"""Time after which an invited peer reports that no member has confirmed its invitation. It keeps asking."""

MIN_ROLLBACK_WAIT_S = 300.0
"""Shortest time for which a peer waits for the weights of a rollback."""

MAX_SHARD_CHANGES = 4
"""Limit between two pauses. A change restarts reading, so false claims could make this peer repeat its data."""

T = TypeVar("T")

logger = logging.getLogger(__name__)


class Node:
    """Connects a replica to the other peers of its run. A node must be created on the swarm's event loop.

    Attributes:
        phase: What the node is doing.
        components: The result of `attach`, or None until an optimizer has been created.
        pause_hooks: Functions that are called on the event loop whenever the peer pauses or leaves.
        stopping: Event that is set once the peer has begun to leave for good.
        end: The `Stop` event that records why the peer left, or None if the peer is still running.
    """

    def __init__(
        self, run: Run, home: Home, config: SwarmConfig, network: Network, events: EventLog, info: TaskInfo
    ) -> None:
        self.run = run
        self.home = home
        self.config = config
        self.events = events
        self.info = info
        self.members = MemberList(network, run, AmendmentStore(run, home.amendment(run.run_id)), home.swarm)
        self.phase = Phase.PAUSED
        self.components: Components | None = None
        self.pause_hooks: list[Callable[[], None]] = []
        self.stopping = asyncio.Event()
        self.end: Stop | None = None
        self._availability = Availability(config, home)
        self._gate = AvailabilityGate(self._check_available, self._report_pause)
        self._health = HealthMonitor(self.members, events, is_organizer=is_organizer(home, run))
        self._requests = RequestServer(home, self.members, events, self._check_active)
        self.members.annotate = self._annotate
        self._changed = Notifier()  # The member list or the replica's status has changed.
        self._is_behind = False  # Training has to stop until this peer has looked for a model that is ahead.
        self._has_missed_rollback = False
        self._amendment = Amendment()
        self._last_round = MAX_ROUNDS
        self._start: Start | None = None
        self._is_saved = True
        self._gpu_lost = asyncio.Event()  # No command can run anymore.
        self._loop = asyncio.get_running_loop()
        self._loop_thread = runtime.current().thread_id()
        self._attaching = threading.Lock()
        self._is_closing = False
        self._is_awaited = False  # The script waits in `finish` for the model.
        self._connected: Future[None] = Future()
        self._stopped: Future[None] = Future()
        self._main = asyncio.create_task(self._run())

    # ------------------------------------------------------------------ the life cycle, on the event loop

    async def _run(self) -> None:
        try:
            try:
                async with background(self._watch(), self._host_new_run()):
                    is_finished = await run_until(self.stopping, self._live())
                if not self._is_saved:  # Space may have been freed during a pause.
                    await self._save()
            finally:
                self.stopping.set()
                await self.members.network.close()
            self.end = self._describe_end(bool(is_finished))
            self._stopped.set_result(None)
        except BaseException as error:  # noqa: BLE001  the training thread receives it
            self._stopped.set_exception(error)
        if not self._connected.done():
            self._connected.set_result(None)
        self._changed.notify()
        if self.components is not None:
            self.components.replica.queue.wake()

    async def _live(self) -> bool:
        """Pass through all phases, and return True. The caller cancels this coroutine to stop the peer."""
        await self._gate.wait()
        await self._connect()
        await self._changed.wait_for(lambda: self.components)  # The script has been loading the model.
        await self._fetch_amendment()
        await self._check_release()
        self._apply_amendment()
        checks = [correct_start(self.home, self.run, self.members)] if is_organizer(self.home, self.run) else []
        async with background(self._follow_amendments(), self._follow_release(), *checks):
            if self.config.invitation_only:
                await self._check_invitation_only()
            how = await self._join()
            if self._parts.replica.stage is Stage.FINAL and not self.config.serve:
                return True
            self._announce_start(how)
            while not await self._take_part():
                await self._resume()
        return True

    async def _connect(self) -> None:
        self._enter(Phase.STARTING)
        self.members.network.set_access(self._access)
        with activity("starting the network"):
            await self.members.network.start(self._requests.serve)
        self._connected.set_result(None)

    async def _join(self) -> str:
        """Load the state from a checkpoint or from other peers, and return its source (see `events.Start.how`).

        Raises:
            ConfigError: If no usable state is found, or if the model does not match the checkpoint or the other peers.
        """
        replica = self._parts.replica
        if self.members.is_auxiliary(self.members.peer_id) and not replica.is_auxiliary:
            raise ConfigError("this link appoints an auxiliary peer, which does not train; run: peer auxiliary LINK")
        with activity("joining the swarm"):
            await self._reach_bootstrap()
            await self._observe_start()
            is_resumed = await self._parts.replacer.resume(self.config.checkpoint)
            self._parts.absence.restore()
            await replica.queue.run(self._parts.validator.set_baseline)
            await self._parts.ending.restore()
            self.members.listeners += [self._parts.ending.observe_members, self._changed.notify]
            await self.members.refresh()
            self.members.warn_of_other_versions()
            has_caught_up = await self._gate.run(partial(self._catch_up, is_resumed))
            if not (is_resumed or has_caught_up) and self.home.joined.exists():
                has_caught_up = await self._wait_for_history()
        if not is_resumed:
            shard = choose_shard(self.members.peer_id, self.run.shards, {each.shard for each in self.members.trainers})
            await replica.queue.run(lambda _: replica.set_shard(shard))
        await self._observe_start()  # This peer may not have had the initial weights.
        if self.config.rounds:
            self._last_round = replica.status.round + self.config.rounds
        if has_caught_up or is_resumed:
            return "caught-up" if has_caught_up else "resumed"
        return "fresh" if self.members.live else "fresh-alone"

    async def _observe_start(self) -> None:
        if self._parts.validator.observer:
            await self._parts.replica.queue.run(self._parts.validator.observe_start)

    async def _catch_up(self, is_trained: bool = True) -> bool:
        """Get the best state that is available before training, and return whether it came from another peer."""
        replica = self._parts.replica
        sync = self._parts.sync
        self._is_behind = False
        if is_trained and not await replica.queue.run(lambda _: replica.check_finite()):
            await self._parts.replacer.recover(self._parts.sync.catch_up)
        await self._parts.replacer.follow_rollback(self.members.amendment.rollback)
        if replica.status.weights == "missing":
            await sync.download_initial_weights()
        elif self._has_final_model:
            return False
        else:
            # A download can take many minutes, and the alarm must not wait for it.
            alarms = [self._parts.offline_alarm.run(LONG_SYNC_S)] if is_trained else []
            async with background(*alarms):
                is_replaced = await sync.catch_up()
            if not is_replaced:
                return False
        self._parts.averager.matchmaker.retry_partners()  # They have refused this peer for being behind.
        await self._parts.ending.recognize_final_model()
        return True

    async def _take_part(self) -> bool:
        """Be a member of the swarm until the peer has finished or has to pause, and return whether it has finished."""
        parts = self._parts
        membership = self.members.run(self._find_position, lambda: parts.averager.claims)
        services = (parts.averager.run(), parts.state_server.run(), parts.offline_alarm.run(), parts.history.run())
        try:
            async with background(membership, *services, self._follow_swarm()):
                try:
                    return bool(await run_until(self._gate.closed, self._train_and_finish()))
                finally:
                    self._enter(Phase.LEAVING)
                    for hook in self.pause_hooks:
                        hook()
        finally:
            await run_to_completion(self._leave())

    async def _train_and_finish(self) -> bool:
        """Return True once this peer has nothing left to do, or False if it needs other weights."""
        replica = self._parts.replica
        while True:
            await self._train()
            if replica.status.weights == "missing" or self._is_behind:
                return False
            if replica.stage is Stage.TRAINING:  # The peer was asked to train only some of the rounds.
                return True
            await self._finish()
            if replica.stage >= Stage.UNCONFIRMED and self.config.serve and not self._is_awaited:
                await self._serve()
            if replica.stage >= Stage.UNCONFIRMED:
                return True

    async def _train(self) -> None:
        """Let the training thread take steps for as long as there are any to take."""
        replica = self._parts.replica
        absence = self._parts.absence

        def is_over() -> bool:
            return self._is_behind or not replica.status.can_train(self._last_round)

        if is_over():
            return
        await self._wait_for_peers()
        absence.check(is_arriving=True)
        while not is_over():
            if self._awaits_rollback:
                if not await self._wait_for_rollback(is_over):
                    return
                continue
            if wait := absence.check():
                await self._wait_for_absent_peers(wait, is_over)
                continue
            self._enter(Phase.TRAINING)
            replica.queue.send("turn", partial(replica.release, self._last_round))
            try:
                # Steps spend the share without a notification.
                while not (is_over() or self._awaits_rollback or absence.check()):
                    await self._changed.wait(TICK_S if self.run.exchange.is_throttled else None)
            finally:
                replica.queue.send("turn", replica.hold)

    async def _finish(self) -> None:
        """Run the final averaging, and then check whether the organizer has extended the run or rolled it back."""
        parts = self._parts
        self._enter(Phase.FINISHING)
        parts.sync.retry_donors()
        await parts.ending.run()
        await self.members.refresh_amendment()
        self._apply_amendment()
        await parts.replica.queue.run(lambda _: None)  # The replica has then received the amendment.

    async def _serve(self) -> None:
        """Serve the final model until the run is extended or rolled back."""
        self._enter(Phase.SERVING)
        logger.info("the run has finished; serving its model to other peers (press Ctrl-C to stop)")
        await self._save()
        with activity(""):
            await self._changed.wait_for(lambda: self._parts.replica.stage < Stage.UNCONFIRMED)

    async def _leave(self) -> None:
        await asyncio.gather(self._save(), self._withdraw())

    async def _withdraw(self) -> None:
        """Publish a tombstone, and tell the user if an unfinished model goes offline with this peer."""
        members = self.members
        own = self._parts.replica.summary
        await members.withdraw(own)
        if own.weights != "trained" or own.stage >= Stage.UNCONFIRMED or self._is_behind:
            return
        with suppress(TimeoutError, PeerError):  # The others may have left at the same time.
            await asyncio.wait_for(members.refresh(), LAST_LOOKUP_S)
        if not any(each.summary.weights == "trained" and is_fresh(each, members.now()) for each in members.live):
            detail = "no other peer with this run's model is online, so nobody can join or catch up until one returns"
            if self.run.organizer and not self._access.auxiliaries:
                detail += ". To keep the model online, the organizer can add a server with: peer run appoint HOST"
            has_had_company = members.quorum.known or members.quorum.absent
            logger.log(logging.WARNING if has_had_company else logging.INFO, "%s", detail)

    async def _resume(self) -> None:
        """Replace non-finite weights, wait until the peer is available again, and catch up with the swarm."""
        if self._parts.replica.status.weights == "missing":
            self._enter(Phase.SYNCING)
            await self._parts.replacer.recover(self._parts.sync.catch_up)
        if self._gate.closed.is_set():
            began_s = runtime.monotonic()
            await self._gate.run(self._catch_up)
            self.events.write(Resume(self._round, runtime.monotonic() - began_s))
        elif self._is_behind:
            self._enter(Phase.SYNCING)
            await self._gate.run(self._catch_up)

    # ------------------------------------------------------------------ waits and background tasks

    async def _fetch_amendment(self) -> None:
        """Ask for the latest amendment. An invited peer persists, because a busy member may miss a request."""
        end_s = runtime.monotonic() + INVITATION_TIMEOUT_S
        with activity("asking for the access list"):
            await self.members.refresh_amendment()
            while self._is_invitation_unknown and runtime.monotonic() < end_s:
                await asyncio.sleep(2 * TICK_S)
                await self.members.refresh_amendment()

    async def _reach_bootstrap(self) -> None:
        """Warn if no bootstrap node answers, and wait for one unless this peer can resume from a checkpoint."""
        network = self.members.network
        if not network.is_isolated:
            return
        logger.warning(describe_isolation(network))
        if checkpoint_list.newest(self.home.path) is None:
            logger.info("No bootstrap node is reachable; retrying for %.0f s", BOOTSTRAP_TIMEOUT_S)
            await self._changed.wait_for(lambda: not network.is_isolated, BOOTSTRAP_TIMEOUT_S)

    async def _wait_for_history(self) -> bool:
        """Wait until a member is online, and return whether its state was adopted.

        A joiner that started from round 0 would only train a model that is thrown away. It publishes no
        record while it waits, so joiners do not take each other for the swarm.
        """
        sync = self._parts.sync
        with activity("waiting for a member to come online"):
            for attempt in itertools.count(1):
                sync.check_same_model()
                if sync.has_met_swarm or self.config.start_over:
                    break
                self._enter(Phase.SEARCHING)
                if attempt == QUIET_ATTEMPTS:
                    logger.warning(
                        "waiting for a member that has this run's model; ask one to come online, or start from round 0 "
                        "with --start-over (in Python, start_over=True)"
                    )
                await asyncio.sleep(min(attempt * TICK_S, MAX_POLL_S))
                await self.members.refresh_amendment()
                self._apply_amendment()
                if await self._gate.run(partial(self._catch_up, False)):
                    return True
        return False

    async def _wait_for_peers(self) -> None:
        """Wait until the number of peers that the run requires has joined, or another peer has begun to train."""
        if not self._count_missing_peers():
            return
        self._enter(Phase.WAITING)
        while missing := self._count_missing_peers():
            detail = f"waiting for {counted(missing, 'more peer')}; to start immediately, {RESTART_ALONE}"
            self.events.write(Alarm("waiting", True, detail))
            with activity(detail):
                while self._count_missing_peers() == missing:
                    await self._changed.wait()
                    await self.members.refresh()
        self.events.write(Alarm("waiting", False, "training begins"))

    async def _wait_for_rollback(self, is_over: Callable[[], bool]) -> bool:
        """Stay in the swarm without training until `_follow_swarm` has loaded the weights of the organizer's rollback.

        Returns:
            False if they have not arrived in the time that the rest of the run would have taken.
        """
        replica = self._parts.replica
        order = self.members.amendment.rollback
        assert order is not None
        status = replica.status
        run_s = ((status.expected_rounds or status.rounds) - order.round) * status.round_s
        end_s = math.inf if replica.is_auxiliary else runtime.monotonic() + max(run_s, MIN_ROLLBACK_WAIT_S)
        holder = self._access.invited.get(order.donor, f"peer {order.donor[:8]}")
        detail = f"the organizer has ordered a rollback to round {order.round}; waiting for its weights"
        detail += f" from {holder}" if order.donor else ""
        self._enter(Phase.WAITING)
        self.events.write(Alarm("awaiting-rollback", True, detail))
        try:
            with activity(detail):
                while self._awaits_rollback and self.members.amendment.rollback == order and not is_over():
                    if runtime.monotonic() >= end_s and not self._parts.sync.is_busy:
                        logger.warning("%s", AWAITS_ROLLBACK.detail)
                        self._has_missed_rollback = True
                        return False
                    await self._changed.wait()
        finally:
            self.events.write(Alarm("awaiting-rollback", False, "this peer no longer waits for a rollback"))
        return True

    async def _wait_for_absent_peers(self, wait: Wait, is_over: Callable[[], bool]) -> None:
        """Serve and average the model without training, for as long as the reason to wait holds."""
        absence = self._parts.absence
        self._enter(Phase.WAITING)
        detail = absence.describe(wait)
        self.events.write(Alarm("waiting", True, detail))
        with activity(detail):
            while not is_over() and absence.check() is wait:
                began_s = runtime.monotonic()
                await self._changed.wait()
                if wait is Wait.RECENT_ABSENCE:  # The other wait can last for days, so the usual refreshes suffice.
                    await self.members.refresh()
                absence.follow_round()
                absence.waited_s += runtime.monotonic() - began_s
        self.events.write(Alarm("waiting", False, "training continues"))

    async def _watch(self) -> None:
        """Check the home, the user's limits and the peer's health.

        Raises:
            ConfigError: If the home has been removed, moved or taken over.
        """
        counted_bytes = 0
        try:
            while True:
                slept_s = runtime.uptime() - runtime.monotonic()
                await asyncio.sleep(TICK_S)
                self._notice_suspend(runtime.uptime() - runtime.monotonic() - slept_s)
                if self.home.lost:
                    raise self.home.lost_error()
                self.home.renew_lock()
                new_bytes = self.members.network.transferred_bytes - counted_bytes
                counted_bytes += new_bytes
                if self._availability.count_traffic(new_bytes):
                    await asyncio.to_thread(self._availability.save_traffic)
                self._gate.update()
                self._health.check(self.phase, self.components, TICK_S)
                if self.phase in (Phase.STARTING, Phase.WAITING):  # The network does not announce new connections.
                    self._changed.notify()
        finally:
            self._availability.save_traffic()

    def _notice_suspend(self, slept_s: float) -> None:
        """Treat a suspend like a pause, because all that this peer knows about the others is outdated."""
        if slept_s >= MIN_SUSPEND_S and self._can_stop_training:
            logger.info("this machine was suspended for %s; looking for the swarm's latest model", duration(slept_s))
            self._stop_to_catch_up()

    @property
    def _can_stop_training(self) -> bool:
        return self.phase is Phase.TRAINING and not self._parts.replica.is_auxiliary

    def _stop_to_catch_up(self) -> None:
        self._is_behind = self._can_stop_training
        self._changed.notify()

    async def _host_new_run(self) -> None:
        if self.home.new_run.exists():
            await self._changed.wait_for(self._connected.done)
            await host_new_run(self.home, self.members, lambda: self._start is not None)

    async def _follow_amendments(self) -> None:
        members = self.members
        await members.amendments.follow(members.network, lambda: members.admitted, self._apply_amendment)

    async def _follow_release(self) -> None:
        while True:
            await self._check_release()
            await self._changed.wait()

    async def _check_release(self) -> None:
        """Raise `ConfigError` if the run needs another release. An auxiliary peer pauses and informs the others."""
        members = self.members
        if members.amendment.needs_other_release and not self._parts.replica.is_auxiliary:
            message = describe_needed_release(members.amendment.release or "")
            await members.amendments.pass_on(members.network)
            raise ConfigError(message)

    async def _follow_swarm(self) -> None:
        """After each change, resolve conflicts over data shards and check whether other peers have a better state."""
        parts = self._parts
        queue = parts.replica.queue
        shard_changes = 0
        while True:
            turns = queue.turns
            await self._changed.wait()
            await asyncio.sleep(TICK_S)  # Rounds may be much shorter.
            if shard_changes < MAX_SHARD_CHANGES and (shard := self._find_better_shard()) is not None:
                shard_changes += 1
                queue.send("shard", partial(parts.replica.set_shard, shard))
            revision = parts.replica.status.revision
            # A state that is downloaded during a pause of the training loop would be outdated before it could be
            # loaded. The exception is a model with a verdict: it no longer changes, and its donors are about to leave.
            is_responsive = queue.is_idle or queue.turns != turns
            if is_responsive:
                await parts.replacer.follow_rollback(self.members.amendment.rollback)
            if not self._has_final_model:
                min_stage = Stage.TRAINING if is_responsive else Stage.UNCONFIRMED
                if await parts.sync.poll(min_stage, can_wait=is_responsive and self._can_stop_training):
                    self._stop_to_catch_up()
            if parts.replica.status.revision != revision:
                parts.averager.matchmaker.retry_partners()
                await parts.ending.recognize_final_model()
            await parts.ending.reconsider()

    # ------------------------------------------------------------------ blocking calls from outside the event loop

    @property
    def has_left(self) -> bool:
        """Whether the peer has left the swarm. Once it has left, further training steps are ignored."""
        return self._is_closing or self._stopped.done()

    @property
    def is_leaving(self) -> bool:
        """Whether the peer is about to pause or stop, so that long jobs should be cancelled."""
        return self.stopping.is_set() or self._gate.closed.is_set()

    @property
    def verdict(self) -> Verdict:
        """The verdict if the peer were to leave now."""
        if self.components is None:
            return Verdict(Outcome.UNFINISHED, "this peer left before training began")
        return AWAITS_ROLLBACK if self._has_missed_rollback else self.components.ending.verdict

    @property
    def data_phases(self) -> tuple[DataPhase, ...]:
        """The changes of data that the training thread has received. They stay the same during any of its commands."""
        return self._parts.replica.clock.amendment.phases

    @property
    def link(self) -> JoinLink:
        """The join link with the addresses of this peer and its bootstrap node, and with the secret if it is shared."""
        auxiliaries = self._access.auxiliary_addresses[:2]  # The second may replace a server that is gone.
        own = shareable(self.members.network.bootstraps)
        link = self.run.link().via([*auxiliaries, *select_first_node(self.config.bootstrap), *own])
        return link if self._may_share_link else replace(link, secret="")

    async def open(self) -> None:
        """Wait until the peer is available or has stopped, so that the script does not load its model too early."""
        await self._changed.wait_for(lambda: self.phase is not Phase.PAUSED or self._stopped.done())

    def wait_for_link(self) -> JoinLink:
        """Return the join link. If the network is about to start, block until this peer's address is known."""
        if not self._connected.done():
            self._check_thread()
            runtime.wait(self._connected)
        return self.link

    def ask_members(self, ask: Callable[[MemberList], Coroutine[Any, Any, T]]) -> T | None:
        """Block until `ask` has returned on the event loop, once the network is up. Returns None if the peer stops."""
        self.wait_for_link()
        if self._stopped.done():
            return None
        return runtime.wait(asyncio.run_coroutine_threadsafe(run_until(self.stopping, ask(self.members)), self._loop))

    def attach(self, validator: Validator) -> Components:
        """Hand the node the replica that `validator` holds, and block until the replica has its initial state.

        Raises:
            ConfigError: If a replica is already attached.
        """
        if self.components is not None:
            raise ConfigError("this swarm already has an optimizer; create a new peer.Swarm for each optimizer")
        self._check_thread()
        components = Components(validator, self.members, self.home, self.config, self.events)
        replica = components.replica
        replica.listeners.append(partial(self._call_soon, self._changed.notify))
        self._availability.watch_gpu(str(replica.device))
        with self._attaching:
            if self._is_closing:
                return components
            self.components = components
        self._call_soon(partial(self._requests.attach, components))
        self._call_soon(self._changed.notify)
        self.wait_for_turn()
        was_stopped_early = self._stopped.done() and not (self._is_closing or replica.revision)
        if was_stopped_early and (loaded := checkpoint.load(self.home.path, self.run.run_id)):
            replica.load_state(loaded.state)  # The script may export the model.
        return components

    def wait_for_turn(self) -> None:
        """Run the node's commands until this peer may take a step or has left. Re-raises the node's exception."""
        if not self._is_closing:
            replica = self._parts.replica
            replica.queue.serve_until(lambda: replica.may_step or self.has_left)
        if self._stopped.done() and not self._is_closing:
            self._stopped.result()

    def finish(self, timeout_s: float | None = None) -> None:
        """End training, and block until the peer has left, which it does after `timeout_s` seconds at the latest."""
        if self.components is not None and not self.has_left:
            self._check_thread()
            if timeout_s is not None:
                self._call_soon(partial(self._loop.call_later, timeout_s, self.stopping.set))
            self._is_awaited = True
            self.components.replica.end_loop()
            self.wait_for_turn()

    def end_run(self) -> None:
        """End the run for all peers if this is the organizer's peer, and then `finish`."""
        if self.has_left:
            return
        self._check_thread()
        try:
            if not is_organizer(self.home, self.run):
                raise ConfigError("only the organizer's script can end the run for all")
            self.ask_members(self._sign_end)
        except ConfigError as error:
            logger.warning(
                f"this peer ends only its own loop, and follows the others until they have finished: {error}"
            )
        self._parts.replica.queue.serve()
        self.finish()

    async def _sign_end(self, members: MemberList) -> None:
        replica = self._parts.replica
        status = replica.status
        is_confirmed = await members.amendments.synchronize(members.network)
        await asyncio.to_thread(sign_end, self.home, self.run, status.round, status.tokens, is_confirmed)
        await members.refresh_amendment()
        self._apply_amendment()
        replica.queue.send("end", partial(replica.follow_round, status.round + 1))  # It skips the rest of the round.
        logger.info("the script has ended the run for all peers; to continue it, run: peer run amend --rounds N")

    def stop(self) -> None:
        """Ask the peer to leave the swarm. This method can be called from any thread."""
        self._call_soon(self.stopping.set)

    def request_checkpoint(self) -> Future[None]:
        """Queue a checkpoint, which is written in the background. The result is done once the state has been copied."""

        def stage() -> None:
            if self._parts.replica.weights_status == "trained":
                self._parts.checkpoints.save_in_background(self._parts.replica.capture())

        if self.phase.is_active:
            return self._parts.replica.queue.post(stage)
        nothing: Future[None] = Future()  # A peer saves whenever it ceases to be active.
        nothing.set_result(None)
        return nothing

    def wait_left(self, timeout_s: float) -> None:
        """Wait until the peer has left after `stop`, without running its commands in this thread."""
        with suppress(TimeoutError):
            self._stopped.exception(timeout_s)

    def close(self, error: BaseException | None) -> None:
        """Leave the swarm, save a checkpoint, and log the stop event.

        If `error` is None, the node's exception is re-raised here.
        """
        with self._attaching:
            self._is_closing = True
        self.stop()
        failure: BaseException | None = error if isinstance(error, Exception) else None
        if (components := self.components) is not None:
            queue = components.replica.queue
            queue.wake()
            try:
                queue.serve_until(self._stopped.done)
                with queue.owner:  # Another thread may still be staging a checkpoint.
                    # Drain the queue so that no job from a cancelled caller runs after the home directory is unlocked.
                    queue.serve()
                    components.checkpoints.flush()
            except RuntimeError as failed:
                if not find_gpu_loss(components.replica.device):
                    raise
                failure = failed
                self._call_soon(self._gpu_lost.set)
                components.checkpoints.flush()  # What has been copied to the CPU is intact.
            finally:
                components.checkpoints.close()
        with suppress(Exception):
            runtime.wait(self._stopped)
        failure = self._stopped.exception() or failure
        if failure is not None and components is not None and (loss := find_gpu_loss(components.replica.device)):
            failure = loss
            self._is_saved = False
        if failure is not None:
            detail = str(failure) if isinstance(failure, PeerError) else repr(failure)
            self.end = Stop(self._round, "error", detail, self._is_saved, self.verdict.outcome.value)
        assert self.end is not None
        self.events.write(self.end)
        if error is None and failure is not None:
            raise failure

    def log_round(self, stats: RoundStats) -> None:
        """Log the round that the replica has just completed. Call this method on the training thread."""
        replica = self._parts.replica
        averager = self._parts.averager
        members = self.members
        info = self.info
        losses = [(member.claims.loss, member.round) for member in members.live if member.claims.loss is not None]
        event = Round(
            round=replica.clock.round,
            rounds=replica.clock.expected_rounds,
            peers=members.count,
            others_loss=median(loss for loss, _ in losses) if losses else None,
            others_round=median_low(round for _, round in losses) if losses else None,
            stall_s=averager.take_stall_s(),
            gain=replica.outer.gain,
            lr_scale=replica.outer.swarm_lr_scale,
            max_step_scale=replica.outer.max_step_scale,
            target_divergence=replica.outer.target_divergence,
            sweep_s=replica.sweep_s if members.count and replica.sweep_s < math.inf else None,
            sent_bits_per_s=8 * averager.take_sent_bytes() / max(stats.seconds, 1e-6),
            allowance_bits_per_s=averager.pacer.allowance,
            work_share=replica.work_share,
            swarm_tokens=replica.state.tokens,
            epoch=info.epoch(replica.state.tokens),
            micro_batch=info.micro_batch,
            data_wait_s=info.data_wait_s,
            bad_rows=info.bad_rows,
            relayed_bytes=members.network.relayed_bytes,
            **(asdict(forecast) if (forecast := replica.swarm.forecast(replica.sweep_s)) else {}),
            **asdict(stats),
            **asdict(averager.counts),
        )
        self.events.write(event)
        info.data_wait_s = 0.0

    def _check_thread(self) -> None:
        if runtime.current().thread_id() == self._loop_thread:
            raise ConfigError("this would block the swarm's event loop; train in a thread, or use a plain `with`")

    def _call_soon(self, function: Callable[[], object]) -> None:
        """Schedule a function on the event loop from any thread. Nothing happens if the loop has been closed."""
        with suppress(RuntimeError):
            self._loop.call_soon_threadsafe(function)

    # ------------------------------------------------------------------ the replica

    @property
    def _parts(self) -> Components:
        assert self.components is not None
        return self.components

    @property
    def _has_final_model(self) -> bool:
        """Whether no other model can replace this peer's. An auxiliary peer outlives loops that have ended early."""
        replica = self._parts.replica
        if replica.is_auxiliary:
            return self.members.is_finisher(replica.summary)
        return replica.stage is Stage.FINAL and replica.status.generation >= self.members.amendment.generation

    @property
    def _awaits_rollback(self) -> bool:
        return self.members.amendment.generation > self._parts.replica.status.generation

    @property
    def _round(self) -> int:
        return 0 if self.components is None else self.components.replica.status.round

    async def _save(self) -> None:
        """Save a checkpoint, wait until it is on disk, and release cached memory."""
        parts = self._parts

        def save(_: object) -> bool:
            if parts.replica.weights_status != "trained" or parts.replica.stage is Stage.FINAL:  # See `Ending`.
                parts.checkpoints.flush()
                return True
            state = parts.replica.capture()
            is_saved = parts.checkpoints.save(state if all_finite(state.weights) else reset_to_anchor(state))
            if parts.replica.device.type == "cuda":
                torch.cuda.empty_cache()
            release_freed_memory()
            return is_saved

        was_saved = self._is_saved
        self._is_saved = bool(await run_until(self._gpu_lost, parts.replica.queue.run(save)))
        if was_saved and not self._is_saved:
            logger.warning("left the swarm without saving; progress since the last checkpoint will be lost on exit")

    def _apply_amendment(self) -> None:
        """Send the latest amendment to the replica, and log an event if anything has changed."""
        if self.members.amendment.needs_other_release:  # Its terms are meant for that release.
            self._changed.notify()
            return
        previous = self._amendment
        self._amendment = amendment = self.members.amendment
        unannounced = {name: getattr(amendment, name) for name in ("version", "start_s", "clock_error_s")}
        if replace(previous, **unannounced) != amendment:
            replica = self._parts.replica
            replica.queue.send("amendment", partial(replica.amend, amendment))
            self._parts.averager.abandon_refused()
            self.members.network.set_access(amendment.access)
            if self._start is None and amendment == Amendment(access=amendment.access, **unannounced):
                return  # Every new run has such an amendment.
            rounds = self.run.expected_rounds(amendment, replica.status.round, replica.status.tokens)
            detail = amendment.describe(self.run.rounds, self.run.tokens)
            self.events.write(Amended(amendment.version, rounds, detail, self._shared_link))

    def _find_better_shard(self) -> int | None:
        """Return a free shard if this peer has to yield its own, provided that all peers are known or most are free."""
        members = self.members
        if not (members.knows_all or 2 * members.count < self.run.shards):
            return None
        shards = {member.peer_id: member.shard for member in members.trainers}
        return resolve_conflict(members.peer_id, self._parts.replica.status.shard, self.run.shards, shards)

    # ------------------------------------------------------------------ what other peers see

    def _annotate(self, claims: Claims) -> Claims:
        return replace(claims, alarms=encode_alarms(self.events.alarms), has_own_data=self.info.has_own_data)

    def _find_position(self) -> tuple[int, int]:
        status = self._parts.replica.status
        return status.round, status.shard

    def _count_missing_peers(self) -> int:
        status = self._parts.replica.status
        has_begun = (
            status.tokens or status.stage > Stage.TRAINING or any(each.summary.tokens for each in self.members.live)
        )
        if has_begun or self._parts.replica.is_auxiliary:
            return 0
        return max(0, (self.config.peers or self.run.peers or 1) - 1 - self.members.count)

    def _check_available(self) -> Refusal | None:
        """Return a `Refusal` if this peer is currently excluded by the user's settings or by the access list."""
        refusal = self._availability.check(runtime.local_time())
        if refusal is not None or not self.members.amendments.refreshed:
            return refusal
        amendment = self.members.amendment
        if amendment.needs_other_release and self.components and self.components.replica.is_auxiliary:
            return Refusal("version", describe_needed_release(amendment.release or "", is_auxiliary=True))
        # An older access list might admit peers that the organizer has since excluded.
        if self._is_invitation_unknown:
            return Refusal("uninvited", "no peer has confirmed this invitation; ask the organizer to start a peer")
        return self.members.check_access(self.members.peer_id)

    async def _check_invitation_only(self) -> None:
        """Raise `ConfigError` if the run is not invitation-only."""
        await self._gate.wait()  # until an invited peer has an access list that is as recent as its invitation
        if not self._access.is_invitation_only:
            raise ConfigError("the run is not invitation-only; the organizer can run: peer run amend --invitation-only")

    @property
    def _access(self) -> AccessList:
        return self.members.amendment.access

    @property
    def _has_invitation(self) -> bool:
        return self.home.invited.exists()

    @property
    def _is_invitation_unknown(self) -> bool:
        return self._has_invitation and self.members.peer_id not in self._access.invited

    @property
    def _may_share_link(self) -> bool:
        is_invited = self.members.peer_id in self._access.invited and not is_organizer(self.home, self.run)
        return not (self._access.is_invitation_only or self._has_invitation or is_invited)

    @property
    def _shared_link(self) -> str:
        return str(self.link) if self._may_share_link else ""

    def _check_active(self) -> Refusal | None:
        """Return None if this peer is active, or a `Refusal` to send to other peers if it is not."""
        if self.phase.is_active:
            return None
        if (refusal := self._gate.refusal) is not None:
            return Refusal(refusal.reason, "this peer has left the swarm temporarily; try another peer")
        if self.phase is Phase.LEAVING:
            return Refusal("stopping", "this peer is leaving the swarm; try another peer")
        return Refusal("starting", "this peer is not ready yet; try another peer")

    # ------------------------------------------------------------------ what the user sees

    def _enter(self, phase: Phase) -> None:
        self.phase = phase
        logger.debug("entering the phase '%s'", phase)
        self._health.check(phase, self.components)
        self._changed.notify()

    def _report_pause(self, why: Refusal | None) -> None:
        self.members.network.set_paused(why is not None)
        if why is not None:
            self._enter(Phase.PAUSED)
            self.events.write(Pause(self._round, why.reason, why.detail))
        elif self.components is not None:
            self._enter(Phase.SYNCING)

    def _announce_start(self, how: str) -> None:
        """Log the `start` event, and then how other peers can reach this one."""
        network = self.members.network
        config = self.config
        if how == "fresh-alone" and config.bootstrap and not is_organizer(self.home, self.run):
            logger.warning(
                "no other peers are online for this run, so training starts at round 0. If the run has already been "
                "trained, this peer will load the existing model when another peer reconnects."
            )
        if not self.run.organizer:
            logger.info(
                "this run has no organizer, so nobody can block a member or roll back what it does on purpose; train "
                "only with people whom you trust"
            )
        replica = self._parts.replica
        self._start = Start(
            peer_id=self.members.peer_id,
            run_id=self.run.run_id,
            name=self.run.name,
            model=self.info.model,
            parameters=self.info.parameters,
            device=str(replica.device),
            dtype=self.info.dtype,
            processes=self.info.processes,
            unit=self.run.unit,
            round=replica.status.round,
            rounds=replica.status.expected_rounds,
            how=how,
            addresses=tuple(map(location_of, network.addresses)),
            bootstraps=network.bootstraps,
            link=self._shared_link,
            pid=os.getpid(),
            version=__version__,
            max_upload=config.max_upload,
            max_download=config.max_download,
            quota=config.quota,
            is_auxiliary=replica.is_auxiliary,
        )
        self.events.write(self._start)
        self._health.check_network()
        self._announce_link()

    def _announce_link(self) -> None:
        """Log the join command, unless other peers can use the link that this peer has used."""
        is_isolated = self.members.network.is_isolated
        link = self.link
        if self._access.is_invitation_only and is_organizer(self.home, self.run):
            logger.info("this run is invitation-only; get a link with: peer run invite NAME%s", self.home.option)
        elif self._may_share_link and (self.config.link is None or is_isolated):
            if is_isolated:
                logger.info(
                    "No bootstrap node is reachable, so this peer starts its own swarm. It keeps retrying, and the "
                    "swarms merge once a node answers"
                )
            if self.members.network.bootstraps:
                logger.info("the join link %s", describe_scope(link.bootstraps))
            if self.info.install_command:
                logger.info("others can install this version with:\n  %s", self.info.install_command)
            logger.info("other peers can join with:\n  %s", self.info.join_command.format(link))

    def _describe_end(self, is_finished: bool) -> Stop:
        verdict = self.verdict
        if self._start is None:
            if verdict.outcome is Outcome.ONE_MODEL:
                detail = f"all {self._round} rounds were already completed"
                return Stop(self._round, "finished", detail, self._is_saved, verdict.outcome.value)
            return Stop(self._round, "signal", "stopped before training began", self._is_saved, verdict.outcome.value)
        status = self._parts.replica.status
        if status.stage in (Stage.FOLLOWING, Stage.ENDED):
            logger.warning("%s", verdict.detail)
        detail = f"at round {status.round}" + (f" of {status.expected_rounds}" if status.expected_rounds else "")
        if not self._is_saved:
            detail += f", which could not be saved; {self._parts.checkpoints.fallback}"
        reason = "finished" if is_finished or status.stage >= Stage.UNCONFIRMED else "signal"
        return Stop(status.round, reason, detail, self._is_saved, verdict.outcome.value)
