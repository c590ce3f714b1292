"""Synchronous methods: GASLoC (as published), DiLoCo, local DAdam, and data-parallel training.

At the end of a round, each peer i computes an update g_i from the peers j in its neighborhood, which includes peer i
itself. It then takes a step of SGD with Nesterov momentum from x_i, using −g_i as the gradient. Here, x denotes the
weights at the start of the round, and y denotes the weights after the inner steps:

    GASLoC       g_i = mean(y_j) − x_i                       arXiv 2606.11081, algorithm 1
    DiLoCo       the same, over all peers                    optionally with 4 or 2 bits per value
    DAdam        g_i = mean(x_j) − x_i + (y_i − x_i)         decentralized Adam; no momentum by default

Methods that average over all peers use the auxiliary peers of the links, if there are any, as parameter servers.
`peer.simulation.streaming` has the outer step of Streaming DiLoCo.
"""

import math
import random
from collections.abc import Mapping, Sequence
from copy import deepcopy
from dataclasses import replace
from functools import partial
from statistics import fmean

import torch
from torch import Tensor
from torch.nn.utils import parameters_to_vector

from peer.replica.replica import Replica
from peer.replica.state import size_of
from peer.simulation.compressed_updates import ErrorFeedback, all_reduce_4bit, quantized_bytes
from peer.simulation.config import SYNCHRONOUS, Graph, SynchronousConfig
from peer.simulation.network_model import allreduce_bytes
from peer.simulation.streaming import StreamingOuterOptimizer
from peer.simulation.virtual_peers import VirtualPeer, World

Neighborhood = tuple[int, ...]
"""Sorted indices of the peers in a neighborhood. A peer's neighborhood includes the peer itself."""

BITS = {"diloco-4bit": 4, "diloco-2bit": 2}
"""Bits per value of the algorithms that quantize their updates."""

SERVER_RATIO = 4
"""A parameter server returns this many times the bits that it receives, and at most 16 per value."""


class OuterOptimizer:
    """The state that one peer keeps between rounds. Its tensors are flat vectors over all parameters.

    Attributes:
        start: The weights at the start of the round.
    """

    def __init__(self, peer: VirtualPeer, replica: Replica, config: SynchronousConfig) -> None:
        self._peer = peer
        self._replica = replica
        self.start = self.weights()
        nesterov = config.momentum > 0
        self._sgd = torch.optim.SGD([self.start], config.lr, config.momentum, nesterov=nesterov, maximize=True)

    @torch.no_grad()
    def weights(self) -> Tensor:
        """Return a copy of the peer's current weights."""
        return parameters_to_vector(self._peer.parameters.values())

    def local_update(self) -> Tensor:
        """Return the change of the weights since the start of the round."""
        return self.weights() - self.start

    @torch.no_grad()
    def load_weights(self, weights: Tensor) -> None:
        """Replace the peer's current weights."""
        for parameter, value in self._split(weights).items():
            parameter.copy_(value)

    def step(self, update: Tensor) -> None:
        """Take the outer step and begin the next round."""
        self.start.grad = update
        self._sgd.step()
        self._sgd.zero_grad()
        self.load_weights(self.start)
        self.end_round(update)

    @torch.no_grad()
    def end_round(self, update: Tensor) -> None:
        """Begin the next round. LoRDO computes its new basis from `update`."""
        replica = self._replica
        if hasattr(replica.optimizer, "end_round"):
            replica.optimizer.end_round(self._split(update).__getitem__)
        replica.clock.next_round()

    def catch_up(self, donor: OuterOptimizer) -> None:
        """Download the donor's weights and optimizer state."""
        source = donor._replica
        # All peers of synchronous LoRDO share one basis, so its state is copied with the weights.
        inner = source.inner_state
        low_rank = {slot: {name: inner[slot][name] for name in inner.get("basis", ())} for slot in inner}
        self._replica.catch_up(replace(source.state, inner=low_rank))
        donor._peer.sent_bytes += 2 * size_of(source.state.weights) + sum(map(size_of, low_rank.values()))
        self.start.copy_(donor.start)
        self._sgd.load_state_dict(deepcopy(donor._sgd.state_dict()))

    def _split(self, vector: Tensor) -> dict[Tensor, Tensor]:
        """Map each parameter to a view of its part of the vector."""
        parameters = self._peer.parameters.values()
        parts = torch.split(vector, [each.numel() for each in parameters])
        return {each: part.view_as(each) for each, part in zip(parameters, parts, strict=True)}


