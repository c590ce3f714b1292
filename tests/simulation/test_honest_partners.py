"""Honest peers that differ from the others keep taking part, and are not reported."""

from dataclasses import replace

import numpy as np
import pytest

from peer.events import EventRecord
from peer.lm.data.token_files import Corpus
from peer.simulation.config import Experiment
from peer.simulation.network_model import Change, Link, Links
from peer.simulation.virtual_peers import World
from tests.simulation.tiny_world import CPU, MakeSwarm, tiny_run
from tests.support.memory_swarm import CORPUS

pytestmark = pytest.mark.slow

PEERS, ROUNDS, ROUND_S = 5, 24, 8.0


@pytest.mark.parametrize("case", ["slow, returning", "thin connection", "other data"])
def test_an_unusual_honest_peer_is_neither_banned_nor_left_out(case: str, make_swarm: MakeSwarm) -> None:
    text = np.frombuffer(CORPUS.read_bytes(), np.uint8).astype(np.uint16)
    run = tiny_run(inner_steps=None, round_seconds=ROUND_S, rounds=ROUNDS)
    exchange = replace(run.exchange, per_round=4)
    run = replace(run, inner=replace(run.inner, lr=0.01), exchange=exchange)
    experiment = Experiment(label=case, algorithm="peerloom", peers=PEERS, run=run, evaluations=1)
    link = {"slow, returning": Link(step_s=8), "thin connection": Link(up_mbit=0.005)}.get(case, Link())
    absence = (Change(6 * ROUND_S, 0, present=False), Change(9 * ROUND_S, 0, present=True))
    links = Links(tuple(replace(each, latency_s=0.025) for each in (link, *[Link()] * (PEERS - 1))))
    world = World(experiment, [Corpus(text[2048:], text[:2048])], links, absence if "returning" in case else (), CPU)
    if case == "other data":
        read_batch = world.peers[0].read_batch
        world.peers[0].read_batch = lambda: read_batch().flip(1)  # type: ignore[method-assign]
    swarm = make_swarm(world)
    unusual, *others = swarm.peers
    ids = [peer.network.peer_id for peer in swarm.peers]
    events: list[EventRecord] = []
    unusual.event_hooks.append(events.append)
    reported = set[str]()
    for number in range(ROUNDS):
        swarm.simulate_round(number)
        for peer in swarm.peers:
            assert not any(peer.averager.table.is_banned(partner, world.now_s) for partner in ids)
            reported |= peer.averager.gate.faulty.keys()
    assert sum(each["event"] == "exchange" and each["round"] >= ROUNDS // 2 for each in events) >= 3
    assert any(other.network.peer_id not in unusual.averager.gate.faulty for other in others)
    # Unless the run says so, other data cannot be told from an attack. The report names the remedy.
    assert reported <= ({unusual.network.peer_id} if case == "other data" else set())
