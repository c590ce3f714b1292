"""`peer join` on several GPUs: a `peer.distributed` job whose leader is the daemon, and whose followers are workers.

The leader reads each batch, and every rank computes the gradients of a part of it. The gradients are summed on the
leader only, because no other rank runs the optimizer. Together with the broadcast of the weights, a step thus transfers
as many bytes as one with DDP. The model is not wrapped in DDP, so each rank can adapt its micro-batches to its memory.

The processes are started either by torchrun or by the leader.
"""

import logging
import os
import secrets
import signal
import socket
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any, NoReturn

import numpy as np
import torch
import torch.distributed as dist
from numpy.typing import NDArray
from torch import Tensor, nn

from peer.distributed.job import LEADER, Job
from peer.distributed.rendezvous import find_rank, open_store
from peer.distributed.replication import ReplicatedModel
from peer.errors import OutOfMemory, Unreachable
from peer.lm.device import Backend, choose_backend
from peer.lm.models import causal_lm
from peer.lm.models.lora import LoraConfig
from peer.lm.models.packing import count_labels
from peer.lm.training.gradient_accumulation import GradientAccumulator
from peer.system.cpu import avoid_fragmentation, keep_freed_memory, lower_priority
from peer.system.signals import STOP_SIGNALS, exit_process
from peer.system.subprocesses import ChildProcess, ChildProcesses, core_count

LOOPBACK = "127.0.0.1"

TIMEOUT = timedelta(minutes=30)
"""Timeout of the process group. A rank may be this late because it is loading or compiling the model."""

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


def choose_rank_device(names: str, rank: int) -> str:
    """Select a rank's device from the value of --device."""
    local_rank = int(os.environ.get("LOCAL_RANK", rank))
    several = names.split(",")
    if names in ("auto", "cuda") and torch.cuda.is_available():
        several = [f"cuda:{index}" for index in range(torch.cuda.device_count())]
    return several[local_rank % len(several)]


def choose_collective_backend(devices: Collection[str]) -> str:
    """Select the backend for the ranks' devices. PyTorch would choose NCCL if there is a GPU, even an unused one."""
    are_gpus = all(each.startswith("cuda") for each in devices)
    return "nccl" if are_gpus and dist.is_nccl_available() else "gloo"


class DataParallelGradients(GradientAccumulator):
    """A `GradientAccumulator` that splits each batch across the ranks. Only the leader calls its public methods."""

    def __init__(self, job: Job, model: nn.Module, task: WorkerTask, backend: Backend) -> None:
        super().__init__(model, backend, task.batch, task.length)
        if backend.device.type == "cuda" and backend.device.index is not None:
            torch.cuda.set_device(backend.device)  # Otherwise, every rank would also take memory on the first GPU.
        self._job = job
        self._copies = ReplicatedModel(job, self.model, share_frozen=not task.lora, roles={})
        self._parameters = causal_lm.trained_parameters(model)
        self._is_replaced = True
        job.register(self._accumulate_part, self._reduce)

    def begin(self) -> None:
        """Start or restart training. Frozen parameters are sent again, because they may have changed."""
        super().begin()
        self._is_replaced = True

    def accumulate(self, windows: NDArray[np.int64], share: float = 1.0, scale: float = 1.0) -> Tensor | None:
        """Accumulate the gradients of a batch across all ranks (see `GradientAccumulator.accumulate`)."""
        state = self._copies.state
        self._copies.update_ranks(state.model_tensors if self._is_replaced else state.weights)
        self._is_replaced = False
        parts = self._job.command(self._accumulate_part, torch.tensor(windows), share, scale)
        losses, names, memory_errors = zip(*parts, strict=True)
        if problem := next(filter(None, memory_errors), None):
            raise OutOfMemory(problem)
        if None in losses:
            return None
        # A gradient remains None if it is None on every rank.
        self._job.command(self._reduce, sorted(set().union(*names)))
        return torch.tensor(sum(losses))

    def _accumulate_part(self, batch: Tensor, share: float, scale: float) -> list[Any]:
        """Gather each rank's part of the loss, the names of its gradients, and its out-of-memory error."""
        windows = batch.numpy()
        own = np.array_split(windows, self._job.size)[self._job.rank]
        self.zero_grad()
        try:
            loss = super().accumulate(own, share * count_labels(own) / count_labels(windows), scale)
        except OutOfMemory as error:
            return self._job.gather((None, [], str(error)))
        names = [name for name, each in self._parameters.items() if each.grad is not None]
        return self._job.gather((None if loss is None else float(loss), names, ""))

    def _reduce(self, names: list[str]) -> None:
        gradients = {}
        for name in names:
            weight = self._parameters[name]
            gradients[name] = weight.grad = torch.zeros_like(weight) if weight.grad is None else weight.grad
        self._copies.buckets.reduce(gradients)


