"""A loop with uneven steps trains like one whose steps are even and as long on average."""

from dataclasses import replace
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

import pytest
import torch

import peer
from peer.system import runtime
from tests.support.learner import Learner, regression_loss
from tests.support.memory_swarm import MemorySwarm
from tests.support.script import take_step

pytestmark = [pytest.mark.virtual, pytest.mark.slow]

RUN = peer.Run("uneven", rounds=16, round_seconds=8, peers=4, exchange=peer.ExchangeConfig(per_round=4))
STEP_S = 0.25
QUICK_STEP_S = 0.01


class Result(NamedTuple):
    """Means over the peers, and over the second half of the run."""

    steps: float
    lag_steps: float
    step_size: float
    loss: float


class BurstyLearner(Learner):
    """A script that takes `burst` quick steps after each wait, during which it may poll."""

    def __init__(self, swarm: MemorySwarm, name: str, burst: int, polls: bool) -> None:
        super().__init__(swarm, name)
        self.burst = burst
        self.polls = polls
        self.settings: list[tuple[float, float]] = []

    def main(self) -> bool:
        opt = peer.Optimizer(self.swarm, self.model, self.create_optimizer())
        while not opt.finished:
            for _ in range(0 if self.steps % self.burst else self.burst):
                runtime.sleep(STEP_S - QUICK_STEP_S)
                if self.polls:
                    opt.poll()
            runtime.sleep(QUICK_STEP_S)
            take_step(self.model, opt, regression_loss(self.model, self.seed + self.steps))
            self.steps += 1
            if opt.completed > 0.5:
                outer = self.node.replica.outer
                self.settings.append((outer.lag_steps, outer.gain * outer.lr_scale))
        return opt.finish()


async def train(folder: Path, run: peer.Run, burst: int, polls: bool = False) -> Result:
    swarm = MemorySwarm(folder / str(burst), run)
    scripts = [BurstyLearner(swarm, name, burst, polls) for name in ("ann", "ben", "cat", "dan")]
    assert all((await swarm.end()).values())
    assert not [alarm for each in scripts for alarm in each.events("alarm") if alarm["what"] != "waiting"]
    lag_steps, step_size = map(fmean, zip(*(each for script in scripts for each in script.settings), strict=True))
    with torch.no_grad():
        loss = float(regression_loss(scripts[0].model, seed=0, size=4096))
    return Result(fmean(each.steps for each in scripts), lag_steps, step_size, loss)


async def test_uneven_steps_give_the_lag_the_step_size_and_the_loss_of_even_ones(tmp_path: Path) -> None:
    even = await train(tmp_path, RUN, burst=1)
    host_runs_ahead = await train(tmp_path, RUN, burst=10)
    waits_for_rollouts = await train(tmp_path, RUN, burst=50, polls=True)  # A rollout outlasts a round.
    for uneven in (host_runs_ahead, waits_for_rollouts):
        assert (uneven.steps, uneven.step_size) == pytest.approx((even.steps, even.step_size), rel=0.15)
        # Slices stay reserved during a wait, so more offers are declined, and sweeps really take somewhat longer.
        assert uneven.lag_steps == pytest.approx(even.lag_steps, rel=0.2)
        assert uneven.loss == pytest.approx(even.loss, rel=0.02)


async def test_a_throttled_loop_takes_as_many_uneven_steps_as_even_ones(tmp_path: Path) -> None:
    run = replace(RUN, rounds=8, exchange=peer.ExchangeConfig(per_round=4, non_iid=True, max_steps_per_sweep=6))
    even = await train(tmp_path, run, burst=1)
    uneven = await train(tmp_path, run, burst=5)
    assert even.steps < 0.75 * run.rounds * 8 / STEP_S
    assert uneven.steps == pytest.approx(even.steps, rel=0.15)
