"""A script's learning rate schedule and data order follow the run, not the process."""

from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn, optim
from torch.optim import lr_scheduler

import peer
from peer.net.memory_network import MemoryHub, MemoryNetwork
from tests.support.messages import collect_messages

RUN = peer.Run("schedule", rounds=4, inner_steps=4)


def start(home: Path) -> peer.Optimizer:
    swarm = peer.Swarm(RUN, home, organize=False, network=MemoryNetwork(MemoryHub(), home.name))
    model = nn.Linear(2, 2)
    return peer.Optimizer(swarm, model, optim.SGD(model.parameters(), lr=0.1))


def train(opt: optim.Optimizer, scheduler: Any, steps: int) -> list[float]:
    rates = []
    for _ in range(steps):
        rates.append(opt.param_groups[0]["lr"])
        opt.step()
        scheduler.step()
    return rates


@pytest.mark.parametrize(
    "schedule",
    [
        partial(lr_scheduler.OneCycleLR, max_lr=0.1, total_steps=32),
        partial(lr_scheduler.ExponentialLR, gamma=0.9),
        partial(lr_scheduler.LambdaLR, lr_lambda=lambda step: 1 / (1 + step)),
    ],
)
def test_a_schedule_is_stretched_over_the_run_and_continues_in_a_new_process(tmp_path: Path, schedule: Any) -> None:
    plain = optim.SGD(nn.Linear(2, 2).parameters(), lr=0.1)
    expected = train(plain, schedule(plain), 32)[::2]
    messages = collect_messages()
    rates = []
    for _ in range(2):
        opt = start(tmp_path)
        rates += train(opt, peer.Scheduler(opt, schedule(opt), total_steps=32), 8)
        opt.finish()
    assert rates == pytest.approx(expected)
    assert opt.completed == 1
    assert not [each for each in messages if "peer.Scheduler" in each]


def warm_up_and_decay(optimizer: optim.Optimizer) -> lr_scheduler.LRScheduler:
    parts = [lr_scheduler.LinearLR(optimizer, 0.1, total_iters=4), lr_scheduler.CosineAnnealingLR(optimizer, 28)]
    return lr_scheduler.SequentialLR(optimizer, parts, [4])


@pytest.mark.parametrize("loads_scheduler", [False, True])
@pytest.mark.parametrize(
    "schedule",
    [
        partial(lr_scheduler.CosineAnnealingLR, T_max=32),
        partial(lr_scheduler.CosineAnnealingWarmRestarts, T_0=5, T_mult=2),
        partial(lr_scheduler.StepLR, step_size=5),
        partial(lr_scheduler.OneCycleLR, max_lr=0.1, total_steps=32),
        warm_up_and_decay,
        lambda each: lr_scheduler.ChainedScheduler(
            [lr_scheduler.LinearLR(each), lr_scheduler.ExponentialLR(each, 0.9)]
        ),
    ],
)
def test_a_schedule_does_not_depend_on_the_checkpoint_that_the_script_has_loaded(
    tmp_path: Path, schedule: Any, loads_scheduler: bool
) -> None:
    plain = optim.SGD(nn.Linear(2, 2).parameters(), lr=0.1)
    earlier = schedule(plain)
    expected = train(plain, earlier, 24)[::2]
    opt = start(tmp_path)
    opt.load_state_dict(plain.state_dict())
    scheduler = schedule(opt)
    if loads_scheduler:
        scheduler.load_state_dict(earlier.state_dict())
    assert train(opt, peer.Scheduler(opt, scheduler, total_steps=32), 12) == pytest.approx(expected)
    opt.finish()


class PositionalScheduler:
    """A linear decay with the interface of timm's schedulers, which are told their position in epochs and updates."""

    def __init__(self, optimizer: optim.Optimizer, length: int, t_in_epochs: bool) -> None:
        self.optimizer = optimizer
        self.length = length
        self.t_in_epochs = t_in_epochs

    def step(self, epoch: int, metric: float | None = None) -> None:
        if self.t_in_epochs:
            self.optimizer.param_groups[0]["lr"] = 1 - epoch / self.length

    def step_update(self, num_updates: int, metric: float | None = None) -> None:
        if not self.t_in_epochs:
            self.optimizer.param_groups[0]["lr"] = 1 - num_updates / self.length


@pytest.mark.parametrize(("length", "t_in_epochs"), [(8, True), (80, False)])
def test_the_advice_for_a_scheduler_of_timm_gives_its_schedule_across_a_restart(
    tmp_path: Path, length: int, t_in_epochs: bool
) -> None:
    messages = collect_messages()
    rates = []
    for _ in range(2):
        opt = start(tmp_path)
        scheduler: Any = PositionalScheduler(opt, length, t_in_epochs)
        with pytest.raises(peer.PeerError, match="not a PyTorch LRScheduler") as caught:
            peer.Scheduler(opt, scheduler, total_steps=length)
        advice = str(caught.value).partition("run: ")[2].replace(" and ", "\n")
        for _ in range(8):
            exec(advice, {"opt": opt, "scheduler": scheduler, "epochs": 8, "updates_per_epoch": 10})
            rates.append(opt.param_groups[0]["lr"])
            opt.step()
        opt.finish()
    assert rates == pytest.approx([1 - step * length // 16 / length for step in range(16)])
    assert not [each for each in messages if "learning rate itself" in each]


@pytest.mark.parametrize("follows_run", [False, True])
def test_a_learning_rate_that_counts_own_steps_is_reported_once_per_start(tmp_path: Path, follows_run: bool) -> None:
    messages = collect_messages()
    for starts in (1, 2):
        opt = start(tmp_path)
        assert opt.completed < 1  # Reading the progress does not mean that the schedule follows it.
        for step in range(5):
            opt.param_groups[0]["lr"] = 0.9 ** (int(opt.schedule_position() * 16) if follows_run else step)
            opt.step()
        opt.finish()
        assert sum("schedule_position()" in each for each in messages) == (0 if follows_run else starts)


def test_a_plateau_scheduler_is_not_wrapped_and_warns_when_it_first_acts(tmp_path: Path) -> None:
    messages = collect_messages()
    opt = start(tmp_path)
    scheduler = lr_scheduler.ReduceLROnPlateau(opt, patience=0)
    with pytest.raises(peer.PeerError, match="own metric"):
        peer.Scheduler(opt, scheduler, total_steps=16)
    opt.register_state("scheduler", scheduler)
    for _ in range(4):
        opt.step()
        scheduler.step(1.0)
    opt.finish()
    assert ["own metric" in each for each in messages if "learning rate" in each] == [True]


@pytest.mark.parametrize(("steps", "is_reported"), [(4, True), (15, False)])
def test_a_loop_that_ends_long_before_its_schedule_is_reported(tmp_path: Path, steps: int, is_reported: bool) -> None:
    messages = collect_messages()
    opt = start(tmp_path)
    train(opt, peer.Scheduler(opt, lr_scheduler.LinearLR(opt, total_iters=steps), total_steps=steps), steps)
    opt.finish()
    assert any("poorly trained" in each for each in messages) == is_reported


def test_the_sampler_has_a_new_order_for_each_peer_epoch_and_restart(tmp_path: Path) -> None:
    orders = []
    for name in ("ann", "ben", "ann"):
        opt = start(tmp_path / name)
        sampler = peer.ShardSampler(opt, range(50))
        for _ in range(2):
            with torch.random.fork_rng():
                torch.manual_seed(0)
                orders.append(tuple(sampler))
            opt.step()
        opt.finish()
    assert all(sorted(each) == list(range(50)) for each in orders)
    assert len(set(orders)) == 6
