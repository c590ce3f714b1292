"""A swarm of real daemons in one process, on the in-memory network, with a model of a few thousand parameters.

In a test that is marked `virtual`, each daemon is a `VirtualProcess` whose steps take `STEP_S` seconds. Sockets and
GPUs need the real clock, on which a step takes milliseconds.
"""

from __future__ import annotations

import asyncio
import os
from collections import defaultdict
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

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
from peer.run.definition import ExchangeConfig
from peer.simulation.virtual_runtime import VirtualProcess
from peer.system import runtime
from peer.system.home import Home
from tests.support.messages import collect_messages

# Training threads keep the priority of concurrent tests; otherwise they take minutes on a busy machine.
daemon_module.lower_priority = lambda: None  # type: ignore[attr-defined]

T = TypeVar("T")
DEVICE = os.environ.get("PEER_TEST_DEVICE", "cpu")
DEADLINE_S = 180.0
VIRTUAL_DEADLINE_S = 1200.0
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
    """Daemons on one hub, each with its own folder.

    Attributes:
        lives: The task of each daemon.
        processes: The process of each daemon, on the virtual clock.
        step_s: The virtual duration of each daemon's steps.
    """

    def __init__(self, folder: Path, run: Manifest, network: type[MemoryNetwork] = MemoryNetwork) -> None:
        self.folder, self.run, self.hub, self._network = folder, run, MemoryHub(), network
        self.daemons: dict[str, Daemon] = {}
        self.networks: dict[str, MemoryNetwork] = {}
        self.lives: dict[str, asyncio.Task[Stop]] = {}
        self.processes: dict[str, VirtualProcess] = {}
        self.step_s: dict[str, float] = defaultdict(lambda: STEP_S)
        self.messages = collect_messages()
        self._records: dict[str, list[EventRecord]] = defaultdict(list)

    def join(
        self,
        name: str,
        run: Manifest | None = None,
        network: MemoryNetwork | None = None,
        home: Home | None = None,
        **settings: Any,
    ) -> asyncio.Task[Stop]:
        """Start a daemon in a task that returns its outcome."""
        home = home or Home(self.folder / name)
        home.create()
        config = Config(home=home.path, **{"device": DEVICE, **settings})
        network = network or self._network(self.hub, name, CONNECTION if _is_virtual() else None)
        daemon = Daemon(config, run or self.run, home, network=network, on_event=partial(self._record, name))
        self.daemons[name] = daemon
        self.networks[name] = network
        if _is_virtual():
            self.processes[name] = VirtualProcess(f"{name} {len(self._records[name])}")  # differs after a restart
            self.lives[name] = self.processes[name].start_task(daemon.run())
        else:
            self.lives[name] = asyncio.create_task(daemon.run())
        return self.lives[name]

    async def join_and_exchange(self, *names: str) -> None:
        """Start daemons, and wait until each has completed an exchange."""
        for name in names:
            self.join(name)
        await self.until(lambda: all(self.events(name, "exchange") for name in names))

    def node(self, name: str) -> Components:
        """Return the internals of a started daemon."""
        components = self.daemons[name].swarm.node.components
        assert components is not None, f"{name} has not loaded its model yet"
        return components

    def members(self, name: str) -> MemberList:
        """Return the member list of a started daemon."""
        return self.daemons[name].swarm.node.members

    async def between_steps(self, name: str, job: Callable[[State], T]) -> T:
        """Run a job on a daemon's training thread."""
        replica = self.node(name).replica
        return await asyncio.wait_for(replica.queue.run(lambda _: job(replica.state)), _deadline_s())

    def events(self, name: str, kind: str | None = None) -> list[EventRecord]:
        """Return a peer's logged events, optionally filtered by kind."""
        return [event for event in self._records[name] if kind in (None, event["event"])]

    async def until(self, condition: Callable[[], object]) -> None:
        """Wait for a condition, re-raising the error of any daemon that fails."""
        async with asyncio.timeout(_deadline_s()):
            while not condition():
                for life in self.lives.values():
                    if life.done() and not life.cancelled() and life.exception():
                        await life
                await asyncio.sleep(0.25 if _is_virtual() else 0.02)

    async def train(self, rounds: int, *names: str) -> None:
        """Wait until each peer has completed the given number of additional rounds."""
        before = {name: len(self.events(name, "round")) for name in names}
        await self.until(lambda: all(len(self.events(name, "round")) >= before[name] + rounds for name in names))

    async def stop(self) -> dict[str, Stop]:
        """Stop all daemons and wait for them to exit."""
        for daemon in self.daemons.values():
            daemon.stop()
        return await self.end()

    async def end(self) -> dict[str, Stop]:
        """Wait for all daemons to exit, and return their outcomes."""
        async with asyncio.timeout(_deadline_s()):
            return {name: await life for name, life in self.lives.items() if not life.cancelled()}

    def _record(self, name: str, event: EventRecord) -> None:
        self._records[name].append(event)
        if event["event"] == "start" and _is_virtual():
            trainer: Any = self.daemons[name].trainer
            trainer.model.get_input_embeddings().register_forward_pre_hook(lambda *_: self._pass_time(name))

    def _pass_time(self, name: str) -> None:
        if torch.is_grad_enabled():  # Validation takes no time, so it follows every round.
            runtime.sleep(self.step_s[name])


def _is_virtual() -> bool:
    return isinstance(runtime.current(), VirtualProcess)


def _deadline_s() -> float:
    return VIRTUAL_DEADLINE_S if _is_virtual() else DEADLINE_S


def saved_state(swarm: MemorySwarm, name: str) -> State:
    loaded = checkpoint.load(swarm.folder / name, swarm.run.run_id)
    assert loaded is not None
    return loaded.state
