#!/usr/bin/env python3
"""Measure swarms of real daemons on home connections.

Runs the swarms of grids/home_swarm.toml with `peer join` processes on an emulated network. Steps are padded by
sleeping, as if each peer had its own GPU. Requires Linux and root.

    thin        What eight daemons are worth. Exits with 1 unless an auxiliary peer lowers their loss.
    allowance   The share of their allowance that daemons use, beside that of simulated peers with a tiny model. Exits
                with 1 if the two differ by more than ten points.
"""

import json
import math
import shutil
import sys
from argparse import ArgumentParser, Namespace
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from statistics import fmean
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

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
from peer.averaging.slices import MAX_SLICES
from peer.cli.main import main as run_peer
from peer.events import EventRecord
from peer.lm.daemon.run_data import pin_corpus
from peer.lm.data.sampler import heldout_batches
from peer.lm.models import causal_lm
from peer.lm.training.evaluation import HeldOutComparison
from peer.net.addresses import BOOTSTRAP_PORT
from peer.net.dht_transport import DSCP
from peer.replica.checkpoints import checkpoint
from peer.simulation.config import Experiment, Grid, folder_name
from peer.simulation.network_model import Link
from peer.simulation.results import interpolate_speedup
from peer.simulation.runner import HELDOUT_TOKENS, Simulation, load_corpora
from peer.simulation.virtual_swarm import VirtualSwarm
from peer.system.home import Home
from tests.wan import Line

GRID = ROOT / "benchmarks" / "grids" / "home_swarm.toml"
BASELINES = {"alone, 1 × the time": 1, "alone, 2 × the time": 2, "alone, 4 × the time": 4}
VARIANTS = ("gossip", "with an auxiliary peer")

DOWNLOAD_RATIO = 5
"""Download bandwidth of a home connection, as a multiple of its upload bandwidth."""

QUEUE_PACKETS = 16
"""Size of a router's queue. The bandwidth is scaled down with the model, so 100 ms would not hold one packet."""

SETTLING_ROUNDS = 2
"""Rounds in which a peer's upload is not counted, since it measures its connection, and the server fetches a model."""

MAX_DIFFERENCE = 0.1
TIMEOUT_S = 7200.0

COLUMNS = {
    "run": ("run", ""),
    "tokens": ("tokens", ",d"),
    "sweeps": ("sweeps", ".0f"),
    "allowance used": ("used", ".0%"),
    "validation loss": ("loss", ".3f"),
    "speed-up": ("speedup", ".2f"),
    "forecast": ("forecast", ".2f"),
}
ALLOWANCE_COLUMNS = {
    "run": ("run", ""),
    "parameters": ("parameters", ",d"),
    "kB sent per exchange": ("exchange_kb", ".1f"),
    "sweeps": ("sweeps", ".0f"),
    "allowance used": ("used", ".0%"),
}

Row = dict[str, Any]
Events = Sequence[EventRecord]


def main() -> None:
    """Run the benchmark."""
    swarms = {"thin": measure_thin, "allowance": measure_allowance}
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--data", metavar="PATH", help="training text (default: the bundled novel)")
    parser.add_argument("--swarm", choices=swarms, default="thin", help="the peers (default: %(default)s)")
    parser.add_argument("--peers", type=int, default=8, help="number of members (default: %(default)s)")

    def measure(options: Namespace, folder: Path) -> Report:
        folder /= f"{options.peers}-peers"
        folder.mkdir(parents=True, exist_ok=True)
        experiments = {
            each.label: each if each.label in BASELINES else replace(each, peers=options.peers)
            for each in Grid.load(GRID, options.data).experiments
        }
        return swarms[options.swarm](experiments, folder)

    run_benchmark(parser, measure)


def measure_thin(experiments: Mapping[str, Experiment], folder: Path) -> Report:
    """Return a row for each single machine, and for the swarm without and with an auxiliary peer."""
    gossip, served = (run_once(experiments[f"thin, {each}"], folder) | {"run": each} for each in VARIANTS)
    alone = [run_once(experiments[label], folder) for label in BASELINES]
    baselines = [(BASELINES[row["run"]], row["loss"]) for row in alone]
    rows = [row | {"speedup": interpolate_speedup(1, row["loss"], baselines)} for row in (*alone, gossip, served)]
    failures = [] if served["loss"] < gossip["loss"] else ["the auxiliary peer has not lowered the loss"]
    return Report(describe(experiments["thin, gossip"], int(gossip["parameters"])), COLUMNS, rows, failures=failures)


def measure_allowance(experiments: Mapping[str, Experiment], folder: Path) -> Report:
    """Return pairs of rows: daemons whose legs have many frames, and simulated peers with a tiny model."""
    rows = []
    failures = []
    for variant in (*VARIANTS, "with an auxiliary peer and half the upload"):
        real = run_once(experiments[f"daemons, {variant}"], folder)
        simulated = simulate(experiments[f"simulator, {variant}"])
        rows += [real, simulated]
        if abs(real["used"] - simulated["used"]) > MAX_DIFFERENCE:
            failures.append(f"{variant}: the daemons and the simulator do not agree")
    title = describe(experiments["daemons, gossip"], rows[0]["parameters"])
    return Report(title, ALLOWANCE_COLUMNS, rows, failures=failures)


def run_once(experiment: Experiment, folder: Path) -> Row:
    """Return the result of `train_daemons`, which is reused if the folder of --keep already contains it."""
    name = folder_name(experiment.label)
    saved = folder / f"{name}.json"
    if not saved.exists():
        shutil.rmtree(folder / name, ignore_errors=True)
        saved.write_text(json.dumps(train_daemons(experiment, folder / name)))
    return dict(json.loads(saved.read_text()))


