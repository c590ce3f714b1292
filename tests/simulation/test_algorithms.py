"""`AsyncGossip` and `Synchronous` against torch's SGD, NoLoCo's equation, plain training and closed forms."""

from __future__ import annotations

import random
from dataclasses import replace

import numpy as np
import pytest
import torch

from peer.core.state import State, Tensors
from peer.simulation.async_gossip import AsyncGossip
from peer.simulation.compressed_updates import sparsify_2bit
from peer.simulation.config import Experiment, Graph, SynchronousConfig
from peer.simulation.network_model import Change, Link, Links
from peer.simulation.synchronous import Synchronous, neighborhoods
from peer.simulation.virtual_peers import World
from tests.support.local_training import delta_of_ones
from tests.support.virtual_swarm import (
    CORPUS,
    CPU,
    PEERS,
    STEPS,
    PlainPeer,
    assert_close,
    copied,
    make_experiment,
    make_world,
    mean,
    simulate_gossip,
    timed,
    weights,
)

EMBEDDING = "transformer.wte.weight"


# ---------------------------------------------------------------- whole rounds


def train(trainers: list[PlainPeer]) -> None:
    for trainer in trainers:
        for _ in range(STEPS):
            trainer.step()


def begin_round_at(trainer: PlainPeer, point: Tensors) -> None:
    with torch.no_grad():
        for name, weight in trainer.state.weights.items():
            weight.copy_(point[name])


def test_diloco_is_nesterov_sgd_on_the_mean_local_update() -> None:
    experiment = make_experiment("diloco")
    world = make_world(experiment)
    diloco, trainers = Synchronous(world), [PlainPeer(experiment, shard) for shard in range(PEERS)]
    oracle = copied(trainers[0].state.weights)
    optimizer = torch.optim.SGD(oracle.values(), lr=0.7, momentum=0.9, nesterov=True)
    for number in range(3):
        train(trainers)
        ends = mean([copied(trainer.state.weights) for trainer in trainers])
        for name, point in oracle.items():
            point.grad = point - ends[name]
        optimizer.step()
        for trainer in trainers:
            begin_round_at(trainer, oracle)
        diloco.simulate_round(number)
        for peer in weights(world):
            assert_close(peer, oracle)


@pytest.mark.parametrize("graph", ["one-peer", "two-peer", "ring", "complete"])
def test_gasloc_is_nesterov_sgd_on_the_published_pseudo_gradient(graph: Graph) -> None:
    experiment = make_experiment("gasloc", graph=graph)
    world, draw = make_world(experiment), random.Random(experiment.run.seed)
    gasloc, trainers = Synchronous(world), [PlainPeer(experiment, shard) for shard in range(PEERS)]
    oracles = [copied(trainer.state.weights) for trainer in trainers]
    optimizers = [torch.optim.SGD(each.values(), lr=0.8, momentum=0.7, nesterov=True) for each in oracles]
    middle = copied(oracles[0])
    diloco = torch.optim.SGD(middle.values(), lr=0.8, momentum=0.7, nesterov=True)
    for number in range(3):
        train(trainers)
        ends = [copied(trainer.state.weights) for trainer in trainers]
        for name, point in middle.items():
            point.grad = torch.stack([x[name] - y[name] for x, y in zip(oracles, ends, strict=True)]).mean(0)
        diloco.step()
        for peer, group in neighborhoods(graph, range(PEERS), draw).items():
            for name, point in oracles[peer].items():  # G_i = mean over j of (x_i − y_j)
                point.grad = sum((point - ends[other][name] for other in group), torch.zeros(())) / len(group)
        for optimizer, trainer, oracle in zip(optimizers, trainers, oracles, strict=True):
            optimizer.step()
            begin_round_at(trainer, oracle)
        gasloc.simulate_round(number)
        for found, oracle in zip(weights(world), oracles, strict=True):
            assert_close(found, oracle)
            if graph == "complete":
                assert_close(found, middle)
        assert_close(mean(weights(world)), middle)  # the mean over peers is DiLoCo's on every one of these graphs


def test_dadam_averages_the_weights_from_before_the_round() -> None:
    experiment = make_experiment("dadam", peers=3, graph="ring")
    world, trainers = make_world(experiment), [PlainPeer(experiment, shard) for shard in range(3)]
    dadam = Synchronous(world)
    dadam.simulate_round(0)
    before = weights(world)
    dadam.simulate_round(1)
    train(trainers * 2)
    for peer, start, trainer in zip(weights(world), before, trainers, strict=True):
        assert_close(peer, {name: x + trainer.state.weights[name] - start[name] for name, x in mean(before).items()})


