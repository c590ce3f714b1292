"""What must hold in every honest week, without exceptions. As in the short histories, an invariant yields its cases.

Work is read from the weights (see `tests.histories.week.task`). Gossip takes time, so every comparison of two models
leaves out as many steps as are recent.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterator
from itertools import combinations
from statistics import median_low
from typing import NamedTuple

from tests.histories.history import Life
from tests.histories.invariants import MAX_DIVERGENCE, Case, Violation
from tests.histories.week.scale import ROUND_S
from tests.histories.week.task import RECENT_ROUNDS
from tests.histories.week.world import Observations, RaisedAlarm, Reading, Sample

SOON_S = RECENT_ROUNDS * ROUND_S
"""Time after its arrival or its download by which a peer holds the model of the others."""

MIN_KEPT = 0.95
"""Fraction of the steps that must end up in the final model if the run has an auxiliary peer."""

MAX_DOWNLOADS = 4
"""A peer that has received this many models in one session is judged even if it keeps downloading."""


def furthest_work_never_falls(seen: Observations) -> Iterator[Case]:
    """Work that a model has had stays in reach for as long as its holder is online, or an auxiliary peer has joined."""
    peaks: dict[tuple[Life, float], Reading] = {}
    for sample in seen.samples:
        sessions = {(each.life, each.since_s): each for each in sample.online}
        if not any(each.work.total for each in sample.online if each.life in seen.history.auxiliary_lives):
            peaks = {key: each for key, each in peaks.items() if key in sessions}
        if peaks:
            peak = max(peaks.values(), key=_settled)
            total = max(each.work.total for each in sample.online)
            if total < peak.work.settled:
                yield f"{_when(sample)} the furthest model has {total} steps; {peak.life.name} had {peak.work.total}"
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
            if max(each.since_s, busy_s) + SOON_S <= sample.time_s:
                ready.append(each)
        for pair in combinations(ready, 2):
            for one, other in (pair, pair[::-1]):
                if (missing := one.work.count_missing(other.work)) > other.work.spreading:
                    yield f"{_when(sample)} {one.life.name} lacks {missing} steps of {other.life.name}"
            yield None


def finishers_succeed(seen: Observations) -> Iterator[Case]:
    """The peers that are online at the end exit with 0 and hold one model, and no script fails before."""
    for life in (*seen.history.lives, *seen.history.auxiliary_lives):
        if life.error is not None:
            yield f"{life.name} has failed with {life.error!r}"
    for life in seen.finishers:
        verdicts = [record["verdict"] for _, record in life.logged("stop")]
        yield None if life.is_one_model else f"{life.name} ends as {verdicts[-1] if verdicts else 'still running'}"
    models = {life.name: life.model for life in seen.finishers if life.is_one_model and life.model}
    for one, other in combinations(models, 2):
        if (apart := seen.task.divergence(models[one], models[other])) > MAX_DIVERGENCE:
            yield f"{one} and {other} report one model, but are {apart:.0%} apart"


def alarms_are_true(seen: Observations) -> Iterator[Case]:
    """Every alarm has a condition in `TRUTHS`, which holds when it is raised."""
    for alarm in seen.alarms:
        what = alarm.record["what"]
        is_true = what in TRUTHS and TRUTHS[what](seen, alarm)
        yield None if is_true else f"{_when(alarm.sample)} {alarm.life.name} raises '{what}': {alarm.record['detail']}"


def offline_models_are_announced(seen: Observations) -> Iterator[Case]:
    """A peer that returns while a further model is offline is told so within a minute."""
    for life, sample in seen.returns:
        reachable = max((each.work.total for each in sample.online), default=0)
        has_model = any(each.life is life and each.work.total for each in sample.online)
        if has_model and (further := [each for each in sample.offline if each.work.settled > reachable]):
            alarms = life.logged("alarm", what="further-model-offline")
            is_told = [record["on"] for time_s, record in alarms if time_s <= sample.time_s][-1:] == [True]
            yield None if is_told else f"{_when(sample)} {life.name} is not told of the model of {further[0].life.name}"


INVARIANTS: tuple[Callable[[Observations], Iterator[Case]], ...] = (
    furthest_work_never_falls,
    peers_in_contact_share_one_model,
    finishers_succeed,
    alarms_are_true,
    offline_models_are_announced,
)


def _is_further_model_offline(seen: Observations, alarm: RaisedAlarm) -> bool:
    reachable = max(_own(alarm).work.total, *map(_settled, alarm.sample.online))
    return any(each.work.total > reachable for each in alarm.sample.offline)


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
    "no-exchanges": _has_no_exchanges,
    "divergence": _has_diverged,
    "loss-spike": _has_loss_risen,
}
"""Every other alarm is false: nobody is dishonest or too slow, nothing is broken, and the task cannot be overfitted."""


class Result(NamedTuple):
    """The outcome of a week.

    Attributes:
        cases: The number of situations to which each invariant has applied.
        kept: The fraction of all steps that the final model contains. If there are several, the median one counts.
        training: The fraction of the volunteers' online time that they have spent on steps.
    """

    violations: list[Violation]
    cases: Counter[str]
    kept: float
    training: float


def judge(seen: Observations) -> Result:
    """Check all invariants, and measure how much of the volunteers' time and work was used."""
    cases = [(each.__name__, case) for each in INVARIANTS for case in each(seen)]
    finals = [seen.task.measure_work(life.model).total if life.model else 0 for life in seen.finishers]
    steps = [(len(life.progress[1:]), seen.history.plan.peers[life.peer].step_s) for life in seen.history.lives]
    return Result(
        violations=[Violation(name, case) for name, case in cases if case],
        cases=Counter(name for name, _ in cases),
        kept=median_low(finals or [0]) / sum(count for count, _ in steps),
        training=sum(count * step_s for count, step_s in steps) / seen.online_s,
    )


def _own(alarm: RaisedAlarm) -> Reading:
    return next(each for each in alarm.sample.online if each.life is alarm.life)


def _settled(reading: Reading) -> int:
    return reading.work.settled


def _when(sample: Sample) -> str:
    return f"at {sample.time_s:.0f} s,"
