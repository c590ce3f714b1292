"""The life of a peer, as one coroutine on the swarm's event loop.

    connect ─► join ─► train ─► finish ─► serve ─► leave
                         ▲                           │
                         └───────── resume ◄─────────┘   after a pause, to catch up, or to replace non-finite weights

Each phase owns its tasks, and the failure of any task fails the peer. Stopping a peer cancels the coroutine, which
leaves the swarm and saves a checkpoint on its way out. Every way out ends with a `Stop` event that has a verdict.

The life cycle never changes the model itself. It sends commands to the replica's queue, and the training thread runs
them between two steps (see `peer.node.node`).
"""

import asyncio
import itertools
import logging
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import replace
from functools import partial

import torch

from peer.errors import ConfigError, PeerError, Refusal
from peer.events import Pause, Resume, Stop, TaskInfo
from peer.membership.member_list import MemberList
from peer.membership.shards import choose_shard, resolve_conflict
from peer.net.base import describe_isolation
from peer.net.records.alarm_mask import encode_alarms
from peer.net.records.member import Claims
from peer.net.version_skew import describe_needed_release
from peer.node.access import OwnAccess
from peer.node.announcer import Announcer
from peer.node.availability import Availability
from peer.node.clock_check import correct_start
from peer.node.components import Components
from peer.node.config import SwarmConfig
from peer.node.ending import AWAITS_ROLLBACK
from peer.node.gate import AvailabilityGate
from peer.node.health import HealthMonitor
from peer.node.new_run import host_new_run
from peer.node.phase import TICK_S, Phase
from peer.node.request_server import RequestServer
from peer.node.verdict import Outcome, Verdict
from peer.node.waits import TrainingWaits
from peer.progress.stage import Stage
from peer.replica.checkpoints import checkpoint_list
from peer.replica.outer_step import reset_to_anchor
from peer.replica.state import all_finite
from peer.run.amendment import MAX_ROUNDS, Amendment
from peer.run.organizer import is_organizer, sign_end
from peer.statesync.run_config import MAX_POLL_S, QUIET_ATTEMPTS
from peer.system import runtime
from peer.system.cpu import release_freed_memory
from peer.system.event_log import EventLog
from peer.system.home import Home
from peer.system.progress import activity
from peer.system.tasks import Notifier, background, cleaning_up, run_to_completion, run_until
from peer.system.units import duration

BOOTSTRAP_TIMEOUT_S = 30.0
"""Time after which a new peer that reaches no bootstrap node goes on without one."""

LONG_SYNC_S = 10.0
"""Time after which a peer that is still catching up checks whether an even further model is offline."""

LAST_LOOKUP_S = 1.0
"""Time for which a peer that leaves looks for other holders of the model."""

MIN_SUSPEND_S = 30.0
"""Shortest suspend after which a peer looks for the latest model before it trains on."""

MAX_SHARD_CHANGES = 4
"""Limit between two pauses. A change restarts reading, so false claims could make this peer repeat its data."""

logger = logging.getLogger(__name__)


