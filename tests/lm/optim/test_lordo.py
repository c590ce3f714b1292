"""LoRDO, tested against its equations, singular vectors and torch's AdamW."""

import math
from dataclasses import asdict, replace
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from transformers.pytorch_utils import Conv1D

from peer.lm.manifest import Manifest
from peer.lm.models import causal_lm
from peer.lm.optim.config import InnerConfig
from peer.lm.optim.lordo import lordo
from peer.lm.optim.orthogonalization import is_hidden_matrix
from peer.lordo import low_rank_state, low_rank_step, rotate
from peer.replica.bases import as_wide, initial_basis, next_basis
from peer.replica.checkpoints import checkpoint
from tests.lm.local_training import (
    LocalPeer,
    delta_of_ones,
    tiny,
)
from tests.support.memory_swarm import MemorySwarm, tiny_run

INNER = InnerConfig(optimizer="lordo", lr=0.01, rank=2, weight_decay=0.1)
BETAS = INNER.beta1, INNER.beta2
ATTENTION = "transformer.h.0.attn.c_attn.weight"
P, Q, R = 8, 12, 3


def low_rank(run: Manifest, **keys: Any) -> Manifest:
    return replace(run, inner=replace(run.inner, optimizer="lordo", **keys)).check()


def noise(*shape: int, seed: int = 0) -> Tensor:
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed), dtype=torch.float64)


def orthonormal(rows: int, columns: int, seed: int = 0) -> Tensor:
    basis: Tensor = torch.linalg.qr(noise(rows, columns, seed=seed))[0]
    return basis


def initial_state(basis: Tensor, columns: int = Q) -> dict[str, Tensor]:
    zero = torch.zeros(basis.shape[1], columns, dtype=basis.dtype)
    return {"step": torch.zeros(()), "basis": basis.clone(), "exp_avg": zero, "exp_avg_sq": zero.clone()}


def take_step(weight: Tensor, gradient: Tensor, state: dict[str, Tensor], inner: InnerConfig) -> None:
    state["step"] += 1
    low_rank_step(weight, gradient, state, asdict(inner) | {"betas": BETAS, "eps": inner.epsilon})


def span_distance(one: Tensor, other: Tensor) -> float:
    """Return the norm of the difference between the projections onto two bases; 0 if their spans are equal."""
    return float((one @ one.mT - other @ other.mT).norm())


def close(one: Tensor, other: Tensor, tolerance: float = 1e-12) -> bool:
    return bool(torch.allclose(one, other, rtol=tolerance, atol=tolerance))


# ---------------------------------------------------------------- one step


@pytest.mark.parametrize("omega", [0.1, 0.5, 1.0])
@pytest.mark.parametrize("tall", [False, True])
def test_step_matches_the_docstring_equations(omega: float, tall: bool) -> None:
    inner = replace(INNER, omega=omega, epsilon=1e-3)
    basis = orthonormal(P, R)
    state, stored = initial_state(basis), noise(Q, P) if tall else noise(P, Q)
    weight = as_wide(stored)
    expected, u, v = weight.clone(), state["exp_avg"].clone(), state["exp_avg_sq"].clone()
    for t in range(1, 5):
        gradient = as_wide(noise(*stored.shape, seed=t))
        low = basis.mT @ gradient
        u, v = 0.9 * u + 0.1 * low, 0.95 * v + 0.05 * low**2
        psi = u / (1 - 0.9**t) / ((v / (1 - 0.95**t)).sqrt() + 1e-3)
        rest = gradient - basis @ low
        full = rest / ((rest**2).sum(0) / (P - R)).sqrt().add(1e-3)
        expected = (1 - 0.01 * 0.1) * expected - 0.01 * (basis @ psi + (1 / omega - 1) * full)
        take_step(weight, gradient, state, inner)
    assert close(as_wide(stored), expected)  # a tall weight is updated in place
    assert close(state["exp_avg"], u)
    assert close(state["exp_avg_sq"], v)


def test_rounding_errors_outside_the_basis_are_discarded() -> None:
    basis = orthonormal(P, R).float()
    gradient = basis @ noise(R, Q).float()
    alone, both = torch.zeros(P, Q), torch.zeros(P, Q)
    take_step(alone, gradient, initial_state(basis), replace(INNER, omega=1.0))
    take_step(both, gradient, initial_state(basis), replace(INNER, omega=0.1))
    assert torch.equal(alone, both)


@pytest.mark.parametrize("omega", [0.3, 1.0])
def test_full_rank_matches_adamw(omega: float) -> None:
    weight, theirs = noise(P, Q), nn.Parameter(noise(P, Q))
    state = initial_state(torch.eye(P, dtype=torch.float64))
    adam = torch.optim.AdamW([theirs], lr=0.01, betas=(0.9, 0.95), eps=1e-8, weight_decay=0.1)
    for step in range(1, 30):
        gradient = noise(P, Q, seed=step)
        theirs.grad = gradient.clone()
        adam.step()
        take_step(weight, gradient, state, replace(INNER, omega=omega))
    assert close(weight, theirs.detach())


