#!/usr/bin/env python3
"""Compare a daemon's training speed with a plain PyTorch loop, or measure the dashboard's overhead.

Daemon and loop train the same model on the same machine, alternately. README.md in this folder explains the tables.
"""

from __future__ import annotations

import re
import sys
import time
from argparse import ArgumentParser, Namespace
from collections.abc import Callable
from dataclasses import replace
from itertools import count
from pathlib import Path
from statistics import median
from subprocess import TimeoutExpired
from typing import Any, TypeVar

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

import psutil
import torch
from transformers import AutoConfig, AutoModelForCausalLM

from benchmarks.harness import (
    POLL_S,
    BenchmarkError,
    Report,
    alternate,
    ratio_with_spread,
    run_benchmark,
    run_in_process,
)
from peer.events import EventRecord
from peer.lm.manifest import Manifest
from peer.lm.models.configs import resolve_config
from peer.system import event_log
from peer.system.home import Home
from peer.system.subprocesses import ChildProcess, ChildProcesses, core_count
from tests.support.browser import open_browser

STEPS = {"gpt-nano": 200, "gpt-10m": 12, "gpt-125m": 4}
"""Measured steps of one run: about half a minute on two cores."""

PAGE_ROUNDS, WARM_UP_ROUNDS = 8, 3
"""Number of rounds with the dashboard open; its first sample is generated during the first three."""

PAIRS = 5
TIMEOUT_S = 1800.0

COLUMNS = {
    "model": ("model", ""),
    "pairs": ("pairs", ""),
    "plain tokens/s": ("plain_tokens_per_s", ",.0f"),
    "daemon tokens/s": ("daemon_tokens_per_s", ",.0f"),
    "ratio": ("ratio", ".1%"),
    "lowest": ("lowest_ratio", ".0%"),
    "highest": ("highest_ratio", ".0%"),
}

PAGE_COLUMNS = {
    "model": ("model", ""),
    "seconds": ("seconds", ".0f"),
    "page": ("page", ".2%"),
    "Chromium": ("browser", ".2%"),
}

T = TypeVar("T")


