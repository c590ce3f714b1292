"""Data parallelism within one peer: one process per GPU. Rank 0 is the daemon (the leader), and the others are workers.

Only the leader holds the training state and performs I/O. At each step, the leader broadcasts the weights and the
batch. Every process then computes the gradients for its share of the batch, and the gradients are summed on the leader.
This scheme transfers as many bytes as an all-reduce, but it stores the optimizer state only once and needs no extra
messages for deltas or outer steps. Frozen parameters and buffers are sent again only when training restarts.

The processes are started either by torchrun or by the leader. Workers always exit when the leader does. This module has
been tested with Gloo on CPUs, but not yet with NCCL.
"""

from __future__ import annotations

import itertools
import json
import logging
import os
import signal
import socket
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict, dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any, NoReturn

import numpy as np
import torch
import torch.distributed as dist
from numpy.typing import NDArray
from torch import Tensor, nn

from peer.errors import Unreachable
from peer.lm.device import Backend, choose_backend
from peer.lm.models import causal_lm
from peer.lm.models.lora import LoraConfig
from peer.lm.models.packing import count_labels
from peer.lm.training.gradient_accumulation import GradientAccumulator
from peer.system.cpu import avoid_fragmentation, keep_freed_memory, lower_priority
from peer.system.signals import STOP_SIGNALS
from peer.system.subprocesses import ChildProcess, ChildProcesses, core_count

LEADER = 0
LOOPBACK = "127.0.0.1"

START_TIMEOUT = timedelta(minutes=30)
"""Timeout for the initial rendezvous."""

WORKER_TIMEOUT = timedelta(minutes=30)
"""Maximum time that the leader waits for a worker, which may be loading or compiling the model."""

IDLE_TIMEOUT = timedelta(days=365)
"""Timeout for idle workers. The value is large because the leader may pause for weeks.

Regardless of this timeout, workers are notified immediately when the leader exits.
"""

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class WorkerTask:
    """Configuration that workers receive before the first batch.

    Attributes:
        config: The model's configuration.
        batch: Maximum number of sequences per process.
        length: Tokens per sequence.
        dtype: See `peer.lm.device.choose_backend`.
        compile: Whether to use torch.compile.
        lora: The fields of a `LoraConfig`, or None if the run does not use LoRA.
        base: Folder from which each process loads the frozen base model.
    """

    config: dict[str, Any]
    batch: int
    length: int
    dtype: str
    compile: bool | None
    lora: dict[str, Any] | None = None
    base: str = ""


def has_several_processes(environment: Mapping[str, str]) -> bool:
    """Return whether torchrun's environment variables specify more than one process."""
    return "RANK" in environment and int(environment.get("WORLD_SIZE", "1")) > 1


def is_worker(environment: Mapping[str, str]) -> bool:
    """Return whether this process has a rank other than 0."""
    return has_several_processes(environment) and environment["RANK"] != str(LEADER)


