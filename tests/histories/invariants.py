"""What must hold in every history. To add an invariant, write a function and list it in `INVARIANTS`."""

from __future__ import annotations

import math
import traceback
from collections.abc import Callable, Iterator
from itertools import combinations, permutations
from typing import NamedTuple

from peer.errors import ConfigError
from tests.histories.faults import Error, FullDisk, Pause
from tests.histories.history import History, Life
from tests.histories.intruder import Intrusion
from tests.histories.world import InjectedError

MAX_DIVERGENCE = 0.06
"""Largest distance between two copies of one model, relative to the distance trained."""

BETTER = 0.05
"""A peer may refuse a final model whose loss is this much higher than that of its own."""

NOTICE_S = 20.0
"""Time in which two peers that can reach each other must have noticed each other."""

SILENT_ROUNDS, SILENT_S = 6, 60.0
"""A peer must raise an alarm after this many rounds and this many seconds without an exchange."""


class Violation(NamedTuple):
    """The name of an invariant that does not hold, and the evidence."""

    invariant: str
    detail: str


def check(history: History) -> list[Violation]:
    """Return the violations of all invariants."""
    return [Violation(each.__name__, detail) for each in INVARIANTS for detail in each(history)]


# ------------------------------------------------------------------ 1. one model


def reported_models_are_equal(history: History) -> Iterator[str]:
    """Peers that report one model hold the same tensors, unless they could not know of each other."""
    reporters = [life for life in history.lives if life.is_one_model]
    for one, other in combinations(reporters, 2):
        if one.amendment_version != other.amendment_version or _are_equal(history, one, other):
            continue
        first, second = sorted((one, other), key=lambda life: life.trained_until_s)
        if _has_continued(history, first, second):
            continue
        detail = f"{one.name} and {other.name} report one model, but are {_divergence(history, one, other):.0%} apart"
        if history.contact_s(one, other, first.trained_until_s - NOTICE_S, first.ended_s) >= NOTICE_S:
            yield f"{detail}; they could reach each other at the end"
        elif _has_lost_contact(history, one, other) or _has_lost_contact(history, other, one):
            yield f"{detail}; they have trained together, and one of them is alone"


def exports_match_their_donor(history: History) -> Iterator[str]:
    """An export has the final model of a donor that is serving it, and a recent model of any other donor."""
    task = history.plan.task
    for export in history.exports:
        donor = export.donor
        is_final = donor.phases_between(export.began_s, export.ended_s) == {"serving"}
        if is_final and task.divergence(export.held, export.downloaded) > 0:
            yield f"the export at {export.began_s:.0f} s differs from the final model of {donor.name}"
        is_worse = _is_clearly_worse(task.progress(export.downloaded), task.progress(export.held))
        if is_worse and not _rollback_s(history) <= export.ended_s:
            yield f"the export at {export.began_s:.0f} s is clearly worse than the model of {donor.name}"


# ------------------------------------------------------------------ 2. nothing is lost


def trained_models_are_kept(history: History) -> Iterator[str]:
    """No peer ends on a model that is clearly worse than one that it held, or reports one if it could reach better."""
    for life in history.lives:
        if life.model is None:
            continue
        final = history.plan.task.progress(life.model)
        for holder in history.lives if life.is_one_model else [life]:
            held = [
                progress
                for time_s, progress in holder.progress
                if not _may_be_rolled_back(history, holder, time_s)
                and (holder is life or history.contact_s(life, holder, time_s, life.trained_until_s) >= NOTICE_S)
            ]
            if _is_clearly_worse(final, max(held, default=0.0)):
                yield f"{life.name} ends with a progress of {final:.2f}, but {holder.name} had {max(held):.2f}"


