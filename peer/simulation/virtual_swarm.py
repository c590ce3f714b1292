"""The "peerloom" algorithm: ordinary training scripts with `peer.Swarm` and `peer.Optimizer`, on a virtual clock.

Each peer is a process of `peer.simulation.virtual_runtime` on a `peer.net.memory_network`. It joins, exchanges,
catches up and finishes as it would on the internet. The simulation only provides:

- The gradients. A training loop sleeps for its step, and the gradients of all steps in progress are computed together.
- Churn. A peer that leaves is stopped as with Ctrl-C, and is later restarted from its checkpoint.

Only inner steps and transfers take time. Encoding, validation, checkpoints and DHT lookups do not.
"""

import asyncio
import logging
import math
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from statistics import fmean

from peer.auxiliary import mix
from peer.averaging.averager import Averager
from peer.averaging.pacing import UPLOAD_SHARE
from peer.events import EventRecord
from peer.lm.training.evaluation import mean_loss
from peer.net.identity import Identity
from peer.net.memory_network import Connection, MemoryHub, MemoryNetwork
from peer.net.records.liveness import LIFE_S
from peer.node.absence import Wait
from peer.node.config import SwarmConfig
from peer.optimizer import Optimizer
from peer.replica.checkpoints.save_schedule import SaveSchedule
from peer.replica.replica import Replica
from peer.replica.state import Tensors, copy_tensors
from peer.replica.validator import EvalFn
from peer.run.access import AccessList
from peer.run.amendment import Amendment
from peer.run.amendment_store import AmendmentStore
from peer.run.organizer import sign_and_save
from peer.simulation.network_model import Change, Link
from peer.simulation.virtual_peers import VirtualPeer, World
from peer.simulation.virtual_runtime import VirtualProcess, VirtualRunner
from peer.swarm import Swarm
from peer.system import runtime
from peer.system.files import find_memory_folder, scratch_folder
from peer.system.home import Home

VALIDATION_TOKENS = 1024
"""Size of the validation set that each peer uses for its own decisions."""

PACKETS_PER_SWEEP = 256
"""With `Experiment.sweeps`, a leg is sent in packets of this fraction of a sweep, which stand for a preset's frames."""

MAX_BYTES_IN_MEMORY = 2**24
"""The homes are in memory if all models together are this small, since all peers stop while one waits for the disk."""

_ORGANIZER = Identity(bytes(32))


