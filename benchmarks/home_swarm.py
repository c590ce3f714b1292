#!/usr/bin/env python3
"""Measure how many machines a swarm of real daemons on home connections is worth.

Runs a swarm of grids/home_swarm.toml with `peer join` processes on an emulated network, and in the simulator. Steps are
padded by sleeping, as if each peer had its own GPU. The baseline is the fastest daemon, given 1, 2 and 4 times the
time. Requires Linux and root. Exits with 1 if the two speed-ups differ by more than 20 %.

The "thin" swarm is not simulated. It runs by gossip, and once more with half of the upload. Exits with 1 unless the
idle upload gains a fifth over that run, or over the daemons of --baseline. With --auxiliary, it also runs with an
auxiliary peer, and with one that is killed halfway.

The "projection" swarm has four peers with AdamW, and runs with and without the low-rank projection.
"""

from __future__ import annotations

import json
import math
import shutil
import sys
from argparse import ArgumentParser, Namespace
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

import numpy as np
import torch

from benchmarks.harness import (
    BOOTSTRAP,
    ROOT,
    BenchmarkError,
    EmulatedPeer,
    EmulatedSwarm,
    Report,
    appoint_auxiliary,
    log,
    padded_steps,
    run_benchmark,
)
from peer import create_run
from peer.averaging.pacing import UPLOAD_SHARE
from peer.cli.main import main as run_peer
from peer.lm.daemon.run_data import pin_corpus
from peer.lm.data.sampler import heldout_batches
from peer.lm.models import causal_lm
from peer.lm.training.evaluation import HeldOutComparison
from peer.net.addresses import BOOTSTRAP_PORT
from peer.net.dht_transport import DSCP
from peer.replica.checkpoints import checkpoint
from peer.simulation.config import SWEEP_BITS, Experiment, Grid, folder_name
from peer.simulation.network_model import Link
from peer.simulation.runner import HELDOUT_TOKENS, Simulation, forecast, load_corpora
from peer.system.home import Home
from tests.wan import Line

GRID = ROOT / "benchmarks" / "grids" / "home_swarm.toml"
SWARMS = ("unequal", "equal", "thin", "projection")
TIMES = (1, 2, 4)
THIN_BASELINES = ("alone, 1/4 × the time", "alone, 1/2 × the time", "alone, 1 × the time")

AUXILIARY_RATIO = 4
"""The upload limit of the auxiliary peer, as a multiple of what all members together may upload."""

DOWNLOAD_RATIO = 5
"""Download bandwidth of a home connection, as a multiple of its upload bandwidth."""

QUEUE_PACKETS = 16
"""Size of a router's queue. The bandwidth is scaled down with the model, so 100 ms would not hold one packet."""


MAX_DIFFERENCE = 0.2
TIMEOUT_S = 7200.0

COLUMNS = {
    "run": ("run", ""),
    "tokens": ("tokens", ",d"),
    "sweeps": ("sweeps", ".0f"),
    "validation loss": ("loss", ".3f"),
    "speed-up": ("speedup", ".2f"),
    "forecast": ("forecast", ".2f"),
}


def main() -> None:
    """Run the benchmark."""
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--data", metavar="PATH", help="training text (default: the bundled novel)")
    parser.add_argument("--swarm", choices=SWARMS, default=SWARMS[0], help="the peers (default: %(default)s)")
    parser.add_argument("--auxiliary", action="store_true", help="add the runs of the thin swarm that have one")
    parser.add_argument("--baseline", type=Path, metavar="FOLDER", help="add a thin swarm of another checkout")
    run_benchmark(parser, measure)