def joiners_get_recent_models(history: History) -> Iterator[str]:
    """A peer that adopts the state of a donor gets a model that the donor has held during the download."""
    for life, donor in permutations(history.lives, 2):
        for time_s, source, progress in life.adopted:
            downloads = [at_s - record["seconds"] for at_s, record in life.logged("state-sync") if at_s <= time_s]
            if source != donor.peer_id or not donor.started_s < downloads[-1] < donor.ended_s:
                continue
            held = [each for at_s, each in donor.progress if at_s <= downloads[-1]]
            if held and _is_clearly_worse(progress, held[-1]) and time_s < _rollback_s(history):
                yield f"{life.name} has received a progress of {progress:.2f}, but {donor.name} had {held[-1]:.2f}"


def checkpoints_are_used(history: History) -> Iterator[str]:
    """A peer resumes from its checkpoint or a better model, and saves the model with which it exits."""
    task = history.plan.task
    for life in history.lives:
        if life.resumable is not None and life.progress and life.progress[0][0] < _rollback_s(history):
            saved = task.progress(life.resumable)
            if _is_clearly_worse(life.progress[0][1], saved):
                yield f"{life.name} starts with a progress of {life.progress[0][1]:.2f}; its checkpoint had {saved:.2f}"
        claims_saved = life.logged("stop", saved=True)
        if life.model is None or not claims_saved or len(life.progress) == 1:
            continue
        if life.saved is None or task.divergence(life.model, life.saved) > MAX_DIVERGENCE:
            yield f"the last checkpoint of {life.name} does not hold the model with which it has exited"


# ------------------------------------------------------------------ 3. progress


def every_peer_finishes(history: History) -> Iterator[str]:
    """Once the faults are over, every peer exits or serves the final model within a bound."""
    for name in history.unfinished:
        yield f"{name} has not finished"


def remaining_peers_agree(history: History) -> Iterator[str]:
    """If the faults are over before training is, all that stayed end on one model, and a majority also reports it."""
    last_lives = {life.peer: life for life in history.lives}.values()
    stayed = [life for life in last_lives if life.ending == "finished" and life.model is not None]
    end_s = min((life.trained_until_s for life in history.lives if life.ending == "finished"), default=0.0)
    if _calm_s(history) + NOTICE_S > end_s:
        return
    for one, other in combinations(stayed, 2):
        if _have_failed_to_merge(history, one, other):
            yield f"{one.name} and {other.name} have stayed, but are {_divergence(history, one, other):.0%} apart"
    vanished = [life for life in last_lives if life not in stayed and not _has_said_goodbye(history, life, stayed)]
    agreeing = [life for life in stayed if not any(_has_kept_better(history, life, other) for other in stayed)]
    intruders = sum(isinstance(each, Intrusion) for each in history.faults)
    if intruders + len(vanished) + len(stayed) < 2 * len(agreeing):
        yield from (
            f"{life.name} has stayed, but does not report one model" for life in agreeing if not life.is_one_model
        )


def peers_in_contact_converge(history: History) -> Iterator[str]:
    """A peer that is still training when the faults are over ends on the model of those that it then meets."""
    calm_s = _calm_s(history)
    finished = [life for life in history.lives if life.ending == "finished" and life.model is not None]
    for life, other in permutations(finished, 2):
        has_met = history.contact_s(life, other, calm_s, math.inf) >= 2 * NOTICE_S
        has_trained = life.phases_between(calm_s, math.inf) & {"training", "syncing"}
        if has_met and has_trained and _have_failed_to_merge(history, life, other):
            yield f"{life.name} has met {other.name}, but they are {_divergence(history, life, other):.0%} apart"


def silence_raises_an_alarm(history: History) -> Iterator[str]:
    """A peer that has not exchanged for several rounds, although it can reach a training peer, says why."""
    limit_s = max(SILENT_S, SILENT_ROUNDS * history.plan.round_s)
    for life, other in permutations(history.lives, 2):
        breaks = [time_s for time_s, _ in (*life.logged("exchange"), *life.logged("alarm", what="no-exchanges"))]
        for start_s in (*breaks, *(time_s for time_s, _ in life.logged("activity", phase="training"))):
            end_s = start_s + limit_s
            is_silent = not any(start_s < time_s <= end_s for time_s in breaks) and not life.has_alarm_at(start_s)
            is_training = all(each.phases_between(start_s, end_s) == {"training"} for each in (life, other))
            if is_silent and is_training and history.contact_s(life, other, start_s, end_s) >= limit_s - 0.01:
                yield f"{life.name} has neither exchanged nor raised an alarm from {start_s:.0f} s to {end_s:.0f} s"
                break


