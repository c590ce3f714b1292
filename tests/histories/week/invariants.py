"""What must hold in every honest week. As in the short histories, an invariant yields its cases.

Work is read from the weights (see `tests.histories.week.task`). Gossip takes time, so every comparison of two models
leaves out as much work as is recent. A peer that lacks its streams or the DHT need not share its model meanwhile.
"""

import math
from collections import Counter
from collections.abc import Callable, Iterator
from functools import lru_cache
from itertools import combinations
from statistics import median_low
from typing import NamedTuple

import numpy as np

from peer.run.definition import ExchangeConfig
from tests.histories.history import Life
from tests.histories.invariants import MAX_DIVERGENCE, Case, Violation, honest_counts_are_not_in_doubt
from tests.histories.task import Model
from tests.histories.week.scale import ROUND_S, SWEEP_ROUNDS
from tests.histories.week.world import Observations, RaisedAlarm, Reading, Sample
from tests.histories.work import Work

RECENT_ROUNDS = 2 * ExchangeConfig.max_lag
"""A model's steps are recent for this many rounds of training: `max_lag`, and as much again to reach a partner."""

FORK_ROUNDS = ExchangeConfig.max_lag + 4 * SWEEP_ROUNDS + 1
"""A model that is ahead by the work of fewer rounds, of which the last may be incomplete, can still be averaged."""

MIN_EFFICIENCY = 1 / 2
"""The final model is as good as that of an ideal swarm after this fraction of its training."""

WORSE = 0.02
"""A model is measurably worse if its loss is higher by this fraction."""

SOON_S = RECENT_ROUNDS * ROUND_S
"""Time after its arrival or its download by which a peer holds the model of the others."""

MIN_KEPT = 0.97
"""Lower bound on `Result.kept_in_time` if the run has an auxiliary peer."""

MAX_DOWNLOADS = 4
"""A peer that has received this many models in one session is judged even if it keeps downloading."""


def furthest_work_never_falls(seen: Observations) -> Iterator[Case]:
    """Work that a model has had stays in reach for as long as its holder is online, or an auxiliary peer has joined."""
    peaks: dict[tuple[Life, float], Reading] = {}
    for sample in seen.samples:
        sessions = {(each.life, each.since_s): each for each in sample.online}
        if not any(each.work.total for each in sample.online if each.life in seen.history.auxiliary_lives):
            peaks = {key: each for key, each in peaks.items() if key in sessions}
        peaks = {key: each for key, each in peaks.items() if key in sessions or each.cut_s < each.since_s}
        if peaks:
            peak = max(peaks.values(), key=_settled)
            total = max(each.work.total for each in sample.online)
            if total < _settled(peak):
                yield f"{_when(sample)} the furthest model holds {total}; {peak.life.name} had {peak.work.total}"
                peaks.clear()
            yield None
        peaks |= {key: max(each, peaks.get(key, each), key=_settled) for key, each in sessions.items()}


def peers_in_contact_share_one_model(seen: Observations) -> Iterator[Case]:
    """Soon after the downloads, each peer holds the steps of every other one.

    A peer that takes no steps may be queuing, so the downloads of the others count as its own.
    """
    for before, sample in zip(seen.samples, seen.samples[1:], strict=False):
        downloads_s = {each.life: each.downloaded_s for each in sample.online if each.downloads < MAX_DOWNLOADS}
        earlier = {each.life: each.work.steps for each in before.online}
        ready = []
        for each in sample.online:
            is_idle = each.work.steps == earlier.get(each.life)
            busy_s = max(downloads_s.values(), default=0.0) if is_idle else downloads_s.get(each.life, 0.0)
            if max(each.since_s, each.cut_s, busy_s) + SOON_S <= sample.time_s:
                ready.append(each)
        for pair in combinations(ready, 2):
            for one, other in (pair, pair[::-1]):
                if (missing := one.work.count_missing(other.work)) > _count_spreading(other.work):
                    yield f"{_when(sample)} {one.life.name} lacks {missing} of the work of {other.life.name}"
            yield None


