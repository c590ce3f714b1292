"""Weighting peers by their work: conservation of the weighted mean, partner selection, and the settings rule."""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import replace
from random import Random

import pytest
import torch
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

from peer.averaging.bandwidth import ThroughputEstimator
from peer.averaging.partners import MAX_PREFERENCE, PeerScores, choose_partner
from peer.core.member import Claims, Member
from peer.core.state import State
from peer.core.token_count import partner_pull
from peer.monitoring.events import Alarm
from peer.optim.outer import OuterConfig
from peer.replica.replica import Replica
from peer.replica.validator import LossGuard
from peer.run import ExchangeConfig, Run
from peer.simulation.async_gossip import AsyncGossip
from peer.simulation.network_model import Link, Links
from tests.support.virtual_swarm import (
    PlainPeer,
    assert_close,
    make_experiment,
    make_world,
    simulate_gossip,
    timed,
    weights,
)


@given(st.floats(), st.floats())
def test_no_claim_moves_a_peer_more_than_twice_as_far_as_an_equal_partner(own: float, claim: float) -> None:
    assert 0 < partner_pull(own, claim) <= 2
    assert partner_pull(own, claim) + partner_pull(claim, own) == pytest.approx(2)
    assert partner_pull(own, own) == 1
    assert 0 < ExchangeConfig(max_speed=5).work_weight(claim) <= 5


@pytest.mark.parametrize("equal_weights", [False, True])
@settings(max_examples=2, deadline=None, phases=[Phase.generate])
@given(st.permutations([0.5, 1.0, 1.0, 2.0]), st.floats(0.05, 0.2), st.sampled_from(["rank2-int4", "int4"]))
def test_late_lossy_and_concurrent_exchanges_preserve_the_weighted_mean(
    equal_weights: bool, steps_s: list[float], latency_s: float, codec: str
) -> None:
    experiment = timed(make_experiment("peerloom", 6, codec), 2, 4.0)
    exchange = replace(experiment.run.exchange, equal_weights=equal_weights)
    run = replace(experiment.run, exchange=exchange, inner=replace(experiment.run.inner, lr=3e-4))
    world = make_world(replace(experiment, run=run), Links(tuple(Link(step_s=each) for each in steps_s)))
    for peer in world.peers:
        peer.replica.weights_status = "trained"  # otherwise a slow peer would start with a download
    gossip = simulate_gossip(world, 2)
    world.links = Links((Link(latency_s=latency_s),) * 4)
    before = weights(world)
    gossip.finish()  # exchanges without training
    moves = [
        torch.cat([(new[name] - old[name]).flatten() for name in old])
        for old, new in zip(before, weights(world), strict=True)
    ]
    speeds = torch.ones(4) if equal_weights else 1 / torch.tensor(steps_s)
    assert (speeds @ torch.stack(moves)).norm() < 0.01 * max(move.norm() for move in moves)


def test_partners_are_chosen_by_weight_but_none_is_starved_or_flooded() -> None:
    claims = {"liar": 1e9, "equal": 1.0, "also equal": 1.1, "slow": 1 / 8, "idle": 0.0}
    members = [Member("run", name, ("address",), 0, 0, math.inf) for name in claims]
    scores, random, counts = PeerScores(), Random(0), Counter[str]()
    for _ in range(1000):
        partner = choose_partner(members, "me", 0, 1, scores, 0.0, random, lambda member: claims[member.peer_id])
        assert isinstance(partner, Member)
        scores.record_exchange(partner.peer_id)
        counts[partner.peer_id] += 1
    assert 0 < counts["idle"] < counts["slow"] < counts["equal"] / 4
    assert counts["equal"] == pytest.approx(counts["also equal"], rel=0.05)
    assert counts["liar"] <= MAX_PREFERENCE * counts["equal"]


def test_a_peer_regains_its_weight_over_one_round_after_a_stall_or_a_download() -> None:
    now_s, state = 0.0, State({"x": torch.ones(2)})
    replica = Replica(
        Run("test", rounds=99, round_seconds=10), state, torch.optim.SGD(state.weights.values()), now=lambda: now_s
    )

    def train(steps: int) -> float:
        nonlocal now_s
        for _ in range(steps):
            now_s += 1
            replica.step(work=5)
            if replica.clock.round_is_over:
                replica.end_round()
        return replica.work_weight

    assert [train(0), train(20)] == pytest.approx([0, 5], abs=1e-9)
    replica.catch_up(state)
    assert [train(0), train(2), train(8)] == pytest.approx([0, 1, 5], abs=1e-9)
    now_s += 100
    assert [train(0), train(1), train(20)] == pytest.approx([0, 0, 5], abs=1e-9)


