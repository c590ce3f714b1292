"""A peer that has really strayed gets the swarm's model back, and costs the others nothing."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest
import torch

import peer
from peer.system import runtime
from tests.library.test_refusals import NAMES, RUN
from tests.support.learner import Learner, regression_loss
from tests.support.memory_swarm import MemorySwarm

pytestmark = [pytest.mark.virtual, pytest.mark.slow]


def scramble(script: Learner) -> None:
    for parameter in script.model.parameters():
        parameter.detach().normal_(std=float(parameter.detach().std()))


def adoptions(script: Learner) -> list[str]:
    return [each["reason"] for each in script.events("state-decision") if each["replaced"]]


@pytest.mark.parametrize(
    ("peers", "can_measure", "reason"), [(4, False, "strayed"), (4, True, "strayed"), (2, True, "rejected")]
)
async def test_a_peer_whose_weights_were_scrambled_downloads_those_of_the_others(
    tmp_path: Path, peers: int, can_measure: bool, reason: str
) -> None:
    swarm = MemorySwarm(tmp_path, replace(RUN, rounds=12, peers=peers))
    *healthy, eve = scripts = [Learner(swarm, name) for name in NAMES[:peers]]
    for each in scripts if can_measure else ():
        each.options["eval_fn"] = lambda model=each.model: regression_loss(model, 0, size=256)
    await eve.reach(6)
    with torch.no_grad():
        before = regression_loss(eve.model, 1, size=4096)
    scramble(eve)
    assert all((await swarm.end()).values())
    assert adoptions(eve) == [reason] and not any(map(adoptions, healthy))
    assert regression_loss(eve.model, 1, size=4096) < 1.03 * before  # The loss has reached a plateau.


@pytest.mark.parametrize("peers", [2, 3])
async def test_a_fault_that_no_download_cures_costs_each_peer_at_most_one(tmp_path: Path, peers: int) -> None:
    swarm = MemorySwarm(tmp_path, replace(RUN, peers=peers, exchange=replace(RUN.exchange, per_round=4)))
    *healthy, eve = scripts = [Learner(swarm, name) for name in NAMES[:peers]]
    for each in scripts:
        each.options["eval_fn"] = lambda model=each.model: regression_loss(model, 0, size=256)
    await eve.reach(3)
    eve.after_step = lambda: scramble(eve)
    await healthy[0].reach(RUN.rounds - 2)
    downloads = [[event["reason"] for event in each.events("state-decision")] for each in scripts]
    await swarm.stop()
    *others, own = ([reason for reason in each if reason != "more-work"] for each in downloads)
    assert len(own) == 1 and all(len(each) <= 1 for each in others)
    assert not any(map(adoptions, healthy))


class ReportingLearner(Learner):
    """Passes its training loss to the optimizer, but has no validation loss."""

    def main(self) -> bool:
        opt = peer.Optimizer(self.swarm, self.model, self.create_optimizer())
        while not opt.finished:
            runtime.sleep(self.step_s)
            opt.zero_grad()
            torch.autograd.backward(loss := self.loss_of(self.model, self.seed + self.steps))
            opt.step(loss=loss)
            self.steps += 1
        return opt.finish()


# Each peer is scrambled once, because one of them had the lower loss before.
@pytest.mark.parametrize(("index", "round", "can_tell"), [(0, 6, True), (1, 6, True), (0, 11, False)])
async def test_two_peers_that_have_parted_continue_with_the_lower_training_loss(
    tmp_path: Path, index: int, round: int, can_tell: bool
) -> None:
    swarm = MemorySwarm(tmp_path, replace(RUN, rounds=12, peers=2))
    scripts = [ReportingLearner(swarm, name) for name in NAMES[:2]]
    eve = scripts.pop(index)
    (healthy,) = scripts
    await eve.reach(round)
    with torch.no_grad():
        before = regression_loss(healthy.model, 1, size=4096)
    scramble(eve)
    await asyncio.sleep(1)  # An open exchange may have read the weights already.
    exchanges = healthy.events("exchange")
    assert set((await swarm.end()).values()) == {can_tell}
    assert adoptions(eve) == ["strayed"] * can_tell and not adoptions(healthy)
    if can_tell:
        assert regression_loss(healthy.model, 1, size=4096) < 1.03 * before
    else:
        assert healthy.events("exchange") == exchanges