def counts_match_the_weights(seen: Observations) -> Iterator[Case]:
    """A peer's count is within a quarter of the traced work in its weights, apart from the last few sweeps.

    A step has its tracer in one slice, so for a sweep it may be counted in the other slices without leaving a trace.
    """
    ledger = seen.task.ledger
    for index, sample in enumerate(seen.samples):
        arriving = ledger.select((index - SWEEP_ROUNDS <= ledger.periods) & (ledger.periods <= index)).steps
        for each in sample.online:
            low, high = each.work._replace(arriving=arriving).bound_count(SWEEP_ROUNDS)
            if not low <= each.counted <= high:
                yield f"{_when(sample)} {each.life.name} counts {each.counted}, but its weights hold {each.work.total}"
            yield None


def final_loss_is_near_the_ideal(seen: Observations) -> Iterator[Case]:
    """The work has not only left a trace in the final model, but has lowered its loss."""
    limit = seen.task.predict_loss(MIN_EFFICIENCY * _count_ideal_steps(seen))
    for life in seen.finishers:
        if life.model is not None:
            loss = seen.task.loss(life.model)
            yield None if loss <= limit else f"{life.name} ends with a loss of {loss:.3f}; the limit is {limit:.3f}"


def _count_ideal_steps(seen: Observations) -> float:
    """Return how many steps with the largest batch one machine needs to match an ideal swarm with the same steps.

    In that swarm, every step continues from the furthest model that is online, and n equal peers advance n^¾ times as
    fast as one, which is what the outer rule aims at. Steps without streams are wasted.
    """
    ledger = seen.task.ledger
    volunteers = seen.week.volunteers
    sizes = np.array([each.batch for each in volunteers]) / max(each.batch for each in volunteers)
    held = np.zeros(len(volunteers) + 1)
    for index, sample in enumerate(seen.samples):
        online = [each.life.peer for each in sample.online if each.cut_s < sample.time_s]
        work = sizes * np.bincount(ledger.peers[ledger.periods == index], minlength=len(volunteers))
        if training := [peer for peer in online if peer < len(volunteers) and work[peer]]:
            furthest = held[online].max() + work[training].sum() ** 0.75 * work[training].max() ** 0.25
            held[training] = held[-1] = furthest  # The last entry is the auxiliary peer, if it is ever online.
    return float(max((held[life.peer] for life in seen.finishers), default=0.0))


def finishers_succeed(seen: Observations) -> Iterator[Case]:
    """The peers that are online at the end exit with 0 and hold one model, and no script fails before.

    If a model with more work is offline, and they have been warned of it, they must not succeed.
    """
    for life in (*seen.history.lives, *seen.history.auxiliary_lives):
        if life.error is not None:
            yield f"{life.name} has failed with {life.error!r}"
    for life in seen.finishers:
        verdicts = [record["verdict"] for _, record in life.logged("stop")]
        is_outdone = life.is_warned(life.ended_s) and life.model and _is_outdone(seen, life.model)
        is_right = verdicts[-1:] == ["unconfirmed" if is_outdone else "one-model"]
        yield None if is_right else f"{life.name} ends as {verdicts[-1] if verdicts else 'still running'}"
    models = {life.name: life.model for life in seen.finishers if life.is_one_model and life.model}
    for one, other in combinations(models, 2):
        if (apart := seen.task.divergence(models[one], models[other])) > MAX_DIVERGENCE:
            yield f"{one} and {other} report one model, but are {apart:.0%} apart"


def nobody_is_refused_as_harmful(seen: Observations) -> Iterator[Case]:
    """The score hits no honest peer."""
    return seen.history.find_harm_verdicts()


def alarms_are_true(seen: Observations) -> Iterator[Case]:
    """Every alarm has a condition in `TRUTHS`, which holds when it is raised."""
    for alarm in seen.alarms:
        what = alarm.record["what"]
        is_true = what in TRUTHS and TRUTHS[what](seen, alarm)
        yield None if is_true else f"{_when(alarm.sample)} {alarm.life.name} raises '{what}': {alarm.record['detail']}"


