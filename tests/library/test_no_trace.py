"""Pickling, copying, scripting and loading a model behave as they do without peerloom, during and after training."""

import io
import pickle
from collections.abc import Iterator
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn, optim
from torch.optim.swa_utils import AveragedModel
from torch.testing import assert_close

import peer
from peer.net.memory_network import MemoryHub, MemoryNetwork
from peer.system import runtime
from tests.support.memory_swarm import MemorySwarm
from tests.support.messages import collect_messages
from tests.support.script import Script, flatten, take_step

RUN = peer.Run("traces", rounds=4, inner_steps=4, outer=peer.OuterConfig(gain=3))


def build_model(seed: int = 0) -> nn.Module:
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8), nn.Linear(8, 1))


@contextmanager
def wrap(home: Path, model: nn.Module, lr: float = 0.01) -> Iterator[peer.Optimizer]:
    with peer.Swarm(RUN, home, network=MemoryNetwork(MemoryHub(), "ann")) as swarm:
        yield peer.Optimizer(swarm, model, optim.AdamW(model.parameters(), lr=lr))


def train(model: nn.Module, opt: optim.Optimizer, steps: range) -> None:
    for step in steps:
        inputs = torch.randn(16, 8, generator=torch.Generator().manual_seed(step))
        take_step(model, opt, (model(inputs) - inputs[:, :1]).square().mean())


def pickled_copy(value: Any) -> Any:
    return pickle.loads(pickle.dumps(value))  # noqa: S301


def describe(model: nn.Module) -> list[str]:
    """List the attributes and hooks of all modules and tensors, without the tensors' values."""
    modules = [dict(vars(module)) for module in model.modules()]
    for attributes in modules:
        attributes["_parameters"] = list(attributes["_parameters"])
        attributes["_buffers"] = list(attributes["_buffers"])
    tensors = [
        (type(each), vars(each), bool(each._backward_hooks or each._post_accumulate_grad_hooks))
        for each in model.state_dict(keep_vars=True).values()
    ]
    return [repr(each) for each in (*modules, *tensors)]


def assert_behaves_like_a_plain_model(model: nn.Module) -> None:
    assert describe(model) == describe(build_model())
    torch.save(model, file := io.BytesIO())
    with torch.serialization.safe_globals([nn.Sequential, nn.Linear, nn.BatchNorm1d]):
        loaded = torch.load(io.BytesIO(file.getvalue()), weights_only=True)
    for copy in (loaded, pickled_copy(model), deepcopy(model), AveragedModel(model).module):
        assert describe(copy) == describe(model)
        assert_close(copy.state_dict(), model.state_dict())
    model.load_state_dict(loaded.state_dict())


def test_a_model_has_no_trace_of_the_swarm_before_during_and_after_training(tmp_path: Path) -> None:
    with wrap(tmp_path, model := build_model()) as opt:
        assert_behaves_like_a_plain_model(model)
        train(model, opt, range(6))
        assert_behaves_like_a_plain_model(model)
        train(model, opt, range(6, 16))
    assert_behaves_like_a_plain_model(model)


@pytest.mark.slow
def test_a_model_can_be_exported_and_compiled_during_training(tmp_path: Path) -> None:
    with wrap(tmp_path, model := build_model()) as opt:
        train(model, opt, range(6))
        inputs = torch.randn(4, 8)
        exported = torch.export.export(model.eval(), (inputs,)).module()
        for other in (exported, torch.compile(model, backend="eager", fullgraph=True)):
            assert_close(other(inputs), model(inputs))


def test_a_copy_of_the_optimizer_or_the_scheduler_is_one_of_the_wrapped_object(tmp_path: Path) -> None:
    with wrap(tmp_path, model := build_model()) as opt:
        scheduler = peer.Scheduler(opt, optim.lr_scheduler.StepLR(opt, 2), total_steps=16)
        train(model, opt, range(6))
        scheduler.step()
        saved: Any = {"model": model, "opt": opt, "scheduler": scheduler}
        assert b"peer" not in pickle.dumps(saved)
        for copy in (pickled_copy(saved), deepcopy(saved)):
            assert type(copy["opt"]) is optim.AdamW and copy["scheduler"].optimizer is copy["opt"]
            assert copy["scheduler"].last_epoch == 6
            assert_close(copy["opt"].state_dict()["state"], opt.state_dict()["state"])
            train(copy["model"], copy["opt"], range(1))


def test_weights_that_are_loaded_for_an_evaluation_and_restored_do_not_affect_training(tmp_path: Path) -> None:
    messages = collect_messages()
    with wrap(tmp_path / "a", expected := build_model()) as opt:
        train(expected, opt, range(16))
    with wrap(tmp_path / "b", model := build_model()) as opt:
        for step in range(16):
            own = deepcopy(model.state_dict())
            model.load_state_dict(build_model(1).state_dict())
            model.load_state_dict(own)
            train(model, opt, range(step, step + 1))
    assert_close(model.state_dict(), expected.state_dict(), rtol=0, atol=0)
    assert not [each for each in messages if "overwritten" in each]


def test_training_continues_from_loaded_weights_without_amplifying_the_jump(tmp_path: Path) -> None:
    messages = collect_messages()
    with wrap(tmp_path, model := build_model(), lr=0.0) as opt:
        train(model, opt, range(3))
        model.load_state_dict(build_model(1).state_dict())
        train(model, opt, range(3, 16))
    assert_close(flatten(model), flatten(build_model(1)))
    assert sum("overwritten '0.weight'" in each for each in messages) == 1


def test_weights_that_are_loaded_before_the_first_step_are_refused_and_not_saved(tmp_path: Path) -> None:
    with wrap(tmp_path, trained := build_model()) as opt:
        train(trained, opt, range(6))

    def load_and_train(model: nn.Module) -> None:
        with wrap(tmp_path, model) as opt:
            model.load_state_dict(build_model().state_dict())
            train(model, opt, range(1))

    with pytest.raises(peer.PeerError, match="before creating"):
        load_and_train(build_model())
    with wrap(tmp_path, model := build_model()):
        assert_close(model.state_dict(), trained.state_dict())


class LateLoader(Script):
    """A script that loads weights after it has joined, and then needs a long time for its first step."""

    def main(self) -> bool:
        opt = peer.Optimizer(self.swarm, self.model, optim.AdamW(self.model.parameters()))
        self.model.load_state_dict({name: 1.01 * each for name, each in self.model.state_dict().items()})
        runtime.sleep(30)
        with pytest.raises(peer.PeerError, match="before creating"):
            opt.step()
        self.swarm.close()
        return True


@pytest.mark.virtual
async def test_weights_that_are_loaded_before_the_first_step_reach_no_other_peer(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, replace(RUN, rounds=1000, inner_steps=None, round_seconds=10))
    await (ann := Script(swarm, "ann")).reach(1)
    assert await LateLoader(swarm, "ben").result
    await swarm.stop()
    assert ann.events("skip") and not ann.events("exchange")
