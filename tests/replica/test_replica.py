"""A replica that believes itself to be in a swarm: the outer rule with a user's optimizer, and the work weight."""

import math
from collections.abc import Callable
from dataclasses import replace
from itertools import product
from pathlib import Path

import pytest
import torch
from torch import Tensor

from peer.lordo import LoRDO
from peer.net.records.member import Claims, Member
from peer.replica.checkpoints import checkpoint
from peer.replica.replica import Replica
from peer.replica.state import State
from peer.run.definition import OuterConfig, Run

RUN = Run("test", rounds=10_000, inner_steps=16)


class Peer:
    """Minimizes Σ curvature · x² / 2 with SGD at one step per second, among equally fast peers that mix at once."""

    def __init__(self, run: Run, curvature: Tensor, peers: int, momentum: float = 0.0) -> None:
        self.now_s = 0.0
        self.curvature = curvature
        self.x = torch.ones_like(curvature)
        self.optimizer = torch.optim.SGD([self.x], lr=1.0, momentum=momentum)
        self.replica = Replica(run, State({"x": self.x}), self.optimizer, now=lambda: self.now_s)
        self.replica.observe_mixing(sweep_s=0.01, divergence=0.0)
        self.others = [Member(run.run_id, "other", (), 0, 0, math.inf)] * (peers - 1)

    def train(self, steps: int) -> Peer:
        for _ in range(steps):
            self.now_s += 1
            self.x.grad = self.curvature * self.x
            self.replica.step()
            self.replica.observe_swarm(self.others, len(self.others))
            if self.replica.clock.round_is_over:
                self.replica.end_round()
        return self


@pytest.mark.parametrize("momentum", [0.9, 0.95])
@pytest.mark.parametrize(("peers", "inner_steps"), [(8, 16), (64, 1)])
@pytest.mark.slow
def test_sgd_that_is_stable_alone_is_stable_in_a_swarm(momentum: float, peers: int, inner_steps: int) -> None:
    limit = 2 * (1 + momentum)  # the largest stable product of learning rate and curvature
    curvature = limit * torch.cat([torch.logspace(-4, -1, 100), torch.linspace(0.1, 0.9, 400)])
    run = replace(RUN, inner_steps=inner_steps)
    alone = Peer(run, curvature, 1, momentum).train(1000)
    together = Peer(run, curvature, peers, momentum).train(1000)
    assert together.replica.outer.gain > 1
    assert alone.x.abs().max() < 0.1
    assert together.x.abs().max() < 1


@pytest.mark.parametrize(
    ("optimizer_class", "outer", "lr_scale"),
    [
        (torch.optim.SGD, OuterConfig(), 1),
        (torch.optim.Rprop, OuterConfig(), 1),
        (torch.optim.AdamW, OuterConfig(), 3),
        (torch.optim.Muon, OuterConfig(), 3),
        (LoRDO, OuterConfig(), 3),
        (torch.optim.AdamW, OuterConfig(max_lr_scale=1), 1),
    ],
)
def test_a_large_swarm_raises_the_learning_rate_only_of_optimizers_that_normalize(
    optimizer_class: Callable[..., torch.optim.Optimizer], outer: OuterConfig, lr_scale: float
) -> None:
    peer = Peer(replace(RUN, rounds=10, outer=outer), torch.full((2, 2), 0.01), 32)
    peer.replica.optimizer = optimizer_class([peer.x], lr=1e-3)
    assert peer.train(32).replica.lr_factor == pytest.approx(math.sqrt(lr_scale))  # halfway through the warm-up
    assert peer.train(100).replica.lr_factor == lr_scale


def test_a_users_scheduler_is_unaffected_by_the_scaled_learning_rate() -> None:
    run = replace(RUN, outer=OuterConfig(max_lr_scale=4))
    rates: dict[int, list[float]] = {}
    for peers in (1, 16):
        peer = Peer(run, torch.full((1,), 0.01), peers)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(peer.optimizer, 0.9)  # reads the current rate
        rates[peers] = []
        for _ in range(40):
            peer.train(1)
            scheduler.step()
            rates[peers].append(peer.optimizer.param_groups[0]["lr"])
    assert peer.replica.lr_factor > 1
    assert rates[16] == rates[1]


def among(claims: list[Claims]) -> Replica:
    """Return a replica that takes one step of one unit of work per second, among peers with the given claims."""
    peer = Peer(replace(RUN, outer=OuterConfig(max_lr_scale=100)), torch.zeros(1), 1)
    peer.others = [Member(RUN.run_id, str(at), (), 0, 0, math.inf, each) for at, each in enumerate(claims)]
    return peer.train(3).replica


def test_a_minority_that_claims_any_speed_or_batch_less_than_doubles_the_steps() -> None:
    honest = Claims(tokens_per_s=1.0, step_work=1.0)
    expected = among([honest] * 7).outer
    for speed, batch in product([0.0, 4.0, 1e12], [1e-9, 1e15]):
        found = among([honest] * 5 + [Claims(tokens_per_s=speed, step_work=batch)] * 2).outer
        # Two peers that claim to be huge nodes make this a swarm of two, with no reason to raise the learning rate.
        lowest = 2**0.75 if (speed, batch) == (1e12, 1e15) else expected.gain * expected.lr_scale / 2
        assert lowest < found.gain * found.lr_scale < 2 * expected.gain * expected.lr_scale


def test_only_a_peer_that_takes_fewer_steps_gets_a_higher_learning_rate() -> None:
    with_more_steps = among([Claims(tokens_per_s=4.0, step_work=1.0)] * 3).outer
    with_larger_batches = among([Claims(tokens_per_s=4.0, step_work=4.0)] * 3).outer
    assert with_more_steps.lr_scale == pytest.approx(2 * with_larger_batches.lr_scale)


def test_one_node_among_many_single_gpus_is_not_taken_for_a_peer_with_faster_steps() -> None:
    outer = among([Claims(tokens_per_s=8.0, step_work=8.0)] + [Claims(tokens_per_s=1.0, step_work=1.0)] * 7).outer
    assert outer.lr_scale == outer.swarm_lr_scale


def test_the_momentum_and_the_gain_survive_a_restart(tmp_path: Path) -> None:
    curvature = torch.logspace(-4, -2, 8)
    uninterrupted = Peer(RUN, curvature, 8).train(160)
    checkpoint.save(tmp_path, uninterrupted.replica.state, RUN.run_id)
    loaded = checkpoint.load(tmp_path, RUN.run_id)
    assert loaded is not None
    restarted = Peer(RUN, curvature, 8)
    restarted.replica.load_state(loaded.state)
    assert (restarted.x != restarted.replica.state.anchor["x"]).all()
    restarted.train(32)
    uninterrupted.train(32)
    assert restarted.replica.outer == uninterrupted.replica.outer
    assert restarted.replica.outer.gain > 1
    assert torch.equal(restarted.x, uninterrupted.x)


@pytest.mark.parametrize("pause_at_s", [5, 60, 115])
def test_a_pause_lowers_the_work_weight_only_by_its_share_of_the_round(pause_at_s: int) -> None:
    peer = Peer(Run("test", rounds=99, round_seconds=120), torch.zeros(1), 1).train(120 + pause_at_s)
    assert peer.replica.work_weight == pytest.approx(1)
    peer.now_s += 13
    weights = [peer.replica.work_weight] + [peer.train(1).replica.work_weight for _ in range(360)]
    assert math.sqrt(1 - 13 / 120) - 1e-9 <= min(weights) < 1
    assert weights[-1] == pytest.approx(1)
