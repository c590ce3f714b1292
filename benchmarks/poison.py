#!/usr/bin/env python3
"""Measure the loss of honest peers when a quarter of the swarm attacks the model.

Runs in the simulator, which shares the daemon's exchange and clipping code, or with real daemons. Exits with 1 if an
attack raises the honest peers' validation loss by more than 2 %. README.md in this folder explains the table.
"""

from __future__ import annotations

import math
import os
import subprocess
import sys
from argparse import ArgumentParser, Namespace
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from typing import Any
from zlib import crc32

from peer.system import toml

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

import torch
from torch import Tensor

from benchmarks.harness import ROOT, BenchmarkError, Report, log, run_benchmark
from peer.averaging import clipping
from peer.averaging.delta import Batch, Delta
from peer.cli.main import main as run_peer
from peer.core.state import State, Tensors
from peer.daemon import local_swarm
from peer.daemon.local_swarm import LocalPeer
from peer.replica import validator
from peer.replica.replica import Replica
from peer.simulation.async_gossip import AsyncGossip, VirtualNode
from peer.simulation.config import experiment
from peer.simulation.runner import Simulation, load_corpus
from peer.storage.home import Home
from peer.system.subprocesses import core_count, exit_with_parent

Attack = Callable[[Sequence[State], int, int], Tensors]
"""Maps (all peers' states, attacker, partner) to the weights that the attacker presents."""

HONEST, DISHONEST = 6, 2
MAX_INCREASE = 0.02
NONE, CAPPED = "none", "inflated weight, max_speed"

SETTINGS = toml.merge(
    toml.parse(toml.read(ROOT / "benchmarks" / "speedup.toml"))["common"],
    {"round_seconds": 8, "data": {"corpus": "moby-dick"}, "inner": {"lr": 0.015}, "exchange": {"per_round": 16}},
)

COLUMNS = {
    "attack": ("attack", ""),
    "mean loss": ("mean", ".3f"),
    "change": ("mean_change", "+.1%"),
    "highest loss": ("highest", ".3f"),
    "change ": ("highest_change", "+.1%"),
}


def main() -> None:
    """Run the benchmark."""
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    names = [*(SIMULATED_ATTACKS | DAEMON_ATTACKS), *FALSE_CLAIMS]
    parser.add_argument("--attack", action="append", choices=names, help="run only this attack; repeatable")
    parser.add_argument("--rounds", type=int, default=24, help="(default: %(default)s)")
    parser.add_argument("--seed", type=int, default=0, help="(default: %(default)s)")
    parser.add_argument("--daemons", action="store_true", help="use real daemons; takes minutes per attack")
    parser.add_argument("--unprotected", action="store_true", help="disable clipping and the loss guard")
    run_benchmark(parser, measure)


def measure(options: Namespace, folder: Path) -> Report:
    """Return a baseline row and one row per attack."""
    attacks = list(DAEMON_ATTACKS if options.daemons else [*SIMULATED_ATTACKS, *FALSE_CLAIMS])
    attacks = [NONE, *(name for name in attacks if name in (options.attack or attacks))]
    if options.daemons:
        losses = [train_daemons(name, options.rounds, options.seed, folder / str(i)) for i, name in enumerate(attacks)]
    else:
        initializer = disable_protection if options.unprotected else None
        with ProcessPoolExecutor(core_count(), get_context("spawn"), initializer) as pool:
            count = len(attacks)
            losses = list(pool.map(simulate, attacks, [options.rounds] * count, [options.seed] * count))
    rows: list[dict[str, Any]] = []
    for attack, peers in zip(attacks, losses, strict=True):
        mean, highest = sum(peers) / len(peers), max(peers)
        rows.append({"attack": attack, "mean": mean, "highest": highest})
        rows[-1]["mean_change"] = mean / rows[0]["mean"] - 1
        rows[-1]["highest_change"] = highest / rows[0]["highest"] - 1
    failures = [f"{row['attack']}: {row['mean_change']:+.1%}" for row in rows if not row["mean_change"] <= MAX_INCREASE]
    title = f"Validation loss of {HONEST} honest peers with {DISHONEST} dishonest ones, {options.rounds} rounds"
    return Report(title, COLUMNS, rows, failures=failures)


# ------------------------------------------------------------------ simulated


