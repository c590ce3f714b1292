"""The outer step and its rule, tested against torch's Nesterov SGD and the documented properties."""

import math
from dataclasses import replace
from functools import partial
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor

from peer.averaging.delta import MAX_BATCH
from peer.lm.optim import INNER_OPTIMIZERS
from peer.lm.optim.config import InnerConfig
from peer.replica.outer_rule import (
    MAX_DIVERGENCE,
    MAX_SPEED_RATIO,
    OUTER_STEPS_PER_LAG,
    Conditions,
    OuterSettings,
    PeerSpeed,
    SwarmSpeeds,
    adapt,
)
from peer.replica.outer_step import local_update_norm, momentum_of, normalizes_updates, outer_step, reset_to_anchor
from peer.replica.scratch import Scratch
from peer.replica.state import State, Tensors
from peer.run.definition import ExchangeConfig, OuterConfig


def state_of(weights: Tensors) -> State:
    return State(weights, anchor={name: weight.detach().clone() for name, weight in weights.items()})


def randn(generator: torch.Generator) -> Tensor:
    return torch.randn(4, 3, generator=generator, dtype=torch.float64)


def assert_close(actual: Tensor, expected: Tensor) -> None:
    torch.testing.assert_close(actual, expected, rtol=1e-10, atol=1e-10)


# ---------------------------------------------------------------- against the oracles


@given(peers=st.integers(1, 6), gain=st.floats(1.01, 20), exchanges=st.integers(0, 3), seed=st.integers(0, 2**32))
def test_with_a_lag_of_one_interval_the_mean_of_a_swarm_follows_nesterov_sgd(
    peers: int, gain: float, exchanges: int, seed: int
) -> None:
    generator = torch.Generator().manual_seed(seed)
    states = [state_of({"x": randn(generator)}) for _ in range(peers)]
    expected = torch.stack([state.weights["x"] for state in states]).mean(0)
    oracle = torch.optim.SGD([expected], lr=1, momentum=1 - 1 / gain, nesterov=True)
    for _ in range(6):
        updates = torch.stack([randn(generator) for _ in states])
        expected.grad = -updates.mean(0)
        oracle.step()
        for state, update in zip(states, updates, strict=True):
            state.weights["x"] += update
            outer_step(state, gain, rate=1.0)
        for _ in range(exchanges):
            delta = randn(generator)  # any delta, however stale or lossy
            for sign, index in zip((1, -1), torch.randint(peers, (2,), generator=generator).tolist(), strict=True):
                states[index].weights["x"] += sign * delta
        assert_close(torch.stack([state.weights["x"] for state in states]).mean(0), expected)


@pytest.mark.parametrize("gain", [1.0, 1.5, 4.0])
@pytest.mark.parametrize("rate", [1.0, 1 / 6])
def test_a_steady_movement_is_multiplied_by_the_gain(gain: float, rate: float) -> None:
    state = state_of({"x": torch.zeros(4, 3, dtype=torch.float64)})
    movement = randn(torch.Generator().manual_seed(0))
    for _ in range(math.ceil(30 * gain / rate)):
        before = state.weights["x"].clone()
        state.weights["x"] += movement
        outer_step(state, gain, rate)
    assert_close(state.weights["x"] - before, gain * movement)


def test_a_gain_of_1_preserves_even_negative_zero() -> None:
    weights = {"x": torch.tensor([-0.0, 1.0]), "scalar": torch.tensor(-0.0)}
    outer_step(state_of(weights), gain=1.0, rate=0.5)
    assert torch.signbit(weights["x"]).tolist() == [True, False]
    assert torch.signbit(weights["scalar"])


def test_running_statistics_have_no_momentum() -> None:
    state = state_of({"norm.running_var": torch.ones(2)})
    state.weights["norm.running_var"].fill_(0.25)
    outer_step(state, gain=10.0, rate=1.0)
    assert state.weights["norm.running_var"].tolist() == [0.25, 0.25]
    assert local_update_norm(state) == 0


def test_non_finite_weights_can_be_recovered_from_the_anchor() -> None:
    state = state_of({"x": torch.ones(4)})
    state.weights["x"].copy_(torch.tensor([math.nan, math.inf, -math.inf, 3.0]))
    outer_step(state, gain=2.0, rate=0.5)
    assert reset_to_anchor(state).weights["x"].tolist() == [1, 1, 1, 2]


