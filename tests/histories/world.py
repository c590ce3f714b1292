"""The machines of a history, and the training script that runs on them. Only the library's public API is driven."""

import asyncio
import errno
import logging
import math
import os
import shutil
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch

import peer
from peer.auxiliary import mix
from peer.averaging.delta import Batch, Delta
from peer.averaging.delta_queue import DeltaQueue
from peer.averaging.exchange import Exchange
from peer.errors import PeerError, ProtocolError, Unreachable
from peer.events import EventRecord
from peer.lm.export.swarm_weights import WeightsFetcher
from peer.membership.member_list import MemberList
from peer.net.base import Member, Serve, Stream
from peer.net.identity import Identity
from peer.net.memory_network import Connection, MemoryHub, MemoryNetwork
from peer.replica.checkpoints import checkpoint, checkpoint_list
from peer.replica.checkpoints.history import Observations
from peer.replica.replica import Replica
from peer.replica.state import state_of
from peer.replica.validator import Validator
from peer.run import organizer
from peer.run.amendment_store import AmendmentStore
from peer.simulation.virtual_runtime import EPOCH_S, VirtualProcess
from peer.statesync.blocks import BlockLayout
from peer.statesync.download import Download
from peer.statesync.state_file import StateFile
from peer.system import runtime
from peer.system.home import Home
from tests.histories.history import ExportResult, History, Life, SwarmExport
from tests.histories.shadow import ShadowTracers
from tests.histories.task import Model

SLOW_CONNECTION = Connection(up_bits_per_s=4e3, down_bits_per_s=2e4, latency_s=0.5)


class InjectedError(RuntimeError):
    """An exception that a fault has caused."""


class World:
    """The machines and the network between them. It must be created on the virtual clock."""

    def __init__(self, history: History, folder: Path, shadow: ShadowTracers | None = None) -> None:
        self.shadow = shadow
        self.history = history
        self.plan = plan = history.plan
        self.folder = folder
        self.hub = MemoryHub(now=lambda: EPOCH_S + history.now_s, uses_keys=True)
        self.processes: list[Process] = []
        self.changed = asyncio.Event()
        self._partitions: list[Sequence[int]] = []
        self._exports = count()
        self.without_streams: set[str] = set()
        self.without_dht: dict[str, dict[tuple[str, str], Member]] = {}  # with the records from before the cut
        self.machines = [Machine(self, index) for index in range(len(plan.machines))]
        self.intruders = [each for each in self.machines if each.is_intruder]
        self.trainers = self.machines[: len(plan.peers)]
        self.undialable = {each.peer_id for each in self.machines if not each.plan.is_dialable}
        self.run = self.machines[0].create_run() if plan.has_organizer else plan.run
        self._appoint_auxiliaries()

    def _appoint_auxiliaries(self) -> None:
        appointed = [each.peer_id for each in self.machines if each.is_auxiliary]
        if appointed:
            home = self.machines[0].home
            store = AmendmentStore(self.run, home.amendment(self.run.run_id))
            draft = organizer.draft_amendment(self.run, store.current, confirmed=False, start_over=False)
            access = replace(draft.access, auxiliaries={each: f"{each}:1" for each in appointed})
            organizer.sign_and_save(store, replace(draft, access=access), organizer.organizer_key(home, self.run))

    async def partition(self, group: Sequence[int], duration_s: float) -> None:
        """Cut a group of machines off from the others for some time."""
        self._partitions.append(group)
        self._apply_partitions()
        await asyncio.sleep(duration_s)
        self._partitions.remove(group)
        self._apply_partitions()

    async def export(self, machine: Machine) -> None:
        """Download the exact model of a machine's peer, if it can be found."""
        donor = machine.process
        network = WorldNetwork(self, f"exporter-{next(self._exports)}")
        members = [each for each in await network.members(self.run.run_id) if each.peer_id == machine.peer_id]
        if donor is None or not members or not members[0].addresses:
            return
        began_s = self.history.now_s
        held = donor.copy_model()
        layout = BlockLayout.of(state_of(donor.model, self.plan.share_frozen), is_exact=True)
        file = StateFile(self.folder / network.peer_id, layout)
        download = Download(network, self.run, file, lambda *_: None)
        await network.start(lambda _: asyncio.sleep(0))
        try:
            await download.fetch_from(members[0])
            downloaded = {name: each.clone() for name, each in download.state(members[0]).model_tensors.items()}
        except (ProtocolError, Unreachable) as error:
            self.history.note("exporter", "message", f"failed: {error}")
            return
        finally:
            await network.close()
        self.history.exports.append(ExportResult(donor.life, began_s, self.history.now_s, held, {**held, **downloaded}))

    async def export_swarm(self) -> None:
        """Export the run's model from its peers."""

        def copy_models() -> list[Model]:
            return [each.process.copy_model() for each in self.machines if each.process is not None]

        began_s = self.history.now_s
        held = copy_models()
        network = WorldNetwork(self, f"exporter-{next(self._exports)}")
        members = MemberList(network, self.run, is_client=True)
        layout = BlockLayout.of(state_of(self.plan.task.build_model(0), self.plan.share_frozen), is_exact=True)
        await network.start(lambda _: asyncio.sleep(0))
        try:
            await members.refresh_amendment()
            found = await WeightsFetcher(self.run, layout, members, None, self.folder, search_s=0.0).fetch()
        except PeerError as error:
            self.history.note("exporter", "message", f"failed: {error}")
            return
        finally:
            await network.close()
        self.history.note("exporter", "message", f"{found}: {found.warnings}")
        if found.round:
            exported = {name: each.clone() for name, each in found.weights.items()}
            self.history.swarm_exports.append(SwarmExport(began_s, self.history.now_s, held + copy_models(), exported))

    def record_groups(self) -> None:
        """Record who can reach whom. Call this method after anything has changed."""
        groups: dict[tuple[bool, ...], set[Life]] = defaultdict(set)
        for machine in self.machines:
            is_away = machine.conditions["paused"] or machine.conditions["asleep"] or machine.is_cut
            if machine.process is not None and not is_away:
                groups[tuple(machine.index in group for group in self._partitions)].add(machine.process.life)
        self.history.groups.append((self.history.now_s, list(groups.values())))
        self.changed.set()

    def _apply_partitions(self) -> None:
        self.hub.partition(*([self.machines[index].peer_id for index in group] for group in self._partitions))
        self.record_groups()


