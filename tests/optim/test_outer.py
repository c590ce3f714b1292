"""The outer step and its rule, tested against torch's Nesterov SGD and the documented properties."""

from __future__ import annotations

import math
from dataclasses import replace

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor

from peer.averaging.delta import MAX_BATCH
from peer.core.scratch import Scratch
from peer.core.state import State, Tensors
from peer.optim.inner import InnerConfig
from peer.optim.outer import (
    Conditions,
    OuterConfig,
    OuterSettings,
    SwarmSpeeds,
    local_update_norm,
    momentum_of,
    outer_step,
    reset_to_anchor,
)
from peer.run import ExchangeConfig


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
                states[index].anchor["x"] += sign * delta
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
    speeds=SPEEDS.map(lambda speeds: SwarmSpeeds.of(speeds[0], speeds[1:], len(speeds) - 1)),
    sweep_steps=st.floats(1e-3, 1e6),
    round_steps=st.floats(0.1, 1e4),
    run_steps=st.floats(1, 1e9),
    inner_momentum=st.floats(0, 0.999),
)
AUTO = OuterConfig(max_lr_scale=4)


@given(CONDITIONS)
def test_a_peer_that_is_alone_or_does_not_exchange_trains_plainly(conditions: Conditions) -> None:
    for isolated in (replace(conditions, speeds=SwarmSpeeds()), replace(conditions, sweep_steps=math.inf)):
        settings = AUTO.adapt(isolated)
        assert (settings.gain, settings.lr_scale, settings.decay_scale) == (1, 1, 1)


def settings_of_each(speeds: list[float], config: OuterConfig) -> list[OuterSettings]:
    """Return the settings of peers that take `speeds` steps per second, in a long run with fast exchanges."""
    everyone = []
    for at, speed in enumerate(speeds):
        swarm = SwarmSpeeds.of(speed, speeds[:at] + speeds[at + 1 :], len(speeds) - 1)
        everyone.append(config.adapt(Conditions(swarm, speed, 1e3 * speed, 1e6 * speed, inner_momentum=0.9)))
    return everyone


@given(st.lists(st.floats(0.1, 10), min_size=2, max_size=30))
def test_every_step_moves_the_mean_equally_far_with_one_gain_and_one_lag(speeds: list[float]) -> None:
    everyone = list(zip(speeds, settings_of_each(speeds, OuterConfig(max_lr_scale=100)), strict=True))
    moves = [ExchangeConfig().work_weight(each.speed_scale * speed) * each.lr_scale for speed, each in everyone]
    lags_s = [each.lag_steps / speed for speed, each in everyone]
    for values in (moves, lags_s, [each.gain for _, each in everyone], [each.decay_scale for _, each in everyone]):
        assert min(values) == pytest.approx(max(values))


@pytest.mark.parametrize("peers", [2, 8, 32, 400])
def test_the_steps_of_equal_peers_grow_with_the_power_of_three_quarters(peers: int) -> None:
    settings = settings_of_each([1.0] * peers, OuterConfig(max_lr_scale=100))[0]
    assert settings.gain * settings.lr_scale == pytest.approx(peers**0.75)
    assert min(settings.gain, settings.lr_scale) > 1


def test_peers_with_few_steps_in_the_whole_run_are_weighted_by_their_speed() -> None:
    def work_weight(speed: float) -> float:
        settings = AUTO.adapt(Conditions(SwarmSpeeds(), speed, round_steps=10 * speed, run_steps=100 * speed))
        return ExchangeConfig().work_weight(settings.speed_scale * speed)

    assert work_weight(1.0) == pytest.approx(50 * work_weight(1 / 50))


def test_a_peer_that_is_slow_because_of_its_small_batches_takes_no_larger_steps() -> None:
    assert SwarmSpeeds.of(1.0, [8.0], 1).slowdown == 8
    assert SwarmSpeeds.of(1.0, [8.0], 1, batch_ratio=1 / 8).slowdown == 1
    assert SwarmSpeeds.of(1.0, [1.0], 1, batch_ratio=8).slowdown == 1


@given(CONDITIONS, st.floats(1, 100))
def test_faster_mixing_never_lowers_the_gain(conditions: Conditions, factor: float) -> None:
    faster = replace(conditions, sweep_steps=conditions.sweep_steps / factor)
    assert AUTO.adapt(faster).gain >= AUTO.adapt(conditions).gain * (1 - 1e-12)


@given(CONDITIONS)
def test_the_settings_stay_within_their_limits(conditions: Conditions) -> None:
    settings = AUTO.adapt(conditions)
    assert 1 <= settings.gain <= conditions.speeds.total_weight * (1 + 1e-12)
    assert 1 <= settings.lr_scale <= AUTO.max_lr_scale
    assert 1 <= settings.lag_steps < math.inf
    default = OuterConfig().adapt(conditions)
    assert default.lr_scale == default.decay_scale == 1


@given(CONDITIONS)
def test_explicit_settings_are_kept(conditions: Conditions) -> None:
    settings = OuterConfig(gain=3, lag_rounds=20).adapt(conditions)
    assert (settings.gain, settings.lag_steps) == (3, max(1, 20 * conditions.round_steps))


def test_the_inner_momentum_is_found_in_any_optimizer() -> None:
    weights = {"h.0.weight": torch.zeros(4, 4, requires_grad=True)}
    assert momentum_of(torch.optim.SGD(weights.values())) == 0
    assert momentum_of(torch.optim.SGD(weights.values(), momentum=0.8)) == 0.8
    assert momentum_of(torch.optim.AdamW(weights.values(), betas=(0.7, 0.999))) == 0.7
    assert momentum_of(InnerConfig(optimizer="muon", lr=0.01, momentum=0.98).build(weights)) == 0.98
