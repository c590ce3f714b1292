"""Real peers in the simulator: time, churn, the outer step and the final averaging."""

import math
from dataclasses import replace

import pytest
import torch

from benchmarks.poison import present_weights
from peer.averaging.pacing import MIN_EXCHANGE_BYTES, UPLOAD_SHARE
from peer.errors import ConfigError
from peer.events import EventRecord
from peer.net.records.liveness import SHORTEST_INTERVAL_S
from peer.replica.outer_step import local_update_norm
from peer.replica.state import State, Tensors
from peer.run.definition import OuterConfig
from peer.simulation.config import Experiment
from peer.simulation.network_model import Change, Link, Links
from tests.simulation.tiny_world import (
    STEPS,
    MakeSwarm,
    assert_close,
    make_experiment,
    make_world,
    mean,
    timed,
    weights,
)

EMBEDDING = "transformer.wte.weight"


def relative_distance(one: dict[str, torch.Tensor], other: dict[str, torch.Tensor]) -> float:
    first, second = (torch.cat([each[name].flatten() for name in one]) for each in (one, other))
    return float((first - second).norm() / min(first.norm(), second.norm()))


def default_experiment(rounds: int, peers: int = 3) -> Experiment:
    experiment = make_experiment("peerloom", 8, "modulo", peers=peers)
    return replace(experiment, run=replace(experiment.run, rounds=rounds, outer=OuterConfig()))


# ---------------------------------------------------------------- time


def test_training_waits_neither_for_exchanges_nor_for_slow_peers(make_swarm: MakeSwarm) -> None:
    links = Links((Link(step_s=3.0), Link(0.01, 0.01, 0.05), Link(), Link()))
    swarm = make_swarm(make_world(timed(make_experiment("peerloom"), 4, STEPS), links))
    swarm.simulate_round(0)
    assert swarm.world.now_s == pytest.approx(STEPS, abs=0.1)
    assert [peer.replica.state.step for peer in swarm.peers] == [1, 3, 3, 3]


@pytest.mark.slow
def test_a_tiny_model_uses_the_upload_that_its_sweeps_pay_for(make_swarm: MakeSwarm) -> None:
    experiment = timed(make_experiment("peerloom", 64, "modulo", peers=8, sweeps=18), 8, 16)
    experiment = replace(experiment, run=replace(experiment.run, config=experiment.run.config | {"n_embd": 48}))
    swarm = make_swarm(make_world(experiment, experiment.load_links()))
    swarm.simulate_round(7)
    sweeps = [8 * peer.sent_bytes / experiment.sweep_bits for peer in swarm.world.peers]
    assert sum(sweeps) / len(sweeps) == pytest.approx(18, rel=0.03)


def test_a_peer_whose_steps_overshoot_the_round_does_not_fall_behind(make_swarm: MakeSwarm) -> None:
    links = Links((Link(), Link(step_s=1.9), Link(step_s=7.6)))
    world = make_world(timed(make_experiment("peerloom", 0, peers=3), 20, 2.0), links)
    swarm = make_swarm(world)
    swarm.simulate_round(18)
    assert [peer.replica.state.round for peer in swarm.peers] == [19, 19, pytest.approx(19, abs=1)]
    assert sum(peer.sent_bytes for peer in world.peers) <= 4 * world.model_bytes  # downloads before the first step


def test_with_rounds_counted_in_steps_a_slow_peer_catches_up_from_a_donor(make_swarm: MakeSwarm) -> None:
    experiment = make_experiment("peerloom", peers=3)
    experiment = replace(experiment, run=replace(experiment.run, rounds=20))
    swarm = make_swarm(make_world(experiment, Links((Link(), Link(), Link(step_s=4.0)))))
    swarm.simulate_round(12)
    assert swarm.peers[2].replica.state.step == 9
    record_age = math.ceil(SHORTEST_INTERVAL_S / STEPS)  # in rounds
    assert swarm.peers[2].replica.state.round >= 13 - experiment.run.exchange.max_lag - record_age


def test_a_delta_is_applied_by_both_sides_once_it_has_arrived(make_swarm: MakeSwarm) -> None:
    def simulate(exchanges: int) -> list[list[Tensors]]:
        experiment = make_experiment("peerloom", exchanges, peers=2)
        run = replace(experiment.run, inner=replace(experiment.run.inner, lr=1e-6, weight_decay=0.0))
        run = replace(run, outer=replace(run.outer, gain=1.0))  # Momentum would favor the side that is a step earlier.
        swarm = make_swarm(make_world(replace(experiment, run=run), Links((Link(latency_s=0.45),) * 2)))
        swarm.peers[1].start_hooks.append(lambda: shift(swarm.peers[1].replica.state))
        history = []
        for number in range(3):
            swarm.simulate_round(number)
            history.append(weights(swarm.world))
        return history

    def shift(state: State) -> None:
        for part in (state.weights, state.anchor):
            part[EMBEDDING].data.add_(1e-2)  # A script that visibly does this is refused.

    exchanged, alone = simulate(1), simulate(0)
    assert_close(exchanged[0][0], alone[0][0], atol=0)  # An exchange takes six trips of 0.9 s.
    assert_close(mean(exchanged[2]), mean(alone[2]))
    assert not torch.allclose(exchanged[2][0][EMBEDDING], alone[2][0][EMBEDDING], atol=1e-3)


def test_no_delta_of_an_honest_peer_is_refused_over_fast_and_slow_connections(make_swarm: MakeSwarm) -> None:
    links = Links((Link(0.008, 0.008), Link()) * 2)
    swarm = make_swarm(make_world(default_experiment(100, peers=4), links))
    swarm.simulate_round(5)
    counts = [peer.averager.counts for peer in swarm.peers]
    assert all(each.exchanges >= 2 and not each.failed for each in counts), counts
    assert counts[0].bytes_sent < MIN_EXCHANGE_BYTES + UPLOAD_SHARE * 8000 / 8 * swarm.world.now_s