class LifeCycle:
    """Takes a peer through its phases. It must be created on the swarm's event loop, and starts at once.

    Attributes:
        phase: What the peer is doing.
        components: The replica and its services. `Node.attach` sets them.
        pause_hooks: Functions that are called on the event loop whenever the peer pauses or leaves.
        changed: Notifies of changes to the phase, the member list and the replica's status.
        is_awaited: Whether the script waits in `Node.finish` for the model, so that the peer does not stay to serve it.
        is_saved: False if the last attempt to save a checkpoint has failed.
        gpu_lost: Event that is set once no command can run anymore.
        stopping: Event that is set once the peer has begun to leave for good.
        connected: Done once the network is up, or the peer has stopped.
        stopped: Done once the peer has left. It holds the exception that has ended the peer, if any.
        end: The `Stop` event that records why the peer left, or None if the peer is still running.
    """

    def __init__(self, home: Home, config: SwarmConfig, members: MemberList, events: EventLog, info: TaskInfo) -> None:
        self.run = members.definition
        self.home = home
        self.config = config
        self.members = members
        self.events = events
        self.info = info
        self.phase = Phase.PAUSED
        self.components: Components | None = None
        self.pause_hooks: list[Callable[[], None]] = []
        self.changed = Notifier()
        self.is_awaited = False
        self.is_saved = True
        self.gpu_lost = asyncio.Event()
        self.stopping = asyncio.Event()
        self.connected: Future[None] = Future()
        self.stopped: Future[None] = Future()
        self.end: Stop | None = None
        self.availability = Availability(config, home)
        self.access = OwnAccess(home, config, members)
        self.announcer = Announcer(home, config, members, events, info, self.access)
        self._gate = AvailabilityGate(self._check_available, self._report_pause)
        self._waits = TrainingWaits(members, events, config.peers, self.changed, partial(self._enter, Phase.WAITING))
        self._health = HealthMonitor(members, events, is_organizer=is_organizer(home, self.run))
        self._requests = RequestServer(home, members, events, self._check_active)
        members.annotate = self._annotate
        self._is_behind = False  # Training has to stop until this peer has looked for a model that is ahead.
        self._amendment = Amendment()
        self._last_round = MAX_ROUNDS
        self._main = asyncio.create_task(self._run())

    # ------------------------------------------------------------------ the phases

    async def _run(self) -> None:
        try:
            try:
                async with background(self._watch(), self._host_new_run()):
                    is_finished = await run_until(self.stopping, self._live())
                if not self.is_saved:  # Space may have been freed during a pause.
                    await self._save()
            finally:
                self.stopping.set()
                await self.members.network.close()
            self.end = self.announcer.describe_end(self.components, self.verdict, bool(is_finished), self.is_saved)
            self.stopped.set_result(None)
        except BaseException as error:  # noqa: BLE001  the training thread receives it
            self.stopped.set_exception(error)
        if not self.connected.done():
            self.connected.set_result(None)
        self.changed.notify()
        if self.components is not None:
            self.components.replica.queue.wake()

    async def _live(self) -> bool:
        """Pass through all phases, and return True. The caller cancels this coroutine to stop the peer."""
        await self._gate.wait()
        await self._connect()
        await self.changed.wait_for(lambda: self.components)  # The script has been loading the model.
        await self.access.fetch_amendment()
        await self._check_release()
        self._apply_amendment()
        checks = [correct_start(self.home, self.run, self.members)] if is_organizer(self.home, self.run) else []
        async with background(self._follow_amendments(), self._follow_release(), *checks):
            if self.config.invitation_only:
                await self._check_invitation_only()
            how = await self._join()
            if self._parts.replica.stage is Stage.FINAL and not self.config.serve:
                return True
            self.announcer.log_start(how, self._parts.replica)
            self._health.check_network()
            self.announcer.log_link()
            while not await self._take_part():
                await self._resume()
        return True

    async def _connect(self) -> None:
        self._enter(Phase.STARTING)
        self.members.network.set_access(self.members.amendment.access)
        with activity("starting the network"):
            await self.members.network.start(self._requests.serve)
        self.connected.set_result(None)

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
            self.members.listeners += [self._parts.ending.observe_members, self.changed.notify]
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
        async with cleaning_up(self._leave), background(membership, *services, self._follow_swarm()):
            try:
                return bool(await run_until(self._gate.closed, self._train_and_finish()))
            finally:
                self._enter(Phase.LEAVING)
                for hook in self.pause_hooks:
                    hook()

    async def _train_and_finish(self) -> bool:
        """Return True once this peer has nothing left to do, or False if it needs other weights."""
        replica = self._parts.replica
        while True:
            await self._train()
            if self._is_behind:  # Catching up needs the training thread, and the others wait only for a member.
                await replica.queue.run(lambda _: None)
            if replica.status.weights == "missing" or self._is_behind:
                return False
            if replica.stage is Stage.TRAINING:  # The peer was asked to train only some of the rounds.
                return True
            await self._finish()
            if replica.stage >= Stage.UNCONFIRMED and self.config.serve and not self.is_awaited:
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
        await self._waits.wait_for_peers(replica)
        absence.check(is_arriving=True)
        while not is_over():
            if self._waits.awaits_rollback(replica):
                if not await self._waits.wait_for_rollback(self._parts, is_over):
                    return
                continue
            if wait := absence.check():
                await self._waits.wait_for_absent_peers(absence, wait, is_over)
                continue
            self._enter(Phase.TRAINING)
            replica.queue.send("turn", partial(replica.release, self._last_round))
            try:
                # Steps spend the share without a notification.
                while not (is_over() or self._waits.awaits_rollback(replica) or absence.check()):
                    await self.changed.wait(TICK_S if self.run.exchange.is_throttled else None)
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
            await self.changed.wait_for(lambda: self._parts.replica.stage < Stage.UNCONFIRMED)

    async def _leave(self) -> None:
        async def save_and_withdraw() -> None:
            await asyncio.gather(self._save(), self._withdraw())

        await run_to_completion(save_and_withdraw())

    async def _withdraw(self) -> None:
        """Publish a tombstone, and tell the user if an unfinished model goes offline with this peer."""
        members = self.members
        own = self._parts.replica.summary
        await members.withdraw(own)
        if own.weights != "trained" or own.stage >= Stage.UNCONFIRMED or self._is_behind:
            return
        with suppress(TimeoutError, PeerError):  # The others may have left at the same time.
            await asyncio.wait_for(members.refresh(), LAST_LOOKUP_S)
        self.announcer.warn_if_last_holder()

    async def _resume(self) -> None:
        """Replace non-finite weights, wait until the peer is available again, and catch up with the swarm."""
        if self._parts.replica.status.weights == "missing":
            self._enter(Phase.SYNCING)
            await self._parts.replacer.recover(self._parts.sync.catch_up)
        if self._gate.closed.is_set():
            began_s = runtime.monotonic()
            await self._gate.run(self._catch_up)
            self.events.write(Resume(self.round, runtime.monotonic() - began_s))
        elif self._is_behind:
            self._enter(Phase.SYNCING)
            await self._gate.run(self._catch_up)

    # ------------------------------------------------------------------ waits and background tasks

    async def _reach_bootstrap(self) -> None:
        """Warn if no bootstrap node answers, and wait for one unless this peer can resume from a checkpoint."""
        network = self.members.network
        if not network.is_isolated:
            return
        logger.warning(describe_isolation(network))
        if checkpoint_list.newest(self.home.path) is None:
            logger.info("No bootstrap node is reachable; retrying for %.0f s", BOOTSTRAP_TIMEOUT_S)
            await self.changed.wait_for(lambda: not network.is_isolated, BOOTSTRAP_TIMEOUT_S)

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
                if self.home.lease.lost:
                    raise self.home.lease.lost_error()
                self.home.lease.renew()
                new_bytes = self.members.network.transferred_bytes - counted_bytes
                counted_bytes += new_bytes
                if self.availability.count_traffic(new_bytes):
                    await asyncio.to_thread(self.availability.save_traffic)
                self._gate.update()
                self._health.check(self.phase, self.components, TICK_S)
                if self.phase in (Phase.STARTING, Phase.WAITING):  # The network does not announce new connections.
                    self.changed.notify()
        finally:
            self.availability.save_traffic()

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
        self.changed.notify()

    async def _host_new_run(self) -> None:
        if self.home.new_run.exists():
            await self.changed.wait_for(self.connected.done)
            await host_new_run(self.home, self.members, lambda: self.announcer.has_started)

    async def _follow_amendments(self) -> None:
        members = self.members
        await members.amendments.follow(members.network, lambda: members.admitted, self._apply_amendment)

    async def _follow_release(self) -> None:
        while True:
            await self._check_release()
            await self.changed.wait()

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
            await self.changed.wait()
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
            if not (self._has_final_model or self._is_behind):  # Leaving to catch up would discard the download.
                min_stage = Stage.TRAINING if is_responsive else Stage.UNCONFIRMED
                if await parts.sync.poll(min_stage, can_wait=is_responsive and self._can_stop_training):
                    self._stop_to_catch_up()
            if parts.replica.status.revision != revision:
                parts.averager.matchmaker.retry_partners()
                await parts.ending.recognize_final_model()
            await parts.ending.reconsider()

    # ------------------------------------------------------------------ for `Node`

    @property
    def is_leaving(self) -> bool:
        """Whether the peer is about to pause or stop, so that long jobs should be cancelled."""
        return self.stopping.is_set() or self._gate.closed.is_set()

    @property
    def verdict(self) -> Verdict:
        """The verdict if the peer were to leave now."""
        if self.components is None:
            return Verdict(Outcome.UNFINISHED, "this peer left before training began")
        return AWAITS_ROLLBACK if self._waits.has_missed_rollback else self.components.ending.verdict

    async def open(self) -> None:
        """Wait until the peer is available or has stopped, so that the script does not load its model too early."""
        await self.changed.wait_for(lambda: self.phase is not Phase.PAUSED or self.stopped.done())

    def accept_requests(self) -> None:
        """Go on once `components` has been set."""
        self._requests.attach(self._parts)
        self.changed.notify()

    async def sign_end(self) -> None:
        """End the run for all peers with the organizer's key."""
        members = self.members
        replica = self._parts.replica
        status = replica.status
        is_confirmed = await members.amendments.synchronize(members.network)
        await asyncio.to_thread(sign_end, self.home, self.run, status.round, status.tokens, is_confirmed)
        await members.refresh_amendment()
        self._apply_amendment()
        replica.queue.send("end", partial(replica.follow_round, status.round + 1))  # It skips the rest of the round.
        logger.info("the script has ended the run for all peers; to continue it, run: peer run amend --rounds N")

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
    def round(self) -> int:
        """The number of completed rounds, or 0 without a replica."""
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

        was_saved = self.is_saved
        self.is_saved = bool(await run_until(self.gpu_lost, parts.replica.queue.run(save)))
        if was_saved and not self.is_saved:
            logger.warning("left the swarm without saving; progress since the last checkpoint will be lost on exit")

    def _apply_amendment(self) -> None:
        """Send the latest amendment to the replica, and log an event if anything has changed."""
        if self.members.amendment.needs_other_release:  # Its terms are meant for that release.
            self.changed.notify()
            return
        previous = self._amendment
        self._amendment = amendment = self.members.amendment
        unannounced = {name: getattr(amendment, name) for name in ("version", "start_s", "clock_error_s")}
        if replace(previous, **unannounced) != amendment:
            replica = self._parts.replica
            replica.queue.send("amendment", partial(replica.amend, amendment))
            self._parts.averager.abandon_refused()
            self.members.network.set_access(amendment.access)
            # Every new run has an amendment with only an access list.
            if self.announcer.has_started or amendment != Amendment(access=amendment.access, **unannounced):
                self.announcer.log_amendment(amendment, replica.status)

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

    def _check_available(self) -> Refusal | None:
        """Return a `Refusal` if this peer is currently excluded by the user's settings or by the access list."""
        refusal = self.availability.check(runtime.local_time())
        if refusal is not None or not self.members.amendments.refreshed:
            return refusal
        amendment = self.members.amendment
        if amendment.needs_other_release and self.components and self.components.replica.is_auxiliary:
            return Refusal("version", describe_needed_release(amendment.release or ""))
        return self.access.check()

    async def _check_invitation_only(self) -> None:
        """Raise `ConfigError` if the run is not invitation-only."""
        await self._gate.wait()  # until an invited peer has an access list that is as recent as its invitation
        if not self.members.amendment.access.is_invitation_only:
            raise ConfigError("the run is not invitation-only; the organizer can run: peer run amend --invitation-only")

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
        self.changed.notify()

    def _report_pause(self, why: Refusal | None) -> None:
        self.members.network.set_paused(why is not None)
        if why is not None:
            self._enter(Phase.PAUSED)
            self.events.write(Pause(self.round, why.reason, why.detail))
        elif self.components is not None:
            self._enter(Phase.SYNCING)
