"""Derives the plan of a history from its seed."""

import math
import random
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Literal

from peer.net.memory_network import Connection
from peer.run.definition import ExchangeConfig, Run
from tests.histories.faults import (
    KINDS,
    Amend,
    Crash,
    DhtCut,
    Export,
    Fault,
    Leave,
    LostDisk,
    Partition,
    Pause,
    RobustExport,
    Sleep,
    SlowConnection,
    StreamCut,
)
from tests.histories.intruder import LIES, Intrusion
from tests.histories.task import NetworkTask, Task

NAMES = ("ann", "ben", "cat", "dan", "eve", "fay", "gus", "hal")

MAX_SPEED_RATIO = 1000

QUICK_STEP = 0.05
"""Duration of the quick steps of a burst, relative to the mean."""

NETWORK_SEEDS = range(7000, 100_000, 20)
"""In these histories, exactly three peers train a neural network for long enough to judge each other."""

FIRST_DISHONEST_SEED = 100_000
"""The histories from this seed on have a dishonest member."""

FIRST_LARGE_SEED = 200_000
"""The histories from this seed on have 20 to 60 peers."""

FIRST_AUXILIARY_SEED = 300_000
"""The histories from this seed on are small again, and have auxiliary peers. In every other one, one of these lies."""


@dataclass(frozen=True)
class PeerPlan:
    """One peer's machine and script.

    Attributes:
        start_s: When the script is first started.
        step_s: Duration of an inner step.
        max_steps: Number of steps after which the loop ends, even if the run has not.
        serve: See `peer.SwarmConfig`.
        max_job_s: See `VirtualProcess`.
        clock_error_s: How far the system clock is ahead. The DHT's time is right.
        is_dialable: Whether other peers can open streams to this one.
        uses_link: Whether the peer joins with the organizer's link, and so waits for the swarm.
        batch: The work in one step.
        eval_s: Duration of an evaluation.
        ends_run: Whether the script calls `Optimizer.end_run` after `max_steps`, as it does for early stopping.
        burst: Number of steps of which the last takes most of the time, as in reinforcement learning.
    """

    name: str
    start_s: float
    step_s: float
    max_steps: int | None
    serve: bool
    max_job_s: float
    connection: Connection
    clock_error_s: float = 0.0
    is_dialable: bool = True
    uses_link: bool = False
    batch: int = 1
    eval_s: float = 0.0
    ends_run: bool = False
    burst: int = 1

    def duration_s(self, step: int) -> float:
        """Return the duration of a step. Its mean is `step_s`."""
        is_long = step % self.burst == self.burst - 1
        return self.step_s * (QUICK_STEP + is_long * (1 - QUICK_STEP) * self.burst)

    @property
    def speed(self) -> float:
        """The work per second."""
        return self.batch / self.step_s


