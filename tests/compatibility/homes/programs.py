"""The programs that write the homes of a release, and that later releases run again on those homes.

This module runs under every release from 0.7.0 on, with that release's `tests.support.memory_swarm`. The current folder
holds the homes, and the files that the options name.
"""

import json
import os
import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch
from torch import nn

import peer
from peer.auxiliary import mix
from peer.lm.daemon.config import Config, options_to_remember
from peer.lm.daemon.startup import open_run
from peer.lm.manifest import load_run
from peer.net.identity import Identity
from peer.net.join_link import JoinLink
from peer.net.memory_network import MemoryNetwork
from peer.system import runtime
from peer.system.home import Home
from tests.support.memory_swarm import DaemonPeer, MemorySwarm, VirtualPeer

ROLES = ("organizer", "member", "server")
ROUNDS, EXTENDED_ROUNDS = 6, 10
STEP_S = 2.0

INPUTS = {
    "config.json": json.dumps(
        {"model_type": "gpt2", "n_layer": 1, "n_embd": 4, "n_head": 1, "n_positions": 16, "vocab_size": 257}
    ),
    "manifest.toml": f"""model = "config.json"
tokenizer = "bytes"
rounds = {ROUNDS}
inner_steps = 4
data = {{ sequence_length = 16, batch = 2 }}
exchange = {{ per_round = 2 }}
""",
}

ORGANIZER_FLAGS = {"run": "manifest.toml", "invitation_only": True, "max_upload": "20Mbit"}
"""The options of the organizer's `peer join`."""

FINE_TUNING_FLAGS = {"init": "base", "data": ("chats",), "lora": 2}
"""The options of a `peer join` that trains an adapter on a folder of conversations."""


def script_run() -> peer.Run:
    """Return the run that the script defines. It relies on the defaults."""
    return peer.Run("script", rounds=ROUNDS, inner_steps=4, task={"lr": 0.01})


def train(swarm: peer.Swarm) -> bool:
    """Train a model with running statistics, and with a registered object."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Linear(8, 1))
    optimizer = peer.Optimizer(swarm, model, torch.optim.AdamW(model.parameters(), lr=swarm.run.task["lr"]))
    meter = nn.ParameterDict({"steps": nn.Parameter(torch.zeros(()), requires_grad=False)})
    optimizer.register_state("meter", meter)
    generator = torch.Generator().manual_seed(runtime.rng().getrandbits(63))
    while not optimizer.finished:
        runtime.sleep(STEP_S)
        x = torch.randn(32, 4, generator=generator)
        (model(x) - x.mean(1, keepdim=True)).square().mean().backward()
        meter["steps"].add_(1)
        optimizer.step()
        optimizer.zero_grad()
    return optimizer.finish()


class Program(VirtualPeer):
    """Calls a function with an open swarm, whose home is named `name`. `settings` are passed to `peer.Swarm`."""

    def __init__(
        self, world: MemorySwarm, name: str, run: peer.Run | str, main: Callable[[peer.Swarm], Any], **settings: Any
    ) -> None:
        home = Home(world.folder / name)
        super().__init__(world, name, connect(world, home), home)
        self.swarm = peer.Swarm(run, home, network=self.network, on_event=self._record, **settings)

        def run_main() -> Any:
            with self.swarm:
                return main(self.swarm)

        self.result = self.process.start_thread(run_main)


def connect(world: MemorySwarm, home: Home) -> MemoryNetwork:
    """Return the network of a home's peer."""
    home.create()
    return MemoryNetwork(world.hub, Identity.load(home.path).peer_id)


@contextmanager
def peer_join(home: Home, **flags: Any) -> Iterator[Any]:
    """Select and store the run as `peer join` does with the given options, and yield it."""
    home.create()
    config = Config.load({"home": home.path, **flags})
    with open_run(config, home, options_to_remember(config, flags), lambda: True) as run:
        yield run


@contextmanager
def fine_tune() -> Iterator[VirtualPeer]:
    """Start `peer join --home lora` with `FINE_TUNING_FLAGS`."""
    home = Home("lora")
    with peer_join(home, **FINE_TUNING_FLAGS) as run:
        world = MemorySwarm(Path(), run)
        world.step_s["lora"] = run.round_seconds / 4
        config = Config.load({"home": home.path, **FINE_TUNING_FLAGS})
        inputs = {"init": config.init, "data": config.data}
        yield DaemonPeer(world, "lora", run, connect(world, home), home, device="cpu", **inputs)


class Team(MemorySwarm):
    """The peers of a "daemon" or a "script" run, with homes in FOLDER/ROLE. Leaving `resources` unlocks the homes."""

    def __init__(self, kind: str, folder: Path, resources: ExitStack) -> None:
        super().__init__(folder, script_run())
        self.kind = kind
        self._resources = resources

    def start(self, role: str, link: str = "", **settings: Any) -> VirtualPeer:
        """Start a peer with the command that its user repeats. That of a member has its link."""
        home = Home(self.folder / role)
        if role == "server":
            return Program(self, role, load_run(home.manifest), mix, organize=False, serve=True)
        if self.kind == "script":
            return Program(self, role, link or script_run(), train, **settings)
        run = self._resources.enter_context(peer_join(home, **({"link": link} if link else ORGANIZER_FLAGS)))
        return DaemonPeer(self, role, run, connect(self, home), home, device="cpu", **settings)

    async def start_all(self, link: str) -> list[VirtualPeer]:
        """Start the peers one after another, so that each finds the amendment, and return those that train."""
        for role in ("organizer", "server", "member"):
            await _wait_for_start(self.start(role, link if role == "member" else ""))
        return [self.peers["organizer"], self.peers["member"]]

    def admit(self, role: str, link: JoinLink) -> None:
        """Give a new home what it would get from its invitation, and from the real network."""
        home = Home(self.folder / role)
        home.create()
        run = load_run(Home(self.folder / "organizer").manifest)
        run.accept_invitation(link, home)
        run.store(home)


def run_readme(readme: Path, world: MemorySwarm, max_steps: float) -> None:
    """Run the script train.py of a README as it is, with `world.folder` as the user's home, until Ctrl-C or its end.

    Call this function in a virtual process. Each forward pass takes one second.
    """
    source = re.findall(r"```python\n(# train\.py\n.*?)```", readme.read_text(), re.DOTALL)[0]
    steps = 0

    def pass_time(module: nn.Module, *_: object) -> None:
        nonlocal steps
        if isinstance(module, nn.Linear):
            steps += 1
            runtime.sleep(1.0)
            if steps > max_steps:
                raise KeyboardInterrupt

    network = connect(world, Home(world.folder / "my-net"))
    with (
        patch.dict(os.environ, HOME=str(world.folder.resolve())),
        patch.object(peer, "Swarm", partial(peer.Swarm, network=network)),
        nn.modules.module.register_module_forward_hook(pass_time),
    ):
        try:
            exec(source, {"__name__": "__main__"})
        except KeyboardInterrupt:
            assert steps > max_steps


async def _wait_for_start(started: VirtualPeer) -> None:
    await started.until(lambda: started.events("start") or started.result.done())
