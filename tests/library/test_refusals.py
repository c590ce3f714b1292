"""Whole swarms of scripts: healthy members are hardly ever refused, and faulty ones are refused and named."""

import re
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from torch import Tensor, nn

import peer
from peer.averaging.gate import FIRST_REFUSAL_ROUNDS
from tests.support.learner import Learner, regression_loss
from tests.support.letter_swarm import MAX_REFUSED, REFUSALS
from tests.support.memory_swarm import MemorySwarm
from tests.support.script import Script, flatten

pytestmark = [pytest.mark.virtual, pytest.mark.slow]

RUN = peer.Run("refusals", rounds=20, round_seconds=16, exchange=peer.ExchangeConfig(per_round=12))
NAMES = ("ann", "ben", "cat", "dan", "fay", "gus", "hal", "ida")


def named_by(scripts: Sequence[Script]) -> set[str]:
    """Return the peers that the scripts' alarms have named."""
    details = " ".join(alarm["detail"] for each in scripts for alarm in each.alarms("distrust"))
    return set(re.findall(r"peer (\w+) is distrusted", details))


async def assert_hardly_any_refusals(swarm: MemorySwarm, scripts: Sequence[Script]) -> None:
    verdicts = await swarm.end()
    applied = sum(len(each.events("exchange")) for each in scripts)
    refused = sum(skip["reason"] in REFUSALS for each in scripts for skip in each.events("skip"))
    assert refused < MAX_REFUSED * (applied + refused)
    assert not named_by(scripts)
    assert all(verdicts.values())


# ---------------------------------------------------------------- healthy swarms


async def test_a_swarm_with_few_sweeps_refuses_hardly_any_exchanges(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, replace(RUN, peers=8, exchange=peer.ExchangeConfig(per_round=1)))
    scripts = [Learner(swarm, name) for name in NAMES]
    await scripts[0].reach(RUN.rounds)
    slices = sum(event["slices"] for each in scripts for event in each.events("exchange"))
    assert slices / len(scripts) < 12 * scripts[0].node.averager.pacer.slices
    await assert_hardly_any_refusals(swarm, scripts)


async def test_a_swarm_with_unequal_speeds_and_connections_refuses_hardly_any_exchanges(tmp_path: Path) -> None:
    step_s = (0.2, 0.5, 1, 1, 4, 8)
    up_bits_per_s = (20e6, 20e6, 20e3, 5e3, 20e6, 20e6)
    swarm = MemorySwarm(tmp_path, replace(RUN, peers=len(step_s)))
    await assert_hardly_any_refusals(
        swarm, [Learner(swarm, *each) for each in zip(NAMES, step_s, up_bits_per_s, strict=False)]
    )


@pytest.mark.parametrize("peers", [2, 6])
async def test_a_swarm_that_takes_many_steps_on_each_batch_refuses_hardly_any_exchanges(
    tmp_path: Path, peers: int
) -> None:
    """As in PPO, a peer's own weights fit its current batch better than those of any partner."""
    swarm = MemorySwarm(tmp_path, replace(RUN, peers=peers))
    scripts = [Learner(swarm, name) for name in NAMES[:peers]]
    for each in scripts:
        each.steps_per_batch = 16
    await assert_hardly_any_refusals(swarm, scripts)


async def test_three_equal_peers_whose_offers_collide_in_a_cycle_do_not_keep_colliding(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, replace(RUN, peers=3, exchange=replace(RUN.exchange, per_round=32)))
    scripts = [Learner(swarm, name, up_bits_per_s=50e3) for name in NAMES[:3]]
    await scripts[0].reach(4)
    await swarm.stop()
    assert all({event["round"] for event in each.events("exchange")} >= {1, 2, 3} for each in scripts)