def test_data_parallel_training_equals_one_peer_with_a_large_batch() -> None:
    experiment = make_experiment("ddp")
    world, oracle = make_world(experiment), PlainPeer(experiment, *range(PEERS))
    Synchronous(world).simulate_round(0)
    train([oracle])
    for peer in weights(world):
        assert_close(peer, oracle.state.weights)


def test_non_iid_peers_read_disjoint_parts() -> None:
    corpus = replace(CORPUS, train=np.repeat(np.arange(PEERS, dtype=np.uint16), 4000))
    world = World(make_experiment("peerloom", non_iid=True), corpus, Links.ideal(PEERS), (), CPU)
    assert [set(peer.read_batch().flatten().tolist()) for peer in world.peers] == [{0}, {1}, {2}, {3}]


def test_slow_gasloc_peer_takes_fewer_steps_and_no_peer_waits() -> None:
    experiment = make_experiment("gasloc", peers=8)
    rate = 8e-6 * make_world(experiment).model_bytes  # Mbit/s needed to transfer a model in one second
    world = make_world(experiment, Links((Link(rate / 2, rate / 2), *[Link(rate, rate)] * 7)))
    Synchronous(world).simulate_round(0)
    assert world.now_s == STEPS + 1
    # also its partner, which sends to it
    assert sorted(peer.state.step for peer in world.peers) == [STEPS - 1] * 2 + [STEPS] * 6
    assert [peer.sent_bytes for peer in world.peers] == [world.model_bytes] * 8


@pytest.mark.parametrize("peers", [1, 2, 3, 8, 9])
def test_neighborhoods_are_symmetric_and_resampled_every_round_unless_fixed(peers: int) -> None:
    draw, everyone = random.Random(0), list(range(10, 10 + peers))
    sizes: dict[Graph, int] = {"one-peer": 2, "two-peer": 3, "ring": 3, "complete": peers}
    for graph, size in sizes.items():
        rounds = [neighborhoods(graph, everyone, draw) for _ in range(8)]
        for near in rounds:
            assert near.keys() == set(everyone)
            assert all(peer in near[other] for peer, group in near.items() for other in group)
            assert [len(group) for group in near.values()].count(min(size, peers)) >= peers - 1
        assert (len({str(sorted(near.items())) for near in rounds}) > 1) == (
            graph in ("one-peer", "two-peer") and peers > size
        )


def test_noloco_follows_its_published_equation() -> None:
    experiment = make_experiment("noloco", peers=2)
    world = make_world(experiment)
    noloco, trainers = Synchronous(world), [PlainPeer(experiment, shard) for shard in range(2)]
    momenta = [{name: torch.zeros_like(w) for name, w in trainer.state.weights.items()} for trainer in trainers]
    for number in range(3):
        starts = [copied(trainer.state.weights) for trainer in trainers]
        train(trainers)
        for_all = {}
        for name in momenta[0]:
            phi = torch.stack([start[name] for start in starts])
            delta = torch.stack([trainer.state.weights[name].detach() for trainer in trainers]) - phi
            for_all[name] = (phi, delta.mean(0))
        for peer, trainer in enumerate(trainers):
            following = {}
            for name, (phi, delta) in for_all.items():
                momenta[peer][name] = 0.5 * momenta[peer][name] + 0.7 * delta + 0.7 * (phi.mean(0) - phi[peer])
                following[name] = phi[peer] + momenta[peer][name]
            begin_round_at(trainer, following)
        noloco.simulate_round(number)
        for peer, trainer in enumerate(trainers):
            assert_close(weights(world)[peer], trainer.state.weights)


def test_4_bit_diloco_stays_close_to_diloco_with_an_eighth_of_its_traffic() -> None:
    exact, quantized = make_world(make_experiment("diloco")), make_world(make_experiment("diloco-4bit"))
    start = flat(weights(exact)[0])
    Synchronous(exact).simulate_round(0)
    Synchronous(quantized).simulate_round(0)
    expected, found = flat(weights(exact)[0]), flat(weights(quantized)[-1])
    assert 0 < (found - expected).norm() < 0.2 * (expected - start).norm()
    assert quantized.peers[0].sent_bytes == pytest.approx(exact.peers[0].sent_bytes * 4.125 / 32, rel=1e-3)


