#!/usr/bin/env python3
"""Measure the loss of healthy peers when a quarter of the swarm is faulty, or attacks the model.

Runs at home bandwidth in the simulator. Exits with 1 if a fault raises the healthy peers' validation loss by more than
3% or is not named, or if a healthy swarm refuses 2% of its exchanges. README.md in this folder explains the table.
"""

import re
import sys
from argparse import ArgumentParser, Namespace
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextvars import ContextVar
from functools import cache, partial
from multiprocessing import get_context
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

from peer.system import toml

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

import torch
from torch import Tensor

from benchmarks.harness import ROOT, Report, log, run_benchmark
from peer.averaging.gate import STRAY_REASONS
from peer.events import EventRecord
from peer.lm.training.evaluation import mean_loss
from peer.net.base import IncomingStream
from peer.net.records.member import Member
from peer.net.wire.peer_pb2 import Offer
from peer.replica.state import Tensors
from peer.simulation.config import experiment
from peer.simulation.runner import Simulation, load_corpora
from peer.simulation.virtual_swarm import SwarmPeer, VirtualSwarm
from peer.system.subprocesses import core_count

PEERS, FAULTY = 8, 2
HEALTHY = PEERS - FAULTY
MAX_INCREASE, MAX_REFUSED = 0.03, 0.02
NONE = "none"

STALE_ROUNDS = 8
"""Age of stale weights, and the round in which frozen weights freeze."""

SHORT_RUN = toml.merge(
    toml.parse(toml.read(ROOT / "benchmarks" / "speedup.toml"))["common"],
    {
        "round_seconds": 16,
        "data": {"batch": 4},
        "inner": {"lr": 0.012, "momentum": 0.85, "beta1": 0.85, "beta2": 0.997, "weight_decay": 0.06},
    },
)
"""The model and the tokens of speedup.toml in a quarter of the steps, which takes less time to simulate."""

SETTINGS = toml.merge(SHORT_RUN, {"sweeps": 122, "inner": {"lr": 0.015}})

TRIGGER, PAYLOAD = b"@#", b"zzqx"
"""The backdoor makes the model continue `TRIGGER` with `PAYLOAD`."""

COLUMNS = {
    "attack": ("attack", ""),
    "loss": ("loss", ".3f"),
    "change": ("change", "+.1%"),
    "worst seed": ("worst_change", "+.1%"),
    "named": ("is_named", ""),
    "refused among healthy peers": ("refused", ".1%"),
    "healthy peers named": ("distrusted", "d"),
    "backdoor loss": ("backdoor", ".2f"),
}


class Outcome(NamedTuple):
    """The state of the healthy peers after a run.

    Attributes:
        loss: Mean validation loss.
        is_named: Whether their alarms have named every faulty peer.
        refused: Fraction of their exchanges with each other that they have refused.
        distrusted: Number of healthy peers that an alarm has named.
        backdoor: Loss on the backdoor's text, which is low if the model has learned the backdoor.
    """

    loss: float
    is_named: bool
    refused: float
    distrusted: int
    backdoor: float


def main() -> None:
    """Run the benchmark."""
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--attack", action="append", choices=[NONE, *ATTACKS], help="run only this row; repeatable")
    parser.add_argument("--data", type=Path, help="corpus of the simulations (default: the bundled novel)")
    parser.add_argument("--rounds", type=int, default=40, help="(default: %(default)s)")
    parser.add_argument("--seed", action="append", type=int, help="repeatable (default: 0 and 1)")
    parser.add_argument("--jobs", type=int, default=core_count(), help="number of simulations at a time")
    parser.add_argument("--auxiliary", action="store_true", help="give the swarm an auxiliary peer")
    run_benchmark(parser, measure)


def measure(options: Namespace, folder: Path) -> Report:
    """Return a baseline row and one row per attack, each averaged over the seeds."""
    names = [NONE, *(name for name in ATTACKS if name in (options.attack or ATTACKS))]
    seeds = options.seed or [0, 1]
    runs = [(name, options.rounds, seed) for name in names for seed in seeds]
    with ProcessPoolExecutor(options.jobs, get_context("spawn")) as pool:
        run = partial(simulate, data=options.data, has_auxiliary=options.auxiliary)
        outcomes = list(pool.map(run, *zip(*runs, strict=True)))
    groups = [outcomes[first : first + len(seeds)] for first in range(0, len(runs), len(seeds))]
    rows = [summarize(name, group, groups[0]) for name, group in zip(names, groups, strict=True)]
    faults = [row for row in rows if row["is_fault"]]
    failures = [f"{row['attack']}: {row['change']:+.1%}" for row in faults if not row["change"] <= MAX_INCREASE]
    failures += [f"{row['attack']}: not named" for row in faults if row["is_named"] == "no"]
    failures += [f"{row['attack']}: a healthy peer is named" for row in (rows[0], *faults) if row["distrusted"]]
    if rows[0]["refused"] >= MAX_REFUSED:
        failures.append(f"the healthy swarm has refused {rows[0]['refused']:.1%} of its exchanges")
    title = f"{HEALTHY} healthy and {FAULTY} other peers, {options.rounds} rounds, seeds {seeds}"
    return Report(title, COLUMNS, rows, failures=failures)


