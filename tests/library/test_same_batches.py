"""Peers that train on the same batches are told so, and no others are."""

import asyncio
import warnings
from collections.abc import Callable
from pathlib import Path

import pytest
import torch
from torch import Tensor, nn

import peer
from peer.replica.batch_fingerprint import MAX_STEPS, BatchFingerprint
from peer.system import runtime
from tests.support.memory_swarm import MemorySwarm
from tests.support.script import STEP_S, Script, take_step

RUN = peer.Run("batches", rounds=5, round_seconds=5, exchange=peer.ExchangeConfig(per_round=2))


def find_global_hooks() -> set[int]:
    return set(nn.modules.module._global_forward_pre_hooks)


class Seeded(Script):
    """Draws its batches with the seed that `choose_seed` returns."""

    choose_seed: Callable[[peer.Optimizer], int]

    def main(self) -> bool:
        self.model = nn.Linear(4, 1)
        opt = peer.Optimizer(self.swarm, self.model, torch.optim.SGD(self.model.parameters(), lr=0.01))
        generator = torch.Generator().manual_seed(self.choose_seed(opt))
        while not opt.finished:
            runtime.sleep(STEP_S)
            inputs = torch.randn(8, 4, generator=generator)
            take_step(self.model, opt, (self.model(inputs) - inputs[:, :1]).square().mean())
        return opt.finish()


@pytest.mark.virtual
@pytest.mark.parametrize(
    ("choose_seed", "warned"), [(lambda opt: 1337, 2), (lambda opt: opt.seed, 0)], ids=["fixed", "mended"]
)
async def test_a_fixed_seed_is_noticed_in_the_first_rounds_of_a_late_joiner(
    tmp_path: Path, choose_seed: Callable[[peer.Optimizer], int], warned: int
) -> None:
    hooks = find_global_hooks()
    swarm = MemorySwarm(tmp_path, RUN)
    for name in ("ann", "ben"):
        script = Seeded(swarm, name)
        script.choose_seed = choose_seed
        await asyncio.sleep(8)
    await script.reach(4)
    assert sum("same batches" in each and "manual_seed(opt.seed)" in each for each in swarm.messages) == warned
    assert all((await swarm.end()).values())
    assert find_global_hooks() <= hooks


class KeywordModel(nn.Module):
    """A model that is called as those of transformers are."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(4, 1)

    def forward(self, inputs: Tensor) -> Tensor:
        return self.layer(inputs).sum()  # type: ignore[no-any-return]


def identify(model: nn.Module, call: Callable[[Tensor], Tensor], seed: int, steps_per_batch: int = 1) -> int:
    fingerprint = BatchFingerprint(model)
    filters = list(warnings.filters)
    hooks = find_global_hooks()
    for step in range(MAX_STEPS):
        with torch.no_grad():
            model(torch.randn(3, 4))  # as in a rollout or a validation
        call(torch.randn(8, 4, generator=torch.Generator().manual_seed(seed + step // steps_per_batch)))
        fingerprint.count_step()
    assert find_global_hooks() <= hooks and warnings.filters == filters
    return fingerprint.value


@pytest.mark.parametrize("steps_per_batch", [1, 16])
def test_the_fingerprint_depends_only_on_the_training_batches(steps_per_batch: int) -> None:
    values = []
    for seed in (0, 0, 100):
        model = KeywordModel()
        values.append(identify(model, lambda inputs: model(inputs=inputs), seed, steps_per_batch))  # noqa: B023
    assert 0 != values[0] == values[1] != values[2]


def test_an_input_that_never_changes_identifies_nothing() -> None:
    model = KeywordModel()
    assert identify(model, model, 0, steps_per_batch=MAX_STEPS) == 0


@pytest.mark.slow
def test_a_compiled_model_is_identified_without_a_warning_or_another_compilation() -> None:
    graphs = []

    def backend(graph: torch.fx.GraphModule, _: object) -> torch.fx.GraphModule:
        graphs.append(graph)
        return graph

    model = KeywordModel()
    compiled = torch.compile(model, backend=backend, fullgraph=True)
    compiled(torch.randn(8, 4))
    assert identify(model, compiled, 0) == identify(model, model, 0) != 0
    assert len(graphs) == 1
