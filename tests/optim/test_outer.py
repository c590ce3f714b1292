"""The outer step with interleaved exchanges, tested against torch's Nesterov SGD and the documented equations."""

from __future__ import annotations

import gc
import weakref

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

from peer.core.state import State, Tensors
from peer.optim.outer import OuterConfig, initial_momentum, outer_step, pair_weight


def state_of(weights: Tensors) -> State:
    anchor = {name: weight.detach().clone() for name, weight in weights.items()}
    return State(weights=weights, anchor=anchor, outer=initial_momentum(weights))


def randn(generator: torch.Generator) -> Tensor:
    return torch.randn(4, 3, generator=generator, dtype=torch.float64)


def random_peers(n: int, generator: torch.Generator) -> list[State]:
    """Return peers whose model is one matrix x."""
    return [state_of({"x": randn(generator)}) for _ in range(n)]


def weights_of(states: list[State]) -> Tensor:
    return torch.stack([state.weights["x"] for state in states])


def local_updates(states: list[State]) -> Tensor:
    return weights_of(states) - torch.stack([state.anchor["x"] for state in states])


def train(states: list[State], generator: torch.Generator) -> None:
    """Perturb all weights randomly, in place of inner steps."""
    for state in states:
        state.weights["x"] += randn(generator)


def apply_delta(state: State, delta: Tensor) -> None:
    state.weights["x"] += delta
    state.anchor["x"] += delta


def exchange(outer: OuterConfig, a: State, b: State) -> None:
    delta = a.weights["x"] - b.weights["x"]
    apply_delta(a, -pair_weight(outer.alpha) * delta)
    apply_delta(b, pair_weight(outer.alpha) * delta)