class VirtualSwarm:
    """Starts and stops the peers, and advances their clock. No peer runs until the clock is first advanced.

    Call `close` afterwards, which stops the remaining peers and deletes their home directories.

    Attributes:
        run: The definition of the run. It has an organizer only if there are auxiliary peers to appoint.
        peers: The peers that train, in the order of `World.peers`.
        auxiliaries: The auxiliary peers. They are online from the start until the others have left.
        round: The highest round that a peer has completed.
    """

    def __init__(self, world: World) -> None:
        self.world = world
        self.hub = MemoryHub()
        if world.experiment.sweeps is not None:
            packet_bytes = math.ceil(world.experiment.sweep_bits / 8 / PACKETS_PER_SWEEP)
            self.hub = MemoryHub(counts_headers=False, packet_bytes=packet_bytes)
        self.round = 0
        self._losses: list[float] = []
        self._stepping: list[VirtualPeer] = []
        self._changed = asyncio.Event()
        self._running: list[asyncio.Future[None]] = []
        self._mixing: list[asyncio.Future[None]] = []
        self._resources = ExitStack()
        parent = find_memory_folder() if len(world.peers) * world.model_bytes <= MAX_BYTES_IN_MEMORY else None
        folder = self._resources.enter_context(scratch_folder(parent))
        self._resources.enter_context(_quiet_logging())
        self._runner = self._resources.enter_context(VirtualRunner(world.run.seed))
        # Only a run on different data depends on all peers being there from the start.
        self.run = replace(world.run.unsigned(), peers=len(world.present) if world.run.exchange.is_throttled else None)
        if world.links.auxiliaries:
            self.run = self.run.sign(_ORGANIZER)
        self.peers = [SwarmPeer(self, index, folder / str(index)) for index in range(len(world.peers))]
        self.auxiliaries = [
            AuxiliaryPeer(self, link, folder / f"auxiliary-{index}")
            for index, link in enumerate(world.links.auxiliaries)
        ]
        self._appoint_auxiliaries()
        self._churn = self.create_process("churn").start_task(self._follow_churn())

    @property
    def replicas(self) -> dict[int, Replica]:
        """The replicas of the peers that have joined at least once, keyed by index."""
        return {peer.index: peer.replica for peer in self.peers if peer.has_joined}

    def inspect[T](self, function: Callable[[], T]) -> T:
        """Call a function that reads the peers' clocks, which would otherwise give it the time of the host."""
        return self.create_process("observer").context.run(function)

    def simulate_round(self, number: int) -> float | None:
        """Run until a peer has completed round `number` (zero-based).

        Returns:
            The mean training loss, or None if no inner step was taken.

        Raises:
            PeerError: If a peer has failed, for example because its training keeps diverging.
        """
        self._losses.clear()
        self._run_until(lambda: self.round > number or self._has_ended)
        return fmean(self._losses) if self._losses else None

    def finish(self) -> None:
        """Run until every peer has left the swarm."""
        self._run_until(lambda: self._has_ended)

    def close(self) -> None:
        """Stop all peers, and release the resources of the simulation."""
        with self._resources:
            self._churn.cancel()
            for peer in (*self.peers, *self.auxiliaries):
                peer.stop()
            self._runner.run(self._wait_for_exit())

    # ------------------------------------------------------------------ for the peers

    def create_process(self, name: str) -> VirtualProcess:
        """Return a new process on this simulation's clock."""
        return VirtualProcess(name, self._runner.loop)

    def compute_gradients(self, peer: VirtualPeer, step_s: float) -> float:
        """Block for the duration of a step, set the peer's gradients, and return its loss."""
        self._stepping.append(peer)
        runtime.sleep(step_s)
        if peer.loss is None:
            # Weights only change between steps, so the gradients of all steps in progress can be computed together.
            self.world.compute_gradients(self._stepping)
            self._stepping.clear()
        self._losses.append(loss := peer.prepare_step())
        return loss

    def record_event(self, record: EventRecord) -> None:
        """Follow the progress of the run."""
        if record["event"] == "round" and record["round"] > self.round:
            self.round = record["round"]
            self._changed.set()

    # ------------------------------------------------------------------

    def _appoint_auxiliaries(self) -> None:
        """Put the organizer's amendment into every home."""
        if addresses := {each.network.peer_id: each.network.addresses[0] for each in self.auxiliaries}:
            for peer in (*self.peers, *self.auxiliaries):
                peer.home.create()
                store = AmendmentStore(self.run, peer.home.amendment(self.run.run_id))
                sign_and_save(store, Amendment(1, AccessList(auxiliaries=addresses)), _ORGANIZER)

    @property
    def _has_ended(self) -> bool:
        return self.round > 0 and not self._running

    def _run_until(self, condition: Callable[[], bool]) -> None:
        self._runner.run(self._wait_until(condition))
        self.world.now_s = self._runner.loop.time()
        for peer in self.peers:
            peer.local.sent_bytes = peer.network.sent_bytes

    async def _wait_until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            await self._changed.wait()
            self._changed.clear()
            for thread in [each for each in self._running if each.done()]:
                self._running.remove(thread)
                thread.result()
            for thread in filter(asyncio.Future.done, self._mixing):
                thread.result()

    async def _wait_for_exit(self) -> None:
        await asyncio.gather(*self._running, *self._mixing)

    async def _follow_churn(self) -> None:
        self._mixing += [each.start() for each in self.auxiliaries]
        initial = [Change(0.0, index, True) for index in self.world.present]
        for change in (*initial, *self.world.presence.between(0.0, math.inf)):
            if change.at_s > runtime.monotonic():
                await asyncio.sleep(change.at_s - runtime.monotonic())
            if change.present:
                self._running.append(thread := self.peers[change.peer].start())
                thread.add_done_callback(lambda _: self._changed.set())
            else:
                self.peers[change.peer].stop()
        if self.run.exchange.is_throttled:  # Nobody returns any more, so the shares of absent peers are never spent.
            while True:
                await asyncio.sleep(LIFE_S)
                if all(each.is_out_of_work for each in self.peers):
                    break
            for peer in self.peers:
                peer.stop()


class _Machine:
    """A peer's home, network and main thread.

    Attributes:
        network: The peer's network. It can be replaced while the peer is offline.
        event_hooks: Functions that receive each record of the peer's event log.
    """

    def __init__(self, simulation: VirtualSwarm, peer_id: str, link: Link, home: Path) -> None:
        connection = Connection(1e6 * link.up_mbit, 1e6 * link.down_mbit, link.latency_s)
        self.home = Home(home)
        self.network = MemoryNetwork(simulation.hub, peer_id, connection)
        self.event_hooks: list[Callable[[EventRecord], None]] = []
        self._run = simulation.run
        self._thread = simulation.create_process(peer_id).executor("training")
        self._online: Swarm | None = None

    @property
    def is_out_of_work(self) -> bool:
        """Whether the peer is offline, or waits because it has spent its share of the budget."""
        if self._online is None:
            return True
        components = self._online.node.components
        return components is not None and components.absence.check() is Wait.SHARE_SPENT

    def stop(self) -> None:
        """Make the peer save a checkpoint and leave. The step in progress is discarded."""
        if self._online is not None:
            self._online.stop()
        self._online = None

    def _start(self, script: Callable[[Swarm], None], serve: bool = False) -> asyncio.Future[None]:
        # An auxiliary peer does not derive its allowance from its connection, so all peers are given theirs as a limit.
        max_upload = UPLOAD_SHARE * self.network.connection.up_bits_per_s
        config = SwarmConfig(max_upload=max_upload if max_upload < math.inf else None, serve=serve)
        self._online = Swarm(
            self._run, self.home.path, organize=False, config=config, on_event=self._on_event, network=self.network
        )
        return asyncio.wrap_future(self._thread.submit(script, self._online))

    def _on_event(self, record: EventRecord) -> None:
        for hook in self.event_hooks:
            hook(record)


