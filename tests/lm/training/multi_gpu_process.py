"""Launched by torchrun from `test_multi_gpu.py`; checks that several processes match a single process."""

from __future__ import annotations

import copy
import os
import signal
import sys
import time
from datetime import timedelta

import numpy as np
import torch
from torch import nn

import peer.lm.training.multi_gpu
from peer.lm.device import Backend
from peer.lm.models import causal_lm
from peer.lm.training.gradient_accumulation import GradientAccumulator
from peer.lm.training.multi_gpu import LEADER, DataParallelGradients, WorkerGroup, WorkerTask, run_worker

CPU = Backend(torch.device("cpu"))
LENGTH, BATCH = 16, 7
PAUSE_S = 20.0
"""Longer than the startup timeout of the process group."""

ROFORMER = {
    "model_type": "roformer",
    "is_decoder": True,
    "vocab_size": 257,
    "hidden_size": 16,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "intermediate_size": 32,
    "max_position_embeddings": 64,
}
"""A model with frozen parameters."""

TASK = WorkerTask(ROFORMER, BATCH, LENGTH, "fp32", False)


def close(a: torch.Tensor, b: torch.Tensor) -> bool:
    return torch.allclose(a, b, rtol=1e-4, atol=1e-6)


def gradients_of_some_are_those_of_all_and_of_none_are_none(workers: WorkerGroup) -> None:
    parameters = [nn.Parameter(torch.zeros(2, 3)), nn.Parameter(torch.zeros(5)), nn.Parameter(torch.zeros(()))]
    parameters[0].grad = torch.full((2, 3), 1.0 + workers.rank)
    if workers.rank == workers.size - 1:
        parameters[1].grad = torch.arange(5.0)
    total = workers.reduce_gradients(parameters, torch.tensor(10.0**workers.rank))
    if workers.rank == LEADER:
        assert float(total) == sum(10.0**rank for rank in range(workers.size))
        assert parameters[0].grad.tolist() == [[float(sum(range(1, workers.size + 1)))] * 3] * 2
        assert parameters[1].grad is not None and parameters[1].grad.tolist() == [0, 1, 2, 3, 4]
        assert parameters[2].grad is None


def lead(workers: WorkerGroup) -> None:
    model = causal_lm.build_model(TASK.config, seed=3)  # differs from the workers' seed
    alone = GradientAccumulator(copy.deepcopy(model), CPU, BATCH, LENGTH)
    team = DataParallelGradients(workers, model, TASK, CPU)
    draw = np.random.default_rng(0)

    def same(sequences: int, scale: float = 1.0) -> None:
        windows = draw.integers(0, 256, (sequences, LENGTH + 1))
        together, one = team.accumulate(windows, scale=scale), alone.accumulate(windows, scale=scale)
        assert together is not None and one is not None and close(together, one)
        for ours, theirs in zip(
            causal_lm.trained_parameters(team.model).values(),
            causal_lm.trained_parameters(alone.model).values(),
            strict=True,
        ):
            assert ours.grad is not None and theirs.grad is not None and close(ours.grad, theirs.grad)
        team.zero_grad()
        alone.zero_grad()

    same(BATCH)
    same(1)  # fewer than one per process
    same(BATCH, scale=1024.0)
    with torch.no_grad():
        for each in (team, alone):
            for parameter in causal_lm.trained_parameters(each.model).values():
                parameter.mul_(1.5)
    same(BATCH)
    with torch.no_grad():  # like loading another peer's state with different frozen parameters
        for tensor in (*causal_lm.fixed_tensors(team.model).values(), *causal_lm.fixed_tensors(alone.model).values()):
            tensor.add_(0.5)
    team.begin()
    same(BATCH)
    team.abandon()
    assert team.accumulate(draw.integers(0, 256, (BATCH, LENGTH + 1))) is None
    time.sleep(PAUSE_S)  # the workers have finished their share and are waiting
    team.begin()
    same(BATCH)


def main() -> None:
    torch.set_num_threads(1)
    peer.lm.training.multi_gpu.START_TIMEOUT = timedelta(seconds=PAUSE_S - 5)
    peer.lm.training.multi_gpu.WORKER_TIMEOUT = timedelta(seconds=PAUSE_S - 5 if sys.argv[1:] == ["hang"] else 200)
    workers = WorkerGroup(os.environ)
    if sys.argv[1:] == ["hang"] and workers.rank != LEADER:
        signal.pause()
    gradients_of_some_are_those_of_all_and_of_none_are_none(workers)
    if workers.rank != LEADER:
        run_worker(workers, "cpu")
    try:
        lead(workers)
        if sys.argv[1:] == ["die"]:
            os._exit(9)
    except BaseException:
        workers.end_workers(1)
        raise
    workers.end_workers()
    print("the same as one")


if __name__ == "__main__":
    main()