class Machine:
    """A peer's home folder, and the process that is using it.

    Attributes:
        conditions: For each condition, such as "paused", the number of faults that are causing it.
        process: The running process, if any.
    """

    def __init__(self, world: World, index: int) -> None:
        self.world = world
        self.index = index
        self.plan = world.plan.machines[index]
        self.is_intruder = self.plan in world.plan.intruders
        self.is_auxiliary = self.plan in world.plan.auxiliaries or (self.is_intruder and world.plan.appoints_intruders)
        self.home = Home(world.folder / self.plan.name)
        self.peer_id = Identity.load(self.home.path).peer_id
        self.conditions = Counter[str]()
        self.process: Process | None = None
        self.lives: list[Life] = []

    @property
    def has_failed(self) -> bool:
        """Whether the last process has ended with an exception."""
        return bool(self.lives) and self.lives[-1].ending == "failed"

    @property
    def is_cut(self) -> bool:
        """Whether this machine has lost its streams or the DHT."""
        return bool(self.conditions["no-streams"] or self.conditions["no-dht"])

    @property
    def is_serving(self) -> bool:
        """Whether the peer has finished, and stays online only to serve the final model."""
        return self.process is not None and self.process.life.phase_at(math.inf) == "serving"

    def create_run(self) -> peer.Run:
        """Sign the run in this machine's home, at the time that its clock shows."""
        process = _SkewedProcess(f"{self.plan.name} signs", self.plan.clock_error_s)
        return process.context.run(peer.create_run, self.world.plan.run, self.home.path)

    def restore_keys(self) -> None:
        """Replace the home of the organizer with one that has only its keys."""
        old = self.home
        self.home = Home(self.world.folder / "restored")
        self.home.create()
        for key in (old.organizer_key, old.identity_key):
            shutil.copy(key, self.home.path)
        self.create_run()

    def start(self) -> None:
        """Start the script, unless it is running."""
        if self.process is None:
            name = f"{self.plan.name}{len(self.lives) + 1 if self.lives else ''}"
            self.lives.append(Life(name, self.index, self.peer_id, self.world.history.now_s))
            self.process = Process(self, self.lives[-1])
            self._apply_conditions()

    async def stop(self) -> None:
        """Ask the script to stop, and wait until it has exited."""
        if (process := self.process) is not None:
            process.life.ending = "stopped"
            process.stop()
            await asyncio.wait([process.script])

    def crash(self) -> None:
        """Kill the script. Its process shuts down unobserved, without a network and in a folder that is abandoned."""
        if (process := self.process) is not None:
            self.world.hub.kill(self.peer_id)
            self.home = Home(shutil.copytree(self.home.path, self.world.folder / f"after-{process.life.name}"))
            process.life.ending = "crashed"
            process.end_life()
            process.resume()
            process.stop()

    async def suffer(self, condition: str, duration_s: float) -> None:
        """Be in a condition for some time. If the duration is infinite, return at once."""
        self.conditions[condition] += 1
        self._apply_conditions()
        if duration_s < math.inf:
            await asyncio.sleep(duration_s)
            self.conditions[condition] -= 1
            self._apply_conditions()

    def _apply_conditions(self) -> None:
        if self.conditions["paused"]:
            self.home.pause()
            os.utime(self.home.pause_file, (runtime.time() + self.plan.clock_error_s,) * 2)
        else:
            self.home.resume()
        if (process := self.process) is not None:
            process.network.connection = SLOW_CONNECTION if self.conditions["slow"] else self.plan.connection
            if self.conditions["asleep"]:
                process.suspend()
            else:
                process.resume()
        self._apply_cuts()
        self.world.record_groups()

    def _apply_cuts(self) -> None:
        world = self.world
        if self.conditions["no-streams"]:
            world.without_streams.add(self.peer_id)
            for link in [each for each in world.hub.links if self.peer_id in each.peers]:
                link.cut("the route has failed")
        else:
            world.without_streams.discard(self.peer_id)
        if self.conditions["no-dht"]:
            world.without_dht.setdefault(self.peer_id, dict(world.hub.records))
        else:
            world.without_dht.pop(self.peer_id, None)