class AuxiliaryPeer(_Machine):
    """An auxiliary peer, whose CPU is unlimited.

    Attributes:
        swarm: The peer's latest `peer.Swarm`, if it has been started.
    """

    def __init__(self, simulation: VirtualSwarm, link: Link, home: Path) -> None:
        super().__init__(simulation, Identity(simulation.world.random.randbytes(32)).peer_id, link, home)
        self.swarm: Swarm | None = None

    @property
    def weights(self) -> Tensors:
        """The weights of the peer, which must have joined."""
        assert self.swarm is not None and self.swarm.node.components is not None
        return self.swarm.node.components.replica.state.weights

    def start(self) -> asyncio.Future[None]:
        """Start the peer as soon as its previous run has ended. The result completes when it has left."""
        return self._start(self._mix, serve=True)

    def _mix(self, swarm: Swarm) -> None:
        with swarm:
            self.swarm = swarm
            mix(swarm)


class SwarmPeer(_Machine):
    """The training script of one peer.

    Attributes:
        local: The peer's model and data.
        eval_fn: See `peer.Optimizer`.
        start_hooks: Functions that are called whenever the peer has joined, before its first step.
    """

    def __init__(self, simulation: VirtualSwarm, index: int, home: Path) -> None:
        world = simulation.world
        link = world.links.peers[index]
        super().__init__(simulation, world.random.randbytes(16).hex(), link, home)
        self.index = index
        self.local = world.peers[index]
        self.eval_fn: EvalFn | None = _ValidationLoss(world, index)
        self.start_hooks: list[Callable[[], None]] = []
        self.event_hooks.append(simulation.record_event)
        self._simulation = simulation
        self._step_s = link.step_s
        self._joined: tuple[Swarm, Optimizer] | None = None

    @property
    def has_joined(self) -> bool:
        """Whether `swarm`, `optimizer`, `replica` and `averager` exist. They belong to the peer's latest start."""
        return self._joined is not None

    @property
    def swarm(self) -> Swarm:
        """The peer's `peer.Swarm`."""
        assert self._joined is not None
        return self._joined[0]

    @property
    def optimizer(self) -> Optimizer:
        """The peer's `peer.Optimizer`."""
        assert self._joined is not None
        return self._joined[1]

    @property
    def replica(self) -> Replica:
        """The peer's state and round clock."""
        assert self.swarm.node.components is not None
        return self.swarm.node.components.replica

    @property
    def averager(self) -> Averager:
        """The peer's exchanges."""
        assert self.swarm.node.components is not None
        return self.swarm.node.components.averager

    def start(self) -> asyncio.Future[None]:
        """Run the training script as soon as its previous run has ended. The result completes when the script ends."""
        return self._start(self._train)

    def _train(self, swarm: Swarm) -> None:
        run = self._run
        local = self.local
        copy_tensors(local.weights, self._simulation.world.initial_weights)
        with swarm:
            inner = run.inner.build(local.parameters, run.seed)
            optimizer = Optimizer(swarm, local.model, inner, eval_fn=self.eval_fn, share_frozen=not run.lora)
            self._joined = swarm, optimizer
            self._limit_overhead()
            for hook in self.start_hooks:
                hook()
            while not optimizer.finished:
                loss = self._simulation.compute_gradients(local, self._step_s)
                if swarm is not self._online:
                    break
                local.tokens += local.tokens_per_step
                optimizer.step(loss=loss, work=local.tokens_per_step)

    def _limit_overhead(self) -> None:
        """Replace the budgets for work that takes no virtual time, and for bytes that take no bandwidth."""
        components = self.swarm.node.components
        assert components is not None
        components.checkpoints.schedule = SaveSchedule(bytes_per_day=0)  # A simulated peer never crashes.
        components.validator.min_cost_s = self._step_s * VALIDATION_TOKENS / self.local.tokens_per_step
        if self._simulation.world.experiment.sweeps is not None:
            components.averager.pacer.min_slices = 1  # A larger minimum only serves to amortize headers.


class _ValidationLoss:
    """An ``eval_fn`` whose validation set is the same for all peers that have the same sources."""

    def __init__(self, world: World, index: int) -> None:
        sources = world.experiment.sources_of(index)
        count = math.ceil(VALIDATION_TOKENS / world.run.data.sequence_length)
        self.dataset = f"source {sources[0]}"
        self._batches = world.heldout_batches(sources, count, VALIDATION_TOKENS)
        self._model = world.peers[index].model
        self._device = world.device

    def __call__(self) -> float:
        return mean_loss(self._model, self._batches, self._device)


@contextmanager
def _quiet_logging() -> Iterator[None]:
    """Hide the messages that each peer would print in its own terminal."""
    logger = logging.getLogger("peer")
    level = logger.level
    logger.setLevel(logging.ERROR)
    try:
        yield
    finally:
        logger.setLevel(level)
