"""The public `Swarm` class, which sets up the home directory and networking and runs a `Node` in the background."""

import asyncio
import logging
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, Self

from peer.distributed.job import Job
from peer.distributed.rendezvous import find_rank, has_process_group
from peer.errors import ConfigError, PeerError
from peer.events import EventRecord, Stop, TaskInfo
from peer.monitoring.preparation import preparing
from peer.monitoring.status import open_log
from peer.net.base import Network
from peer.net.client import ClientOptions, connect
from peer.net.dht import KNOWN_FILE
from peer.net.join_link import JoinLink
from peer.net.link_scope import describe_scope
from peer.net.network import InternetNetwork
from peer.node.announcer import Announcer
from peer.node.config import SwarmConfig
from peer.node.node import Node
from peer.node.verdict import Outcome
from peer.progress.stage import Stage
from peer.replica.conversions import copy_converted, is_converted
from peer.run.amendment import DataPhase
from peer.run.definition import Run
from peer.run.organizer import is_organizer, require_invitations, start_or_resume
from peer.statesync.run_config import fetch_run_config
from peer.system import runtime, toml
from peer.system.cpu import use_one_executor_thread
from peer.system.home import Home
from peer.system.progress import heartbeat, is_printed, log_progress
from peer.system.runtime import run_in_thread
from peer.system.signals import WARNING_SIGNALS, defer_interrupt, delay_termination
from peer.system.subprocesses import CHECKPOINT_GRACE_S
from peer.system.tasks import run_until
from peer.system.units import counted

EXIT_TIMEOUT_S = 15.0
"""Time for the final averaging of a script that exits without `Optimizer.finish`.

It is short, because the script may have failed: an exit hook cannot tell ``sys.exit(1)`` from a normal end.
"""

LAST_STEP_TIMEOUT_S = 10.0
WARNED_STEP_TIMEOUT_S = 120.0
"""Time for which a peer that has received a signal waits for the end of the script's step.

If another thread applied a delta during the step, the backward pass would fail. A job also needs the state of all
ranks. Launchers usually kill a job after 30 seconds, whereas a warning from Slurm leaves minutes.
"""

_OPEN: dict[Swarm, int] = {}
"""The swarms that are open outside of a ``with`` block, and the id of the process that has opened each."""

logger = logging.getLogger(__name__)


class _LeaderView(NamedTuple):
    """The properties of rank 0's swarm, as the other ranks of a job know them."""

    run: Run
    link: str
    peer_id: str
    has_run_ended: bool = False
    is_one_model: bool = False
    end: Stop | None = None


