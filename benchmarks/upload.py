#!/usr/bin/env python3
"""Measure how much of an idle uplink a peer uses, and what that does to its household.

Daemons exchange a small model over an emulated network, while the training that a GPU would do is replaced by sleeping.
The first peer's household pings a server all the time, and later uploads a file. Requires Linux and root. README.md in
this folder says exactly what is replaced and what is measured.
"""

import itertools
import math
import random
import re
import subprocess
import sys
import time
from argparse import ArgumentParser, Namespace
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

import numpy as np
import torch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

from benchmarks.harness import (
    BOOTSTRAP,
    STARTUP_TIMEOUT_S,
    EmulatedPeer,
    EmulatedSwarm,
    Report,
    log,
    run_benchmark,
    unix_s,
)
from peer import Optimizer
from peer.events import EventRecord
from peer.lm.manifest import Manifest
from peer.lm.training.trainer import Trainer
from peer.system.home import Home
from tests.wan import Line, Wan
from tests.wan.programs import DRAIN, FLOOD


@dataclass(frozen=True)
class Scenario:
    """Peers on equal connections.

    Attributes:
        layers: Depth of the model. Exchanges that are only a few round trips long cannot fill an uplink.
        latency_ms: One-way latency of each host's connection. A round trip takes four times as long.
        housemates: Number of peers behind the first router. Two more peers have routers of their own.
        has_lan: Whether two housemates reach each other over a cable, instead of through their uplink.
        is_busy: Whether the first peer's steps hold Python's global interpreter lock instead of sleeping.
        upload_s: Duration of the household's upload. A peer that does not make way sends in bursts of many seconds.
    """

    mbit: float
    layers: int = 2
    queue_ms: float = 300.0
    latency_ms: float = 10.0
    jitter_ms: float = 0.0
    housemates: int = 1
    has_lan: bool = False
    is_busy: bool = False
    upload_s: float = 15.0

    @property
    def run(self) -> Manifest:
        """The run, whose exchanges are not compressed."""
        run = Manifest.preset("gpt-nano")
        config = run.config | {"n_layer": self.layers, "n_embd": WIDTH}
        exchange = replace(run.exchange, codec="none")
        round_s = self.layers * LAYER_ROUND_S
        return replace(run, config=config, rounds=20, inner_steps=None, round_seconds=round_s, exchange=exchange)

    @property
    def lines(self) -> list[Line]:
        """The connections of the peers, followed by that of the server which receives the household's upload."""
        down_mbit = DOWNLOAD_RATIO * self.mbit
        home = Line(self.mbit, down_mbit, self.latency_ms, queue_ms=self.queue_ms, jitter_ms=self.jitter_ms)
        return [home, *[Line(shared_with=1)] * (self.housemates - 1), home, home, Line(latency_ms=self.latency_ms)]


SCENARIOS = {
    "5 Mbit/s": Scenario(5),
    "20 Mbit/s": Scenario(20, layers=6),
    "one router": Scenario(5, housemates=2),
    "LAN partner": Scenario(5, housemates=2, has_lan=True),
    "jitter": Scenario(5, jitter_ms=10),
    "busy CPU": Scenario(5, is_busy=True),
    "short queue": Scenario(5, queue_ms=15, upload_s=60),
}

WIDTH, LAYER_ROUND_S = 256, 10.0
"""With twelve layers, an uncompressed sweep would upload as much as one of gpt-125m, and a round would take as long.

The codec would need twelve times the weights for the same traffic, and more CPU time than the emulation leaves.
"""

DOWNLOAD_RATIO = 5
STEP_S, NOISE_STD, LOSS = 0.1, 2e-4, 3.0

WARM_UP_S, IDLE_S, RECOVERY_S = 25.0, 40.0, 30.0
"""Durations of the phases. The last one ends as soon as the peer has recovered."""

SETTLE_S = 8.0
"""Time before the upload in which the measured exchanges end, so that it does not stretch them."""

YIELD_S, WINDOW_S = 10.0, 3.0
"""The household's share is measured over the `WINDOW_S` seconds that end `YIELD_S` seconds into its upload."""

RECOVERED = 0.8
"""A peer has recovered once it has sent this fraction of its earlier rate for `WINDOW_S` seconds."""

PING_S, BASELINE_PINGS = 0.05, 100