@pytest.mark.parametrize("peers", [2, 6])
async def test_a_tensor_that_a_loss_spike_has_driven_apart_is_averaged_again(tmp_path: Path, peers: int) -> None:
    swarm = MemorySwarm(tmp_path, replace(RUN, peers=peers, exchange=replace(RUN.exchange, per_round=32)))
    ann, ben, *_ = (Learner(swarm, name, up_bits_per_s=50e3) for name in NAMES[:peers])
    await ann.reach(2)
    await swarm.between_steps("ben", lambda state: state.weights["0.bias"].detach().add_(0.4))
    await ann.reach(RUN.rounds // 2)
    apart = ann.model.state_dict()["0.bias"] - ben.model.state_dict()["0.bias"]
    await swarm.stop()
    assert any(skip["reason"] == "far" for skip in ben.events("skip"))
    assert apart.abs().mean() < 0.02


class Friend(Learner):
    """A script whose weights are pulled toward a target of its own, with SGD."""

    def __init__(self, swarm: MemorySwarm, name: str, target: Tensor) -> None:
        super().__init__(swarm, name)
        self.loss_of = lambda model, seed: sum_of_squares(model, target) / 2

    def create_optimizer(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.model.parameters(), lr=0.02)


def sum_of_squares(model: nn.Module, target: Tensor) -> Tensor:
    return (nn.utils.parameters_to_vector(model.parameters()) - target).square().sum()


async def test_the_friend_whose_data_differs_has_a_fair_share_of_the_model(tmp_path: Path) -> None:
    """The optimum is the mean of the three targets, so each has a share of one third."""
    swarm = MemorySwarm(tmp_path, replace(RUN, peers=3, exchange=replace(RUN.exchange, non_iid=True)))
    common, other, noise = 0.1 * torch.randn(3, 12_560, generator=torch.Generator().manual_seed(0))
    targets = {"ann": common + noise / 20, "ben": common - noise / 20, "cat": other}
    scripts = [Friend(swarm, name, target) for name, target in targets.items()]
    await assert_hardly_any_refusals(swarm, scripts)
    share = (scripts[0].weights - common) @ (other - common) / (other - common).square().sum()
    assert 0.3 <= share <= 0.37


# ---------------------------------------------------------------- faulty members


def overwrite(script: Learner, weights: Callable[[], Tensor]) -> None:
    """Make a fault overwrite the weights after each step."""

    def write() -> None:
        sizes = [each.numel() for each in script.model.parameters()]
        for parameter, values in zip(script.model.parameters(), torch.split(weights(), sizes), strict=True):
            parameter.detach().copy_(values.view_as(parameter))

    script.after_step = write


def send_nan(script: Learner, initial: Tensor) -> None:
    """A peer notices NaN in its own weights by itself, so this fault corrupts only what it sends."""
    view = script.node.averager.view
    read = view.read
    view.norm = lambda recompute=False: float(initial.norm())  # type: ignore[method-assign]
    view.read = lambda function, has_buffers=False: read(function) * torch.nan  # type: ignore[method-assign]


def hold_garbage(script: Learner, initial: Tensor) -> None:
    overwrite(script, lambda: initial.std() * torch.randn_like(initial))


def return_to_stale_weights(script: Learner, initial: Tensor) -> None:
    overwrite(script, lambda: initial + 1e-3 * torch.randn_like(initial))  # They are not frozen.


def freeze_weights(script: Learner, initial: Tensor) -> None:
    weights = flatten(script.model)
    overwrite(script, lambda: weights)


def ascend_gradient(script: Learner, initial: Tensor) -> None:
    script.loss_of = lambda model, seed: -regression_loss(model, seed)


@pytest.mark.parametrize("fault", [send_nan, hold_garbage, return_to_stale_weights, freeze_weights, ascend_gradient])
async def test_a_faulty_member_is_refused_and_named(tmp_path: Path, fault: Callable[[Learner, Tensor], None]) -> None:
    # A harmful partner is named at its second verdict, for which its first refusal must have run out.
    rounds = RUN.rounds + FIRST_REFUSAL_ROUNDS * (fault is ascend_gradient)
    swarm = MemorySwarm(tmp_path, replace(RUN, peers=5, rounds=rounds))
    *healthy, eve = (Learner(swarm, name) for name in (*NAMES[:4], "eve"))
    initial = flatten(eve.model)
    await eve.reach(1)
    fault(eve, initial)
    strayed = set[str]()

    def watch() -> bool:
        strayed.update(each.name for each in healthy if each.node.averager.has_strayed)
        return healthy[0].round >= rounds - 1

    await swarm.until(watch)
    late = [event["partner"] for each in healthy for event in each.events("exchange") if event["round"] >= 10]
    await swarm.stop()
    assert named_by(healthy) == {"eve"}
    assert late.count("eve") < 0.1 * len(late)  # An equal partner has 25%.
    assert not strayed
