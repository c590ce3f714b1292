"""The processes of one peer. Rank 0, the leader, takes all decisions, and the other ranks follow its commands.

    leader      ─ script ─┬─ the library's call ─┬───────────┬──────────┬─ script ─
                          │ gather               │ command   │ command  │ return
    follower    ─ script ─┴─ wait ───────────────┴─ run it ──┴─ run it ─┴─ script ─

A peer changes its model only inside its own calls, so it is enough to update the followers before each call returns.

If any rank fails, the whole job ends. A background thread notices this, because the training thread may be stuck in a
collective, where not even signal handlers run. The leader saves before the followers are told, since a launcher such as
torchrun kills all ranks soon after the first has exited.

This package has been tested with Gloo on CPUs, but not with NCCL.
"""

import logging
import os
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

from peer.distributed.channel import Channel, encode_message
from peer.distributed.rendezvous import connect_ranks, find_rank, has_process_group
from peer.distributed.watchdog import Position, Watchdog, describe_departure
from peer.errors import ConfigError, PeerError, Unreachable
from peer.system.signals import FORCED_STATUS, exit_process
from peer.system.subprocesses import CHECKPOINT_GRACE_S

LEADER = 0

HEARTBEAT_S = 1.0

TIMEOUT_SHARE = 0.8
"""A rank hangs after this fraction of the process group's timeout. The rest is for saving, before NCCL aborts."""

EXIT_GRACE_S = 10.0
"""Time that the training thread gets to notice the end of the job before the process is ended without it."""

logger = logging.getLogger(__name__)