# ------------------------------------------------------------------ 4. nothing is left behind


def nothing_is_left_behind(history: History) -> Iterator[str]:
    """No task or thread outlives its peer."""
    yield from history.leftovers


def exceptions_are_expected(history: History) -> Iterator[str]:
    """A script fails only because of an injected exception or a full disk, and no task's exception is dropped."""
    for error in history.errors:
        yield f"nobody has received {_describe(error)}"
    for life in history.lives:
        has_full_disk = any(isinstance(each, FullDisk) and each.peer == life.peer for each in history.faults)
        if life.error is None or _is_injected(life.error) or (has_full_disk and isinstance(life.error, ConfigError)):
            continue
        yield f"{life.name} has failed with {_describe(life.error)}"


def exceptions_are_seen(history: History) -> Iterator[str]:
    """An injected exception fails the peer or raises an alarm. Low memory is not an unexpected exception."""
    for life in history.lives:
        unexpected = [(time_s, site) for time_s, site in life.injected if site != "fft-memory"]
        if unexpected and life.ending not in ("failed", "crashed") and not life.logged("alarm", what="error", on=True):
            yield f"{life.name} has not reported the exception in '{unexpected[0][1]}' at {unexpected[0][0]:.0f} s"


# ------------------------------------------------------------------ 5. a minority decides nothing


def intruders_decide_nothing(history: History) -> Iterator[str]:
    """No peer adopts poisoned weights, or a round that no honest peer is near. Invariant 3 covers the verdicts."""
    if not any(isinstance(each, Intrusion) for each in history.faults):
        return
    rounds = [(time_s, record["round"]) for life in history.lives for time_s, record in life.logged("round")]
    for life in history.lives:
        if any(progress < -1 for _, _, progress in life.adopted):
            yield f"{life.name} has adopted poisoned weights"
        for time_s, record in life.logged("state-decision"):
            reached = max((round for at_s, round in rounds if at_s <= time_s), default=0)
            if record["round"] > reached + 1:
                yield f"{life.name} has moved to round {record['round']}, but no honest peer was past round {reached}"


INVARIANTS: tuple[Callable[[History], Iterator[str]], ...] = (
    reported_models_are_equal,
    exports_match_their_donor,
    trained_models_are_kept,
    joiners_get_recent_models,
    checkpoints_are_used,
    every_peer_finishes,
    remaining_peers_agree,
    peers_in_contact_converge,
    silence_raises_an_alarm,
    nothing_is_left_behind,
    exceptions_are_expected,
    exceptions_are_seen,
    intruders_decide_nothing,
)


def _divergence(history: History, one: Life, other: Life) -> float:
    if one.model is None or other.model is None:
        return math.inf
    return history.plan.task.divergence(one.model, other.model)


def _are_equal(history: History, one: Life, other: Life) -> bool:
    return _divergence(history, one, other) <= MAX_DIVERGENCE


def _have_failed_to_merge(history: History, one: Life, other: Life) -> bool:
    """Return whether two models differ, other than because a peer has kept a better one and has said so."""
    is_excused = _has_kept_better(history, one, other) or _has_kept_better(history, other, one)
    return not (_are_equal(history, one, other) or is_excused)


def _has_kept_better(history: History, life: Life, partner: Life) -> bool:
    assert life.model is not None and partner.model is not None
    is_better = history.plan.task.loss(partner.model) > (1 + BETTER) * history.plan.task.loss(life.model)
    return is_better and bool(not life.is_one_model or life.logged("state-decision", reason="worse"))


def _is_clearly_worse(progress: float, reference: float) -> bool:
    """Return whether most of the training is lost. Averaging with a peer that is behind loses up to half of it."""
    return progress < reference / 2 - 0.1


