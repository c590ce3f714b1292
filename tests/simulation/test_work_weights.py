"""Weighting peers by their work: conservation of the weighted mean, partner selection, and the outer rule."""

import math
from collections import Counter
from dataclasses import replace
from random import Random

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from peer.averaging.codec import CODECS
from peer.averaging.exchange import Exchange
from peer.averaging.partners import MAX_PREFERENCE, PartnerTable, choose_partner
from peer.events import EventRecord
from peer.net.memory_network import Connection
from peer.net.records.member import Member
from peer.progress.token_count import partner_pull
from peer.run.definition import ExchangeConfig, OuterConfig
from peer.simulation.network_model import Link, Links
from tests.simulation.tiny_world import (
    MakeSwarm,
    PlainPeer,
    assert_close,
    make_experiment,
    make_world,
    timed,
    weights,
)
from tests.support.tensors import Pair, normal


@given(st.floats(), st.floats())
def test_no_claim_moves_a_peer_beyond_its_partner(own: float, claim: float) -> None:
    assert 0 < partner_pull(own, claim) <= 1
    assert partner_pull(own, claim) + partner_pull(claim, own) == pytest.approx(1)
    assert partner_pull(own, own) == 0.5
    assert 0 < ExchangeConfig(max_speed=25).cap_weight(claim) <= 5


