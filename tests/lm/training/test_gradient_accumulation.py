"""Accumulated gradients in any precision are close to those of plain PyTorch in float32."""

import shutil
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from peer.lm.models import causal_lm
from peer.lm.training.gradient_accumulation import GradientAccumulator, batch_loss
from peer.lm.training.trainer import Trainer
from tests.lm.local_training import (
    LocalPeer,
    gradients,
    limit_memory,
    sequences,
    tiny,
)
from tests.support.messages import collect_messages

RUN = tiny(rounds=100)
WINDOWS = np.random.default_rng(1).integers(0, 256, (4, 17))


def torch_gradients() -> dict[str, Tensor]:
    model, batch = causal_lm.build_model(RUN.config, RUN.seed), torch.from_numpy(WINDOWS)
    logits = model(input_ids=batch[:, :-1]).logits
    nn.functional.cross_entropy(logits.flatten(0, 1), batch[:, 1:].flatten()).backward()  # type: ignore[no-untyped-call]
    return {name: each.grad for name, each in model.named_parameters() if each.grad is not None}


def relative_error(accumulator: GradientAccumulator, scale: float = 1.0) -> float:
    """Return the relative error of gradients with respect to torch's gradients times a scale."""
    oracle = {name: scale * grad for name, grad in torch_gradients().items()}
    found = {name: each.grad for name, each in accumulator.model.named_parameters()}
    assert all(grad is not None and grad.dtype == torch.float32 for grad in found.values())
    apart = sum(float((torch.as_tensor(found[name]) - grad).square().sum()) for name, grad in oracle.items())
    return float((apart / sum(float(grad.square().sum()) for grad in oracle.values())) ** 0.5)


@pytest.mark.parametrize(
    ("dtype", "least", "most"),
    [(torch.float32, 0.0, 1e-6), (torch.bfloat16, 1e-4, 2e-2), (torch.float16, 1e-5, 2e-3)],
    ids=["fp32", "bf16", "fp16"],
)
def test_gradients_are_accurate_to_the_precision_of_the_dtype(dtype: torch.dtype, least: float, most: float) -> None:
    """bfloat16 has 8 mantissa bits and float16 has 11; the lower bound verifies that the dtype is actually used."""
    accumulator = gradients(RUN, dtype)
    assert accumulator.accumulate(WINDOWS) is not None
    assert least <= relative_error(accumulator) <= most
    assert all(parameter.dtype == torch.float32 for parameter in accumulator.model.parameters())


def test_gradients_depend_on_share_and_scale_and_the_loss_only_on_share() -> None:
    accumulator = gradients(RUN)
    loss = accumulator.accumulate(WINDOWS, share=0.25, scale=16.0)
    assert loss is not None
    assert float(loss) == pytest.approx(0.25 * accumulator.loss(WINDOWS), rel=1e-5)
    assert relative_error(accumulator, scale=4.0) < 1e-6


def trainer(dtype: torch.dtype) -> LocalPeer:
    return LocalPeer(RUN, Trainer(RUN, gradients(RUN, dtype), sequences(RUN)))


def test_training_in_float16_takes_nearly_the_same_steps_as_in_float32() -> None:
    half, full = trainer(torch.float16), trainer(torch.float32)
    before = full.copy_weights()
    half.train(3)
    full.train(3)
    moved = sum(float((full.copy_weights()[name] - before[name]).square().sum()) for name in before) ** 0.5
    apart = sum(float((full.copy_weights()[name] - half.copy_weights()[name]).square().sum()) for name in before) ** 0.5
    assert apart < 0.1 * moved


def test_steps_whose_gradients_overflow_in_float16_are_skipped() -> None:
    peer = trainer(torch.float16)
    before = peer.copy_weights()
    peer.trainer._scaler.update(2.0**40)  # far above the float16 range
    scales = []
    while all(torch.equal(before[name], weight) for name, weight in peer.copy_weights().items()):
        scales.append(peer.trainer._scaler.get_scale())
        peer.train()
        assert len(scales) < 60
    assert len(scales) > 5 and scales == sorted(scales, reverse=True)
    assert all(bool(torch.isfinite(weight).all()) for weight in peer.copy_weights().values())


