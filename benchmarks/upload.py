#!/usr/bin/env python3
"""Measure how much of its upload budget a peer with a GPU uses.

Two daemons exchange a real model over an emulated network, while the training that a GPU would do is replaced by
sleeping. README.md in this folder says exactly what is replaced.
"""

from __future__ import annotations

import itertools
import math
import random
import sys
import time
from argparse import ArgumentParser, Namespace
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import psutil
import torch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

from benchmarks.harness import STARTUP_TIMEOUT_S, EmulatedPeer, EmulatedSwarm, Report, log, run_benchmark, unix_s
from peer import Optimizer
from peer.events import EventRecord
from peer.lm.daemon.config import Config
from peer.lm.manifest import Manifest
from peer.lm.training.trainer import Trainer
from peer.system.home import Home
from tests.wan import Line

RATES_MBIT = (5.0, 20.0, 100.0)
LATENCY_MS = 10.0
"""One-way latency of each host's connection; a round trip takes four times as long."""

JUMBO_MBIT, JUMBO_BYTES, PACKET_BYTES = 100.0, 9000, 1500
"""Larger packets are used at this rate and above, to reduce the CPU cost of emulation."""

STEP_S, NOISE_STD, LOSS = 0.1, 2e-4, 3.0

COLUMNS = {
    "Mbit/s": ("mbit", "g"),
    "allowed MB": ("allowed_mb", ".1f"),
    "sent MB": ("sent_mb", ".1f"),
    "used": ("used_share", ".0%"),
    "busier peer MB": ("max_sent_mb", ".1f"),
    "exchanges": ("exchanges", ".1f"),
    "memory GB": ("memory_gb", ".1f"),
    "failed": ("failed", ""),
    "estimated Mbit/s": ("estimated_mbit", ".1f"),
}


def main() -> None:
    """Run the benchmark."""
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--model", default="gpt-125m", help="a preset (default: gpt-125m)")
    parser.add_argument("--mbit", type=float, action="append", help=f"only this rate; repeatable {RATES_MBIT}")
    parser.add_argument("--rounds", type=int, default=1, help="rounds after the warm-up (default: 1)")
    parser.add_argument("--round-seconds", type=float, default=120.0, help="duration of a round (default: 120)")
    run_benchmark(parser, measure)


def measure(options: Namespace, folder: Path) -> Report:
    """Return one row for each rate."""
    offline_data = Manifest.preset("gpt-nano").data
    run = Manifest.preset(options.model)
    run = replace(run, data=offline_data, rounds=100_000, inner_steps=None, round_seconds=options.round_seconds)
    rows = [measure_rate(run, mbit, options.rounds, folder / f"{mbit:g}") for mbit in options.mbit or RATES_MBIT]
    title = f"2 peers of {options.model} without training, rounds of {options.round_seconds:g} s; per peer and round"
    return Report(title, COLUMNS, rows)


def measure_rate(run: Manifest, mbit: float, rounds: int, folder: Path) -> dict[str, Any]:
    """Run two peers at this upload rate, and return their traffic after the first round."""
    assert run.round_seconds is not None
    log(f"{mbit:g} Mbit/s: {rounds + 1} rounds of {run.round_seconds:g} s")
    lines, ready = [Line(up_mbit=mbit, latency_ms=LATENCY_MS)] * 2, folder.resolve() / "ready"
    program = (sys.executable, "-c", f"from benchmarks.upload import run_daemon; run_daemon({str(ready)!r})")
    with EmulatedSwarm(run, folder, lines, JUMBO_BYTES if mbit >= JUMBO_MBIT else PACKET_BYTES) as swarm:
        swarm.start_bootstrap()
        peers = [swarm.start_peer(n, swarm.join_command(n, Home(folder / f"peer-{n}"), program)) for n in (1, 2)]
        swarm.wait(lambda: all(peer.events_of("start") for peer in peers), STARTUP_TIMEOUT_S)
        ready.touch()
        begin_s = time.time() + run.round_seconds
        end_s = begin_s + rounds * run.round_seconds
        swarm.wait(lambda: all(has_exchange_after(peer, end_s) for peer in peers), (rounds + 3) * run.round_seconds)
        memory_bytes = max(psutil.Process(peer.child.process.pid).memory_info().rss for peer in peers)
    shares = [[(each, share_within(each, begin_s, end_s)) for each in peer.events_of("exchange")] for peer in peers]
    sent_mb = [sum(each["bytes_sent"] * share for each, share in own) / rounds / 1e6 for own in shares]
    allowed_mb = Config.share * mbit * run.round_seconds / 8
    return {
        "mbit": mbit,
        "allowed_mb": allowed_mb,
        "sent_mb": sum(sent_mb) / 2,
        "used_share": sum(sent_mb) / 2 / allowed_mb,
        "max_sent_mb": max(sent_mb),
        "exchanges": sum(share for _, share in shares[0]) / rounds,
        "memory_gb": memory_bytes / 1e9,
        "failed": sum(each["outcome"] == "failed" for each in peers[0].events_of("skip")),
        "estimated_mbit": (peers[0].events_of("exchange")[-1]["up_bits_per_s"] or 0.0) / 1e6,
    }


def has_exchange_after(peer: EmulatedPeer, time_s: float) -> bool:
    """Return whether an exchange has ended after a Unix time."""
    return any(unix_s(each) > time_s for each in peer.events_of("exchange"))


def share_within(exchange: EventRecord, begin_s: float, end_s: float) -> float:
    """Return the fraction of an exchange's duration that falls between two Unix times."""
    ended_s, seconds = unix_s(exchange), float(exchange["seconds"])
    return max(0.0, min(ended_s, end_s) - max(ended_s - seconds, begin_s)) / seconds


def run_daemon(ready: str) -> None:
    """Run `peer` with stand-ins for the work of a GPU.

    Args:
        ready: Steps begin once this file exists, so that neither peer downloads the state of the other one.
    """
    from peer.cli.main import main as peer_main

    steps = itertools.count()
    noise = NOISE_STD * torch.randn(2**23, generator=torch.Generator().manual_seed(random.getrandbits(32)))

    def step(trainer: Trainer, optimizer: Optimizer) -> None:
        """Sleep, and add noise to each tensor in turn, so that the peers differ in every direction."""
        time.sleep(STEP_S)
        replica = optimizer._replica
        if not Path(ready).exists():
            replica.clock.begin_round()
            optimizer.poll()
            return
        weights = list(replica.state.weights.values())
        with replica.lock.for_update():
            for chunk in torch.split(weights[next(steps) % len(weights)].detach().view(-1), len(noise) // 2):
                chunk.add_(noise[random.randrange(len(noise) // 2) :][: len(chunk)])
        optimizer.step(loss=LOSS)

    with (
        patch.object(Trainer, "step", step),
        patch("peer.lm.training.trainer.ValidationSet.windows", lambda *_: None),
        patch("peer.replica.checkpoints.checkpointer.Checkpointer.is_due", False),
        patch("peer.lm.daemon.daemon.lower_priority", lambda: None),
        patch("peer.averaging.averager.CPU_SHARE", math.inf),
    ):
        peer_main()


if __name__ == "__main__":
    main()