# ---------------------------------------------------------------- memory behavior


def test_an_outer_step_writes_into_the_live_parameters() -> None:
    model = torch.nn.Linear(5, 7)
    state = state_of(dict(model.named_parameters()))
    places = [parameter.data_ptr() for parameter in model.parameters()]
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.add_(1.0)
    assert local_update_norm(state) == pytest.approx(math.sqrt(5 * 7 + 7))
    outer_step(state, gain=4.0, rate=1.0)
    assert local_update_norm(state) == pytest.approx(0.75 * math.sqrt(5 * 7 + 7))
    assert [parameter.data_ptr() for parameter in model.parameters()] == places
    assert all(parameter.requires_grad and parameter.grad_fn is None for parameter in model.parameters())


def test_a_scratch_buffer_that_is_smaller_than_the_weights_gives_the_same_step() -> None:
    weight, anchor = torch.randn(2, 50, 7, generator=torch.Generator().manual_seed(0))
    whole, chunked = (State({"x": weight.clone()}, {"x": anchor.clone()}) for _ in range(2))
    outer_step(whole, gain=3.0, rate=0.3)
    outer_step(chunked, gain=3.0, rate=0.3, scratch=Scratch({"x": torch.empty(64)}))
    assert chunked.weights["x"].equal(whole.weights["x"]) and chunked.anchor["x"].equal(whole.anchor["x"])


def test_the_scratch_buffer_holds_a_batch_of_a_delta() -> None:
    assert Scratch({"x": torch.empty(10**9, device="meta")}).size >= MAX_BATCH


# ---------------------------------------------------------------- the rule

SPEEDS = st.lists(st.floats(1e-3, 1e3), min_size=2, max_size=30)
CONDITIONS = st.builds(
    Conditions,
    speeds=SPEEDS.map(
        lambda speeds: SwarmSpeeds.of(PeerSpeed(speeds[0]), [*map(PeerSpeed, speeds[1:])], len(speeds) - 1)
    ),
    sweep_steps=st.floats(1e-3, 1e6),
    round_steps=st.floats(0.1, 1e4),
    run_steps=st.floats(1, 1e9),
    inner_momentum=st.floats(0, 0.999),
    divergence=st.none() | st.floats(0, 1e30),
)
AUTO = OuterConfig(max_lr_scale=8)
START = OuterSettings()
BRAKED = OuterSettings(gain=4, swarm_lr_scale=0.25)


def equal_peers(count: int, sweep_steps: float = 5.0, run_steps: float = 1000.0) -> Conditions:
    return Conditions(SwarmSpeeds.of(PeerSpeed(1), [PeerSpeed(1)], count - 1), sweep_steps, 16, run_steps)


def settle(
    config: OuterConfig,
    conditions: Conditions,
    divergence_per_scale: float,
    start: OuterSettings = START,
    sweeps: int = 200,
) -> OuterSettings:
    """Run the loop on a swarm whose divergence approaches a multiple of f with a time constant of two sweeps."""
    settings = start
    divergence = 0.0
    steps_per_sweep = max(1.0, conditions.sweep_steps)
    for _ in range(round(sweeps * steps_per_sweep)):
        divergence += (divergence_per_scale * settings.swarm_lr_scale - divergence) / (2 * steps_per_sweep)
        settings = adapt(config, settings, replace(conditions, divergence=divergence))
    return settings


@given(CONDITIONS, st.sampled_from([START, BRAKED, OuterSettings(swarm_lr_scale=8)]))
def test_a_peer_that_is_alone_or_does_not_exchange_trains_plainly(
    conditions: Conditions, before: OuterSettings
) -> None:
    for isolated in (replace(conditions, speeds=SwarmSpeeds()), replace(conditions, sweep_steps=math.inf)):
        settings = adapt(AUTO, before, isolated)
        assert (settings.gain, settings.lr_scale, settings.decay_scale) == (1, 1, 1)


