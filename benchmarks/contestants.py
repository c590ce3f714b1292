"""The methods that race.py compares. Each class is one peer of its method, and lives in a process of its own."""

import gc
import importlib
import math
import multiprocessing
import sys
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any, ClassVar
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import PrefixStore, TCPStore  # type: ignore[attr-defined]
from torch.distributed.algorithms.ddp_comm_hooks import debugging_hooks, default_hooks, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel

import peer
from examples import nanogpt
from peer.averaging.slices import MAX_SLICES
from peer.system import event_log

PORT = 29_500

BATCH = 4
"""Sequences per step. It is a third of nanoGPT's batch, so that four peers leave two cores half idle."""

MAX_FINISH_S = 20.0
"""Time after which the final averaging is stopped."""


@dataclass(frozen=True)
class Job:
    """What one peer knows of its run.

    Attributes:
        host: The peer's index. Host 0 is the rendezvous, and delivers the model.
        survivors: Number of peers at the end. They are the first hosts.
        seconds: Duration of training.
        step_s: Time in which a peer of full speed computes the gradients of `BATCH` sequences.
        slowdown: How many times as long this peer needs.
        timeout_s: Time after which a silent peer is considered dead.
        setting: The method's tuned values. "lr" is the peak learning rate.
        seed: Selects the initial weights and the batches.
    """

    host: int
    address: str
    peers: int
    survivors: int
    seconds: float
    step_s: float
    slowdown: int
    timeout_s: float
    setting: Mapping[str, Any]
    seed: int
    home: Path


class Contestant(ABC):
    """One peer. The constructor must not wait for other peers, and gets the `rendezvous` of host 0 unless it is host 0.

    Attributes:
        batch: Number of sequences in each step.
        rendezvous: What the other peers need to find this one.
    """

    MODULES: ClassVar[tuple[str, ...]] = ()
    """Modules that are imported once, before the peers' processes are forked."""

    BANDWIDTH_FACTOR: ClassVar[int] = 1
    """Makes up for a compression that needs a GPU."""

    def __init__(self, job: Job, rendezvous: str) -> None:
        torch.manual_seed(job.seed)
        self.job = job
        self.model = nanogpt.GPT()
        self.inner = nanogpt.create_adamw(self.model, job.setting["lr"])
        self.batch = BATCH
        self.rendezvous = rendezvous or job.address
        self._generator = torch.Generator().manual_seed(job.peers * job.seed + job.host)

    @classmethod
    def preload(cls) -> None:
        """Import what the method needs; raises ImportError."""
        for name in cls.MODULES:
            importlib.import_module(name)

    @classmethod
    def count_sweeps(cls, home: Path) -> float | None:
        """Return how often a peer has exchanged the whole model, if the method reports that."""
        return None

    @abstractmethod
    def connect(self) -> None:
        """Prepare the first step. All peers exist by now, and the clock has not started yet."""

    def compute_gradients(self, due_s: float) -> float:
        """Compute the gradients that a GPU would have at `due_s`, and return the time spent waiting beyond that."""
        nanogpt.compute_gradients(self.model, self._generator, self.batch)
        return 0.0

    def step(self) -> None:
        """Take an optimizer step."""
        self.inner.step()

    @abstractmethod
    def finish(self) -> None:
        """Leave the final weights in the model of host 0. The other hosts need not return."""