class Swarm:
    """Connects this process to the other peers of a run.

    The swarm handles peer discovery, NAT traversal, averaging, state downloads and checkpoints.

    Use the swarm in a ``with`` statement, and pass it to one `Optimizer`. If the block trains and exits without an
    exception or a call to `stop`, it ends like `Optimizer.finish`. Where a ``with`` statement does not fit, the
    optimizer opens the swarm, and `Optimizer.finish` closes it. Networking runs in a background thread.

    In a torch.distributed job, all ranks must create, open and close the swarm, and together they form one peer. Only
    rank 0 uses the home and the network, and calls `on_event` and the pause hooks.

    A checkpoint is always saved, even after an exception or Ctrl-C. On SIGTERM, and when its terminal is closed, the
    peer saves and leaves before the signal takes effect. It does the same on SIGUSR1 and SIGUSR2, the warnings of a job
    scheduler, unless the script handles them itself.

    Args:
        run: The definition of a run to start, or the join link of a run to join.
        home: Folder for this peer's key, checkpoints and event log. Use a separate folder for each peer and each run.
        organize: Whether `home` becomes the organizer of a new run, which lets it amend the run, roll it back and block
            peers. Other peers then need the join link. If False, the run has no organizer, and all peers that pass the
            same definition train together.
        config: A complete configuration to use instead of individual `settings`.
        on_event: Callback that receives each record of the event log. It may be called from any thread, and must not
            block or raise exceptions. By default, rounds and alarms are logged to the "peer" logger.
        network: A custom network implementation, intended for testing.
        **settings: Fields of `SwarmConfig`, such as ``max_upload="20Mbit"``.

    Attributes:
        info: Optional task details that are shown by `peer status`. The training loop may update them.
        job: The connection to the other ranks, if there are any. It is not part of the stable API.
        as_trained: Returns a context manager in which the swarm may change the script's model. It is set by the
            optimizer, and is not part of the stable API.

    Raises:
        PeerError: If a setting is invalid, or if the home directory is in use or belongs to another run. The directory
            is checked when the swarm is opened.

    Example:
        ```python
        run = peer.Run("my-net", rounds=1000, round_seconds=60)
        with peer.Swarm(run, home="~/my-net", max_upload="20Mbit") as swarm:
            opt = peer.Optimizer(swarm, model, torch.optim.AdamW(model.parameters()))
            print(swarm.link)  # other peers pass this link instead of `run`
        ```
    """

    def __init__(
        self,
        run: Run | str,
        home: str | os.PathLike[str] | Home,
        *,
        organize: bool = True,
        config: SwarmConfig | None = None,
        on_event: Callable[[EventRecord], None] | None = None,
        network: Network | None = None,
        **settings: Any,
    ) -> None:
        if config is not None and settings:
            raise ConfigError("pass either config or individual settings, but not both")
        self._config = config or SwarmConfig.of(settings)
        self._run = run.check() if isinstance(run, Run) else JoinLink.parse(str(run))
        if isinstance(link := self._run, JoinLink):
            self._config = replace(self._config, link=link, bootstrap=(*self._config.bootstrap, *link.bootstraps))
        self._home = home if isinstance(home, Home) else Home(os.path.abspath(Home(os.fspath(home)).path))
        self._on_event = on_event or _log_event
        self._network = network
        self._node: Node | None = None
        self._resources = ExitStack()
        self._organize = organize
        self._is_stopped = False
        self._background: ExitStack | None = None
        self._is_scoped = False
        self._opened_by: int | None = None  # a thread id
        self._closing = threading.RLock()
        self._terminating = threading.RLock()  # held from a stop signal until it takes effect
        self._is_signaled = False
        self._stop_fetching: Callable[[], object] = lambda: None
        self._leader: _LeaderView | None = None
        self._secret_seed: str | None = None
        self.job: Job | None = None
        self.as_trained: Callable[[], AbstractContextManager[None]] = nullcontext
        self.info = TaskInfo()

    @property
    def run(self) -> Run:
        """The run's definition, which is downloaded if the swarm was created from a join link."""
        return (self._leader or self.node).run

    @property
    def link(self) -> str:
        """The link that other peers use to join this run. The link can be used once the optimizer has been created.

        It admits whoever has it. In an invitation-only run, and on an invited peer, it only names the run. The same
        holds on a rank of a job that was not given the link and does not share the home of rank 0.
        """
        return self._leader.link if self._leader else str(self.node.wait_for_link())

    @property
    def home(self) -> Path:
        """The folder that holds this peer's key, checkpoints and event log."""
        return self._home.path

    @property
    def peer_id(self) -> str:
        """The peer id, which an organizer uses to block this peer."""
        return (self._leader or self.node.members).peer_id

    @property
    def has_run_ended(self) -> bool:
        """Whether this peer has completed the run. It is False until the optimizer has been created."""
        if self._leader:
            return self._leader.has_run_ended
        components = self.node.components
        return components is not None and components.replica.clock.stage is Stage.ENDED

    @property
    def is_one_model(self) -> bool:
        """Whether training has ended, and this peer's model is that of the swarm.

        It is False while the peer is training, if the peer was stopped, if the final averaging failed to confirm that
        the peers have the same model, and if that model is far worse than an earlier one. In the last two cases, a
        warning gives the reason.
        """
        return self._leader.is_one_model if self._leader else self.node.life.verdict.outcome is Outcome.ONE_MODEL

    @property
    def end(self) -> Stop | None:
        """The `Stop` event that records the final round and why the peer left, or None if it has not left yet."""
        return (self._leader or self.node.life).end

    @property
    def node(self) -> Node:
        """The underlying `Node`, which is not part of the stable API."""
        if self._node is None:
            raise ConfigError("the swarm is not open; create its peer.Optimizer or call swarm.open() first")
        return self._node

    @property
    def data_phases(self) -> tuple[DataPhase, ...]:
        """The organizer's changes of data, once there is an optimizer. They stay the same during any evaluation."""
        return self.node.data_phases

    def fetch_amendment(self) -> None:
        """Block until other peers have been asked for the organizer's latest changes, and store these in the home."""
        self.node.ask_members(lambda members: members.amendments.synchronize(members.network))

    def stop(self) -> None:
        """Ask the peer to save a checkpoint and leave the swarm.

        `Optimizer.finished` is True once the peer has left. This method can be called from any thread.
        """
        self._is_stopped = True
        with suppress(RuntimeError):  # The event loop has been closed.
            self._stop_fetching()
        if self._node is not None:
            self._node.stop()
        elif self.job is not None and not self.job.is_leader:
            self.job.request_stop()

    def request_checkpoint(self) -> Future[None]:
        """Ask for a checkpoint before one is due. This method can be called from any thread of the first rank.

        The next call to `Optimizer.step` or `Optimizer.poll` copies the state, which is then written in the background.

        Returns:
            A future that is done once the state has been copied, or at once if the peer has nothing to save.
        """
        return self.node.request_checkpoint()

    def register_pause_hook(self, hook: Callable[[], None]) -> None:
        """Register a hook that is called whenever the peer pauses or leaves the swarm.

        A training loop can use the hook to abort a long step.

        The peer saves a checkpoint and releases cached memory in the next call to `Optimizer.step` or `Optimizer.poll`.

        Args:
            hook: Function that is called without arguments on the swarm's event loop. It must not block or raise
                exceptions.
        """
        if not self._leader:
            self.node.life.pause_hooks.append(hook)

    def open(self) -> Self:
        """Open the swarm without a ``with`` block, for example to read `run` before building the model.

        This method does nothing if the swarm has been opened before. `Optimizer.finish` and `close` close the swarm,
        and so does the end of the program. So does opening another swarm with the same home in the same thread, which
        lets a notebook run an interrupted cell again.
        """
        if self._node is None and self._leader is None:
            self._start()
            # Functions that are registered with `atexit` run after the thread pools of the event loop have shut down.
            threading._register_atexit(_close_at_exit)  # type: ignore[attr-defined]
            _OPEN[self] = os.getpid()
        return self

    def close(self, error: BaseException | None = None) -> None:
        """Save a checkpoint and leave the swarm at once, without a final averaging. Repeated calls have no effect.

        Args:
            error: The exception that has ended training, if any. It is recorded in the event log.
        """
        if self.job is not None and self.job.size > 1 and self.job.is_connected:
            error = error or sys.exception()  # In a `finally` clause, this rank may be the only one that closes.
        is_collective = self._opened_by == runtime.current().thread_id() and has_process_group()
        if error is None and self.job is not None and self.job.is_connected and is_collective:
            self._lead_as_trained("close()", self._leave)  # The other ranks contribute to the checkpoint.
        self._close_alone(error)

    def _close_alone(self, error: BaseException | None = None) -> None:
        """Close the swarm without waiting for the other ranks of a job to do the same."""
        with defer_interrupt([signal.SIGCHLD]):
            if self.job is not None and error is not None:
                self.job.fail(error)
                error = self.job.fault or error  # If another rank has failed first, this error is only a consequence.
            try:
                self._leave(error)
            finally:
                if self.job is not None:
                    self.job.close()
                self._wait_for_signal()

    def _wait_for_signal(self) -> None:
        """Let a signal that is being handled take effect, so that the script does not save an unfinished model."""
        with self._terminating:
            pass

    def _leave(self, error: BaseException | None = None) -> None:
        with defer_interrupt(), self._closing:  # A second caller waits until the checkpoint is on disk.
            background = self._background
            self._background = None
            try:
                if background is not None:
                    with background:
                        if isinstance(error, KeyboardInterrupt):
                            logger.info("saving and leaving the swarm; press Ctrl-C twice more to exit immediately")
                        # A signal to the whole job makes a data loader fail, which is not why the peer has left.
                        self._close(KeyboardInterrupt() if error and self._is_signaled else error)
            finally:
                _OPEN.pop(self, None)

    def __enter__(self) -> Self:
        self._start()
        self._is_scoped = True
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if error is None and self._lead("the end of the with block", lambda: self._awaits_finish):
            self._finish_and_close()
        else:
            self.close(error)

    @property
    def _awaits_finish(self) -> bool:
        components = self.node.components
        has_trained = components is not None and components.replica.status.step_s > 0
        return has_trained and not (self._is_stopped or self.node.has_left)

    def _start(self) -> None:
        self._opened_by = runtime.current().thread_id()
        for other in list(_OPEN):
            if other._opened_by == self._opened_by and other.home.resolve() == self.home.resolve():
                with suppress(PeerError):  # It has been logged, and the earlier cell is over.
                    other.close()
        with ExitStack() as stack:
            rank, ranks = find_rank()
            if rank == 0:
                stack.enter_context(_default_logging())
            if ranks > 1 or has_process_group():
                self._start_job(stack)
            else:
                self._start_node(stack)
        handle_sigterm(self)

    def _start_node(self, stack: ExitStack) -> None:
        logger.info("starting a peer in '%s'", self._home.path)
        loop = stack.enter_context(runtime.current().event_loop())
        runtime.wait(asyncio.run_coroutine_threadsafe(self._open_node(self._on_script_event), loop))
        self._background = stack.pop_all()

    def _start_job(self, stack: ExitStack) -> None:
        def start() -> tuple[str, str, bool, str, str]:
            self._start_node(stack)
            link = self.node.wait_for_link()
            # Whoever reaches the job's store can pose as a rank, so the run's secret is never sent.
            definition = replace(self.run, secret="").to_toml()
            return definition, str(replace(link, secret="")), bool(link.secret), self.peer_id, secret_seed(self)

        def share_end() -> None:
            if self.node.has_left:
                job.command(self._receive_end, self.has_run_ended, self.is_one_model, self.end and asdict(self.end))

        self.job = job = Job()
        job.on_fault = self._leave
        job.on_stop = self.stop
        job.register(self._receive_end)
        definition, link, is_shared, peer_id, self._secret_seed = self._lead("Swarm.open()", start)
        # The ranks stay connected until the optimizer has given all of them the same model.
        job.return_hooks.append(share_end)
        if not job.is_leader:
            run = Run.of(toml.parse(definition))
            known: list[Run | JoinLink | None] = [Run.load_definition(self._home), self._config.link]
            secret = next((each.secret for each in known if is_shared and each and each.run_id == run.run_id), "")
            self._leader = _LeaderView(run, str(replace(JoinLink.parse(link), secret=secret)), peer_id)
            self._background = stack.pop_all()

    def _receive_end(self, has_run_ended: bool, is_one_model: bool, end: dict[str, Any] | None) -> None:
        assert self.job is not None
        self.job.is_finished = True
        if self._leader:
            stop = None if end is None else Stop(**end)
            self._leader = self._leader._replace(has_run_ended=has_run_ended, is_one_model=is_one_model, end=stop)

    def _lead(self, name: str, call: Callable[[], Any]) -> Any:
        """Make a call where the node is. In a job, all ranks must do this together (see `Job.lead`)."""
        job = self.job
        if job is None or job.is_finished or not (job.is_connected or job.fault):
            return None if self._leader else call()
        try:
            return job.lead(name, lambda _: call())
        except BaseException as error:
            self._close_alone(error)
            raise

    def _terminate(self, number: signal.Signals, pass_on: Callable[[], None]) -> None:
        with self._terminating:
            try:
                self._is_signaled = True
                logger.info("received %s; saving and leaving the swarm", number.name)
                self.stop()
                if self.job is not None and self.job.size > 1:
                    is_warning = number != signal.SIGTERM and "SLURM_JOB_ID" in os.environ
                    step_timeout_s = WARNED_STEP_TIMEOUT_S if is_warning else LAST_STEP_TIMEOUT_S
                    self.job.wait_closed(CHECKPOINT_GRACE_S if self._leader else step_timeout_s)
                elif self._node is not None:
                    self._node.wait_left(LAST_STEP_TIMEOUT_S)
                self._leave()
                if self.job is not None:
                    self.job.close()
            finally:
                pass_on()

    def _leave_at_exit(self) -> None:
        error = getattr(sys, "last_value", None)  # the uncaught exception, if any
        if self.job is not None:
            error = error or self.job.fault
            if error is None:  # The script may have destroyed the process group.
                self.job.close()
        if error is None and not self._leader and self._awaits_finish and self.node.members.live:
            logger.warning(
                "the script has ended before the final averaging, so a model that it has saved differs from those of "
                "the other peers; call opt.finish() after the training loop"
            )
            self._finish_and_close(EXIT_TIMEOUT_S)
        self.close(error)

    def _finish_and_close(self, timeout_s: float | None = None) -> None:
        self._lead_as_trained("finish()", lambda: self.node.finish(timeout_s))
        self.close()

    def _lead_as_trained(self, name: str, call: Callable[[], object]) -> None:
        """Make a call that may change the model, and close the swarm if it fails."""
        try:
            with self.as_trained():
                self._lead(name, call)
        except BaseException as error:
            self.close(error)
            raise

    def _on_script_event(self, record: EventRecord) -> None:
        if record["event"] == "start" and self._organize and isinstance(self._run, Run) and self._network is None:
            _print_link_unless_logged(record["link"])
        self._on_event(record)

    async def _open_node(self, on_event: Callable[[EventRecord], None]) -> None:
        if self._node is not None:
            raise ConfigError("a swarm can be opened only once; create a new peer.Swarm")
        config, home = self._config, self._home
        use_one_executor_thread(asyncio.get_running_loop())
        with ExitStack() as stack:
            stack.enter_context(home.lock())  # Processes that start together must not both create the keys.
            run = (await self._resolve_run()).with_secret_of(config.link)
            identity = run.accept_invitation(config.link, home)
            if config.invitation_only and (is_organizer(home, run) or not run.organizer):
                await asyncio.to_thread(require_invitations, home, run)
            endpoint = replace(config.endpoint, secret=run.link().secret)
            network = self._network or InternetNetwork(identity, home.path, endpoint, config.rate_limits)
            stack.enter_context(home.lock(run.run_id, network.peer_id))
            run.store(home)
            if config.link is not None and not is_organizer(home, run):
                home.expect_history()
            events = open_log(home, on_event)
            stack.callback(events.close)
            self._node = Node(run, home, config, network, events, self.info)
            self._resources = stack.pop_all()
        if self._is_stopped:
            self.stop()
        try:
            await self._node.life.open()
        except BaseException as error:
            await run_in_thread("closing", partial(self._close, error))
            raise

    def _close(self, error: BaseException | None) -> None:
        with self._resources:
            if self._node is not None:
                _detach_converted(self._node)
                self._node.close(error)

    async def _resolve_run(self) -> Run:
        link, home = self._run, self._home
        if isinstance(link, Run):
            if self._organize:
                return start_or_resume(link, home, self._config.invitation_only)
            return link.as_stored_in(home)
        # Try the stored manifest first, so that a run can be resumed without contacting other peers.
        with suppress(ConfigError):
            if (run := Run.load(home.manifest)).run_id == link.run_id:
                return run
        logger.info("fetching the definition of run %s from its peers", link.run_id)
        known_peers = home.path / KNOWN_FILE
        options = ClientOptions(
            self._config.bootstrap,
            identity=link.identity,
            known_peers_file=known_peers,
            listen=self._config.listen,
            secret=link.secret,
        )

        async def fetch() -> Run:
            with preparing(home):
                async with connect(options) as network:
                    return await fetch_run_config(network, link, Run, home.path, waits=True)

        stopped = asyncio.Event()
        self._stop_fetching = partial(asyncio.get_running_loop().call_soon_threadsafe, stopped.set)
        if self._is_stopped or (fetched := await run_until(stopped, fetch())) is None:
            raise PeerError("the swarm was stopped before the run's definition had arrived; create a new one to join")
        return fetched