class _SkewedProcess(VirtualProcess):
    """A process whose system clock is wrong."""

    def __init__(self, name: str, clock_error_s: float) -> None:
        super().__init__(name)
        self._clock_error_s = clock_error_s

    def time(self) -> float:
        return super().time() + self._clock_error_s


class Process(_SkewedProcess):
    """Runs the training script once, and records what it observes in a `Life`.

    Attributes:
        set_aside: The peer's own model, while it is measuring another one in its place.
        replacement: The models before and after the last state was loaded.
    """

    def __init__(self, machine: Machine, life: Life) -> None:
        super().__init__(life.name, machine.plan.clock_error_s)
        world = machine.world
        self.machine = machine
        self.life = life
        self.history = world.history
        self.max_job_s = machine.plan.max_job_s
        self.model = world.plan.task.build_model(machine.index if machine.index < len(world.trainers) else 0)
        self.inner = world.plan.task.create_optimizer(self.model, world.plan.momentum)
        self.set_aside: Model | None = None
        self.replacement: tuple[Model, Model] | None = None
        self.shadow = world.shadow
        self._remember(self.model.state_dict())
        self.inner.register_step_post_hook(lambda *_: self._trace_step())
        self.network = FaultyNetwork(self)
        self.swarm = peer.Swarm(
            world.run,
            machine.home.path,
            organize=False,
            network=self.network,
            on_event=self._log,
            serve=machine.plan.serve,
            link=str(world.run.link()) if machine.plan.uses_link else None,
        )
        life.resumable = self._read_checkpoint()
        world.processes.append(self)
        honest_lives = self.history.auxiliary_lives if machine.is_auxiliary else self.history.lives
        (self.history.intruder_lives if machine.is_intruder else honest_lives).append(life)
        self.history.note(life.name, "process", f"starts as {machine.peer_id[:8]}")
        self.script = self.start_thread(self._run_script)

    @property
    def is_alive(self) -> bool:
        """Whether this process has neither exited nor been killed."""
        return self.machine.process is self

    @property
    def count(self) -> int:
        """The work that the peer believes its model to hold."""
        parts = self.swarm._node.components if self.swarm._node else None
        return parts.replica.state.tokens if parts else 0

    def has(self, condition: str) -> bool:
        """Return whether this process suffers from a condition of its machine."""
        return self.is_alive and self.machine.conditions[condition] > 0

    def raise_if_faulty(self, site: str, message: str = "injected") -> None:
        """Raise an `InjectedError` if there is a fault at the given site."""
        if self.has(site):
            self.life.injected.append((self.history.now_s, site))
            raise InjectedError(f"{message} ({site})")

    def stop(self) -> None:
        """Call `Swarm.stop` in this process."""
        self.loop.call_soon(self.swarm.stop, context=self.context.copy())

    def copy_model(self) -> Model:
        """Return a copy of the model's present tensors. An auxiliary peer has its own once it has joined."""
        tensors = dict(self.set_aside or self.model.state_dict())
        if self.machine.is_auxiliary and self.life.logged("state-decision") + self.life.logged("start"):
            assert self.swarm.node.components is not None
            tensors |= self.swarm.node.components.replica.state.model_tensors
        return {name: each.detach().clone() for name, each in tensors.items()}

    def trace_exchange(self, exchange: Exchange) -> None:
        """Record that an exchange has produced a delta."""
        if self.shadow:
            partner = next(each for each in self.machine.world.machines if each.peer_id == exchange.partner).lives[-1]
            began_s = self.history.now_s - (runtime.monotonic() - exchange.began_s)
            self.shadow.compute_delta(exchange.exchange_id, exchange.delta, self.life, partner, began_s)

    def trace_delta(self, delta: Delta, factor: float, weights: Model) -> None:
        """Record that a delta has been applied."""
        if self.shadow:
            self.shadow.add_delta(self.life, delta, factor)
            self._remember(weights)

    def trace_load(self, before: Model, weights: Model) -> None:
        """Record that a state has been loaded."""
        self.replacement = before, {name: each.detach().clone() for name, each in weights.items()}
        if self.shadow:
            self.shadow.recognize(self.life, weights)
            self._remember(weights)

    def _trace_step(self) -> None:
        node = self.swarm.node
        if node.components and node.components.replica.state.generation < node.members.amendment.generation:
            self.life.discarded_steps[node.members.amendment.generation] += 1
        if self.shadow:
            self.shadow.add_step(self.life, self.history.now_s)
            self._remember(self.model.state_dict())

    def _remember(self, weights: Model) -> None:
        if self.shadow:
            self.shadow.remember(self.life, weights)

    def _record_count(self) -> None:
        if self.shadow:
            self.life.counts.append((self.history.now_s, self.count, self.shadow.measure_work(self.life)))

    def end_life(self) -> None:
        """Record the end of this process, and free its machine."""
        life = self.life
        life.ended_s = self.history.now_s
        life.saved = self._read_checkpoint()
        life.jumps = Observations.load(self.machine.home).jumps
        if (node := self.swarm._node) and node.components:
            life.counter = node.components.replica.state.counter
            life.generation = node.components.replica.state.generation
        self.history.note(life.name, "process", f"{life.ending}: {life.error or f'one model: {life.is_one_model}'}")
        self.machine.process = None
        self.machine.world.record_groups()

    def _run_script(self) -> None:
        error = None
        try:
            with self.swarm:
                if self.machine.is_auxiliary:
                    mix(self.swarm)
                else:
                    self._train()
        except Exception as raised:  # noqa: BLE001  an invariant decides whether it was expected
            error = raised
        if not self.is_alive:
            return
        if error is None:
            self._record_momentum()
            self.life.is_one_model = self.swarm.is_one_model
            self.life.model = (
                self.copy_model()
                if self.life.progress or (self.life.logged("start") and self.machine.is_auxiliary)
                else None
            )
        else:
            self.life.ending = "failed"
            self.life.error = error
        self.end_life()

    def _train(self) -> None:
        plan = self.history.plan
        script = self.machine.plan
        generator = torch.Generator().manual_seed(self.rng.getrandbits(63))
        size = script.batch / max(each.batch for each in plan.peers)
        opt = peer.Optimizer(
            self.swarm, self.model, self.inner, eval_fn=self._eval_fn(), share_frozen=plan.share_frozen
        )
        self._record_momentum()
        components = self.swarm.node.components
        assert components is not None
        for step in count():
            if self.is_alive:
                self.life.progress.append((self.history.now_s, self._measure_progress()))
                self.life.generations.append(components.replica.state.generation)
                self._record_count()
            if opt.finished or step == script.max_steps:
                self.life.has_ended_early = not opt.finished
                if script.ends_run:
                    opt.end_run()
                break
            loss = plan.task.backward(self.model, self.machine.index, generator, size)
            runtime.sleep(script.duration_s(step))
            while self.has("stalled"):
                runtime.sleep(1.0)
            self.raise_if_faulty("script")
            opt.step(loss=loss, work=script.batch)
            opt.zero_grad()
        opt.finish()

    def _record_momentum(self) -> None:
        buffers = [each.get("momentum_buffer", each.get("exp_avg")) for each in self.inner.state.values()]
        self.life.momentum.append(sorted(float(each.sum()) for each in buffers if each is not None))

    def _eval_fn(self) -> Any:
        plan = self.history.plan
        measure = plan.task.eval_fn(self.model, self.machine.index if plan.validation == "own" else None)

        def eval_fn() -> float:
            self.raise_if_faulty("eval")
            if self.machine.plan.eval_s:
                runtime.sleep(self.machine.plan.eval_s)
            return measure()

        if plan.validation == "shared":
            eval_fn.dataset = "shared"  # type: ignore[attr-defined]
        return None if plan.validation == "none" else eval_fn

    def _read_checkpoint(self) -> Model | None:
        loaded = checkpoint.load(self.machine.home.path, self.machine.world.run.run_id, checkpoint.MODEL_PARTS)
        if loaded is None:
            return None
        return {**self.copy_model(), **{name: each.clone() for name, each in loaded.state.model_tensors.items()}}

    def _log(self, record: EventRecord) -> None:
        if self.is_alive:
            self.life.events.append((self.history.now_s, record))
            self.history.note(self.life.name, "event", record)
            if record["event"] in ("round", "state-decision", "stop"):
                self._record_count()
            if record["event"] == "amendment" and self.life.has_ended_early and self.machine.index == 0:
                self._record_amendment()
            if record["event"] == "activity":
                self.machine.world.changed.set()
            elif record["event"] == "state-decision" and record["replaced"]:
                self.life.adopted.append((self.history.now_s, record["source"], self._measure_progress()))
                self._look_for_copy()

    def _record_amendment(self) -> None:
        """Record an amendment that the script itself has signed."""
        amendment = self.swarm.node.members.amendment
        if all(each.version < amendment.version for _, each in self.history.amendments):
            self.history.amendments.append((self.history.now_s, amendment))

    def _look_for_copy(self) -> None:
        """Record whether the model that has just been replaced is on the disk."""
        assert self.replacement is not None
        copies = [each for each in checkpoint_list.entries(self.machine.home.path) if each.kind == "replaced"]
        for entry in copies[:1]:
            weights = checkpoint.read(entry.path, entry.run_id, checkpoint.MODEL_PARTS).state.weights
            if all(torch.equal(each, self.replacement[0][name]) for name, each in weights.items()):
                self.life.copies_s.append(self.history.now_s)

    def _measure_progress(self) -> float:
        return self.history.plan.task.progress(self.copy_model())


