"""The registered inner optimizers, and Muon in particular, against torch's own optimizers."""

import copy
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from peer.lm.manifest import Manifest
from peer.lm.optim import INNER_OPTIMIZERS
from peer.lm.optim.config import InnerConfig
from peer.lm.optim.orthogonalization import COEFFICIENTS, STEPS, orthogonalize
from peer.lm.training.placement import PartwiseOptimizer, state_sizes
from peer.replica.replica import Replica
from peer.replica.state import State, Tensors
from peer.run.definition import Run
from tests.lm.local_training import (
    LocalPeer,
    assert_equal,
    tiny,
)

INNER = InnerConfig(optimizer="muon", lr=0.01, weight_decay=0.1)
SHAPES: dict[str, tuple[int, ...]] = {
    "h.0.wide.weight": (6, 9),
    "h.1.wide.weight": (6, 9),
    "h.0.high.weight": (10, 7),
    "h.0.wide.bias": (9,),
    "h.0.conv.weight": (4, 1, 3),
    "h.0.experts.gate_up_proj": (3, 8, 5),
    "wte.weight": (11, 6),
    "lm_head.weight": (11, 6),
    "scale": (),
}
HIDDEN = ("h.0.wide.weight", "h.1.wide.weight", "h.0.high.weight")


def parameters() -> Tensors:
    draw = torch.Generator().manual_seed(0)
    return {name: nn.Parameter(torch.randn(shape, generator=draw)) for name, shape in SHAPES.items()}


def set_gradients(weights: Tensors, seed: int, scale: float = 1.0) -> None:
    draw = torch.Generator().manual_seed(seed)
    for weight in weights.values():
        weight.grad = scale * torch.randn(weight.shape, generator=draw)


def torch_optimizers(weights: Tensors, momentum: float) -> list[torch.optim.Optimizer]:
    """Muon for the matrices of the layers and AdamW for the rest, in plain torch."""
    others = [weight for name, weight in weights.items() if name not in HIDDEN]
    matrices = [weight for weight in others if weight.dim() > 1]
    vectors = [weight for weight in others if weight.dim() <= 1]
    # fused, since fused and unfused kernels round differently on some CPUs
    adam = {"lr": 0.01, "betas": (0.9, 0.95), "eps": 1e-8, "fused": True}
    return [
        torch.optim.Muon([weights[name] for name in HIDDEN], 0.01, 0.1, momentum, adjust_lr_fn="match_rms_adamw"),
        torch.optim.AdamW(matrices, **adam, weight_decay=0.1),  # type: ignore[arg-type]
        torch.optim.AdamW(vectors, **adam, weight_decay=0.0),  # type: ignore[arg-type]
    ]


@pytest.mark.parametrize("momentum", [None, 0.8])
def test_muon_matches_torch_muon_on_hidden_matrices_and_adamw_elsewhere(momentum: float | None) -> None:
    ours, theirs = parameters(), parameters()
    mine, plain = replace(INNER, momentum=momentum).build(ours), torch_optimizers(theirs, momentum or 0.95)
    for step in range(20):
        set_gradients(ours, step)
        set_gradients(theirs, step)
        for group in (group for optimizer in (mine, *plain) for group in optimizer.param_groups):
            group["lr"] = 0.01 / (1 + step)
        for optimizer in (mine, *plain):
            optimizer.step()
            optimizer.zero_grad(set_to_none=True)
    for name, initial in parameters().items():
        tolerance = 0.02 if name in HIDDEN else 0  # torch's Muon rounds to bfloat16
        assert (ours[name] - theirs[name]).norm() <= tolerance * (theirs[name] - initial).norm(), name
    assert all(weight.grad is None for weight in ours.values())


@pytest.mark.parametrize("kind", INNER_OPTIMIZERS)
def test_a_weight_without_a_gradient_does_not_change(kind: str) -> None:
    ours = parameters()
    before = {name: weight.detach().clone() for name, weight in ours.items()}
    optimizer = replace(INNER, optimizer=kind).build(ours)
    set_gradients(ours, 0)
    for name in ("h.0.wide.weight", "wte.weight"):
        ours[name].grad = None
    optimizer.step()
    assert {name for name in SHAPES if torch.equal(ours[name], before[name])} == {"h.0.wide.weight", "wte.weight"}


@pytest.mark.parametrize("names", [HIDDEN, ("wte.weight", "h.0.wide.bias")], ids=["only", "none"])
def test_a_model_may_have_only_hidden_matrices_or_none(names: tuple[str, ...]) -> None:
    some = {name: weight for name, weight in parameters().items() if name in names}
    optimizer = INNER.build(some)
    set_gradients(some, 0)
    optimizer.step()
    assert len(optimizer.state) == len(names)


@pytest.mark.parametrize(("kind", "copies"), [("adamw", 2), ("muon", 1), ("lordo", 0.25)])
def test_state_size_relative_to_a_hidden_matrix(kind: str, copies: float) -> None:
    sizes = state_sizes(replace(INNER, optimizer=kind), {HIDDEN[0]: (768, 768)})
    assert (sizes["inner"] | sizes["resident"])[HIDDEN[0]] == pytest.approx(copies * 4 * 768**2, abs=4)


