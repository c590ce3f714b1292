"""Tiny simulations, and a plain torch training loop to compare them with."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any, Literal

import numpy as np
import torch

from peer.lm.data.loader import single_source
from peer.lm.data.sampler import Cursor, Sequences
from peer.lm.data.token_files import Corpus
from peer.lm.manifest import Manifest
from peer.lm.models import causal_lm
from peer.replica.state import Tensors, state_of
from peer.run.definition import OuterConfig
from peer.run.schedule import lr_factor
from peer.simulation.config import Experiment
from peer.simulation.network_model import Change, Links
from peer.simulation.virtual_peers import MIN_SHARDS, World
from peer.simulation.virtual_swarm import VirtualSwarm

CPU = torch.device("cpu")
PEERS, STEPS = 4, 3
TOKENS = np.random.default_rng(0).integers(0, 64, 20_000).astype(np.uint16)
CORPUS = Corpus(TOKENS, np.random.default_rng(1).integers(0, 64, 200).astype(np.uint16))

MakeSwarm = Callable[[World], VirtualSwarm]


def tiny_run(**changes: Any) -> Manifest:
    run = Manifest.preset("gpt-nano")
    run = replace(run, config=run.config | {"n_layer": 1, "n_embd": 16, "n_head": 2, "n_positions": 16})
    run = replace(run, rounds=4, inner_steps=3, shards=4, data=replace(run.data, sequence_length=16, batch=4))
    return replace(run, **changes)


def make_experiment(
    algorithm: str, exchanges: int = 1, codec: Literal["modulo", "none"] = "none", peers: int = PEERS, **changes: Any
) -> Experiment:
    run = tiny_run(outer=OuterConfig(gain=2.0))
    run = replace(run, exchange=replace(run.exchange, per_round=exchanges, codec=codec))
    return Experiment(label="test", algorithm=algorithm, peers=peers, run=run, evaluations=1, **changes)


def make_world(experiment: Experiment, links: Links | None = None, changes: tuple[Change, ...] = ()) -> World:
    return World(experiment, [CORPUS], links or Links.ideal(experiment.peers), changes, CPU)


def copied(tensors: Tensors) -> Tensors:
    return {name: tensor.detach().clone() for name, tensor in tensors.items()}


def weights(world: World) -> list[Tensors]:
    return [copied(peer.weights) for peer in world.peers]


def mean(several: list[Tensors]) -> Tensors:
    return {name: torch.stack([each[name] for each in several]).mean(0) for name in several[0]}


def assert_close(one: Tensors, other: Tensors, atol: float = 1e-5) -> None:
    for name, tensor in one.items():
        torch.testing.assert_close(tensor, other[name].detach(), rtol=0, atol=atol)


def timed(experiment: Experiment, rounds: int, round_seconds: float) -> Experiment:
    return replace(
        experiment, run=replace(experiment.run, rounds=rounds, round_seconds=round_seconds, inner_steps=None)
    )


class PlainPeer:
    """Trains on the combined batches of several shards, without `Replica` or `vmap`."""

    def __init__(self, experiment: Experiment, *shards: int) -> None:
        self.run = run = experiment.run
        self.model = causal_lm.build_model(run.config, run.seed)
        self.state = state_of(self.model)
        self.state.anchor = copied(self.state.weights)
        self.optimizer = run.inner.build(self.state.weights, run.seed)
        self.schedule = torch.optim.lr_scheduler.LambdaLR(
            self.optimizer, lambda step: lr_factor(run.schedule, run.rounds, (step + 0.5) / STEPS)
        )
        self.reader = single_source(Sequences(TOKENS, run.data.sequence_length, MIN_SHARDS, run.seed))
        self.cursors = [Cursor(shard) for shard in shards]

    def step(self) -> None:
        read = [self.reader.read(cursor, self.run.data.batch) for cursor in self.cursors]
        self.cursors = [cursor for _, cursor in read]
        batch = torch.from_numpy(np.concatenate([windows for windows, _ in read]))
        torch.autograd.backward(causal_lm.loss(self.model, batch[:, :-1], batch[:, 1:]))
        torch.nn.utils.clip_grad_norm_(self.model.parameters(), self.run.inner.clip)
        self.optimizer.step()
        self.optimizer.zero_grad()
        self.schedule.step()
