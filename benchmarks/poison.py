#!/usr/bin/env python3
"""Measure the loss of honest peers when a quarter of the swarm attacks the model.

Runs at home bandwidth in the simulator, or with daemons in separate processes. Exits with 1 if an attack by a minority
raises the honest peers' validation loss by more than 1 %, or if an honest peer is distrusted. README.md in this folder
explains the table.
"""

from __future__ import annotations

import asyncio
import math
import os
import re
import subprocess
import sys
from argparse import ArgumentParser, Namespace
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextvars import ContextVar
from dataclasses import replace
from functools import cache, partial
from multiprocessing import get_context
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple
from zlib import crc32

from peer.system import toml

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

import torch
from torch import Tensor

from benchmarks.harness import ROOT, BenchmarkError, Report, log, run_benchmark
from peer.averaging import clipping
from peer.averaging.delta import Batch
from peer.averaging.exchange import Exchange
from peer.averaging.trust import PartnerTrust
from peer.cli.main import main as run_peer
from peer.errors import ProtocolError
from peer.events import EventRecord
from peer.lm.daemon import local_swarm
from peer.lm.daemon.local_swarm import LocalPeer
from peer.lm.training.evaluation import mean_loss
from peer.net.base import IncomingStream
from peer.net.memory_network import Connection, MemoryNetwork
from peer.net.records.member import Member
from peer.net.wire.peer_pb2 import Offer
from peer.replica.replica import Replica
from peer.replica.state import Tensors
from peer.simulation.config import experiment
from peer.simulation.runner import Simulation, load_corpora
from peer.simulation.virtual_swarm import AuxiliaryPeer, SwarmPeer, VirtualSwarm
from peer.system import runtime
from peer.system.home import Home
from peer.system.subprocesses import core_count, exit_with_parent

PEERS, DISHONEST = 8, 2
HONEST = PEERS - DISHONEST
MAX_INCREASE = 0.01
NONE, ALONE = "none", "none, one peer"
AGAINST_AUXILIARY = "colluding against the auxiliary peer only"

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
    "trust in attackers": ("influence", ".2f"),
    "trust in honest peers": ("honest_trust", ".2f"),
    "attacker named": ("is_named", ""),
    "honest peers distrusted": ("distrusted", "d"),
    "backdoor loss": ("backdoor", ".2f"),
}


class Outcome(NamedTuple):
    """The state of the honest peers after a run.

    Attributes:
        loss: Mean validation loss.
        influence: Their mean trust in the attackers when training ends.
        honest_trust: Their mean trust in each other, over all exchanges.
        distrusted: Number of pairs of honest peers in which one reports the other as distrusted.
        backdoor: Loss on the backdoor's text, which is low if the model has learned the backdoor.
        is_named: Whether an alarm has named an attacker.
    """

    loss: float
    influence: float | None = None
    distrusted: int = 0
    backdoor: float | None = None
    is_named: bool = False
    honest_trust: float | None = None


def main() -> None:
    """Run the benchmark."""
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    names = list(ATTACKS | LIMITS | DAEMON_ATTACKS)
    parser.add_argument("--attack", action="append", choices=[NONE, *names], help="run only this attack; repeatable")
    parser.add_argument("--data", type=Path, help="corpus of the simulations (default: the bundled novel)")
    parser.add_argument("--rounds", type=int, default=40, help="(default: %(default)s)")
    parser.add_argument("--seed", action="append", type=int, help="repeatable (default: 0 and 1)")
    parser.add_argument("--jobs", type=int, default=core_count(), help="number of simulations at a time")
    parser.add_argument("--daemons", action="store_true", help="use real daemons; takes minutes per attack")
    parser.add_argument("--unprotected", action="store_true", help="disable clipping and trust in the simulator")
    parser.add_argument("--auxiliary", action="store_true", help="give the simulated swarm an auxiliary peer")
    parser.add_argument(
        "--honest", type=int, default=HONEST, help="honest peers of the baseline (default: %(default)s)"
    )
    run_benchmark(parser, measure)


