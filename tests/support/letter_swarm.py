"""Whole runs of a tiny neural network on real text, with the default settings, which show who refuses whom.

The network predicts the next letter of Shakespeare from the last six. A peer costs about 0.15 CPU seconds per round.
"""

import asyncio
import gzip
import os
import re
import tempfile
from collections import OrderedDict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

import torch
from torch import Tensor, nn

import peer
from peer.auxiliary import mix
from peer.averaging.gate import STRAY_REASONS
from peer.lm.optim.config import InnerConfig
from peer.net.identity import Identity
from peer.net.memory_network import Connection, MemoryHub, MemoryNetwork
from peer.node.components import Components
from peer.run.access import AccessList
from peer.run.amendment import Amendment
from peer.run.amendment_store import AmendmentStore
from peer.run.organizer import sign_and_save
from peer.simulation.virtual_runtime import run_virtual
from peer.system import runtime
from tests.support.memory_swarm import MemorySwarm
from tests.support.script import Script

TEXT = Path(__file__).parents[2] / "examples" / "shakespeare.txt.gz"
CONTEXT, LETTERS, WIDTH = 6, 128, 48
TRAINING_ROWS, VALIDATION_ROWS = 380_000, 20_000
ROUND_S = 20.0

FAST_BITS_PER_S, THIN_BITS_PER_S = 10e6, 6e3
"""The uplinks. On a thin one, a sweep takes about a round, as it does for a real model at home."""

REFUSALS = (*STRAY_REASONS, "harmful", "frozen", "non-finite", "banned")
"""The reasons for which a peer refuses a partner that it takes for faulty."""

MAX_REFUSED = 0.02
"""An honest swarm must refuse less than this fraction of its exchanges."""

OPTIMIZERS: dict[str, Callable[[nn.Module], torch.optim.Optimizer]] = {
    "SGD": lambda model: torch.optim.SGD(model.parameters(), lr=0.1),
    "AdamW": lambda model: torch.optim.AdamW(model.parameters(), lr=0.001),
    "Muon": lambda model: InnerConfig(optimizer="muon", lr=0.003).build(dict(model.named_parameters())),
}

_SERVER = "a" * 32
_ORGANIZER = Identity(bytes(32))


class Machine(NamedTuple):
    """The mean duration of a peer's steps, and their number of examples."""

    step_s: float = 2.0
    batch: int = 32


UNEQUAL = (Machine(), Machine(2.6, 64), Machine(4.0, 32), Machine(1.5, 32), Machine(2.0, 8), Machine(2.0, 128))
"""Machines whose speeds differ by a factor of up to 16."""


@dataclass(frozen=True)
class Setting:
    """A swarm of healthy peers.

    Attributes:
        optimizer: A key of `OPTIMIZERS`.
        is_unequal: Whether the peers have the machines of `UNEQUAL`, in turn.
    """

    peers: int
    optimizer: str = "AdamW"
    has_server: bool = False
    is_thin: bool = False
    is_unequal: bool = False
    rounds: int = 20
    seed: int = 0


class Outcome(NamedTuple):
    """What the healthy peers have experienced.

    Attributes:
        loss: Their mean validation loss at the end.
        exchanges: Number of exchanges among them and the server that were applied or refused.
        refused: The fraction of those that were refused for one of the `REFUSALS`.
        accused: Number of healthy peers that an alarm has named.
        replacements: Number of times that one of them has given up a trained model.
        is_named: Whether alarms have named every faulty peer.
    """

    loss: float
    exchanges: int
    refused: float
    accused: int
    replacements: int
    is_named: bool


@cache
def _read_rows() -> Tensor:
    text = gzip.decompress(TEXT.read_bytes())[: TRAINING_ROWS + VALIDATION_ROWS + CONTEXT]
    return (torch.tensor(list(text)) % LETTERS).unfold(0, CONTEXT + 1, 1)


def measure_loss(model: nn.Module, rows: Tensor) -> Tensor:
    """Return the loss on the last letter of each row."""
    return nn.functional.cross_entropy(model(rows[:, :-1]), rows[:, -1])


