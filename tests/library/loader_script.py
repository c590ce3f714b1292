"""A script with DataLoader workers that sends a stop signal to its job: HOME SIGNAL MOMENT STYLE.

The script and its training loader get the signal after the fifth step. When the script notices that a worker has died
is up to the scheduler, so the workers of a second loader get it at the chosen moment: "wait" while the script waits for
its peer to leave, or "save" while the checkpoint is collected. With "group", all processes get it at once, and with
"workers first", the script is the last.
"""

import os
import signal
import sys
import time
from contextlib import nullcontext, suppress
from typing import Any

import psutil
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, TensorDataset

import peer
from peer.net.memory_network import MemoryHub, MemoryNetwork

STEPS = 5
FATAL = {signal.SIGINT: signal.SIGKILL, signal.SIGTERM: signal.SIGKILL}
"""A worker exits quietly on Ctrl-C, and on the SIGTERM of its parent, but not on that of a scheduler."""

home, name, moment, style = sys.argv[1:]
number = signal.Signals[name]
torch.set_num_threads(1)


def start_loader() -> tuple[Any, list[int]]:
    # Only a forked worker is the script's child, whose death raises an error at any moment.
    batches: Any = iter(DataLoader(TensorDataset(torch.ones(10**4, 2)), num_workers=1, multiprocessing_context="fork"))
    next(batches)  # The worker has installed its handlers.
    return batches, [each.pid for each in batches._workers]


def stop_workers(pids: list[int]) -> None:
    while pids:
        with suppress(psutil.NoSuchProcess):
            worker = psutil.Process(pids.pop())
            worker.send_signal(FATAL.get(number, number))
            while worker.status() != psutil.STATUS_ZOMBIE:
                time.sleep(0.01)
        time.sleep(0.1)  # for the handler of SIGCHLD


class Position:
    def state_dict(self) -> int:
        if moment == "save" and opt.progress.total_steps >= STEPS:
            stop_workers(late_workers)
        return opt.progress.total_steps

    def load_state_dict(self, state: int) -> None:
        pass


def signal_job() -> None:
    if moment == "group":
        os.killpg(0, number)
        return
    try:
        if moment != "workers first":
            signal.raise_signal(number)
        stop_workers(workers)
    finally:
        if moment == "workers first":
            signal.raise_signal(number)


model: torch.nn.Module = torch.nn.Linear(2, 2)
if "RANK" in os.environ:
    dist.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(model)
run = peer.Run("loaders", rounds=10**6, inner_steps=1000)
network = None if moment == "group" else MemoryNetwork(MemoryHub(), "ann")
swarm = peer.Swarm(run, home, network=network, listen="127.0.0.1")
with swarm if style == "with" else nullcontext():
    opt = peer.Optimizer(swarm, model, torch.optim.AdamW(model.parameters()))
    if style == "own handler":
        signal.signal(number, lambda *_: sys.exit(7))
        swarm.register_pause_hook(lambda: signal.raise_signal(number))  # Slurm and torchrun both send it.
    opt.register_state("position", Position())
    batches, workers = start_loader()
    validation, late_workers = start_loader()
    if moment in ("wait", "workers first"):
        swarm.register_pause_hook(lambda: stop_workers(late_workers))
    while not opt.finished:
        torch.autograd.backward(model(next(batches)[0]).sum())
        opt.step()
        if opt.progress.total_steps == STEPS:
            signal_job()
    opt.finish()