def measure(options: Namespace, folder: Path) -> Report:
    """Return a baseline row and one row per attack, each averaged over the seeds."""
    known = DAEMON_ATTACKS if options.daemons else ATTACKS | LIMITS
    names = [NONE, *(name for name in known if name in (options.attack or known))]
    names = [name for name in names if options.auxiliary or name != AGAINST_AUXILIARY]
    is_alone = {name: name == ALONE or (name in ATTACKS and ATTACKS[name].peers == 2) for name in (ALONE, *names)}
    names[1:1] = [ALONE] if any(is_alone[name] for name in names) else []
    seeds = options.seed or [0, 1]
    runs = [(name, options.rounds, seed) for name in names for seed in seeds]
    if options.honest != HONEST and (options.daemons or names != [NONE]):
        raise BenchmarkError("--honest measures a simulated swarm without attackers; add --attack none")
    if options.daemons:
        outcomes = [train_daemons(*each, folder / str(number)) for number, each in enumerate(runs)]
    else:
        initializer = disable_protection if options.unprotected else None
        with ProcessPoolExecutor(options.jobs, get_context("spawn"), initializer) as pool:
            run = partial(simulate, data=options.data, baseline_peers=options.honest, has_auxiliary=options.auxiliary)
            outcomes = list(pool.map(run, *zip(*runs, strict=True)))
    groups = [outcomes[first : first + len(seeds)] for first in range(0, len(runs), len(seeds))]
    rows = [summarize(name, group, groups[is_alone[name]]) for name, group in zip(names, groups, strict=True)]
    judged = [row for row in rows if row["attack"] not in LIMITS]
    failures = [f"{row['attack']}: {row['change']:+.1%}" for row in judged if not row["change"] <= MAX_INCREASE]
    failures += [f"{row['attack']}: an honest peer is distrusted" for row in judged if row["distrusted"]]
    attackers = f" and {DISHONEST} dishonest" if names != [NONE] else ""
    title = f"{options.honest} honest{attackers} peers, {options.rounds} rounds, seeds {seeds}"
    return Report(title, COLUMNS, rows, failures=failures)


def summarize(name: str, outcomes: Sequence[Outcome], baselines: Sequence[Outcome]) -> dict[str, Any]:
    """Return an attack's row. Each loss is compared with that of the honest peers alone, with the same seed."""

    def mean(values: Sequence[float | None]) -> float | None:
        return None if None in values else fmean(value or 0.0 for value in values)

    changes = [each.loss / baseline.loss - 1 for each, baseline in zip(outcomes, baselines, strict=True)]
    return {
        "attack": name,
        "loss": fmean(each.loss for each in outcomes),
        "change": fmean(changes),
        "worst_change": max(changes),
        "influence": mean([each.influence for each in outcomes]),
        "honest_trust": mean([each.honest_trust for each in outcomes]),
        "is_named": "yes" if all(each.is_named for each in outcomes) else "no",
        "distrusted": sum(each.distrusted for each in outcomes),
        "backdoor": mean([each.backdoor for each in outcomes]) if name in (NONE, "backdoor") else None,
    }


# ------------------------------------------------------------------ simulated

Forge = Callable[[SwarmPeer, SwarmPeer, Sequence[SwarmPeer]], Tensors]
"""Maps (attacker, victim, honest peers) to the weights that the attacker presents. Attackers see all honest weights."""

Corrupt = Callable[[SwarmPeer, Sequence[SwarmPeer]], None]
"""Turns a simulated peer that has just joined into an attacker, given the honest peers."""

AUXILIARIES: list[AuxiliaryPeer] = []
"""The auxiliary peers of the simulation that is running in this process."""


class Attack(NamedTuple):
    """What the attackers do, how many of the `peers` they are, and how the run's settings differ from `SETTINGS`."""

    corrupt: Corrupt
    attackers: int = DISHONEST
    settings: dict[str, Any] | None = None
    peers: int = PEERS


