#!/usr/bin/env python3
"""Measure the time that `peer.Optimizer` adds to a step of a model with many small tensors, alone and in a job.

Each process trains two copies of the model, one with AdamW alone and one as a lone peer, and alternates between them.
The time is the CPU time of all ranks, with all their threads, during the calls to ``step()``.
"""

import logging
import sys
import time
from argparse import ArgumentParser, Namespace
from functools import partial
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import peer
from benchmarks.harness import Report, alternate, log, run_benchmark
from peer.net.memory_network import MemoryHub, MemoryNetwork
from peer.net.ports import find_free_port

WIDTH = 32
WARMUP_STEPS = 5
RUN = peer.Run("overhead", rounds=1000, inner_steps=1000, outer=peer.OuterConfig(gain=2, lag_rounds=0.06))
"""Every tenth step is followed by an outer step, which changes all weights."""

COLUMNS = {
    "peer": ("shape", ""),
    "ranks": ("ranks", ""),
    "AdamW alone, CPU ms": ("plain_ms", ".1f"),
    "added, CPU ms": ("added_ms", ".1f"),
    "added, relative to AdamW": ("added_share", ".2f"),
    "collectives per step": ("collectives", ".1f"),
}


def main() -> None:
    """Run the benchmark."""
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--tensors", type=int, default=400, help="(default: %(default)s)")
    parser.add_argument("--ranks", type=int, default=2, help="size of the jobs (default: %(default)s)")
    parser.add_argument("--steps", type=int, default=100, help="(default: %(default)s)")
    run_benchmark(parser, measure)


def measure(options: Namespace, folder: Path) -> Report:
    """Return one row for each kind of peer."""
    rows = []
    for shape, ranks in {"plain": 1, "DDP": options.ranks, "FSDP2": options.ranks}.items():
        log(f"measuring {shape}")
        results = torch.multiprocessing.get_context("spawn").SimpleQueue()
        arguments = shape, options, folder / shape, find_free_port(), results
        torch.multiprocessing.spawn(_run_rank, arguments, ranks)  # type: ignore[attr-defined,no-untyped-call]
        plain, wrapped = torch.tensor([results.get() for _ in range(ranks)]).sum(dim=0)
        plain_ms = 1000 * float(plain[0])
        added_s, collectives = (wrapped - plain).tolist()
        row = {"shape": shape, "ranks": ranks, "plain_ms": plain_ms, "added_ms": 1000 * added_s}
        rows.append(row | {"added_share": 1000 * added_s / plain_ms, "collectives": collectives / ranks})
    return Report(f"a step with {options.tensors} tensors of {WIDTH} × {WIDTH}", COLUMNS, rows)


def _run_rank(rank: int, shape: str, options: Namespace, home: Path, port: int, results: Any) -> None:
    """Report the mean CPU seconds and collectives of a step, without and with peerloom."""
    torch.set_num_threads(1)
    logging.getLogger("peer").setLevel(logging.WARNING)
    if shape != "plain":
        dist.init_process_group("gloo", f"tcp://127.0.0.1:{port}", rank=rank, world_size=options.ranks)
    plain_model, plain = _build(shape, options)
    model, inner = _build(shape, options)
    with peer.Swarm(RUN, home, network=MemoryNetwork(MemoryHub(), "lone")) as swarm:
        wrapped = peer.Optimizer(swarm, model, inner)
        for each in (plain_model, model):  # The gradients are the same in all steps.
            each(torch.randn(4, WIDTH, generator=torch.Generator().manual_seed(rank))).square().mean().backward()
        pairs = alternate(partial(_time_step, plain), partial(_time_step, wrapped), WARMUP_STEPS + options.steps)
        swarm.stop()
    results.put(torch.tensor(pairs[WARMUP_STEPS:]).mean(dim=0).tolist())
    if shape != "plain":
        dist.destroy_process_group()


class _Layer(nn.Linear):
    """A residual layer. Without the residual, the gradients would be subnormal numbers, which are slow."""

    def forward(self, x: Tensor) -> Tensor:
        return x + 0.01 * super().forward(x)


def _build(shape: str, options: Namespace) -> tuple[nn.Module, torch.optim.Optimizer]:
    torch.manual_seed(0)
    model: nn.Module = nn.Sequential(*(_Layer(WIDTH, WIDTH, bias=False) for _ in range(options.tensors)))
    if shape == "DDP":
        model = nn.parallel.DistributedDataParallel(model)
    if shape == "FSDP2":
        fully_shard(model, mesh=init_device_mesh("cpu", (options.ranks,)))
    return model, torch.optim.AdamW(model.parameters(), foreach=True)  # the default on a GPU


def _time_step(optimizer: torch.optim.Optimizer) -> tuple[float, int]:
    """Return the CPU seconds of a step, and the number of its collectives."""
    collectives = _count_collectives()
    began_s = time.process_time()
    optimizer.step()
    return time.process_time() - began_s, _count_collectives() - collectives


def _count_collectives() -> int:
    group: Any = dist.group.WORLD
    return 0 if group is None else int(group._get_sequence_number_for_group())


if __name__ == "__main__":
    main()
