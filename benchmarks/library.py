#!/usr/bin/env python3
"""Compare `peer.Optimizer` with `hivemind.Optimizer` on the same model and training loop.

Each method is run with every setting below, on an unlimited and on a slow emulated network, until the first peer
reaches the target loss. Computation is padded to a fixed time per step, as if each peer had its own GPU, so that the
peers do not compete for this machine's cores. Everything that a wrapper adds to the plain step counts as blocked.
"""

from __future__ import annotations

import gzip
import json
import logging
import math
import multiprocessing
import signal
import subprocess
import sys
import time
import warnings
from argparse import ArgumentParser, Namespace
from collections.abc import Iterator
from contextlib import ExitStack
from importlib import resources
from itertools import count
from pathlib import Path
from statistics import median
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

import torch
from torch import Tensor, nn

import peer
from benchmarks.harness import BenchmarkError, Report, alternate, log, run_benchmark
from tests.wan import Line, Lines, Wan

BATCH, CONTEXT, WIDTH = 32, 6, 768
STEP_S, EVAL_STEPS, SETTLE_S = 0.05, 20, 4.0
STEP_TIMEOUT_S = 120
NETWORKS = {"unlimited": Line(), "20 Mbit/s, 100 ms": Line(up_mbit=20, down_mbit=20, latency_ms=25)}
SETTINGS = {
    "peerloom": [(1e-3, 40), (2e-3, 40)],
    "hivemind": [(1e-3, 30), (2e-3, 30), (1e-3, 100), (2e-3, 100), (1e-3, 300)],
}
"""Method → (learning rate, steps per peer in a round or hivemind epoch)."""

QUICK_SETTINGS = {"peerloom": [(2e-3, 40), (2e-3, 100)], "hivemind": [(2e-3, 100), (2e-3, 200)]}

COLUMNS = {
    "network": ("network", ""),
    "method": ("method", ""),
    "lr": ("lr", "g"),
    "steps per round": ("steps", ""),
    "seconds": ("seconds", ".1f"),
    "loss": ("loss", ".3f"),
    "MB sent per peer": ("sent_mb", ".1f"),
    "blocked": ("blocked_share", ".1%"),
}


class Task:
    """An MLP of 0.94M parameters that predicts the next byte of Moby-Dick."""

    def __init__(self, seed: int, lr: float) -> None:
        text = gzip.decompress((resources.files("peer.lm.data") / "assets" / "moby-dick.txt.gz").read_bytes())
        windows = torch.frombuffer(bytearray(text), dtype=torch.uint8).unfold(0, CONTEXT + 1, 1)
        self._train, self._validation = windows[:-100_000], windows[-100_000::100]
        self._generator = torch.Generator().manual_seed(seed)
        torch.manual_seed(0)
        layers = (nn.Linear(32 * CONTEXT, WIDTH), nn.ReLU(), nn.Linear(WIDTH, WIDTH), nn.ReLU(), nn.Linear(WIDTH, 256))
        self.model = nn.Sequential(nn.Embedding(256, 32), nn.Flatten(), *layers)
        self.inner = torch.optim.AdamW(self.model.parameters(), lr=lr, fused=True)

    def step(self, optimizer: Any, batch: int = BATCH) -> tuple[float, float]:
        """Train on one batch; return the seconds of the forward and backward pass, and those of the optimizer."""
        began_s, rows = time.perf_counter(), torch.randint(len(self._train), (batch,), generator=self._generator)
        optimizer.zero_grad()
        torch.autograd.backward(self._loss(self._train[rows]))
        computed_s = time.perf_counter()
        optimizer.step()
        return computed_s - began_s, time.perf_counter() - computed_s

    @torch.no_grad()
    def validation_loss(self) -> float:
        """Return the loss on 1,000 validation bytes."""
        return float(self._loss(self._validation))

    def _loss(self, windows: Tensor) -> Tensor:
        return nn.functional.cross_entropy(self.model(windows[:, :-1].long()), windows[:, -1].long())


def hivemind_optimizer(task: Task, dht: Any, job: Namespace) -> Any:
    """Return hivemind's optimizer in fp16, with matchmaking and progress tracking as fast as the network allows."""
    import hivemind

    wait_s, compression = 0.3 if job.network == "unlimited" else 1.5, hivemind.compression.Float16Compression()
    return hivemind.Optimizer(
        dht=dht,
        run_id="benchmark",
        optimizer=task.inner,
        batch_size_per_step=BATCH,
        target_batch_size=job.peers * job.steps * BATCH,
        use_local_updates=True,  # gradient averaging would take only one optimizer step per matchmaking round
        matchmaking_time=wait_s,
        averaging_timeout=15,
        next_chunk_timeout=10,
        state_averaging_compression=compression,
        averager_opts={"request_timeout": 0.8 * wait_s, "target_group_size": job.peers},
        tracker_opts={"min_refresh_period": 0.25, "default_refresh_period": 1.0},
    )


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


def run_peer(job: Namespace) -> None:
    """Read the previous peer's address, join, print this peer's address, and train on request; output is JSON Lines."""
    torch.set_num_threads(1)
    task, spare, stack = Task(job.host, job.lr), Task(0, job.lr), ExitStack()
    inner_s = median(spare.step(spare.inner)[1] for _ in range(20))
    address = input()
    if job.method == "peerloom":
        run = peer.Run("benchmark", rounds=1000, round_seconds=job.steps * STEP_S)
        swarm = stack.enter_context(peer.Swarm(address or run, job.home, announce=job.address, lan=False))
        optimizer, address = peer.Optimizer(swarm, task.model, task.inner), swarm.link
    else:
        dht = start_dht(job.address, [address] if address else [])
        optimizer = hivemind_optimizer(task, dht, job)
        address = str(dht.get_visible_maddrs()[0])
    print(address, flush=True)
    input()
    began_s, blocked_s = time.monotonic(), 0.0
    for step in count(1):
        signal.alarm(STEP_TIMEOUT_S)
        blocked_s += max(0.0, task.step(optimizer)[1] - inner_s)
        if job.host == 0 and step % EVAL_STEPS == 0:
            seconds = time.monotonic() - began_s
            report = {"seconds": seconds, "loss": task.validation_loss(), "blocked_share": blocked_s / seconds}
            print(json.dumps(report), flush=True)
        time.sleep(max(0.0, began_s + step * STEP_S + blocked_s - time.monotonic()))