def describe(experiment: Experiment, parameters: int) -> str:
    """Return the size of the model, and the speeds and uplinks of the peers."""
    links = experiment.load_links().peers
    kinds = Counter(f"steps of {each.step_s:g} s and {each.up_mbit:.2f} Mbit/s" for each in links)
    return f"{parameters:,} parameters; " + ", ".join(f"{count} × {kind}" for kind, count in kinds.items())


def train_daemons(experiment: Experiment, folder: Path) -> Row:
    """Run an experiment with real daemons, and return its row. The loss is that of the worst peer.

    A daemon that trains alone has no network delays to experience, so its steps are counted instead of padded. An
    auxiliary peer takes the place of the bootstrap node.
    """
    log(f"running: {experiment.label}")
    links = experiment.load_links()
    run = replace(experiment.run, model="qwen3", peers=experiment.peers)
    with EmulatedSwarm(run, folder, [emulated_line(link) for link in links.peers]) as swarm:
        if links.auxiliaries:
            organizer = Home(folder / "peer-1")
            run = create_run(pin_corpus(run), organizer.path)
            swarm.run_file.write_text(run.to_toml(), encoding="utf-8")
            appointment = appoint_auxiliary(run, organizer, swarm.network.address(BOOTSTRAP), BOOTSTRAP_PORT)
            max_mbit = UPLOAD_SHARE * links.auxiliaries[0].up_mbit
            server = swarm.start_auxiliary(appointment, f"--max-upload={max_mbit:.3f}Mbit")
        else:
            server = swarm.start_bootstrap()
        for host, link in enumerate(links.peers, 1):
            home = Home(folder / f"peer-{host}")
            home.path.mkdir(mode=0o700, exist_ok=True)
            program = (sys.executable, __file__, "padded", str(link.step_s if experiment.peers > 1 else 0.0))
            data = ["--data", experiment.run.data.corpus[0]] if links.auxiliaries else []
            swarm.start_peer(host, [*swarm.join_command(host, home, program), *data])
        swarm.wait(lambda: server.poll() is not None or all(peer.events_of("stop") for peer in swarm.peers), TIMEOUT_S)
        if server.poll() is not None:
            raise BenchmarkError("the public node has exited; add --keep to see its log")
    return {
        "run": experiment.label,
        "parameters": swarm.peers[0].events_of("start")[0]["parameters"],
        "tokens": sum(event["tokens"] for peer in swarm.peers for event in peer.events_of("round")),
        "loss": worst_loss(experiment, swarm.peers),
        "forecast": swarm.peers[0].events_of("round")[run.rounds // 2]["speedup"],
    } | summarize_traffic(experiment, [peer.events for peer in swarm.peers])


def emulated_line(link: Link) -> Line:
    """Return the home connection that corresponds to a simulated link."""
    queue_ms = QUEUE_PACKETS * 1500 * 8 / (1000 * link.up_mbit)
    down_mbit = DOWNLOAD_RATIO * link.up_mbit
    # The DHT's packets are delayed but not shaped, because its traffic does not shrink with the model.
    return Line(link.up_mbit, down_mbit, latency_ms=1000 * link.latency_s, queue_ms=queue_ms, unshaped_dscp=DSCP)


def summarize_traffic(experiment: Experiment, logs: Sequence[Events]) -> Row:
    """Return the completed sweeps and the upload of the mean peer, without the final averaging.

    The allowance follows from the true uplink, so a peer that underestimates its connection uses less of it.
    """
    exchanges = [each for events in logs for each in events if each["event"] == "exchange"]
    exchanges = [each for each in exchanges if each["round"] < experiment.run.rounds]
    if not exchanges:
        return {}
    shares = [
        each["sent_bits_per_s"] / (UPLOAD_SHARE * 1e6 * link.up_mbit)
        for events, link in zip(logs, experiment.load_links().peers, strict=True)
        for each in events
        if each["event"] == "round" and each["round"] > SETTLING_ROUNDS
    ]
    return {
        "sweeps": sum(each["slices"] for each in exchanges) / MAX_SLICES / len(logs),
        "exchange_kb": fmean(each["bytes_sent"] for each in exchanges) / 1000,
        "used": fmean(shares),
    }


def worst_loss(experiment: Experiment, peers: list[EmulatedPeer]) -> float:
    """Return the highest validation loss of the peers' final checkpoints, measured as in the simulator."""
    length = experiment.run.data.sequence_length
    batches = list(heldout_batches(load_corpora(experiment)[0].heldout, length, 64, HELDOUT_TOKENS // length))
    model = causal_lm.build_model(experiment.run.config, experiment.run.seed)
    comparison = HeldOutComparison(model, batches, torch.device("cpu"))
    saved = [checkpoint.load(peer.home.path, peer.events_of("start")[0]["run_id"]) for peer in peers]
    return max(comparison.add(each.state.weights) if each else math.inf for each in saved)


def simulate(experiment: Experiment) -> Row:
    """Run an experiment in the simulator, and return its traffic."""
    log(f"running: {experiment.label}")
    logs: list[list[EventRecord]] = [[] for _ in range(experiment.peers)]
    with Simulation(experiment, load_corpora(experiment), torch.device("cpu")) as simulation:
        assert isinstance(simulation.algorithm, VirtualSwarm)
        for peer, events in zip(simulation.algorithm.peers, logs, strict=True):
            peer.event_hooks.append(events.append)
        result = simulation.run(lambda _: None)
    return {"run": experiment.label, "parameters": result.model_bytes // 4} | summarize_traffic(experiment, logs)


if __name__ == "__main__":
    if sys.argv[1:2] == ["padded"]:
        with padded_steps(float(sys.argv[2])):
            run_peer(sys.argv[3:])
    else:
        main()
