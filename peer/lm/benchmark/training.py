"""A peer that trains a language model for a check, as `peer join` would."""

from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from threading import Thread
from typing import Any

from peer.events import TaskInfo
from peer.lm.daemon.config import Config
from peer.lm.daemon.local_swarm import DEMO
from peer.lm.daemon.setup import set_up_training
from peer.lm.device import DTYPES, Backend
from peer.lm.manifest import Manifest
from peer.lm.training.trainer import Trainer
from peer.net.memory_network import MemoryHub, MemoryNetwork
from peer.optimizer import Optimizer
from peer.replica.replica import Replica
from peer.swarm import Swarm
from peer.system.home import Home

TIMEOUT_S = 300.0
"""Time to wait for a step, the first of which may include compilation."""


def demo_run() -> Manifest:
    """Return the run of `peer swarm`, which has 250 thousand parameters."""
    return Manifest.load(DEMO)


def build_trainer(run: Manifest, backend: Backend, folder: Path) -> Trainer:
    """Return the trainer that a daemon would use."""
    dtype: Any = next(name for name, each in DTYPES.items() if each == backend.dtype)
    config = Config(home=folder, device=str(backend.device), dtype=dtype, compile=backend.compiled)
    Home(folder).create()
    return set_up_training(config, run, Home(folder), TaskInfo())[0]


@dataclass(frozen=True)
class TrainingPeer:
    """A trainer that has joined a swarm."""

    trainer: Trainer
    optimizer: Optimizer
    replica: Replica

    def step(self) -> None:
        """Take an inner step."""
        self.trainer.step(self.optimizer)

    def train_during[T](self, work: Callable[[Replica], T]) -> T:
        """Take steps while `work` runs in another thread, as exchanges do, and return its result."""
        working: Future[T] = Future()

        def run() -> None:
            try:
                working.set_result(work(self.replica))
            except Exception as error:  # noqa: BLE001  the caller receives it
                working.set_exception(error)

        # If a step fails, nothing may wait for this thread, because it is waiting for the next step.
        Thread(target=run, daemon=True).start()
        while not working.done():
            self.step()
        return working.result()


@contextmanager
def join(run: Manifest, trainer: Trainer, folder: Path, **settings: Any) -> Iterator[TrainingPeer]:
    """Yield a peer that has joined or resumed a run, and leave without a final averaging afterward."""
    with closing(Swarm(run, folder, organize=False, on_event=lambda _: None, **settings)) as swarm:
        optimizer = Optimizer(swarm, trainer.model, trainer.inner, offload=trainer.offload)
        optimizer.register_state("data", trainer)
        assert swarm.node.components is not None
        yield TrainingPeer(trainer, optimizer, swarm.node.components.replica)


@contextmanager
def train_alone(run: Manifest, backend: Backend, folder: Path) -> Iterator[TrainingPeer]:
    """Yield the only peer of an endless run. It uses no socket."""
    run = replace(run, rounds=10**6, tokens=None, epochs=None, peers=None, inner_steps=10**6, round_seconds=None)
    run = replace(run, schedule=replace(run.schedule, kind="constant", warmup_rounds=0.0))
    with (
        closing(build_trainer(run, backend, folder)) as trainer,
        join(run, trainer, folder, network=MemoryNetwork(MemoryHub(), "benchmark")) as peer,
    ):
        yield peer