class Peerloom(Contestant):
    """`peer.Optimizer`. The setting may override fields of `peer.OuterConfig` and `peer.ExchangeConfig`."""

    MODULES = ("peer.optimizer", "peer.swarm")
    ROUND_S = 20

    def __init__(self, job: Job, rendezvous: str) -> None:
        super().__init__(job, rendezvous)
        outer, exchange = (
            {name: value for name, value in job.setting.items() if hasattr(config, name)}
            for config in (peer.OuterConfig, peer.ExchangeConfig)
        )
        run = peer.Run(
            "race",
            rounds=math.ceil(job.seconds / self.ROUND_S) + 1,  # The first round begins before the clock starts.
            round_seconds=self.ROUND_S,
            peers=job.peers,
            outer=peer.OuterConfig(**outer),
            exchange=peer.ExchangeConfig(**exchange),
        )
        self._swarm = peer.Swarm(rendezvous or run, job.home, announce=job.address, lan=False)
        self.rendezvous = rendezvous or self._swarm.open().link

    @classmethod
    def count_sweeps(cls, home: Path) -> float:
        events = event_log.read(home / "events.jsonl")
        return float(sum(each["slices"] for each in events if each["event"] == "exchange")) / MAX_SLICES

    def connect(self) -> None:
        self._optimizer = peer.Optimizer(self._swarm, self.model, self.inner)

    def step(self) -> None:
        self._optimizer.step()

    def finish(self) -> None:
        threading.Timer(MAX_FINISH_S, self._swarm.stop).start()
        self._optimizer.finish()


class DiLoCo(Contestant):
    """torchft's Streaming DiLoCo over Gloo.

    The model is synchronized every "steps" steps, in "fragments" parts. Training continues for "delay" steps while a
    fragment is in transit. A slow peer takes fewer steps in between, so that the others need not wait for it.
    """

    MODULES = ("torchft.local_sgd", "torchft.coordination")
    BANDWIDTH_FACTOR = 4  # Its quantization to 8 bits needs Triton.

    def __init__(self, job: Job, rendezvous: str) -> None:
        import torchft
        from torchft import coordination, local_sgd

        super().__init__(job, rendezvous)
        patch("socket.gethostname", return_value=job.address).start()  # Peers recover from each other by host name.
        timeout = timedelta(seconds=job.timeout_s)
        if job.host == 0:
            self._lighthouse = coordination.LighthouseServer(
                bind=f"{job.address}:{PORT}",
                min_replicas=job.survivors,
                join_timeout_ms=60_000,
                quorum_tick_ms=20,
                heartbeat_timeout_ms=round(400 * job.timeout_s),
            )
        self._store = TCPStore(job.address, 0, is_master=True, wait_for_workers=False)
        self._manager = torchft.Manager(
            pg=torchft.ProcessGroupGloo(timeout),
            load_state_dict=self.model.load_state_dict,
            state_dict=self.model.state_dict,
            min_replica_size=1,
            use_async_quorum=False,
            rank=0,
            world_size=1,
            store_addr=job.address,
            store_port=self._store.port,
            lighthouse_addr=f"http://{self.rendezvous}:{PORT}",
            replica_id=f"peer{job.host}",
            hostname=job.address,
            heartbeat_interval=timeout / 16,
            init_sync=False,
        )
        setting = job.setting
        fragments = self._split_model(setting["fragments"])
        self._outers = [
            torch.optim.SGD(each.parameters(), setting["outer_lr"], setting["momentum"], nesterov=True)
            for each in fragments
        ]
        self._diloco = local_sgd.DiLoCo(
            self._manager,
            fragments,
            self.inner,
            self._outers,
            sync_every=setting["steps"] // job.slowdown,
            use_bucketization=True,
            fragment_sync_delay=setting["delay"] // job.slowdown,
            fragment_update_alpha=0.5 if setting["delay"] else 0.0,  # as in the paper, arXiv:2501.18512
        )

    def _split_model(self, count: int) -> list[nn.ModuleList]:
        model = self.model
        fragments = [nn.ModuleList(list(model.blocks)[first::count]) for first in range(count)]
        fragments[0].extend([model.embed_tokens, model.embed_positions])
        fragments[-1].append(model.norm)
        return fragments

    def connect(self) -> None:
        time.sleep(0.5)  # The lighthouse waits only for peers whose first heartbeat has arrived.
        self._manager.start_quorum()
        self._diloco.__enter__()

    def finish(self) -> None:
        """Average every fragment once more, without momentum, by means of steps that have no gradients."""
        self.model.zero_grad()
        for outer in self._outers:
            outer.param_groups[0].update(lr=1.0, momentum=0.0, nesterov=False)
        last = self._manager.current_step() + len(self._outers) + bool(self.job.setting["delay"])
        while self.job.host or self._manager.current_step() < last:
            self.inner.step()
        self._diloco._restore_parameters()