@pytest.mark.parametrize("equal_weights", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_late_lossy_and_concurrent_exchanges_preserve_the_weighted_mean(
    equal_weights: bool, make_swarm: MakeSwarm
) -> None:
    steps_s = [1.0, 0.5, 2.0, 1.0]
    experiment = timed(make_experiment("peerloom", 6, "modulo"), 2, 4.0)
    exchange = replace(experiment.run.exchange, equal_weights=equal_weights)
    run = replace(experiment.run, exchange=exchange, inner=replace(experiment.run.inner, lr=3e-4))
    world = make_world(replace(experiment, run=run), Links(tuple(Link(step_s=each) for each in steps_s)))
    swarm = make_swarm(world)
    swarm.simulate_round(1)
    for peer in swarm.peers:
        peer.network.connection = Connection(latency_s=0.1)
    before = weights(world)
    swarm.finish()  # exchanges without training
    moves = [
        torch.cat([(new[name] - old[name]).flatten() for name in old])
        for old, new in zip(before, weights(world), strict=True)
    ]
    # In a run of so few steps, the work weights are proportional to the speeds.
    work_weights = torch.ones(4) if equal_weights else 1 / torch.tensor(steps_s)
    assert (work_weights @ torch.stack(moves)).norm() < 0.01 * max(move.norm() for move in moves)


@given(
    st.lists(st.tuples(st.permutations(range(4)), st.floats(1e-3, 1e6), st.floats(1e-3, 1e6)), max_size=12),
    st.sampled_from(list(CODECS)),
    st.booleans(),
)
def test_every_exchange_preserves_the_weighted_mean_while_peers_change_speed(
    exchanges: list[tuple[list[int], float, float]], codec: str, is_swapped: bool
) -> None:
    """The mean is weighted by the speeds at the time of the exchange, each capped by the partner."""
    config = ExchangeConfig(max_speed=1e4)
    models = [{"w": normal(40, seed=seed)} for seed in range(4)]
    for order, *speeds in exchanges:
        a, b = models[order[0]], models[order[1]]
        oracle = torch.tensor(speeds).clamp(max=1e4).sqrt()
        mean = oracle / oracle.sum() @ torch.stack([a["w"], b["w"]])
        pair = Pair(a, b, codec, is_swapped=is_swapped).run()
        claims = [config.work_weight(speed) for speed in speeds]
        for model, side, (own, other) in ((a, pair.initiator, claims), (b, pair.responder, claims[::-1])):
            pull = partner_pull(own, config.cap_weight(other))
            exchange = Exchange("", "", b"", protocol=side, pull=pull, is_encoder=side.is_encoder)
            exchange.delta.add_(exchange.factor, model)
        torch.testing.assert_close(oracle / oracle.sum() @ torch.stack([a["w"], b["w"]]), mean)


def test_partners_are_chosen_by_weight_but_none_is_starved_or_flooded() -> None:
    claims = {"liar": 1e9, "equal": 1.0, "also equal": 1.1, "slow": 1 / 8, "idle": 0.0}
    members = [Member("run", name, ("address",), 0, 0, math.inf) for name in claims]
    scores, random, counts = PartnerTable(), Random(0), Counter[str]()
    for _ in range(1000):
        partner = choose_partner(members, "me", 0, 1, scores, 0.0, random, lambda member: claims[member.peer_id])
        assert isinstance(partner, Member)
        scores.record_exchange(partner.peer_id)
        counts[partner.peer_id] += 1
    assert 0 < counts["idle"] < counts["slow"] < counts["equal"] / 4
    assert counts["equal"] == pytest.approx(counts["also equal"], rel=0.05)
    assert counts["liar"] <= MAX_PREFERENCE * counts["equal"]


@pytest.mark.slow
def test_the_rule_is_plain_training_alone_and_raises_the_rate_in_a_swarm(make_swarm: MakeSwarm) -> None:
    experiment = make_experiment("peerloom", 4, peers=1)
    experiment = replace(experiment, run=replace(experiment.run, outer=OuterConfig(max_lr_scale=4)))
    alone = make_swarm(make_world(experiment))
    swarm = make_swarm(make_world(replace(experiment, peers=4)))
    plain = PlainPeer(experiment, 0)
    for each in (alone, swarm):
        each.simulate_round(2)
    for _ in range(9):
        plain.step()
    assert_close(weights(alone.world)[0], plain.state.weights, atol=1e-7)
    assert alone.peers[0].replica.outer.lr_scale == 1 < swarm.peers[0].replica.outer.lr_scale <= 4


def test_a_node_gets_the_gradients_of_its_larger_batch_beside_single_gpus() -> None:
    experiment = make_experiment("peerloom", 4, peers=3)
    mixed = make_world(experiment, Links((Link(), Link(gpus=4), Link())))
    mixed.compute_gradients(mixed.peers)
    for index, gpus in enumerate([1, 4, 1]):
        data = replace(experiment.run.data, batch=gpus * experiment.run.data.batch)
        expected = make_world(replace(experiment, run=replace(experiment.run, data=data))).peers[index]
        expected.compute_gradients()
        for name, parameter in mixed.peers[index].parameters.items():
            torch.testing.assert_close(parameter.grad, expected.parameters[name].grad)


@pytest.mark.slow
def test_a_node_and_a_single_gpu_each_keep_the_learning_rate_that_suits_their_batch(make_swarm: MakeSwarm) -> None:
    experiment = timed(make_experiment("peerloom", 4, peers=2), 100, 12.0)
    experiment = replace(experiment, run=replace(experiment.run, outer=OuterConfig(max_lr_scale=8)))
    swarm = make_swarm(make_world(experiment, Links((Link(gpus=16), Link()))))
    swarm.simulate_round(3)
    settings = [peer.replica.outer for peer in swarm.peers]
    assert [each.lr_scale / each.swarm_lr_scale for each in settings] == pytest.approx([2, 1], rel=0.05)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("link", "alarms"), [(Link(), set()), (Link(step_s=110), set()), (Link(up_mbit=6e-4), {"slow-upload"})]
)
def test_a_slow_upload_raises_an_alarm_and_a_slow_device_does_not(
    link: Link, alarms: set[str], make_swarm: MakeSwarm
) -> None:
    round_s = max(4.0, link.step_s / 2)
    experiment = timed(make_experiment("peerloom", 2, "modulo", peers=2), 1000, round_s)
    swarm = make_swarm(make_world(experiment, Links((link, Link()))))
    events: list[EventRecord] = []
    swarm.peers[0].event_hooks.append(events.append)
    swarm.simulate_round(4)
    assert {each["what"] for each in events if each["event"] == "alarm" and "slow" in each["what"]} == alarms


@pytest.mark.slow
def test_the_alarm_of_a_slow_upload_ends_with_the_training(make_swarm: MakeSwarm) -> None:
    experiment = timed(make_experiment("peerloom", 2, "modulo", peers=2), 4, 4.0)
    swarm = make_swarm(make_world(experiment, Links((Link(up_mbit=6e-4), Link()))))
    events: list[EventRecord] = []
    swarm.peers[0].event_hooks.append(events.append)
    swarm.finish()
    assert [each["on"] for each in events if each.get("what") == "slow-upload"] == [True, False]


def test_shares_sum_to_one_and_follow_the_speed_at_any_bandwidth(make_swarm: MakeSwarm) -> None:
    links = Links((Link(), Link(step_s=2), Link(up_mbit=1e-3)))
    swarm = make_swarm(make_world(timed(make_experiment("peerloom", 4, "modulo", peers=3), 100, 12.0), links))
    swarm.simulate_round(1)
    shares = swarm.inspect(lambda: [peer.replica.work_share for peer in swarm.peers])
    assert shares == pytest.approx([0.4, 0.2, 0.4], abs=0.03)
