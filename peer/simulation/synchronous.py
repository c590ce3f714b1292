"""Synchronous methods: GASLoC (as published), DiLoCo, local DAdam, NoLoCo, and data-parallel training.

At the end of a round, each peer i computes an average over the peers j in its neighborhood N. The neighborhood
includes peer i itself. In the following update rules, x denotes the weights at the start of the round, and y denotes
the weights after the inner steps:

    GASLoC   G_i = mean(x_i − y_j) ;   x_i ← Out(x_i, G_i)       Nesterov momentum; arXiv 2606.11081, algorithm 1
    DiLoCo   the same, where N is all peers
    DAdam    x_i ← mean(x_j) + (y_i − x_i)                       decentralized Adam; no momentum between rounds
    NoLoCo   m_i ← μ m_i + η mean(y_j − x_j) + η (mean(x_j) − x_i) ;   x_i ← x_i + m_i       Kolehmainen et al. 2025

`Out` denotes the outer step implemented in `peer.optim.outer`, which is called with the local update g = −G_i. The
NoLoCo implementation is based on a description of the method.
"""

from __future__ import annotations

import math
import random
from collections.abc import Mapping, Sequence

import torch

from peer.core.state import State
from peer.optim.outer import OuterConfig
from peer.simulation.config import Graph
from peer.simulation.network_model import allreduce_bytes
from peer.simulation.virtual_peers import World

Neighborhood = tuple[int, ...]
"""Sorted indices of the peers in a neighborhood. A peer's neighborhood includes the peer itself."""


