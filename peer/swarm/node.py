"""Manages the life cycle of a peer on the swarm's event loop.

    wait until available ─► connect ─► find a state ─► [ train ∥ average ∥ follow the swarm ∥ publish ] ─► leave ─► …

The stages in brackets form an active period. An active period ends when the run is over, when the peer is asked to
stop, or when the user's settings or the access list exclude the peer. The node never changes the model itself. It posts
jobs to the replica's queue, and the training thread runs them in `Node.wait_for_turn`. Outside of active periods,
`Node.wait_for_turn` also blocks the training thread.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import threading
import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import asdict, replace
from datetime import datetime
from functools import partial
from statistics import median
from typing import Any

import torch

from peer import __version__
from peer.averaging.averager import Averager
from peer.core.amendment import MAX_ROUNDS
from peer.core.member import Claims
from peer.core.state import State
from peer.errors import ConfigError, PeerError, Refusal
from peer.membership.amendment_store import AmendmentStore
from peer.membership.duplicates import watch_for_duplicates
from peer.membership.member_list import MemberList
from peer.membership.organizer import is_organizer
from peer.membership.shards import choose_shard
from peer.monitoring.event_log import EventLog
from peer.monitoring.events import (
    Activity,
    Alarm,
    Amended,
    Pause,
    ReachabilityChange,
    Resume,
    Round,
    Start,
    Stop,
    TaskInfo,
)
from peer.net.addresses import location_of
from peer.net.base import IncomingStream, Network, Reachability, cancel_tasks, wait_for_event
from peer.net.dht_time import clock_warning
from peer.net.join_link import JoinLink
from peer.net.limits import FIRST_MESSAGE_TIMEOUT_S
from peer.replica.checkpointer import Checkpointer
from peer.replica.replica import Replica
from peer.replica.validator import Validator
from peer.run import Run
from peer.statesync.run_config import RunConfigServer
from peer.statesync.server import StateServer
from peer.statesync.state_manager import StateManager
from peer.statesync.sync import StateSync
from peer.storage import checkpoint
from peer.storage.home import Home
from peer.storage.traffic import MonthlyTraffic
from peer.swarm.activity import ActivityReporter
from peer.swarm.availability import Availability, Gate, GpuYieldPolicy, run_until
from peer.swarm.config import SwarmConfig
from peer.swarm.request_server import RequestServer
from peer.system import gpu_usage
from peer.system.cpu import release_freed_memory
from peer.system.profiling import profiled
from peer.system.progress import activity
from peer.units import counted

TICK_S, POLL_S = 1.0, 0.02
FLUSH_S, MAX_STRAGGLER_S = 10.0, 300.0
BOOTSTRAP_TIMEOUT_S = 30.0
"""Timeout for reaching a bootstrap node, in seconds.