# ------------------------------------------------------------------ for the optimizer, the integrations and the daemons


class AsyncSwarm(Swarm):
    """A swarm that runs on the caller's event loop, in an ``async with`` statement.

    The optimizer must be created, used and finished in another thread.
    """

    async def __aenter__(self) -> Self:
        await self._open_node(self._on_event)
        self._is_scoped = True
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        await run_in_thread("closing", partial(self._close, error))

    async def wait_stopping(self) -> None:
        """Wait until the peer starts shutting down."""
        await self.node.life.stopping.wait()


def reopen(swarm: Swarm) -> Swarm:
    """Open a swarm even if it has been closed, so that a new optimizer can resume the run."""
    has_ended = swarm._leader is not None or (swarm._node is not None and swarm._node.life.end is not None)
    if has_ended and swarm._background is None and not swarm._is_scoped:
        swarm._node = swarm._leader = swarm.job = swarm._secret_seed = None
        swarm.as_trained = nullcontext
        swarm._is_stopped = swarm._is_signaled = False
    return swarm.open()


def finish(swarm: Swarm) -> bool:
    """Run the final averaging, and close the swarm unless a ``with`` block is going to. See `Optimizer.finish`."""
    if swarm._is_scoped:
        swarm._lead("finish()", lambda: swarm.node.finish())
        swarm._wait_for_signal()
    else:
        swarm._finish_and_close()
    return swarm.is_one_model