class Synchronous:
    """Runs the rounds of all peers in lockstep.

    With GASLoC and DAdam, a slow peer takes fewer inner steps so that it has time to send its weights before the round
    ends. With the other methods, all peers take the same number of steps and wait for the slowest peer.

    The only cost of churn that the simulator models is the traffic generated when joining peers download the state. In
    practice, an all-reduce must also be repeated if a peer leaves partway through it.
    """

    def __init__(self, world: World) -> None:
        self._world = world
        self._algorithm = world.experiment.algorithm
        graphs: dict[str, Graph] = {"diloco": "complete", "ddp": "complete", "noloco": "one-peer"}
        self._graph = graphs.get(self._algorithm, world.experiment.graph)
        self._sent_models = 2 if self._algorithm == "noloco" else 1
        self._joined = set(world.present)

    def simulate_round(self, number: int) -> float | None:
        """Simulate round `number` (zero-based) and return the mean training loss, or None if no peer is online."""
        world, present = self._world, self._world.present
        for peer in set(present) - self._joined:
            world.peers[peer].replica.catch_up(world.peers[min(self._joined)].serve_state()[0])
        self._joined = set(present)
        near = neighborhoods(self._graph, present, world.random)
        steps = self._steps(near)
        losses = self._train(steps)
        if self._algorithm != "ddp":
            self._send(near, steps)
        states = [peer.state for peer in world.peers]
        if self._algorithm == "noloco":
            for group in set(near.values()):
                noloco_step([states[peer] for peer in group], world.run.outer)
            for peer in present:
                world.peers[peer].replica.clock.next_round()
        else:
            if self._algorithm != "ddp":
                average_results(states, near, of_anchors=self._algorithm == "dadam")
            for peer in present:
                world.peers[peer].replica.end_round()
        return sum(losses) / len(losses) if losses else None

    def finish(self) -> None:
        """Do nothing, since synchronous methods have no pending exchanges after the last round."""

    def _train(self, steps: Mapping[int, int]) -> list[float]:
        """Run one round of inner steps on each peer and return the losses."""
        world, losses = self._world, list[float]()
        data_parallel = self._algorithm == "ddp"
        for step in range(max(steps.values(), default=0)):
            peers = [peer for peer, count in steps.items() if step < count]
            stepping = [world.peers[peer] for peer in peers]
            world.compute_gradients(stepping)
            if data_parallel:
                for copies in zip(*(peer.parameters.values() for peer in stepping), strict=True):
                    gradients = [weight.grad for weight in copies if weight.grad is not None]
                    mean = sum(each / len(copies) for each in gradients)
                    for gradient in gradients:
                        gradient[...] = mean
                world.now_s += max(world.links.peers[peer].step_s for peer in peers)
                self._all_reduce(peers)
            losses += [peer.step() for peer in stepping]
        return losses

    def _steps(self, near: Mapping[int, Neighborhood]) -> dict[int, int]:
        """Return how many inner steps each peer takes."""
        world, steps = self._world, self._world.run.inner_steps or 1
        if self._algorithm not in ("gasloc", "dadam") or self._graph == "complete":
            return dict.fromkeys(near, steps)
        sending_s = {peer: self._sending_s(peer, group) for peer, group in near.items()}
        round_s = world.round_s + sorted(sending_s.values())[len(near) // 2] if near else 0.0
        fitting = {peer: (round_s - sending_s[peer]) / world.links.peers[peer].step_s for peer in near}
        return {peer: min(steps, max(1, math.floor(count + 1e-9))) for peer, count in fitting.items()}

    # ---------------------------------------------------------------- the network

    def _send(self, near: Mapping[int, Neighborhood], steps: Mapping[int, int]) -> None:
        """Update the clock and the traffic counters to account for the inner steps and the exchange of one round."""
        world = self._world
        training_s = {peer: count * world.links.peers[peer].step_s for peer, count in steps.items()}
        if self._graph == "complete":
            world.now_s += max(training_s.values(), default=0.0)
            self._all_reduce(list(near))
            return
        world.now_s += max((training_s[peer] + self._sending_s(peer, group) for peer, group in near.items()), default=0)
        for peer, group in near.items():
            world.peers[peer].sent_bytes += (len(group) - 1) * self._sent_models * world.model_bytes

    def _sending_s(self, peer: int, group: Neighborhood) -> float:
        """Return the time in seconds that a peer needs to send its weights to each of its neighbors sequentially."""
        size = self._sent_models * self._world.model_bytes
        return sum(self._world.links.transfer_s(peer, other, size) for other in group if other != peer)

    def _all_reduce(self, peers: Sequence[int]) -> None:
        """Advance the clock and the traffic counters for one ring all-reduce of the model."""
        world = self._world
        world.now_s += world.links.allreduce_s(peers, world.model_bytes)
        for peer in peers:
            world.peers[peer].sent_bytes += allreduce_bytes(len(peers), world.model_bytes)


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


@torch.no_grad()
def average_results(states: Sequence[State], near: Mapping[int, Neighborhood], of_anchors: bool = False) -> None:
    """Replace each peer's weights with the mean over its neighborhood, in place.

    If `of_anchors` is True, the weights from the start of the round are averaged instead, and each peer's own local
    update is added to the result.
    """
    for name in states[0].weights:
        shared = {peer: (states[peer].anchor if of_anchors else states[peer].weights)[name] for peer in near}
        means = {group: torch.stack([shared[peer] for peer in group]).mean(0) for group in set(near.values())}
        for peer, group in near.items():
            if of_anchors:
                states[peer].weights[name].add_(means[group] - shared[peer])
            else:
                states[peer].weights[name].copy_(means[group])


@torch.no_grad()
def noloco_step(states: Sequence[State], outer: OuterConfig) -> None:
    """Apply NoLoCo's outer step in place to a pair of peers or to one unpaired peer.

    `outer.momentum` corresponds to the coefficient μ in the NoLoCo update rule (see the module docstring).
    """
    for name in states[0].weights:
        anchors = torch.stack([state.anchor[name] for state in states])
        update = torch.stack([state.weights[name] for state in states]).sub_(anchors).mean(0)
        middle = anchors.mean(0)
        for state, anchor in zip(states, anchors, strict=True):
            momentum = state.outer["momentum"][name]
            momentum.mul_(outer.gamma).add_(update, alpha=outer.lr).add_(middle - anchor, alpha=outer.lr)
            state.anchor[name].add_(momentum)
            state.weights[name].copy_(state.anchor[name])
    for state in states:
        state.round += 1