If the timeout expires, a new peer starts training alone. Any progress that it makes on its own is discarded if it later
connects to the swarm.
"""

EXCHANGE_GRACE_S = 1.5
TASK_GRACE_S = 1.0
MAX_SHARD_CHANGES = 4
"""Limit per active period. A change restarts reading, so repeated false claims would make this peer repeat its data."""

logger = logging.getLogger(__name__)


class Node:
    """Connects a replica to the other peers of its run. A node must be created on the swarm's event loop.

    Attributes:
        stopping: Event that is set once the peer is shutting down.
        is_online: Whether the network has started.
        is_run_over: Whether the end of the run has caused the peer to leave the swarm or prevented it from joining.
        end: The `Stop` event that records why the peer left, or None if the peer is still running. After a failure,
            this attribute is not set until `close` is called.
    """

    replica: Replica

    def __init__(
        self, run: Run, home: Home, config: SwarmConfig, network: Network, events: EventLog, info: TaskInfo
    ) -> None:
        self.run, self.events = run, events
        self._config, self._home, self._network, self._info = config, home, network, info
        self._loop, self._thread = asyncio.get_running_loop(), threading.current_thread()
        self.members = MemberList(network, run, AmendmentStore(run, home.amendment(run.run_id)), home.swarm)
        self._run_config = RunConfigServer(run)
        self._traffic = MonthlyTraffic(home.traffic)
        self._availability = Availability(config, home, self._traffic)
        self._gate = Gate(self._check_available, self._report_gate)
        self.stopping, self._opened, self._attached = self._gate.stopping, asyncio.Event(), asyncio.Event()
        self.is_online = self.is_run_over = self._has_replica = self._is_training = self._is_closing = False
        self._last_round = MAX_ROUNDS
        self._tasks: list[asyncio.Task[None]] = []
        self.end: Stop | None = None
        self.checkpoints: Checkpointer | None = None
        self.pause_hooks: list[Callable[[], None]] = []
        self._main = asyncio.create_task(self._run())

    # ------------------------------------------------------------------ called by the training thread

    def attach(self, validator: Validator, capture: Callable[[], State]) -> None:
        """Attach a replica to this node and block until the replica's initial state is available.

        Args:
            validator: The validator that holds the replica to attach.
            capture: Function that returns the complete state for a checkpoint.
        """
        if self._has_replica:
            raise ConfigError("this swarm already has an optimizer; create a new peer.Swarm for each optimizer")
        config, run, home, events = self._config, self.run, self._home, self.events
        self.replica, self._has_replica = validator.replica, True
        validator.default_dataset = self.members.peer_id
        validator.epoch = lambda: self._info.epoch(self.replica.state.tokens)
        if config.yield_gpu and (gpu := gpu_usage.open_gpu(str(self.replica.device))):
            self._availability.gpu = GpuYieldPolicy(gpu)
        max_bytes = config.max_disk or run.disk_budget(sum(each.nbytes for each in self.replica.state.weights.values()))
        self.checkpoints = Checkpointer(home.path, run.run_id, events, max_bytes, lost=lambda: home.lost)
        self.manager = StateManager(validator, self.checkpoints, capture)
        self.averager = Averager(config.bandwidth, self.members, self.replica, events, self._block_advice())
        self.state_server = StateServer(self.replica, self.members, home.path)
        self.sync = StateSync(self.members, self.manager, home, events, self.averager.suspend)
        self._server = RequestServer(
            self.members, self._run_config, self.averager, self.state_server, self._check_active
        )
        self._call_soon(self._attached.set)
        self.wait_for_turn()
        was_stopped_early = self._main.done() and not (self._is_closing or self.replica.revision)
        if was_stopped_early and (loaded := checkpoint.load(home.path, run.run_id)):
            # Load the checkpoint, because the caller may export the model afterwards.
            self.replica.load_state(loaded.state)

    def wait_for_turn(self) -> None:
        """Run the queued jobs, and block until this peer may train or has left the swarm.

        Any exception raised by the node is re-raised here.
        """
        self.replica.queue.serve()
        while not (self._may_train() or self.has_left):
            self.wait_until(lambda: self._may_train() or self.has_left)
            self.replica.clock.begin_round()
        if self._main.done() and not self._is_closing:
            self._main.result()

    def wait_until(self, condition: Callable[[], bool]) -> None:
        """Run queued jobs until `condition` returns True or the node stops running."""
        while not (condition() or self._main.done()):
            if threading.current_thread() is self._thread:
                raise ConfigError("this would block the swarm's event loop; train in a thread, or use a plain `with`")
            if self._has_replica:
                self.replica.queue.serve()
            time.sleep(POLL_S)

    @profiled("end_round")
    def end_round(self) -> None:
        """Finish and log the round, and run validation and checkpointing if they are due."""
        replica, info = self.replica, self._info
        stats = replica.end_round()
        losses = [member.claims.loss for member in self.members.live if member.claims.loss is not None]
        event = Round(
            round=replica.clock.round,
            rounds=replica.clock.expected_rounds,
            peers=self.members.count,
            others_loss=median(losses) if losses else None,
            stall_s=self.averager.take_stall_s(),
            gain=replica.outer.gain,
            sweep_s=replica.sweep_s if self.members.count and replica.sweep_s < math.inf else None,
            sent_bits_per_s=8 * self.averager.take_sent_bytes() / max(stats.seconds, 1e-6),
            allowance_bits_per_s=self.averager.pacer.allowance,
            work_share=replica.work_share,
            swarm_tokens=replica.state.tokens,
            epoch=info.epoch(replica.state.tokens),
            micro_batch=info.micro_batch,
            data_wait_s=info.data_wait_s,
            bad_rows=info.bad_rows,
            relayed_bytes=self._network.relayed_bytes,
            **asdict(stats),
            **asdict(self.averager.counts),
        )
        self.events.write(event)
        info.data_wait_s = 0.0
        self._call_soon(self._observe_swarm)
        self.manager.end_round(stats.loss, self._gate.closed.is_set)

    def stop(self) -> None:
        """Ask the peer to leave the swarm. This method can be called from any thread."""
        self._call_soon(self._gate.stop)

    def close(self, error: BaseException | None) -> None:
        """Leave the swarm, save a checkpoint, and log the stop event.

        If `error` is None, any exception raised by the node is re-raised here.
        """
        self._is_closing = True
        self.stop()
        try:
            self.wait_until(bool)
            if self._has_replica:
                with self.replica.queue.owner:  # Another thread may still be staging a checkpoint.
                    # Drain the queue so that no job from a cancelled caller runs after the home directory is unlocked.
                    self.replica.queue.serve()
                    if self.checkpoints is not None:
                        self.checkpoints.flush()
        finally:
            if self.checkpoints is not None:
                self.checkpoints.close()
        if (failure := self._main.exception() or (error if isinstance(error, Exception) else None)) is not None:
            self.end = Stop(self._round, "error", str(failure) if isinstance(failure, PeerError) else repr(failure))
        assert self.end is not None
        self.events.write(self.end)
        if error is None:
            self._main.result()

    @property
    def has_left(self) -> bool:
        """Whether the peer has left the swarm. Once it has left, further training steps are ignored."""
        return self._is_closing or self._main.done()

    @property
    def link(self) -> JoinLink:
        """The join link, which contains the addresses of this peer and its bootstrap node."""
        return JoinLink.to(
            self.run.run_id, self.run.organizer, (*self._config.bootstrap[:1], *self._network.bootstraps[:1])
        )

    def _may_train(self) -> bool:
        replica = self.replica
        has_rounds_left = replica.clock.round < min(replica.clock.rounds, self._last_round)
        is_ready = replica.weights_status != "missing" and not (replica.is_final or self._awaited_peers())
        return self._is_training and has_rounds_left and is_ready

    def _awaited_peers(self) -> int:
        has_begun = self.replica.state.tokens or any(each.summary.tokens for each in self.members.live)
        return 0 if has_begun else max(0, (self._config.peers or self.run.peers or 1) - 1 - self.members.count)

    def _call_soon(self, function: Callable[[], None]) -> None:
        with suppress(RuntimeError):  # The event loop may already be closed.
            self._loop.call_soon_threadsafe(function)

    @property
    def _round(self) -> int:
        return self.replica.clock.round if self._has_replica else 0

    # ------------------------------------------------------------------ from start to end

    async def open(self) -> None:
        """Wait until the peer is available for training or has been stopped.

        Waiting prevents the caller from loading the model before the peer is allowed to train.
        """
        await run_until(self.stopping, self._opened.wait())

    async def _run(self) -> None:
        self._spawn(self._watch())
        try:
            end = await self._join() or await self._train()
        finally:
            self.stopping.set()
            await cancel_tasks(self._tasks)
            await self._network.close()
        for task in self._tasks:
            if not task.cancelled():
                task.result()
        self.end = end

    async def _join(self) -> Stop | None:
        """Connect to the swarm and obtain the initial state.

        Returns:
            None if training can start. Otherwise, a `Stop` event that explains why it cannot.
        """
        too_early, config, run = Stop(0, "signal", "stopped before training began"), self._config, self.run
        if not await self._gate.wait():
            return too_early
        saved = checkpoint.newest(self._home.path)
        self._opened.set()
        may_continue = run.organizer or config.serve or config.checkpoint
        may_be_over = saved is not None and saved.run_id == run.run_id and not may_continue
        if saved and may_be_over and run.is_over(self.members.amendment, saved.round, saved.tokens):
            self.is_run_over = True
            if await run_until(self.stopping, self._attached.wait()):
                await self.sync.load_checkpoint()
            return Stop(saved.round, "finished", f"all {saved.round} rounds were already completed")
        if not await run_until(self.stopping, self._connect()) or (how := await self._start()) is None:
            return too_early
        if how == "over":
            self.is_run_over, rounds = True, self.replica.clock.expected_rounds
            return Stop(rounds, "finished", f"all {rounds} rounds were already completed")
        if config.rounds:
            self._last_round = self._round + config.rounds
        self.events.write(self._start_event(how))
        reporter = ActivityReporter(self.replica, self.members, self.events, self._awaited_peers)
        self.pause_hooks.append(reporter.report_leaving)
        self._spawn(reporter.run(self._gate.closed.is_set))
        return None

    async def _train(self) -> Stop:
        """Alternate between training and pausing until the run ends or the peer is stopped."""
        clock, serve = self.replica.clock, self._config.serve
        while True:
            await self._take_part()
            if self.replica.weights_status == "missing":
                await run_until(self.stopping, self.sync.recover())
            elif clock.run_is_over and not serve:
                await run_until(self.stopping, self._follow_amendment())
            where = f"at round {clock.round}" + (f" of {clock.expected_rounds}" if clock.expected_rounds else "")
            self.is_run_over = self.sync.has_finished and (self.stopping.is_set() or not serve)
            if self.is_run_over or clock.round >= self._last_round:
                return Stop(clock.round, "finished", where)
            if self.stopping.is_set() or (self._gate.refusal is not None and not await self._pause()):
                return Stop(clock.round, "signal", where)

    # ------------------------------------------------------------------ starting

    async def _connect(self) -> bool:
        """Start the network while the caller loads the model, since each can take several seconds."""
        await self._network.start(self._serve)
        self.is_online = True
        return await self._attached.wait()

    async def _serve(self, stream: IncomingStream) -> None:
        """Serve an incoming stream once the model is loaded.

        The stream is ignored if the model is not loaded within `FIRST_MESSAGE_TIMEOUT_S` seconds.
        """
        if await wait_for_event(self._attached, FIRST_MESSAGE_TIMEOUT_S):
            await self._server.serve(stream)

    async def _start(self) -> str | None:
        """Join the swarm and return the result of `_find_state`, or None if the peer is asked to stop."""
        await self.members.refresh_amendment()
        self._apply_amendment()
        self._spawn(self.members.amendments.follow(self._network, lambda: self.members.live, self._apply_amendment))
        if checkpoint.newest(self._home.path) is None and not await self._gate.run(self._reach_bootstrap):
            return None
        await self.members.refresh()
        self.members.warn_of_other_versions()
        resumed = await self.sync.load_checkpoint(self._config.checkpoint)
        how = await self._gate.run(lambda: self._find_state(resumed))
        if how not in (None, "over"):
            self._log_link()
            if is_organizer(self._home, self.run) and not self.run.closed:
                self._spawn(watch_for_duplicates(self.members, self.run.definition_id))
        if how == "fresh-alone" and self._config.bootstrap:
            logger.warning(
                "no other peers are online for this run, so training starts at round 0. If the run has already been "
                "trained, this peer will load the existing model when another peer reconnects."
            )
        if not resumed:
            self.replica.state.shard = self._free_shard()
        return how

    async def _find_state(self, resumed: bool) -> str:
        """Return the source of the initial state (see `events.Start.how`), or "over" if the run has ended."""
        replica, sync = self.replica, self.sync
        if resumed and not replica.check_finite():
            await sync.recover()
        if replica.weights_status == "missing":
            await sync.download_initial_weights()
            return "caught-up"
        has_caught_up = await sync.catch_up()
        if self._config.link and not resumed:
            sync.check_same_model()
        if sync.has_finished and not self._config.serve:
            return "over"
        return (
            "caught-up" if has_caught_up else "resumed" if resumed else "fresh" if self.members.live else "fresh-alone"
        )

    async def _follow_amendment(self) -> None:
        """Before leaving a finished run, check whether the organizer has extended it or rolled it back."""
        await self.members.refresh_amendment()
        self._apply_amendment()
        if not self.sync.has_finished:
            await self.sync.catch_up()

    def _apply_amendment(self) -> None:
        """Apply the latest amendment and log an event if anything has changed."""
        clock, amendment = self.replica.clock, self.members.amendment
        previous, clock.amendment = clock.amendment, amendment
        if replace(previous, version=amendment.version) != amendment:
            self.averager.abandon_refused()
            detail = amendment.describe(self.run.rounds, self.run.tokens)
            self.events.write(Amended(amendment.version, clock.expected_rounds, detail))

    async def _reach_bootstrap(self) -> bool:
        """Wait briefly for a bootstrap node to respond."""
        end_s = time.monotonic() + BOOTSTRAP_TIMEOUT_S
        if self._network.is_isolated:
            for failure in self._network.bootstrap_failures:
                logger.warning(failure.detail)
            logger.info("No bootstrap node is reachable; retrying for %.0f s", BOOTSTRAP_TIMEOUT_S)
        while self._network.is_isolated and time.monotonic() < end_s:  # noqa: ASYNC110
            await asyncio.sleep(TICK_S)
        return True

    def _log_link(self) -> None:
        """Log the join command, unless this peer joined through a link that other peers can also use."""
        if self._config.link is None or self._network.is_isolated:
            why = "Peers" if self._config.bootstrap else "No bootstrap node was given; peers"
            if self._config.bootstrap and self._network.is_isolated:
                why = "No bootstrap node is reachable (still retrying), so this peer starts its own swarm; peers"
            logger.info("%s elsewhere can join with:\n  %s", why, self._info.join_command.format(self.link))

    # ------------------------------------------------------------------ an active period

    async def _take_part(self) -> None:
        """Run the training, averaging, state sync and publishing tasks until one ends or the peer must leave."""
        replica, state = self.replica, self.replica.state
        first = (self._supervise(not replica.clock.run_is_over), self.state_server.run(), self._follow())
        last = (self.averager.run(), self.members.run(lambda: (state.round, state.shard), self._claims))
        tasks = [asyncio.create_task(each) for each in (*first, *last, self._gate.closed.wait())]
        self._observe_swarm()
        self._is_training = replica.is_active = True
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            self._is_training = False
            for hook in self.pause_hooks:
                hook()
            await cancel_tasks(tasks[: len(first)], TASK_GRACE_S)
            await self.averager.close(EXCHANGE_GRACE_S)
            await cancel_tasks(tasks, TASK_GRACE_S)
            replica.is_active = False
        await asyncio.gather(replica.queue.run(lambda _: self._save_and_release()), self.members.withdraw())
        for task in tasks:
            if task.done() and not task.cancelled():
                task.result()  # Re-raise the task's exception, if any.

    async def _supervise(self, has_trained: bool) -> None:
        """Wait until this peer has finished training and serving the model, or until the weights become non-finite."""
        replica, clock = self.replica, self.replica.clock
        while replica.weights_status != "missing":
            if clock.run_is_over and has_trained:
                has_trained = False
                await self._end_run()
            elif clock.round >= self._last_round:
                return
            elif missing := self._awaited_peers():
                await self._wait_for_peers(missing)
            elif not clock.run_is_over:
                has_trained = True
                replica.is_final = False
                await asyncio.sleep(5 * POLL_S)
            elif self._config.serve or not self.sync.has_finished:
                # `has_finished` is False while the peer is waiting to download the weights for a rollback.
                await self._serve_final_model()
                has_trained = True
            else:
                return

    async def _wait_for_peers(self, missing: int) -> None:
        """Wait until the number of peers that are still needed to start training changes."""
        detail = f"waiting for {counted(missing, 'more peer')}; to start immediately, restart with --peers 1"
        self.events.write(Alarm("waiting", True, detail))
        exchanges = 0
        with activity(detail):
            while self._awaited_peers() == missing:
                await asyncio.sleep(POLL_S)
                # Refresh the member list after each exchange, because the partner may be the last peer to join and may
                # already be training.
                if exchanges < self.averager.counts.exchanges:
                    exchanges = self.averager.counts.exchanges
                    await self.members.refresh()
        if not self._awaited_peers():
            self.events.write(Alarm("waiting", False, "training begins"))

    async def _end_run(self) -> None:
        """Run the final averaging, then measure the validation loss.

        The final averaging removes most of the divergence between peers.
        """
        replica, clock = self.replica, self.replica.clock
        if self.run.exchange.per_round and self.members.live:
            logger.info("all rounds are done; running the final averaging")
            before = await replica.queue.run(self.manager.remember_model)
            await self._wait_for_stragglers()
            await replica.queue.run(lambda _: clock.begin_round())
            while clock.run_is_over and clock.elapsed_s < self.averager.final_averaging_s:  # noqa: ASYNC110
                await asyncio.sleep(POLL_S)
            if clock.run_is_over:
                self.averager.check_convergence()
                if before is not None:
                    await replica.queue.run(partial(self.manager.restore_if_better, before))
        if await replica.queue.run(lambda _: replica.check_finite()):
            await replica.queue.run(lambda cancelled: self.manager.validate(cancelled=cancelled))

    async def _wait_for_stragglers(self) -> None:
        """Wait up to `max_lag` rounds for peers that are still training, so that all peers end with the same model."""
        clock = self.replica.clock
        end_s = time.monotonic() + min(MAX_STRAGGLER_S, self.run.exchange.max_lag * clock.round_s)
        while clock.run_is_over and time.monotonic() < end_s:
            if not any(each.claims.tokens_per_s for each in await self.members.refresh()):
                return
            await asyncio.sleep(min(clock.round_s / 4, end_s - time.monotonic()))

    async def _serve_final_model(self) -> None:
        """Serve the saved weights until the run is extended or rolled back."""
        replica = self.replica
        logger.info("the run has finished; serving its model to other peers (press Ctrl-C to stop)")
        await replica.queue.run(lambda _: replica.finalize())
        await replica.queue.run(lambda _: self.manager.save())
        with activity(""):
            while replica.clock.run_is_over:  # noqa: ASYNC110
                await asyncio.sleep(5 * POLL_S)
        replica.is_final = False

    def _save_and_release(self) -> None:
        self.replica.is_final = False
        if not self.manager.save():
            logger.warning("left the swarm without saving; progress since the last checkpoint will be lost on exit")
        if self.replica.device.type == "cuda":
            torch.cuda.empty_cache()
        release_freed_memory()

    async def _follow(self) -> None:
        """Periodically resolve conflicts over data shards and check whether another peer has a better state."""
        changes = 0
        while True:
            await asyncio.sleep(TICK_S)
            shard = self.replica.state.shard
            # Change shards only if all peers are known or if most shards are free.
            can_move = self.members.knows_all or 2 * self.members.count < self.run.shards
            others = self.members.live if can_move and changes < MAX_SHARD_CHANGES else []
            if any(each.shard == shard and each.peer_id < self.members.peer_id for each in others):
                free = self._free_shard()
                if free not in {member.shard for member in self.members.live}:
                    self.replica.state.shard = free
                    changes += 1
            # Skip state sync while training is stalled, because a downloaded state would be outdated before the
            # training loop could load it.
            if not self.replica.clock.is_stalled:
                await self.sync.poll()

    def _free_shard(self) -> int:
        """Return a data shard that no other peer is reading, if one exists."""
        taken = {member.shard for member in self.members.live}
        return choose_shard(self.members.peer_id, self.run.shards, taken)

    def _block_advice(self) -> str:
        """Return the sentence that explains how to block peers, with {} in place of their ids."""
        if is_organizer(self._home, self.run):
            return f"To exclude them, run: peer run block {{}}{self._home.option}"
        return "The organizer can exclude them with: peer run block {}" if self.run.organizer else ""

    def _observe_swarm(self) -> None:
        self.averager.observe_swarm(self.members.count)

    def _claims(self) -> Claims:
        return replace(
            self.replica.claims, up_bits_per_s=self.averager.pacer.bandwidth.bits_per_s, partners=self.averager.partners
        )

    # ------------------------------------------------------------------ waiting

    async def _watch(self) -> None:
        """Update the traffic counter and check availability once per second."""
        counted, flushed_s, clock_checked, reachability = 0, time.monotonic(), False, Reachability("unknown")
        try:
            while True:
                await asyncio.sleep(TICK_S)
                if self._home.lost:
                    raise self._home.removed()
                self._home.renew_lock()
                now, total = datetime.now().astimezone(), self._network.transferred_bytes
                self._traffic.add(total - counted, now.date())
                counted = total
                if time.monotonic() - flushed_s >= FLUSH_S:
                    flushed_s = time.monotonic()
                    await asyncio.to_thread(self._traffic.flush)
                if not clock_checked and (warning := clock_warning(time.time(), self._network.now())):
                    logger.warning(warning)
                    clock_checked = True
                if self._is_training and self._network.reachability.route != reachability.route:
                    reachability = self._network.reachability
                    self._report_reachability(reachability)
                if self._is_training:
                    self._observe_swarm()
                self._gate.update()
        finally:
            self._traffic.flush()

    def _report_reachability(self, found: Reachability) -> None:
        logger.log(logging.WARNING if found.route == "none" else logging.INFO, found.detail)
        addresses = tuple(map(location_of, self._network.addresses))
        self.events.write(ReachabilityChange(found.route, found.detail, addresses))

    def _check_available(self) -> Refusal | None:
        """Return a `Refusal` if this peer is currently excluded by the user's settings or by the access list."""
        members, refusal = self.members, self._availability.check(datetime.now().astimezone())
        return refusal or (members.check_access(members.peer_id) if members.amendments.refreshed else None)

    def _report_gate(self, why: Refusal | None) -> None:
        event = Activity("syncing", self.members.count) if why is None else Pause(self._round, why.reason, why.detail)
        self.events.write(event)

    def _check_active(self) -> Refusal | None:
        """Return None if this peer is active, or a `Refusal` to send to other peers if it is not."""
        if self.replica.is_active:
            return None
        if self._gate.refusal is not None:
            return Refusal(self._gate.refusal.reason, "this peer has left the swarm temporarily; try another peer")
        return Refusal("starting", "this peer is not ready yet; try another peer")

    async def _pause(self) -> bool:
        """Wait until this peer is available again, and then catch up with the swarm.

        Returns:
            True if training can resume, or False if the peer is stopped while waiting.
        """
        began_s = time.monotonic()
        if await self._gate.run(self.sync.catch_up) is None:
            return False
        self.events.write(Resume(self._round, time.monotonic() - began_s))
        return True

    def _start_event(self, how: str) -> Start:
        return Start(
            peer_id=self.members.peer_id,
            run_id=self.run.run_id,
            name=self.run.name,
            model=self._info.model,
            parameters=self._info.parameters,
            device=str(self.replica.device),
            dtype=self._info.dtype,
            processes=self._info.processes,
            unit=self.run.unit,
            round=self._round,
            rounds=self.replica.clock.expected_rounds,
            how=how,
            addresses=tuple(map(location_of, self._network.addresses)),
            bootstraps=self._network.bootstraps,
            link=str(self.link),
            pid=os.getpid(),
            version=__version__,
            max_upload=self._config.max_upload,
            max_download=self._config.max_download,
            quota=self._config.quota,
        )

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a background task. The peer leaves the swarm if the task fails."""
        task = asyncio.create_task(work)
        task.add_done_callback(lambda _: self.stop())
        self._tasks.append(task)