class Job:
    """A process's connection to the other ranks. The constructor blocks until they have created theirs.

    Once a rank has failed, the methods that communicate raise `fault`.

    Args:
        check: See `connect_ranks`.

    Attributes:
        rank: The rank of this process.
        size: The number of ranks.
        fault: The reason why the job has failed, or None.
        on_fault: Called on the leader, in a thread of its own, to save after a fault.
        on_stop: Called on the leader when a follower calls `request_stop`.
        on_departure: Called when another rank has disconnected without a fault.
        return_hooks: Functions that the leader calls at the end of each `lead`. They may send commands.
        is_finished: Set this in a command to disconnect the ranks when the current `lead` returns.
    """

    def __init__(self, check: Callable[[], None] | None = None) -> None:
        self.rank, self.size = find_rank()
        self.fault: BaseException | None = None
        self.on_fault: Callable[[BaseException], object] = lambda _: None
        self.on_stop: Callable[[], object] = lambda: None
        self.on_departure: Callable[[], object] = lambda: None
        self.return_hooks: list[Callable[[], None]] = []
        self.is_finished = False
        self._commands: dict[str, Callable[..., Any]] = {}
        self._leading_thread: threading.Thread | None = None
        self._is_in_command = False
        self._calls: dict[int, str | None] = {}  # the call that each rank is in
        self._gathers = 0
        self._group: dist.ProcessGroup | None = None
        self._earlier_collectives = 0
        self._changed = threading.Condition()
        self._noticed = threading.Event()  # The training thread knows of the fault.
        self._closed = threading.Event()
        connections = connect_ranks(_find_timeout_s(), check)
        self._watchdog = Watchdog([self.rank, *connections])
        self._inboxes = {rank: deque[Any]() for rank in sorted(connections)}
        self._departed: set[int] = set()
        self._channels = [Channel(each, partial(self._deliver, rank)) for rank, each in connections.items()]
        threading.Thread(target=self._watch, name="rank-watchdog", daemon=True).start()

    @property
    def is_leader(self) -> bool:
        """Whether this process has rank 0."""
        return self.rank == LEADER

    @property
    def is_connected(self) -> bool:
        """Whether the job has neither failed nor been closed."""
        return self.fault is None and not self._closed.is_set()

    @property
    def can_command(self) -> bool:
        """Whether the calling thread is inside `lead`, so that the followers are waiting for its commands."""
        return self._leading_thread is threading.current_thread() and self.is_connected

    # ------------------------------------------------------------------ on the training thread

    def register(self, *commands: Callable[..., Any]) -> None:
        """Make functions available to `command`. All ranks must register functions of the same names."""
        self._commands |= {each.__qualname__: each for each in commands}

    def lead(self, name: str, call: Callable[[list[Any]], Any], argument: object = None) -> Any:
        """Make a call on the leader, while the other ranks follow its commands. All ranks must call this method.

        Args:
            name: What the script has called. The job fails if the ranks disagree on it.
            call: Function that receives the `argument` of each rank. If it raises an exception, the job fails.
            argument: This rank's contribution to the call.

        Returns:
            The result of `call`, on all ranks.
        """
        with self._failing_together():
            if self._group is not None and not has_process_group():
                raise ConfigError(
                    f"the process group was destroyed before {name}; destroy it after the swarm is closed"
                )
            self._calls[self.rank] = name
            calls = self.gather((name, argument))
            if self.is_leader:
                for rank, (other, _) in enumerate(calls):
                    if other != name:
                        raise ConfigError(
                            f"rank {rank} has called {other}, but rank 0 has called {name}; all ranks must make the "
                            "same calls and take the same number of steps"
                        )
                self._leading_thread = threading.current_thread()
                result = call([each for _, each in calls])
                for hook in self.return_hooks:
                    hook()
                self._leading_thread = None
                self._check_connected()
                self._send("data", (None, result))
            else:
                result = self.follow()
        self._calls[self.rank] = None
        if self.is_finished:
            self.close()
        return result

    def follow(self) -> Any:
        """On a follower, run the leader's commands until its call returns, and return the result of that call."""
        with self._failing_together():
            while True:
                name, content = self._receive(LEADER)
                if name is None:
                    return content
                self._commands[name](*content)

    def command(self, function: Callable[..., Any], *arguments: object) -> Any:
        """On the leader, call a registered function on all ranks, and return the leader's result."""
        with self._failing_together():
            self._is_in_command = True
            try:
                self._check_connected()
                self._send("data", (function.__qualname__, arguments))
                return function(*arguments)
            finally:
                self._is_in_command = False

    def gather(self, value: object) -> list[Any]:
        """Return the values of all ranks on the leader, and an empty list on the followers, which do not wait."""
        self._check_connected()
        with self._changed:
            self._gathers += 1
            self._group = dist.group.WORLD if has_process_group() else None
            self._earlier_collectives = _count_collectives(self._group)
        if self.is_leader:
            return [value, *map(self._receive, self._inboxes)]
        self._send("data", value)
        return []

    def wait_for_collectives(self, device: torch.device) -> None:
        """Call this before the result of a collective enters the leader's state.

        On a GPU, a collective that is aborted after a fault raises nothing, and leaves arbitrary values behind.
        """
        if self.is_leader and device.type == "cuda":
            torch.cuda.current_stream(device).synchronize()
        self._check_connected()

    def fail(self, error: BaseException) -> None:
        """End the job because the caller has met an exception, which the caller must also raise."""
        self._noticed.set()
        with self._changed:
            if isinstance(error, RuntimeError):  # A collective may have failed only because another rank has died.
                self._changed.wait_for(lambda: not self.is_connected, 2 * HEARTBEAT_S)
            self._record_fault(error)

    def _receive(self, rank: int) -> Any:
        inbox = self._inboxes[rank]
        with self._changed:
            self._changed.wait_for(lambda: inbox or rank in self._departed or not self.is_connected)
            if not inbox:
                self._record_fault(RankFailure(describe_departure(rank)))
            self._check_connected()
            return inbox.popleft()

    def _check_connected(self) -> None:
        if not self.is_connected:
            raise self.fault or Unreachable("the swarm has been closed; start the job again to resume")

    @contextmanager
    def _failing_together(self) -> Iterator[None]:
        try:
            yield
        except BaseException as error:
            self.fail(error)
            if self.fault is None or self.fault is error:
                raise
            raise self.fault from None

    # ------------------------------------------------------------------ on any thread

    def request_stop(self) -> None:
        """On a follower, ask the leader to save and leave the swarm."""
        self._send("stop")

    def wait_closed(self, timeout_s: float) -> None:
        """Wait until the ranks have disconnected or the timeout has expired. On the leader, a fault ends the wait."""
        with self._changed:
            if self.is_leader:
                self._changed.wait_for(lambda: not self.is_connected, timeout_s)
            else:
                self._changed.wait_for(lambda: self._closed.is_set() or LEADER in self._departed, timeout_s)

    def close(self) -> None:
        """Disconnect from the other ranks. The leader must have saved. After a fault, a follower waits for that."""
        if self.fault is not None and self.is_leader:
            self._report(self.fault)
        elif self.fault is not None:
            self._closed.wait()
        self._disconnect()

    def _disconnect(self) -> None:
        with self._changed:
            if not self._closed.is_set():
                self._send("goodbye")
            self._group = None
            self._closed.set()
            self._changed.notify_all()
        for channel in self._channels:
            channel.close()

    def _send(self, kind: str, content: object = None) -> None:
        encoded = encode_message((kind, self._position, content))
        for channel in self._channels:
            channel.send(encoded)

    @property
    def _position(self) -> Position:
        with self._changed:
            return Position(self._gathers, _count_collectives(self._group) - self._earlier_collectives)

    def _record_fault(self, fault: BaseException) -> None:
        with self._changed:
            if self.is_connected:
                self.fault = fault
                self._changed.notify_all()

    # ------------------------------------------------------------------ in the background

    def _deliver(self, rank: int, message: Any) -> None:
        with self._changed:
            self._changed.notify_all()
            if message is None:
                if rank not in self._departed:
                    self._record_fault(RankFailure(f"rank {rank} has died, perhaps because it ran out of memory"))
                self._departed.add(rank)
                return
            kind, position, content = message
            self._watchdog.record_heartbeat(rank, Position(*position))
            match kind:
                case "data":
                    self._inboxes[rank].append(content)
                case "heartbeat":
                    self._calls[rank] = content
                case "stop":
                    self.on_stop()
                case "interrupt":
                    self._record_fault(KeyboardInterrupt())
                case "fault":
                    self._record_fault(RankFailure(content))
                case "goodbye":
                    self._departed.add(rank)
                    self._watchdog.record_departure(rank)
                    if self.fault is None:
                        self.on_departure()

    def _watch(self) -> None:
        with self._changed:
            while not self._changed.wait_for(lambda: not self.is_connected, HEARTBEAT_S):
                self._send("heartbeat", self._calls.get(self.rank))
                self._watchdog.record_heartbeat(self.rank, self._position)
                if problem := self._watchdog.check(HEARTBEAT_S, _find_timeout_s()):
                    places = [f"Rank {rank} is in {name}" for rank, name in sorted(self._calls.items()) if name]
                    self._record_fault(RankFailure(". ".join([problem, *places[:1]])))
        if (fault := self.fault) is None:
            return
        if isinstance(fault, RankFailure):
            logger.error("%s", fault)
        try:
            if self.is_leader:
                self._save_and_report(fault)
            else:
                self._report(fault)
                self.wait_closed(min(CHECKPOINT_GRACE_S, _find_timeout_s()))
        finally:
            self._disconnect()
        if not self._noticed.wait(EXIT_GRACE_S):
            exit_process(FORCED_STATUS if isinstance(fault, KeyboardInterrupt) else os.EX_TEMPFAIL)

    def _save_and_report(self, fault: BaseException) -> None:
        if self._group is not None and torch.cuda.is_available():
            _abort_collectives()
        saving = threading.Thread(target=self.on_fault, args=(fault,), name="closing", daemon=True)
        saving.start()
        saving.join(HEARTBEAT_S)
        if self._is_in_command:  # It may hold the weights lock in a collective, which fails once the followers exit.
            self._report(fault)
            self._send("goodbye")
        saving.join(CHECKPOINT_GRACE_S)
        self._report(fault)

    def _report(self, fault: BaseException) -> None:
        if isinstance(fault, KeyboardInterrupt):
            self._send("interrupt")
        elif isinstance(fault, RankFailure):
            self._send("fault", fault.problem)
        else:
            self._send(
                "fault", f"rank {self.rank} has failed: {fault if isinstance(fault, PeerError) else repr(fault)}"
            )


class RankFailure(Unreachable):
    """Raised on the remaining ranks when one has failed, died or hung."""

    def __init__(self, problem: str) -> None:
        super().__init__(f"{problem}. The job ends; start it again to resume")
        self.problem = problem


# PyTorch has no public way to read the process groups, their sequence numbers and their timeouts.


def _abort_collectives() -> None:
    """Abort all process groups, since a collective that never ends blocks the GPU, and with it the save.

    HSDP and optimizers have groups of their own. Each gets a thread, because NCCL's aborts may wait for each other.
    """
    for group in list(dist.distributed_c10d._world.pg_map):
        threading.Thread(target=group.abort, name="abort", daemon=True).start()


def _count_collectives(group: Any) -> int:
    with suppress(AttributeError, RuntimeError):
        return int(group._get_sequence_number_for_group())
    return 0


def _find_timeout_s() -> float:
    group: Any = dist.group.WORLD
    timeout = dist.default_pg_timeout
    with suppress(AttributeError, RuntimeError):
        timeout = min(group._get_backend(device).options._timeout for device in group._device_types)
    return TIMEOUT_SHARE * timeout.total_seconds()