@dataclass(frozen=True)
class Plan:
    """Everything that determines a history. If the run has an organizer, it is the first peer.

    Attributes:
        round_s: Typical duration of a round.
        validation: Whether the peers have no `eval_fn`, one on their own data, or one on the same data.
        share_frozen: See `peer.Optimizer`.
        momentum: Momentum of the inner optimizer, which has no state if this is 0.
        auxiliaries: The machines of the honest auxiliary peers. In a fault, they are numbered after `peers`.
        intruders: The machines of the dishonest members, which an `Intrusion` starts.
        appoints_intruders: Whether those are auxiliary peers.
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
    momentum: float = 0.0
    auxiliaries: tuple[PeerPlan, ...] = ()
    intruders: tuple[PeerPlan, ...] = ()
    appoints_intruders: bool = False

    @property
    def machines(self) -> tuple[PeerPlan, ...]:
        """All machines, in the order of their indices."""
        return (*self.peers, *self.auxiliaries, *self.intruders)

    @property
    def sweep_s(self) -> float:
        """The planned duration of a sweep. Deltas are applied only between steps."""
        longest_s = max(each.duration_s(each.burst - 1) for each in self.peers)
        return max(self.round_s * len(self.task.averaged) / self.run.exchange.per_round, longest_s)

    @property
    def is_honest(self) -> bool:
        """Whether there is no intruder."""
        return not self.intruders

    @property
    def has_other_bases(self) -> bool:
        """Whether the peers have different frozen tensors that they do not share, so that they can never agree."""
        return self.task.has_frozen and not self.task.same_init and not self.share_frozen


def generate(seed: int) -> Plan:
    """Return the plan for a seed. Most plans are small, because a small history is cheap and easy to read."""
    if seed in NETWORK_SEEDS:
        return _draw_network_plan(random.Random(seed), seed)
    plan = _draw_schedule(seed)
    if plan.is_honest:
        plan = _vary_hardware(random.Random(f"hardware {seed}"), plan)
    return _vary_scripts(random.Random(f"scripts {seed}"), plan)


def draw_batches(rng: random.Random, steps_s: Sequence[float]) -> list[int]:
    """Return a batch size for each peer, such that their speeds differ by up to `MAX_SPEED_RATIO`."""
    ratio = rng.choice((1, 1, 10, 100, MAX_SPEED_RATIO, MAX_SPEED_RATIO))
    exponents = [0.0, 1.0, *(rng.random() for _ in steps_s[2:])]
    rng.shuffle(exponents)
    slowest_s = max(steps_s)
    return [max(1, int(ratio**each * step_s / slowest_s)) for each, step_s in zip(exponents, steps_s, strict=True)]


def _vary_hardware(rng: random.Random, plan: Plan) -> Plan:
    """Add unequal batches, steps and evaluations that outlast a round, and the loss of only streams or only the DHT."""
    run = plan.run
    peers = list(plan.peers)
    for index, each in enumerate(peers):
        long_s = round(rng.uniform(1.1, 2.5) * plan.round_s, 2)
        step_s = long_s if run.round_seconds and rng.random() < 0.2 / len(peers) else each.step_s
        peers[index] = replace(each, step_s=step_s, eval_s=long_s if rng.random() < 0.2 / len(peers) else 0.0)
    batches = draw_batches(rng, [each.step_s for each in peers])
    peers = [replace(each, batch=batch) for each, batch in zip(peers, batches, strict=True)]
    if run.tokens:
        old, new = (sum(each.speed for each in group if each.start_s < plan.round_s) for group in (plan.peers, peers))
        run = replace(run, tokens=math.ceil(run.tokens * (new / old)))
    kinds = [kind for kind in (StreamCut, DhtCut) if rng.random() < 0.15]
    cuts = [_draw_fault(rng, kind, len(peers), plan.round_s * run.rounds) for kind in kinds]
    return replace(plan, run=run, peers=tuple(peers), faults=(*plan.faults, *cuts))


def _vary_scripts(rng: random.Random, plan: Plan) -> Plan:
    """Add large buffers, steps of uneven length, a friend with other data, and early stopping."""
    peers = tuple(replace(each, burst=rng.choice((3, 4))) if rng.random() < 0.15 else each for each in plan.peers)
    is_mixed = plan.run.exchange.non_iid and rng.random() < 0.5
    task = replace(plan.task, variance=rng.choice((0.0, 0.0, 0.0, 1e4)))
    if is_mixed:
        task = replace(task, heterogeneity=0.1, friend=rng.randrange(len(peers)))
    if plan.is_honest and rng.random() < 0.15:
        index = rng.choice((0, rng.randrange(len(peers))))
        steps = rng.randint(1, max(1, int(plan.round_s * plan.run.rounds / peers[index].step_s)))
        peers = (*peers[:index], replace(peers[index], max_steps=steps, ends_run=True), *peers[index + 1 :])
    return replace(plan, peers=peers, task=task)


def _draw_schedule(seed: int) -> Plan:
    rng = random.Random(seed)
    if seed >= FIRST_AUXILIARY_SEED:
        return _add_auxiliaries(rng, seed)
    if seed >= FIRST_LARGE_SEED:
        return _vary_peers(rng, _draw_large_plan(rng, seed))
    if seed >= FIRST_DISHONEST_SEED:
        return _vary_peers(rng, _add_intruders(rng, _draw_plan(rng, seed, rng.choice((2, 2, 3, 4)))))
    return _vary_peers(rng, generate_plain(seed))


def generate_plain(seed: int) -> Plan:
    """Return the plan of a small, honest swarm whose clocks are right and whose optimizer has no state."""
    rng = random.Random(seed)
    (count,) = rng.choices(range(2, 9), weights=(36, 44, 13, 3, 2, 1, 1))
    return _draw_plan(rng, seed, count)


def _vary_peers(rng: random.Random, plan: Plan) -> Plan:
    """Add wrong clocks, join links, momentum and the loss of the organizer's disk."""
    peers = [replace(each, clock_error_s=rng.choice((0.0, 0.0, 0.0, -3600.0, 45.0, 86_400.0))) for each in plan.peers]
    faults = list(plan.faults)
    faults += [RobustExport(0, each.at_s, 0.0) for each in plan.faults if type(each) is Export]
    if plan.has_organizer:
        peers[1:] = [replace(each, uses_link=rng.random() < 0.5) for each in peers[1:]]
    if not plan.is_honest:  # A start that is signed too early bounds nothing.
        peers[0] = replace(peers[0], clock_error_s=0.0)
    elif plan.has_organizer and rng.random() < 0.15:
        faults.append(_draw_fault(rng, LostDisk, 1, plan.round_s * plan.run.rounds))
    faults.sort(key=lambda fault: fault.at_s)
    return replace(plan, peers=tuple(peers), faults=tuple(faults), momentum=rng.choice((0.0, 0.5, 0.5)))


