"""Whole peers in one process, on the in-memory network. This is how tests build virtual peers:

    swarm = MemorySwarm(tmp_path, tiny_run())
    swarm.join("ann")  # the daemon of `peer join`, as a `DaemonPeer`
    await swarm.until(lambda: swarm.events("ann", "round"))

For a run of the library, `Script(swarm, "ann")` starts a training script instead.

In a test that is marked `virtual`, each peer is a `VirtualProcess`. Sockets and GPUs need the real clock, on which only
daemons run, and on which a step takes milliseconds. For real processes, see `tests.support.process_swarm`.
"""

import asyncio
import os
from collections import defaultdict
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch

from peer.events import EventRecord, Stop
from peer.lm.daemon import daemon as daemon_module
from peer.lm.daemon.config import Config
from peer.lm.daemon.daemon import Daemon
from peer.lm.manifest import Manifest
from peer.membership.member_list import MemberList
from peer.net.memory_network import Connection, MemoryHub, MemoryNetwork
from peer.node.components import Components
from peer.replica.checkpoints import checkpoint
from peer.replica.state import State
from peer.run.definition import ExchangeConfig, Run
from peer.simulation.virtual_runtime import VirtualProcess
from peer.swarm import Swarm
from peer.system import runtime
from peer.system.home import Home
from tests.support.messages import collect_messages

# Training threads keep the priority of concurrent tests; otherwise they take minutes on a busy machine.
daemon_module.lower_priority = lambda: None  # type: ignore[attr-defined]

DEVICE = os.environ.get("PEER_TEST_DEVICE", "cpu")
DEADLINE_S = 180.0
VIRTUAL_DEADLINE_S = 3600.0
STEP_S = 2.0
CONNECTION = Connection(100e6, 100e6, latency_s=0.005)
CORPUS = Path(__file__).with_name("chapter.txt")
"""50 kB of text, since every daemon loads its own corpus and a full novel takes half a second."""


def tiny_run(**changes: Any) -> Manifest:
    """Return a run that needs little CPU time: one layer of width 16, and four steps and two exchanges per round."""
    run = Manifest.preset("gpt-nano")
    config = run.config | {"n_layer": 1, "n_embd": 16, "n_head": 2, "n_positions": 32}
    data = replace(run.data, corpus=(str(CORPUS),), sequence_length=32, batch=4)
    run = replace(run, config=config, data=data, rounds=6, inner_steps=4, exchange=ExchangeConfig(per_round=2))
    return replace(run, **changes)


def real_time_run(**changes: Any) -> Manifest:
    """Return the tiny run for the real clock, on which a record outlives hundreds of rounds."""
    return tiny_run(**{"exchange": ExchangeConfig(max_lag=1000)} | changes)


class MemorySwarm:
    """Peers on one hub, with homes in FOLDER/NAME.

    Attributes:
        peers: The peer that was last started under each name.
        step_s: The virtual duration of each daemon's steps.
        messages: The log messages of all peers.
    """

    def __init__(self, folder: Path, run: Run, network: type[MemoryNetwork] = MemoryNetwork) -> None:
        self.folder = folder
        self.run: Any = run
        self.hub = MemoryHub()
        self.network_class = network
        self.peers: dict[str, VirtualPeer] = {}
        self.records: dict[str, list[EventRecord]] = defaultdict(list)
        self.step_s: dict[str, float] = defaultdict(lambda: STEP_S)
        self.messages = collect_messages()

    def join(self, name: str, run: Manifest | None = None, **settings: Any) -> asyncio.Future[Stop]:
        """Start a daemon, and return its outcome. `settings` are passed to `DaemonPeer`."""
        return DaemonPeer(self, name, run, **settings).result

    async def join_and_exchange(self, *names: str) -> None:
        """Start daemons, and wait until each has completed an exchange."""
        for name in names:
            self.join(name)
        await self.until(lambda: all(self.events(name, "exchange") for name in names))

    def daemon(self, name: str) -> Daemon:
        """Return the daemon of a peer that has joined."""
        found = self.peers[name]
        assert isinstance(found, DaemonPeer)
        return found.daemon

    def node(self, name: str) -> Components:
        """Return the internals of a peer that has started training."""
        components = self.peers[name].swarm.node.components
        assert components is not None, f"{name} has not loaded its model yet"
        return components

    def members(self, name: str) -> MemberList:
        """Return the member list of a peer."""
        return self.peers[name].swarm.node.members

    async def between_steps[T](self, name: str, job: Callable[[State], T]) -> T:
        """Run a job on a peer's training thread."""
        replica = self.node(name).replica
        return await asyncio.wait_for(replica.queue.run(lambda _: job(replica.state)), _deadline_s())

    def events(self, name: str, kind: str | None = None) -> list[EventRecord]:
        """Return the events of all peers that have had a name, optionally only those of one kind."""
        return [event for event in self.records[name] if kind in (None, event["event"])]

    async def until(self, condition: Callable[[], object]) -> None:
        """Wait for a condition, re-raising the error of any peer that fails."""
        async with asyncio.timeout(_deadline_s()):
            while not condition():
                for result in [each.result for each in self.peers.values()]:
                    if result.done() and not result.cancelled() and result.exception():
                        await result
                await asyncio.sleep(0.25 if _is_virtual() else 0.02)

    async def train(self, rounds: int, *names: str) -> None:
        """Wait until each peer has completed the given number of additional rounds."""
        before = {name: len(self.events(name, "round")) for name in names}
        await self.until(lambda: all(len(self.events(name, "round")) >= before[name] + rounds for name in names))

    async def stop(self) -> dict[str, Any]:
        """Stop all peers, and return their results."""
        for each in self.peers.values():
            each.request_stop()
        return await self.end()

    async def end(self) -> dict[str, Any]:
        """Wait for all peers to exit, and return their results."""
        async with asyncio.timeout(_deadline_s()):
            return {name: await each.result for name, each in self.peers.items() if not each.result.cancelled()}


