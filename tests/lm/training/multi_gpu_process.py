"""Launched as a job by `test_multi_gpu.py`; checks that several processes match a single process."""

import copy
import time
from datetime import timedelta

import numpy as np
import torch

import peer.lm.training.multi_gpu
from peer.distributed.job import Job
from peer.lm.device import Backend
from peer.lm.models import causal_lm
from peer.lm.training.gradient_accumulation import GradientAccumulator
from peer.lm.training.multi_gpu import Worker, WorkerTask, distribute_gradients, join_job

CPU = Backend(torch.device("cpu"))
LENGTH, BATCH = 16, 7
PAUSE_S = 20.0
"""Longer than the timeout of the process group."""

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


def lead(job: Job) -> None:
    model = causal_lm.build_model(TASK.config, seed=3)  # differs from the workers' seed
    alone = GradientAccumulator(copy.deepcopy(model), CPU, BATCH, LENGTH)
    team = distribute_gradients(job, model, TASK, CPU)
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
    peer.lm.training.multi_gpu.TIMEOUT = timedelta(seconds=PAUSE_S - 5)
    causal_lm.build_model(TASK.config, seed=0)  # The imports must not count against that timeout.
    with join_job("cpu") as job:
        assert job is not None and torch.distributed.get_backend() == "gloo"
        if not job.is_leader:
            Worker(job, "cpu").run()
        lead(job)
    print("the same as one")


if __name__ == "__main__":
    main()
