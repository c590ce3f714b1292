#!/usr/bin/env python3
"""Measure how one slow connection affects the time to reach a target validation loss.

Compares `peer join` with DiLoCo over hivemind, using four peers on an emulated network. README.md in this folder
explains the table.
"""

from __future__ import annotations

import sys
from argparse import ArgumentParser, Namespace
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

import numpy as np

from benchmarks import diloco_baseline
from benchmarks.harness import (
    BenchmarkError,
    EmulatedPeer,
    EmulatedSwarm,
    Report,
    log,
    run_benchmark,
    training_totals,
    unix_s,
)
from peer.lm.daemon.local_swarm import heldout_tokens
from peer.lm.manifest import Manifest
from peer.lm.training.evaluation import measure_losses
from peer.replica.checkpoints import checkpoint
from peer.replica.state import Tensors
from tests.wan import Line

MODEL = "gpt-nano"
PEERS = 4
EQUAL_MBIT, SLOW_MBIT, QUICK_SLOW_MBIT = 20.0, 1.0, 4.0
LATENCY_MS = 15.0
LOSS, ROUNDS = 2.55, 6
QUICK_LOSS, QUICK_ROUNDS = 2.9, 3
LR = 7e-4
"""A third of the preset's, so that the loss still falls fast when it reaches the target."""

Checkpoints = list[tuple[float, Tensors]]
"""Unix time and weights of a peer's checkpoints, oldest first."""

COLUMNS = {
    "method": ("method", ""),
    "lines": ("lines", ""),
    "seconds": ("reached_s", ".1f"),
    "vs equal": ("times_equal", ".2f"),
    "s per round": ("round_s", ".1f"),
    "steps/s": ("steps_per_s", ".2f"),
    "waiting": ("waiting_share", ".2%"),
    "up MB": ("sent_mb", ".2f"),
    "down MB": ("received_mb", ".2f"),
}


def main() -> None:
    """Run the benchmark."""
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--loss", type=float, help=f"target validation loss (default: {LOSS}, quick: {QUICK_LOSS})")
    parser.add_argument("--rounds", type=int, help=f"(default: {ROUNDS}, quick: {QUICK_ROUNDS})")
    parser.add_argument("--slow-mbit", type=float, help=f"(default: {SLOW_MBIT:g}, quick: {QUICK_SLOW_MBIT:g})")
    parser.add_argument("--inner-steps", type=int, help="inner steps per round (default: the preset's)")
    parser.add_argument("--quick", action="store_true", help="fewer rounds, to a higher loss; about three minutes")
    run_benchmark(parser, measure)


def measure(options: Namespace, folder: Path) -> Report:
    """Return a row for each method and network configuration."""
    target = options.loss or (QUICK_LOSS if options.quick else LOSS)
    slow_mbit = options.slow_mbit or (QUICK_SLOW_MBIT if options.quick else SLOW_MBIT)
    run = run_config(options.rounds or (QUICK_ROUNDS if options.quick else ROUNDS), options.inner_steps)
    rows = []
    for method in ("peerloom", "DiLoCo, hivemind"):
        equal = train(method, EQUAL_MBIT, run, target, folder)
        slow = train(method, slow_mbit, run, target, folder)
        rows += [equal | {"lines": "equal", "times_equal": 1.0}]
        rows += [slow | {"lines": "one slow", "times_equal": slow["reached_s"] / equal["reached_s"]}]
    title = (
        f"Time to validation loss {target:g} with {PEERS} peers of {MODEL}; connections of {EQUAL_MBIT:g} Mbit/s, "
        f"one limited to {slow_mbit:g}; one torch thread each"
    )
    return Report(title, COLUMNS, rows)


def train(method: str, last_mbit: float, run: Manifest, target: float, folder: Path) -> dict[str, Any]:
    """Train with the last peer limited to `last_mbit`, evaluate all checkpoints, and return the row."""
    log(f"{method}, last peer at {last_mbit:g} Mbit/s: {run.rounds} rounds")
    rates = [*[EQUAL_MBIT] * (PEERS - 1), last_mbit]
    lines = [Line(up_mbit=rate, down_mbit=rate, latency_ms=LATENCY_MS) for rate in rates]
    with EmulatedSwarm(run, folder / f"{method.split(',')[0]}-{last_mbit:g}", lines) as swarm:
        if method == "peerloom":
            swarm.start_bootstrap()
            for host in range(1, PEERS + 1):
                swarm.start_peer(host)
        else:
            diloco_baseline.start_peers(swarm, PEERS)
        checkpoints: list[Checkpoints] = [[] for _ in swarm.peers]

        def all_saved() -> bool:
            for peer, loaded in zip(swarm.peers, checkpoints, strict=True):
                load_new_checkpoint(peer, run, loaded)
            last = [max((each["round"] for each in peer.events_of("checkpoint")), default=0) for peer in swarm.peers]
            return min(last) >= run.rounds

        swarm.wait(all_saved, timeout_s=120 + 60 * run.rounds)
    diloco_baseline.check_averages(swarm.peers)
    starts_s = [unix_s(peer.events_of("start")[0]) for peer in swarm.peers]
    reached_s = time_to_loss(run, starts_s, checkpoints, target)
    log(f"  {target:g} after {reached_s:.1f} s")
    return {"method": method, "reached_s": reached_s, **training_totals(swarm.peers)}


def load_new_checkpoint(peer: EmulatedPeer, run: Manifest, checkpoints: Checkpoints) -> None:
    """Add the latest checkpoint if it is new; the peer deletes old ones."""
    events = peer.events_of("checkpoint")
    if events and (not checkpoints or checkpoints[-1][0] < unix_s(events[-1])):
        loaded = checkpoint.load(peer.home.path, run.run_id, ("weights",))
        assert loaded is not None
        checkpoints.append((unix_s(events[-1]), loaded.state.weights))


def time_to_loss(run: Manifest, starts_s: Sequence[float], peers: Sequence[Checkpoints], target: float) -> float:
    """Return the seconds of training after which the mean validation loss of all peers reached the target.

    Each peer's loss is interpolated between checkpoints.
    """
    heldout, curves = heldout_tokens(run), []
    for start_s, checkpoints in zip(starts_s, peers, strict=True):
        losses = measure_losses(run, heldout, [weights for _, weights in checkpoints])
        seconds = [0.0, *(time_s - start_s for time_s, _ in checkpoints)]
        curves.append(np.array([seconds, [losses.start, *losses.peers]], dtype=float))
    times_s = np.linspace(0, min(seconds[-1] for seconds, _ in curves), 10_000)
    means = np.mean([np.interp(times_s, seconds, losses) for seconds, losses in curves], axis=0)
    if means.min() > target:
        raise BenchmarkError(f"the loss only reached {means.min():.3f}, not {target:g}; increase --loss")
    return float(times_s[np.argmax(means <= target)])


def run_config(rounds: int, inner_steps: int | None) -> Manifest:
    """Return the preset with a constant learning rate."""
    run = Manifest.preset(MODEL)
    return replace(
        run,
        rounds=rounds,
        inner_steps=inner_steps or run.inner_steps,
        inner=replace(run.inner, lr=LR),
        schedule=replace(run.schedule, kind="constant"),
    ).check()


if __name__ == "__main__":
    main()
