"""A language model that trains alone, through the real `Trainer`, `peer.Optimizer` and `peer.Swarm`."""

from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import torch
from torch import nn

from peer import Optimizer, Swarm
from peer.averaging.delta import Delta, SlicedModel
from peer.events import EventRecord
from peer.lm.data.loader import Mixture, single_source
from peer.lm.data.sampler import Sequences
from peer.lm.device import Backend
from peer.lm.manifest import Manifest
from peer.lm.models import causal_lm
from peer.lm.training.gradient_accumulation import GradientAccumulator
from peer.lm.training.trainer import Trainer
from peer.net.memory_network import MemoryHub, MemoryNetwork
from peer.replica.checkpoints import checkpoint
from peer.replica.state import State, Tensors, shapes_of
from peer.run.definition import OuterConfig

TINY = {"n_layer": 1, "n_embd": 16, "n_head": 2, "n_positions": 16}


def tiny(gain: float = 2.0, optimizer: str = "adamw", **changes: Any) -> Manifest:
    """Return a run of four three-step rounds with a fixed gain of the outer momentum."""
    run = Manifest.preset("gpt-nano")
    data, inner = replace(run.data, sequence_length=16, batch=4), replace(run.inner, optimizer=optimizer, rank=3)
    run = replace(run, config=run.config | TINY, rounds=4, inner_steps=3, round_seconds=None, data=data, inner=inner)
    return replace(run, shards=4, outer=OuterConfig(gain), **changes)


def sequences(run: Manifest) -> Mixture:
    tokens = np.random.default_rng(0).integers(0, 256, 20_000).astype(np.uint16)
    return single_source(Sequences(tokens, run.data.sequence_length, run.shards, run.seed))


def gradients(run: Manifest, dtype: torch.dtype = torch.float32, compiled: bool = False) -> GradientAccumulator:
    model, backend = causal_lm.build_model(run.config, run.seed), Backend(torch.device("cpu"), dtype, compiled)
    return GradientAccumulator(model, backend, run.data.batch, run.data.sequence_length)


class LocalPeer:
    """The only peer of a swarm, which takes steps on request. By default, it trains on random tokens.

    Args:
        run: The run.
        trainer: The trainer.
        saved: A checkpoint to resume from.

    Attributes:
        rounds: The events of the completed rounds.
    """

    def __init__(self, run: Manifest, trainer: Trainer | None = None, saved: State | None = None) -> None:
        self.trainer = trainer = trainer or Trainer(run, gradients(run), sequences(run))
        self.rounds: list[EventRecord] = []
        self._home = TemporaryDirectory()
        if saved is not None:
            checkpoint.save(Path(self._home.name), saved, run.run_id)
        network = MemoryNetwork(MemoryHub(), "ann")
        self.swarm = Swarm(run, self._home.name, organize=False, network=network, on_event=self._record)
        _OPEN.append(self)
        self.optimizer = Optimizer(
            self.swarm, trainer.model, trainer.inner, offload=trainer.offload, share_frozen=not run.lora
        )
        self.optimizer.register_state("data", trainer)
        assert self.swarm.node.components is not None
        self.replica = self.swarm.node.components.replica
        self.state = self.replica.state
        self.state.shard = 0  # where a new `Cursor` starts

    def train(self, steps: int = 1) -> LocalPeer:
        for _ in range(steps):
            self.trainer.step(self.optimizer)
        return self

    def copy_weights(self) -> Tensors:
        return {name: weight.detach().to("cpu", copy=True) for name, weight in self.state.weights.items()}

    def leave(self) -> State:
        """Leave the swarm, and return the checkpoint that the peer has saved."""
        self.swarm.close()
        loaded = checkpoint.load(self.swarm.home, self.swarm.run.run_id)
        assert loaded is not None
        return loaded.state

    def close(self) -> None:
        """Leave the swarm, and delete the home."""
        _OPEN.remove(self)
        with self._home:
            self.swarm.close()

    def _record(self, event: EventRecord) -> None:
        if event["event"] == "round":
            self.rounds.append(event)


_OPEN: list[LocalPeer] = []


def close_local_peers() -> None:
    """Close every `LocalPeer` that is still open."""
    while _OPEN:
        _OPEN[-1].close()


def assert_equal(ours: Any, theirs: Any, atol: float = 0.0) -> None:
    torch.testing.assert_close(ours, theirs, rtol=0.0, atol=atol)


def delta_of_ones(weights: Tensors) -> Delta:
    model = SlicedModel(shapes_of(weights), "none")
    return Delta(model.layout(range(model.count)), np.ones(sum(model.sizes.values()), "<f4").tobytes(), b"")


def limit_memory(model: nn.Module, max_sequences: int, error: Exception) -> None:
    """Raise an error midway through every forward pass whose batch exceeds the limit."""

    def forward(module: nn.Module, inputs: Any, output: torch.Tensor) -> None:
        if len(output) > max_sequences:
            raise error

    next(module for module in model.modules() if isinstance(module, nn.LayerNorm)).register_forward_hook(forward)