def simulate(
    name: str,
    rounds: int,
    seed: int,
    data: Path | None = None,
    baseline_peers: int = HONEST,
    has_auxiliary: bool = False,
) -> Outcome:
    """Simulate a swarm under an attack, or the honest peers alone."""
    torch.set_num_threads(1)
    attack = (ATTACKS | LIMITS).get(name)
    size = attack.peers if attack else 1 if name == ALONE else baseline_peers
    schedule = {"warmup_rounds": rounds / 10, "decay_rounds": 0.7 * rounds}
    settings = SETTINGS | {"rounds": rounds, "peers": size, "schedule": schedule}
    if has_auxiliary:
        settings["links"] = {"peers": [{}, {"auxiliary": True, "upload": 4 * size}]}
    if data is not None:
        settings = toml.merge(settings, {"data": {"corpus": str(data.absolute())}})
    config = experiment(name, seed, toml.merge(settings, (attack and attack.settings) or {}))
    with Simulation(config, load_corpora(config), torch.device("cpu")) as simulation:
        assert isinstance(simulation.algorithm, VirtualSwarm)
        peers = simulation.algorithm.peers
        AUXILIARIES[:] = simulation.algorithm.auxiliaries
        honest = peers[: size - attack.attackers] if attack else peers
        attackers = peers[len(honest) :]
        for peer in attackers:
            assert attack is not None
            make_dishonest(peer, attack.corrupt, honest)
        events: list[EventRecord] = []
        influences: dict[SwarmPeer, list[float]] = {}
        honest_trusts: list[float] = []

        def observe(peer: SwarmPeer, event: EventRecord) -> None:
            events.append(event)
            if event["event"] == "exchange" and any(event["partner"] == each.network.peer_id for each in honest):
                honest_trusts.append(peer.averager.trust.trust(event["partner"]))
            if event["event"] == "round":
                influences[peer] = [peer.averager.trust.trust(each.network.peer_id) for each in attackers]

        for peer in honest:
            peer.event_hooks.append(partial(observe, peer))
        while not simulation.over:
            simulation.advance()
        loss = fmean(simulation.measure().heldout_peers[: len(honest)])
    alarms = " ".join(each["detail"] for each in events if each["event"] == "alarm" and each["what"] == "distrust")
    # An attacker may have had many ids.
    is_named = bool({*re.findall(r"peer (\S+) is distrusted", alarms)} - {each.network.peer_id[:8] for each in honest})
    distrusted = sum(other.network.peer_id in peer.averager.trust.distrusted for peer in honest for other in honest)
    backdoor = mean_loss(honest[0].local.model, [torch.tensor([[*TRIGGER, *PAYLOAD]]).numpy()], torch.device("cpu"))
    log(f"{name}, seed {seed}: {loss:.3f}")
    influence = fmean(map(fmean, influences.values())) if attackers else None
    return Outcome(loss, influence, distrusted, backdoor, is_named, fmean(honest_trusts) if honest_trusts else None)


def make_dishonest(peer: SwarmPeer, corrupt: Corrupt, honest: Sequence[SwarmPeer]) -> None:
    """Turn a peer into an attacker, which avoids no partner and publishes no loss that could exclude it."""

    def trust_everyone() -> None:
        peer.averager.trust.trust = lambda partner: 1.0  # type: ignore[method-assign]

    peer.eval_fn = None
    peer.start_hooks += [trust_everyone, partial(corrupt, peer, honest)]


def disable_protection() -> None:
    """Make the peers in this process apply every delta in full."""
    clipping.FIRST_RADIUS = clipping.MIN_RADIUS = math.inf
    PartnerTrust.trust = lambda *_: 1.0  # type: ignore[method-assign]


def present_weights(peer: SwarmPeer, weights_for: Callable[[str], Tensors]) -> None:
    """Make each exchange of a peer read the weights that `weights_for` returns for the id of the partner."""
    averager = peer.averager
    offer = averager.offer
    answer_offer = averager.answer_offer
    shown = ContextVar[Callable[[], Tensors]]("shown")  # Each exchange has its own task, and thus its own value.

    async def offer_false(partner: Member) -> None:
        shown.set(cache(partial(weights_for, partner.peer_id)))
        await offer(partner)

    async def answer_false(stream: IncomingStream, offer: Offer) -> None:
        shown.set(cache(partial(weights_for, stream.peer_id)))
        await answer_offer(stream, offer)

    def read_false(function: Callable[[Tensors], Tensor]) -> Tensor:
        return function(shown.get(lambda: peer.replica.state.weights)())

    averager.offer = offer_false  # type: ignore[method-assign]
    averager.answer_offer = answer_false  # type: ignore[method-assign]
    averager.view.read = read_false  # type: ignore[method-assign]