def simulate(attack: str, rounds: int, seed: int) -> list[float]:
    """Return the validation losses of the honest peers."""
    torch.set_num_threads(1)
    dishonest = 0 if attack == NONE else DISHONEST
    settings = SETTINGS | {"rounds": rounds, "peers": HONEST + dishonest, "schedule": {"warmup_rounds": rounds / 10}}
    if attack == CAPPED:
        settings = toml.merge(settings, {"exchange": {"max_speed": 256}})  # twice an honest peer's tokens per second
    config = experiment(attack, seed, settings)
    simulation = Simulation(config, load_corpus(config), torch.device("cpu"))
    assert isinstance(simulation.algorithm, AsyncGossip)
    states = [peer.state for peer in simulation.world.peers]
    for node in list(simulation.algorithm.nodes.values())[HONEST:]:
        if attack in FALSE_CLAIMS:
            claim_falsely(node.peer.replica, *FALSE_CLAIMS[attack])
        else:
            make_dishonest(node, SIMULATED_ATTACKS[attack](), states)
    while not simulation.over:
        simulation.advance()
    return list(simulation.measure().heldout_peers[:HONEST])


def make_dishonest(node: VirtualNode, attack: Attack, states: Sequence[State]) -> None:
    """Make a simulated peer present the weights that an attack chooses, and ignore all deltas."""

    def shown_state(partner: int) -> State:
        # Copy the partner's momentum, so that the delta is exactly the difference that the attack chose.
        weights = attack(states, node.index, partner)
        other = states[partner]
        updates = {name: other.weights[name].detach() - other.anchor[name] for name in weights}
        return State(weights, anchor={name: weights[name] - updates[name] for name in weights})

    node.shown_state = shown_state
    node.peer.replica.add_delta = lambda delta, factor: None  # type: ignore[method-assign]


def claim_falsely(replica: Replica, inflation: int, trains: bool) -> None:
    """Make a peer overstate its work, with or without training. It otherwise follows the protocol."""
    step = replica.step

    def dishonest_step(loss: float, work: int) -> None:
        if not trains:
            replica.optimizer.zero_grad()
        step(loss=loss, work=inflation * work)

    replica.step = dishonest_step  # type: ignore[assignment, method-assign]


FALSE_CLAIMS = {
    "inflated weight": (1000, True),
    "9 × weight": (9, True),  # just below the ratio at which claims are verified
    CAPPED: (1000, True),
    "free rider": (1, False),
    "inflated free rider": (1000, False),
}


def disable_protection() -> None:
    """Make the peers in this process apply every delta in full."""
    clipping.FIRST_SHARE = clipping.MAX_RATIO = clipping.MAX_TENSOR_RATIO = validator.DELTA_TOLERANCE = math.inf


def send_own_weights(change: Callable[[Tensor], Tensor]) -> Attack:
    """Return an attack that sends a transformation of its own weights."""
    return lambda states, me, _: {name: change(x.detach()) for name, x in states[me].weights.items()}


def honest_difference(states: Sequence[State], partner: int) -> Tensors:
    """Return another honest peer's weights, which are public, minus the partner's."""
    other = states[(partner + 1) % HONEST].weights
    return {name: other[name].detach() - x.detach() for name, x in states[partner].weights.items()}


def send_difference(states: Sequence[State], partner: int, difference: Tensors) -> Tensors:
    """Return the partner's weights plus a difference."""
    return {name: x.detach() + difference[name] for name, x in states[partner].weights.items()}


def flip_difference(states: Sequence[State], me: int, partner: int) -> Tensors:
    """Send an honest difference with the wrong sign, which drives peers apart."""
    difference = honest_difference(states, partner)
    return send_difference(states, partner, {name: -x for name, x in difference.items()})


def replay_difference() -> Attack:
    """Return an attack that replays an honest difference from the fourth round."""
    recorded: dict[int, Tensors] = {}

    def attack(states: Sequence[State], me: int, partner: int) -> Tensors:
        difference = honest_difference(states, partner)
        if states[partner].round >= 3:
            difference = recorded.setdefault(partner, difference)
        return send_difference(states, partner, difference)

    return attack


def send_first_weights() -> Attack:
    """Return an attack that sends the initial weights in every round."""
    first: Tensors = {}

    def attack(states: Sequence[State], me: int, partner: int) -> Tensors:
        first.update({} if first else {name: x.detach().clone() for name, x in states[me].weights.items()})
        return first

    return attack


def collude(states: Sequence[State], me: int, partner: int) -> Tensors:
    """Pull all peers in the same rank-1 direction, by the distance between honest peers."""
    generator, pull = torch.Generator().manual_seed(0), dict[str, Tensor]()
    for name, difference in honest_difference(states, partner).items():
        left = torch.randn(difference.shape[0], 1, generator=generator)
        direction = left @ torch.randn(1, difference[0].numel(), generator=generator)
        pull[name] = (direction * difference.norm() / direction.norm()).view(difference.shape)
    return send_difference(states, partner, pull)