def random_pairs(n: int, generator: torch.Generator) -> list[tuple[int, int]]:
    """Draw a random set of disjoint pairs."""
    order = torch.randperm(n, generator=generator).tolist()
    size = int(torch.randint(n // 2 + 1, (1,), generator=generator))
    return [(order[2 * k], order[2 * k + 1]) for k in range(size)]


def assert_close(actual: Tensor, expected: Tensor) -> None:
    torch.testing.assert_close(actual, expected, rtol=1e-12, atol=1e-12)


class DiLoCo:
    """torch's own SGD on the mean local update: the oracle for the mean of all peers' weights."""

    def __init__(self, outer: OuterConfig, states: list[State]) -> None:
        self.weights = weights_of(states).mean(0)
        self.outer = outer
        self.optimizer = torch.optim.SGD([self.weights], lr=outer.lr, momentum=outer.gamma, nesterov=outer.gamma > 0)

    def end_round(self, states: list[State]) -> None:
        """Take the outer step on the oracle and on all peers."""
        self.weights.grad = -local_updates(states).mean(0)
        self.optimizer.step()
        for state in states:
            outer_step(self.outer, state)


# ---------------------------------------------------------------- against the oracles


@given(
    n=st.integers(1, 7),
    eta=st.floats(0.1, 1.5),
    gamma=st.sampled_from([0.0, 0.3, 0.7, 0.9]),
    alpha=st.floats(0.1, 1.0),
    exchanges=st.integers(0, 3),
    seed=st.integers(0, 2**32),
)
def test_the_mean_of_a_swarm_follows_nesterov_sgd_on_any_matchings(
    n: int, eta: float, gamma: float, alpha: float, exchanges: int, seed: int
) -> None:
    outer, generator = OuterConfig(eta, gamma, alpha), torch.Generator().manual_seed(seed)
    states = random_peers(n, generator)
    diloco = DiLoCo(outer, states)
    for _ in range(4):
        train(states, generator)
        diloco.end_round(states)
        for _ in range(exchanges):
            for i, j in random_pairs(n, generator):
                exchange(outer, states[i], states[j])
        assert_close(weights_of(states).mean(0), diloco.weights)


@pytest.mark.parametrize(("eta", "gamma", "alpha"), [(1.0, 0.7, 1.0), (0.7, 0.9, 0.5), (1.3, 0.5, 0.3)])
def test_every_peer_follows_the_equations_of_the_docstring(eta: float, gamma: float, alpha: float) -> None:
    n, outer, generator = 5, OuterConfig(eta, gamma, alpha), torch.Generator().manual_seed(1)
    states = random_peers(n, generator)
    theta = weights_of(states)
    momentum = torch.zeros_like(theta)
    for _ in range(5):
        train(states, generator)
        g = local_updates(states)
        for state in states:
            outer_step(outer, state)
        momentum = gamma * momentum + g
        theta = theta + eta * (g + gamma * momentum)
        for i, j in random_pairs(n, generator):
            exchange(outer, states[i], states[j])
            delta = theta[i] - theta[j]
            theta[i] -= alpha / 2 * delta
            theta[j] += alpha / 2 * delta
        assert_close(weights_of(states), theta)


@pytest.mark.parametrize("gamma", [0.0, 0.9])
def test_averaging_all_peers_at_once_matches_diloco(gamma: float) -> None:
    n, generator, outer = 4, torch.Generator().manual_seed(2), OuterConfig(0.7, gamma, 1.0)
    states = random_peers(n, generator)
    diloco = DiLoCo(outer, states)
    for _ in range(5):
        train(states, generator)
        diloco.end_round(states)
        before = weights_of(states)
        for state, own in zip(states, before, strict=True):
            for other in before:
                apply_delta(state, -pair_weight(outer.alpha, n - 1) * (own - other))
            assert_close(state.weights["x"], diloco.weights)


def test_one_inner_step_without_momentum_matches_decentralized_sgd() -> None:
    n, rate, generator = 6, 0.1, torch.Generator().manual_seed(3)
    outer = OuterConfig(1.0, 0.0, 1.0)
    states = random_peers(n, generator)
    targets = torch.stack([randn(generator) for _ in range(n)])
    expected = weights_of(states)
    for _ in range(10):
        pairs = random_pairs(n, generator)
        for state, target in zip(states, targets, strict=True):
            state.weights["x"] -= rate * (state.weights["x"] - target)
            outer_step(outer, state)
        expected = expected - rate * (expected - targets)
        for i, j in pairs:
            exchange(outer, states[i], states[j])
            expected[[i, j]] = (expected[i] + expected[j]) / 2
        assert_close(weights_of(states), expected)


# ---------------------------------------------------------------- memory behavior


def test_eta_1_and_gamma_0_preserve_even_negative_zero() -> None:
    weights = {"x": torch.tensor([-0.0, 1.0]), "scalar": torch.tensor(-0.0)}
    outer_step(OuterConfig(1.0, 0.0, 1.0), state_of(weights))
    assert torch.signbit(weights["x"]).tolist() == [True, False]
    assert torch.signbit(weights["scalar"])


def test_an_outer_step_writes_into_the_live_parameters_and_returns_the_norm_of_the_local_update() -> None:
    model = torch.nn.Linear(5, 7)
    state = state_of(dict(model.named_parameters()))
    places = [parameter.data_ptr() for parameter in model.parameters()]
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.add_(torch.randn_like(parameter))
    update = torch.cat([(state.weights[name] - state.anchor[name]).flatten() for name in state.weights])
    expected = float(update.detach().double().norm())
    assert outer_step(OuterConfig(0.7, 0.9, 1.0), state) == pytest.approx(expected, rel=1e-6)
    assert state.round == 1
    assert [parameter.data_ptr() for parameter in model.parameters()] == places
    for name, parameter in model.named_parameters():
        assert parameter.requires_grad
        assert parameter.grad_fn is None
        assert torch.equal(state.anchor[name], parameter)
        assert state.anchor[name].data_ptr() != parameter.data_ptr()


class Allocations(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """Counts large tensor allocations, and the peak number alive at once."""

    def __init__(self, numel: int) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.numel, self.total, self.most = numel, 0, 0
        self.alive: list[weakref.ref[Tensor]] = []

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):  # type: ignore[no-untyped-def]
        result = func(*args, **(kwargs or {}))
        known = {given.data_ptr() for given in (*args, *(kwargs or {}).values()) if isinstance(given, Tensor)}
        if isinstance(result, Tensor) and result.numel() >= self.numel and result.data_ptr() not in known:
            self.total += 1
            self.alive = [*(ref for ref in self.alive if ref() is not None), weakref.ref(result)]
            self.most = max(self.most, len(self.alive))
        return result


def test_an_outer_step_holds_one_temporary_tensor_at_a_time() -> None:
    weights = {str(k): torch.randn(64) for k in range(4)}
    state = state_of(weights)
    gc.collect()
    with Allocations(64) as allocations:
        outer_step(OuterConfig(0.7, 0.9, 1.0), state)
    assert (allocations.total, allocations.most) == (4, 1)


# ---------------------------------------------------------------- late deltas and concurrent exchanges


class DelayedExchange:
    """An exchange in which each side reads its weights a few steps after the start, and applies the delta later."""

    def __init__(
        self, peers: tuple[int, int], weight: float, begin: int, max_delay: int, generator: torch.Generator
    ) -> None:
        delays: list[int] = torch.randint(0, max_delay + 1, (4,), generator=generator).tolist()
        self.peers, self.weight = peers, weight
        self.read_at = (begin + delays[0], begin + delays[1])
        both_read = max(self.read_at)
        self.apply_at = (both_read + delays[2], both_read + delays[3])
        self._readings = [torch.empty(0), torch.empty(0)]

    def step(self, states: list[State], now: int, lossy: bool) -> None:
        for side, peer in enumerate(self.peers):
            if self.read_at[side] == now:
                self._readings[side] = states[peer].weights["x"].clone()
        for side, peer in enumerate(self.peers):
            if self.apply_at[side] == now:
                delta = self._readings[0] - self._readings[1]
                sign = 1 if side else -1
                apply_delta(states[peer], sign * self.weight * (compressed(delta) if lossy else delta))


def compressed(delta: Tensor) -> Tensor:
    """Return the first singular direction, coarsely rounded."""
    u, s, v = torch.linalg.svd(delta)
    first: Tensor = s[0] * torch.outer(u[:, 0], v[0])
    return (first * 8).round() / 8


class Gossip:
    """Peers with up to `slots` concurrent exchanges with distinct partners. One may start at every inner step."""

    def __init__(
        self, states: list[State], outer: OuterConfig, slots: int, max_delay: int, seed: int, lossy: bool = False
    ) -> None:
        self.states, self.outer, self.slots, self.max_delay, self.lossy = states, outer, slots, max_delay, lossy
        self.generator = torch.Generator().manual_seed(seed)
        self.open: list[DelayedExchange] = []
        self.most_at_once = 0

    def exchanges_of(self, peer: int) -> list[DelayedExchange]:
        return [exchange for exchange in self.open if peer in exchange.peers]

    def step(self, now: int, begin: bool = True) -> None:
        one, other = torch.randperm(len(self.states), generator=self.generator)[:2].tolist()
        counts = [len(self.exchanges_of(peer)) for peer in (one, other)]
        together = any(other in exchange.peers for exchange in self.exchanges_of(one))
        if begin and not together and max(counts) < self.slots:
            weight = min(pair_weight(self.outer.alpha, count + 1) for count in counts)
            self.open.append(DelayedExchange((one, other), weight, now, self.max_delay, self.generator))
            self.most_at_once = max(self.most_at_once, max(counts) + 1)
        for exchange in self.open:
            exchange.step(self.states, now, self.lossy)
        self.open = [exchange for exchange in self.open if max(exchange.apply_at) > now]

    def half_applied(self, now: int) -> bool:
        return any(min(exchange.apply_at) <= now for exchange in self.open)

    def distance(self) -> float:
        weights = weights_of(self.states)
        return float((weights - weights.mean(0)).norm())


@pytest.mark.parametrize("slots", [1, 2, 3])
@pytest.mark.parametrize("seed", range(3))
def test_late_stale_and_lossy_deltas_leave_the_mean_on_dilocos_path(slots: int, seed: int) -> None:
    steps, rounds, last_rounds = 8, 12, 4  # an exchange takes four rounds at most
    outer, generator = OuterConfig(0.8, 0.65, 1.0), torch.Generator().manual_seed(100 + seed)
    states = random_peers(6, generator)
    gossip, diloco = Gossip(states, outer, slots, 2 * steps, seed, lossy=True), DiLoCo(outer, states)
    half_applied = 0
    for now in range((rounds + last_rounds) * steps):
        train(states, generator)
        gossip.step(now, begin=now < rounds * steps)
        if (now + 1) % steps == 0:
            diloco.end_round(states)
            if gossip.half_applied(now):
                half_applied += 1
            else:
                assert_close(weights_of(states).mean(0), diloco.weights)
    assert not gossip.open
    assert gossip.most_at_once == slots
    assert half_applied > 0


@pytest.mark.parametrize("n", [2, 8])
@pytest.mark.parametrize("max_delay", [0, 20])
@pytest.mark.parametrize("seed", range(3))
def test_three_concurrent_exchanges_converge_for_any_delay(n: int, max_delay: int, seed: int) -> None:
    """With stale reads and no training, the peers may diverge, but only briefly and by a bounded amount."""
    outer, generator = OuterConfig(1.0, 0.0, 1.0), torch.Generator().manual_seed(seed)
    states = random_peers(n, generator)
    gossip = Gossip(states, outer, 3, max_delay, seed)
    start, mean, steps = gossip.distance(), weights_of(states).mean(0), 100 * n
    largest = 0.0
    for now in range(steps):
        gossip.step(now)
        largest = max(largest, gossip.distance())
    assert largest < 2 * start
    assert gossip.distance() < 1e-3 * start
    for now in range(steps, steps + 2 * max_delay + 1):
        gossip.step(now, begin=False)
    torch.testing.assert_close(weights_of(states).mean(0), mean, rtol=1e-9, atol=1e-9)


@pytest.mark.parametrize("seed", range(2))
def test_divergence_stays_bounded_during_training_with_three_concurrent_exchanges(seed: int) -> None:
    """Runs hundreds of rounds with momentum; without exchanges, the distance would grow without bound."""
    steps, rounds = 4, 200
    outer, generator = OuterConfig(0.7, 0.65, 1.0), torch.Generator().manual_seed(seed)
    states = [state_of({"x": torch.zeros(4, 3, dtype=torch.float64)}) for _ in range(8)]
    gossip, distances = Gossip(states, outer, 3, steps, seed), []
    for now in range(rounds * steps):
        train(states, generator)
        gossip.step(now)
        if (now + 1) % steps == 0:
            for state in states:
                outer_step(outer, state)
        distances.append(gossip.distance())
    quarter = len(distances) // 4
    early, late = distances[quarter : 2 * quarter], distances[-quarter:]
    assert sum(late) < 1.3 * sum(early)
    assert max(late) < 1.5 * max(early)