class WorkerGroup:
    """Collective operations among the processes of a peer.

    Messages are sent over Gloo, and tensors over the default backend of their device.

    All processes call the same methods in the same order. The methods raise `Unreachable` if a process has exited.

    Attributes:
        faults: Descriptions of the workers that terminated prematurely.
    """

    def __init__(self, environment: Mapping[str, str]) -> None:
        self.faults: list[str] = []
        with _unreachable_if_lost():
            dist.init_process_group(timeout=START_TIMEOUT)
            timeout = WORKER_TIMEOUT if dist.get_rank() == LEADER else IDLE_TIMEOUT
            self._tensors = dist.new_group(timeout=timeout)
            self._messages = dist.new_group(backend="gloo", timeout=timeout)
            self._exits = dist.new_group(backend="gloo", timeout=timeout)
        self.rank = dist.get_rank()
        self.size = dist.get_world_size()
        self.local_rank = int(environment.get("LOCAL_RANK", self.rank))

    def device(self, names: str) -> str:
        """Select this process's device from the --device list."""
        several = names.split(",")
        if len(several) > 1:
            return several[self.local_rank % len(several)]
        on_cuda = names == "cuda" or (names == "auto" and torch.cuda.is_available())
        return f"cuda:{self.local_rank}" if on_cuda else names

    def broadcast_bytes(self, message: bytes = b"") -> bytes:
        """Broadcast the leader's message and return it. Workers call this method without an argument."""
        with _unreachable_if_lost():
            size = torch.tensor([len(message)])
            dist.broadcast(size, LEADER, self._messages)
            content = torch.frombuffer(bytearray(message) or bytearray(int(size)), dtype=torch.uint8)
            dist.broadcast(content, LEADER, self._messages)
            return content.numpy().tobytes()

    def broadcast_model(self, model: nn.Module, with_fixed: bool) -> None:
        """Copy the leader's trainable parameters, and optionally all other tensors, to the workers."""
        tensors = causal_lm.trained_parameters(model) | (causal_lm.fixed_tensors(model) if with_fixed else {})
        with _unreachable_if_lost():
            # On workers, the tensors are created locally and are already contiguous, so the broadcast updates them in
            # place.
            for tensor in tensors.values():
                dist.broadcast(tensor.data.contiguous(), LEADER, self._tensors)

    def reduce_gradients(self, parameters: Sequence[Tensor], loss: Tensor) -> Tensor:
        """Sum the gradients of all processes into the leader's parameters, and return the sum of the losses.

        A parameter's gradient remains None if it is None in every process.
        """
        has_grad = [float(parameter.grad is not None) for parameter in parameters]
        sums = torch.cat([loss.reshape(1).float(), torch.tensor(has_grad, device=loss.device)])
        with _unreachable_if_lost():
            dist.all_reduce(sums, group=self._tensors)
            for each in itertools.compress(parameters, sums[1:].tolist()):
                each.grad = (torch.zeros_like(each) if each.grad is None else each.grad).contiguous()
                dist.reduce(each.grad, LEADER, group=self._tensors)
        return sums[0]

    def end_workers(self, status: int = 0) -> None:
        """Signal the workers to exit with the given status."""
        for rank in range(1, self.size):
            with suppress(RuntimeError):  # the worker has already exited
                dist.send(torch.tensor([status]), rank, self._exits)

    def exit_with_leader(self) -> None:
        """Exit as soon as the leader calls `end_workers` or dies."""

        def watch() -> None:
            status = torch.ones(1, dtype=torch.int64)
            with suppress(RuntimeError):
                dist.recv(status, LEADER, self._exits)
            os._exit(int(status))

        threading.Thread(target=watch, name="leader-watch", daemon=True).start()


class DataParallelGradients(GradientAccumulator):
    """The leader's `GradientAccumulator`, which splits each batch across all processes."""

    def __init__(self, workers: WorkerGroup, model: nn.Module, task: WorkerTask, backend: Backend) -> None:
        super().__init__(model, backend, task.batch, task.length)
        self._workers = workers
        self._task = task
        self._unreduced = False
        self._fixed_sent = bool(task.lora)
        workers.broadcast_bytes(json.dumps(asdict(task)).encode())
        self._parameters = list(causal_lm.trained_parameters(model).values())

    def begin(self) -> None:
        """Start or restart training. Frozen parameters are sent again, because they may have changed."""
        super().begin()
        self._fixed_sent = bool(self._task.lora)

    def accumulate(self, windows: NDArray[np.int64], share: float = 1.0, scale: float = 1.0) -> Tensor | None:
        """Accumulate the gradients of a batch across all processes (see `GradientAccumulator.accumulate`)."""
        # The leader abandoned the previous batch, but the workers are still waiting to reduce its gradients.
        if self._unreduced:
            self._reduce(torch.zeros((), device=self.backend.device))
            self.zero_grad()
        header = {"count": len(windows), "share": share, "scale": scale, "fixed": not self._fixed_sent}
        self._workers.broadcast_bytes(json.dumps(header).encode())
        self._workers.broadcast_bytes(windows.tobytes())
        self._workers.broadcast_model(self.model, not self._fixed_sent)
        self._fixed_sent = self._unreduced = True
        loss = super().accumulate(*_own_share(windows, share, self._workers), scale)
        return None if loss is None else self._reduce(loss)

    def _reduce(self, loss: Tensor) -> Tensor:
        total = self._workers.reduce_gradients(self._parameters, loss)
        self._unreduced = False
        return total