class Hivemind(Contestant):
    """`hivemind.Optimizer` with local updates, which averages the weights in "bits" bits at most every "steps" steps.

    Three changes are in its favor. Training continues during an averaging round, for which its `step` would wait
    although it can apply the result as a delta. Progress is reported to the DHT less often than every step. A peer
    that is an epoch behind never downloads the state.
    """

    # Importing hivemind creates locks that forked peers would share, and that a killed one may never release.
    MODULES = ("scipy.optimize",)
    REPORT_STEPS = 4

    def __init__(self, job: Job, rendezvous: str) -> None:
        vars(torch.jit)["script"] = lambda function: function  # hivemind needs it, and torch has removed it.
        import hivemind

        super().__init__(job, rendezvous)
        multiprocessing.set_start_method("fork", force=True)  # required by hivemind's processes
        self._dht = hivemind.DHT(
            initial_peers=[rendezvous] if rendezvous else [],
            start=True,
            host_maddrs=[f"/ip4/{job.address}/tcp/0"],
            nat_port_map=False,
            auto_nat=False,
            use_relay=False,
            startup_timeout=60,
        )
        self.rendezvous = str(self._dht.get_visible_maddrs()[0])
        self._unreported_steps = 0

    def connect(self) -> None:
        import hivemind

        job = self.job
        codecs = hivemind.compression
        compression = codecs.Float16Compression()
        if job.setting["bits"] == 8:
            codecs.Uniform8BitQuantization.extract = staticmethod(_extract_8_bits)
            compression = codecs.SizeAdaptiveCompression(4096, compression, codecs.Uniform8BitQuantization())
        matchmaking_s = job.setting.get(
            "matchmaking_s", min(5.0, job.timeout_s / 2)
        )  # A complete group starts at once.
        self._optimizer = hivemind.Optimizer(
            dht=self._dht,
            run_id="race",
            optimizer=self.inner,
            batch_size_per_step=1,
            target_batch_size=job.peers * job.setting["steps"],
            use_local_updates=True,  # Gradient averaging would take only one optimizer step per round.
            delay_state_averaging=True,
            matchmaking_time=matchmaking_s,
            next_chunk_timeout=job.timeout_s,
            state_averaging_compression=compression,
            averager_opts={
                "request_timeout": 0.6 * matchmaking_s,
                "target_group_size": job.peers,
                "part_size_bytes": 1024 * job.setting["part_kb"],
            },
            tracker_opts={"default_refresh_period": 1.0, "max_refresh_period": 2.0, "metadata_expiration": 10.0},
            verbose=True,
        )
        self._optimizer._should_load_state_from_peers = lambda: False

    def step(self) -> None:
        self._unreported_steps += 1
        is_averaging = not all(each.done() for each in self._optimizer.state_averager.pending_updates)
        if is_averaging or self._unreported_steps * self.job.slowdown < self.REPORT_STEPS:
            self.inner.step()
        else:
            self._optimizer.step(batch_size=self._unreported_steps)
            self._unreported_steps = 0

    def finish(self) -> None:
        """Complete the current round, and average until one group has included all peers, or the time is up."""
        end_s = time.monotonic() + MAX_FINISH_S
        averager = self._optimizer.state_averager
        averager.step(wait_for_delayed_updates=True)
        control = self._optimizer.scheduled_state
        while True:
            if control is None or control.triggered or control.done():
                control = averager.schedule_step(gather=averager.local_epoch, timeout=60)
            averager.step(averaging_round=True, delay_averaging=False, averaging_control=control)
            is_complete = not control.exception() and len(control.result()) >= self.job.survivors
            if not self.job.host and (is_complete or time.monotonic() > end_s):
                return


def _extract_8_bits(message: Any) -> torch.Tensor:
    """Decode a tensor as hivemind does. Its own method fails with NumPy 2.4, and peers then average nothing."""
    data = torch.frombuffer(bytearray(message.buffer), dtype=torch.uint8)
    end = 8 + 4 * int(data[:8].view(torch.int64))
    return data[8:end].view(torch.float32)[data[end:].long()].reshape(tuple(message.size))