@given(st.lists(st.floats(0.1, 10), min_size=2, max_size=30))
def test_every_step_moves_the_mean_equally_far_with_one_gain_and_one_lag(speeds: list[float]) -> None:
    """The peers take `speeds` steps per second, and exchange the model once in 100 s."""
    everyone = []
    for at, speed in enumerate(speeds):
        swarm = SwarmSpeeds.of(PeerSpeed(speed), [*map(PeerSpeed, speeds[:at] + speeds[at + 1 :])], len(speeds) - 1)
        conditions = Conditions(swarm, 100 * speed, 1e3 * speed, 1e6 * speed, inner_momentum=0.9)
        everyone.append((speed, adapt(OuterConfig(max_lr_scale=100), START, conditions)))
    moves = [ExchangeConfig().work_weight(each.speed_scale * speed) * each.lr_scale for speed, each in everyone]
    lags_s = [each.lag_steps / speed for speed, each in everyone]
    for values in (moves, lags_s, [each.gain for _, each in everyone], [each.decay_scale for _, each in everyone]):
        assert min(values) == pytest.approx(max(values))


def swing_after_training(optimizer_class: Any, lag_steps: float, gain: float, **options: Any) -> float:
    """Return the largest weight after minimizing a quadratic with curvatures up to 1. All weights start at 1."""
    curvatures = torch.linspace(0.05, 1, 200)
    state = state_of({"w": torch.ones(200)})
    weight = state.weights["w"]
    optimizer = optimizer_class([weight], **options)
    interval = math.ceil(lag_steps / OUTER_STEPS_PER_LAG)
    for step in range(1, 601):
        weight.grad = curvatures * weight
        optimizer.step()
        if step % interval == 0:
            outer_step(state, gain, interval / lag_steps)
    return float(weight.abs().max())


def test_the_shortest_lag_keeps_sgd_stable_and_is_shorter_only_for_an_optimizer_that_normalizes() -> None:
    conditions = replace(equal_peers(32, sweep_steps=0.1), inner_momentum=0.9)
    lag_steps = adapt(AUTO, START, conditions).lag_steps
    short_steps = adapt(AUTO, START, replace(conditions, is_normalized=True)).lag_steps
    sgd = partial(swing_after_training, torch.optim.SGD, gain=8, lr=3.0, momentum=0.9)
    assert sgd(lag_steps) < 0.1 and sgd(short_steps) > 1
    assert swing_after_training(torch.optim.Adam, short_steps, gain=8, lr=0.01) < 0.05


@given(CONDITIONS, st.floats(0.5, 1))
def test_the_pull_of_an_auxiliary_peer_does_not_change_the_settings_of_sgd(conditions: Conditions, pull: float) -> None:
    assert adapt(AUTO, START, replace(conditions, pull=pull)) == adapt(AUTO, START, conditions)


@pytest.mark.parametrize("peers", [2, 8, 32, 400])
def test_a_swarm_that_mixes_well_scales_its_steps_by_n_to_the_three_quarters_and_its_decay_by_root_n(
    peers: int,
) -> None:
    settings = settle(OuterConfig(max_lr_scale=100), equal_peers(peers, run_steps=1e6), 0.001)
    assert settings.gain * settings.lr_scale == pytest.approx(peers**0.75) == settings.max_step_scale
    assert settings.gain * settings.lr_scale * settings.decay_scale == pytest.approx(math.sqrt(peers))
    assert min(settings.gain, settings.lr_scale) > 1


@pytest.mark.parametrize("sweep_steps", [0.2, 5.0])
def test_the_loop_first_trades_learning_rate_for_gain_and_then_holds_the_divergence(sweep_steps: float) -> None:
    conditions = equal_peers(32, sweep_steps, run_steps=40 * max(8, 5 * sweep_steps))  # The gain is limited to 4.
    ample, moderate, scarce = (settle(AUTO, conditions, each) for each in (0.005, 0.02, 0.4))
    assert ample.gain < moderate.gain < scarce.gain == 4
    assert ample.gain * ample.lr_scale == pytest.approx(moderate.gain * moderate.lr_scale) == 32**0.75
    assert 0.02 * moderate.lr_scale == pytest.approx(moderate.target_divergence, rel=0.01)
    assert 0.4 * scarce.lr_scale == pytest.approx(MAX_DIVERGENCE, rel=0.01)


