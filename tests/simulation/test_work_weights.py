"""Weighting peers by their work: conservation of the weighted mean, partner selection, and the outer rule."""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import replace
from random import Random

import pytest
import torch
from hypothesis import ExchangeState, given, settings
from hypothesis import strategies as st

from peer.averaging.partners import MAX_PREFERENCE, PeerScores, choose_partner
from peer.core.member import Claims, Member
from peer.core.token_count import partner_pull
from peer.monitoring.events import Alarm
from peer.optim.outer import OuterConfig
from peer.run import ExchangeConfig
from peer.simulation.async_gossip import AsyncGossip
from peer.simulation.network_model import Link, Links
from tests.support.virtual_swarm import (
    PlainPeer,
    assert_close,
    make_experiment,
    make_world,
    simulate_gossip,
    timed,
    trust_fully,
    weights,
)


@given(st.floats(), st.floats())
def test_no_claim_moves_a_peer_beyond_its_partner(own: float, claim: float) -> None:
    assert 0 < partner_pull(own, claim) <= 1
    assert partner_pull(own, claim) + partner_pull(claim, own) == pytest.approx(1)
    assert partner_pull(own, own) == 0.5
    assert 0 < ExchangeConfig(max_speed=5).work_weight(claim) <= 5


@pytest.mark.parametrize("equal_weights", [False, True])
@settings(max_examples=2, deadline=None, phases=[ExchangeState.generate])
@given(st.permutations([0.5, 1.0, 1.0, 2.0]), st.floats(0.05, 0.2))
def test_late_lossy_and_concurrent_exchanges_preserve_the_weighted_mean(
    equal_weights: bool, steps_s: list[float], latency_s: float
) -> None:
    experiment = timed(make_experiment("peerloom", 6, "modulo"), 2, 4.0)
    exchange = replace(experiment.run.exchange, equal_weights=equal_weights)
    run = replace(experiment.run, exchange=exchange, inner=replace(experiment.run.inner, lr=3e-4))
    world = make_world(replace(experiment, run=run), Links(tuple(Link(step_s=each) for each in steps_s)))
    for peer in world.peers:
        peer.replica.weights_status = "trained"  # otherwise a slow peer would start with a download
    gossip = simulate_gossip(world, 2)
    world.links = Links((Link(latency_s=latency_s),) * 4)
    before = weights(world)
    trust_fully(gossip)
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


def test_the_rule_is_plain_training_alone_and_raises_the_rate_in_a_swarm() -> None:
    experiment = make_experiment("peerloom", 4, peers=1)
    experiment = replace(experiment, run=replace(experiment.run, outer=OuterConfig(max_lr_scale=4)))
    alone, swarm, plain = make_world(experiment), make_world(replace(experiment, peers=4)), PlainPeer(experiment, 0)
    for world in (alone, swarm):
        simulate_gossip(world, 2)
    for _ in range(6):
        plain.step()
    assert_close(weights(alone)[0], plain.state.weights, atol=1e-7)
    assert 1 < swarm.peers[0].replica.lr_factor / alone.peers[0].replica.lr_factor <= 4


def test_a_donor_serves_its_current_weights_in_the_middle_of_a_round() -> None:
    world = make_world(make_experiment("peerloom", 4, peers=2))
    simulate_gossip(world, 1)
    donor = world.peers[0]
    world.compute_gradients([donor])
    donor.step()
    assert_close(donor.serve_state()[0].weights, donor.state.weights, atol=5e-4)  # A step moves them by 2e-3.


@pytest.mark.parametrize(
    ("link", "alarms"), [(Link(), []), (Link(step_s=200), ["slow-device"]), (Link(up_mbit=1e-3), ["slow-upload"])]
)
def test_peer_too_slow_to_contribute_is_warned_after_its_first_round(link: Link, alarms: list[str]) -> None:
    world = make_world(timed(make_experiment("peerloom", 2, "modulo", peers=2), 1000, 2.0), Links((link, Link())))
    gossip, log = AsyncGossip(world), list[object]()
    own, other = gossip.nodes.values()
    own._stats._log = log.append
    gossip.records[other.peer_id] = replace(other.record, claims=Claims(tokens_per_s=world.run.tokens_per_step))
    while not own.peer.state.round or own.peer.state.step < 2:  # A long first step may have been a pause.
        world.now_s = own.step_end_s
        world.compute_gradients([own.peer])
        own.end_step()
    own._check_contribution()
    assert [event.what for event in log if isinstance(event, Alarm)] == alarms


def test_shares_sum_to_one_and_follow_the_speed_at_any_bandwidth() -> None:
    links = Links((Link(), Link(step_s=2), Link(up_mbit=1e-3)))
    world = make_world(timed(make_experiment("peerloom", 4, "modulo", peers=3), 100, 4.0), links)
    simulate_gossip(world, 5)
    assert [peer.replica.work_share for peer in world.peers] == pytest.approx([0.4, 0.2, 0.4], abs=0.03)