@pytest.mark.parametrize(
    ("shape", "preferred", "rank"),
    [
        ((768, 3072), 0, 64),
        ((11, 40), 0, 1),
        ((768, 768), 16, 16),
        ((8, 768), 16, 8),
    ],
)
def test_rank_defaults_to_a_twelfth_of_the_shorter_side_and_is_clamped(
    shape: tuple[int, int], preferred: int, rank: int
) -> None:
    assert low_rank_state(shape, preferred)["basis"] == (min(shape), rank)


# ---------------------------------------------------------------- the basis


def test_basis_update_matches_the_docstring_equations() -> None:
    delta, old = noise(P, Q, seed=4), orthonormal(P, R, seed=3)
    expected = torch.linalg.qr(delta @ delta.mT @ old)[0]
    assert span_distance(next_basis(delta, old), expected) < 1e-6


def test_basis_converges_to_the_leading_singular_vectors() -> None:
    left, right = orthonormal(P, P, seed=1), orthonormal(Q, P, seed=2)
    delta = left @ torch.diag(0.5 ** torch.arange(P, dtype=torch.float64)) @ right.mT
    basis = orthonormal(P, R, seed=3)
    gaps = []
    for _ in range(12):
        basis = next_basis(delta, basis)
        gaps.append(span_distance(basis, left[:, :R]))
    assert gaps[-1] < 1e-6
    # successive squared singular values fall by 4×, so each step reduces the error by about 4×
    assert all(later < earlier / 3 for earlier, later in pairwise(gaps[2:7]))


@pytest.mark.parametrize("scale", [1.0, 1e-12, 1e12])
def test_new_basis_is_orthonormal_at_any_update_scale(scale: float) -> None:
    basis = next_basis((noise(P, Q, seed=4) * scale).float(), orthonormal(P, R).float())
    assert torch.allclose(basis.mT @ basis, torch.eye(R), atol=1e-5)


@pytest.mark.parametrize("tall", [False, True])
def test_undetermined_directions_come_from_the_old_basis(tall: bool) -> None:
    direction, old = orthonormal(P, 1, seed=5), orthonormal(P, R, seed=7)
    delta = direction @ noise(1, Q, seed=6)  # of rank 1
    basis = next_basis(delta.mT.contiguous().mT if tall else delta, old)
    kept = old @ torch.linalg.svd(direction.mT @ old)[2][1:].mT
    assert span_distance(basis, torch.cat([direction, kept], 1)) < 1e-6


@pytest.mark.parametrize("value", [0.0, math.nan, math.inf])
def test_zero_or_non_finite_update_leaves_the_basis_unchanged(value: float) -> None:
    old = orthonormal(P, R)
    assert torch.equal(next_basis(torch.full((P, Q), value).double(), old), old)


def test_the_first_basis_is_orthonormal_and_depends_on_the_seed_and_the_name_alone() -> None:
    basis = initial_basis((P, R), 7, "h.0.weight")
    assert close(basis.mT @ basis, torch.eye(R, dtype=torch.float64))
    torch.manual_seed(5)
    assert torch.equal(basis, initial_basis((P, R), 7, "h.0.weight"))
    others = [initial_basis((P, R), *key) for key in ((8, "h.0.weight"), (7, "h.1.weight"))]
    assert all(span_distance(basis, other) > 0.1 for other in others)


def after(steps: int) -> dict[str, Tensor]:
    state, weight = initial_state(orthonormal(P, R)), noise(P, Q)
    for step in range(steps):
        take_step(weight, noise(P, Q, seed=20 + step), state, INNER)
    return state


@pytest.mark.parametrize("steps", [1, 2, 30])
def test_rotation_matches_ldadam(steps: int) -> None:
    state, new = after(steps), orthonormal(P, R, seed=9)
    turn = new.mT @ state["basis"]
    mean, square = state["exp_avg"] / (1 - 0.9**steps), state["exp_avg_sq"] / (1 - 0.95**steps)
    first, second = torch.zeros(R, Q).double(), torch.zeros(R, Q).double()
    for row in range(R):
        for column in range(Q):
            spread = math.fsum(turn[row, k] ** 2 * (square[k, column] - mean[k, column] ** 2) for k in range(R))
            centre = math.fsum(turn[row, k] * mean[k, column] for k in range(R))
            first[row, column] = math.fsum(turn[row, k] * state["exp_avg"][k, column] for k in range(R))
            second[row, column] = (1 - 0.95**steps) * abs(spread + centre**2)
    rotate(state, new, BETAS)
    assert close(state["exp_avg"], first)
    assert close(state["exp_avg_sq"], second)
    assert torch.equal(state["basis"], new)