def _is_alone(history: History, life: Life) -> bool:
    return not any(each.peer != life.peer and _are_equal(history, each, life) for each in history.lives)


def _has_lost_contact(history: History, life: Life, other: Life) -> bool:
    """Return whether a peer is alone with its model, although its partner `other` was online or had finished."""
    online_s = history.contact_s(other, other, life.trained_until_s - NOTICE_S, life.ended_s)
    is_online = online_s >= life.ended_s - life.trained_until_s + NOTICE_S - 0.01
    has_finished = other.ended_s <= life.ended_s and not other.has_ended_early
    are_partners = _remembers(history, life, other) and _remembers(history, other, life)
    return _is_alone(history, life) and are_partners and (is_online or has_finished)


def _has_continued(history: History, life: Life, other: Life) -> bool:
    """Return whether `other` was away while several peers ended their loops early, and has then continued the run."""
    was_away = not history.contact_s(life, other, life.ended_s - 1.0, life.ended_s)
    return life.has_ended_early and not _is_alone(history, life) and was_away and other.trained_until_s > life.ended_s


def _remembers(history: History, life: Life, other: Life) -> bool:
    """Return whether a peer has exchanged with another, in this life or before a checkpoint of an earlier one."""
    for each in history.lives:
        if each.peer == life.peer and each.started_s <= life.started_s:
            saved_s = max((time_s for time_s, _ in each.logged("checkpoint")), default=0.0)
            if any(each is life or time_s < saved_s for time_s, _ in each.logged("exchange", partner=other.peer_id)):
                return True
    return False


def _has_said_goodbye(history: History, life: Life, others: list[Life]) -> bool:
    """Return whether a peer was stopped while all the others could see it. A paused peer has announced its return."""
    resumed_s = max((time_s for time_s, _ in life.logged("resume")), default=life.started_s)
    pauses_s = [each.at_s for each in history.faults if isinstance(each, Pause) and each.peer == life.peer]
    if any(resumed_s <= at_s < life.ended_s for at_s in pauses_s):
        return False
    since_s = life.ended_s - 1.0
    return life.ending == "stopped" and all(history.contact_s(life, each, since_s, life.ended_s) for each in others)


def _calm_s(history: History) -> float:
    """Return the time from which nothing keeps the peers from agreeing, which may be infinite."""
    plan = history.plan
    is_lasting = any(isinstance(each, Error | FullDisk) and each.duration_s == math.inf for each in plan.faults)
    has_other_base = plan.task.has_frozen and not plan.task.same_init and not plan.share_frozen
    if is_lasting or has_other_base or history.unfinished:
        return math.inf
    faults_end_s = [ended_s for fault, ended_s in history.faults.items() if not fault.is_harmless]
    return max([*faults_end_s, *(life.started_s for life in history.lives)])


def _rollback_s(history: History) -> float:
    """Return the time of the first rollback."""
    return min((time_s for time_s, amendment in history.amendments if amendment.rollback), default=math.inf)


def _may_be_rolled_back(history: History, life: Life, time_s: float) -> bool:
    """Return whether the model that a peer held at some time may predate the last rollback."""
    if not history.amendments or (rollback := history.amendments[-1][1].rollback) is None:
        return False
    ordered_s = min(at_s for at_s, amendment in history.amendments if amendment.rollback == rollback)
    return not any(ordered_s <= at_s < time_s for at_s, _ in life.logged("state-decision", replaced=True))


def _is_injected(error: BaseException | None) -> bool:
    if isinstance(error, BaseExceptionGroup):
        return all(map(_is_injected, error.exceptions))
    return error is not None and (isinstance(error, InjectedError) or _is_injected(error.__cause__))


def _describe(error: BaseException) -> str:
    frames = traceback.extract_tb(error.__traceback__)[-4:]
    return f"{error!r} in {' > '.join(f'{frame.name}:{frame.lineno}' for frame in frames)}"