def _add_auxiliaries(rng: random.Random, seed: int) -> Plan:
    """Return a plan with auxiliary peers that start at any time and fail in any way, and perhaps a dishonest one."""
    is_dishonest = seed % 2
    plan = replace(generate_plain(seed), has_organizer=True)
    if is_dishonest:
        plan = replace(_add_intruders(rng, plan), appoints_intruders=True)
    plan = _vary_peers(rng, plan)
    run_s = plan.round_s * plan.run.rounds
    auxiliaries = [
        replace(_draw_peer(rng, name, plan.run.rounds, plan.round_s, 1, False), max_steps=None, serve=True)
        for name in ("aux", "bux")[: rng.choice((0, 1) if is_dishonest else (1, 1, 2))]
    ]
    faults = list(plan.faults)
    faults += [
        replace(_draw_fault(rng, kind, 1, run_s), peer=len(plan.peers) + rng.randrange(len(auxiliaries)))
        for kind in rng.choices((Leave, Crash, Pause, Sleep, SlowConnection), k=len(auxiliaries) * rng.randint(0, 2))
    ]
    return replace(plan, auxiliaries=tuple(auxiliaries), faults=tuple(sorted(faults, key=lambda fault: fault.at_s)))


def _add_intruders(rng: random.Random, plan: Plan, count: int = 1) -> Plan:
    """Add intruders, who may stay until after the end of the run. The organizer suffers no faults of its own."""
    run = plan.run
    run_s = plan.round_s * run.rounds / (2 if run.tokens else 1)
    duration_s = rng.choice((rng.uniform(0.2, 0.6) * run_s, run_s + 60.0))
    intrusion = Intrusion(0, round(rng.uniform(0.0, run_s / 2), 2), round(duration_s), LIES[plan.seed % len(LIES)])
    faults = [each for each in plan.faults if each.peer and not isinstance(each, Partition)]
    faults += [replace(each, group=(each.peer,)) for each in plan.faults if each.peer and isinstance(each, Partition)]
    max_speed = rng.choice((None, 2 * max(each.speed for each in plan.peers)))
    template = replace(plan.peers[0], max_steps=None, serve=True)
    return replace(
        plan,
        run=replace(run, exchange=replace(run.exchange, max_speed=max_speed)),
        has_organizer=True,
        task=replace(plan.task, same_init=True),
        peers=(replace(plan.peers[0], max_steps=None), *plan.peers[1:]),
        intruders=tuple(replace(template, name=f"liar{index}-") for index in range(count)),
        faults=(intrusion, *faults),
    )


