"""DiLoCo over hivemind: this project's inner steps, then a blocking all-reduce of the local updates in fp16.

    python -m benchmarks.diloco_baseline bootstrap ADDRESS
    python -m benchmarks.diloco_baseline join RUN HOME ADDRESS NUMBER PEERS BOOTSTRAP

Model, data, inner optimizer and steps per round are those of the run. Prints events like a daemon's, in which `stall_s`
is the time of the all-reduce and the bytes are those of all packets, and saves a checkpoint every round. stall.py and
time_to_loss.py start it on emulated hosts; exchange.py uses `HivemindAverager` alone.
"""

from __future__ import annotations

import json
import logging
import multiprocessing
import sys
import time
import warnings
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, cast

import psutil
import torch
from torch import Tensor

from benchmarks.harness import BenchmarkError, EmulatedPeer, EmulatedSwarm
from peer import Optimizer
from peer.events import TaskInfo
from peer.lm.daemon.config import Config
from peer.lm.daemon.setup import set_up_training
from peer.lm.manifest import Manifest
from peer.replica.checkpoints import checkpoint
from peer.replica.replica import Replica
from peer.replica.state import copy_tensors, state_of
from peer.system.home import Home

COMMAND = (sys.executable, "-m", "benchmarks.diloco_baseline")
ALL_REDUCE_TIMEOUT_S = 900.0
POLL_S = 0.002
OUTER_LR = 0.8
OUTER_MOMENTUM = 0.7
SAMPLES = 2000
"""Number of values printed per average, for `check_averages`."""

MAX_DEVIATION = 0.05
NETWORK_DEVICE = "wan0"


class HivemindAverager:
    """hivemind's `DecentralizedAverager` in fp16, for a fixed number of peers."""

    def __init__(self, shapes: Sequence[Sequence[int]], host: str, peers: int, bootstraps: list[str], run: str) -> None:
        self.dht = start_dht(host, bootstraps)
        import hivemind

        self._peers = peers
        self._averager: Any = hivemind.averaging.DecentralizedAverager(
            [torch.zeros(*shape) for shape in shapes],
            self.dht,
            start=True,
            prefix=run,
            target_group_size=peers,
            min_group_size=peers,
            allreduce_timeout=ALL_REDUCE_TIMEOUT_S,
            compression=hivemind.compression.Float16Compression(),
        )

    def write(self, tensors: Sequence[Tensor]) -> None:
        """Set the tensors to average."""
        with self._averager.get_tensors() as own:
            for target, tensor in zip(own, tensors, strict=True):
                target.copy_(tensor)

    def average(self) -> tuple[float, float]:
        """Average with all peers; return the start and end times of the all-reduce, excluding matchmaking."""
        control, running, began_s = self._averager.step(wait=False, timeout=ALL_REDUCE_TIMEOUT_S), False, 0.0
        while not control.done():
            was_running, running = running, control.stage.name == "RUNNING_ALLREDUCE"
            if running and not was_running:  # retry after a failed attempt
                began_s = time.monotonic()
            time.sleep(POLL_S)
        ended_s = time.monotonic()
        if len(control.result() or ()) != self._peers:
            raise BenchmarkError(f"hivemind's averager did not find all {self._peers} peers")
        return began_s or ended_s, ended_s

    def read(self) -> list[Tensor]:
        """Return a copy of the tensors."""
        with self._averager.get_tensors() as own:
            return [tensor.clone() for tensor in own]

    def close(self) -> None:
        """Shut down hivemind's processes."""
        self._averager.shutdown()
        self.dht.shutdown()


def start_dht(host: str, bootstraps: list[str]) -> Any:
    """Start a node of hivemind's DHT at an IPv4 address."""
    warnings.simplefilter("ignore")
    multiprocessing.set_start_method("fork", force=True)  # required by hivemind's processes
    import hivemind

    logging.getLogger("hivemind").setLevel(logging.ERROR)
    return hivemind.DHT(
        initial_peers=bootstraps,
        start=True,
        host_maddrs=[f"/ip4/{host}/tcp/0"],
        nat_port_map=False,
        auto_nat=False,
        use_relay=False,
        startup_timeout=60,
    )


# ------------------------------------------------------------------ launching from other benchmarks


def start_peers(swarm: EmulatedSwarm, count: int) -> None:
    """Start a DHT node on the bootstrap host, and this program on `count` others."""
    swarm.start_bootstrap([*COMMAND, "bootstrap", swarm.network.address(0)])
    for host in range(1, count + 1):
        where = (str(swarm.run_file), str(swarm.folder / f"peer-{host}"), swarm.network.address(host))
        swarm.start_peer(host, [*COMMAND, "join", *where, str(host), str(count), swarm.bootstrap_address])