COLUMNS = {
    "scenario": ("scenario", ""),
    "idle uplink used": ("used_share", ".0%"),
    "with headers": ("wire_share", ".0%"),
    "rise of ping p95, ms": ("ping_rise_ms", ".0f"),
    "other upload at 10 s": ("household_share", ".0%"),
    "on average": ("mean_household_share", ".0%"),
    "recovery, s": ("recovery_s", ".0f"),
    "failed": ("failed", ""),
    "estimated Mbit/s": ("estimated_mbit", ".1f"),
    "Mbit/s on the LAN": ("lan_mbit", ".0f"),
}


class Sample(NamedTuple):
    """The bytes that the first household has sent, and that the server has received, until a Unix time."""

    time_s: float
    sent_bytes: int
    uploaded_bytes: int


def main() -> None:
    """Run the benchmark."""
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--scenario", choices=SCENARIOS, action="append", help="only this one; repeatable")
    run_benchmark(parser, measure)


def measure(options: Namespace, folder: Path) -> Report:
    """Return one row for each scenario."""
    rows = []
    for number, name in enumerate(options.scenario or SCENARIOS):
        log(name)
        rows.append({"scenario": name} | measure_scenario(SCENARIOS[name], folder.resolve() / str(number)))
    return Report("daemons on equal uplinks, and the household of the first one", COLUMNS, rows)


def measure_scenario(scenario: Scenario, folder: Path) -> dict[str, Any]:
    """Run a swarm through all phases, and return what the first household has seen."""
    server = len(scenario.lines)
    bytes_per_s = 1e6 * scenario.mbit / 8
    with EmulatedSwarm(scenario.run, folder, scenario.lines) as swarm:
        network = swarm.network

        def sample_after(seconds: float) -> Sample:
            time.sleep(seconds)
            sent_bytes = sum(network.traffic(1 + each).sent_bytes for each in range(scenario.housemates))
            return Sample(time.time(), sent_bytes, network.traffic(server).received_bytes)

        if scenario.has_lan:
            connect_housemates(network)
        quiet_ms = measure_ping(swarm, BASELINE_PINGS)
        network.popen(server, [sys.executable, "-c", DRAIN], stdout=subprocess.DEVNULL)
        start_peers(swarm, scenario)
        first = sample_after(WARM_UP_S)
        loaded_ms = measure_ping(swarm, round(IDLE_S / PING_S))
        last = sample_after(0.0)
        idle_bytes_per_s = (last.sent_bytes - first.sent_bytes) / (last.time_s - first.time_s)

        began = sample_after(SETTLE_S)
        upload = network.popen(1, [sys.executable, "-c", FLOOD, network.address(server), str(scenario.upload_s)])
        before = sample_after(YIELD_S - WINDOW_S)
        after = sample_after(WINDOW_S)
        upload.wait()
        samples = [sample_after(0.0)]
        while len(samples) <= RECOVERY_S and not has_recovered(samples, idle_bytes_per_s):
            samples.append(sample_after(1.0))
        swarm.read_events()
    housemates = swarm.peers[: scenario.housemates]
    shares = [exchange_bytes_per_s(each, first.time_s, last.time_s) / bytes_per_s for each in housemates]
    estimates = [each["up_bits_per_s"] for each in housemates[0].events_of("exchange") if unix_s(each) < last.time_s]
    return {
        "mbit": scenario.mbit,
        "used_share": sum(shares),
        "shares": shares,
        "lan_mbit": 8e-6 * exchange_bytes_per_s(housemates[0], first.time_s, last.time_s, is_local=True) or None,
        "wire_share": idle_bytes_per_s / bytes_per_s,
        "quiet_ping_ms": quiet_ms,
        "ping_rise_ms": loaded_ms - quiet_ms,
        "household_share": uploaded_bytes_per_s(before, after) / bytes_per_s,
        "mean_household_share": uploaded_bytes_per_s(began, samples[0]) / bytes_per_s,
        "recovery_s": len(samples) - 1 if has_recovered(samples, idle_bytes_per_s) else None,
        "failed": sum(each["outcome"] == "failed" for peer in housemates for each in peer.events_of("skip")),
        "estimated_mbit": (estimates[-1] or 0.0) / 1e6,
    }


