"""Derives the plan of a history from its seed."""

from __future__ import annotations

import math
import random
from dataclasses import dataclass, replace
from typing import Literal

from peer.run import ExchangeConfig, Run
from peer.simulation.memory_network import Connection
from tests.histories.faults import KINDS, Amend, Export, Fault, Partition
from tests.histories.intruder import LIES, RELIABLE_PEERS, Intrusion
from tests.histories.task import Task

NAMES = ("ann", "ben", "cat", "dan", "eve", "fay", "gus", "hal")

FIRST_DISHONEST_SEED = 100_000
"""The histories from this seed on have a dishonest member."""


@dataclass(frozen=True)
class PeerPlan:
    """One peer's machine and script.

    Attributes:
        start_s: When the script is first started.
        step_s: Duration of an inner step.
        max_steps: Number of steps after which the loop ends, even if the run has not.
        serve: See `peer.SwarmConfig`.
        max_job_s: See `VirtualProcess`.
    """

    name: str
    start_s: float
    step_s: float
    max_steps: int | None
    serve: bool
    max_job_s: float
    connection: Connection


@dataclass(frozen=True)
class Plan:
    """Everything that determines a history. If the run has an organizer, it is the first peer.

    Attributes:
        round_s: Typical duration of a round.
        validation: Whether the peers have no `eval_fn`, one on their own data, or one on the same data.
        share_frozen: See `peer.Optimizer`.
    """

    seed: int
    run: Run
    round_s: float
    has_organizer: bool
    validation: Literal["none", "own", "shared"]
    share_frozen: bool
    task: Task
    peers: tuple[PeerPlan, ...]
    faults: tuple[Fault, ...]


def generate(seed: int) -> Plan:
    """Return the plan for a seed. Most plans are small, because a small history is cheap and easy to read."""
    rng = random.Random(seed)
    (count,) = rng.choices(range(2, 9), weights=(36, 44, 13, 3, 2, 1, 1))
    if seed >= FIRST_DISHONEST_SEED:
        count = RELIABLE_PEERS + rng.choice((1, 1, 2))
        return _add_intruder(rng, _draw_plan(rng, seed, count))
    return _draw_plan(rng, seed, count)


def _add_intruder(rng: random.Random, plan: Plan) -> Plan:
    """Add an intruder, and move all faults to the peers that are not needed to outvote it."""
    run_s = plan.round_s * plan.run.rounds / (2 if plan.run.tokens else 1)
    reliable = [replace(each, start_s=each.start_s % 3, max_steps=None) for each in plan.peers[:RELIABLE_PEERS]]
    others = [replace(each, start_s=_draw_moment(rng, run_s)) for each in plan.peers[RELIABLE_PEERS:]]
    faults: list[Fault] = [Intrusion(0, round(rng.uniform(0.0, run_s / 2), 2), 4 * run_s, LIES[plan.seed % len(LIES)])]
    for fault in plan.faults:
        victim = rng.randrange(RELIABLE_PEERS, len(plan.peers))
        if isinstance(fault, Partition):
            fault = replace(fault, group=(victim,))
        faults.append(fault if isinstance(fault, Amend | Export) else replace(fault, peer=victim))
    faults.sort(key=lambda fault: fault.at_s)
    return replace(plan, task=replace(plan.task, same_init=True), peers=(*reliable, *others), faults=tuple(faults))