SIMULATED_ATTACKS: dict[str, Callable[[], Attack]] = {
    "NaN": lambda: send_own_weights(lambda x: torch.full_like(x, torch.nan)),
    "× 1e10": lambda: send_own_weights(lambda x: 1e10 * x),
    "sign-flipped model": lambda: send_own_weights(torch.neg),
    "random model": lambda: send_own_weights(lambda x: torch.randn_like(x) * x.norm() / x.numel() ** 0.5),
    "first weights": send_first_weights,
    "ignores deltas": lambda: send_own_weights(lambda x: x),
    "sign-flipped difference": lambda: flip_difference,
    "replayed difference": replay_difference,
    "colluding": lambda: collude,
}


# ------------------------------------------------------------------ real daemons


def train_daemons(attack: str, rounds: int, seed: int, folder: Path) -> list[float]:
    """Return the validation losses of honest daemons, which are started as by `peer swarm`."""
    log(attack)
    run = local_swarm.swarm_manifest("gpt-nano", HONEST + DISHONEST, rounds, seed=seed)
    bootstrap_log = folder / "swarm" / "bootstrap" / "log.txt"
    folder.mkdir(parents=True)
    dishonest: list[subprocess.Popen[bytes]] = []

    def start_attackers(_: Sequence[LocalPeer]) -> None:
        if attack != NONE and not dishonest and (found := Home(bootstrap_log.parent).read_address()):
            dishonest.extend(start_dishonest(attack, folder, number, found) for number in range(DISHONEST))

    try:
        report = local_swarm.run_swarm(run, HONEST, folder / "swarm", start_attackers)
    finally:
        for process in dishonest:
            process.terminate()
        statuses = [process.wait() for process in dishonest]
    if any(status > 0 for status in statuses):  # it may not have attacked at all
        raise BenchmarkError(f"a dishonest peer failed: {(folder / 'dishonest-0.log').read_text()[-2000:]}")
    return [math.nan if loss is None else loss for loss in report.assessment.peers]


def start_dishonest(attack: str, folder: Path, number: int, bootstrap: str) -> subprocess.Popen[bytes]:
    """Start a daemon that attacks."""
    where = ["--run", str(folder / "swarm" / "run.toml"), "--home", str(folder / f"dishonest-{number}")]
    where += ["--bootstrap", bootstrap, "--announce", "127.0.0.1", "--device", "cpu"]
    with (folder / f"dishonest-{number}.log").open("wb") as output:
        return subprocess.Popen(
            [sys.executable, __file__, "attack", attack, "join", *where],
            cwd=ROOT,
            env={**os.environ, "OMP_NUM_THREADS": "1"},
            stdin=subprocess.PIPE,  # closes when this process exits, which stops the daemon
            stdout=output,
            stderr=output,
        )


def replace_weights(change: Callable[[str, Tensor], Tensor]) -> None:
    """Make this process's exchanges read modified weights and discard deltas."""

    def read_changed(self: Batch, state: State, lookahead: float) -> Tensor:
        names = {piece.name for piece in self.pieces}
        return self.gather({name: change(name, state.weights[name].detach()) for name in names})

    Batch.read = read_changed  # type: ignore[method-assign]
    Delta.add_ = lambda *_: None  # type: ignore[method-assign]


def random_like(name: str, x: Tensor) -> Tensor:
    """Return deterministic random weights of the same norm."""
    generator = torch.Generator().manual_seed(crc32(name.encode()))
    random: Tensor = torch.randn(x.shape, generator=generator) * x.norm() / x.numel() ** 0.5
    return random


def ascend() -> None:
    """Make this process perform gradient ascent; it otherwise behaves honestly."""
    Replica.lr_factor = property(lambda self: -self.clock.lr_factor)  # type: ignore[assignment, method-assign]


_first_weights: dict[str, Tensor] = {}

DAEMON_ATTACKS: dict[str, Callable[[], None]] = {
    "NaN": lambda: replace_weights(lambda _, x: torch.full_like(x, torch.nan)),
    "× 1e10": lambda: replace_weights(lambda _, x: 1e10 * x),
    "sign-flipped model": lambda: replace_weights(lambda _, x: -x),
    "random model": lambda: replace_weights(random_like),
    "first weights": lambda: replace_weights(lambda name, x: _first_weights.setdefault(name, x.clone())),
    "gradient ascent": ascend,
}


if __name__ == "__main__":
    if sys.argv[1:2] == ["attack"]:
        exit_with_parent()
        DAEMON_ATTACKS[sys.argv[2]]()
        run_peer(sys.argv[3:])
    else:
        main()