@pytest.mark.parametrize("per_sender", [False, True])
def test_sparseloco_follows_its_published_equation(per_sender: bool) -> None:
    config = SynchronousConfig(lr=0.8, density=0.1, error_decay=0.5, per_sender=per_sender)
    draw = torch.Generator().manual_seed(0)
    world = make_world(make_experiment("sparseloco", outer=config), Links((Link(1.0, 1.0),) * PEERS))
    sparseloco, point = Synchronous(world), flat(weights(world)[0])
    errors = torch.zeros(PEERS, len(point))
    for number in range(3):
        # With a learning rate of 0, the local update is whatever is added to the weights during the round.
        ends = point + 0.01 * torch.randn(errors.shape, generator=draw)
        for peer, end in zip(world.peers, ends, strict=True):
            torch.nn.utils.vector_to_parameters(end.clone(), peer.parameters.values())
            for group in peer.replica.optimizer.param_groups:
                group["lr"] = 0.0
        errors = 0.5 * errors + (ends - point)
        sent, size_bytes = sparsify_2bit(errors, 0.1)
        errors -= sent
        expected = point + 0.8 * sent.sum(0) / ((sent != 0).sum(0).clamp(min=1) if per_sender else PEERS)
        sparseloco.simulate_round(number)
        for found in weights(world):
            torch.testing.assert_close(flat(found), expected)
        point = flat(weights(world)[0])
    assert world.peers[0].sent_bytes == 3 * (PEERS - 1) * size_bytes
    assert world.now_s == pytest.approx(3 * (STEPS + (PEERS - 1) * 8 * size_bytes / 1e6))


@pytest.mark.parametrize("algorithm", ["diloco", "sparseloco"])
def test_a_peer_that_rejoins_a_synchronous_run_takes_the_same_outer_steps_as_the_others(algorithm: str) -> None:
    world = make_world(make_experiment(algorithm), changes=(Change(1, 1, False), Change(5, 1, True)))
    synchronous = Synchronous(world)
    for number in range(4):
        synchronous.simulate_round(number)
    assert [(peer.state.round, peer.state.step) for peer in world.peers[:2]] == [(4, 12), (4, 9)]
    assert_close(weights(world)[0], weights(world)[1], atol=0)


def flat(tensors: Tensors) -> torch.Tensor:
    return torch.cat([each.flatten() for each in tensors.values()])


def lordo(algorithm: str) -> Experiment:
    experiment = make_experiment(algorithm, 0)
    inner = replace(experiment.run.inner, optimizer="lordo", rank=2)
    return replace(experiment, run=replace(experiment.run, inner=inner))


def bases(world: World) -> list[torch.Tensor]:
    """Return each peer's LoRDO basis of one matrix."""
    return [peer.replica.inner_state["basis"]["transformer.h.0.attn.c_attn.weight"] for peer in world.peers]


def test_after_an_all_reduce_all_peers_have_the_same_lordo_bases() -> None:
    world = make_world(lordo("diloco"))
    Synchronous(world).simulate_round(0)
    first, *others = bases(world)
    assert all(torch.equal(basis, first) for basis in others)


def test_a_joiner_downloads_its_donors_weights_and_anchor_in_two_bytes_per_parameter() -> None:
    world = make_world(make_experiment("peerloom", 0, peers=2), changes=(Change(0, 1, False), Change(6, 1, True)))
    simulate_gossip(world, 2)
    donor, joiner = world.peers
    assert (joiner.state.round, joiner.state.step) == (2, 0)
    assert_close(joiner.state.weights, donor.state.weights, atol=1e-3)
    assert_close(joiner.state.anchor, donor.state.anchor, atol=2e-3)
    assert 0.4 * world.model_bytes < donor.sent_bytes < 0.5 * world.model_bytes


# ---------------------------------------------------------------- time


def test_training_waits_for_an_all_reduce_but_not_for_exchanges() -> None:
    links = Links((Link(1.0, 1.0, 0.05), *[Link(20.0, 20.0, 0.05)] * (PEERS - 1)))
    diloco, gossip = (
        make_world(make_experiment("diloco"), links),
        make_world(timed(make_experiment("peerloom"), 4, STEPS), links),
    )
    Synchronous(diloco).simulate_round(0)
    AsyncGossip(gossip).simulate_round(0)
    assert gossip.now_s == STEPS
    hop_s = 0.1 + 8 * diloco.model_bytes / PEERS / 1e6  # one hop of the ring at 1 Mbit/s
    assert diloco.now_s == pytest.approx(STEPS + 2 * (PEERS - 1) * hop_s)
    assert [peer.sent_bytes for peer in diloco.peers] == [2 * (PEERS - 1) / PEERS * diloco.model_bytes] * PEERS