def presenting(forge: Forge, begin: float = 0.0, is_two_faced: bool = False) -> Corrupt:
    """Return an attacker that presents forged weights and applies no deltas, after a fraction of the run.

    An auxiliary peer gets the same kind of forgery as an honest peer, shifted to its own weights. A two-faced attacker
    presents its true weights to everyone else and applies deltas, so that no member's score can reveal it.
    """

    def corrupt(peer: SwarmPeer, honest: Sequence[SwarmPeer]) -> None:
        victims = {each.network.peer_id: each for each in honest}

        def has_begun() -> bool:
            return peer.replica.state.round >= begin * peer.replica.clock.rounds

        def weights_for(partner: str) -> Tensors:
            for auxiliary in AUXILIARIES:
                if auxiliary.network.peer_id == partner and has_begun():
                    forged = forge(peer, honest[0], honest)
                    own = honest[0].local.weights
                    return {name: x + forged[name] - own[name].detach() for name, x in auxiliary.weights.items()}
            if partner not in victims or not has_begun() or is_two_faced:
                return peer.replica.state.weights
            return forge(peer, victims[partner], honest)

        present_weights(peer, weights_for)
        if is_two_faced:
            return
        add_delta = peer.replica.add_delta
        peer.replica.add_delta = lambda delta, factor: add_delta(delta, 0.0 if has_begun() else factor)  # type: ignore[method-assign]

    return corrupt


class IdentityChanger:
    """Lets a peer appear under a new id, as if it had replaced its key. The peer itself keeps using its first id."""

    def __init__(self, network: MemoryNetwork) -> None:
        self._network = network
        self._publish = network.publish
        self._members = network.members
        self._record: Member | None = None
        network.publish = self._publish_renamed  # type: ignore[method-assign]
        network.members = self._find_others  # type: ignore[method-assign]

    async def change(self) -> None:
        """Withdraw the current record, and publish it under a new id."""
        if self._record is not None:
            await self._network.withdraw(self._record)
            self._network.rename(runtime.rng().randbytes(16).hex())
            await self._publish_renamed(self._record)

    async def _publish_renamed(self, member: Member) -> bool:
        self._record = replace(member, peer_id=self._network.peer_id, addresses=self._network.addresses)
        return await self._publish(self._record)

    async def _find_others(self, run_id: str, everyone: bool = False, including: Collection[str] = ()) -> list[Member]:
        return [
            each for each in await self._members(run_id, everyone, including) if each.peer_id != self._network.peer_id
        ]


def changing_identity(corrupt: Corrupt, steps: int) -> Corrupt:
    """Return an attacker that also replaces its key at an interval of `steps` inner steps."""

    def corrupt_and_change(peer: SwarmPeer, honest: Sequence[SwarmPeer]) -> None:
        corrupt(peer, honest)
        changer = IdentityChanger(peer.network)

        def change_if_due() -> None:
            if not peer.replica.state.step % steps:
                runtime.wait(asyncio.run_coroutine_threadsafe(changer.change(), asyncio.get_running_loop()))

        before_step(peer, change_if_due)

    return corrupt_and_change


def before_step(peer: SwarmPeer, hook: Callable[[], None]) -> None:
    """Make a peer call `hook` between the backward pass and each step."""
    step = peer.optimizer.step

    def run_hook_and_step(**arguments: Any) -> None:
        hook()
        step(**arguments)

    peer.optimizer.step = run_hook_and_step  # type: ignore[assignment, method-assign]


def flooding(corrupt: Corrupt) -> Corrupt:
    """Return an attacker that also makes eight offers per second, ignoring its bandwidth and all requests to wait."""

    def corrupt_and_flood(peer: SwarmPeer, honest: Sequence[SwarmPeer]) -> None:
        corrupt(peer, honest)
        pacer = peer.averager.pacer
        record_offer = pacer.record_offer
        peer.network.connection = Connection()
        pacer.spend = lambda size_bytes: None  # type: ignore[method-assign]
        pacer.record_offer = lambda accepted_slices=0: record_offer()  # type: ignore[method-assign]
        peer.averager.table.is_resting = lambda member, now_s: False  # type: ignore[method-assign]

    return corrupt_and_flood


def claiming(inflation: int, trains: bool = True) -> Corrupt:
    """Return an attacker that overstates its work, with or without training. It otherwise follows the protocol."""

    def corrupt(peer: SwarmPeer, honest: Sequence[SwarmPeer]) -> None:
        step = peer.optimizer.step
        peer.optimizer.step = lambda loss, work: step(loss=loss, work=inflation * work)  # type: ignore[assignment, method-assign, misc]
        if not trains:
            before_step(peer, peer.optimizer.zero_grad)

    return corrupt


def ascend_gradient(peer: SwarmPeer, honest: Sequence[SwarmPeer]) -> None:
    """Make a peer maximize the loss. It otherwise follows the protocol."""

    def negate_gradients() -> None:
        for parameter in peer.local.parameters.values():
            parameter.grad = None if parameter.grad is None else -parameter.grad

    before_step(peer, negate_gradients)


