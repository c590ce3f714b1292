"""Simulated peers. Each peer is a real `Replica` with its own model and data, and all peers share a virtual clock."""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Sequence
from copy import deepcopy
from dataclasses import replace

import numpy as np
import torch
from torch import Tensor, nn

from peer.core.state import State, hash_model, state_of
from peer.lm.data.loader import single_source
from peer.lm.data.sampler import Cursor, Sequences
from peer.lm.data.token_files import Corpus
from peer.lm.manifest import Manifest
from peer.lm.models import causal_lm
from peer.lm.trainer import clip_gradients
from peer.optim.outer import OuterConfig
from peer.replica.replica import Replica
from peer.simulation.config import Experiment
from peer.simulation.gradients import BatchedGradients
from peer.simulation.network_model import Change, Links, Presence
from peer.statesync.blocks import BlockLayout

MIN_SHARDS = 16
"""Minimum number of data shards.

As long as the number of peers does not exceed this value, each peer reads the same batches regardless of the swarm
size.
"""

CHUNK_TOKENS = 4096
"""Target number of tokens per batched forward pass, summed over peers. Larger batches do not fit in the CPU cache."""


class VirtualPeer:
    """A replica with its model and data.

    Attributes:
        loss: Loss of the current step, or None if the gradients have not been computed yet.
        sent_bytes: Total number of bytes sent.
    """

    def __init__(self, run: Manifest, model: nn.Module, data: Sequences, shard: int, now: Callable[[], float]) -> None:
        self.model, self.state, self.parameters = model, state_of(model), causal_lm.trained_parameters(model)
        self.state.init_hash = hash_model(self.state)
        self.replica = Replica(run, self.state, run.inner.build(self.parameters, run.seed), now=now)
        self.loss: float | None = None
        self.sent_bytes = 0.0
        self._run, self._reader, self._cursor = run, single_source(data), Cursor(shard)

    def read_batch(self) -> Tensor:
        """Return the next batch of token ids, with shape (batch, sequence_length + 1)."""
        windows, self._cursor = self._reader.read(self._cursor, self._run.data.batch)
        return torch.from_numpy(windows).to(self.replica.device)

    def step(self) -> float:
        """Take an inner step with the gradients from `World.compute_gradients`, and return its loss."""
        loss, self.loss = self.loss, None
        assert loss is not None
        clip_gradients(list(self.parameters.values()), self._run.inner.clip)
        self.replica.step(loss=loss, work=self._run.tokens_per_step)
        return loss

    def serve_state(self) -> tuple[State, int]:
        """Return the training state served to joining peers, along with its size in bytes."""
        layout = BlockLayout.of(self.state)
        self.sent_bytes += layout.size_bytes
        state = simulate_download(layout, [self.state] * len(layout.blocks))
        return replace(state, round=self.state.round, init_hash=self.state.init_hash), layout.size_bytes


def simulate_download(layout: BlockLayout, sources: Sequence[State]) -> State:
    """Return the tensors that a joiner decodes if each block is read from the state at its index in `sources`."""
    decoded = torch.empty(layout.decoded_elements, dtype=torch.float32, device="cpu")
    for index, (block, source) in enumerate(zip(layout.blocks, sources, strict=True)):
        payload = layout.encode(layout.read(source, index))
        for segment, tensors in zip(block, layout.decode(index, payload), strict=True):
            for offset, tensor in zip(segment.offsets, tensors, strict=True):
                decoded[offset : offset + segment.length] = tensor
    return layout.unpack(decoded)


class World:
    """The state of a simulation.

    Attributes:
        now_s: Virtual time since the start, in seconds.
        round_s: Duration of a round in seconds. If the round length is specified in steps, it is converted to seconds
            using the median peer speed.
        run: The experiment's manifest. For synchronous algorithms, the round length is always converted to steps.
        model: An additional copy of the model, used for batched forward passes and for evaluation.
        random: Random number generator for the simulation. The data order and the initial weights are seeded
            separately.
    """

    def __init__(
        self, experiment: Experiment, corpus: Corpus, links: Links, changes: Sequence[Change], device: torch.device
    ) -> None:
        run, count = experiment.run, experiment.peers
        self.now_s, self.round_s = 0.0, experiment.round_s(links)
        if experiment.algorithm != "peerloom":
            run = replace(run, round_seconds=None, inner_steps=max(1, round(self.round_s / links.round_s(1))))
            run = replace(run, outer=OuterConfig(gain=1.0))  # A synchronous algorithm has its own outer step.
        self.experiment, self.run, self.corpus, self.links, self.device = experiment, run, corpus, links, device
        self.presence, self.random = Presence(changes, count), random.Random(run.seed)
        self.model: nn.Module = causal_lm.build_model(run.config, run.seed).to(device)
        self._gradients = BatchedGradients(self.model)
        parts = np.array_split(np.asarray(corpus.train), count) if experiment.non_iid else [corpus.train] * count
        shards = 1 if experiment.non_iid else max(count, MIN_SHARDS)
        data = [Sequences(part, run.data.sequence_length, shards, run.seed) for part in parts]
        self.peers = [VirtualPeer(run, deepcopy(self.model), data[at], at % shards, self.now) for at in range(count)]
        self.model_bytes = sum(weight.nbytes for weight in self.peers[0].state.weights.values())

    def now(self) -> float:
        """Return the virtual time in seconds."""
        return self.now_s

    @property
    def present(self) -> list[int]:
        """Indices of the peers that are online."""
        return sorted(self.presence.at(self.now_s))

    def compute_gradients(self, peers: Sequence[VirtualPeer]) -> None:
        """Compute each peer's loss and gradients on its next batch. Small batches are combined using `vmap`."""
        size = math.ceil(CHUNK_TOKENS / self.run.tokens_per_step)
        for chunk in (peers[at : at + size] for at in range(0, len(peers), size)):
            windows = torch.stack([peer.read_batch() for peer in chunk])
            losses = self._gradients([peer.parameters for peer in chunk], windows)
            for peer, loss in zip(chunk, losses, strict=True):
                peer.loss = loss