def test_synchronous_rounds_wait_for_the_slowest_peer_and_gossip_does_not() -> None:
    links = Links((Link(step_s=3.0), *[Link(step_s=1.0)] * (PEERS - 1)))
    diloco, gossip = (
        make_world(make_experiment("diloco"), links),
        make_world(timed(make_experiment("peerloom"), 4, STEPS), links),
    )
    Synchronous(diloco).simulate_round(0)
    AsyncGossip(gossip).simulate_round(0)
    assert diloco.now_s == 3.0 * STEPS
    assert gossip.now_s == STEPS
    assert [peer.state.step for peer in gossip.peers] == [1, 3, 3, 3]
    assert [peer.state.step for peer in diloco.peers] == [3, 3, 3, 3]


def test_a_peer_whose_steps_overshoot_the_round_does_not_fall_behind() -> None:
    links = Links((Link(), Link(step_s=1.9), Link(step_s=7.6)))
    world = make_world(timed(make_experiment("peerloom", 0, peers=3), 20, 2.0), links)
    simulate_gossip(world, 19)
    assert [peer.state.round for peer in world.peers] == [19, 19, pytest.approx(19, abs=1)]
    assert sum(peer.sent_bytes for peer in world.peers) <= 4 * world.model_bytes  # downloads before the first step


def test_with_rounds_counted_in_steps_a_slow_peer_catches_up_from_a_donor() -> None:
    experiment = make_experiment("peerloom", peers=3)
    experiment = replace(experiment, run=replace(experiment.run, rounds=12))
    world = make_world(experiment, Links((Link(), Link(), Link(step_s=4.0))))
    simulate_gossip(world, 10)
    assert world.peers[2].state.step == 7
    assert world.peers[2].state.round >= 10 - experiment.run.exchange.max_lag


def test_a_delta_is_applied_by_both_sides_once_it_has_arrived_unless_one_leaves() -> None:
    def simulate(exchanges: int, rounds: int, *changes: Change) -> list[Tensors]:
        links = Links((Link(latency_s=0.45),) * 2)  # the first exchanges start at once and take 5.4 s
        world = make_world(make_experiment("peerloom", exchanges, peers=2), links, changes)
        replica = world.peers[1].replica
        replica.add_delta(delta_of_ones(replica.state.weights), 1e-3)
        simulate_gossip(world, rounds)
        return weights(world)

    assert_close(simulate(1, 1)[0], simulate(0, 1)[0], atol=0)
    exchanged, alone = simulate(1, 2), simulate(0, 2)
    assert_close(mean(exchanged), mean(alone), atol=1e-6)
    assert not torch.allclose(exchanged[0][EMBEDDING], alone[0][EMBEDDING], atol=1e-4)
    assert_close(simulate(1, 2, Change(5.2, 1, False))[0], alone[0])


def test_absent_peer_does_not_train_and_exchanges_again_on_return() -> None:
    world = make_world(make_experiment("peerloom", 2), changes=(Change(0.5, 2, False), Change(4.5, 2, True)))
    gossip = simulate_gossip(world, 3)
    assert [peer.state.step for peer in world.peers] == [9, 9, 4, 9]
    assert all(node.counts.exchanges for node in gossip.nodes.values())


# ---------------------------------------------------------------- honest and dishonest partners


def test_no_delta_of_an_honest_peer_is_refused_over_fast_and_slow_connections() -> None:
    world = make_world(make_experiment("peerloom", 16, "modulo", peers=6), Links((Link(0.008, 0.008), Link()) * 3))
    counts = [node.counts for node in simulate_gossip(world, 3).nodes.values()]
    assert all(each.exchanges >= 3 and not each.failed for each in counts), counts
    assert 2 * counts[0].bytes_sent < counts[1].bytes_sent


def test_peers_stay_close_despite_one_that_presents_false_weights() -> None:
    experiment = make_experiment("peerloom", peers=5, exchanges=16)
    world = make_world(replace(experiment, run=replace(experiment.run, rounds=10)))
    gossip, flipped = AsyncGossip(world), {name: -x for name, x in weights(world)[4].items()}
    *_, liar = gossip.nodes.values()
    liar.shown_state = lambda partner: State(flipped, anchor=flipped)
    gossip.simulate_round(9)
    assert liar.counts.exchanges
    honest = weights(world)[:4]
    middle = mean(honest)
    for peer in honest:
        distance = sum(float((peer[name] - x).norm()) ** 2 for name, x in middle.items())
        assert distance < 0.05**2 * sum(float(x.norm()) ** 2 for x in middle.values())
