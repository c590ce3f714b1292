"""Carries out a week in the world of the short histories, and measures the peers' models once per round."""

import asyncio
import math
import tempfile
from collections import defaultdict
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, NamedTuple

import peer
from peer.events import EventRecord
from peer.net.base import Serve, Stream
from peer.net.memory_network import Connection
from peer.net.wire.peer_pb2 import Message
from peer.run.definition import ExchangeConfig
from peer.simulation.virtual_runtime import run_virtual
from peer.system.tasks import background
from tests.histories.generate import PeerPlan, Plan
from tests.histories.history import History, Life
from tests.histories.run import _MEMORY_DISK, EXIT_S, _own_garbage
from tests.histories.task import Model
from tests.histories.week import scale
from tests.histories.week.scale import ROUND_S
from tests.histories.week.schedule import Cut, Session, Volunteer, Week
from tests.histories.week.task import TracedTask
from tests.histories.work import Work
from tests.histories.world import FaultyNetwork, Machine, Process, World, system_hooks

OVERTIME_ROUNDS = 400
"""Time that the peers have to finish once the last session has begun."""

WARNING_S = 60.0
"""Time after its return by which a peer must have been told that a further model is offline."""


class Reading(NamedTuple):
    """A measurement of one peer's model.

    Attributes:
        counted: The work that the peer believes its model to hold.
        cut_s: When the peer last lacked its streams or the DHT.
        since_s: When the peer came online.
        downloads: How many models' worth of blocks it has received since then.
        downloaded_s: When it last received a block.
    """

    life: Life
    work: Work
    loss: float
    counted: int
    cut_s: float
    since_s: float
    downloads: float
    downloaded_s: float


class Sample(NamedTuple):
    """The models of the peers that are online, and those with which the others have left."""

    time_s: float
    online: list[Reading]
    offline: list[Reading]


class RaisedAlarm(NamedTuple):
    """An alarm, and the truth at the time. For `replacement`, see `Process`."""

    life: Life
    record: EventRecord
    sample: Sample
    models: dict[Life, Model]
    replacement: tuple[Model, Model] | None


@dataclass
class Observations:
    """What has been observed from outside during a week.

    Attributes:
        samples: One sample per round.
        returns: For each session, the peer and a sample that was taken `WARNING_S` after its start.
        finishers: The peers that were online when the first one completed the run, or else when the time was up.
        online_s: Total time for which the volunteers were online.
    """

    week: Week
    task: TracedTask
    history: History
    samples: list[Sample] = field(default_factory=list)
    returns: list[tuple[Life, Sample]] = field(default_factory=list)
    alarms: list[RaisedAlarm] = field(default_factory=list)
    finishers: list[Life] = field(default_factory=list)
    online_s: float = 0.0


def run_week(
    week: Week,
    task_class: type[TracedTask] = TracedTask,
    organize: Callable[[_WeekWorld], Coroutine[Any, Any, None]] | None = None,
) -> Observations:
    """Carry out a week, while `organize` acts on its world. The result depends only on the arguments."""
    sessions = [(each.steps_per_round, session) for each in week.volunteers for session in each.sessions]
    deadline = max(each.end + 1 if each.end < math.inf else each.start + OVERTIME_ROUNDS for _, each in sessions)
    max_steps = sum(1 + speed * (min(session.end, deadline) - session.start + 1) for speed, session in sessions)
    task = task_class(week, math.ceil(int(max_steps) / week.steps_per_tracer))
    seen = Observations(week, task, History(_plan(week, task)))

    async def run(folder: str) -> None:
        world = _WeekWorld(seen, Path(folder))
        async with background(*([organize(world)] if organize else [])):
            await world.run_until(deadline * ROUND_S)

    with (
        tempfile.TemporaryDirectory(prefix="history-", dir=_MEMORY_DISK) as folder,
        system_hooks(),
        _own_garbage(),
        scale.scaled_library(task.parameters, week.real_round_s),
    ):
        run_virtual(run(folder), week.seed)
    return seen


def _plan(week: Week, task: TracedTask) -> Plan:
    # A lossy codec would spread its error over the tracers.
    exchange = ExchangeConfig(per_round=scale.SLICES, codec="none", non_iid=week.non_iid)
    run = peer.Run("week", rounds=week.rounds, round_seconds=ROUND_S, tokens=week.tokens, exchange=exchange)
    peers = tuple(
        PeerPlan(
            f"p{index}.",
            0.0,
            ROUND_S / each.steps_per_round,
            None,
            False,
            0.0,
            Connection(),
            uses_link=index > 0,
            batch=each.batch,
            eval_s=each.eval_rounds * ROUND_S,
        )
        for index, each in enumerate(week.volunteers)
    )
    auxiliaries = (replace(peers[0], name="aux", serve=True),) * week.has_auxiliary
    return Plan(week.seed, run, ROUND_S, True, week.validation, True, task, peers, (), auxiliaries=auxiliaries)