class WorldNetwork(MemoryNetwork):
    """The network of a peer or of a command, neither of which gets through to a peer that cannot be dialed."""

    def __init__(self, world: World, peer_id: str) -> None:
        super().__init__(world.hub, peer_id)
        self._world = world

    async def dial(self, address: str, timeout_s: float) -> Stream:
        if self._is_unanswered(address.rpartition(":")[0]):
            await asyncio.sleep(timeout_s)
            raise Unreachable(f"{address} does not answer")
        return await super().dial(address, timeout_s)

    def _is_unanswered(self, callee: str) -> bool:
        return callee in self._world.undialable


class FaultyNetwork(WorldNetwork):
    """The network of a process, whose calls can fail."""

    def __init__(self, process: Process) -> None:
        super().__init__(process.machine.world, process.machine.peer_id)
        self._process = process

    async def start(self, serve: Serve) -> None:
        if self._process.is_alive:
            await super().start(serve)

    async def publish(self, member: Member) -> bool:
        self._process.raise_if_faulty("publish")
        return await super().publish(member)

    async def members(self, run_id: str, everyone: bool = False, including: Collection[str] = ()) -> list[Member]:
        self._process.raise_if_faulty("members")
        return await super().members(run_id, everyone, including)

    async def dial(self, address: str, timeout_s: float) -> Stream:
        self._process.raise_if_faulty("dial")
        return await super().dial(address, timeout_s)

    def _is_unanswered(self, callee: str) -> bool:
        return super()._is_unanswered(callee) or bool({callee, self.peer_id} & self._world.without_streams)

    async def ping_public_node(self) -> bool:
        return self.peer_id not in self._world.without_dht and await super().ping_public_node()

    def _visible_records(self, run_id: str, retention_s: float = 0.0) -> list[Member]:
        """Return the records. As in a partition, those from across a cut keep their last state until they expire."""
        cuts = self._world.without_dht
        found = []
        for record in super()._visible_records(run_id, retention_s):
            before = cuts.get(self.peer_id, cuts.get(record.peer_id)) if record.peer_id != self.peer_id else None
            if last := record if before is None else before.get((run_id, record.peer_id)):
                found.append(min(record, last, key=lambda each: each.expires_s))  # A partition may have come first.
        return [each for each in found if each.expires_s + retention_s > self.now()]


