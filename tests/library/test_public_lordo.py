"""`peer.LoRDO` as a torch optimizer for any model. Its equations are tested in tests/lm/optim/test_lordo.py."""

from copy import deepcopy
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn, optim
from torch.testing import assert_close

import peer
from peer.net.memory_network import MemoryHub, MemoryNetwork
from tests.support.small_cnn import batch_loss, small_cnn

make_lordo = partial(peer.LoRDO, lr=0.02, low_rank=True, update_interval=3)


def noise(*shape: int, seed: int = 0) -> Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


def train(model: nn.Module, opt: Any, steps: range, scheduler: Any = None) -> list[float]:
    def closure(step: int) -> float:
        opt.zero_grad()
        torch.autograd.backward(loss := batch_loss(model, step))
        return loss.item()

    losses = []
    for step in steps:
        losses.append(opt.step(partial(closure, step)))
        if scheduler is not None:
            scheduler.step()
    return losses


def test_with_identity_bases_it_equals_adamw_with_groups_closures_and_a_scheduler() -> None:
    results = []
    makers: list[Any] = [optim.AdamW, partial(make_lordo, rank=99, update_interval=None)]
    for make in makers:
        model: Any = small_cnn()
        model[0].bias.requires_grad_(False)  # Before BatchNorm, its gradient is only rounding error.
        opt = make(model[:2].parameters(), betas=(0.9, 0.95))
        opt.add_param_group({"params": model[2:].parameters(), "weight_decay": 0.5, "eps": 0.01, "betas": (0.5, 0.6)})
        for state in opt.state.values():
            nn.init.eye_(state["basis"])
        scheduler = optim.lr_scheduler.OneCycleLR(opt, [0.02, 0.05], total_steps=10)  # It also changes β1.
        results.append((torch.tensor(train(model, opt, range(8), scheduler)), model.state_dict()))
    assert_close(*results)


@pytest.mark.parametrize("shape", [(16, 4, 3, 3), (40, 4, 2, 2)], ids=["wide", "tall"])
@pytest.mark.parametrize("layout", [torch.contiguous_format, torch.channels_last])
@pytest.mark.parametrize("low_rank", [None, False])
def test_a_kernel_under_autocast_moves_like_its_matrix(shape: tuple[int, ...], layout: Any, low_rank: Any) -> None:
    kernel = nn.Parameter(noise(*shape).contiguous(memory_format=layout))
    matrix = nn.Parameter(noise(*shape).flatten(1))
    for weight in (kernel, matrix):
        opt = make_lordo([weight], rank=3, low_rank=low_rank)
        for step in range(5):
            weight.grad = noise(*weight.shape, seed=step)
            with torch.autocast("cpu", enabled=weight is kernel):
                opt.step()
    assert_close(kernel.flatten(1), matrix)


@pytest.mark.parametrize(
    ("name", "shape", "low_rank", "basis"),
    [
        (None, (96, 24), None, (24, 2)),
        (None, (48, 4, 3, 3), None, (36, 3)),
        (None, (1000, 24), None, None),
        (None, (1000, 24), True, (24, 2)),
        (None, (10, 24), None, None),
        (None, (96, 24), False, None),
        (None, (96,), True, None),
        ("fc.weight", (96, 24), None, (24, 2)),
        ("embedding.weight", (96, 24), None, None),
    ],
)
def test_which_weights_get_a_basis(name: str | None, shape: tuple[int, ...], low_rank: Any, basis: Any) -> None:
    weight = nn.Parameter(noise(*shape))
    state = peer.LoRDO([(name, weight)] if name else [weight], low_rank=low_rank).state[weight]
    assert (state["basis"].shape if "basis" in state else None) == basis


def test_frozen_and_lazy_weights_have_no_state_until_they_are_trained() -> None:
    model = nn.Sequential(nn.LazyLinear(16, bias=False), nn.Linear(16, 16, bias=False).requires_grad_(False))
    opt = peer.LoRDO(model.parameters())
    assert not opt.state
    model(noise(2, 16))
    model.requires_grad_()(noise(2, 16)).sum().backward()
    opt.step()
    assert ["basis" in each for each in opt.state.values()] == [True, True]