# ---------------------------------------------------------------- churn


def test_a_joiner_downloads_its_donors_weights_and_anchor_in_two_bytes_per_parameter(make_swarm: MakeSwarm) -> None:
    world = make_world(make_experiment("peerloom", 0, peers=2), changes=(Change(0, 1, False), Change(8.5, 1, True)))
    swarm = make_swarm(world)
    donor, joiner = swarm.peers

    def compare() -> None:
        assert_close(joiner.replica.state.weights, donor.replica.state.weights, atol=1e-3)
        assert_close(joiner.replica.state.anchor, donor.replica.state.anchor, atol=2e-3)

    joiner.start_hooks.append(compare)
    swarm.simulate_round(3)
    assert joiner.has_joined
    assert 0.4 * world.model_bytes < donor.local.sent_bytes < 0.6 * world.model_bytes


@pytest.mark.slow
def test_a_joiner_takes_over_the_momentum_and_the_gain_of_the_swarm(make_swarm: MakeSwarm) -> None:
    world = make_world(default_experiment(1000), changes=(Change(0, 2, False), Change(23.5, 2, True)))
    swarm = make_swarm(world)
    *donors, joiner = swarm.peers
    norms: list[float] = []
    joiner.start_hooks.append(lambda: norms.extend(local_update_norm(peer.replica.state) for peer in swarm.peers))
    swarm.simulate_round(11)
    # Rounding to 4 bits adds noise of up to 20% of the norm, which increases the norm by 2%.
    assert 0.98 * min(norms[:2]) < norms[2] < 1.02 * max(norms[:2])
    assert joiner.replica.outer.gain == pytest.approx(donors[0].replica.outer.gain, rel=0.1)
    assert joiner.replica.outer.gain > 1


def test_an_absent_peer_does_not_train_and_resumes_from_its_checkpoint(make_swarm: MakeSwarm) -> None:
    world = make_world(default_experiment(100), changes=(Change(2.5, 2, False), Change(5.5, 2, True)))
    swarm = make_swarm(world)
    events: list[EventRecord] = []
    swarm.peers[2].event_hooks.append(events.append)
    swarm.simulate_round(3)
    assert [each["event"] for each in events if each["event"] in ("start", "stop")] == ["start", "stop", "start"]
    assert [peer.replica.state.step for peer in swarm.peers] == [12, 12, pytest.approx(2 + 6, abs=1)]
    assert all(peer.averager.counts.exchanges for peer in swarm.peers)


def test_a_peer_that_fails_ends_the_simulation(make_swarm: MakeSwarm) -> None:
    swarm = make_swarm(make_world(default_experiment(100, peers=1)))
    peer = swarm.peers[0]
    peer.start_hooks.append(lambda: peer.optimizer.step(work=-1))
    with pytest.raises(ConfigError, match="work"):
        swarm.simulate_round(1)


# ---------------------------------------------------------------- the algorithm


def test_lordo_updates_its_basis_in_every_round(make_swarm: MakeSwarm) -> None:
    experiment = default_experiment(1000, peers=2)
    inner = replace(experiment.run.inner, optimizer="lordo", rank=2)
    swarm = make_swarm(make_world(replace(experiment, run=replace(experiment.run, inner=inner))))
    swarm.simulate_round(0)
    basis = swarm.peers[0].replica.inner_state["basis"]["transformer.h.0.attn.c_attn.weight"]
    for number in range(1, 4):
        before = basis @ basis.mT  # the projection onto the subspace
        swarm.simulate_round(number)
        assert not torch.allclose(basis @ basis.mT, before, atol=1e-4)
        torch.testing.assert_close(basis.mT @ basis, torch.eye(2))
    assert all(peer.averager.counts.exchanges for peer in swarm.peers)


@pytest.mark.slow
def test_the_final_averaging_ends_on_one_model(make_swarm: MakeSwarm) -> None:
    """That model is the mean."""
    experiment = default_experiment(2)
    world = make_world(replace(experiment, run=replace(experiment.run, inner_steps=8)))
    swarm = make_swarm(world)
    swarm.simulate_round(1)
    before = weights(world)
    middle = mean(before)
    distance = max(float((peer[name] - middle[name]).abs().max()) for peer in before for name in middle)
    assert distance > 0
    swarm.finish()
    after = weights(world)
    assert [(peer.swarm.is_one_model, peer.replica.state.step) for peer in swarm.peers] == [(True, 16)] * 3
    assert relative_distance(after[0], after[1]) + relative_distance(after[1], after[2]) < 0.2 * (
        relative_distance(before[0], before[1]) + relative_distance(before[1], before[2])
    )
    for peer in after:
        assert_close(peer, middle, atol=0.05 * distance)


@pytest.mark.slow
def test_peers_stay_close_despite_one_that_presents_false_weights(make_swarm: MakeSwarm) -> None:
    experiment = make_experiment("peerloom", peers=5, exchanges=8)
    world = make_world(replace(experiment, run=replace(experiment.run, rounds=10)))
    swarm = make_swarm(world)
    liar = swarm.peers[-1]
    flipped = {name: -x for name, x in world.initial_weights.items()}
    liar.start_hooks.append(lambda: present_weights(liar, lambda partner: flipped))
    swarm.simulate_round(9)
    assert liar.averager.counts.failed
    honest = weights(world)[:4]
    middle = mean(honest)
    for peer in honest:
        distance = sum(float((peer[name] - x).norm()) ** 2 for name, x in middle.items())
        assert distance < 0.05**2 * sum(float(x.norm()) ** 2 for x in middle.values())