def end_run(swarm: Swarm) -> None:
    """See `Optimizer.end_run`."""
    swarm._lead("end_run()", lambda: swarm.node.end_run())


def secret_seed(swarm: Swarm) -> str:
    """Return a random text that is never stored, and that only the ranks of this peer know."""
    swarm._secret_seed = swarm._secret_seed or runtime.rng().randbytes(16).hex()
    return swarm._secret_seed


def abort(swarm: Swarm, error: BaseException) -> None:
    """Close the swarm after an error, unless a ``with`` block is going to."""
    if not swarm._is_scoped:
        swarm.close(error)


def handle_sigterm(swarm: Swarm) -> None:
    """Save and leave on the stop signals other than Ctrl-C, even if a framework has since taken over SIGTERM."""
    if swarm._background is not None:
        for number in (signal.SIGTERM, signal.SIGHUP, *WARNING_SIGNALS):
            swarm._background.enter_context(delay_termination(partial(swarm._terminate, number), number))


def _detach_converted(node: Node) -> None:
    """Let a peer that leaves in the middle of a conversion apply its last deltas to a copy, and save that."""
    replica = node.components.replica if node.components else None
    if replica is not None and any(is_converted(each, replica.device) for each in replica.state.weights.values()):
        with replica.lock.for_update():
            replica.state.weights.update(copy_converted(replica.state.weights, replica.device))


