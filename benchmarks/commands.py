#!/usr/bin/env python3
"""Measure the CPU time for which users wait at commands, relative to the plainest script that does a similar job.

README.md in this folder explains the table.
"""

import compileall
import json
import os
import resource
import subprocess
import sys
from argparse import ArgumentParser, Namespace
from dataclasses import replace
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

import psutil

from benchmarks.harness import PEER, BenchmarkError, Report, check_out, log, run_benchmark
from benchmarks.host_memory import LOCAL_ONLY
from peer.lm.manifest import Manifest

BUILD = """
import json, os, sys, transformers
transformers.AutoModelForCausalLM.from_config(transformers.AutoConfig.for_model(**json.loads(sys.argv[1])))
os._exit(0)
"""
COPY = "import sys; from safetensors.torch import load_file, save_file; save_file(load_file(sys.argv[1]), sys.argv[2])"

COLUMNS = {
    "command": ("command", ""),
    "model": ("model", ""),
    "CPU s": ("cpu_s", ".1f"),
    "plain script": ("floor", ""),
    "relative to it": ("floor_ratio", ".1f"),
    "vs baseline": ("ratio", ".2f"),
}


def main() -> None:
    """Run the benchmark."""
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--models", nargs="+", default=["gpt-nano", "gpt-125m"], help="(default: %(default)s)")
    parser.add_argument("--baseline", metavar="COMMIT", help="also time this commit, and compare")
    run_benchmark(parser, measure)


def measure(options: Namespace, folder: Path) -> Report:
    """Return one row for each command and model."""
    folder = folder.resolve()
    commits = {"current": "HEAD"} | ({"baseline": options.baseline} if options.baseline else {})
    trees = [check_out(commit, folder / name) for name, commit in commits.items()]
    for tree in trees:
        compileall.compile_dir(tree / "peer", quiet=1)
    rows = [row for model in options.models for row in measure_model(model, trees, folder / model)]
    for arguments in (("status", "--home", folder / options.models[0] / "home"), ("--help",)):
        times_s = [time_command(tree, *PEER, *arguments) for tree in trees]
        floor_s = time_command(folder, sys.executable, "-c", "import click")
        rows.append(compare(f"peer {arguments[0]}", times_s, "imports click", floor_s))
    return Report("commands on the CPU", COLUMNS, rows)


def measure_model(model: str, trees: list[Path], folder: Path) -> list[dict[str, Any]]:
    """Time the start of a new run, and the export of its first checkpoint."""
    log(model)
    run = Manifest.preset(model).with_bundled_text()
    run = replace(run, inner_steps=1, round_seconds=None, inner=replace(run.inner, optimizer="adamw"))
    run = replace(run, data=replace(run.data, sequence_length=16, batch=1))
    folder.mkdir()
    (folder / "run.toml").write_text(run.to_toml())
    home = folder / "home"
    # The oldest version trains, because all others can read its home.
    joins_s = [time_start(tree, folder / "run.toml", folder / "discarded", must_train=False) for tree in trees[:-1]]
    joins_s.append(time_start(trees[-1], folder / "run.toml", home, must_train=True))
    build_s = time_command(folder, sys.executable, "-c", BUILD, json.dumps(run.config))
    exports_s = [time_command(tree, *PEER, "export", folder / tree.name, "--no-eval", "--home", home) for tree in trees]
    copy_s = time_command(folder, sys.executable, "-c", COPY, "current/model.safetensors", "copy.safetensors")
    return [
        compare("peer join, until it trains", joins_s, "builds the model with transformers", build_s, model),
        compare("peer export --no-eval", exports_s, "loads and saves the file with safetensors", copy_s, model),
    ]


def compare(command: str, times_s: list[float], floor: str, floor_s: float, model: str = "") -> dict[str, Any]:
    """Return a row, given the times of the current version and of any baseline."""
    row = {"command": command, "model": model, "cpu_s": times_s[0], "floor": floor, "floor_ratio": times_s[0] / floor_s}
    return row | {"ratio": times_s[0] / times_s[1] if times_s[1:] else None}


def time_command(tree: Path, *command: object) -> float:
    """Run a command with the package in `tree`, and return its CPU seconds."""
    before_s = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
    ended = subprocess.run(list(map(str, command)), cwd=tree, env=environment_of(tree), capture_output=True, text=True)
    if ended.returncode:
        raise BenchmarkError(f"a command has failed:\n{ended.stderr}")
    return sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before_s


def time_start(tree: Path, run_file: Path, home: Path, must_train: bool) -> float:
    """Return the CPU seconds of `peer join` until its start event. It then trains for one round, or is killed."""
    options = ("--run", str(run_file), "--home", str(home), "--rounds", "1", "--device", "cpu", "--json", *LOCAL_ONLY)
    with psutil.Popen([*PEER, "join", *options], cwd=tree, env=environment_of(tree), stdout=subprocess.PIPE) as daemon:
        if not any(json.loads(line)["event"] == "start" for line in daemon.stdout):
            raise BenchmarkError("peer join has not started")
        processes = [daemon, *daemon.children(recursive=True)]
        cpu_s: float = sum(sum(each.cpu_times()[:2]) for each in processes)
        for each in [] if must_train else processes:
            each.kill()
        daemon.communicate()
    return cpu_s


def environment_of(tree: Path) -> dict[str, str]:
    """Return the environment in which Python imports the package from `tree`, and torch uses one thread."""
    return os.environ | {"PYTHONPATH": str(tree), "OMP_NUM_THREADS": "1"}


if __name__ == "__main__":
    main()