def _draw_plan(rng: random.Random, seed: int, count: int) -> Plan:
    rounds = rng.choice((3, 4, 4, 6, 6, 10))
    round_s = rng.choice((5.0, 10.0, 10.0, 20.0))
    steps = rng.choice((3, 4, 6))
    is_timed = rng.random() < 0.7
    peers = tuple(_draw_peer(rng, name, rounds, round_s, steps, is_timed) for name in NAMES[:count])
    has_budget = rng.random() < 0.2
    work = sum(rounds * round_s / each.step_s for each in peers if each.start_s < round_s)
    exchange = ExchangeConfig(
        per_round=rng.choice((2, 3, 4)),
        codec="modulo" if rng.random() < 0.7 else "none",
        max_lag=rng.choice((1, 2, 5)),
        non_iid=rng.random() < 0.3,
    )
    run = Run(
        "history",
        rounds=2 * rounds if has_budget else rounds,
        round_seconds=round_s if is_timed else None,
        inner_steps=None if is_timed else steps,
        tokens=math.ceil(work) if has_budget else None,
        exchange=exchange,
    )
    has_organizer = rng.random() < 0.5
    kinds = [kind for kind in KINDS if has_organizer or not kind.needs_organizer]
    chosen = rng.choices(kinds, [kind.weight for kind in kinds], k=rng.choice((0, 1, 1, 2, 2, 2, 3, 3, 4, 6)))
    chosen += [Export] if rng.random() < 0.4 else []
    faults = [_draw_fault(rng, kind, count, rounds * round_s) for kind in chosen]
    return Plan(
        seed=seed,
        run=run,
        round_s=round_s,
        has_organizer=has_organizer,
        validation=rng.choice(("none", "own", "shared")),
        share_frozen=rng.random() < 0.7,
        task=_draw_task(rng, seed, count, exchange.non_iid),
        peers=peers,
        faults=tuple(sorted(faults, key=lambda fault: fault.at_s)),
    )


def _draw_task(rng: random.Random, seed: int, peers: int, non_iid: bool) -> Task:
    tensors = rng.choice((1, 1, 2, 2, 4))
    return Task(
        seed=seed,
        peers=peers,
        tensors=tensors,
        moving=tensors if rng.random() < 0.7 else 1,
        norm=rng.choice((0.0, 1.0, 1.0, 100.0)),
        noise=rng.choice((0.3, 1.0)),
        heterogeneity=0.4 if non_iid else 0.0,
        same_init=rng.random() < 0.7,
        has_frozen=rng.random() < 0.3,
    )


def _draw_peer(rng: random.Random, name: str, rounds: int, round_s: float, steps: int, is_timed: bool) -> PeerPlan:
    is_late = name != NAMES[0] and rng.random() < 0.25
    slowness = rng.choice((0.5, 1.0, 1.0, 2.0)) if is_timed else 1.0
    return PeerPlan(
        name=name,
        start_s=_draw_moment(rng, rounds * round_s) if is_late else round(rng.uniform(0.0, 3.0), 2),
        step_s=round(slowness * rng.uniform(0.85, 1.15) * round_s / steps, 2),
        max_steps=rng.randint(1, rounds * steps) if rng.random() < 0.1 else None,
        serve=rng.random() < 0.2,
        max_job_s=rng.choice((0.0, 0.01, 0.2)),
        connection=Connection(rng.choice((1e6, 1e8)), 1e8, rng.choice((0.001, 0.02, 0.1))),
    )


def _draw_fault(rng: random.Random, kind: type[Fault], peers: int, run_s: float) -> Fault:
    at_s = _draw_moment(rng, run_s)
    duration_s = math.exp(rng.uniform(math.log(2.0), math.log(200.0)))
    if rng.random() < kind.permanent_share:
        duration_s = math.inf
    elif rng.random() < 0.4 and at_s < run_s:
        duration_s = _draw_end(rng, run_s) + 2.0 - at_s
    return kind.draw(rng, peers, at_s, round(duration_s, 2))


def _draw_moment(rng: random.Random, run_s: float) -> float:
    """Return any moment of the run, or one around its end."""
    return round(rng.uniform(0.0, run_s) if rng.random() < 0.6 else _draw_end(rng, run_s), 2)


def _draw_end(rng: random.Random, run_s: float) -> float:
    """Return a moment at which the peers are likely to be finishing, which is when most decisions are made."""
    return run_s + rng.triangular(-1.0, 20.0, 3.0)