class VirtualPeer:
    """A peer of a `MemorySwarm`, from its start to its exit. A subclass starts its program and sets `result`.

    Args:
        swarm: The swarm, in which this peer replaces an earlier one of the same name.
        name: The peer id, and the name of the home folder.
        network: A network on the swarm's hub.
        home: Another home than the default one.

    Attributes:
        records: The events since this peer was started.
        process: The peer's process, on the virtual clock.
    """

    swarm: Swarm
    result: asyncio.Future[Any]

    def __init__(self, swarm: MemorySwarm, name: str, network: MemoryNetwork, home: Home | None = None) -> None:
        self.name = name
        self.network = network
        self.home = home or Home(swarm.folder / name)
        self.home.create()
        self.records: list[EventRecord] = []
        self._world = swarm
        swarm.peers[name] = self
        if _is_virtual():
            self.process = VirtualProcess(f"{name} {len(swarm.records[name])}")  # The seed differs after a restart.

    def events(self, kind: str) -> list[EventRecord]:
        """Return this peer's events of one kind."""
        return [each for each in self.records if each["event"] == kind]

    def alarms(self, what: str) -> list[EventRecord]:
        """Return the events in which an alarm was raised or cleared."""
        return [each for each in self.events("alarm") if each["what"] == what]

    @property
    def round(self) -> int:
        """The last round that this peer has completed."""
        return int(max((each["round"] for each in self.events("round")), default=0))

    @property
    def phase(self) -> str:
        """The phase of the node, or "" before the swarm has been opened."""
        return self.swarm.node.life.phase.value if self.records else ""

    @property
    def verdict(self) -> str:
        """The verdict of a peer that has exited."""
        return str(self.events("stop")[-1]["verdict"])

    async def until(self, condition: Callable[[], object]) -> None:
        """Wait for a condition, which must hold before this peer exits."""
        async with asyncio.timeout(_deadline_s()):
            while not condition():
                assert not self.result.done(), self.result.result()
                await asyncio.sleep(0.25 if _is_virtual() else 0.02)

    async def reach(self, round: int) -> None:
        """Wait until this peer has completed a round."""
        await self.until(lambda: self.round >= round)

    def request_stop(self) -> None:
        """Ask this peer to leave, as Ctrl-C does."""
        self.swarm.stop()

    async def stop(self) -> Any:
        """Stop this peer, and return its result."""
        self.request_stop()
        return await self.result

    async def crash(self) -> None:
        """Vanish from the network without a tombstone."""
        self._world.hub.kill(self.name)
        await self.stop()

    def _record(self, event: EventRecord) -> None:
        self.records.append(event)
        self._world.records[self.name].append(event)


class DaemonPeer(VirtualPeer):
    """The daemon of `peer join`, whose result is its `Stop` event. `settings` are the fields of `Config`."""

    def __init__(
        self,
        swarm: MemorySwarm,
        name: str,
        run: Manifest | None = None,
        network: MemoryNetwork | None = None,
        home: Home | None = None,
        **settings: Any,
    ) -> None:
        network = network or swarm.network_class(swarm.hub, name, CONNECTION if _is_virtual() else None)
        super().__init__(swarm, name, network, home)
        config = Config(home=self.home.path, **{"device": DEVICE, **settings})
        self.daemon = Daemon(config, run or swarm.run, self.home, network=network, on_event=self._record)
        self.swarm = self.daemon.swarm
        start_task = self.process.start_task if _is_virtual() else asyncio.create_task
        self.result = start_task(self.daemon.run())

    def request_stop(self) -> None:
        self.daemon.stop()

    def _record(self, event: EventRecord) -> None:
        super()._record(event)
        if event["event"] == "start" and _is_virtual():
            trainer: Any = self.daemon.trainer
            trainer.model.get_input_embeddings().register_forward_pre_hook(lambda *_: self._pass_time())

    def _pass_time(self) -> None:
        if torch.is_grad_enabled():  # Validation takes no time, so it follows every round.
            runtime.sleep(self._world.step_s[self.name])


def _is_virtual() -> bool:
    return isinstance(runtime.current(), VirtualProcess)


def _deadline_s() -> float | None:
    """Return the limit on a wait in virtual time. Real time is limited by pytest-timeout."""
    return VIRTUAL_DEADLINE_S if _is_virtual() else None


def saved_state(swarm: MemorySwarm, name: str) -> State:
    loaded = checkpoint.load(swarm.folder / name, swarm.run.run_id)
    assert loaded is not None
    return loaded.state