class Reader(Script):
    """A script that trains the network.

    Attributes:
        sign: Factor of the loss.
        validates: Whether the script has a validation loss.
        on_start: Function that is called once the optimizer has been created.
        after_step: Function that is called after each step.
    """

    def __init__(self, swarm: MemorySwarm, name: str, setting: Setting, machine: Machine) -> None:
        connection = Connection(THIN_BITS_PER_S if setting.is_thin else FAST_BITS_PER_S, 100e6, 0.02)
        super().__init__(swarm, name, network=MemoryNetwork(swarm.hub, name, connection))
        torch.manual_seed(0)
        hidden = nn.Sequential(OrderedDict(linear=nn.Linear(8 * CONTEXT, WIDTH), relu=nn.ReLU()))
        self.model = nn.Sequential(nn.Embedding(LETTERS, 8), nn.Flatten(), hidden, nn.Linear(WIDTH, LETTERS))
        self.sign = 1.0
        self.validates = True
        self.on_start: Callable[[], object] = lambda: None
        self.after_step: Callable[[], object] = lambda: None
        self._inner = OPTIMIZERS[setting.optimizer](self.model)
        self._machine = machine

    @property
    def node(self) -> Components:
        """The internals of the peer."""
        return self._world.node(self.name)

    def validate(self) -> float:
        """Return the validation loss."""
        with torch.no_grad():
            return measure_loss(self.model, _read_rows()[TRAINING_ROWS::40]).item()

    def main(self) -> bool:
        rng = runtime.rng()
        generator = torch.Generator().manual_seed(rng.getrandbits(63))
        step_s, batch = self._machine
        runtime.sleep(rng.uniform(0.0, ROUND_S / 4))
        opt = peer.Optimizer(self.swarm, self.model, self._inner, eval_fn=self.validate if self.validates else None)
        self.on_start()
        while not opt.finished:
            loss = measure_loss(self.model, _read_rows()[torch.randint(TRAINING_ROWS, (batch,), generator=generator)])
            self.model.zero_grad()
            torch.autograd.backward(self.sign * loss)
            runtime.sleep(step_s * rng.uniform(0.85, 1.15))
            opt.step(loss=loss, work=batch)
            self.after_step()
        return opt.finish()


class _Server(Script):
    def main(self) -> bool:
        mix(self.swarm)
        return True


Fault = Callable[[Reader], None]
"""Corrupts a peer that has just created its optimizer."""


def train(setting: Setting, fault: Fault | None = None, faulty: Sequence[Machine] = ()) -> Outcome:
    """Run a swarm until its last round, without the final averaging.

    Args:
        setting: The healthy peers.
        fault: What is wrong with the further peers. They have no validation loss, which would reveal it to them.
        faulty: The machines of those peers.
    """
    with tempfile.TemporaryDirectory(dir="/dev/shm" if os.access("/dev/shm", os.W_OK) else None) as folder:
        return run_virtual(_train(Path(folder), setting, fault, faulty), setting.seed)


async def _train(folder: Path, setting: Setting, fault: Fault | None, machines: Sequence[Machine]) -> Outcome:
    run = peer.Run("letters", rounds=1000, round_seconds=ROUND_S)
    swarm = MemorySwarm(folder, run.sign(_ORGANIZER) if setting.has_server else run)
    swarm.hub = MemoryHub(counts_headers=False)  # They would outweigh so small a model.
    healthy = [
        Reader(swarm, f"p{index}", setting, UNEQUAL[index % len(UNEQUAL) * setting.is_unequal])
        for index in range(setting.peers)
    ]
    faulty = [Reader(swarm, f"faulty{index}", setting, machine) for index, machine in enumerate(machines)]
    for each in faulty:
        each.validates = False
        each.on_start = partial(fault or bool, each)
    if setting.has_server:
        network = MemoryNetwork(swarm.hub, _SERVER, Connection(1e9, 1e9, 0.02))
        _Server(swarm, _SERVER, network=network, serve=True)
        amendment = Amendment(1, AccessList(auxiliaries={_SERVER: f"{_SERVER}:1"}))
        for member in swarm.peers.values():
            sign_and_save(AmendmentStore(swarm.run, member.home.amendment(swarm.run.run_id)), amendment, _ORGANIZER)
    await asyncio.sleep(setting.rounds * ROUND_S)
    outcome = _judge(swarm, healthy, {each.name for each in faulty})
    await swarm.stop()
    return outcome


def _judge(swarm: MemorySwarm, healthy: Sequence[Reader], faulty: set[str]) -> Outcome:
    events = [event for name in swarm.peers.keys() - faulty for event in swarm.events(name)]
    mutual = [each for each in events if each.get("partner") not in faulty]
    refused = sum(each["event"] == "skip" and each["reason"] in REFUSALS for each in mutual)
    total = refused + sum(each["event"] == "exchange" for each in mutual)
    alarms = " ".join(each["detail"] for each in events if each["event"] == "alarm" and each["what"] == "distrust")
    named = set(re.findall(r"peer (\w+) is distrusted", alarms))
    decisions = [event for each in healthy for event in each.events("state-decision")]
    return Outcome(
        loss=fmean(each.validate() for each in healthy),
        exchanges=total // 2,  # Both sides log an exchange.
        refused=refused / max(1, total),
        accused=len(named - faulty),
        replacements=sum(each["replaced"] and each["reason"] != "untrained" for each in decisions),
        is_named=faulty <= named,
    )