def train(row: dict[str, Any], target: float, max_s: float, folder: Path) -> dict[str, Any]:
    """Return a row with the measurements at the target loss or the time limit."""
    folder.mkdir(parents=True)
    lines = Lines((NETWORKS[row["network"]],) * row["peers"], mtu=65_535 if row["network"] == "unlimited" else 1500)
    with Wan(lines) as wan, (folder / "log").open("w") as errors:
        peers, address = list[Any](), "\n"
        for host in range(row["peers"]):
            job = json.dumps(row | {"host": host, "address": wan.address(host), "home": str(folder / str(host))})
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": errors, "text": True, "bufsize": 1}
            peers.append(wan.popen(host, [sys.executable, __file__, "--peer", job], **pipes))
        for each in peers:
            each.stdin.write(address)
            address = each.stdout.readline() or "\n"
        time.sleep(SETTLE_S)
        before = sum(wan.traffic(host).sent_bytes for host in range(row["peers"]))
        if all(each.poll() is None for each in peers):
            for each in peers:
                each.stdin.write("\n")
            for report in map(json.loads, peers[0].stdout):
                if (report["loss"] <= target or report["seconds"] > max_s) and all(
                    each.poll() is None for each in peers
                ):
                    sent_bytes = sum(wan.traffic(host).sent_bytes for host in range(row["peers"])) - before
                    return {**row, **report, "sent_mb": sent_bytes / row["peers"] / 1e6}
                if report["seconds"] > max_s:
                    break
    raise BenchmarkError(f"a peer failed: {(folder / 'log').read_text()[-2000:]}")


def train_alone(lr: float, target: float, max_s: float) -> dict[str, Any]:
    """Return the row for a single plain optimizer, whose time is computed from its step count."""
    task, steps, loss = Task(0, lr), 0, math.inf
    while loss > target and steps * STEP_S <= max_s:
        for _ in range(EVAL_STEPS):
            task.step(task.inner)
        steps, loss = steps + EVAL_STEPS, task.validation_loss()
    return {"network": "none", "method": "one machine", "lr": lr, "seconds": steps * STEP_S, "loss": loss}


def measure_overhead(folder: Path, batch: int) -> str:
    """Compare unpadded steps of a plain and a wrapped optimizer, within a round and without exchanges."""
    task = Task(0, 1e-4)
    with peer.Swarm(peer.Run("overhead", rounds=1, round_seconds=3600), folder, lan=False) as swarm:
        wrapped = peer.Optimizer(swarm, task.model, task.inner)
        pairs = alternate(lambda: task.step(task.inner, batch), lambda: task.step(wrapped, batch), 400)
    step_s, added_s = median(sum(plain) for plain, _ in pairs), median(ours[1] - plain[1] for plain, ours in pairs)
    return f"opt.step() adds {1e6 * added_s:.0f} µs to a plain step of {1e3 * step_s:.1f} ms: {added_s / step_s:.1%}"


def compare(rows: list[dict[str, Any]], target: float) -> Iterator[str]:
    """Yield the ratios of the methods' best times."""
    for network in dict.fromkeys(row["network"] for row in rows if row["method"] in SETTINGS):
        best = {
            method: min(
                (row["loss"] > target, row["seconds"])
                for row in rows
                if (row["network"], row["method"]) == (network, method)
            )
            for method in SETTINGS
        }
        has_missed, ours_s = best.pop("peerloom")
        for method, (is_bound, seconds) in () if has_missed else best.items():
            yield f"{network}: {method} takes {'more than ' * is_bound}{seconds / ours_s:.2f} times as long as peerloom"


def measure(options: Namespace, folder: Path) -> Report:
    """Return a row for each network, method and setting."""
    rows = [train_alone(lr, options.loss, options.max_seconds) for lr in (1e-3, 2e-3)]
    for network in list(NETWORKS)[-1:] if options.quick else NETWORKS:
        for method, settings in (QUICK_SETTINGS if options.quick else SETTINGS).items():
            for lr, steps in settings:
                row = {"network": network, "method": method, "lr": lr, "steps": steps, "peers": options.peers}
                rows.append(train(row, options.loss, options.max_seconds, folder / str(len(rows))))
                log(json.dumps(rows[-1]))
    overheads = [measure_overhead(folder / f"overhead-{batch}", batch) for batch in (BATCH, 8 * BATCH)]
    title = f"Time to validation loss {options.loss:g}: {options.peers} peers, MLP with 0.94M parameters"
    return Report(title, COLUMNS, rows, [*compare(rows, options.loss), *overheads])


if __name__ == "__main__":
    if sys.argv[1:2] == ["--peer"]:
        run_peer(Namespace(**json.loads(sys.argv[2])))
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--loss", type=float, default=2.25, help="validation loss to reach (default: %(default)s)")
    parser.add_argument("--max-seconds", type=float, default=75, help="time limit of each run (default: %(default)s)")
    parser.add_argument("--peers", type=int, default=2, help="(default: %(default)s)")
    parser.add_argument("--quick", action="store_true", help="only the slow network, with two settings per method")
    run_benchmark(parser, measure)
