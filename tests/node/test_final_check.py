"""A model that training has ruined is never a success, also when the script is run again."""

import asyncio
import re
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import peer
from peer.monitoring.status import DEGRADED, fold
from peer.system import runtime
from tests.support.memory_swarm import MemorySwarm
from tests.support.messages import collect_messages
from tests.support.script import STEP_S, Script

pytestmark = pytest.mark.virtual

RUN = peer.Run("final-check", rounds=8, inner_steps=1)


class Curve(Script):
    """A script whose only weight is its loss, which is `initial` at first and then follows a list."""

    def __init__(
        self, swarm: MemorySwarm, losses: list[float], has_eval_fn: bool = True, name: str = "ann", initial: float = 4.0
    ) -> None:
        super().__init__(swarm, name)
        self._initial = initial
        self._losses = losses
        self._has_eval_fn = has_eval_fn
        self.before_step: Callable[[int], None] = lambda round: None

    def main(self) -> bool:
        loss = nn.Parameter(torch.tensor([self._initial]))
        model = nn.ParameterDict({"loss": loss})
        eval_fn = loss.item if self._has_eval_fn else None
        opt = peer.Optimizer(self.swarm, model, torch.optim.SGD([loss], lr=1.0), eval_fn=eval_fn)
        while not opt.finished:
            runtime.sleep(STEP_S)
            self.before_step(opt.progress.round)
            loss.grad = loss.detach() - self._losses[opt.progress.round]
            opt.step(loss=self._losses[opt.progress.round])
        return opt.finish()


@pytest.mark.parametrize(
    ("early", "late", "non_iid", "has_eval_fn", "verdict"),
    [
        (2.0, 2.3, False, True, "one-model"),
        (2.0, 3.0, False, True, "degraded"),
        (2.0, 3.0, True, True, "one-model"),
        (2.0, 5.0, True, True, "degraded"),
        (5.0, 5.0, False, True, "degraded"),
        (2.0, 3.0, False, False, "one-model"),
        (2.0, 900.0, False, False, "degraded"),
    ],
)
async def test_a_final_model_that_is_far_worse_than_an_earlier_one_is_no_success(
    tmp_path: Path, early: float, late: float, non_iid: bool, has_eval_fn: bool, verdict: str
) -> None:
    messages = collect_messages()
    swarm = MemorySwarm(tmp_path, replace(RUN, exchange=peer.ExchangeConfig(non_iid=non_iid)))
    for _ in range(2):
        ann = Curve(swarm, [early] * 5 + [late] * 3, has_eval_fn)
        assert (await ann.result, ann.verdict) == (verdict == "one-model", verdict)
        stopped = fold(swarm.events("ann")).stopped
        assert (stopped is not None and stopped.detail == DEGRADED) == (verdict == "degraded")
    if verdict == "degraded" and has_eval_fn and early < late:
        files = re.findall(r"load '(.*)'.*--checkpoint best", "\n".join(messages))
        assert [load_file(each)["weights/loss"].item() for each in files] == [early, early]


async def test_a_final_model_is_not_compared_with_initial_weights_that_the_run_never_had(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, replace(RUN, inner_steps=None, round_seconds=10))
    ann = Curve(swarm, [3.0] * 8)
    await asyncio.sleep(25)
    ben = Curve(swarm, [3.0] * 8, name="ben", initial=1.0)
    assert [(await each.result, each.verdict) for each in (ann, ben)] == [(True, "one-model")] * 2


@pytest.mark.parametrize("is_replaced", [False, True])
async def test_a_jump_of_the_training_loss_raises_an_alarm_unless_the_model_was_replaced(
    tmp_path: Path, is_replaced: bool
) -> None:
    def replace_model(round: int) -> None:
        if is_replaced and round == 5 and (parts := ann.swarm.node.components):
            parts.replacer.replace_state(parts.replica.capture())

    ann = Curve(MemorySwarm(tmp_path, RUN), [2.0] * 5 + [11.0, 10.0, 2.0], has_eval_fn=False)
    ann.before_step = replace_model
    assert await ann.result
    alarms = [each["on"] for each in ann.events("alarm") if each["what"] == "loss-explosion"]
    assert alarms == ([] if is_replaced else [True, False])