class Synchronous:
    """Runs the rounds of all peers in lockstep.

    With GASLoC and DAdam, a slow peer takes fewer inner steps so that it has time to send its weights before the round
    ends. DiLoCo does the same if the length of a round is given in seconds, which then include the communication.
    Otherwise, all peers take the same number of steps and wait for the slowest peer.

    The only cost of churn that the simulator models is the traffic generated when joining peers download the state,
    which takes no time. In practice, an all-reduce must also be repeated if a peer leaves during it.

    Attributes:
        replicas: The replica of each peer, keyed by index.
    """

    def __init__(self, world: World) -> None:
        self._world = world
        self._algorithm = world.experiment.algorithm
        self._config = world.experiment.outer or SYNCHRONOUS[self._algorithm]
        self._graph = world.experiment.graph if self._algorithm in ("gasloc", "dadam") else "complete"
        self.replicas = {index: world.build_replica(peer) for index, peer in enumerate(world.peers)}
        self._outer = [
            OuterOptimizer(world.peers[index], replica, self._config) for index, replica in self.replicas.items()
        ]
        self._joined = set(world.present)
        self._is_reduced = self._graph == "complete" and self._algorithm not in ("dadam", "ddp")
        self._round_s = world.experiment.run.round_seconds
        self._message_bytes = message_bytes(self._algorithm, self._outer[0].start)
        self._unspent_s = dict.fromkeys(self.replicas, 0.0)
        self._feedback = [ErrorFeedback() for _ in range(self._config.fragments or 1)]
        self._streaming: StreamingOuterOptimizer | None = None
        if self._config.fragments:
            self._streaming = StreamingOuterOptimizer(self._outer[0].start, self._config)

    def simulate_round(self, number: int) -> float | None:
        """Simulate round `number` (zero-based) and return the mean training loss, or None if no peer is online."""
        world, present = self._world, self._world.present
        if not present:
            return None
        for peer in set(present) - self._joined:
            self._outer[peer].catch_up(self._outer[min(self._joined)])
            if self._streaming:
                self._outer[peer].load_weights(self._streaming.shared)
        self._joined = set(present)
        near = neighborhoods(self._graph, present, world.random)
        steps = self._steps(near)
        if self._is_reduced:
            losses = self._stream_round(self._streaming, steps) if self._streaming else self._reduce_round(steps)
            durations_s = (self._training_s(present), self._collective_s(present))
            world.now_s += max(durations_s) if self._config.overlap else sum(durations_s)
            self._count_collective(present)
            return fmean(losses)
        losses = self._train(steps)
        if self._algorithm == "ddp":
            updates = dict.fromkeys(present, self._outer[present[0]].local_update())
        else:
            updates = self._average_neighbors(near, steps)
        for peer, update in updates.items():
            self._outer[peer].step(update)
        return fmean(losses)

    def finish(self) -> None:
        """Let Streaming DiLoCo receive its last fragment, and average the progress that the peers have not sent."""
        if self._streaming:
            mean = torch.stack(list(self._receive_fragment(self._streaming).values())).mean(0)
            for peer in self._joined:
                self._outer[peer].load_weights(mean)

    def close(self) -> None:
        """Do nothing, since synchronous methods hold no resources."""

    def _train(self, steps: Mapping[int, int]) -> list[float]:
        """Run one round of inner steps on each peer and return the losses."""
        world, losses = self._world, list[float]()
        for step in range(max(steps.values(), default=0)):
            peers = [peer for peer, count in steps.items() if step < count]
            stepping = [world.peers[peer] for peer in peers]
            world.compute_gradients(stepping)
            if self._algorithm == "ddp":
                _average_gradients(stepping)
                world.now_s += max(world.links.peers[peer].step_s for peer in peers) + self._collective_s(peers)
                self._count_collective(peers)
            losses += [self._step(peer) for peer in peers]
        return losses

    def _step(self, index: int) -> float:
        """Take an inner step with the gradients from `World.compute_gradients`, and return its loss."""
        peer = self._world.peers[index]
        loss = peer.prepare_step()
        peer.tokens += self._world.run.tokens_per_step
        self.replicas[index].step(loss=loss, work=self._world.run.tokens_per_step)
        return loss

    def _steps(self, near: Mapping[int, Neighborhood]) -> dict[int, int]:
        """Return how many inner steps each peer takes."""
        world, steps = self._world, self._world.run.inner_steps or 1
        if self._is_reduced and self._round_s:
            training_s = self._training_s(list(near))
            return {peer: self._fit_steps(peer, training_s) for peer in near}
        if self._graph == "complete":
            return dict.fromkeys(near, steps)
        sending_s = {peer: self._sending_s(peer, group) for peer, group in near.items()}
        round_s = world.round_s + sorted(sending_s.values())[len(near) // 2]
        fitting = {peer: (round_s - sending_s[peer]) / world.links.peers[peer].step_s for peer in near}
        return {peer: min(steps, max(1, math.floor(count + 1e-9))) for peer, count in fitting.items()}

    def _fit_steps(self, peer: int, seconds: float) -> int:
        """Return how many steps a peer completes in `seconds`. It continues an unfinished step in the next round."""
        steps, self._unspent_s[peer] = divmod(
            self._unspent_s[peer] + seconds + 1e-9, self._world.links.peers[peer].step_s
        )
        return int(steps)

    def _training_s(self, peers: Sequence[int]) -> float:
        """Return how long the peers train between two collectives. The fastest one takes at least one step."""
        steps_s = [self._world.links.peers[peer].step_s for peer in peers]
        if not self._round_s:
            return (self._world.run.inner_steps or 1) * max(steps_s)
        waiting_s = 0.0 if self._config.overlap else self._collective_s(peers)
        return max(self._round_s - waiting_s, min(steps_s))

    def _reduce_round(self, steps: Mapping[int, int]) -> list[float]:
        """Run a round of DiLoCo, and return its losses."""
        losses = self._train(steps)
        update = self._reduce(steps, torch.stack([self._outer[peer].local_update() for peer in steps]))
        for peer in steps:
            self._outer[peer].step(update)
        return losses

    def _stream_round(self, streaming: StreamingOuterOptimizer, steps: Mapping[int, int]) -> list[float]:
        """Run a round of Streaming DiLoCo, and return its losses. Each peer's steps are spread over the periods."""
        losses = []
        before = streaming.shared.clone()
        periods = self._config.fragments
        for period in range(periods):
            due = {peer: count * (period + 1) // periods - count * period // periods for peer, count in steps.items()}
            losses += self._train(due)
            streaming.send(self._receive_fragment(streaming), partial(self._reduce, steps))
        for peer in steps:
            self._outer[peer].end_round(streaming.shared - before)
        return losses

    def _receive_fragment(self, streaming: StreamingOuterOptimizer) -> dict[int, Tensor]:
        """Apply the fragment that is under way, and return the weights of the online peers."""
        weights = {peer: self._outer[peer].weights() for peer in sorted(self._joined)}
        streaming.receive(weights)
        for peer, each in weights.items():
            self._outer[peer].load_weights(each)
        return weights

    def _reduce(self, steps: Mapping[int, int], updates: Tensor, fragment: int = 0) -> Tensor:
        """Return the update that all peers share, given their local updates of shape (peers, size)."""
        has_server = bool(self._world.links.auxiliaries)
        if self._algorithm == "diloco-4bit":
            mean = all_reduce_4bit(updates, has_server)
        elif self._algorithm == "diloco-2bit":
            mean = self._feedback[fragment].all_reduce(list(steps), updates, has_server)
        else:
            mean = updates.mean(0)
        # Every step counts equally, and slow peers do not shorten the update.
        return mean * (len(steps) * max(steps.values()) / sum(steps.values()))

    def _average_neighbors(self, near: Mapping[int, Neighborhood], steps: Mapping[int, int]) -> dict[int, Tensor]:
        """Return each peer's update, and account for the time and the traffic of the round."""
        self._send(near, steps)
        starts = {peer: self._outer[peer].start for peer in near}
        ends = {peer: self._outer[peer].weights() for peer in near}
        shared = starts if self._algorithm == "dadam" else ends
        means = {group: torch.stack([shared[peer] for peer in group]).mean(0) for group in set(near.values())}
        return {peer: (means[group] - shared[peer]) + (ends[peer] - starts[peer]) for peer, group in near.items()}

    # ---------------------------------------------------------------- the network

    def _send(self, near: Mapping[int, Neighborhood], steps: Mapping[int, int]) -> None:
        """Update the clock and the traffic counters to account for the inner steps and the exchange of one round."""
        world = self._world
        training_s = {peer: count * world.links.peers[peer].step_s for peer, count in steps.items()}
        if self._graph == "complete":
            world.now_s += max(training_s.values()) + self._collective_s(list(near))
            self._count_collective(list(near))
            return
        world.now_s += max(training_s[peer] + self._sending_s(peer, group) for peer, group in near.items())
        for peer, group in near.items():
            world.peers[peer].sent_bytes += (len(group) - 1) * world.model_bytes

    def _sending_s(self, peer: int, group: Neighborhood) -> float:
        """Return the time in seconds that a peer needs to send its weights to each of its neighbors sequentially."""
        size = self._world.model_bytes
        return sum(self._world.links.transfer_s(peer, other, size) for other in group if other != peer)

    def _collective_s(self, peers: Sequence[int]) -> float:
        """Return the time in which all peers combine their messages."""
        links = self._world.links
        fragments = self._config.fragments or 1
        size_bytes = self._message_bytes / fragments
        if links.auxiliaries:
            reply_bytes = min(SERVER_RATIO * size_bytes, self._world.model_bytes / 2 / fragments)
            return fragments * links.parameter_server_s(peers, size_bytes, reply_bytes)
        return fragments * links.allreduce_s(peers, size_bytes)

    def _count_collective(self, peers: Sequence[int]) -> None:
        """Add the mean upload of one collective to each peer's traffic."""
        if self._world.links.auxiliaries:
            size_bytes = self._message_bytes
        else:
            size_bytes = allreduce_bytes(len(peers), self._message_bytes)
        for peer in peers:
            self._world.peers[peer].sent_bytes += size_bytes


def message_bytes(algorithm: str, update: Tensor) -> float:
    """Return the size of a flat update as the algorithm sends it. It does not depend on the values."""
    return quantized_bytes(update.numel(), BITS[algorithm]) if algorithm in BITS else update.nbytes


def _average_gradients(peers: Sequence[VirtualPeer]) -> None:
    if len(peers) == 1:
        return
    for copies in zip(*(peer.parameters.values() for peer in peers), strict=True):
        if gradients := [weight.grad for weight in copies if weight.grad is not None]:
            torch._foreach_copy_(gradients, [torch.stack(gradients).mean(0)] * len(gradients))


def neighborhoods(graph: Graph, peers: Sequence[int], draw: random.Random) -> dict[int, Neighborhood]:
    """Return each peer's neighborhood in a round.

    Args:
        graph: The communication topology, which is one of the following:

            - "one-peer": Peers are paired at random. If the number of peers is odd, one peer remains unpaired.
            - "two-peer": Each peer averages with its two neighbors on a random ring.
            - "ring": Each peer averages with its two neighbors on a fixed ring.
            - "complete": Each peer averages with all other peers.
        peers: Indices of the online peers.
        draw: Random number generator for the random topologies.
    """
    if graph == "complete":
        return dict.fromkeys(peers, tuple(sorted(peers)))
    order = list(peers) if graph == "ring" else draw.sample(list(peers), len(peers))
    if graph == "one-peer":
        pairs = [tuple(sorted(order[at : at + 2])) for at in range(0, len(order), 2)]
        return {peer: pair for pair in pairs for peer in pair}
    around = [*order[-1:], *order, *order[:1]]
    return {peer: tuple(sorted(set(around[at : at + 3]))) for at, peer in enumerate(order)}
