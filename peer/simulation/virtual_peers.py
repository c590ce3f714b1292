"""The models and the data of simulated peers, which all algorithms share."""

import math
import random
from collections.abc import Iterator, Sequence
from copy import deepcopy
from dataclasses import replace
from functools import cached_property
from pathlib import Path

import torch
from torch import Tensor, nn

from peer.lm.data.loader import single_source
from peer.lm.data.sampler import Cursor, Ints, Sequences, heldout_batches
from peer.lm.data.token_files import Corpus
from peer.lm.device import Backend
from peer.lm.manifest import Manifest
from peer.lm.models import causal_lm, hub
from peer.lm.models.adapter_files import base_model_of, is_adapter, read_adapter
from peer.lm.models.loss import is_plain_decoder
from peer.lm.models.packing import has_conversations
from peer.lm.training.gradient_accumulation import GradientAccumulator
from peer.lm.training.trainer import clip_gradients
from peer.replica.replica import Replica
from peer.replica.state import copy_tensors, hash_model, state_of
from peer.run.definition import OuterConfig
from peer.simulation.config import Experiment
from peer.simulation.gradients import BatchedGradients
from peer.simulation.network_model import Change, Links, OnlineTimes

MIN_SHARDS = 16
"""Minimum number of data shards.

As long as the number of peers does not exceed this value, each peer reads the same batches regardless of the swarm
size.
"""

CHUNK_TOKENS = 2048
"""Target number of tokens per batched forward pass, summed over peers. Larger batches do not fit in the CPU cache."""


class VirtualPeer:
    """The model and the data of a peer.

    Attributes:
        weights: The tensors of the model that are averaged.
        loss: Loss of the current step, or None if the gradients have not been computed yet.
        tokens: Number of tokens that this peer has trained on.
        tokens_per_step: Number of tokens in each of its batches.
        sent_bytes: Total number of bytes sent.
    """

    def __init__(self, run: Manifest, model: nn.Module, data: Sequences, shard: int, gpus: int = 1) -> None:
        self.model = model
        self.weights = state_of(model).weights
        self.parameters = causal_lm.trained_parameters(model)
        self.loss: float | None = None
        self.tokens = 0
        self.tokens_per_step = gpus * run.tokens_per_step
        self.sent_bytes = 0.0
        self._run = run
        self._batch = gpus * run.data.batch
        self._reader = single_source(data)
        self._cursor = Cursor(shard)
        self._device = next(model.parameters()).device

    def read_batch(self) -> Tensor:
        """Return the next batch of token ids, with shape (batch, sequence_length + 1)."""
        return torch.from_numpy(self._read_windows()).to(self._device)

    def compute_gradients(self) -> None:
        """Compute the loss and the gradients on the next batch as the daemon does."""
        self._accumulator.zero_grad()
        loss = self._accumulator.accumulate(self._read_windows())
        assert loss is not None
        self.loss = float(loss)

    @cached_property
    def _accumulator(self) -> GradientAccumulator:
        return GradientAccumulator(self.model, Backend(self._device), self._batch, self._run.data.sequence_length)

    def _read_windows(self) -> Ints:
        windows, self._cursor = self._reader.read(self._cursor, self._batch)
        return windows

    def prepare_step(self) -> float:
        """Clip the gradients from `World.compute_gradients`, and return their loss."""
        loss = self.loss
        self.loss = None
        assert loss is not None
        clip_gradients(list(self.parameters.values()), self._run.inner.clip)
        return loss