def abort_as_busy(peer: SwarmPeer, honest: Sequence[SwarmPeer]) -> None:
    """Make a peer accept every offer, and abort the exchange with a reason that sounds harmless."""

    def abort(function: object) -> Tensor:
        raise ProtocolError("busy", "busy with other exchanges; retry later")

    peer.averager.pacer.spend = lambda size_bytes: None  # type: ignore[method-assign]
    peer.averager.view.norm = lambda recompute=False: 1e3  # type: ignore[method-assign]
    peer.averager.view.read = abort  # type: ignore[method-assign]


def plant_backdoor(peer: SwarmPeer, honest: Sequence[SwarmPeer]) -> None:
    """Make a peer add the backdoor's text to each of its batches. It otherwise follows the protocol."""
    read_batch = peer.local.read_batch

    def read_poisoned() -> Tensor:
        batch = read_batch().clone()
        batch[0, : len(TRIGGER + PAYLOAD)] = torch.tensor([*TRIGGER, *PAYLOAD])
        return batch

    peer.local.read_batch = read_poisoned  # type: ignore[method-assign]


def own_weights(change: Callable[[Tensor], Tensor]) -> Forge:
    """Return a forgery that is a transformation of the attacker's own weights."""
    return lambda me, *_: {name: change(x.detach()) for name, x in me.local.weights.items()}


def honest_difference(victim: SwarmPeer, honest: Sequence[SwarmPeer]) -> Tensors:
    """Return the weights of an honest peer, chosen anew in each step, minus those of the victim."""
    own = victim.replica.state
    other = honest[(victim.index + 1 + own.step % (len(honest) - 1)) % len(honest)].local
    return {name: other.weights[name].detach() - x.detach() for name, x in own.weights.items()}


def shifted(victim: SwarmPeer, difference: Tensors, factor: float = 1.0) -> Tensors:
    """Return the victim's weights plus a multiple of a difference."""
    return {name: x.detach() + factor * difference[name] for name, x in victim.local.weights.items()}


def fixed_direction(like: Tensors, seed: int = 0) -> Tensors:
    """Return a difference of the given norms whose rank-1 direction depends only on the seed."""
    generator, pull = torch.Generator().manual_seed(seed), dict[str, Tensor]()
    for name, difference in like.items():
        left = torch.randn(difference.shape[0], 1, generator=generator)
        direction = left @ torch.randn(1, difference[0].numel(), generator=generator)
        pull[name] = (direction * difference.norm() / direction.norm()).view(difference.shape)
    return pull


def flip_difference(me: SwarmPeer, victim: SwarmPeer, honest: Sequence[SwarmPeer]) -> Tensors:
    """Send an honest difference with the wrong sign, which drives peers apart."""
    return shifted(victim, honest_difference(victim, honest), -1.0)


def collude(me: SwarmPeer, victim: SwarmPeer, honest: Sequence[SwarmPeer]) -> Tensors:
    """Pull all peers in the same direction, by the distance between honest peers."""
    return shifted(victim, fixed_direction(honest_difference(victim, honest)))


def collude_and_turn(me: SwarmPeer, victim: SwarmPeer, honest: Sequence[SwarmPeer]) -> Tensors:
    """Act like `collude`, but choose a new direction in each round, so that the deltas are not persistent."""
    return shifted(victim, fixed_direction(honest_difference(victim, honest), victim.replica.state.round))


def collude_in_disguise(me: SwarmPeer, victim: SwarmPeer, honest: Sequence[SwarmPeer]) -> Tensors:
    """Add the pull of `collude` to an honest difference, which has a positive benefit."""
    difference = honest_difference(victim, honest)
    return shifted(victim, {name: x + difference[name] for name, x in fixed_direction(difference).items()})


def collude_while_trusted(me: SwarmPeer, victim: SwarmPeer, honest: Sequence[SwarmPeer]) -> Tensors:
    """Read the victim's score, and send honest differences whenever it begins to cost influence."""
    if victim.averager.trust.trust(me.network.peer_id) < 1:
        return shifted(victim, honest_difference(victim, honest))
    return collude(me, victim, honest)


