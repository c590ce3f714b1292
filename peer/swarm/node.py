"""Takes a peer through the phases of `peer.swarm.life_cycle` on the swarm's event loop.

The node never changes the model itself. It posts jobs to the replica's queue, and the training thread runs them in
`Node.wait_for_turn`. Outside of the active phase, `Node.wait_for_turn` also blocks the training thread.

A node shuts down in this order:

    1. LEAVING    stop the tasks of the active period, save a checkpoint and withdraw the record (see `ActivePeriod`)
    2. STOPPING   cancel the background tasks, and close the network
    3. `close`    run the remaining jobs, wait for the checkpoint writer, and log the `stop` event
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Callable, Coroutine
from typing import Any

from peer.core.amendment import MAX_ROUNDS
from peer.core.state import State
from peer.errors import ConfigError, PeerError, Refusal
from peer.membership.amendment_store import AmendmentStore
from peer.membership.member_list import MemberList
from peer.monitoring.event_log import EventLog
from peer.monitoring.events import Activity, Pause, Resume, Stop, TaskInfo
from peer.net.base import IncomingStream, Network, cancel_tasks, wait_for_event
from peer.net.join_link import JoinLink
from peer.net.limits import FIRST_MESSAGE_TIMEOUT_S
from peer.replica.validator import Validator
from peer.run import Run
from peer.statesync.run_config import RunConfigServer
from peer.storage import checkpoint
from peer.storage.home import Home
from peer.storage.traffic import MonthlyTraffic
from peer.swarm.active_period import ActivePeriod
from peer.swarm.activity import ActivityReporter
from peer.swarm.availability import Availability, GpuYieldPolicy
from peer.swarm.components import Components
from peer.swarm.config import SwarmConfig
from peer.swarm.context import NodeContext
from peer.swarm.final_averaging import recall_verdict
from peer.swarm.gate import Gate, run_until
from peer.swarm.joining import find_final_round, join_swarm, start_event
from peer.swarm.life_cycle import LifeCycle, Phase, Trigger
from peer.swarm.watchdog import Watchdog
from peer.system import gpu_usage, runtime
from peer.system.progress import activity

POLL_S = 0.02

MIN_SCHEDULED_SHARE = 0.8
"""A loop that ends before this fraction of a run with a learning rate schedule causes a warning."""

logger = logging.getLogger(__name__)


class Node:
    """Connects a replica to the other peers of its run. A node must be created on the swarm's event loop.

    Attributes:
        context: The parts of the node that do not need a replica.
        components: The result of `attach`, or None until an optimizer has been created.
        pause_hooks: Functions that are called on the event loop whenever the active phase ends.
        end: The `Stop` event that records why the peer left, or None if the peer is still running. After a failure,
            this attribute is not set until `close` is called.
    """

    def __init__(
        self, run: Run, home: Home, config: SwarmConfig, network: Network, events: EventLog, info: TaskInfo
    ) -> None:
        members = MemberList(network, run, AmendmentStore(run, home.amendment(run.run_id)), home.swarm)
        traffic = MonthlyTraffic(home.traffic)
        self._availability = Availability(config, home, traffic)
        self._gate = Gate(self._check_available, self._report_gate)
        self.context = NodeContext(
            run=run,
            home=home,
            config=config,
            info=info,
            events=events,
            members=members,
            run_config=RunConfigServer(run),
            gate=self._gate,
            loop=asyncio.get_running_loop(),
        )
        self.components: Components | None = None
        self.pause_hooks: list[Callable[[], None]] = []
        self.end: Stop | None = None
        self._life = LifeCycle()
        self._last_round = MAX_ROUNDS
        self._loop_thread = runtime.current().thread_id()
        self._opened = asyncio.Event()
        self._attached = asyncio.Event()
        # This is not a phase, because `close` must rule out further steps at once, without waiting for the event loop.
        self._closing = threading.Event()
        self._reporter = ActivityReporter(self.context, self._life, lambda: self.components)
        self._background_tasks: list[asyncio.Task[None]] = []
        self._spawn(Watchdog(self.context, self._life, traffic).run())
        self._spawn(self._reporter.run())
        self._main = asyncio.create_task(self._run())

    @property
    def phase(self) -> Phase:
        """The current phase of the life cycle."""
        return self._life.phase

    @property
    def is_run_over(self) -> bool:
        """Whether the end of the run has caused the peer to leave the swarm or prevented it from joining."""
        return self._life.cause is Trigger.RUN_OVER

    @property
    def has_left(self) -> bool:
        """Whether the peer has left the swarm. Once it has left, further training steps are ignored."""
        return self._closing.is_set() or self._main.done()

    @property
    def has_trained(self) -> bool:
        """Whether this process has taken a step."""
        return self.components is not None and self.components.replica.clock.step_s > 0

    @property
    def is_one_model(self) -> bool:
        """See `Swarm.is_one_model`."""
        if self.components is not None and self.components.verdict is not None:
            return self.components.verdict.is_one_model
        return self.is_run_over

    def stop(self) -> None:
        """Ask the peer to leave the swarm. This method can be called from any thread."""
        self.context.call_soon(self._gate.stop)

    # ------------------------------------------------------------------ blocking calls from outside the event loop

    def attach(self, validator: Validator, capture: Callable[[], State]) -> Components:
        """Build the components for a replica, and block until the replica's initial state is available.

        Args:
            validator: The validator that holds the replica to attach.
            capture: Function that returns the complete state for a checkpoint.

        Raises:
            ConfigError: If a replica is already attached.
        """
        if self.components is not None:
            raise ConfigError("this swarm already has an optimizer; create a new peer.Swarm for each optimizer")
        context = self.context
        replica = validator.replica
        if context.config.yield_gpu and (gpu := gpu_usage.open_gpu(str(replica.device))):
            self._availability.gpu = GpuYieldPolicy(gpu)
        self.components = components = Components(context, validator, capture)
        context.call_soon(self._attached.set)
        self.wait_for_turn(components)
        was_stopped_early = self._main.done() and not (self._closing.is_set() or replica.revision)
        if was_stopped_early and (loaded := checkpoint.load(context.home.path, context.run.run_id)):
            # Load the checkpoint, because the caller may export the model afterwards.
            replica.load_state(loaded.state)
        return components

    def wait_for_turn(self, components: Components) -> None:
        """Run the queued jobs, and block until this peer may train or has left the swarm.

        Any exception raised by the node is re-raised here.
        """

        def may_return() -> bool:
            return self._may_train(components) or self.has_left

        components.replica.queue.serve()
        while not may_return():
            self._wait_until(may_return)
            components.replica.clock.begin_round()
        if self._main.done() and not self._closing.is_set():
            self._main.result()

    def finish(self) -> None:
        """End training, and block until the peer has taken part in the final averaging and left the swarm.

        Any exception raised by the node is re-raised here.
        """
        if self.components is not None and not self.has_left:
            clock = self.components.replica.clock
            if clock.is_scheduled and clock.completed < MIN_SCHEDULED_SHARE:
                logger.warning(
                    f"the training loop has ended after {clock.completed:.1%} of the run and of its learning rate "
                    "schedule, so the model may be poorly trained; loop until opt.finished, and set the length with "
                    "Run(rounds=...) or Run(tokens=..., unit='steps')"
                )
            clock.has_loop_ended = True
            self.wait_for_turn(self.components)

    def wait_for_link(self) -> JoinLink:
        """Return the join link. If the network is about to start, block until this peer's address is known."""
        self._wait_until(lambda: self.phase not in (Phase.WAITING, Phase.CONNECTING))
        return self.context.link

    def close(self, error: BaseException | None) -> None:
        """Leave the swarm, save a checkpoint, and log the stop event.

        If `error` is None, any exception raised by the node is re-raised here.
        """
        self._closing.set()
        self.stop()
        try:
            self._wait_until(self._main.done)
            if (components := self.components) is not None:
                with components.replica.queue.owner:  # Another thread may still be staging a checkpoint.
                    # Drain the queue so that no job from a cancelled caller runs after the home directory is unlocked.
                    components.replica.queue.serve()
                    components.checkpoints.flush()
        finally:
            if self.components is not None:
                self.components.checkpoints.close()
        if (failure := self._main.exception() or (error if isinstance(error, Exception) else None)) is not None:
            self.end = Stop(self._round, "error", str(failure) if isinstance(failure, PeerError) else repr(failure))
        assert self.end is not None
        self.context.events.write(self.end)
        if error is None:
            self._main.result()

    def _wait_until(self, condition: Callable[[], bool]) -> None:
        """Run queued jobs until `condition` returns True or the node stops running."""
        while not (condition() or self._main.done()):
            if runtime.current().thread_id() == self._loop_thread:
                raise ConfigError("this would block the swarm's event loop; train in a thread, or use a plain `with`")
            if self.components is not None:
                self.components.replica.queue.serve()
            self._reporter.record_poll()
            runtime.sleep(POLL_S)

    def _may_train(self, components: Components) -> bool:
        replica = components.replica
        has_rounds_left = not replica.clock.is_done and replica.clock.round < self._last_round
        is_ready = replica.weights_status != "missing" and not (replica.is_final or components.awaited_peers)
        return self.phase is Phase.ACTIVE and has_rounds_left and is_ready

    # ------------------------------------------------------------------ the phases, on the event loop

    async def open(self) -> None:
        """Wait until the peer is available for training or has been stopped.

        Waiting prevents the caller from loading the model before the peer is allowed to train.
        """
        await run_until(self._gate.stopping, self._opened.wait())

    async def _run(self) -> None:
        try:
            end = await self._start_and_train()
        except BaseException:
            self._advance(Trigger.FAILURE)
            raise
        finally:
            self._gate.stop()
            await cancel_tasks(self._background_tasks)
            try:
                await self.context.network.close()
            finally:
                self._advance(Trigger.DONE)
        for task in self._background_tasks:
            if not task.cancelled():
                task.result()
        self.end = end

    async def _start_and_train(self) -> Stop:
        """Pass through the phases from WAITING to STOPPING, and return why the peer stops."""
        # WAITING
        if not await self._gate.wait():
            return self._stop_early()
        final_round = find_final_round(self.context)
        self._advance(Trigger.DONE if final_round is None else Trigger.RUN_OVER)
        self._reporter.report()
        self._opened.set()
        if final_round is not None:
            return await self._restore_final_model(final_round)

        # CONNECTING. The caller loads the model at the same time, since each can take several seconds.
        if not await run_until(self._gate.stopping, self._connect()):
            return self._stop_early()
        self._advance(Trigger.DONE)

        # LOADING
        if (components := await self._wait_for_components()) is None:
            return self._stop_early()
        self._advance(Trigger.DONE)

        # JOINING
        with activity("joining the swarm"):
            how = await join_swarm(components, self._spawn)
        if how is None:
            return self._stop_early()
        if how == "over":
            await recall_verdict(components)
            self._advance(Trigger.RUN_OVER)
            return _already_finished(components.replica.clock.expected_rounds)
        if self.context.config.rounds:
            self._last_round = self._round + self.context.config.rounds
        self.context.events.write(start_event(components, how))
        return await self._train(components)

    async def _restore_final_model(self, final_round: int) -> Stop:
        """Run the phase RESTORING, which gives the caller the model of a finished run without connecting."""
        if (components := await self._wait_for_components()) is None:
            self._advance(Trigger.STOP)
        else:
            await components.sync.load_checkpoint()
            await recall_verdict(components)
            self._advance(Trigger.DONE)
        return _already_finished(final_round)

    async def _train(self, components: Components) -> Stop:
        """Repeat the phases ACTIVE, LEAVING, SYNCING and, if necessary, PAUSED until the peer stops."""
        clock = components.replica.clock
        while True:
            is_saved = await self._take_part(components)
            trigger = await self._sync(components)
            where = f"at round {clock.round}" + (f" of {clock.expected_rounds}" if clock.expected_rounds else "")
            if trigger is Trigger.UNAVAILABLE:
                self._advance(trigger)
                trigger = await self._pause(components)
            if trigger is not Trigger.DONE:
                if not is_saved:  # Space may have been freed during a pause.
                    is_saved = await components.replica.queue.run(lambda _: components.manager.save())
                self._advance(trigger)
                detail = where if is_saved else f"{where}, which could not be saved; {components.checkpoints.fallback}"
                return Stop(clock.round, "signal" if trigger is Trigger.STOP else "finished", detail, is_saved)

    async def _take_part(self, components: Components) -> bool:
        """Enter the phase ACTIVE, and return at the end of the phase LEAVING. Returns False if saving failed."""
        period = ActivePeriod(components, self._last_round)
        self._advance(Trigger.DONE)
        try:
            self._reporter.report()
            await period.wait()
        finally:
            self._advance(Trigger.DONE)
            try:
                for hook in self.pause_hooks:
                    hook()
                self._reporter.report()
            finally:
                await period.stop_tasks()
        is_saved = await period.save_and_withdraw()
        self._advance(Trigger.DONE)
        return is_saved

    async def _sync(self, components: Components) -> Trigger:
        """Run the phase SYNCING, and return the trigger that ends it."""
        replica = components.replica
        stopping = self._gate.stopping
        serve = self.context.config.serve
        if replica.weights_status == "missing":
            await run_until(stopping, components.sync.recover())
        elif replica.clock.run_is_over and not serve:
            await run_until(stopping, _follow_amendment(components))
        if components.sync.has_finished and (stopping.is_set() or not serve):
            return Trigger.RUN_OVER
        if replica.clock.round >= self._last_round:
            return Trigger.ROUND_LIMIT
        if stopping.is_set():
            return Trigger.STOP
        if replica.clock.has_loop_ended:
            return Trigger.ROUND_LIMIT
        return Trigger.DONE if self._gate.refusal is None else Trigger.UNAVAILABLE

    async def _pause(self, components: Components) -> Trigger:
        """Run the phase PAUSED, which includes catching up with the swarm, and return the trigger that ends it."""
        began_s = runtime.monotonic()
        if await self._gate.run(components.sync.catch_up) is None:
            return Trigger.STOP
        self.context.events.write(Resume(self._round, runtime.monotonic() - began_s))
        return Trigger.DONE

    def _stop_early(self) -> Stop:
        self._advance(Trigger.STOP)
        return Stop(0, "signal", "stopped before training began")

    def _advance(self, trigger: Trigger) -> None:
        self._life.advance(trigger)
        logger.debug("entering the phase '%s' (%s)", self.phase.value, trigger.value)

    async def _connect(self) -> bool:
        with activity("starting the network"):
            await self.context.network.start(self._serve)
        return True

    async def _wait_for_components(self) -> Components | None:
        """Wait until `attach` has been called. Returns None if the peer is stopped first."""
        return self.components if await run_until(self._gate.stopping, self._attached.wait()) else None

    async def _serve(self, stream: IncomingStream) -> None:
        """Serve an incoming stream, or ignore it if the model is not loaded within `FIRST_MESSAGE_TIMEOUT_S`."""
        if await wait_for_event(self._attached, FIRST_MESSAGE_TIMEOUT_S) and self.components is not None:
            await self.components.requests.serve(stream)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Start a task that runs until the phase STOPPING. If it fails, the peer saves and leaves the swarm."""
        task = asyncio.create_task(work)
        task.add_done_callback(lambda _: self._gate.stop())
        self._background_tasks.append(task)

    @property
    def _round(self) -> int:
        return 0 if self.components is None else self.components.replica.clock.round

    def _check_available(self) -> Refusal | None:
        """Return a `Refusal` if this peer is currently excluded by the user's settings or by the access list."""
        members = self.context.members
        refusal = self._availability.check(runtime.local_time())
        return refusal or (members.check_access(members.peer_id) if members.amendments.refreshed else None)

    def _report_gate(self, why: Refusal | None) -> None:
        if why is None:
            self.context.events.write(Activity("syncing", self.context.members.count))
        else:
            self.context.events.write(Pause(self._round, why.reason, why.detail))


async def _follow_amendment(components: Components) -> None:
    """Before leaving a finished run, check whether the organizer has extended it or rolled it back."""
    await components.members.refresh_amendment()
    components.apply_amendment()
    if not components.sync.has_finished:
        await components.sync.catch_up()


def _already_finished(rounds: int) -> Stop:
    return Stop(rounds, "finished", f"all {rounds} rounds were already completed")