class World:
    """The state of a simulation.

    Attributes:
        now_s: Virtual time since the start, in seconds.
        round_s: Duration of a round in seconds. If the round length is specified in steps, it is converted to seconds
            using the median peer speed.
        run: The experiment's manifest. For synchronous algorithms, the round length is always converted to steps.
        corpora: The data of each of the run's sources.
        model: An additional copy of the model, used for batched forward passes and for evaluation.
        initial_weights: The weights with which every peer starts.
        random: Random number generator for the simulation. The data order and the initial weights are seeded
            separately.
    """

    def __init__(
        self,
        experiment: Experiment,
        corpora: Sequence[Corpus],
        links: Links,
        changes: Sequence[Change],
        device: torch.device,
    ) -> None:
        run, count = experiment.run, experiment.peers
        self.now_s = 0.0
        self.round_s = experiment.round_s(links)
        if experiment.algorithm != "peerloom":
            run = replace(run, round_seconds=None, inner_steps=max(1, round(self.round_s / links.round_s(1))))
            run = replace(run, outer=OuterConfig(gain=1.0))  # A synchronous algorithm has its own outer step.
        self.experiment = experiment
        self.run = run
        self.corpora = corpora
        self.links = links
        self.device = device
        self.presence = OnlineTimes(changes, count)
        self.random = random.Random(run.seed)
        self.model = _initial_model(run, experiment.init).to(device)
        self._gradients = BatchedGradients(self.model)
        has_chats = any(has_conversations(each.train) for each in corpora)
        self._is_batched = not has_chats and (is_plain_decoder(self.model) or not run.is_pretrained)
        self.peers = [
            VirtualPeer(run, _copy_trained(self.model), *self._data_of(index), links.peers[index].gpus)
            for index in range(count)
        ]
        self.initial_weights = {name: each.detach().clone() for name, each in self.peers[0].weights.items()}
        self.model_bytes = sum(weight.nbytes for weight in self.initial_weights.values())

    def now(self) -> float:
        """Return the virtual time in seconds."""
        return self.now_s

    def heldout_batches(self, sources: Sequence[int], batch: int, max_tokens: int) -> list[Ints]:
        """Return validation batches of up to `max_tokens` tokens, which the given sources provide in equal parts."""
        length = self.run.data.sequence_length
        count = math.ceil(max_tokens / length / len(sources))
        return [each for at in sources for each in heldout_batches(self.corpora[at].heldout, length, batch, count)]

    @property
    def present(self) -> list[int]:
        """Indices of the peers that are online."""
        return sorted(self.presence.at(self.now_s))

    def build_replica(self, peer: VirtualPeer) -> Replica:
        """Return a replica of a peer's model that belongs to no swarm, and whose clock is `now_s`."""
        state = state_of(peer.model, with_frozen=not self.run.lora)
        state.init_hash = hash_model(state)
        return Replica(self.run, state, self.run.inner.build(peer.parameters, self.run.seed), now=self.now)

    def compute_gradients(self, peers: Sequence[VirtualPeer]) -> None:
        """Compute each peer's loss and gradients on its next batch. Small batches are combined using `vmap`."""
        if not self._is_batched:
            for peer in peers:
                peer.compute_gradients()
            return
        for chunk in _split_into_chunks(peers):
            windows = torch.stack([peer.read_batch() for peer in chunk])
            losses = self._gradients([peer.parameters for peer in chunk], windows)
            for peer, loss in zip(chunk, losses, strict=True):
                peer.loss = loss

    def _data_of(self, index: int) -> tuple[Sequences, int]:
        """Return a peer's training data and its shard."""
        run, count = self.run, self.experiment.peers
        rows = [self.corpora[at].train for at in self.experiment.sources_of(index)]
        if self.experiment.non_iid:
            length = run.data.sequence_length
            step = length if has_conversations(rows[0]) else 1  # Packed conversations begin at every `length` tokens.
            start, end = (len(rows[0]) // step * at // count * step for at in (index, index + 1))
            return Sequences(rows[0][start : end + (step > 1)], length, 1, run.seed), 0
        shards = max(count, MIN_SHARDS)
        return Sequences(rows, run.data.sequence_length, shards, run.seed), index // len(self.corpora)


def _split_into_chunks(peers: Sequence[VirtualPeer]) -> Iterator[list[VirtualPeer]]:
    """Yield groups of peers whose batches have the same size, and about `CHUNK_TOKENS` tokens in total."""
    for tokens in sorted({peer.tokens_per_step for peer in peers}):
        equal = [peer for peer in peers if peer.tokens_per_step == tokens]
        size = math.ceil(CHUNK_TOKENS / tokens)
        yield from (equal[at : at + size] for at in range(0, len(equal), size))


def _initial_model(run: Manifest, init: Path | None) -> nn.Module:
    """Return the model with which every peer starts, in float32."""
    if not (init and run.lora):
        return causal_lm.initial_weights(run.config, run.seed, init)
    model = run.lora.load(hub.local_folder(base_model_of(init)), run.config, torch.float32, run.seed)
    if is_adapter(hub.local_folder(init, with_weights=False)):
        copy_tensors(state_of(model).weights, read_adapter(init, model, run.config))
    return model


def _copy_trained(model: nn.Module) -> nn.Module:
    """Return a copy of a model that shares its frozen parameters."""
    return deepcopy(model, {id(each): each for each in model.parameters() if not each.requires_grad})
