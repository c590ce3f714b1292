"""Friends who each bring their own data, and who are not always online together."""

import asyncio
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

import peer
from peer.run import organizer
from peer.run.amendment_store import AmendmentStore
from peer.run.definition import ExchangeConfig
from peer.system import runtime
from tests.support.memory_swarm import MemorySwarm
from tests.support.script import STEP_S, Script, take_step

pytestmark = pytest.mark.virtual

NAMES = ("ann", "ben", "cat")
ABSENCE_TIMEOUT_S = 80.0
SHARE = 100
LR = 0.03
FORGETTING = 0.05
"""Rate at which a step unlearns the data of the other friends, relative to the rate at which it learns its own."""


@pytest.fixture(autouse=True)
def short_absences(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("peer.node.absence.ABSENCE_TIMEOUT_S", ABSENCE_TIMEOUT_S)


class Friend(Script):
    """Trains a model that has one row per friend, which is 1 if that friend's data has been learned completely."""

    def __init__(self, swarm: MemorySwarm, name: str, **settings: Any) -> None:
        super().__init__(swarm, name, **settings)
        self.model = nn.ParameterList([torch.zeros(len(NAMES), 16)])

    @property
    def learned(self) -> list[float]:
        return self.weights.view(len(NAMES), -1).mean(1).tolist()

    def main(self) -> bool:
        (rows,) = self.model.parameters()
        target = torch.eye(len(NAMES))[NAMES.index(self.name), :, None]
        opt = peer.Optimizer(self.swarm, self.model, torch.optim.SGD([rows], lr=LR))
        while not opt.finished:
            runtime.sleep(STEP_S)
            take_step(self.model, opt, (target.clamp(min=FORGETTING) * (rows - target).square()).sum() / 2)
            self.steps += 1
        return opt.finish()


@pytest.mark.slow
@pytest.mark.parametrize("friends", [2, 3])
async def test_idling_does_not_slow_the_exchanges_that_it_waits_for(tmp_path: Path, friends: int) -> None:
    steps_per_sweep = 2
    exchange = ExchangeConfig(non_iid=True, max_steps_per_sweep=steps_per_sweep)
    swarm = MemorySwarm(tmp_path, peer.Run("throttled", rounds=50, inner_steps=500, exchange=exchange))
    ann, *_ = (Friend(swarm, name) for name in NAMES[:friends])
    await asyncio.sleep(600)
    steps_before, exchanges_before = ann.steps, len(ann.events("exchange"))
    await asyncio.sleep(300)
    steps, exchanges = ann.steps - steps_before, len(ann.events("exchange")) - exchanges_before
    await swarm.stop()
    sweeps = 300 / (500 * STEP_S) * exchange.per_round  # One exchange covers this model.
    assert exchanges == pytest.approx(sweeps, rel=0.1)
    assert steps == pytest.approx(steps_per_sweep * exchanges, rel=0.1)


def make_swarm(folder: Path, is_organized: bool = True) -> MemorySwarm:
    exchange = ExchangeConfig(per_round=8, codec="none", non_iid=True, equal_weights=True, max_steps_per_sweep=100)
    run = peer.Run("friends", rounds=10**6, round_seconds=10, tokens=3 * SHARE, peers=3, exchange=exchange)
    return MemorySwarm(folder, peer.create_run(run, folder / "ann") if is_organized else run)


async def leave_ann_alone(swarm: MemorySwarm) -> Friend:
    """Train together until half time."""
    ann, ben, cat = (Friend(swarm, name) for name in NAMES)
    await ann.until(lambda: ann.steps >= SHARE / 2)
    await asyncio.gather(ben.stop(), cat.stop())
    return ann


@pytest.mark.slow
async def test_a_friend_who_is_left_alone_leaves_the_others_their_share(tmp_path: Path) -> None:
    together = make_swarm(tmp_path / "together")
    reference, *_ = (Friend(together, name) for name in NAMES)
    await together.end()
    swarm = make_swarm(tmp_path)
    ann = await leave_ann_alone(swarm)
    await asyncio.sleep(ABSENCE_TIMEOUT_S + 1.5 * SHARE)
    assert ann.steps == pytest.approx(SHARE, abs=2) and ann.phase == "waiting"
    Friend(swarm, "ben")
    Friend(swarm, "cat")
    assert await swarm.end() == dict.fromkeys(NAMES, True)
    assert min(ann.learned) > 0.8 * min(reference.learned)


@pytest.mark.slow
@pytest.mark.parametrize("stays", [False, True])
async def test_friends_who_are_never_all_online_learn_everybodys_data(tmp_path: Path, stays: bool) -> None:
    """Each friend leaves once the next one trains, or stays for the whole of the next shift."""
    swarm = make_swarm(tmp_path)
    friends = [Friend(swarm, "ann", peers=1)]
    await asyncio.sleep(1.2 * SHARE)
    for name in NAMES[1:]:
        friends.append(Friend(swarm, name))
        await asyncio.sleep(2 * SHARE if stays else SHARE / 4)
        await friends[-2].stop()
        await asyncio.sleep(SHARE)
    await swarm.end()
    assert friends[-1].verdict == "one-model"
    assert {event["what"] for each in friends for event in each.events("alarm")} == {"waiting"}
    # A friend who stays takes half of the 15 steps of the last round, which is not reserved.
    assert [each.steps for each in friends] == pytest.approx([SHARE] * 3, abs=10 if stays else 3)
    # One machine that reads the files in turn learns the first for one shift, and forgets it for two.
    assert min(friends[-1].learned) > 0.9 * (1 - (1 - LR) ** SHARE) * (1 - LR * FORGETTING) ** (2 * SHARE)


@pytest.mark.slow
async def test_a_friend_who_stays_online_passes_on_the_whole_shift_of_another(tmp_path: Path) -> None:
    swarm = make_swarm(tmp_path)
    ann = Friend(swarm, "ann", peers=1)
    await asyncio.sleep(1.2 * SHARE)
    ben = Friend(swarm, "ben")
    await asyncio.sleep(1.5 * SHARE)
    await ben.stop()
    assert ann.learned == pytest.approx(ben.learned, abs=0.01) and not ann.events("state-sync")
    Friend(swarm, "cat")
    results = await swarm.end()
    assert results["ann"] and results["cat"] and min(ann.learned) > 0.6


@pytest.mark.slow
async def test_the_wait_is_repeated_neither_after_a_restart_nor_by_a_friend_who_returns(tmp_path: Path) -> None:
    swarm = make_swarm(tmp_path)
    ann = await leave_ann_alone(swarm)
    await asyncio.sleep(ABSENCE_TIMEOUT_S - 60)
    await ann.stop()
    ann = Friend(swarm, "ann")
    await asyncio.sleep(40)
    assert not ann.steps
    await asyncio.sleep(40)
    assert ann.steps
    await ann.stop()
    for name in ("ann", "ben"):
        friend = Friend(swarm, name)
        await asyncio.sleep(20)
        assert friend.steps
    await swarm.stop()


@pytest.mark.slow
async def test_two_who_are_left_both_wait_and_go_on_together(tmp_path: Path) -> None:
    swarm = make_swarm(tmp_path)
    ann, ben, cat = (Friend(swarm, name) for name in NAMES)
    await ann.until(lambda: ann.steps >= 20)
    await cat.stop()
    await asyncio.sleep(ABSENCE_TIMEOUT_S - 10)
    assert max(ann.steps, ben.steps) < 35
    await asyncio.sleep(1.2 * SHARE)
    assert (ann.steps, ben.steps) == pytest.approx((SHARE, SHARE), abs=2)
    await swarm.stop()


@pytest.mark.slow
@pytest.mark.parametrize("is_organized", [True, False])
async def test_the_advice_ends_a_run_whose_friends_never_return(tmp_path: Path, is_organized: bool) -> None:
    swarm = make_swarm(tmp_path, is_organized)
    ann = await leave_ann_alone(swarm)
    await asyncio.sleep(ABSENCE_TIMEOUT_S + SHARE)
    assert ("--finish-in 2" if is_organized else "--peers 1") in ann.alarms("waiting")[-1]["detail"]
    if is_organized:
        store = AmendmentStore(swarm.run, ann.home.amendment(swarm.run.run_id))
        draft = organizer.with_finish(
            replace(store.current, version=store.current.version + 1), swarm.run, ann.round, 2
        )
        organizer.sign_and_save(store, draft, organizer.organizer_key(ann.home, swarm.run))
    else:
        await ann.stop()
        Friend(swarm, "ann", peers=1)
    assert (await swarm.end())["ann"]