class _WeekWorld(World):
    """A world whose machines follow the volunteers' schedules.

    Attributes:
        arrivals_s: For a donor and a joiner, when the block that is in transit between them is complete.
    """

    def __init__(self, seen: Observations, folder: Path) -> None:
        super().__init__(seen.history, folder)
        self.seen = seen
        self.has_run_ended = asyncio.Event()
        self.arrivals_s = defaultdict[tuple[str, str], float](float)
        self.hosts = {each.peer_id: _Host(self, each.index) for each in self.machines}
        self.machines = list(self.hosts.values())
        self.trainers = self.machines[: len(self.trainers)]

    def now(self) -> float:
        """Return the time since the start, which no suspend stops."""
        return self.history.now_s

    async def run_until(self, deadline_s: float) -> None:
        """Follow the schedules until the run has ended, let the peers finish, and then stop those that remain."""
        volunteers = [*self.seen.week.volunteers, Volunteer((Session(0.0),))]
        async with asyncio.TaskGroup() as tasks:
            schedules = [tasks.create_task(each.follow(volunteers[each.index])) for each in self.hosts.values()]
            for host in self.hosts.values():
                schedules += [tasks.create_task(host.suffer_cut(each)) for each in volunteers[host.index].cuts]
            sampling = tasks.create_task(self._keep_sampling())
            ending = tasks.create_task(self.has_run_ended.wait())
            await asyncio.wait([ending], timeout=deadline_s)
            for each in (ending, *schedules):
                each.cancel()
            online = [each.process for each in self.hosts.values() if each.process and each.is_online]
            finishing = [each for each in online if not each.machine.is_auxiliary]
            self.seen.finishers = [each.life for each in finishing]
            if finishing:
                await asyncio.wait([each.script for each in finishing], timeout=deadline_s - self.now())
            sampling.cancel()
        for host in self.hosts.values():
            host.go_offline()
            host.crash()
        await asyncio.wait([each.script for each in self.processes], timeout=EXIT_S)

    def sample(self) -> Sample:
        """Measure all models."""
        hosts = self.hosts.values()
        online = [each.read() for each in hosts if each.is_online]
        return Sample(self.now(), online, [each.left_with for each in hosts if each.left_with and not each.is_online])

    async def _keep_sampling(self) -> None:
        while True:
            await asyncio.sleep(ROUND_S)
            self.seen.samples.append(self.sample())


class _Host(Machine):
    """A machine that comes and goes, and on whose connection a block takes as long as its share of gpt-720m would."""

    world: _WeekWorld

    def __init__(self, world: _WeekWorld, index: int) -> None:
        super().__init__(world, index)
        self.is_online = False
        self.left_with: Reading | None = None
        self._since_s = 0.0
        self._cut_s = -math.inf
        self._blocks = 0
        self._up_free_s = 0.0
        self._down_free_s = 0.0

    async def follow(self, volunteer: Volunteer) -> None:
        """Come and go as a volunteer does."""
        world = self.world
        for session in volunteer.sessions:
            await asyncio.sleep(session.start * ROUND_S - world.now())
            self._come_online()
            if (session.end - session.start) * ROUND_S > WARNING_S:
                await asyncio.sleep(WARNING_S)
                world.seen.returns.append((self.lives[-1], world.sample()))
            if session.end == math.inf:
                return
            await asyncio.sleep(session.end * ROUND_S - world.now())
            world.history.note(self.plan.name, "fault", f"leaves: {session.departure}")
            self.go_offline()
            match session.departure:
                case "pause":
                    await self.suffer("paused", math.inf)
                case "suspend":
                    await self.suffer("asleep", math.inf)
                case "goodbye":
                    await self.stop()
                case "vanish":
                    self.crash()

    async def suffer_cut(self, cut: Cut) -> None:
        """Lose the streams or the DHT for some time, but at most until this coroutine is cancelled."""
        world = self.world
        await asyncio.sleep(cut.start * ROUND_S - world.now())
        world.history.note(self.plan.name, "fault", f"begins: {cut}")
        await self.suffer(cut.condition, math.inf)
        try:
            await asyncio.sleep(cut.end * ROUND_S - world.now())
        finally:
            world.history.note(self.plan.name, "fault", f"ends: {cut}")
            self._cut_s = world.now()
            self.conditions[cut.condition] -= 1
            self._apply_cuts()

    def go_offline(self) -> None:
        """Record the end of a session."""
        if self.is_online:
            self.left_with = self.read()
            self.is_online = False
            self.world.seen.online_s += 0.0 if self.is_auxiliary else self.world.now() - self._since_s

    def read(self) -> Reading:
        """Measure the model of the running process."""
        assert self.process is not None
        task = self.world.seen.task
        model = self.process.copy_model()
        downloads = self._blocks / scale.BLOCKS
        work = task.measure_work(model)
        cut_s = self.world.now() if self.is_cut else self._cut_s
        return Reading(
            self.process.life,
            work,
            task.loss(model),
            self.process.count,
            cut_s,
            self._since_s,
            downloads,
            self._down_free_s,
        )

    def queue_block(self, joiner: _Host, size_bytes: int) -> float:
        """Queue a block on this machine's uplink and on the joiner's downlink, and return when it has arrived."""
        now_s = self.world.now()
        self._up_free_s = max(now_s, self._up_free_s) + self._transfer_s(size_bytes, scale.HOME_UP_BITS_PER_S)
        received_s = max(now_s, joiner._down_free_s) + joiner._transfer_s(size_bytes, scale.HOME_DOWN_BITS_PER_S)
        joiner._down_free_s = received_s
        joiner._blocks += 1
        return max(self._up_free_s, received_s)

    def _transfer_s(self, size_bytes: int, home_bits_per_s: float) -> float:
        bits_per_s = scale.SERVER_BITS_PER_S if self.is_auxiliary else home_bits_per_s
        seen = self.world.seen
        return 8 * size_bytes / scale.scale_rate(bits_per_s, seen.task.parameters, seen.week.real_round_s)

    def _come_online(self) -> None:
        self.world.history.note(self.plan.name, "fault", "comes online")
        self.is_online = True
        self._since_s = self.world.now()
        self._blocks = 0
        if self.process is None:
            self.lives.append(Life(f"{self.plan.name}{len(self.lives) + 1}", self.index, self.peer_id, self._since_s))
            self.process = _HostProcess(self, self.lives[-1])
        del self.conditions["paused"], self.conditions["asleep"]
        self._apply_conditions()