def measure(options: Namespace, folder: Path) -> Report:
    """Return a row for each baseline, one for the real swarm and one for the simulated swarm."""
    experiments = {each.label: each for each in Grid.load(GRID, options.data).experiments}

    def run_once(label: str, name: str, train: Callable[[Experiment, Path], dict[str, Any]]) -> dict[str, Any]:
        """Return a run's row, which is reused if the folder of --keep already contains it."""
        saved = folder / f"{name}.json"
        if not saved.exists():
            shutil.rmtree(folder / name, ignore_errors=True)
            saved.write_text(json.dumps(train(experiments[label], folder / name)))
        return dict(json.loads(saved.read_text()))

    folder.mkdir(parents=True, exist_ok=True)
    if options.swarm == "projection":
        labels = [label for label in experiments if label.startswith("projection")]
        rows = [run_once(label, folder_name(label), train_daemons) | {"forecast": None} for label in labels]
        return Report(describe(experiments[labels[0]], rows[0]["parameters"]), COLUMNS, rows)
    if options.swarm == "thin":
        alone = [
            run_once(label, f"alone-{times / 4:g}", train_daemons)
            for label, times in zip(THIN_BASELINES, TIMES, strict=True)
        ]
        variants = [
            ("thin-half", "gossip with --share 0.5", partial(train_daemons, options=["--share=0.5"])),
            ("thin", "gossip", partial(train_daemons)),
        ]
        if options.baseline:
            train = partial(train_daemons, checkout=options.baseline.resolve())
            variants.insert(0, ("thin-baseline", "gossip of the baseline", train))
        if options.auxiliary:
            variants += [
                ("thin-auxiliary", "with an auxiliary peer", partial(train_daemons, auxiliary_share=1.0)),
                ("thin-killed", "which is killed halfway", partial(train_daemons, auxiliary_share=0.5)),
            ]
        rows = [run_once("thin", name, train) | {"run": label} for name, label, train in variants]
        for row in (*alone, *rows):
            row["speedup"] = speedup(row["loss"], [each["loss"] for each in alone])
        gain = next(row for row in rows if row["run"] == "gossip")["speedup"] / rows[0]["speedup"]
        notes = [f"the idle upload gains {gain - 1:.0%} over {rows[0]['run']}"]
        return Report(describe(experiments["thin"], rows[0]["parameters"]), COLUMNS, [*alone, *rows], notes)
    real = run_once(options.swarm, options.swarm, train_daemons)
    alone = [run_once(f"alone, {times} × the time", f"alone-{times}", train_daemons) for times in TIMES]
    simulated = run_once(options.swarm, f"{options.swarm}-simulated", lambda experiment, _: simulate(experiment))
    for row, times in zip(alone, TIMES, strict=True):
        row["speedup"] = times
    for row in (real, simulated):
        row["speedup"] = speedup(row["loss"], [each["loss"] for each in alone])
    is_close = abs(real["speedup"] / simulated["speedup"] - 1) <= MAX_DIFFERENCE
    failures = [] if is_close else ["the speed-ups of the daemons and the simulator do not agree"]
    title = describe(experiments[options.swarm], real["parameters"])
    return Report(title, COLUMNS, [*alone, real, simulated], failures=failures)


def describe(experiment: Experiment, parameters: int) -> str:
    """Return the size of the model, and the speeds and uplinks of the peers."""
    links = experiment.load_links().peers
    kinds = Counter(f"steps of {each.step_s:g} s and {each.up_mbit:.2f} Mbit/s" for each in links)
    return f"{parameters:,} parameters; " + ", ".join(f"{count} × {kind}" for kind, count in kinds.items())


def speedup(loss: float, baselines: list[float]) -> float:
    """Interpolate the time that one daemon needs to reach a loss. Returns NaN outside the range of the baselines."""
    return float(np.exp(np.interp(loss, baselines[::-1], np.log(TIMES[::-1]), left=math.nan, right=math.nan)))


