"""The final averaging does not end silently with a ruined model, or with different models."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
import torch

from peer.averaging.averager import Averager
from tests.support.memory_swarm import MemorySwarm, saved_state, tiny_run

pytestmark = pytest.mark.slow


def ignore_deltas(averager: Averager) -> None:
    averager.trust.influence = lambda partner: 0.0  # type: ignore[method-assign]


async def test_a_peer_keeps_its_weights_if_a_partner_turns_hostile_in_the_final_averaging(tmp_path: Path) -> None:
    run = tiny_run(rounds=3, inner_steps=None, round_seconds=4.0, peers=2)
    swarm = MemorySwarm(tmp_path, replace(run, inner=replace(run.inner, lr=0.01)))
    await swarm.join_and_exchange("ann", "eve")
    ann, eve = swarm.node("ann"), swarm.node("eve")
    ann.averager.trust.influence = lambda partner: 1.0  # type: ignore[method-assign]  # Eve has earned it.
    eve.manager.validator.eval_fn = None  # A peer that measures its own damage would undo it.
    eve.replica.state.validation = None
    await swarm.until(lambda: sum("running the final averaging" in each for each in swarm.messages) == 2)
    ignore_deltas(eve.averager)
    # Clipping would make the damage depend on how many exchanges fit into the final averaging.
    ann.averager._deltas._clipper.clip = lambda rms, model_rms: {}  # type: ignore[method-assign]
    await swarm.between_steps(
        "eve",
        lambda state: [
            each.detach().normal_(0.0, float(each.detach().square().mean().sqrt())) for each in state.weights.values()
        ],
    )
    await swarm.end()
    assert any("keeps its own weights" in message for message in swarm.messages)
    assert swarm.events("ann", "validation")[-1]["loss"] < 4.5  # An untrained model has a loss of 5.5.
    assert swarm.events("ann", "validation")[-1]["loss"] <= 1.05 * swarm.events("ann", "validation")[0]["loss"]
    saved = saved_state(swarm, "ann").weights
    assert all(torch.equal(saved[name], weight) for name, weight in ann.replica.state.weights.items())


async def test_peers_that_stay_apart_say_so(tmp_path: Path) -> None:
    run = tiny_run(rounds=2, inner_steps=None, round_seconds=3.0, peers=2)
    swarm = MemorySwarm(tmp_path, replace(run, inner=replace(run.inner, lr=0.01)))
    await swarm.join_and_exchange("ann", "ben")
    for name in ("ann", "ben"):
        ignore_deltas(swarm.node(name).averager)
    await swarm.end()
    assert any("did not end on one model" in message for message in swarm.messages)