def run_worker(workers: WorkerGroup, device: str) -> NoReturn:
    """Compute this process's share of each batch until the leader requests a shutdown.

    The `device` argument is the value of the --device option.

    Raises:
        ConfigError: If the device does not exist or has too little memory.
    """
    for number in STOP_SIGNALS:
        # Workers ignore the signal, because the leader also receives it and then stops them.
        signal.signal(number, signal.SIG_IGN)
    workers.exit_with_leader()
    task = WorkerTask(**json.loads(workers.broadcast_bytes()))
    backend = choose_backend(workers.device(device), task.dtype, task.compile)
    if backend.device.type == "cpu":
        (avoid_fragmentation if task.lora else keep_freed_memory)()
        lower_priority()
    if task.lora:
        model = LoraConfig(**task.lora).load(Path(task.base), task.config, backend.dtype, device=backend.device)
    else:
        model = causal_lm.build_model(task.config, seed=0)
    gradients = GradientAccumulator(model, backend, task.batch, task.length)
    gradients.plan_memory(task.config)
    parameters = list(causal_lm.trained_parameters(model).values())
    logger.info("worker process %d is using %s", workers.rank, backend)
    while True:
        header = json.loads(workers.broadcast_bytes())
        windows = np.frombuffer(workers.broadcast_bytes(), np.int64).reshape(header["count"], -1)
        workers.broadcast_model(model, header["fixed"])
        loss = gradients.accumulate(*_own_share(windows, header["share"], workers), header["scale"])
        assert loss is not None  # Only the leader can abandon a batch.
        workers.reduce_gradients(parameters, loss)
        gradients.zero_grad()


def _own_share(windows: NDArray[np.int64], share: float, workers: WorkerGroup) -> tuple[NDArray[np.int64], float]:
    """Return the sequences assigned to this process from a batch, along with the weight of their gradient."""
    own = np.array_split(windows, workers.size)[workers.rank]
    return own, share * count_labels(own) / count_labels(windows)


@contextmanager
def _unreachable_if_lost() -> Iterator[None]:
    """Convert torch.distributed errors to `Unreachable`."""
    try:
        yield
    except torch.cuda.OutOfMemoryError:
        raise
    except (RuntimeError, ValueError) as error:
        first_line = (str(error).splitlines() or [""])[0]
        raise Unreachable(
            f"the worker processes have lost their connection ({first_line}); check the output of the process that "
            "exited first, then restart the peer"
        ) from error


# ---------------------------------------------------------------- starting workers


@contextmanager
def launch_workers(device: str, home: Path) -> Iterator[WorkerGroup | None]:
    """Set up the peer's process group for the duration of the context.

    One process is used for each comma-separated entry of `device`. This function starts the processes unless torchrun
    has already done so.

    Yields:
        The process group, or None if there is only one process. If a worker terminates prematurely, the failure is
        recorded in `WorkerGroup.faults` and this process receives SIGTERM.
    """
    count = len(device.split(","))
    if count == 1 and not has_several_processes(os.environ):
        yield None
        return
    leaving, faults = threading.Event(), list[str]()

    def watch(worker: ChildProcess) -> None:
        status = worker.process.wait()
        if not leaving.is_set() and not faults:
            faults.append(f"a worker process exited with status {status}{worker.log_tail()}")
            logger.error(faults[0])
            os.kill(os.getpid(), signal.SIGTERM)

    with ExitStack() as stack:
        if not has_several_processes(os.environ):
            children = stack.enter_context(ChildProcesses(home, max(1, core_count() // count)))
            for worker in _start_workers(children, device, count, home):
                threading.Thread(target=watch, args=(worker,), name="process-watch", daemon=True).start()
        workers = WorkerGroup(os.environ)
        workers.faults = faults
        stack.callback(workers.end_workers)
        stack.callback(leaving.set)  # runs first
        yield workers


def _start_workers(children: ChildProcesses, device: str, count: int, home: Path) -> Iterator[ChildProcess]:
    with socket.create_server((LOOPBACK, 0)) as probe:
        common = {"MASTER_ADDR": LOOPBACK, "MASTER_PORT": str(probe.getsockname()[1]), "WORLD_SIZE": str(count)}
    environments = [common | {"RANK": str(rank), "LOCAL_RANK": str(rank)} for rank in range(count)]
    os.environ.update(environments[LEADER])  # These variables are read by torch.distributed.
    arguments = ("join", "--home", str(home), "--device", device)
    for rank in range(1, count):
        yield children.launch(home / f"process-{rank}.log", *arguments, environment=environments[rank])