def offline_models_are_announced(seen: Observations) -> Iterator[Case]:
    """A peer that returns while a model that is too far ahead for averaging is offline is told so within a minute."""
    for life, sample in seen.returns:
        reachable = max((each.work.total for each in sample.online), default=0)
        has_model = any(each.life is life and each.work.total and each.cut_s < each.since_s for each in sample.online)
        published = [each for each in sample.offline if each.cut_s < each.since_s]
        if has_model and (further := [each for each in published if _settled(each, FORK_ROUNDS) > reachable]):
            alarms = life.logged("alarm", what="further-model-offline")
            is_told = [record["on"] for time_s, record in alarms if time_s <= sample.time_s][-1:] == [True]
            yield None if is_told else f"{_when(sample)} {life.name} is not told of the model of {further[0].life.name}"


def no_count_is_in_doubt(seen: Observations) -> Iterator[Case]:
    """However the members come and go, no peer tells the organizer that a count has jumped."""
    return honest_counts_are_not_in_doubt(seen.history)


INVARIANTS: tuple[Callable[[Observations], Iterator[Case]], ...] = (
    furthest_work_never_falls,
    peers_in_contact_share_one_model,
    finishers_succeed,
    alarms_are_true,
    offline_models_are_announced,
    counts_match_the_weights,
    final_loss_is_near_the_ideal,
    nobody_is_refused_as_harmful,
    no_count_is_in_doubt,
)


def _is_outdone(seen: Observations, model: Model) -> bool:
    return any(each.work.total > seen.task.measure_work(model).total for each in seen.samples[-1].offline)


def _is_further_model_offline(seen: Observations, alarm: RaisedAlarm) -> bool:
    """Return whether a further model is offline, or on the other side of a cut."""
    own = _own(alarm)
    now_s = alarm.sample.time_s
    hidden = [each for each in alarm.sample.online if max(own.cut_s, each.cut_s) + ROUND_S >= now_s]
    reachable = max([own.work.total, *(_settled(each) for each in alarm.sample.online if each not in hidden)])
    return any(each.work.total > reachable for each in (*alarm.sample.offline, *hidden))


def _has_lost_a_model(seen: Observations, alarm: RaisedAlarm) -> bool:
    """Return whether the last replacement has cost more than the work of `max_lag` rounds, or has raised the loss."""
    if alarm.replacement is None:
        return False
    data = alarm.life.peer if seen.week.validation == "own" and alarm.life in seen.history.lives else None
    old, new = map(seen.task.measure_work, alarm.replacement)
    old_loss, new_loss = (seen.task.loss(each, data) for each in alarm.replacement)
    return new.count_missing(old) > old.count_recent(ExchangeConfig.max_lag) or new_loss > (1 + WORSE) * old_loss


def _has_no_exchanges(seen: Observations, alarm: RaisedAlarm) -> bool:
    """Return whether a peer has been without an exchange for three rounds in which it always had company."""
    now_s = alarm.sample.time_s
    since_s = now_s - 3 * ROUND_S
    samples = [each for each in seen.samples if since_s <= each.time_s <= now_s]
    had_company = _own(alarm).since_s <= since_s and all(len(each.online) > 1 for each in samples)
    return had_company and not any(since_s < time_s < now_s for time_s, _ in alarm.life.logged("exchange"))


def _has_diverged(seen: Observations, alarm: RaisedAlarm) -> bool:
    own = alarm.models[alarm.life]["w"]
    distance = max(float(own.dist(each["w"])) for each in alarm.models.values())
    return bool(distance / math.sqrt(2) / own.norm() > alarm.record["threshold"])


def _has_loss_risen(seen: Observations, alarm: RaisedAlarm) -> bool:
    earlier = [each for sample in seen.samples if sample.time_s < alarm.sample.time_s for each in sample.online]
    return any(_own(alarm).loss > 1.2 * each.loss for each in earlier if each.life.peer == alarm.life.peer)