class Worker:
    """A rank other than the leader. `device` is the value of --device."""

    def __init__(self, job: Job, device: str) -> None:
        self._job = job
        self._device = device
        job.register(self.load_model)

    def run(self) -> NoReturn:
        """Follow the leader's commands, and exit when the leader does.

        Raises:
            PeerError: If this rank or another one has failed.
        """
        for number in STOP_SIGNALS:  # The leader also receives the signal, and needs its workers until it has saved.
            signal.signal(number, signal.SIG_IGN)
        self._job.on_departure = lambda: exit_process(0)
        while True:
            self._job.follow()

    def load_model(self, values: dict[str, Any]) -> None:
        """Prepare for the `WorkerTask` with the given fields. This command does nothing on the leader."""
        job = self._job
        if job.is_leader:
            return
        task = WorkerTask(**values)
        backend = choose_backend(choose_rank_device(self._device, job.rank), task.dtype, task.compile)
        if backend.device.type == "cpu":
            (avoid_fragmentation if task.lora else keep_freed_memory)()
            lower_priority()
        if task.lora:
            model = LoraConfig(**task.lora).load(Path(task.base), task.config, backend.dtype, device=backend.device)
        else:
            model = causal_lm.build_model(task.config, seed=0)
        DataParallelGradients(job, model, task, backend).plan_memory(task.config)
        logger.info("rank %d of %d is training on %s; rank 0 reports the progress", job.rank, job.size, backend)


def distribute_gradients(job: Job, model: nn.Module, task: WorkerTask, backend: Backend) -> DataParallelGradients:
    """On the leader, make the workers load their models, and return the accumulator that uses them."""
    job.command(Worker(job, str(backend.device)).load_model, asdict(task))
    return DataParallelGradients(job, model, task, backend)


# ---------------------------------------------------------------- starting the ranks


@contextmanager
def join_job(device: str, check: Callable[[], None] | None = None) -> Iterator[Job | None]:
    """Connect to the ranks that torchrun's environment variables describe. Yields None if there are no others.

    `device` is the value of --device.
    """
    if find_rank()[1] == 1:
        yield None
        return
    job = Job(check)
    try:
        # When torchrun restarts a job, its store still has the addresses of the previous processes.
        prefix, backend = job.lead(
            "peer join",
            lambda devices: (secrets.token_hex(), choose_collective_backend(devices)),
            choose_rank_device(device, job.rank),
        )
        store = dist.PrefixStore(prefix, open_store(job.rank, TIMEOUT.total_seconds()))  # type: ignore[attr-defined]
        dist.init_process_group(backend, store=store, rank=job.rank, world_size=job.size, timeout=TIMEOUT)
        yield job
    finally:
        job.close()


@contextmanager
def launch_job(device: str, home: Path) -> Iterator[Job | None]:
    """Start a worker for each entry of the --device list but the first, and then act like `join_job`."""
    count = len(device.split(","))
    if count == 1:
        yield None
        return

    def check_workers() -> None:
        for rank, worker in enumerate(workers, 1):
            if (status := worker.process.poll()) is not None:
                raise Unreachable(f"rank {rank} has exited with status {status}{worker.log_tail()}")

    with ChildProcesses(home, max(1, core_count() // count)) as children:
        workers = list(_start_workers(children, device, count, home))
        with join_job(device, check_workers) as job:
            yield job


def _start_workers(children: ChildProcesses, device: str, count: int, home: Path) -> Iterator[ChildProcess]:
    with socket.create_server((LOOPBACK, 0)) as probe:
        common = {"MASTER_ADDR": LOOPBACK, "MASTER_PORT": str(probe.getsockname()[1]), "WORLD_SIZE": str(count)}
    loopback_interface = socket.if_indextoname(1)
    common |= {name: os.environ.get(name, loopback_interface) for name in ("GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME")}
    environments = [common | {"RANK": str(rank), "LOCAL_RANK": str(rank)} for rank in range(count)]
    os.environ.update(environments[LEADER])  # These variables are read by torch.distributed.
    arguments = ("join", "--home", str(home), "--device", device)
    for rank in range(1, count):
        yield children.launch(home / f"process-{rank}.log", *arguments, environment=environments[rank])
