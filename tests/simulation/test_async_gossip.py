"""The outer step and the final averaging in a simulated swarm with default settings."""

from __future__ import annotations

from dataclasses import replace

import pytest
import torch

from peer.lm.agreement import relative_distance
from peer.optim.outer import OuterConfig, local_update_norm
from peer.simulation.async_gossip import AsyncGossip
from peer.simulation.config import Experiment
from peer.simulation.network_model import Change
from tests.support.virtual_swarm import (
    assert_close,
    make_experiment,
    make_world,
    mean,
    simulate_gossip,
    trust_fully,
    weights,
)


def default_experiment(rounds: int) -> Experiment:
    experiment = make_experiment("peerloom", 16, "modulo", peers=3)
    return replace(experiment, run=replace(experiment.run, rounds=rounds, outer=OuterConfig()))


def test_a_joiner_takes_over_the_momentum_and_the_gain_of_the_swarm() -> None:
    world = make_world(default_experiment(1000), changes=(Change(0, 2, False), Change(24, 2, True)))
    gossip = AsyncGossip(world)
    trust_fully(gossip)
    gossip.simulate_round(7)
    *donors, joiner = world.peers
    assert (joiner.state.round, joiner.state.step) == (8, 0)
    # Rounding to 4 bits adds noise of up to 20% of the norm, which increases the norm by 2%.
    norms = [local_update_norm(donor.state) for donor in donors]
    assert pytest.approx(local_update_norm(joiner.state), rel=0.02) in norms
    assert local_update_norm(joiner.state) > 0
    gossip.simulate_round(8)
    assert joiner.replica.outer.gain == pytest.approx(donors[0].replica.outer.gain, rel=0.1)
    assert joiner.replica.outer.gain > 1


def test_lordo_updates_its_basis_in_every_round() -> None:
    experiment = default_experiment(1000)
    inner = replace(experiment.run.inner, optimizer="lordo", rank=2)
    world = make_world(replace(experiment, run=replace(experiment.run, inner=inner)))
    gossip = simulate_gossip(world, 1)
    basis = world.peers[0].replica.inner_state["basis"]["transformer.h.0.attn.c_attn.weight"]
    for number in range(1, 4):
        before = basis @ basis.mT  # the projection onto the subspace
        gossip.simulate_round(number)
        assert not torch.allclose(basis @ basis.mT, before, atol=1e-4)
        torch.testing.assert_close(basis.mT @ basis, torch.eye(2))
    assert all(node.counts.exchanges for node in gossip.nodes.values())


@pytest.mark.parametrize("is_defended", [False, True])
def test_the_final_averaging_ends_on_one_model(is_defended: bool) -> None:
    """That model is the mean, unless a peer has clipped a delta or applied only part of it."""
    experiment = default_experiment(3)
    world = make_world(replace(experiment, run=replace(experiment.run, inner_steps=16)))
    gossip = simulate_gossip(world, 3)
    before = weights(world)
    middle = mean(before)
    distance = max(float((peer[name] - middle[name]).abs().max()) for peer in before for name in middle)
    assert distance > 0
    if not is_defended:
        trust_fully(gossip)
    # A peer that the others distrust covers the whole distance alone. Daemons continue until it has done so.
    for _ in range(3 if is_defended else 1):
        gossip.finish()
    after = weights(world)
    assert relative_distance(after[0], after[1]) + relative_distance(after[1], after[2]) < 0.2 * (
        relative_distance(before[0], before[1]) + relative_distance(before[1], before[2])
    )
    for peer in [] if is_defended else after:
        assert_close(peer, middle, atol=0.05 * distance)