def connect_housemates(network: Wan) -> None:
    """Connect the first two peers with a cable, in a subnet that consists of their two addresses."""
    network.popen(1, f"ip link add lan0 type veth peer name lan0 netns {network.namespace(2)}".split()).wait()
    for host in (1, 2):
        for command in (f"ip addr add {network.address(host)}/31 dev lan0", "ip link set lan0 up"):
            network.popen(host, command.split()).wait()


def start_peers(swarm: EmulatedSwarm, scenario: Scenario) -> None:
    """Start the daemons, and let them take steps once all of them are up."""
    ready = swarm.folder / "ready"
    swarm.start_bootstrap()
    for host in range(1, len(scenario.lines)):
        arguments = f"{str(ready)!r}, {scenario.is_busy and host == 1}"
        program = (sys.executable, "-c", f"from benchmarks.upload import run_daemon; run_daemon({arguments})")
        options = ["--lan"] if scenario.has_lan else []
        swarm.start_peer(host, [*swarm.join_command(host, Home(swarm.folder / f"peer-{host}"), program), *options])
    swarm.wait(lambda: all(peer.events_of("start") for peer in swarm.peers), STARTUP_TIMEOUT_S)
    ready.touch()
    swarm.wait(lambda: all(peer.events_of("exchange") for peer in swarm.peers), STARTUP_TIMEOUT_S)


def measure_ping(swarm: EmulatedSwarm, count: int) -> float:
    """Return the 95th percentile of the round-trip times from the first household to the bootstrap node, in ms."""
    command = ["ping", "-n", "-s", "16", "-c", str(count), "-i", str(PING_S), swarm.network.address(BOOTSTRAP)]
    output, _ = swarm.network.popen(1, command, stdout=subprocess.PIPE, text=True).communicate()
    return float(np.percentile([float(each) for each in re.findall(r"time=([\d.]+)", output)], 95))


def uploaded_bytes_per_s(first: Sample, last: Sample) -> float:
    """Return the rate of the household's own upload between two samples."""
    return (last.uploaded_bytes - first.uploaded_bytes) / (last.time_s - first.time_s)


def has_recovered(samples: list[Sample], idle_bytes_per_s: float) -> bool:
    """Return whether the peers are back near their earlier rate, given one sample per second."""
    if len(samples) <= WINDOW_S:
        return False
    first = samples[-1 - round(WINDOW_S)]
    last = samples[-1]
    own_bytes = (last.sent_bytes - first.sent_bytes) - (last.uploaded_bytes - first.uploaded_bytes)
    return own_bytes >= RECOVERED * idle_bytes_per_s * (last.time_s - first.time_s)


def exchange_bytes_per_s(peer: EmulatedPeer, begin_s: float, end_s: float, is_local: bool = False) -> float:
    """Return the rate at which a peer's successful remote or local exchanges have uploaded between two Unix times."""
    exchanges = [each for each in peer.events_of("exchange") if each["is_local"] == is_local]
    return sum(int(each["bytes_sent"]) * share_within(each, begin_s, end_s) for each in exchanges) / (end_s - begin_s)


def share_within(exchange: EventRecord, begin_s: float, end_s: float) -> float:
    """Return the fraction of an exchange's duration that falls between two Unix times."""
    ended_s, seconds = unix_s(exchange), float(exchange["seconds"])
    return max(0.0, min(ended_s, end_s) - max(ended_s - seconds, begin_s)) / seconds


def run_daemon(ready: str, is_busy: bool) -> None:
    """Run `peer` with stand-ins for the work of a GPU.

    Args:
        ready: Steps begin once this file exists, so that no peer downloads the state of another one.
        is_busy: Whether steps spin in Python instead of sleeping.
    """
    from peer.cli.main import main as peer_main

    steps = itertools.count()
    noise = NOISE_STD * torch.randn(2**21, generator=torch.Generator().manual_seed(random.getrandbits(32)))

    def step(trainer: Trainer, optimizer: Optimizer) -> None:
        """Sleep, and add noise to each tensor in turn, so that the peers differ in every direction."""
        end_s = time.monotonic() + STEP_S
        while time.monotonic() < end_s:
            if not is_busy:
                time.sleep(STEP_S)
        replica = optimizer._swarm.node._parts.replica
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
        patch("peer.averaging.bandwidth_account.CPU_SHARE", math.inf),
    ):
        peer_main()


if __name__ == "__main__":
    main()
