"""A peer as its script sees it: blocking calls into the life cycle, which runs on the swarm's event loop.

The training thread blocks in `Node.wait_for_turn` whenever the life cycle has not released the replica, and runs the
commands in the replica's queue meanwhile.
"""

import asyncio
import logging
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import Any

from peer.errors import ConfigError, PeerError
from peer.events import Stop, TaskInfo
from peer.membership.member_list import MemberList
from peer.net.base import Network
from peer.net.join_link import JoinLink
from peer.node.components import Components
from peer.node.config import SwarmConfig
from peer.node.life_cycle import LifeCycle
from peer.replica.checkpoints import checkpoint
from peer.replica.replica import RoundStats
from peer.replica.validator import Validator
from peer.run.amendment import DataPhase
from peer.run.amendment_store import AmendmentStore
from peer.run.definition import Run
from peer.run.organizer import is_organizer
from peer.system import runtime
from peer.system.event_log import EventLog
from peer.system.gpu_loss import find_gpu_loss
from peer.system.home import Home
from peer.system.tasks import run_until

logger = logging.getLogger(__name__)


class Node:
    """Connects a replica to the other peers of its run.

    A node must be created on the swarm's event loop. Its methods are called from other threads.

    Attributes:
        life: The coroutine that takes the peer through its phases.
    """

    def __init__(
        self, run: Run, home: Home, config: SwarmConfig, network: Network, events: EventLog, info: TaskInfo
    ) -> None:
        self.run = run
        self.home = home
        self._config = config
        self.events = events
        self.info = info
        self.members = MemberList(network, run, AmendmentStore(run, home.amendment(run.run_id)), home.swarm)
        self._loop = asyncio.get_running_loop()
        self._loop_thread = runtime.current().thread_id()
        self._attaching = threading.Lock()
        self._is_closing = False
        self.life = LifeCycle(home, config, self.members, events, info)

    @property
    def components(self) -> Components | None:
        """The result of `attach`, or None until an optimizer has been created."""
        return self.life.components

    @property
    def has_left(self) -> bool:
        """Whether the peer has left the swarm. Once it has left, further training steps are ignored."""
        return self._is_closing or self.life.stopped.done()

    @property
    def data_phases(self) -> tuple[DataPhase, ...]:
        """The changes of data that the training thread has received. They stay the same during any of its commands."""
        return self._parts.replica.clock.amendment.phases

    def wait_for_link(self) -> JoinLink:
        """Return the join link. If the network is about to start, block until this peer's address is known."""
        if not self.life.connected.done():
            self._check_thread()
            runtime.wait(self.life.connected)
        return self.life.access.link

    def ask_members[T](self, ask: Callable[[MemberList], Coroutine[Any, Any, T]]) -> T | None:
        """Block until `ask` has returned on the event loop, once the network is up. Returns None if the peer stops."""
        self.wait_for_link()
        if self.life.stopped.done():
            return None
        work = run_until(self.life.stopping, ask(self.members))
        return runtime.wait(asyncio.run_coroutine_threadsafe(work, self._loop))

    def attach(self, validator: Validator) -> Components:
        """Hand the node the replica that `validator` holds, and block until the replica has its initial state.

        Raises:
            ConfigError: If a replica is already attached.
        """
        if self.components is not None:
            raise ConfigError("this swarm already has an optimizer; create a new peer.Swarm for each optimizer")
        self._check_thread()
        components = Components(validator, self.members, self.home, self._config, self.events)
        replica = components.replica
        replica.listeners.append(partial(self._call_soon, self.life.changed.notify))
        self.life.availability.watch_gpu(str(replica.device))
        with self._attaching:
            if self._is_closing:
                return components
            self.life.components = components
        self._call_soon(self.life.accept_requests)
        self.wait_for_turn()
        was_stopped_early = self.life.stopped.done() and not (self._is_closing or replica.revision)
        if was_stopped_early and (loaded := checkpoint.load(self.home.path, self.run.run_id)):
            replica.load_state(loaded.state)  # The script may export the model.
        return components

    def wait_for_turn(self) -> None:
        """Run the node's commands until this peer may take a step or has left. Re-raises the node's exception."""
        if not self._is_closing:
            replica = self._parts.replica
            replica.queue.serve_until(lambda: replica.may_step or self.has_left)
        if self.life.stopped.done() and not self._is_closing:
            self.life.stopped.result()

    def finish(self, timeout_s: float | None = None) -> None:
        """End training, and block until the peer has left, which it does after `timeout_s` seconds at the latest."""
        if self.components is not None and not self.has_left:
            self._check_thread()
            if timeout_s is not None:
                self._call_soon(partial(self._loop.call_later, timeout_s, self.life.stopping.set))
            self.life.is_awaited = True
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
            self.ask_members(lambda _: self.life.sign_end())
        except ConfigError as error:
            logger.warning(
                f"this peer ends only its own loop, and follows the others until they have finished: {error}"
            )
        self._parts.replica.queue.serve()
        self.finish()

    def stop(self) -> None:
        """Ask the peer to leave the swarm. This method can be called from any thread."""
        self._call_soon(self.life.stopping.set)

    def request_checkpoint(self) -> Future[None]:
        """Queue a checkpoint, which is written in the background. The result is done once the state has been copied."""

        def stage() -> None:
            if self._parts.replica.weights_status == "trained":
                self._parts.checkpoints.save_in_background(self._parts.replica.capture())

        if self.life.phase.is_active:
            return self._parts.replica.queue.post(stage)
        nothing: Future[None] = Future()  # A peer saves whenever it ceases to be active.
        nothing.set_result(None)
        return nothing

    def wait_left(self, timeout_s: float) -> None:
        """Wait until the peer has left after `stop`, without running its commands in this thread."""
        with suppress(TimeoutError):
            self.life.stopped.exception(timeout_s)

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
                queue.serve_until(self.life.stopped.done)
                with queue.owner:  # Another thread may still be staging a checkpoint.
                    # Drain the queue so that no job from a cancelled caller runs after the home directory is unlocked.
                    queue.serve()
                    components.checkpoints.flush()
            except RuntimeError as failed:
                if not find_gpu_loss(components.replica.device):
                    raise
                failure = failed
                self._call_soon(self.life.gpu_lost.set)
                components.checkpoints.flush()  # What has been copied to the CPU is intact.
            finally:
                components.checkpoints.close()
        with suppress(Exception):
            runtime.wait(self.life.stopped)
        failure = self.life.stopped.exception() or failure
        if failure is not None and components is not None and (loss := find_gpu_loss(components.replica.device)):
            failure = loss
            self.life.is_saved = False
        if failure is not None:
            detail = str(failure) if isinstance(failure, PeerError) else repr(failure)
            self.life.end = Stop(self.life.round, "error", detail, self.life.is_saved, self.life.verdict.outcome.value)
        assert self.life.end is not None
        self.events.write(self.life.end)
        if error is None and failure is not None:
            raise failure

    def log_round(self, stats: RoundStats) -> None:
        """Log the round that the replica has just completed. Call this method on the training thread."""
        self.life.announcer.log_round(self._parts, stats)

    @property
    def _parts(self) -> Components:
        assert self.components is not None
        return self.components

    def _check_thread(self) -> None:
        if runtime.current().thread_id() == self._loop_thread:
            raise ConfigError("this would block the swarm's event loop; train in a thread, or use a plain `with`")

    def _call_soon(self, function: Callable[[], object]) -> None:
        """Schedule a function on the event loop from any thread. Nothing happens if the loop has been closed."""
        with suppress(RuntimeError):
            self._loop.call_soon_threadsafe(function)