def cpu_preset(model: str) -> Manifest:
    """Return a preset with at most 8,192 tokens per step, since the plain loop holds all logits of a batch."""
    run = Manifest.preset(model)
    return replace(run, data=replace(run.data, batch=min(run.data.batch, 8192 // run.data.sequence_length)))


def main() -> None:
    """Run the benchmark."""
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--model", action="append", choices=tuple(STEPS), help="only this preset; repeatable")
    parser.add_argument("--pairs", type=int, default=PAIRS, help=f"runs per variant (default: {PAIRS})")
    parser.add_argument("--page", action="store_true", help="measure the dashboard's overhead instead")
    parser.add_argument("--quick", action="store_true", help="smoke test: one short pair of gpt-nano runs")
    run_benchmark(parser, measure)


def measure(options: Namespace, folder: Path) -> Report:
    """Return a row for each model."""
    names = ["gpt-nano"] if options.quick else options.model or ["gpt-nano", "gpt-10m"]
    if options.page:
        rows = [measure_page(name, 3 if options.quick else STEPS[name] // 2, folder / name) for name in names]
        return Report("Dashboard share of total CPU time during training", PAGE_COLUMNS, rows)
    pairs = 1 if options.quick else options.pairs
    rows = [compare(name, 10 if options.quick else STEPS[name], pairs, folder) for name in names]
    return Report(f"Training in a daemon and in a plain PyTorch loop; {core_count()} torch threads each", COLUMNS, rows)


def compare(model: str, steps: int, pairs: int, folder: Path) -> dict[str, Any]:
    """Run both alternately and return the medians."""
    numbers = count()
    results = alternate(
        lambda: run_in_process(train_in_plain_loop, model, steps),
        lambda: train_in_daemon(model, steps, folder / f"{model}-{next(numbers)}"),
        pairs,
    )
    return {
        "model": model,
        "pairs": pairs,
        "plain_tokens_per_s": median(first for first, _ in results),
        "daemon_tokens_per_s": median(second for _, second in results),
        **ratio_with_spread(results),
    }


def train_in_plain_loop(model_name: str, steps: int) -> float:
    """Return tokens per second, after a warm-up, of an ordinary training loop with one batch in memory."""
    torch.set_num_threads(core_count())
    data = cpu_preset(model_name).data
    config = AutoConfig.for_model(**resolve_config(model_name))
    model = AutoModelForCausalLM.from_config(config).train()
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, betas=(0.9, 0.95), weight_decay=0.1)
    batch = torch.randint(0, config.vocab_size, (data.batch, data.sequence_length + 1))
    began_s = 0.0
    for step in range(-max(1, steps // 2), steps):
        if step == 0:
            began_s = time.perf_counter()
        logits = model(input_ids=batch[:, :-1], use_cache=False).logits
        loss = torch.nn.functional.cross_entropy(logits.flatten(0, 1), batch[:, 1:].flatten())
        loss.backward()  # type: ignore[no-untyped-call]
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad(set_to_none=True)
        loss.item()
    return steps * data.batch * data.sequence_length / (time.perf_counter() - began_s)


def train_in_daemon(model: str, steps: int, folder: Path) -> float:
    """Return the tokens per second of `peer join` over two rounds, after a warm-up round."""
    with ChildProcesses(folder, core_count()) as processes:
        child = start_daemon(processes, model, steps // 2, 3, folder)
        try:
            status = child.process.wait(TIMEOUT_S)
        except TimeoutExpired:
            raise BenchmarkError(f"the daemon took more than {TIMEOUT_S:.0f} s{child.log_tail()}") from None
        if status != 0:
            raise BenchmarkError(f"the daemon exited with status {status}{child.log_tail()}")
    rounds = rounds_of(folder)[1:]
    return float(sum(event["tokens"] for event in rounds) / sum(event["seconds"] for event in rounds))


def start_daemon(
    processes: ChildProcesses, model: str, inner_steps: int, rounds: int, folder: Path, *options: str
) -> ChildProcess:
    """Start `peer join` with its home in the folder."""
    folder.mkdir(parents=True, exist_ok=True)
    file = folder / "run.toml"
    file.write_text(
        replace(
            cpu_preset(model).with_bundled_text().with_optimizer("adamw"),
            round_seconds=None,
            inner_steps=max(1, inner_steps),
        ).to_toml()
    )
    options = ("--run", str(file), "--rounds", str(rounds), "--device", "cpu", *options)
    return processes.start("peer", "join", *options)


def rounds_of(folder: Path) -> list[EventRecord]:
    """Return the round events of a daemon started by `start_daemon`."""
    return [event for event in event_log.read(Home(folder / "peer").events) if event["event"] == "round"]


# ------------------------------------------------------------------ dashboard


def measure_page(model: str, inner_steps: int, folder: Path) -> dict[str, Any]:
    """Return the fractions of total CPU time that the dashboard and Chromium use during training.

    CPU time is measured because the effect on training speed is smaller than its noise.
    """
    with ChildProcesses(folder, core_count()) as processes, open_browser() as browser:
        child = start_daemon(processes, model, inner_steps, PAGE_ROUNDS, folder, "--web")

        def wait_for(condition: Callable[[], T]) -> T:
            while not (found := condition()):
                if child.process.poll() is not None:
                    raise BenchmarkError(f"the daemon exited early{child.log_tail()}")
                time.sleep(POLL_S)
            return found

        browser.get(wait_for(lambda: re.findall(r"dashboard at (\S+)", child.log.read_text()))[0])
        page = next(each for each in psutil.Process(child.process.pid).children() if "web" in each.cmdline())
        chromium = psutil.Process(browser.service.process.pid)
        wait_for(lambda: len(rounds_of(folder)) >= WARM_UP_ROUNDS)
        began_s, before = time.monotonic(), [cpu_s(page), cpu_s(chromium)]
        wait_for(lambda: len(rounds_of(folder)) >= PAGE_ROUNDS - 1)
        available_s = core_count() * (time.monotonic() - began_s)
        shares = [(now - then) / available_s for now, then in zip((cpu_s(page), cpu_s(chromium)), before, strict=True)]
    return {"model": model, "seconds": available_s / core_count(), "page": shares[0], "browser": shares[1]}


def cpu_s(process: psutil.Process) -> float:
    """Return the CPU time of a process and its children."""
    return float(sum(sum(each.cpu_times()[:2]) for each in (process, *process.children(recursive=True))))


if __name__ == "__main__":
    main()