def _draw_large_plan(rng: random.Random, seed: int) -> Plan:
    """Return a swarm of which a third cannot be dialed, with one of four things that such a swarm has to survive."""
    count = rng.randint(20, 60)
    rounds, round_s, steps = 4, 40.0, 4
    run_s = rounds * round_s
    peers = tuple(
        replace(
            _draw_peer(rng, f"p{index}-", rounds, round_s, steps, False),
            max_steps=None,
            serve=False,
            is_dialable=bool(index % 3 - 1),
        )
        for index in range(count)
    )
    exchange = ExchangeConfig(per_round=3, codec="none", max_lag=2)
    run = Run("history", rounds=rounds, round_seconds=round_s, exchange=exchange)
    task = Task(seed, count, 1, 1, 1.0, 1.0, 0.0, same_init=True, has_frozen=False)
    faults = [_draw_fault(rng, kind, count, run_s) for kind in rng.choices((Leave, Crash, Pause, Sleep), k=count // 8)]
    faults = [replace(each, peer=max(1, each.peer)) for each in faults]
    faults.append(RobustExport(0, round(rng.uniform(round_s, run_s), 2), 0.0))
    plan = Plan(seed, run, round_s, True, rng.choice(("none", "shared")), True, task, peers, ())
    match seed % 4:
        case 0:
            group = tuple(sorted(rng.sample(range(count), round(count * rng.uniform(0.3, 0.5)))))
            faults.append(Partition(group[0], round(rng.uniform(1.5, 3.0) * round_s, 2), 600.0, group))
        case 1:
            faults.append(Amend(0, round(rng.uniform(2.0, 3.5) * round_s, 2), 0.0, "rollback", 2))
        case 2:
            return _add_intruders(rng, replace(plan, faults=tuple(faults)), count // 8)
        case 3:
            faults += [Crash(peer, rng.uniform(0.5, 1.5) * round_s, math.inf) for peer in range(2, count, 3)]
    return replace(plan, faults=tuple(faults))


def _draw_network_plan(rng: random.Random, seed: int) -> Plan:
    """Return a swarm of three with the default exchanges. In half of them, the peers are equally fast."""
    rounds, round_s, steps = 10, 20.0, 10
    is_unequal = rng.random() < 0.5
    peers = tuple(_draw_peer(rng, name, rounds, round_s, steps, is_unequal) for name in NAMES[:3])
    has_organizer = rng.random() < 0.5
    kinds = [kind for kind in KINDS if has_organizer or not kind.needs_organizer]
    chosen = rng.choices(kinds, [kind.weight for kind in kinds], k=rng.choice((0, 1, 2)))
    plan = Plan(
        seed=seed,
        run=Run("history", rounds=rounds, round_seconds=round_s),
        round_s=round_s,
        has_organizer=has_organizer,
        validation=rng.choice(("none", "shared")),
        share_frozen=True,
        task=NetworkTask(seed, 3, 4, 4, 1.0, rng.choice((0.3, 1.0)), 0.0, same_init=True, has_frozen=False),
        peers=peers,
        faults=tuple(_draw_fault(rng, kind, 3, rounds * round_s) for kind in chosen),
    )
    return replace(_vary_peers(rng, plan), momentum=0.9)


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
    is_late = name not in (NAMES[0], "p0-") and rng.random() < 0.25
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
