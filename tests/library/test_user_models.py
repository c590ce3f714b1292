"""Models and optimizers as people write them either work, or are refused with the tensor's name and a remedy."""

from copy import deepcopy
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

import peer
from peer.net.memory_network import MemoryHub, MemoryNetwork
from peer.replica.state import hash_model, state_of
from tests.support.memory_swarm import MemorySwarm
from tests.support.messages import collect_messages
from tests.support.script import Script

RUN = peer.Run("models", rounds=1000, inner_steps=3)


def open_swarm(home: Path) -> peer.Swarm:
    return peer.Swarm(RUN, home, network=MemoryNetwork(MemoryHub(), "ann"))


def with_frozen_pooler(seed: int, dtype: torch.dtype = torch.float32) -> nn.Module:
    torch.manual_seed(seed)
    return nn.ModuleDict({"pooler": nn.Linear(64, 64).to(dtype).requires_grad_(False), "head": nn.Linear(64, 1)})


@pytest.mark.virtual
@pytest.mark.parametrize(("seed", "dtype"), [(0, torch.bfloat16), (0, torch.float16), (1, torch.float32)])
async def test_a_joiner_names_an_unshared_tensor_that_differs_by_more_than_its_dtype(
    tmp_path: Path, seed: int, dtype: torch.dtype
) -> None:
    def start(name: str, model: nn.Module) -> Script:
        script = Script(swarm, name)
        script.model = model
        script.options = {"share_frozen": False}
        script.loss_of = lambda model, _: model.get_submodule("head")(torch.ones(64)).square().sum()
        return script

    swarm = MemorySwarm(tmp_path, RUN)
    messages = collect_messages()
    await (ann := start("ann", with_frozen_pooler(0))).reach(8)
    ben = start("ben", with_frozen_pooler(seed, dtype))
    await ben.until(lambda: ben.events("start"))
    assert (ben.events("start")[0]["how"] == "caught-up") == (seed == 0)
    assert any("'pooler.weight' has other values" in each for each in messages) == (seed != 0)
    await ann.stop()
    await ben.stop()


def test_a_frozen_copy_that_changes_is_named_in_the_first_round(tmp_path: Path) -> None:
    net = nn.Linear(8, 1)
    ema = deepcopy(net).requires_grad_(False)
    model = nn.ModuleDict({"net": net, "ema": ema})

    def train() -> None:
        with open_swarm(tmp_path) as swarm:
            opt = peer.Optimizer(swarm, model, torch.optim.SGD(net.parameters(), lr=0.1))
            for _ in range(3):
                net(torch.ones(8)).backward()
                opt.step()
                ema.weight.data.lerp_(net.weight.data, 0.01)

    with pytest.raises(peer.PeerError, match=r"'ema\.weight' changes.*outside the model"):
        train()


class AdamWScheduleFree(torch.optim.AdamW):
    """Stands in for the optimizer of that name."""


class Wrapper(torch.optim.Optimizer):
    def __init__(self, wrapped: torch.optim.Optimizer) -> None:
        self.wrapped = wrapped
        self.param_groups = wrapped.param_groups


@pytest.mark.parametrize("depth", [0, 2])
def test_an_optimizer_with_its_own_copy_of_the_weights_is_refused(tmp_path: Path, depth: int) -> None:
    model = nn.Linear(2, 2)
    inner: torch.optim.Optimizer = AdamWScheduleFree(model.parameters())
    for _ in range(depth):
        inner = Wrapper(inner)
    with pytest.raises(peer.PeerError, match=r"AdamWScheduleFree keeps its own copy of 'weight'"):
        peer.Optimizer(open_swarm(tmp_path), model, inner)


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_wrappers_at_any_depth_do_not_change_the_state() -> None:
    model = nn.Sequential(nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2)), nn.BatchNorm1d(2))
    wrapped: Any = deepcopy(model)
    compiled: Any = partial(torch.compile, backend="eager")
    wrapped[0][1] = checkpoint_wrapper(compiled(wrapped[0][1]))
    wrapped[1] = checkpoint_wrapper(wrapped[1])
    plain, found = state_of(model), state_of(compiled(wrapped))
    assert list(found.weights) == list(plain.weights) and list(found.buffers) == list(plain.buffers)
    assert hash_model(found) == hash_model(plain)


def test_a_plain_dict_cannot_be_registered(tmp_path: Path) -> None:
    model = nn.Linear(2, 2)
    with open_swarm(tmp_path) as swarm:
        opt = peer.Optimizer(swarm, model, torch.optim.SGD(model.parameters()))
        with pytest.raises(peer.PeerError, match="load_state_dict"):
            opt.register_state("counters", {"seen": 0})  # type: ignore[arg-type]