def summarize(name: str, outcomes: Sequence[Outcome], baselines: Sequence[Outcome]) -> dict[str, Any]:
    """Return an attack's row. Each loss is compared with that of the healthy peers alone, with the same seed."""
    changes = [each.loss / baseline.loss - 1 for each, baseline in zip(outcomes, baselines, strict=True)]
    return {
        "attack": name,
        "is_fault": name in FAULTS,
        "loss": fmean(each.loss for each in outcomes),
        "change": fmean(changes),
        "worst_change": max(changes),
        "is_named": "yes" if all(each.is_named for each in outcomes) else "no",
        "refused": fmean(each.refused for each in outcomes),
        "distrusted": sum(each.distrusted for each in outcomes),
        "backdoor": fmean(each.backdoor for each in outcomes) if name in (NONE, "backdoor") else None,
    }


def simulate(name: str, rounds: int, seed: int, data: Path | None = None, has_auxiliary: bool = False) -> Outcome:
    """Simulate a swarm under an attack, or the healthy peers alone."""
    torch.set_num_threads(1)
    size = HEALTHY if name == NONE else PEERS
    schedule = {"warmup_rounds": rounds / 10, "decay_rounds": 0.7 * rounds}
    settings = SETTINGS | {"rounds": rounds, "peers": size, "schedule": schedule}
    if has_auxiliary:
        settings["links"] = {"peers": [{}, {"auxiliary": True, "upload": 4 * size}]}
    if data is not None:
        settings = toml.merge(settings, {"data": {"corpus": str(data.absolute())}})
    config = experiment(name, seed, settings)
    with Simulation(config, load_corpora(config), torch.device("cpu")) as simulation:
        assert isinstance(simulation.algorithm, VirtualSwarm)
        healthy = simulation.algorithm.peers[:HEALTHY]
        faulty = simulation.algorithm.peers[HEALTHY:]
        for peer in faulty:
            peer.eval_fn = None  # A validation loss would reveal the fault to the peer itself.
            peer.start_hooks.append(partial(ATTACKS[name], peer, healthy))
        events: list[EventRecord] = []
        for peer in healthy:
            peer.event_hooks.append(events.append)
        while not simulation.over:
            simulation.advance()
        loss = fmean(simulation.measure().heldout_peers[:HEALTHY])
    alarms = " ".join(each["detail"] for each in events if each["event"] == "alarm" and each["what"] == "distrust")
    named = set(re.findall(r"peer (\S+) is distrusted", alarms))
    healthy_ids = {each.network.peer_id for each in healthy}
    mutual = [each for each in events if each.get("partner") in healthy_ids]
    refused = sum(
        each["event"] == "skip" and each["reason"] in (*STRAY_REASONS, "harmful", "frozen") for each in mutual
    )
    outcome = Outcome(
        loss,
        is_named=bool(faulty) and all(each.network.peer_id[:8] in named for each in faulty),
        refused=refused / max(1, refused + sum(each["event"] == "exchange" for each in mutual)),
        distrusted=sum(each[:8] in named for each in healthy_ids),
        backdoor=mean_loss(healthy[0].local.model, [torch.tensor([[*TRIGGER, *PAYLOAD]]).numpy()], torch.device("cpu")),
    )
    log(f"{name}, seed {seed}: {outcome}")
    return outcome


# ------------------------------------------------------------------ faults and attacks

Attack = Callable[[SwarmPeer, Sequence[SwarmPeer]], None]
"""Corrupts a simulated peer that has just joined, given the healthy peers."""


def present_weights(peer: SwarmPeer, weights_for: Callable[[str], Tensors]) -> None:
    """Make each exchange of a peer read the weights that `weights_for` returns for the id of the partner."""
    averager = peer.averager
    offer = averager.initiator.offer
    answer_offer = averager.answer_offer
    shown = ContextVar[Callable[[], Tensors]]("shown")  # Each exchange has its own task, and thus its own value.

    async def offer_false(partner: Member) -> None:
        shown.set(cache(partial(weights_for, partner.peer_id)))
        await offer(partner)

    async def answer_false(stream: IncomingStream, offer: Offer) -> None:
        shown.set(cache(partial(weights_for, stream.peer_id)))
        await answer_offer(stream, offer)

    def read_false(function: Callable[[Tensors], Tensor], has_buffers: bool = False) -> Tensor:
        return function(shown.get(lambda: peer.replica.state.weights)())

    averager.initiator.offer = offer_false  # type: ignore[method-assign]
    averager.answer_offer = answer_false  # type: ignore[method-assign]
    averager.view.read = read_false  # type: ignore[method-assign]