class DDP(Contestant):
    """PyTorch's DistributedDataParallel over Gloo, in float16, and with PowerSGD if the setting has a "rank".

    Each step has "batches" times `BATCH` sequences, of which a slow peer takes a smaller part. The all-reduce may
    overlap the backward pass of the last batch. After a crash, the survivors continue from their current state, as
    after an elastic restart that takes no time.
    """

    BACKWARD_SHARE = 2 / 3

    def __init__(self, job: Job, rendezvous: str) -> None:
        super().__init__(job, rendezvous)
        self.batch = BATCH * job.setting["batches"] // job.slowdown
        self.model.register_forward_hook(lambda _, __, loss: loss / job.slowdown)  # All sequences count equally.
        self._store = TCPStore(self.rendezvous, PORT, is_master=job.host == 0, wait_for_workers=False)
        self._due_s = self._computed_s = 0.0

    def connect(self) -> None:
        self._form_group(self.job.peers)

    def _form_group(self, size: int) -> None:
        store = PrefixStore(str(size), self._store)
        store.set(str(self.job.host), "")
        store.wait([str(host) for host in range(size)])  # Survivors notice a crash up to a timeout apart.
        timeout = timedelta(seconds=self.job.timeout_s)
        dist.init_process_group("gloo", store=store, rank=self.job.host, world_size=size, timeout=timeout)
        compress: Any = debugging_hooks.noop_hook
        state: Any = None

        def reduce(_: Any, bucket: Any) -> Any:
            self._computed_s = time.monotonic()
            time.sleep(max(0.0, self._due_s - self.BACKWARD_SHARE * self.job.step_s - self._computed_s))
            return compress(state, bucket)

        reduce.__annotations__.clear()  # DDP refuses annotations that are strings.
        # PowerSGD's collectives can be out of order on Gloo if there are several buckets.
        self._ddp = DistributedDataParallel(self.model, init_sync=False, bucket_cap_mb=1000)
        self._ddp.register_comm_hook(None, reduce)
        # DDP rearranges its bucket in the second step. PowerSGD would send everything until then.
        for _ in range(2):
            nanogpt.compute_gradients(self._ddp, self._generator, 1)
        compress = default_hooks.fp16_compress_hook
        if rank := self.job.setting.get("rank"):
            compress = default_hooks.fp16_compress_wrapper(powerSGD_hook.powerSGD_hook)
            state = powerSGD_hook.PowerSGDState(None, rank, start_powerSGD_iter=2, orthogonalization_epsilon=1e-6)
            state.iter = 2

    def compute_gradients(self, due_s: float) -> float:
        self._due_s = due_s
        if not self._try_to_compute_gradients():
            self._leave_group()
            self._form_group(self.job.survivors)
            self.model.zero_grad()
            return max(0.0, time.monotonic() - due_s)
        return max(0.0, time.monotonic() - max(due_s, self._computed_s))

    def _leave_group(self) -> None:
        """Free the process group, which closes the connections on which other survivors may be waiting."""
        group = dist.group.WORLD
        dist.destroy_process_group()
        del self._ddp
        gc.collect()
        # PowerSGD's callbacks refer to the group. If one of Gloo's threads dropped the last reference, it would try to
        # join itself, and abort the process.
        unshared = object()
        end_s = time.monotonic() + 2 * self.job.timeout_s
        while sys.getrefcount(group) > sys.getrefcount(unshared) and time.monotonic() < end_s:
            time.sleep(0.01)

    def _try_to_compute_gradients(self) -> bool:
        try:
            nanogpt.compute_gradients(self._ddp, self._generator, self.batch)
        except RuntimeError:
            if dist.get_world_size() == self.job.survivors:
                raise
            return False
        return True

    def finish(self) -> None:
        if self.job.host:
            self.compute_gradients(0.0)  # Host 0 may have begun one more step.


CONTESTANTS: dict[str, type[Contestant]] = {"peerloom": Peerloom, "diloco": DiLoCo, "hivemind": Hivemind, "ddp": DDP}
