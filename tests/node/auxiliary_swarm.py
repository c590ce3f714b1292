"""A swarm of library peers and auxiliary peers on the virtual clock, which trains a noisy quadratic."""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

import peer
from peer.auxiliary import mix
from peer.events import EventRecord
from peer.net.identity import Identity
from peer.net.memory_network import Connection, MemoryHub, MemoryNetwork
from peer.run.access import AccessList
from peer.run.amendment import Amendment
from peer.run.amendment_store import AmendmentStore
from peer.run.organizer import sign_and_save
from peer.system import runtime
from peer.system.home import Home
from tests.support.memory_swarm import MemorySwarm
from tests.support.script import Script

SHAPE = (256, 128)
"""The smallest matrix that has 16 slices."""

SWEEP_BITS = 2.6 * SHAPE[0] * SHAPE[1]
STEP_S = 2.0
DOWNLOAD_S = 4.0
"""Time for which a new peer's connection is unlimited, so that an auxiliary peer gets the model at once."""

LR = 0.02
SERVERS = ("a" * 32, "b" * 32)
RUN = peer.Run("auxiliary", rounds=1000, round_seconds=20.0)


class _TimedScript(Script):
    """A script with another body, whose events have the virtual time in the key "at_s"."""

    body: Callable[[peer.Swarm], None]

    def main(self) -> bool:
        self.body(self.swarm)
        return True

    def _record(self, event: EventRecord) -> None:
        super()._record(event | {"at_s": runtime.monotonic()})


class AuxiliarySwarm(MemorySwarm):
    """Starts members and servers. The optimum is 1 everywhere.

    Attributes:
        initial: The value of the initial weights. At the optimum, the peers only add noise.
        shape: The shape of the members' only trained tensor.
        inner: Creates the members' inner optimizer.
        gradients: Functions that replace the gradients of some peers.
    """

    def __init__(self, folder: Path, run: peer.Run = RUN, sweep_s: float = 16.0, latency_s: float = 0.0) -> None:
        self._organizer = Identity(bytes(32))
        super().__init__(folder, run.sign(self._organizer))
        self.hub = MemoryHub(counts_headers=False)
        self.gradients: dict[str, Callable[[Tensor], Tensor]] = {}
        self.initial = 1.0
        self.shape = SHAPE
        self.inner: Callable[..., torch.optim.Optimizer] = torch.optim.SGD
        self.upload = SWEEP_BITS / sweep_s
        self._latency_s = latency_s
        self._networks: dict[str, MemoryNetwork] = {}

    def start_members(self, count: int, frozen: bool = False, **settings: Any) -> list[str]:
        """Start further peers that train, optionally with a frozen tensor that they do not share."""
        names = [f"member-{len(self.peers) + index}" for index in range(count)]
        for name in names:
            settings = {"max_upload": self.upload} | settings
            self._start(name, lambda swarm, name=name: self._train(name, swarm, frozen), 2 * self.upload, settings)  # type: ignore[misc]
        return names

    def start_server(self, name: str = SERVERS[0], max_jobs: float = 1e9, **settings: Any) -> None:
        """Start an auxiliary peer."""
        self._start(name, lambda swarm: mix(swarm, max_jobs), 1e9, {"serve": True, **settings})

    def connect(self, name: str, up_bits_per_s: float) -> None:
        """Change a peer's uplink, without telling the peer."""
        self._networks[name].connection = Connection(up_bits_per_s, latency_s=self._latency_s)

    def weights(self, name: str) -> Tensor:
        """Return a peer's trained tensor."""
        return self.node(name).replica.state.weights["w"].detach()

    def exchanges(self, name: str, partner: str | None = None, since_s: float = 0.0) -> list[EventRecord]:
        """Return a peer's completed exchanges, optionally only those with one partner."""
        found = [each for each in self.events(name, "exchange") if each["at_s"] >= since_s]
        return [each for each in found if partner in (None, each["partner"])]

    def _start(self, name: str, script: Callable[[peer.Swarm], None], up_bits_per_s: float, settings: Any) -> None:
        home = Home(self.folder / name)
        home.create()
        access = AccessList(auxiliaries={each: f"{each}:1" for each in SERVERS})
        if not home.amendment(self.run.run_id).exists():
            sign_and_save(
                AmendmentStore(self.run, home.amendment(self.run.run_id)), Amendment(1, access), self._organizer
            )
        network = self._networks[name] = MemoryNetwork(self.hub, name)
        connection = Connection(up_bits_per_s, latency_s=self._latency_s)
        asyncio.get_running_loop().call_later(DOWNLOAD_S, setattr, network, "connection", connection)
        config = replace(peer.SwarmConfig(), **settings)
        _TimedScript(self, name, network=network, config=config).body = script

    def _train(self, name: str, swarm: peer.Swarm, frozen: bool) -> None:
        model = nn.ParameterDict({"w": nn.Parameter(torch.full(self.shape, self.initial))})
        if frozen:
            model["base"] = nn.Parameter(torch.arange(1.0, 9.0), requires_grad=False)
        weights = model["w"]
        optimizer = peer.Optimizer(swarm, model, self.inner([weights], lr=LR), share_frozen=False)
        generator = torch.Generator().manual_seed(runtime.rng().getrandbits(63))
        while not optimizer.finished:
            runtime.sleep(STEP_S)
            gradient = weights.detach() - 1 + torch.randn(self.shape, generator=generator)
            weights.grad = self.gradients[name](gradient) if name in self.gradients else gradient
            optimizer.step()