@pytest.mark.parametrize("kind", INNER_OPTIMIZERS)
@pytest.mark.parametrize("partwise", [False, True])
def test_training_continues_exactly_from_a_state_dict(kind: str, partwise: bool) -> None:
    def build(weights: Tensors) -> torch.optim.Optimizer:
        optimizer = replace(INNER, optimizer=kind).build(weights)
        return PartwiseOptimizer(optimizer, weights.values(), ()) if partwise else optimizer

    ours, theirs = parameters(), parameters()
    uninterrupted, saved = build(ours), build(theirs).state_dict()
    for step in range(3):
        resumed = build(theirs)
        resumed.load_state_dict(saved)
        for weights, optimizer in ((ours, uninterrupted), (theirs, resumed)):
            set_gradients(weights, step)
            optimizer.step()
            for group in optimizer.param_groups:
                group["lr"] /= 2
        saved = copy.deepcopy(resumed.state_dict())
    assert_equal(ours, theirs)


def test_a_new_optimizer_needs_one_module_and_one_registration(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    module = "import torch\ndef build(weights, inner, seed): return torch.optim.SGD(weights.values(), inner.lr, 0.9)"
    (tmp_path / "my_sgd.py").write_text(module)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setitem(INNER_OPTIMIZERS, "sgd", "my_sgd:build")
    run = Manifest.parse(tiny(optimizer="sgd").to_toml())
    first = LocalPeer(run).train(3)
    resumed = LocalPeer(run, saved=LocalPeer(run).train(3).leave())
    assert_equal(first.train(2).state.weights, resumed.train(2).state.weights)
    assert list(resumed.replica.inner_state) == ["momentum_buffer"]
    assert state_sizes(run.inner, {"w": (5,)})["inner"] == {"w": 20}


@pytest.mark.parametrize(("dtype", "tolerance"), [(torch.float32, 1e-4), (torch.float16, 0.01), (torch.bfloat16, 0.06)])
def test_orthogonalization_is_a_polynomial_of_the_singular_values(dtype: torch.dtype, tolerance: float) -> None:
    matrix = torch.randn(48, 32, generator=torch.Generator().manual_seed(0))
    left, values, right = torch.linalg.svd(matrix.double() / matrix.norm(), full_matrices=False)
    for _ in range(STEPS):
        values = sum(factor * values**power for factor, power in zip(COEFFICIENTS, (1, 3, 5), strict=True))
    expected = left * values @ right
    zero, *scaled = orthogonalize(torch.stack([scale * matrix for scale in (0, 1e-8, 1, 1e6)]), dtype)
    assert not zero.any()
    assert all((found - expected).norm() < tolerance * expected.norm() for found in scaled)


@pytest.mark.parametrize("optimizer", INNER_OPTIMIZERS)
def test_each_parameter_group_moves_by_its_own_learning_rate(optimizer: Any) -> None:
    plain, scaled = parameters(), parameters()
    inner = replace(INNER, optimizer=optimizer, lr=0.1)
    for weights, settings in ((plain, inner), (scaled, replace(inner, embedding_lr_scale=4, vector_lr_scale=2))):
        steps = settings.build(weights)
        set_gradients(weights, 0)
        steps.step()
    scales = {"wte.weight": 4, "lm_head.weight": 4, "h.0.wide.bias": 2, "scale": 2}
    for name, initial in parameters().items():
        torch.testing.assert_close(scaled[name] - initial, scales.get(name, 1) * (plain[name] - initial))


@pytest.mark.parametrize("optimizer", INNER_OPTIMIZERS)
def test_a_joiner_hardly_moves_the_row_of_a_token_that_it_has_not_seen(optimizer: Any) -> None:
    def move_rows(has_joined: bool) -> tuple[float, float]:
        """Return how far a frequent and an unseen token move in ten steps, relative to the learning rate."""
        weights = parameters()
        inner = replace(INNER, optimizer=optimizer, weight_decay=0.0, beta2=0.997)
        replica = Replica(Run("joiner", rounds=100, inner_steps=100), State(weights), inner.build(weights))
        if has_joined:
            replica.catch_up(replace(replica.state, round=50))
        for _ in range(10):
            for weight in weights.values():
                weight.grad = torch.ones_like(weight)
            weights["lm_head.weight"].grad[-1] = 1e-4  # type: ignore[index]
            replica.step()
        moved = (parameters()["lm_head.weight"] - weights["lm_head.weight"]).detach().mean(1) / inner.lr
        return float(moved[0]), float(moved[-1])

    assert move_rows(has_joined=False) == pytest.approx((10, 10), rel=0.01)
    frequent, unseen = move_rows(has_joined=True)
    assert 8 < frequent < 10
    assert unseen == pytest.approx(1, abs=0.01)  # The estimate comes from the first step, which is a plain one.