class _HostProcess(Process):
    """Runs the script of the short histories with a host's bandwidth."""

    machine: _Host

    def __init__(self, host: _Host, life: Life) -> None:
        super().__init__(host, life)
        world = host.world
        allowance = scale.exchange_allowance(world.seen.task.parameters, world.seen.week.real_round_s)
        config = peer.SwarmConfig(
            link=world.run.link() if host.plan.uses_link else None,
            serve=host.plan.serve,
            max_upload=None if host.is_auxiliary else allowance,
        )
        network = _HostNetwork(self)
        self.swarm = peer.Swarm(
            world.run, host.home, organize=False, config=config, network=network, on_event=self._log
        )

    def end_life(self) -> None:
        self.machine.go_offline()
        super().end_life()

    def _log(self, record: EventRecord) -> None:
        super()._log(record)
        world = self.machine.world
        if not (self.is_alive and self.machine.is_online):
            return
        if record["event"] == "alarm" and record["on"]:
            online = [each.process for each in world.hosts.values() if each.process and each.is_online]
            models = {each.life: each.copy_model() for each in online}
            world.seen.alarms.append(RaisedAlarm(self.life, record, world.sample(), models, self.replacement))
        elif record["event"] == "activity" and record["phase"] == "finishing" and not self.machine.is_auxiliary:
            world.has_run_ended.set()


class _HostNetwork(FaultyNetwork):
    """A network whose streams are `_BlockStream` objects."""

    def __init__(self, process: _HostProcess) -> None:
        super().__init__(process)
        self._host = process.machine

    async def start(self, serve: Serve) -> None:
        await super().start(lambda stream: serve(self._wrap(stream)))

    async def dial(self, address: str, timeout_s: float) -> Stream:
        stream: Stream = self._wrap(await super().dial(address, timeout_s))
        return stream

    def _wrap(self, stream: Any) -> Any:
        return _BlockStream(stream, self._host, self._host.world.hosts[stream.peer_id])


class _BlockStream:
    """A stream on which blocks are slow.

    One block stands for thousands of fragments. It therefore holds up no other stream's messages, and its receiver does
    not time out while it is in transit.
    """

    def __init__(self, stream: Stream, own: _Host, remote: _Host) -> None:
        self._stream = stream
        self._own = own
        self._remote = remote
        self._world = own.world

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    async def send(self, message: Message, timeout_s: float) -> None:
        if message.HasField("fragment"):
            arrival_s = self._own.queue_block(self._remote, len(message.fragment.payload))
            self._world.arrivals_s[self._own.peer_id, self._remote.peer_id] = arrival_s
            await asyncio.sleep(arrival_s - self._world.now())
        await self._stream.send(message, timeout_s)

    async def receive(self, timeout_s: float) -> Message | None:
        transit_s = self._world.arrivals_s[self._remote.peer_id, self._own.peer_id] - self._world.now()
        return await self._stream.receive(timeout_s + max(0.0, transit_s))
