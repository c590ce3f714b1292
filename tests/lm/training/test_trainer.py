"""`peer.lm.training.trainer`: inner steps, rounds and saved states, tested against plain PyTorch."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from torch import nn

from peer.errors import Cancelled, ConfigError, Unreachable
from peer.events import TaskInfo
from peer.lm.data.sampler import Cursor, DataCursor, Ints
from peer.lm.manifest import Manifest
from peer.lm.models import causal_lm
from peer.lm.optim import INNER_OPTIMIZERS
from peer.lm.training.trainer import Trainer, ValidationSet, clip_gradients
from peer.replica.state import all_finite
from peer.run.definition import OuterConfig
from peer.run.schedule import lr_factor
from tests.lm.local_training import (
    LocalPeer,
    assert_equal,
    delta_of_ones,
    gradients,
    limit_memory,
    sequences,
    tiny,
)


def train_with_torch(run: Manifest, steps: int) -> tuple[nn.Module, list[float]]:
    """Return a model trained with plain PyTorch, and its losses."""
    model = causal_lm.build_model(run.config, run.seed)
    optimizer = run.inner.build(dict(model.named_parameters()))
    cursor, data, losses = Cursor(), sequences(run), []
    for step in range(steps):
        windows, cursor = data.read(cursor, run.data.batch)
        batch = torch.from_numpy(windows)
        logits = model(input_ids=batch[:, :-1]).logits
        mean = nn.functional.cross_entropy(logits.flatten(0, 1), batch[:, 1:].flatten())
        mean.backward()  # type: ignore[no-untyped-call]
        nn.utils.clip_grad_norm_(model.parameters(), run.inner.clip)
        for group in optimizer.param_groups:
            group["lr"] = run.inner.lr * lr_factor(run.schedule, run.rounds, (step + 0.5) / (run.inner_steps or 1))
        optimizer.step()
        optimizer.zero_grad()
        losses.append(float(mean.detach()))
    return model, losses


@pytest.mark.parametrize("max_norm", [0.5, 13.0, 100.0])
def test_gradients_are_clipped_as_by_torch(max_norm: float) -> None:
    own, expected = ([torch.zeros(size) for size in (2, 1, 3)] for _ in range(2))
    for first, second, _ in (own, expected):
        first.grad = torch.tensor([3.0, 4.0])
        second.grad = torch.tensor([12.0])
    clip_gradients(own, max_norm)
    nn.utils.clip_grad_norm_(expected, max_norm)
    torch.testing.assert_close([each.grad for each in own], [each.grad for each in expected], rtol=0, atol=0)


def test_a_peer_alone_is_bitwise_plain_training() -> None:
    run = replace(tiny(), outer=OuterConfig(max_lr_scale=4))
    peer = LocalPeer(run).train(12)
    model, losses = train_with_torch(run, 12)
    assert_equal(peer.state.weights, dict(model.named_parameters()))
    assert [each["loss"] for each in peer.rounds] == pytest.approx(np.reshape(losses, (4, 3)).mean(1), rel=1e-5)
    assert (peer.state.round, peer.state.step) == (4, 12)


@pytest.mark.parametrize("optimizer", INNER_OPTIMIZERS)
@pytest.mark.parametrize("cut", [3, 4])
def test_training_continues_exactly_from_a_checkpoint(optimizer: str, cut: int) -> None:
    run = tiny(optimizer=optimizer)
    uninterrupted = LocalPeer(run).train(cut)
    resumed = LocalPeer(run, saved=LocalPeer(run).train(cut).leave())
    # A checkpoint in mid-round restarts the round and the interval between two outer steps.
    resumed.replica.clock.steps = resumed.replica._steps_since_outer = cut % 3
    assert_equal(uninterrupted.train(9 - cut).state.weights, resumed.train(9 - cut).state.weights)
    assert_equal(uninterrupted.replica.inner_state, resumed.replica.inner_state)
    assert (resumed.state.round, resumed.state.step, resumed.trainer.cursor) == (3, 9, uninterrupted.trainer.cursor)


def test_an_abandoned_step_does_not_change_the_state() -> None:
    peer = LocalPeer(tiny()).train()
    before, cursor = peer.copy_weights(), peer.trainer.cursor
    peer.trainer.gradients.abandon()
    assert_equal(peer.train().state.weights, before)
    assert (peer.trainer.cursor, peer.state.step) == (cursor, 1)
    assert all(weight.grad is None for weight in peer.state.weights.values())


def test_a_delta_leaves_the_anchor_and_thus_enters_the_outer_momentum() -> None:
    peer = LocalPeer(tiny()).train(2)
    weights = peer.copy_weights()
    anchor = {name: each.clone() for name, each in peer.state.anchor.items()}
    peer.replica.add_delta(delta_of_ones(weights), 0.125)
    assert_equal(peer.state.anchor, anchor)
    assert_equal(peer.state.weights, {name: each + 0.125 for name, each in weights.items()}, atol=1e-6)


@pytest.mark.parametrize(
    "error",
    [
        torch.cuda.OutOfMemoryError("CUDA out of memory. Tried to allocate 20.00 MiB"),
        RuntimeError("MPS backend out of memory (MPS allocated: 8 GB)"),
        RuntimeError("[enforce fail at alloc_cpu.cpp:121] . DefaultCPUAllocator: can't allocate memory"),
        MemoryError(),
    ],
    ids=["cuda", "mps", "cpu", "python"],
)
def test_out_of_memory_halves_the_micro_batch_without_dropping_tokens(error: Exception) -> None:
    plain, peer = LocalPeer(tiny()), LocalPeer(tiny())
    limit_memory(peer.trainer.model, 1, error)
    assert_equal(peer.train(3).state.weights, plain.train(3).state.weights, atol=1e-5)
    assert (peer.trainer.cursor, peer.state.tokens) == (plain.trainer.cursor, 3 * 4 * 16)
    assert (peer.trainer.gradients.micro_batch, plain.trainer.gradients.micro_batch) == (1, 4)
    assert peer.rounds[0]["loss"] == pytest.approx(plain.rounds[0]["loss"], rel=1e-5)


@pytest.mark.parametrize(("error", "raised"), [(MemoryError(), ConfigError), (RuntimeError("shapes"), RuntimeError)])
def test_a_forward_pass_that_always_fails_is_an_error(error: Exception, raised: type[Exception]) -> None:
    peer = LocalPeer(tiny())
    limit_memory(peer.trainer.model, 0, error)
    with pytest.raises(raised):
        peer.train()
    assert_equal(peer.state.weights, peer.state.anchor)


def test_shard_change_takes_effect_at_the_next_step() -> None:
    peer = LocalPeer(tiny()).train()
    peer.state.shard = 3
    assert peer.train().trainer.cursor == Cursor(3, {"data": DataCursor(row=4)}, {"data": 0.0})


def test_a_step_that_waits_for_data_runs_queued_jobs_and_ends_when_the_peer_leaves() -> None:
    class OneBatch:
        bad_rows, is_closed = 3, False

        def start(self, shard: int, epoch: int) -> Cursor:
            return Cursor(shard)

        def read(self, cursor: Cursor, count: int, is_cancelled: Callable[[], bool] = bool) -> tuple[Ints, Cursor]:
            while peer.state.step:
                if is_cancelled():
                    raise Cancelled
            return sequences(run).read(cursor, count)

        def close(self) -> None:
            self.is_closed = True

    run, info = tiny(), TaskInfo()
    reader: Any = OneBatch()
    peer = LocalPeer(run, Trainer(run, gradients(run), reader, info=info))
    cursor = peer.train().trainer.cursor
    peer.replica.queue.post(peer.swarm.stop)
    peer.train().trainer.close()
    assert (peer.trainer.cursor, peer.state.step, reader.is_closed) == (cursor, 1, True)
    assert (info.bad_rows, info.micro_batch) == (3, 4) and info.data_wait_s > 0


def test_a_non_finite_gradient_leaves_the_weights_finite() -> None:
    peer = LocalPeer(tiny())
    weight: Any = next(iter(peer.state.weights.values()))
    with weight.register_hook(lambda gradient: gradient * torch.nan):
        peer.train()
    assert all_finite(peer.train(2).state.weights) and peer.state.step == 3


@pytest.mark.parametrize("error", [Unreachable("offline"), ConfigError("too short")])
def test_only_an_unreachable_validation_set_is_retried(error: Exception) -> None:
    def read() -> Ints:
        if not is_online:
            raise error
        return windows

    trainer, windows, is_online = LocalPeer(tiny()).train().trainer, np.arange(85).reshape(5, 17), False
    validation = ValidationSet(trainer, read, retry_s=0.0)
    assert validation.windows(60) is None and not list(validation())
    is_online, is_retried = True, isinstance(error, Unreachable)
    validation.windows(60)
    assert bool(validation.dataset) == is_retried
    losses = list(validation())
    assert np.mean(losses) == pytest.approx(trainer.gradients.loss(windows)) if is_retried else not losses


def test_a_peer_that_has_lost_its_disk_does_not_repeat_its_batches() -> None:
    def read(round: int) -> set[bytes]:
        run = tiny()
        real = gradients(run)
        model = Mock(model=real.model, backend=real.backend)
        model.accumulate.return_value = None
        optimizer = Mock(shard=0, progress=Mock(round=round, revision=0))
        Trainer(run, model, sequences(run)).step(optimizer)
        return {row.tobytes() for row in model.accumulate.call_args.args[0]}

    assert read(0) == read(0) and not read(0) & read(3)
