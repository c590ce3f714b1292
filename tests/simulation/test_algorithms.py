"""`Synchronous` against torch's SGD, plain training and closed forms."""

import random
from dataclasses import replace

import numpy as np
import pytest
import torch

from peer.errors import ConfigError
from peer.replica.state import Tensors
from peer.simulation.config import Graph, SynchronousConfig
from peer.simulation.network_model import Change, Link, Links
from peer.simulation.streaming import StreamingOuterOptimizer
from peer.simulation.synchronous import Synchronous, neighborhoods
from peer.simulation.virtual_peers import World
from tests.simulation.tiny_world import (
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
    timed,
    weights,
)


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


def flatten(tensors: Tensors) -> torch.Tensor:
    return torch.cat([each.detach().flatten() for each in tensors.values()])


@pytest.mark.parametrize("fragments", [1, STEPS])
def test_streaming_diloco_applies_the_mean_update_of_each_fragment_one_period_late(fragments: int) -> None:
    outer = SynchronousConfig(lr=0.7, momentum=0.5, overlap=True, fragments=fragments)
    experiment = make_experiment("diloco", outer=outer)
    world = make_world(experiment)
    diloco, trainers = Synchronous(world), [PlainPeer(experiment, shard) for shard in range(PEERS)]
    shared = flatten(trainers[0].state.weights)
    parts = torch.arange(len(shared)).tensor_split(fragments)
    momentum = torch.zeros_like(shared)
    unsent = torch.zeros(PEERS, len(shared))
    in_flight = torch.zeros_like(unsent)

    def receive(part: torch.Tensor) -> None:
        update = in_flight.mean(0)[part]
        momentum[part] = 0.5 * momentum[part] + update
        shared[part] += 0.7 * (update + 0.5 * momentum[part])
        in_flight.zero_()

    for number in range(3):
        for period, part in enumerate(parts):
            for peer, trainer in enumerate(trainers):
                start = shared + in_flight[peer] + unsent[peer]
                torch.nn.utils.vector_to_parameters(start.clone(), trainer.state.weights.values())
                for _ in range(STEPS // fragments):
                    trainer.step()
                unsent[peer] += flatten(trainer.state.weights) - start
            receive(parts[period - 1])
            in_flight[:, part] = unsent[:, part]
            unsent[:, part] = 0
        diloco.simulate_round(number)
        for found, expected in zip(weights(world), shared + in_flight + unsent, strict=True):
            assert_close({"all": flatten(found)}, {"all": expected})
    receive(parts[-1])
    diloco.finish()
    for found in weights(world):
        assert_close({"all": flatten(found)}, {"all": shared + unsent.mean(0)})


def test_a_peer_that_joins_while_a_fragment_is_under_way_gets_its_update() -> None:
    streaming = StreamingOuterOptimizer(torch.zeros(2), SynchronousConfig(overlap=True, fragments=2))
    streaming.send({0: torch.tensor([2.0, 2.0]), 1: torch.tensor([4.0, 4.0])}, lambda updates, _: updates.mean(0))
    online = {0: torch.tensor([2.5, 2.5]), 2: streaming.shared + 0.25}
    streaming.receive(online)
    assert [each.tolist() for each in online.values()] == [[3.5, 2.5], [3.25, 0.25]]


@pytest.mark.parametrize(("algorithm", "overlap"), [("diloco", False), ("gasloc", True)])
def test_fragments_are_refused_where_they_would_have_no_effect(algorithm: str, overlap: bool) -> None:
    with pytest.raises(ConfigError, match="fragments"):
        make_experiment(algorithm, outer=SynchronousConfig(overlap=overlap, fragments=2))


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
    world = World(make_experiment("peerloom", non_iid=True), [corpus], Links.ideal(PEERS), (), CPU)
    assert [set(peer.read_batch().flatten().tolist()) for peer in world.peers] == [{0}, {1}, {2}, {3}]


def test_slow_gasloc_peer_takes_fewer_steps_and_no_peer_waits() -> None:
    experiment = make_experiment("gasloc", peers=8)
    rate = 8e-6 * make_world(experiment).model_bytes  # Mbit/s needed to transfer a model in one second
    world = make_world(experiment, Links((Link(rate / 2, rate / 2), *[Link(rate, rate)] * 7)))
    gasloc = Synchronous(world)
    gasloc.simulate_round(0)
    assert world.now_s == STEPS + 1
    # also its partner, which sends to it
    assert sorted(each.state.step for each in gasloc.replicas.values()) == [STEPS - 1] * 2 + [STEPS] * 6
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


def test_4_bit_diloco_stays_close_to_diloco_with_an_eighth_of_its_traffic() -> None:
    exact, quantized = make_world(make_experiment("diloco")), make_world(make_experiment("diloco-4bit"))
    start = flat(weights(exact)[0])
    Synchronous(exact).simulate_round(0)
    Synchronous(quantized).simulate_round(0)
    expected, found = flat(weights(exact)[0]), flat(weights(quantized)[-1])
    assert 0 < (found - expected).norm() < 0.2 * (expected - start).norm()
    assert quantized.peers[0].sent_bytes == pytest.approx(exact.peers[0].sent_bytes * 4.125 / 32, rel=1e-3)


def test_a_peer_that_rejoins_a_synchronous_run_takes_the_same_outer_steps_as_the_others() -> None:
    world = make_world(make_experiment("diloco"), changes=(Change(1, 1, False), Change(5, 1, True)))
    synchronous = Synchronous(world)
    for number in range(4):
        synchronous.simulate_round(number)
    assert [(each.state.round, each.state.step) for each in synchronous.replicas.values()][:2] == [(4, 12), (4, 9)]
    assert_close(weights(world)[0], weights(world)[1], atol=0)


def flat(tensors: Tensors) -> torch.Tensor:
    return torch.cat([each.flatten() for each in tensors.values()])


def test_after_an_all_reduce_all_peers_have_the_same_lordo_bases() -> None:
    experiment = make_experiment("diloco")
    inner = replace(experiment.run.inner, optimizer="lordo", rank=2)
    diloco = Synchronous(make_world(replace(experiment, run=replace(experiment.run, inner=inner))))
    diloco.simulate_round(0)
    name = "transformer.h.0.attn.c_attn.weight"
    first, *others = (replica.inner_state["basis"][name] for replica in diloco.replicas.values())
    assert all(torch.equal(basis, first) for basis in others)


def test_training_waits_for_an_all_reduce() -> None:
    world = make_world(
        make_experiment("diloco"), Links((Link(1.0, 1.0, 0.05), *[Link(20.0, 20.0, 0.05)] * (PEERS - 1)))
    )
    Synchronous(world).simulate_round(0)
    # The peer with 1 Mbit/s only sends its own update, and leaves the averaging to the others.
    assert world.now_s == pytest.approx(STEPS + 2 * 0.1 + 8 * world.model_bytes / 1e6)
    assert [peer.sent_bytes for peer in world.peers] == [2 * (PEERS - 1) / PEERS * world.model_bytes] * PEERS


def test_a_round_waits_for_the_slowest_peer() -> None:
    world = make_world(make_experiment("diloco"), Links((Link(step_s=3.0), *[Link(step_s=1.0)] * (PEERS - 1))))
    diloco = Synchronous(world)
    diloco.simulate_round(0)
    assert world.now_s == 3.0 * STEPS
    assert [replica.state.step for replica in diloco.replicas.values()] == [3, 3, 3, 3]


@pytest.mark.parametrize(
    ("overlap", "allreduce_s", "seconds", "steps"),
    [(False, 2, 20, [16, 5]), (True, 2, 20, [20, 6]), (False, 12, 26, [2, 0]), (True, 12, 24, [20, 6])],
)
def test_peers_fill_a_timed_round_with_as_many_steps_as_the_all_reduce_leaves_time_for(
    overlap: bool, allreduce_s: float, seconds: float, steps: list[int]
) -> None:
    experiment = timed(make_experiment("diloco", peers=2, outer=SynchronousConfig(overlap=overlap)), 2, 10.0)
    mbit = 8e-6 * make_world(experiment).model_bytes / allreduce_s
    world = make_world(experiment, Links((Link(mbit), Link(mbit, step_s=3.0))))
    diloco = Synchronous(world)
    for number in range(2):
        diloco.simulate_round(number)
    assert world.now_s == pytest.approx(seconds)
    assert [replica.state.step for replica in diloco.replicas.values()] == steps


def test_a_peer_without_steps_does_not_shorten_the_update_of_the_others() -> None:
    def train_round(*links: Link) -> Tensors:
        world = make_world(timed(make_experiment("diloco", peers=len(links)), 2, 3.0), Links(links))
        Synchronous(world).simulate_round(0)
        return weights(world)[0]

    assert_close(train_round(Link(), Link(), Link(step_s=100.0)), train_round(Link(), Link()))
