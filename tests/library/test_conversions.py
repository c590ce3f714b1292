"""A script may convert its model to half precision for a validation. That only postpones what other threads do."""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from torch import Tensor, nn
from torch.testing import assert_close

import peer
from peer.errors import ProtocolError
from peer.net.memory_network import MemoryHub, MemoryNetwork
from peer.replica.state import State
from peer.replica.weights_lock import WeightsLock
from peer.replica.weights_view import WeightsView
from peer.system import runtime
from tests.support.memory_swarm import MemorySwarm, saved_state
from tests.support.messages import collect_messages
from tests.support.script import Script, flatten, take_step

RUN = peer.Run("halves", rounds=3, round_seconds=10, exchange=peer.ExchangeConfig(per_round=4, max_lag=100))
DTYPES = [torch.float16, torch.bfloat16]


def build_model() -> nn.Module:
    """Return a model with trained and frozen parameters, and with averaged and constant buffers."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 16).requires_grad_(False), nn.BatchNorm1d(16), nn.Linear(16, 8))
    model.register_buffer("table", torch.randn(8))
    return model


def loss_of(model: nn.Module, seed: int) -> Tensor:
    inputs = torch.randn(16, 8, generator=torch.Generator().manual_seed(seed)).to(next(model.parameters()).dtype)
    return nn.functional.mse_loss(model(inputs), inputs)


class Validating(Script):
    """Spends `pause_s` in `dtype` after every fifth step."""

    dtype = torch.float32
    pause_s = 5

    def main(self) -> bool:
        self.model = build_model()
        opt = peer.Optimizer(self.swarm, self.model, torch.optim.AdamW(self.model.parameters(), lr=0.01))
        while not opt.finished:
            runtime.sleep(0.5)
            take_step(self.model, opt, loss_of(self.model, self.seed + self.steps))
            self.steps += 1
            if self.steps % 5 == 0 and not opt.finished:
                self.validate(opt)
        return opt.finish()

    def validate(self, opt: peer.Optimizer) -> None:
        self.model.to(self.dtype).eval()
        for _ in range(self.pause_s):
            runtime.sleep(1)
            loss_of(self.model, 0)
            if self.polls:
                opt.poll()
        self.model.float().train()


def assert_nobody_is_blamed(swarm: MemorySwarm) -> None:
    events = [each for name in swarm.peers for each in swarm.events(name)]
    assert not [each for each in events if each["event"] == "alarm" and each["what"] in ("error", "distrust")]
    assert not [each for each in events if each["event"] == "skip" and each["reason"] in ("error", "malformed")]
    assert not [each for each in swarm.messages if "unexpectedly" in each or "change during training" in each]


@pytest.mark.virtual
@pytest.mark.parametrize(
    ("dtype", "polls"), [(torch.float16, False), pytest.param(torch.bfloat16, True, marks=pytest.mark.slow)]
)
async def test_peers_that_validate_in_half_precision_end_on_one_model(
    tmp_path: Path, dtype: torch.dtype, polls: bool
) -> None:
    swarm = MemorySwarm(tmp_path, replace(RUN, peers=3))
    ann, ben, _ = scripts = [Validating(swarm, name) for name in ("ann", "ben", "cat")]
    ann.dtype = ben.dtype = dtype
    ann.polls = polls
    ben.pause_s = 3
    assert all((await swarm.end()).values())
    assert_nobody_is_blamed(swarm)
    assert any("converted" in each["detail"] for each in ann.events("skip")) and ann.events("exchange")
    for each in scripts:
        for name in ("0.weight", "table"):
            assert torch.equal(each.model.state_dict()[name], build_model().state_dict()[name])


class Resting(Script):
    """Takes steps of length zero, so that only exchanges move its weights, and converts the model on request."""

    dtype = torch.float32

    def main(self) -> bool:
        opt = peer.Optimizer(self.swarm, self.model, torch.optim.SGD(self.model.parameters(), lr=0.0))
        while not opt.finished:
            runtime.sleep(1)
            opt.step()
            exact = [each.data for each in self.model.parameters()]
            while self.dtype != torch.float32:
                self.model.to(self.dtype)
                runtime.sleep(1)
                opt.poll()
            for parameter, values in zip(self.model.parameters(), exact, strict=True):
                parameter.data = values  # `float()` without its rounding, which is the script's own change of the mean
        return opt.finish()


@pytest.mark.virtual
async def test_the_mean_is_preserved_whenever_the_conversions_happen(tmp_path: Path) -> None:
    exchange = replace(RUN.exchange, equal_weights=True, non_iid=True)
    swarm = MemorySwarm(tmp_path, replace(RUN, rounds=1000, peers=2, exchange=exchange, outer=peer.OuterConfig(gain=1)))
    ann, ben = scripts = [Resting(swarm, name) for name in ("ann", "ben")]
    await swarm.until(lambda: ann.events("exchange"))
    await asyncio.sleep(5)
    for parameter in ann.model.parameters():
        parameter.data.mul_(1.2 if parameter.requires_grad else 1.0)
    mean = (ann.weights + ben.weights) / 2
    distance = (ann.weights - ben.weights).norm()
    for turn in range(8):
        scripts[turn % 2].dtype = DTYPES[turn // 4]
        await asyncio.sleep(3.3)
        scripts[turn % 2].dtype = torch.float32
        await asyncio.sleep(2.1)
    await swarm.stop()
    assert (ann.weights - ben.weights).norm() < distance / 10
    assert_close((ann.weights + ben.weights) / 2, mean, rtol=0, atol=1e-6)
    assert_nobody_is_blamed(swarm)


@pytest.mark.virtual
async def test_a_joiner_waits_until_its_donor_has_converted_the_model_back(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, replace(RUN, rounds=1000))
    await (ann := Resting(swarm, "ann")).reach(2)
    ann.dtype = torch.bfloat16
    await asyncio.sleep(2)
    ben = Resting(swarm, "ben")
    await asyncio.sleep(30)
    assert not ben.events("start")
    ann.dtype = torch.float32
    await ben.until(lambda: ben.events("start"))
    assert ben.events("start")[0]["how"] == "caught-up"
    await swarm.stop()
    assert_nobody_is_blamed(swarm)


def open_swarm(home: Path) -> peer.Swarm:
    return peer.Swarm(peer.Run("halves", rounds=3, inner_steps=2), home, network=MemoryNetwork(MemoryHub(), "ann"))


def train(
    swarm: peer.Swarm, model: nn.Module, steps: int, eval_fn: Callable[[], Tensor] | None = None
) -> peer.Optimizer:
    opt = peer.Optimizer(swarm, model, torch.optim.AdamW(model.parameters()), eval_fn=eval_fn)
    for step in range(steps):
        take_step(model, opt, loss_of(model, step))
    return opt


@pytest.mark.parametrize("ending", ["close", "finish", "block"])
def test_a_peer_that_ends_in_half_precision_saves_float32_and_leaves_the_model_as_it_is(
    tmp_path: Path, ending: str
) -> None:
    with open_swarm(tmp_path / "ann") as swarm:
        opt = train(swarm, model := build_model(), 3)
        expected = flatten(model.half())
        if ending == "close":
            swarm.close()
        elif ending == "finish":
            assert opt.finish()
    assert_close(flatten(model), expected, rtol=0, atol=0)
    assert {each.dtype for each in model.state_dict().values()} == {torch.float16, torch.int64}
    saved = saved_state(MemorySwarm(tmp_path, swarm.run), "ann")
    assert saved.step == 3 and {each.dtype for each in saved.weights.values()} == {torch.float32}
    assert_close(saved.weights["2.weight"], model.state_dict()["2.weight"].float(), rtol=0, atol=0)


def test_eval_fn_may_convert_the_model(tmp_path: Path) -> None:
    def validate() -> Tensor:
        loss = loss_of(model.bfloat16(), 0)
        model.float()
        return loss

    messages = collect_messages()
    with open_swarm(tmp_path) as swarm:
        opt = train(swarm, model := build_model(), 6, validate)
        assert opt.finish()
    assert torch.equal(model.state_dict()["0.weight"], build_model().state_dict()["0.weight"])
    assert not [each for each in messages if "change during training" in each]


@pytest.mark.parametrize("change", [torch.float16, "meta"])
def test_a_read_is_unaffected_by_a_conversion_in_its_middle_and_the_next_one_is_postponed(
    change: torch.dtype | str,
) -> None:
    weight = nn.Parameter(torch.ones(4))
    view = WeightsView(State({"w": weight}), WeightsLock())
    with view.computing():
        alias = view.read(lambda weights: weights["w"])
        torch.utils.swap_tensors(weight, nn.Parameter(weight.data.to(change)))  # type: ignore[no-untyped-call]
        assert_close(alias, torch.ones(4))
        with pytest.raises(ProtocolError, match="converted") as refusal:
            view.read(lambda weights: weights["w"])
    assert refusal.value.reason == "busy"