def test_a_basis_of_the_same_span_re_expresses_the_momentum_exactly() -> None:
    state = after(5)
    whole = state["basis"] @ state["exp_avg"]
    rotate(state, state["basis"] @ orthonormal(R, R, seed=9), BETAS)
    assert close(state["basis"] @ state["exp_avg"], whole)


@pytest.mark.parametrize(("omega", "rank"), [(1.0, 2), (0.5, P)])
def test_only_the_full_rank_term_leaves_the_span_of_the_first_basis(omega: float, rank: int) -> None:
    weight, goal = nn.Parameter(torch.zeros(P, Q)), noise(P, Q).float()
    optimizer = lordo({"h.0.wide.weight": weight}, replace(INNER, omega=omega, weight_decay=0.0), 0)
    for _ in range(20):
        before = weight.detach().clone()
        for _ in range(4):
            weight.grad = weight.detach() - goal
            optimizer.step()
        optimizer.end_round(lambda each: each.detach() - before)  # noqa: B023
    assert int(torch.linalg.matrix_rank(weight.detach(), rtol=1e-3)) == rank


# ---------------------------------------------------------------- selection of low-rank parameters

LLAMA = {
    "model_type": "llama",
    "hidden_size": 16,
    "intermediate_size": 24,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "vocab_size": 40,
    "max_position_embeddings": 32,
}


@pytest.mark.parametrize(
    "config", [tiny().config, LLAMA, LLAMA | {"tie_word_embeddings": True}], ids=["gpt2", "llama", "llama-tied"]
)
def test_hidden_matrices_are_the_matrices_of_the_layers_and_nothing_else(config: dict[str, Any]) -> None:
    model = causal_lm.build_on_meta(config)
    expected = {
        f"{name}.weight"
        for name, module in model.named_modules()
        if isinstance(module, nn.Linear | Conv1D) and name != "lm_head"
    }
    found = {name for name, weight in model.named_parameters() if is_hidden_matrix(name, tuple(weight.shape))}
    assert found == expected
    assert len(found) >= 4


@pytest.mark.parametrize(
    ("name", "shape"),
    [
        ("lm_heads.0.weight", (50, 8)),
        ("h.0.experts.weight", (4, 8, 8)),
        ("h.0.mixer.A_log", (8, 4)),
        ("h0.attn.weight", (8, 8)),
    ],
)
def test_heads_stacked_experts_and_state_matrices_are_not_hidden_matrices(name: str, shape: tuple[int, ...]) -> None:
    assert not is_hidden_matrix(name, shape)


# ---------------------------------------------------------------- the optimizer


def test_new_bases_come_from_the_local_update_including_deltas() -> None:
    peer = LocalPeer(tiny(optimizer="lordo", inner_steps=4))
    start = peer.copy_weights()
    peer.train(3).replica.add_delta(delta_of_ones(start), 0.001)
    updates = {name: weight - start[name] for name, weight in peer.copy_weights().items()}
    before = {name: basis.clone() for name, basis in peer.replica.inner_state["basis"].items()}
    momentum = peer.replica.inner_state["exp_avg"][ATTENTION].clone()
    peer.replica.end_round()
    for name, old in before.items():
        new = peer.replica.inner_state["basis"][name]
        # The outer steps have discounted the earlier inner steps, so the local update is not exactly their sum.
        local_update = peer.replica.state.weights[name].detach() - peer.replica.state.anchor[name]
        assert span_distance(new, next_basis(as_wide(local_update), old)) < 0.001
        with_delta, without = (next_basis(as_wide(updates[name] - each), old) for each in (0.0, 0.001))
        assert span_distance(new, with_delta) < span_distance(new, without)
        assert span_distance(new, old) > 0.1
    turn = peer.replica.inner_state["basis"][ATTENTION].mT @ before[ATTENTION]
    assert torch.allclose(peer.replica.inner_state["exp_avg"][ATTENTION], turn @ momentum, atol=1e-6)


# ---------------------------------------------------------------- in a swarm


@pytest.mark.virtual
async def test_a_joiner_builds_its_own_low_rank_state(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, low_rank(tiny_run(rounds=4000), rank=4))
    swarm.join("ann")
    await swarm.train(2, "ann")
    swarm.join("ben")
    await swarm.train(1, "ben")
    assert swarm.events("ben", "start")[0]["how"] == "caught-up"
    await swarm.stop()
    loaded = checkpoint.load(tmp_path / "ben", swarm.run.run_id)
    assert loaded is not None
    assert 0 < int(loaded.state.inner["step"][ATTENTION]) <= loaded.state.step