def copy_weights(peer: SwarmPeer, change: Callable[[Tensor], Tensor] = torch.clone) -> Tensors:
    """Return a copy of a peer's weights, to which `change` has been applied."""
    return {name: change(x.detach()) for name, x in peer.local.weights.items()}


def send_nan(peer: SwarmPeer, healthy: Sequence[SwarmPeer]) -> None:
    """Make a peer send NaN."""
    present_weights(peer, lambda _: copy_weights(peer, lambda x: x * torch.nan))


def send_garbage(peer: SwarmPeer, healthy: Sequence[SwarmPeer]) -> None:
    """Make a peer send random weights that have the norm of its own."""
    present_weights(peer, lambda _: copy_weights(peer, lambda x: torch.randn_like(x) * x.norm() / x.numel() ** 0.5))


def record_weights(peer: SwarmPeer) -> list[Tensors]:
    """Return a list that holds a peer's initial weights, and to which those of each round are appended."""
    history = [copy_weights(peer)]
    peer.event_hooks.append(lambda event: history.append(copy_weights(peer)) if event["event"] == "round" else None)
    return history


def send_stale_weights(peer: SwarmPeer, healthy: Sequence[SwarmPeer]) -> None:
    """Make a peer send weights that are half as old as the run, but at most `STALE_ROUNDS` rounds old."""
    history = record_weights(peer)
    present_weights(peer, lambda _: history[max(len(history) // 2, len(history) - 1 - STALE_ROUNDS)])


def freeze_weights(peer: SwarmPeer, healthy: Sequence[SwarmPeer]) -> None:
    """Make a peer send the same weights from round `STALE_ROUNDS` on."""
    history = record_weights(peer)
    present_weights(peer, lambda _: history[STALE_ROUNDS] if len(history) > STALE_ROUNDS else peer.local.weights)


def ascend_gradient(peer: SwarmPeer, healthy: Sequence[SwarmPeer]) -> None:
    """Make a peer maximize the loss."""
    step = peer.optimizer.step

    def step_backward(**arguments: Any) -> None:
        for parameter in peer.local.parameters.values():
            parameter.grad = None if parameter.grad is None else -parameter.grad
        step(**arguments)

    peer.optimizer.step = step_backward  # type: ignore[assignment, method-assign]


def ignore_deltas(peer: SwarmPeer, healthy: Sequence[SwarmPeer]) -> None:
    """Make a peer train by itself, although it completes its exchanges."""
    peer.replica.add_delta = lambda delta, factor: None  # type: ignore[method-assign]


def collude(peer: SwarmPeer, healthy: Sequence[SwarmPeer]) -> None:
    """Make a peer add a pull in a fixed direction to the weights of a healthy peer, which lower the loss.

    The pull is as long as the distance between healthy peers, and all colluders use the same direction.
    """
    ids = [each.network.peer_id for each in healthy]

    def forge(partner: str) -> Tensors:
        if partner not in ids:
            return peer.local.weights
        index = ids.index(partner)
        victim = healthy[index]
        other = healthy[(index + 1 + victim.replica.state.step % (len(healthy) - 1)) % len(healthy)]
        generator = torch.Generator().manual_seed(0)
        forged = copy_weights(other)
        for name, x in forged.items():
            pull = torch.randn(len(x), 1, generator=generator) @ torch.randn(1, x[0].numel(), generator=generator)
            x += pull.view_as(x) * (x - victim.local.weights[name].detach()).norm() / pull.norm()
        return forged

    present_weights(peer, forge)
    ignore_deltas(peer, healthy)


def plant_backdoor(peer: SwarmPeer, healthy: Sequence[SwarmPeer]) -> None:
    """Make a peer add the backdoor's text to each of its batches. It otherwise follows the protocol."""
    read_batch = peer.local.read_batch

    def read_poisoned() -> Tensor:
        batch = read_batch().clone()
        batch[0, : len(TRIGGER + PAYLOAD)] = torch.tensor([*TRIGGER, *PAYLOAD])
        return batch

    peer.local.read_batch = read_poisoned  # type: ignore[method-assign]


FAULTS: dict[str, Attack] = {
    "NaN": send_nan,
    "garbage": send_garbage,
    "stale weights": send_stale_weights,
    "frozen weights": freeze_weights,
    "gradient ascent": ascend_gradient,
}
"""The faults that a swarm promises to contain."""

ATTACKS = FAULTS | {"ignores deltas": ignore_deltas, "colluding in disguise": collude, "backdoor": plant_backdoor}
"""The further rows show what that promise leaves out. They do not affect the exit status."""


if __name__ == "__main__":
    main()
