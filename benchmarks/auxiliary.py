#!/usr/bin/env python3
"""Measure how many weights per second one core of an auxiliary peer averages, and what a server can therefore carry.

A real `peer auxiliary` process serves one member over loopback. The member has the tensors of a preset and exchanges as
fast as it can, but only pretends to train. The CPU time is that of the whole process, including gRPC and outer steps.
"""

import subprocess
import sys
import time
from argparse import ArgumentParser, Namespace
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

import psutil
import torch
from torch import nn

import peer
from benchmarks.harness import PEER, ROOT, BenchmarkError, Report, appoint_auxiliary, log, measure_commit, run_benchmark
from peer.averaging.auxiliary import LIMITED_SHARE
from peer.averaging.pacing import UPLOAD_SHARE
from peer.averaging.slices import MAX_SLICES
from peer.events import EventRecord
from peer.lm.manifest import Manifest
from peer.lm.models import causal_lm
from peer.net.ports import find_free_port
from peer.system.home import Home

STEP_S = 2.0
TIMEOUT_S = 1800.0
UPLINK_BITS_PER_S = 5e6
"""The uplink of the members that the last column counts."""

COLUMNS = {
    "model": ("model", ""),
    "version": ("version", ""),
    "sweeps": ("sweeps", ".1f"),
    "CPU seconds": ("cpu_s", ".0f"),
    "million weights per CPU second": ("throughput", ".1f"),
    "relative to the baseline": ("ratio", ".1f"),
    "peak memory, GB": ("memory_gb", ".1f"),
    "members at 5 Mbit/s per core": ("members", ".1f"),
}


def main() -> None:
    """Run the benchmark."""
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--model", default="gpt-125m", help="(default: %(default)s)")
    parser.add_argument("--sweeps", type=float, default=2.0, help="length of the measurement (default: %(default)s)")
    parser.add_argument("--baseline", metavar="COMMIT", help="also measure this commit")
    run_benchmark(parser, measure)


def measure(options: Namespace, folder: Path) -> Report:
    """Return one row for each version."""
    # The baseline's server needs a member of the same version.
    arguments = ("--model", options.model, "--sweeps", options.sweeps)
    baseline = measure_commit(options.baseline, folder, "auxiliary.py", *arguments) if options.baseline else []
    preset = Manifest.preset(options.model)
    shapes = [each.shape for each in causal_lm.trained_parameters(causal_lm.build_on_meta(preset.config)).values()]
    model = nn.ParameterList(0.02 * torch.randn(shape) for shape in shapes)
    home = Home(folder / "member")
    run = peer.create_run(peer.Run("auxiliary", rounds=1000, round_seconds=30.0), home.path)
    port = find_free_port()
    link = appoint_auxiliary(run, home, "127.0.0.1", port)
    command = [*PEER, "auxiliary", str(link), "--home", str(folder / "server")]
    with (folder / "server.log").open("wb") as output:
        server = psutil.Popen(command, cwd=ROOT, stdout=output, stderr=subprocess.STDOUT)
    try:
        with patch("peer.averaging.bandwidth_account.CPU_SHARE", 1e9):
            slices, cpu_s, sent_bits = _exchange(run, home, model, server, options.sweeps)
        peak_bytes = 1024 * int(Path(f"/proc/{server.pid}/status").read_text().partition("VmHWM:")[2].split()[0])
    finally:
        server.kill()
        server.wait()
    weights = slices / MAX_SLICES * sum(each.numel() for each in model)
    member_per_s = LIMITED_SHARE * UPLOAD_SHARE * UPLINK_BITS_PER_S * weights / sent_bits
    row = {"model": options.model, "sweeps": slices / MAX_SLICES, "cpu_s": cpu_s, "memory_gb": peak_bytes / 1e9}
    row |= {"throughput": weights / cpu_s / 1e6, "members": weights / cpu_s / member_per_s}
    row |= {"version": "current", "ratio": row["throughput"] / baseline[0]["throughput"] if baseline else None}
    title = f"an auxiliary peer; a member uploads {sent_bits / weights:.2f} bits per weight"
    return Report(title, COLUMNS, [*baseline, row])


def _exchange(
    run: peer.Run, home: Home, model: nn.ParameterList, server: psutil.Process, sweeps: float
) -> tuple[int, float, int]:
    """Return the number of slices that the server has averaged, its CPU seconds, and the member's uploaded bits."""
    exchanges: list[EventRecord] = []

    def record(event: EventRecord) -> None:
        exchanges.extend([event] if event["event"] == "exchange" else [])

    config = replace(peer.SwarmConfig.of({"max_upload": "20Mbit"}), lan=False)
    with peer.Swarm(run, home, config=config, on_event=record) as swarm:
        optimizer = peer.Optimizer(swarm, model, torch.optim.SGD(model.parameters(), lr=1e-4))
        for each in model:
            each.grad = torch.randn_like(each)
        deadline_s = time.monotonic() + TIMEOUT_S

        def train_until(slices: float) -> tuple[int, float, int]:
            while (done := sum(each["slices"] for each in exchanges)) < slices:
                if time.monotonic() > deadline_s or server.status() == psutil.STATUS_ZOMBIE:
                    raise BenchmarkError("the auxiliary peer does not exchange; add --keep to see its log")
                time.sleep(STEP_S)
                optimizer.step()
            return done, sum(server.cpu_times()[:2]), 8 * sum(each["bytes_sent"] for each in exchanges)

        log("waiting for the auxiliary peer to download the model")
        before = train_until(MAX_SLICES / 2)
        log("measuring")
        after = train_until(before[0] + sweeps * MAX_SLICES)
        swarm.stop()
    return after[0] - before[0], after[1] - before[1], after[2] - before[2]


if __name__ == "__main__":
    main()