def check_averages(peers: Sequence[EmulatedPeer]) -> None:
    """Raise `BenchmarkError` unless all peers had the same average in every round."""
    for averages in zip(*(peer.events_of("average") for peer in peers), strict=False):
        values = torch.tensor([event["values"] for event in averages])
        deviation = float((values - values.mean(0)).norm() / values.norm())
        if not deviation <= MAX_DEVIATION:
            raise BenchmarkError(f"hivemind's averages differ by {deviation:.1%} in round {averages[0]['round']}")


# ------------------------------------------------------------------ one peer


def join(run: Manifest, home: Home, host: str, number: int, peers: int, bootstrap: str) -> None:
    """Train the whole run on one shard."""
    home.create()
    trainer, *_ = set_up_training(Config(home=home.path), run, home, TaskInfo())
    state = state_of(trainer.model)
    replica = Replica(run, state, trainer.inner)
    replica.set_shard(number % run.shards)
    wait_for_file("started", home, number - 1)  # simultaneous dials between two nodes both fail
    averager = HivemindAverager([x.shape for x in state.weights.values()], host, peers, [bootstrap], run.run_id)
    (home.path / "started").touch()
    wait_for_file("started", home, peers)
    optimizer = AllReduceOptimizer(replica, averager)
    print_event("start")
    replica.clock.begin_round()
    while not replica.clock.has_run_ended:
        trainer.step(cast(Optimizer, optimizer))
        if not replica.clock.steps:
            checkpoint.save(home.path, replica.capture(), run.run_id)
            print_event("checkpoint", round=state.round)
    (home.path / "finished").touch()
    wait_for_file("finished", home, peers)  # other peers may still need part of the last average


class AllReduceOptimizer:
    """Takes the place of `peer.Optimizer` in `Trainer.step`, and ends each round with a blocking all-reduce."""

    finished = False

    def __init__(self, replica: Replica, all_reduce: HivemindAverager) -> None:
        self.replica = replica
        self.all_reduce = all_reduce
        self.state = replica.state
        self.shard = replica.state.shard
        self.progress = replica.status
        self.param_groups = replica.optimizer.param_groups
        # the weights at the start of the round
        self._shared = {name: weight.detach().to("cpu", copy=True) for name, weight in self.state.weights.items()}
        self._outer = torch.optim.SGD(self._shared.values(), lr=OUTER_LR, momentum=OUTER_MOMENTUM, nesterov=True)

    def poll(self) -> None:
        """Do nothing, because the weights change only at the end of a round."""

    def step(self, loss: torch.Tensor, work: int) -> None:
        """Take an inner step, and end the round if it is over."""
        self.replica.step(loss=loss, work=work)
        if self.replica.clock.round_is_over:
            self.end_round()

    def end_round(self) -> None:
        """Average the local updates and take the outer step."""
        weights = self.state.weights
        began_s = time.monotonic()
        self.all_reduce.write([weight.detach().cpu() - self._shared[name] for name, weight in weights.items()])
        self.all_reduce.average()
        average = self.all_reduce.read()
        stall_s = time.monotonic() - began_s
        for shared, update in zip(self._shared.values(), average, strict=True):
            shared.grad = -update
        self._outer.step()
        copy_tensors(weights, self._shared)
        stats, round = self.replica.end_round(), self.state.round
        values = torch.cat([update.flatten() for update in average])
        print_event("average", round=round, values=values[:: max(1, len(values) // SAMPLES)].tolist())
        packets = psutil.net_io_counters(pernic=True)[NETWORK_DEVICE]
        sizes = {"bytes_sent": packets.bytes_sent, "bytes_received": packets.bytes_recv}
        print_event("round", round=round, steps=stats.steps, seconds=stats.seconds, stall_s=stall_s, **sizes)


def print_event(kind: str, **values: Any) -> None:
    """Print an event in the daemon's format."""
    print(json.dumps({"time": datetime.now(UTC).isoformat(), "event": kind, **values}), flush=True)


def wait_for_file(name: str, home: Home, last: int) -> None:
    """Wait until the sibling homes of peers 1 to `last` contain a file of this name."""
    while not all((home.path.parent / f"peer-{number}" / name).exists() for number in range(1, last + 1)):
        time.sleep(POLL_S)


if __name__ == "__main__":
    torch.set_num_threads(1)
    match sys.argv[1:]:
        case ["bootstrap", address]:
            node = start_dht(address, [])
            print(f"--bootstrap {node.get_visible_maddrs()[0]}", flush=True)
            node.join()
        case ["join", run, home, address, number, peers, bootstrap]:
            join(Manifest.load(Path(run)), Home(Path(home)), address, int(number), int(peers), bootstrap)
        case _:
            sys.exit(__doc__)
