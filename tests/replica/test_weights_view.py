"""Exchanges read the weights during training: without copies, under the weights lock."""

import math
import threading

import pytest
import torch
from torch import Tensor

from peer.averaging.codec import CODECS
from peer.averaging.delta import Batch
from peer.averaging.slices import Piece
from peer.replica.state import State
from peer.replica.weights_lock import WeightsLock
from peer.replica.weights_view import WeightsView

DEADLINE_S = 20.0


@pytest.fixture
def state() -> State:
    draw = torch.Generator().manual_seed(3)
    weights = {"w": torch.randn(40, 30, generator=draw), "bias": torch.randn(30, generator=draw)}
    return State(weights)


def test_the_live_weight_is_read_without_a_copy(state: State) -> None:
    view, weight = WeightsView(state, WeightsLock()), state.weights["w"]
    weight.add_(1)
    found = view.read(lambda live: live["w"])
    assert torch.equal(found, weight)
    assert found.data_ptr() == weight.data_ptr()


def test_a_gathered_batch_is_a_copy_without_gradient(state: State) -> None:
    weight = state.weights["w"].requires_grad_()
    found = WeightsView(state, WeightsLock()).read(Batch(CODECS["none"], [Piece("w", range(1), range(30))]).gather)
    assert torch.equal(found, weight[:1])
    assert found.data_ptr() != weight.data_ptr()
    assert not found.requires_grad


@pytest.mark.parametrize("shape", [(), (30,), (1024, 512)])
def test_the_local_update_is_estimated_without_running_statistics(shape: tuple[int, ...]) -> None:
    state = State({"w": torch.ones(shape), "norm.running_var": torch.ones(4)})
    state.anchor = {name: each.clone() for name, each in state.weights.items()}
    update = torch.randn(shape, generator=torch.Generator().manual_seed(0))
    if len(shape) == 2:
        update[:, ::2] = 0  # A sample from some of the columns would miss the update, or overstate it.
    state.weights["w"].add_(update)
    state.weights["norm.running_var"].add_(1e4)
    assert WeightsView(state, WeightsLock()).estimate_update_norm() == pytest.approx(float(update.norm()), rel=0.05)


def test_training_waits_while_a_weight_is_read(state: State) -> None:
    lock, reading = WeightsLock(), threading.Event()

    def train() -> None:
        assert reading.wait(DEADLINE_S)
        with lock.for_update():
            state.weights["w"].zero_()

    training = threading.Thread(target=train)
    training.start()

    def compare(tensor: Tensor) -> Tensor:
        before = tensor.clone()
        reading.set()
        while lock._wanted == 0:  # until training waits for the lock
            reading.wait(0.001)
        assert torch.equal(tensor, before)
        return before

    before = WeightsView(state, lock).read(lambda live: compare(live["w"]))
    training.join(DEADLINE_S)
    assert before.any()
    assert not state.weights["w"].any()


def test_norm_covers_all_weights_and_is_computed_once_per_round(state: State) -> None:
    view = WeightsView(state, WeightsLock())
    expected = float(torch.cat([weight.flatten().double() for weight in state.weights.values()]).norm())
    assert view.norm() == pytest.approx(expected, rel=1e-6)
    for weight in state.weights.values():
        weight.mul_(2)
    assert view.norm() == pytest.approx(expected, rel=1e-6)
    state.round += 1
    assert view.norm() == pytest.approx(2 * expected, rel=1e-6)


@pytest.mark.parametrize(("variance", "expected"), [(1e4, 2.0), (math.inf, math.nan)])
def test_norm_leaves_out_running_statistics_unless_they_are_not_finite(variance: float, expected: float) -> None:
    state = State({"w": torch.ones(4), "norm.running_var": torch.full((4,), variance)})
    assert WeightsView(state, WeightsLock()).norm() == pytest.approx(expected, nan_ok=True)


def test_the_checksum_shows_a_change_that_the_norm_cannot(state: State) -> None:
    view = WeightsView(state, WeightsLock())
    state.weights["w"].fill_(1e4)
    before = view.norm(), view.checksum.value
    state.weights["bias"].add_(1e-3)
    assert view.norm(recompute=True) == pytest.approx(before[0]) and view.checksum.value != before[1]