@pytest.mark.parametrize("scheduled", [0.5, 0.05])
def test_the_loop_does_not_undo_the_decay_of_the_schedule(scheduled: float) -> None:
    conditions = equal_peers(32, run_steps=1e6)
    peak = settle(AUTO, conditions, 0.02)
    decayed = settle(AUTO, replace(conditions, scheduled=scheduled), scheduled * 0.02, peak)
    assert (decayed.lr_scale, decayed.gain) == pytest.approx((peak.lr_scale, peak.gain), rel=0.01)


def test_a_lasting_divergence_leaves_the_steps_of_one_peer_and_is_forgotten_within_twenty_sweeps() -> None:
    conditions = equal_peers(32)
    braked = settle(AUTO, conditions, 100.0, sweeps=1000)
    assert braked.gain * braked.lr_scale == pytest.approx(1)
    recovered = settle(AUTO, conditions, 0.01, braked, sweeps=20)
    assert recovered.gain * recovered.lr_scale == pytest.approx(recovered.max_step_scale)


def test_the_loop_only_brakes_if_the_learning_rate_may_not_grow() -> None:
    free, braked = (settle(OuterConfig(), equal_peers(8), each) for each in (0.001, 0.4))
    assert (free.lr_scale, free.gain) == (1, braked.gain)
    assert braked.lr_scale == pytest.approx(0.5, rel=0.01)


@pytest.mark.parametrize(("run_tokens", "expected"), [(1, 4), (2_500, 2), (10_000, 1), (160_000, 0.25)])
@pytest.mark.parametrize("slowdown", [1, 4])
def test_the_total_decay_grows_with_the_root_of_the_fastest_peers_work(
    run_tokens: int, expected: float, slowdown: int
) -> None:
    conditions = Conditions(SwarmSpeeds(slowdown=slowdown), 1.0, 1.0, run_tokens / 10 / slowdown, step_work=10)
    assert adapt(OuterConfig(weight_decay_tokens=10_000), START, conditions).decay_scale == pytest.approx(expected)


def test_peers_with_few_steps_in_the_whole_run_are_weighted_by_their_speed() -> None:
    def work_weight(speed: float) -> float:
        settings = adapt(AUTO, START, Conditions(SwarmSpeeds(), speed, round_steps=10 * speed, run_steps=100 * speed))
        return ExchangeConfig().work_weight(settings.speed_scale * speed)

    assert work_weight(1.0) == pytest.approx(50 * work_weight(1 / 50))


def settings_of(peers: list[PeerSpeed], tuned: float = math.inf) -> list[OuterSettings]:
    """Return each peer's settings at f = 1. The weight decay suits one step of one unit of work per second."""
    config = OuterConfig(max_lr_scale=100, weight_decay_tokens=10**6)
    found = []
    for at, own in enumerate(peers):
        speeds = SwarmSpeeds.of(own, peers[:at] + peers[at + 1 :], len(peers) - 1)
        rate = own.work_per_s / own.step_work
        conditions = Conditions(speeds, 100 * rate, 1e3 * rate, 1e6 * rate, step_work=own.step_work)
        found.append(adapt(config, START, replace(conditions, tuned_step_work=tuned)))
    return found


def test_every_sample_moves_the_mean_equally_far_with_adam_and_any_batch_size() -> None:
    """Each sample's gradient is 0.05 plus standard normal noise, so all batches are below the critical size."""
    peers = [PeerSpeed(16, 16), PeerSpeed(2, 4), PeerSpeed(1, 1), PeerSpeed(0.25, 1)]
    generator = torch.Generator().manual_seed(0)
    moves = []
    for peer, settings in zip(peers, settings_of(peers), strict=True):
        x = torch.zeros(20_000)
        adam = torch.optim.Adam([x], lr=settings.lr_scale)
        for _ in range(50):
            x.grad = 0.05 + torch.randn(x.shape, generator=generator) / math.sqrt(peer.step_work)
            adam.step()
        moves.append(ExchangeConfig().work_weight(peer.work_per_s) * float(x.mean()) / peer.step_work)
    assert moves == pytest.approx([moves[0]] * len(peers), rel=0.1)


