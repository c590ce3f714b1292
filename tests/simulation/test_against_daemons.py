"""The simulator, tested against real daemons of unequal speed that choose their partners in real time."""

from __future__ import annotations

import time
from dataclasses import replace
from pathlib import Path

import pytest

from peer.lm.evaluation import measure_losses
from peer.simulation.config import Experiment
from peer.simulation.network_model import Link, Links
from peer.simulation.runner import load_corpus
from peer.simulation.virtual_peers import World
from tests.support.memory_swarm import MemorySwarm, tiny_run
from tests.support.virtual_swarm import CPU, simulate_gossip, weights

ROUNDS, ROUND_S = 400, 0.4
DELAYS_S = {"ann": 0.06, "ben": 0.11, "cat": 0.24}
"""Delay added to each inner step to emulate a slower device."""


@pytest.mark.slow
@pytest.mark.serial  # the simulator assumes constant speeds, but concurrent tests would slow the daemons down
async def test_simulator_and_daemons_agree_on_rounds_exchanges_and_loss(tmp_path: Path) -> None:
    run = tiny_run(rounds=ROUNDS, inner_steps=None, round_seconds=ROUND_S, shards=len(DELAYS_S))
    run = replace(run, exchange=replace(run.exchange, codec="none", per_round=1, max_lag=20))
    swarm = MemorySwarm(tmp_path, run)
    await swarm.join_and_exchange(*DELAYS_S)
    nodes = [swarm.node(name) for name in swarm.daemons]
    for node, delay_s in zip(nodes, DELAYS_S.values(), strict=True):
        next(iter(node.replica.state.weights.values())).register_hook(lambda _, delay_s=delay_s: time.sleep(delay_s))  # type: ignore[no-untyped-call]
    await swarm.train(ROUNDS // 2, "ann")
    await swarm.end()

    # The simulator is only told each daemon's mean speed, which depends on the machine.
    links = Links(tuple(Link(step_s=ROUNDS * ROUND_S / node.replica.state.step) for node in nodes))
    experiment = Experiment(label="test", algorithm="peerloom", peers=len(nodes), run=run)
    world = World(experiment, load_corpus(experiment), links, (), CPU)
    gossip = simulate_gossip(world, ROUNDS)
    gossip.finish()

    for name, real, virtual in zip(DELAYS_S, nodes, gossip.nodes.values(), strict=True):
        assert real.replica.state.round == virtual.peer.state.round == ROUNDS
        assert swarm.events(name, "exchange")[-1]["round"] > 0.9 * ROUNDS
        assert virtual.counts.exchanges == pytest.approx(real.averager.counts.exchanges, rel=0.3)
        assert virtual.counts.bytes_sent == pytest.approx(real.averager.counts.bytes_sent, rel=0.3)
    measured = measure_losses(run, world.corpus.heldout, [node.replica.state.weights for node in nodes])
    simulated = measure_losses(run, world.corpus.heldout, weights(world))
    assert simulated.peers == pytest.approx(measured.peers, rel=0.02)
    assert measured.average is not None and measured.average < 0.5 * measured.start