def test_without_a_swarm_the_basis_follows_the_singular_vectors_of_the_gradient() -> None:
    opt = peer.LoRDO([weight := nn.Parameter(noise(24, 32))])
    for seed in (1, 2):
        weight.grad = noise(24, 2, seed=seed) @ noise(2, 32)
        for _ in range(20):
            opt.step()
        basis = opt.state[weight]["basis"]
        left = torch.linalg.svd(weight.grad)[0][:, :2]
        assert_close(basis @ basis.mT, left @ left.mT, rtol=0, atol=0.01)


def test_training_continues_exactly_from_a_state_dict_and_from_a_copy() -> None:
    train(expected := small_cnn(), make_lordo(expected.parameters()), range(10))
    train(model := small_cnn(), first := make_lordo(model.parameters()), range(4))
    second = make_lordo(model.parameters(), lr=9.0, rank=2, seed=1)
    second.load_state_dict(first.state_dict())
    train(model, second, range(4, 7))
    model, third = deepcopy((model, second))
    train(model, third, range(7, 10))
    assert_close(model.state_dict(), expected.state_dict(), rtol=0, atol=0)


def test_in_a_swarm_the_basis_changes_once_per_round_survives_a_restart_and_is_exchanged(tmp_path: Path) -> None:
    run = peer.Run("lordo", rounds=9, inner_steps=4, exchange=peer.ExchangeConfig(rank=2))
    previous = None
    for steps in (range(1, 5), range(5, 9)):
        model = nn.Conv2d(4, 24, 3)
        with peer.Swarm(run, tmp_path, network=MemoryNetwork(MemoryHub(), "ann")) as swarm:
            opt = peer.Optimizer(swarm, model, make_lordo(model.named_parameters()))
            for step in steps:
                model.weight.grad = noise(24, 4, 3, 3, seed=step)
                opt.step()
                basis = opt.state[model.weight]["basis"].clone()
                assert previous is None or torch.equal(basis, previous) == bool(step % 4)
                previous = basis
            assert swarm.node.components is not None
            assert torch.equal(swarm.node.components.replica.bases.current["weight"], basis)


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (partial(peer.LoRDO, rank=2), partial(optim.AdamW, fused=True)),
        (optim.AdamW, partial(peer.LoRDO, rank=2)),
        (partial(peer.LoRDO, rank=2), partial(peer.LoRDO, rank=4)),
        (partial(peer.LoRDO, rank=2), partial(peer.LoRDO, low_rank=False)),
        (partial(optim.SGD, momentum=0.9), optim.AdamW),
    ],
)
def test_a_home_that_is_resumed_with_another_optimizer_keeps_only_its_weights(
    tmp_path: Path, before: Any, after: Any
) -> None:
    expected = nn.Linear(32, 32, bias=False)
    initial = deepcopy(expected)
    for seed, make in enumerate([before, after]):
        model = deepcopy(initial)
        run = peer.Run("switch", rounds=9, inner_steps=4)
        with peer.Swarm(run, tmp_path, network=MemoryNetwork(MemoryHub(), "ann")) as swarm:
            opt = peer.Optimizer(swarm, model, make(model.named_parameters()))
            plain = make(expected.named_parameters())
            plain.update_interval = None
            for each, optimizer in ((model, opt), (expected, plain)):
                each.weight.grad = noise(32, 32, seed=seed)
                optimizer.step()
            swarm.close()
        assert_close(model.weight, expected.weight)


@pytest.mark.parametrize("option", [{"lr": -1}, {"betas": (0.9, 1)}, {"omega": 0}, {"rank": 0.5}, {"eps": 0}])
def test_an_invalid_group_is_refused_and_not_added(option: dict[str, Any]) -> None:
    opt = peer.LoRDO([noise(2)])
    with pytest.raises(peer.PeerError, match=min(option)):
        opt.add_param_group({"params": [noise(2)], **option})
    assert len(opt.param_groups) == 1


def test_half_precision_matrices_and_sparse_gradients_are_refused() -> None:
    with pytest.raises(peer.PeerError, match="autocast"):
        peer.LoRDO(nn.Linear(16, 16).bfloat16().parameters())
    embedding = nn.Embedding(4, 4, sparse=True)
    embedding(torch.tensor([1])).sum().backward()
    with pytest.raises(peer.PeerError, match="sparse=False"):
        peer.LoRDO(embedding.parameters()).step()