class _TimelineHandler(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        if isinstance(process := runtime.current(), Process) and process.is_alive:
            process.history.note(process.life.name, "message", f"{record.levelname.lower()}: {record.getMessage()}")


@contextmanager
def _observe_weights() -> Iterator[None]:
    """Tell each process when the library changes its weights."""
    real_gather = Batch.gather
    real_add = DeltaQueue.add
    real_add_delta = Replica.add_delta
    real_measure = Validator.measure_privately

    def current() -> Process:
        process = runtime.current()
        assert isinstance(process, Process)
        return process

    def gather(batch: Batch, tensors: Model) -> torch.Tensor:
        if shadow := current().shadow:
            shadow.read(current().life, {piece.name for piece in batch.pieces})
        return real_gather(batch, tensors)

    def add(queue: DeltaQueue, exchange: Exchange) -> Any:
        current().trace_exchange(exchange)
        return real_add(queue, exchange)

    def add_delta(replica: Replica, delta: Any, factor: float) -> None:
        real_add_delta(replica, delta, factor)
        current().trace_delta(delta, factor, replica.state.weights)

    def observe_load(real_load: Callable[..., None]) -> Callable[..., None]:
        def load(replica: Replica, *args: Any) -> None:
            own = {name: each.detach().clone() for name, each in replica.state.weights.items()}
            before = {**current().copy_model(), **own}
            real_load(replica, *args)
            current().trace_load(before, replica.state.weights)

        return load

    def measure_privately(*args: Any) -> float | None:
        process = current()
        process.set_aside = process.copy_model()
        try:
            return real_measure(*args)
        finally:
            process.set_aside = None

    with (
        patch.object(DeltaQueue, "add", add),
        patch.object(Batch, "gather", gather),
        patch.object(Replica, "add_delta", add_delta),
        patch.object(Replica, "load_state", observe_load(Replica.load_state)),
        patch.object(Validator, "measure_privately", measure_privately),
    ):
        yield


@contextmanager
def system_hooks() -> Iterator[None]:
    """Let the FFT and the disk fail in the processes that have such a fault, and send messages to the timeline."""
    real_fft = torch.fft.fft
    real_fsync = os.fsync
    real_statvfs = os.statvfs

    def is_disk_full() -> bool:
        return isinstance(process := runtime.current(), Process) and process.has("disk-full")

    def fft(*args: Any, **options: Any) -> Any:
        if isinstance(process := runtime.current(), Process):
            process.raise_if_faulty("fft")
            process.raise_if_faulty("fft-memory", "cuFFT error: CUFFT_INTERNAL_ERROR")
        return real_fft(*args, **options)

    def fsync(file: int) -> None:
        if is_disk_full():
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        real_fsync(file)

    def statvfs(path: Path) -> os.statvfs_result:
        found = real_statvfs(path)
        return os.statvfs_result((*found[:3], 0, 0, *found[5:])) if is_disk_full() else found

    logger = logging.getLogger("peer")
    level = logger.level
    logger.setLevel(logging.INFO)
    try:
        with (
            _observe_weights(),
            patch.object(torch.fft, "fft", fft),
            patch.multiple(os, fsync=fsync, statvfs=statvfs),
            patch.multiple(logger, handlers=[_TimelineHandler()], propagate=False),
        ):
            yield
    finally:
        logger.setLevel(level)