TRUTHS: dict[str, Callable[[Observations, RaisedAlarm], bool]] = {
    "further-model-offline": _is_further_model_offline,
    "model-replaced": _has_lost_a_model,
    "no-exchanges": _has_no_exchanges,
    "divergence": _has_diverged,
    "loss-spike": _has_loss_risen,
}
"""Every other alarm is false: nobody is dishonest, no machine is broken, and the task cannot be overfitted."""


class Result(NamedTuple):
    """The outcome of a week.

    Attributes:
        cases: The number of situations to which each invariant has applied.
        donated: The fraction of the volunteers' online time that they have spent on steps that the final model
            contains. If there are several final models, the median one counts.
        kept: The fraction of the work that the final model contains, without the periods in which any peer was cut off.
        kept_in_time: The same without the steps that were followed by less than a sweep until their peer left. No
            protocol can upload all of those, and they are a fifteenth of a session of 40 rounds.
        loss: The loss of the final model.
        ideal_loss: The final loss of an ideal swarm.
        training: The fraction of the volunteers' online time that they have spent on steps.
    """

    violations: list[Violation]
    cases: Counter[str]
    donated: float
    kept: float
    kept_in_time: float
    loss: float
    ideal_loss: float
    training: float


def judge(seen: Observations) -> Result:
    """Check all invariants, and measure how much of the volunteers' time and work was used."""
    cases = [(each.__name__, case) for each in INVARIANTS for case in each(seen)]
    ledger = seen.task.ledger
    models = [life.model for life in seen.finishers if life.model]
    finals = [seen.task.measure_work(life.model) if life.model else Work(ledger, 0) for life in seen.finishers]
    cuts = [cut for each in seen.week.volunteers for cut in each.cuts]
    is_uncut = ~np.isin(ledger.periods, [at for cut in cuts for at in range(int(cut.start), int(cut.end) + 1)])
    is_in_time = [
        all(not 0 <= session.end - period < SWEEP_ROUNDS for session in seen.week.volunteers[peer].sessions)
        for peer, period in zip(ledger.peers, ledger.periods, strict=True)
    ]

    def measure_kept(work: Work) -> float:
        return median_low([1 - each.count_missing(work) / work.total for each in finals] or [0.0])

    steps = [(len(life.progress[1:]), seen.history.plan.peers[life.peer].step_s) for life in seen.history.lives]
    return Result(
        violations=[Violation(name, case) for name, case in cases if case],
        cases=Counter(name for name, _ in cases),
        donated=median_low([ledger.sum_time_s(each.steps) for each in finals] or [0.0]) / seen.online_s,
        kept=measure_kept(ledger.select(is_uncut)),
        kept_in_time=measure_kept(ledger.select(is_uncut & is_in_time)),
        loss=median_low([seen.task.loss(each) for each in models] or [math.nan]),
        ideal_loss=seen.task.predict_loss(_count_ideal_steps(seen)),
        training=sum(count * step_s for count, step_s in steps) / seen.online_s,
    )


def _own(alarm: RaisedAlarm) -> Reading:
    return next(each for each in alarm.sample.online if each.life is alarm.life)


@lru_cache(maxsize=1024)
def _settled(reading: Reading, rounds: float = RECENT_ROUNDS) -> int:
    return reading.work.total - reading.work.count_recent(rounds)


@lru_cache(maxsize=64)
def _count_spreading(work: Work) -> int:
    """Return how much of a model's work gossip cannot have carried to all peers yet."""
    peers = max(2, work.ledger.count_peers(work.ledger.find_concurrent(work.steps, RECENT_ROUNDS + 1)))
    # A rumor reaches n peers after log₂ n + ln n turns (Pittel, 1987), and each weight has one turn per sweep.
    return work.count_recent(ExchangeConfig.max_lag + round(SWEEP_ROUNDS * (math.log2(peers) + math.log(peers))))


def _when(sample: Sample) -> str:
    return f"at {sample.time_s:.0f} s,"