@given(st.floats(1e-9, 1), st.floats(0, 1e6))
def test_the_rule_keeps_explicit_settings_and_by_default_the_inner_rate(share: float, steps: float) -> None:
    explicit = OuterConfig(0.8, 0.5)
    assert explicit.adapt(share, steps) == (explicit, 1.0)
    assert OuterConfig(momentum=0, max_lr_scale=4).adapt(1 / 4, steps)[1] == 2
    assert OuterConfig().adapt(share, steps)[1] == 1.0
    outer, scale = OuterConfig(lr=0.9, max_lr_scale=4).adapt(share, steps)
    assert outer.lr == 0.9 and 0 <= outer.gamma < 0.8 and 1 <= scale <= 4


def test_the_rule_is_plain_training_alone_and_raises_the_rate_in_a_swarm() -> None:
    experiment = make_experiment("peerloom", 4, peers=1)
    experiment = replace(experiment, run=replace(experiment.run, outer=OuterConfig(max_lr_scale=4)))
    alone, swarm, plain = make_world(experiment), make_world(replace(experiment, peers=4)), PlainPeer(experiment, 0)
    for world in (alone, swarm):
        simulate_gossip(world, 2)
    for _ in range(6):
        plain.step()
    assert_close(weights(alone)[0], plain.state.weights, atol=1e-7)
    assert 1.5 < swarm.peers[0].replica.lr_factor / alone.peers[0].replica.lr_factor <= 2


def test_a_donor_serves_its_current_weights_in_the_middle_of_a_round() -> None:
    world = make_world(make_experiment("peerloom", 4, peers=2))
    simulate_gossip(world, 1)
    donor = world.peers[0]
    world.compute_gradients([donor])
    donor.step()
    assert_close(donor.serve_state()[0].weights, donor.state.weights, atol=0)


@pytest.mark.parametrize(
    ("link", "alarms"), [(Link(), []), (Link(step_s=200), ["slow-device"]), (Link(up_mbit=1e-3), ["slow-upload"])]
)
def test_peer_too_slow_to_contribute_is_warned_after_its_first_round(link: Link, alarms: list[str]) -> None:
    world = make_world(timed(make_experiment("peerloom", 2, "auto", peers=2), 1000, 2.0), Links((link, Link())))
    gossip, log = AsyncGossip(world), list[object]()
    own, other = gossip.nodes.values()
    own._stats._log, throughput = log.append, ThroughputEstimator()
    throughput.measure = own.link.bits_per_s
    own.link.add(other.peer_id, throughput, None)
    gossip.records[other.peer_id] = replace(other.record, claims=Claims(tokens_per_s=world.run.tokens_per_step))
    while not own.peer.state.round:
        world.now_s = own.step_end_s
        world.compute_gradients([own.peer])
        own.end_step()
    assert [event.what for event in log if isinstance(event, Alarm)] == alarms


@pytest.mark.parametrize(("ratio", "is_believed"), [(5, True), (1000, False)])
def test_an_exceptional_weight_moves_a_peer_only_toward_a_better_model(ratio: float, is_believed: bool) -> None:
    world = make_world(make_experiment("peerloom", 4))
    gossip = simulate_gossip(world, 2)
    own, liar, *_ = gossip.nodes.values()
    liar.peer.replica.adapt_settings(1.0, mixing=ratio)
    gossip.records = {liar.peer_id: liar.record}
    before = weights(world)[0]

    def loss() -> list[float]:  # any change makes it slightly worse
        return [1 + max(float((before[name] - each).abs().max()) for name, each in weights(world)[0].items())]

    own.peer.replica.guard = LossGuard(loss)
    own.peer.replica.clock.steps = 1  # an exchange is due
    assert own.offer_if_due()
    gossip._run_events([own, liar])
    assert (loss()[0] > 1 + 1e-6) == is_believed


def test_shares_sum_to_one_and_account_for_speed_and_bandwidth() -> None:
    links = Links((Link(), Link(step_s=2), Link(up_mbit=1e-3)))
    world = make_world(timed(make_experiment("peerloom", 4, "auto", peers=3), 100, 4.0), links)
    simulate_gossip(world, 5)
    assert [peer.replica.work_share for peer in world.peers] == pytest.approx([2 / 3, 1 / 3, 0], abs=0.03)