def train_daemons(
    experiment: Experiment,
    folder: Path,
    auxiliary_share: float = 0.0,
    options: Sequence[str] = (),
    checkout: Path = ROOT,
) -> dict[str, Any]:
    """Run an experiment with real daemons, and return its row. The loss is that of the worst peer.

    A daemon that trains alone has no network delays to experience, so its steps are counted instead of padded. An
    auxiliary peer takes the place of the bootstrap node, and is killed after the fraction `auxiliary_share` of the run.
    `options` are passed to each `peer join`, which runs the code of `checkout`.
    """
    log(f"{experiment.label}: daemons")
    links = experiment.load_links().peers
    run = replace(experiment.run, model="qwen3", peers=experiment.peers)
    with EmulatedSwarm(run, folder, [emulated_line(link) for link in links]) as swarm:
        if auxiliary_share:
            organizer = Home(folder / "peer-1")
            run = create_run(pin_corpus(run), organizer.path)
            swarm.run_file.write_text(run.to_toml(), encoding="utf-8")
            appointment = appoint_auxiliary(run, organizer, swarm.network.address(BOOTSTRAP), BOOTSTRAP_PORT)
            max_mbit = AUXILIARY_RATIO * UPLOAD_SHARE * sum(each.up_mbit for each in links)
            server = swarm.start_auxiliary(appointment, f"--max-upload={max_mbit:.3f}Mbit")
        else:
            server = swarm.start_bootstrap()
        for host, link in enumerate(links, 1):
            home = Home(folder / f"peer-{host}")
            home.path.mkdir(mode=0o700, exist_ok=True)
            script = checkout / "benchmarks" / "home_swarm.py"
            program = (sys.executable, str(script), "padded", str(link.step_s if len(links) > 1 else 0.0))
            data = ["--data", experiment.run.data.corpus[0]] if auxiliary_share else []
            swarm.start_peer(host, [*swarm.join_command(host, home, program), *data, *options])
        swarm.wait_for_rounds(1, TIMEOUT_S)
        if server.poll() is not None:
            raise BenchmarkError("the public node has exited; add --keep to see its log")
        if 0 < auxiliary_share < 1:
            swarm.wait_for_rounds(round(auxiliary_share * run.rounds), TIMEOUT_S)
            server.kill()
        swarm.wait(lambda: all(peer.events_of("stop") for peer in swarm.peers), TIMEOUT_S)
    parameters = swarm.peers[0].events_of("start")[0]["parameters"]
    return {
        "run": experiment.label,
        "parameters": parameters,
        "tokens": sum(event["tokens"] for peer in swarm.peers for event in peer.events_of("round")),
        "sweeps": fmean(map(training_bits, swarm.peers)) / (SWEEP_BITS * parameters),
        "loss": worst_loss(experiment, swarm.peers),
        "forecast": swarm.peers[0].events_of("round")[run.rounds // 2]["speedup"],
    }


def emulated_line(link: Link) -> Line:
    """Return the home connection that corresponds to a simulated link."""
    queue_ms = QUEUE_PACKETS * 1500 * 8 / (1000 * link.up_mbit)
    down_mbit = DOWNLOAD_RATIO * link.up_mbit
    # The DHT's packets are delayed but not shaped, because its traffic does not shrink with the model.
    return Line(link.up_mbit, down_mbit, latency_ms=1000 * link.latency_s, queue_ms=queue_ms, unshaped_dscp=DSCP)


def training_bits(peer: EmulatedPeer) -> float:
    """Return the number of bits that a peer uploaded in exchanges between its first and last step."""
    return float(sum(event["sent_bits_per_s"] * event["seconds"] for event in peer.events_of("round")))


def worst_loss(experiment: Experiment, peers: list[EmulatedPeer]) -> float:
    """Return the highest validation loss of the peers' final checkpoints, measured as in the simulator."""
    length = experiment.run.data.sequence_length
    batches = list(heldout_batches(load_corpora(experiment)[0].heldout, length, 64, HELDOUT_TOKENS // length))
    model = causal_lm.build_model(experiment.run.config, experiment.run.seed)
    comparison = HeldOutComparison(model, batches, torch.device("cpu"))
    saved = [checkpoint.load(peer.home.path, peer.events_of("start")[0]["run_id"]) for peer in peers]
    return max(comparison.add(each.state.weights) if each else math.inf for each in saved)


def simulate(experiment: Experiment) -> dict[str, Any]:
    """Run an experiment in the simulator, and return its row."""
    log(f"{experiment.label}: simulator")
    with Simulation(experiment, load_corpora(experiment), torch.device("cpu")) as simulation:
        outcome = simulation.run(lambda _: None).outcome
    return {
        "run": f"{experiment.label}, simulated",
        "tokens": outcome.tokens,
        "sweeps": outcome.sweeps,
        "forecast": forecast(experiment, outcome.seconds_simulated),
        "loss": max(outcome.heldout_peers),
    }


if __name__ == "__main__":
    if sys.argv[1:2] == ["padded"]:
        with padded_steps(float(sys.argv[2])):
            run_peer(sys.argv[3:])
    else:
        main()