@pytest.mark.parametrize("gpus", [1, 2, 8, 64])
def test_a_lone_node_has_the_noise_and_the_total_decay_of_a_swarm_of_its_gpus(gpus: int) -> None:
    (node,) = settings_of([PeerSpeed(gpus, gpus)], tuned=1)
    member = settings_of([PeerSpeed(1)] * gpus, tuned=1)[0]
    step_scale = member.gain * member.lr_scale
    assert node.gain == 1
    assert node.lr_scale == pytest.approx(step_scale / math.sqrt(gpus))  # the mean of independent steps
    assert node.lr_scale * node.decay_scale == pytest.approx(step_scale * member.decay_scale)


@given(SPEEDS, st.integers(1, 10**6))
def test_equal_batches_have_no_effect_at_all(speeds: list[float], batch: int) -> None:
    own, *others = (PeerSpeed(speed, batch) for speed in speeds)
    assert SwarmSpeeds.of(own, others, len(others)).slowdown == max(speeds) / speeds[0]


@given(st.floats(0, 1e12), st.floats(0, 1e15, exclude_min=True))
def test_a_false_batch_can_only_weaken_the_effect_of_a_claimed_speed(speed: float, batch: float) -> None:
    def slowdown(claim: PeerSpeed) -> float:
        return SwarmSpeeds.of(PeerSpeed(1), [PeerSpeed(1)] * 5 + [claim] * 2, 7, MAX_SPEED_RATIO).slowdown

    assert 1 <= slowdown(PeerSpeed(speed, batch)) <= slowdown(PeerSpeed(speed)) <= MAX_SPEED_RATIO


def test_a_job_keeps_its_scripts_learning_rate_alone_and_beside_a_slow_partner_with_quick_steps() -> None:
    job = PeerSpeed(8, 64)
    assert settings_of([job])[0].lr_scale == settings_of([job, PeerSpeed(1, 1)])[0].lr_scale == 1


@pytest.mark.parametrize("tuned", [100, math.inf])
def test_batches_that_differ_by_a_fifth_hardly_change_the_learning_rate(tuned: float) -> None:
    everyone = settings_of([PeerSpeed(work, work) for work in (80, 100, 120)], tuned)
    assert [each.lr_scale for each in everyone] == pytest.approx([1] * 3, rel=0.05)


@given(CONDITIONS, st.sampled_from([START, BRAKED, OuterSettings(swarm_lr_scale=8)]))
def test_the_settings_stay_within_their_limits(conditions: Conditions, before: OuterSettings) -> None:
    settings = adapt(AUTO, before, conditions)
    assert 1 - 1e-12 <= settings.gain * settings.swarm_lr_scale <= conditions.speeds.total_weight * (1 + 1e-12)
    assert settings.gain >= 1 >= settings.decay_scale
    assert settings.lr_scale <= float(AUTO.max_lr_scale)
    assert 1 <= settings.lag_steps < math.inf
    assert adapt(OuterConfig(), before, conditions).lr_scale <= 1


@given(CONDITIONS)
def test_explicit_settings_are_kept(conditions: Conditions) -> None:
    settings = adapt(OuterConfig(gain=3, lag_rounds=20), START, conditions)
    assert (settings.gain, settings.lag_steps) == (3, max(1, 20 * conditions.round_steps))


@pytest.mark.parametrize("name", INNER_OPTIMIZERS)
def test_the_daemons_optimizers_are_recognized_as_normalizing(name: str) -> None:
    weights = {"h.0.weight": torch.zeros(64, 64, requires_grad=True), "h.0.bias": torch.zeros(64, requires_grad=True)}
    assert normalizes_updates(InnerConfig(optimizer=name, lr=0.01).build(weights))


def test_the_inner_momentum_is_found_in_any_optimizer() -> None:
    weights = {"h.0.weight": torch.zeros(4, 4, requires_grad=True)}
    assert momentum_of(torch.optim.SGD(weights.values())) == 0
    assert momentum_of(torch.optim.SGD(weights.values(), momentum=0.8)) == 0.8
    assert momentum_of(torch.optim.AdamW(weights.values(), betas=(0.7, 0.999))) == 0.7
    assert momentum_of(InnerConfig(optimizer="muon", lr=0.01, momentum=0.98).build(weights)) == 0.98
