"""A language model that trains without a network or a disk, through the real `Trainer` and `peer.Optimizer`."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from types import SimpleNamespace
from typing import Any, cast

import numpy as np
import torch
from torch import nn

from peer import Optimizer, Swarm
from peer.averaging.delta import Delta, SlicedModel
from peer.averaging.pacing import BandwidthBudget, Pacer
from peer.core.state import State, Tensors, shapes_of
from peer.lm.data.loader import Mixture, single_source
from peer.lm.data.sampler import Sequences
from peer.lm.device import Backend
from peer.lm.gradient_accumulation import GradientAccumulator
from peer.lm.manifest import Manifest
from peer.lm.models import causal_lm
from peer.lm.trainer import Trainer
from peer.monitoring.events import TaskInfo
from peer.optim.outer import OuterConfig
from peer.replica.replica import RoundStats
from peer.replica.validator import Validator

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
    """Stands in for the swarm of a trainer, which by default trains on random tokens."""

    has_left, end = False, None

    def __init__(self, run: Manifest, trainer: Trainer | None = None) -> None:
        self.trainer = trainer = trainer or Trainer(run, gradients(run), sequences(run))
        self.context = SimpleNamespace(events=SimpleNamespace(write=lambda event: None))
        self.rounds: list[RoundStats] = []
        self.averager = SimpleNamespace(pacer=Pacer(BandwidthBudget(), slice_bytes=1, now_s=0))
        self.manager = SimpleNamespace(prepare_save=lambda: None)
        parts = SimpleNamespace(run=run, info=TaskInfo(), node=self, home=None, is_run_over=False, open=lambda: swarm)
        swarm: Swarm = cast(Swarm, parts)
        self.optimizer = Optimizer(
            swarm, trainer.model, trainer.inner, offload=trainer.offload, share_frozen=not run.lora
        )
        self.optimizer.register_state("data", trainer)

    def train(self, steps: int = 1) -> LocalPeer:
        for _ in range(steps):
            self.trainer.step(self.optimizer)
        return self

    def load(self, state: State) -> None:
        """Resume from a result of `capture`."""
        self.replica.load_state(state)
        self.trainer.load_state_dict(state.extra["data"])

    def copy_weights(self) -> Tensors:
        return {name: weight.detach().to("cpu", copy=True) for name, weight in self.state.weights.items()}

    def attach(self, validator: Validator, capture: Callable[[], State]) -> LocalPeer:
        self.replica, self.state, self.capture = validator.replica, validator.replica.state, capture
        self.replica.is_active = True
        return self

    def wait_for_turn(self, components: LocalPeer) -> None:
        self.replica.queue.serve()

    def end_round(self) -> None:
        self.rounds.append(self.replica.end_round())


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