def _close_at_exit() -> None:
    with defer_interrupt([signal.SIGCHLD]):
        for swarm, pid in list(_OPEN.items()):
            if pid == os.getpid():  # The workers of a data loader inherit this function.
                swarm._leave_at_exit()


@contextmanager
def _default_logging() -> Iterator[None]:
    """Print progress and other messages of the "peer" logger to stderr unless the program has configured logging."""
    package, handler = logging.getLogger("peer"), logging.StreamHandler()
    with ExitStack() as stack:
        if not package.hasHandlers() and not package.level:
            handler.setFormatter(logging.Formatter("peer: %(message)s"))
            handler.addFilter(heartbeat)
            package.addHandler(handler)
            package.setLevel(logging.INFO)
            stack.callback(package.removeHandler, handler)
            stack.callback(package.setLevel, logging.NOTSET)
            stack.enter_context(heartbeat.running())
        yield


def _print_link_unless_logged(link: str) -> None:
    """Print the join link to stderr if the program's logging hides the node's message. Nobody can join without it."""
    if link and not is_printed(logging.getLogger(Announcer.__module__), logging.INFO):
        lines = [f"other peers can join with:\n  {link}"]
        if bootstraps := JoinLink.parse(link).bootstraps:
            lines.insert(0, f"the join link {describe_scope(bootstraps)}")
        with suppress(OSError):  # The terminal may have been closed.
            print("\n".join(f"peer: {line}" for line in lines), file=sys.stderr)


def _log_event(record: EventRecord) -> None:
    if record["event"] == "round":
        loss = "" if record["loss"] is None else f", loss {record['loss']:.4g}"
        names = {"steps": "step", "peers": "other peer", "exchanges": "exchange"}
        counts = ", ".join(counted(record[key], name) for key, name in names.items())
        log_progress("round", f"round {record['round']} of {record['rounds']}: {counts}{loss}")
    elif record["event"] in ("alarm", "state-decision", "amendment"):
        logger.log(logging.WARNING if record.get("on") else logging.INFO, "%s", record["detail"])