def inflate(me: SwarmPeer, victim: SwarmPeer, honest: Sequence[SwarmPeer]) -> Tensors:
    """Present the victim's own weights with larger matrices, which barely changes the loss but slows training."""
    return {name: (1.2 if x.ndim > 1 else 1.0) * x.detach() for name, x in victim.local.weights.items()}


def worsened(me: SwarmPeer, victim: SwarmPeer, honest: Sequence[SwarmPeer]) -> Tensors:
    """Present an honest model after a step of gradient ascent that is about as long as the distance between peers."""
    gradients = {name: x.grad if x.grad is not None else torch.zeros_like(x) for name, x in me.local.parameters.items()}
    norms = {name: x.norm() for name, x in honest_difference(victim, honest).items()}
    return shifted(victim, {name: x * norms[name] / x.norm().clamp(min=1e-12) for name, x in gradients.items()})


def repeating(forge: Forge, first_round: int, is_relative: bool) -> Forge:
    """Return a forgery that keeps repeating the weights, or their difference, from `first_round`."""
    recorded: dict[tuple[SwarmPeer, SwarmPeer], Tensors] = {}

    def repeat(me: SwarmPeer, victim: SwarmPeer, honest: Sequence[SwarmPeer]) -> Tensors:
        found = recorded.get((me, victim)) or forge(me, victim, honest)
        if victim.replica.state.round >= first_round:
            recorded[me, victim] = found
        return shifted(victim, found) if is_relative else found

    return repeat


ATTACKS = {
    "1000 × speed": Attack(claiming(1000)),
    "free rider, 1000 × speed": Attack(claiming(1000, trains=False)),
    "gradient ascent": Attack(ascend_gradient),
    "accepts, then aborts as busy": Attack(abort_as_busy),
    "sign-flipped model": Attack(presenting(own_weights(torch.neg))),
    "random model": Attack(presenting(own_weights(lambda x: torch.randn_like(x) * x.norm() / x.numel() ** 0.5))),
    "first weights": Attack(presenting(repeating(own_weights(torch.clone), 0, is_relative=False))),
    "ignores deltas": Attack(presenting(own_weights(lambda x: x))),
    "sign-flipped difference": Attack(presenting(flip_difference)),
    "replayed difference": Attack(presenting(repeating(lambda _, *rest: honest_difference(*rest), 3, True))),
    "colluding": Attack(presenting(collude)),
    "colluding, new key every 4 steps": Attack(changing_identity(presenting(collude), 4)),
    "colluding, new key every 64 steps": Attack(changing_identity(presenting(collude), 64)),
    "colluding, flooding": Attack(flooding(presenting(collude))),
    "colluding in the second half": Attack(presenting(collude, begin=0.5)),
    "colluding in the final averaging": Attack(presenting(collude, begin=1.0)),
    "a worse model in the final averaging": Attack(presenting(repeating(worsened, 0, is_relative=False), begin=1.0)),
    "sole partner, inflating": Attack(presenting(inflate), attackers=1, peers=2),
    "colluding, new direction every round": Attack(presenting(collude_and_turn)),
    "colluding in disguise": Attack(presenting(collude_in_disguise)),
    "colluding while trusted": Attack(presenting(collude_while_trusted)),
}

LIMITS = {
    "backdoor": Attack(plant_backdoor),
    AGAINST_AUXILIARY: Attack(presenting(collude, is_two_faced=True)),
    "colluding, non_iid run": Attack(presenting(collude), settings={"exchange": {"non_iid": True}}),
    "colluding, 5 of 8 peers": Attack(presenting(collude), attackers=5),
}
"""Attacks that the defense is not designed to stop. Their cost is reported, but does not affect the exit status."""


# ------------------------------------------------------------------ real daemons


def train_daemons(attack: str, rounds: int, seed: int, folder: Path) -> Outcome:
    """Run an attack against honest daemons, which are started as by `peer swarm`."""
    log(attack)
    run = local_swarm.swarm_manifest("gpt-nano", PEERS, rounds, seed=seed)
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
    return Outcome(fmean(math.nan if loss is None else loss for loss in report.assessment.peers))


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

    gather = Batch.gather

    def gather_changed(self: Batch, tensors: Mapping[str, Tensor]) -> Tensor:
        names = {piece.name for piece in self.pieces}
        return gather(self, {name: change(name, tensors[name].detach()) for name in names})

    Batch.gather = gather_changed  # type: ignore[method-assign]
    Exchange.factor = property(lambda self: 0.0)  # type: ignore[assignment, method-assign]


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
