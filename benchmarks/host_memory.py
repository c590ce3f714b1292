#!/usr/bin/env python3
"""Estimate the CPU memory of each preset, or compare the estimate with the peak memory of real commands.

README.md in this folder explains the tables.
"""

import subprocess
import sys
import time
from argparse import ArgumentParser, Namespace
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

import psutil
import torch

from benchmarks.harness import PEER, ROOT, BenchmarkError, Report, log, run_benchmark
from peer.lm.device import Backend
from peer.lm.manifest import Manifest
from peer.lm.models.configs import preset_names
from peer.lm.training.host_memory import export_need, training_need

CPU = Backend(torch.device("cpu"))
GPU = Backend(torch.device("cuda"), torch.bfloat16)
TEXT = ROOT / "tests/support/chapter.txt"
LOCAL_ONLY = ("--listen", "127.0.0.1", "--no-lan", "--no-port-mapping")
SAMPLE_S = 0.1

SCARCE = "import psutil; usage = psutil.virtual_memory()._replace(available=0); psutil.virtual_memory = lambda: usage"
"""Makes a command see no spare memory, so that the buffers that adapt to the available memory stay at their minimum."""

ESTIMATED = {
    "model": ("model", ""),
    "join on a GPU": ("gpu_gb", ".1f"),
    "join on the CPU": ("cpu_gb", ".1f"),
    "export": ("export_gb", ".1f"),
}
MEASURED = {
    "command": ("command", ""),
    "estimate GB": ("estimate_gb", ".2f"),
    "private GB": ("private_gb", ".2f"),
    "peak RSS GB": ("rss_gb", ".2f"),
}


def main() -> None:
    """Run the benchmark."""
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--layers", type=int, help="measure gpt-125m with this many layers on the CPU instead")
    run_benchmark(parser, measure)


def measure(options: Namespace, folder: Path) -> Report:
    """Return a row for each preset, or for each measured command."""
    if options.layers:
        return measure_commands(options.layers, folder)
    return Report("estimated GB of RAM", ESTIMATED, [estimate(name) for name in preset_names()])


def estimate(model: str) -> dict[str, Any]:
    """Return the row of one preset."""
    run = Manifest.preset(model)
    return {
        "model": model,
        "gpu_gb": training_need(run, GPU).total_bytes / 1e9,
        "cpu_gb": training_need(run, CPU).total_bytes / 1e9,
        "export_gb": export_need(run, from_swarm=True, has_gpu=True).total_bytes / 1e9,
    }


def measure_commands(layers: int, folder: Path) -> Report:
    """Train for three steps of one full micro-batch, validate, save and export."""
    run = Manifest.preset("gpt-125m").with_bundled_text()
    run = replace(run, config=run.config | {"num_hidden_layers": layers}, inner_steps=3, round_seconds=None)
    run = replace(run, data=replace(run.data, sequence_length=64, batch=16))
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "run.toml").write_text(run.to_toml())
    (folder / "text.txt").write_text(TEXT.read_text()[:5000])
    home = ("--home", str(folder / "home"))
    join = ("join", "--run", str(folder / "run.toml"), "--rounds", "1", "--device", "cpu", *LOCAL_ONLY)
    export = ("export", str(folder / "model"), "--data", str(folder / "text.txt"))
    rows = [
        peak_memory(*join, *home) | {"estimate_gb": training_need(run, CPU).total_bytes / 1e9},
        peak_memory(*export, *home) | {"estimate_gb": export_need(run, False, False).total_bytes / 1e9},
    ]
    parameters = sum(each.numel() for each in run.build_on_meta().parameters())
    return Report(f"{parameters / 1e6:.0f} M parameters on the CPU", MEASURED, rows)


def peak_memory(*arguments: str) -> dict[str, Any]:
    """Run a command, and return the peak memory of its processes with and without mapped files. Linux only."""
    log(f"peer {arguments[0]}")
    private_bytes = 0
    rss_bytes = 0
    *python, program = PEER
    with subprocess.Popen([*python, f"{SCARCE}; {program}", *arguments], stdout=sys.stderr) as command:
        process = psutil.Process(command.pid)
        while command.poll() is None:
            with suppress(psutil.Error):
                usage = [each.memory_info() for each in (process, *process.children(recursive=True))]
                private_bytes = max(private_bytes, sum(each.rss - each.shared for each in usage))
                rss_bytes = max(rss_bytes, sum(each.rss for each in usage))
            time.sleep(SAMPLE_S)
    if command.returncode:
        raise BenchmarkError(f"peer {arguments[0]} exited with status {command.returncode}")
    return {"command": f"peer {arguments[0]}", "private_gb": private_bytes / 1e9, "rss_gb": rss_bytes / 1e9}


if __name__ == "__main__":
    main()