def test_gradient_checkpointing_is_enabled_when_one_sequence_does_not_fit() -> None:
    def forward(module: nn.Module, inputs: Any, output: Tensor) -> None:
        if not module.gradient_checkpointing:
            raise MemoryError

    messages = collect_messages()
    accumulator = gradients(RUN)
    accumulator.model.get_submodule("transformer").register_forward_hook(forward)
    assert accumulator.accumulate(WINDOWS) is not None and relative_error(accumulator) < 1e-6
    assert ["checkpointing" in line for line in messages] == [False, False, True]  # smaller micro-batches come first
    accumulator.begin()
    accumulator.zero_grad()
    assert accumulator.accumulate(WINDOWS) is not None and accumulator.micro_batch == 4  # they fit now
    assert len(messages) == 3


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("g++") is None, reason="torch.compile needs a C++ compiler on a CPU")
@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning", "ignore::UserWarning")
def test_a_compiled_model_has_the_same_gradients() -> None:
    messages = collect_messages()
    accumulator = gradients(RUN, compiled=True)
    assert accumulator.accumulate(WINDOWS) is not None and messages == []
    assert relative_error(accumulator) < 1e-5


@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning")
def test_compile_failure_falls_back_to_eager_mode(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(graph: Any, inputs: Any) -> Callable[..., Any]:
        raise NotImplementedError("no such chip")

    def small_graph(model: nn.Module, inputs: Tensor, targets: Tensor) -> Tensor:
        return inputs + targets

    uncompilable = torch.compile(small_graph, backend=refuse)
    monkeypatch.setattr(torch, "compile", lambda function: uncompilable)
    messages = collect_messages()
    accumulator = gradients(RUN, compiled=True)
    assert accumulator.accumulate(WINDOWS) is not None and accumulator.accumulate(WINDOWS) is not None
    assert len(messages) == 1 and "torch.compile failed" in messages[0] and "no such chip" in messages[0]
    assert relative_error(accumulator, scale=2.0) < 1e-6


def test_a_compiler_failure_in_the_backward_pass_repeats_the_batch(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail_once(weight: Tensor) -> None:
        hook.remove()
        raise OSError("no compiler")

    monkeypatch.setattr(torch, "compile", lambda function: function)
    accumulator = gradients(RUN, compiled=True)
    weight: Any = next(accumulator.model.parameters())
    hook = weight.register_post_accumulate_grad_hook(fail_once)
    assert accumulator.accumulate(WINDOWS) is not None and relative_error(accumulator) < 1e-6


def test_the_micro_batch_grows_again_when_memory_is_released(monkeypatch: pytest.MonkeyPatch) -> None:
    def forward(module: nn.Module, inputs: Any) -> None:
        if not module.get_submodule("transformer").gradient_checkpointing:
            raise MemoryError

    monkeypatch.setattr("peer.lm.training.gradient_accumulation.GROWTH_STEPS", 1)
    accumulator = gradients(RUN)
    with accumulator.model.register_forward_pre_hook(forward):
        accumulator.accumulate(WINDOWS)
    assert accumulator.micro_batch == 1
    for _ in range(24):
        accumulator.accumulate(WINDOWS[:1])
    assert accumulator.micro_batch == 4 and not accumulator.model.get_submodule("transformer").gradient_checkpointing


def test_evaluation_retries_with_smaller_batches_when_out_of_memory() -> None:
    peer = trainer(torch.float32).trainer
    expected = peer.gradients.loss(WINDOWS)
    limit_memory(peer.model, 1, torch.OutOfMemoryError())
    assert batch_loss(peer.model, WINDOWS, peer.gradients.backend, 4) == pytest.approx(expected)
