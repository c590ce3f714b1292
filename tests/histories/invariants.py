"""What must hold in every history. To add an invariant, write a function and list it in `INVARIANTS`.

An invariant yields one `Case` for each situation that it applies to, so a test can tell if it checks nothing.
"""

import math
import traceback
from collections.abc import Callable, Iterator
from itertools import combinations, islice, pairwise, permutations, product
from statistics import fmean
from typing import NamedTuple

from peer.errors import ConfigError
from tests.histories.faults import Amend, DhtCut, Error, FullDisk, LostDisk, Partition, Sleep, Stall, StreamCut
from tests.histories.history import MORE_WORK, History, Life
from tests.histories.work import UNCOUNTED_SWEEPS
from tests.histories.world import InjectedError

MAX_DIVERGENCE = 0.06
"""Largest distance between two copies of one model, relative to the distance trained."""

BETTER = 0.10
"""A peer may refuse a final model whose loss is this much higher than that of its own."""

GOOD_PROGRESS = 0.5
"""Progress beyond this value depends on the noise of the last steps, and on whose data they have used."""

NOTICE_S = 20.0
"""Time in which two peers that can reach each other must have noticed each other."""

MIN_WAIT_S = 60.0
"""A peer that has finished must wait at least this long for a partner that is in the middle of a step."""

TOGETHER_S = 3.0
"""Peers that start within this time from the beginning start together."""

SILENT_ROUNDS, SILENT_S = 6, 60.0
"""A peer must raise an alarm after this many rounds and this many seconds without an exchange."""


class Violation(NamedTuple):
    """The name of an invariant that does not hold, and the evidence."""

    invariant: str
    detail: str


Case = str | None
"""The evidence of a violation, or None if the invariant holds in this situation."""

Invariant = Callable[[History], Iterator[Case]]


def check(history: History) -> list[Violation]:
    """Return the violations of all invariants."""
    return [Violation(each.__name__, case) for each in _select_invariants(history) for case in each(history) if case]


def find_applied(history: History) -> set[str]:
    """Return the names of the invariants that have had something to check."""
    return {each.__name__ for each in _select_invariants(history) if list(islice(each(history), 1))}


def _select_invariants(history: History) -> tuple[Invariant, ...]:
    return (*GENERAL_INVARIANTS, *(HONEST_INVARIANTS if history.plan.is_honest else DISHONEST_INVARIANTS))


# ------------------------------------------------------------------ 1. one model


def reported_models_are_equal(history: History) -> Iterator[Case]:
    """Peers that finish together, on the same terms, and report one model hold the same tensors."""
    repeated = [
        life for before, life in _restarts(history) if before.is_one_model and _are_equal(history, before, life)
    ]
    reporters = [life for life in history.lives if life.is_one_model and life not in repeated]
    reporters.sort(key=lambda life: life.trained_until_s)
    for first, second in combinations(reporters, 2):
        if _have_finished_together(history, first, second) and not _trains_on_unseen(second, first):
            apart = _divergence(history, first, second)
            yield None if apart <= MAX_DIVERGENCE else f"{first.name} and {second.name} succeed {apart:.0%} apart"


def cut_off_peers_report_no_success(history: History) -> Iterator[Case]:
    """A peer that is cut off from a partner and from the public node until it exits does not report one model."""
    cuts = [each for each in history.faults if isinstance(each, Partition)]
    for cut, life in product(cuts, history.lives):
        if life.peer in cut.group and cut.at_s < life.trained_until_s and life.ended_s <= history.faults[cut]:
            since_s = cut.at_s - NOTICE_S
            others = [each for each in history.lives if each.peer not in cut.group]
            training = [each for each in others if each.phases_between(since_s, cut.at_s) == {"training"}]
            if any(history.contact_s(life, each, since_s, cut.at_s) >= NOTICE_S - 0.01 for each in training):
                yield f"{life.name} is cut off, but reports one model" if life.is_one_model else None


def warned_peers_report_no_second_model(history: History) -> Iterator[Case]:
    """A peer that is warned of an offline model with more work succeeds only on a model that was final already."""
    reporters = [life for life in history.lives if life.is_one_model]
    for life in history.lives:
        if life.ending == "finished" and life.is_warned(life.trained_until_s) and life.is_warned(life.ended_s):
            unwarned = [each for each in reporters if not each.is_warned(each.ended_s) or each.ended_s < life.ended_s]
            is_second = life.is_one_model and not any(_are_equal(history, life, each) for each in unwarned)
            yield f"{life.name} is warned of another model, but reports one model" if is_second else None


def reported_models_are_saved(history: History) -> Iterator[Case]:
    """A peer that has trained and reports one model has it on its disk."""
    for life in history.lives:
        if life.is_one_model and life.model is not None and life.counter.total:
            is_saved = life.saved is not None and history.plan.task.divergence(life.model, life.saved) <= MAX_DIVERGENCE
            yield None if is_saved else f"{life.name} reports a model that it has not saved"


def swarm_exports_are_honest(history: History) -> Iterator[Case]:
    """An export without a warning lies among the models that the honest peers have held."""
    task = history.plan.task
    for export in history.swarm_exports:
        if not _rollback_s(history) <= export.ended_s:
            progress = task.progress(export.exported)
            held = [task.progress(each) for each in export.held]
            if not min(held) - 0.1 <= progress <= max(held) + (1 - max(held)) / 2:
                yield f"the export at {export.began_s:.0f} s has a progress of {progress:.2f}, unlike the peers: {held}"
            yield None


def auxiliaries_serve_the_final_model(history: History) -> Iterator[Case]:
    """An auxiliary peer that has been with a peer since before its last step ends on the model that it reports."""
    if len({_end_known_to(history, life) for life in (*history.lives, *history.auxiliary_lives)}) > 1:
        return
    reporters = [life for life in history.lives if life.is_one_model]
    if not all(_are_equal(history, *pair) for pair in combinations(reporters, 2)):
        return
    for auxiliary, life in product(history.auxiliary_lives, reporters):
        since_s = life.trained_until_s - NOTICE_S
        has_stayed = history.contact_s(auxiliary, life, since_s, life.ended_s) >= life.ended_s - since_s - 0.01
        if has_stayed and auxiliary.ending == "finished" and _calm_s(history, auxiliary) <= since_s:
            is_served = _are_equal(history, auxiliary, life) and auxiliary.is_one_model
            apart = _divergence(history, auxiliary, life)
            yield None if is_served else f"{auxiliary.name} does not serve the model of {life.name} ({apart:.0%} apart)"


def exports_match_their_donor(history: History) -> Iterator[Case]:
    """An export has the final model of a donor that is serving it, and a recent model of any other donor."""
    task = history.plan.task
    for export in history.exports:
        yield None
        donor = export.donor
        is_final = donor.phases_between(export.began_s, export.ended_s) == {"serving"}
        if is_final and task.divergence(export.held, export.downloaded) > 0:
            yield f"the export at {export.began_s:.0f} s differs from the final model of {donor.name}"
        is_worse = _is_clearly_worse(task.progress(export.downloaded), task.progress(export.held))
        if is_worse and not _rollback_s(history) <= export.ended_s:
            yield f"the export at {export.began_s:.0f} s is clearly worse than the model of {donor.name}"


# ------------------------------------------------------------------ 2. nothing is lost


def trained_models_are_kept(history: History) -> Iterator[Case]:
    """No peer ends on a model that is clearly worse than one that it held, or reports one if it could reach better."""
    for life in history.lives:
        if life.model is None:
            continue
        yield None
        final = history.plan.task.progress(life.model)
        for holder in history.lives if life.is_one_model else [life]:
            held = [
                progress
                for (time_s, progress), generation in zip(holder.progress, holder.generations, strict=True)
                if generation == history.generation  # A rollback discards the earlier models on purpose.
                and (holder is life or history.contact_s(life, holder, time_s, life.trained_until_s) >= NOTICE_S)
            ]
            if held and _is_clearly_worse(final, max(held)):
                yield f"{life.name} ends with a progress of {final:.2f}, but {holder.name} had {max(held):.2f}"


def final_models_cost_no_work(history: History) -> Iterator[Case]:
    """No peer gives up a model for the final one if that has clearly less work."""
    for life in history.lives:
        for time_s, _ in life.logged("state-decision", replaced=True, reason="final"):
            before = [count for at_s, count, _ in life.counts if at_s < time_s][-1:]
            after = next(count for at_s, count, _ in life.counts if at_s >= time_s)
            is_loss = before and before[0] > (1 + MORE_WORK) * after
            yield f"{life.name} has given up a count of {before[0]} for {after}" if is_loss else None


def replaced_models_have_a_copy(history: History) -> Iterator[Case]:
    """A peer saves its trained model before it takes that of another peer."""
    for life in (*history.lives, *history.auxiliary_lives):
        for time_s, record in life.logged("state-decision", replaced=True):
            if record["source"] not in ("checkpoint", "anchor") and record["reason"] != "untrained":
                has_copy = time_s in life.copies_s
                yield None if has_copy else f"{life.name} has no copy of the model that it gave up at {time_s:.0f} s"


def spent_budgets_stay_spent(history: History) -> Iterator[Case]:
    """A peer that has succeeded at the end of the run takes no more steps, unless the organizer has amended it."""
    for before, life in _restarts(history):
        is_complete = before.is_one_model and not before.has_ended_early and before.logged("stop", saved=True)
        if is_complete and not history.amendments and before.logged("round"):
            yield f"{life.name} has trained after the end of the run" if len(life.progress) > 1 else None


def counts_match_the_weights(history: History) -> Iterator[Case]:
    """An honest swarm's counts are within a quarter of the traced work in the weights, apart from the last sweeps.

    A delta brings a partner's whole count, but only a part of its weights. A count may therefore be wrong for a few
    sweeps, although not when the peer finishes.
    """
    for life in (*history.lives, *history.auxiliary_lives):
        wrong_s = math.inf
        for number, (time_s, count, tensors) in enumerate(life.counts, 1):
            low, high = map(fmean, zip(*(each.bound_count(sweep_periods=1) for each in tensors), strict=True))
            wrong_s = math.inf if math.floor(low) <= count <= math.ceil(high) else min(wrong_s, time_s)
            is_last = number == len(life.counts) and life.ending == "finished"
            if time_s - wrong_s >= (0.0 if is_last else UNCOUNTED_SWEEPS * history.plan.sweep_s):
                traced = [each.total for each in tensors]
                yield f"at {time_s:.0f} s, {life.name} counts {count}, but its tensors hold {traced}"
                break
            yield None


def joiners_get_recent_models(history: History) -> Iterator[Case]:
    """A peer that adopts the state of a donor gets a model that the donor has held during the download."""
    for life, donor in permutations(history.lives, 2):
        for time_s, source, progress in life.adopted:
            logged = [(at_s, record["seconds"]) for at_s, record in life.logged("state-sync") if at_s <= time_s]
            downloads = [_began_s(history, life, *each) for each in logged]
            if source != donor.peer_id or not donor.started_s < downloads[-1] < donor.ended_s:
                continue
            yield None
            held = [each for at_s, each in donor.progress if at_s <= downloads[-1]]
            if held and _is_clearly_worse(progress, held[-1]) and time_s < _rollback_s(history):
                yield f"{life.name} has received a progress of {progress:.2f}, but {donor.name} had {held[-1]:.2f}"


def checkpoints_are_used(history: History) -> Iterator[Case]:
    """A peer resumes from its checkpoint or a better model, and saves the model with which it exits."""
    task = history.plan.task
    for life in history.lives:
        if life.resumable is not None and life.progress and life.progress[0][0] < _rollback_s(history):
            yield None
            saved = task.progress(life.resumable)
            if _is_clearly_worse(life.progress[0][1], saved):
                yield f"{life.name} starts with a progress of {life.progress[0][1]:.2f}; its checkpoint had {saved:.2f}"
        claims_saved = life.logged("stop", saved=True)
        if life.model is None or not claims_saved or len(life.progress) == 1:
            continue
        if life.saved is None or task.divergence(life.model, life.saved) > MAX_DIVERGENCE:
            yield f"the last checkpoint of {life.name} does not hold the model with which it has exited"


def optimizer_states_are_restored(history: History) -> Iterator[Case]:
    """A peer that has saved on its way out resumes with the same momentum."""
    for before, life in _restarts(history):
        is_resumed = life.momentum and life.logged("start", how="resumed") and not life.logged("state-decision")
        if is_resumed and before.logged("stop", saved=True) and len(before.momentum) == 2 and before.momentum[1]:
            yield None if life.momentum[0] == before.momentum[1] else f"{life.name} has lost its momentum"


def joiners_start_no_history(history: History) -> Iterator[Case]:
    """A peer that has a link or restored keys starts from the initial weights only together with another peer."""
    lost_s = min((each.at_s for each in history.faults if isinstance(each, LostDisk)), default=math.inf)
    for life in history.lives:
        if history.plan.peers[life.peer].uses_link or (life.peer == 0 and life.started_s > lost_s):
            yield f"{life.name} has started alone" if life.logged("start", how="fresh-alone") else None


# ------------------------------------------------------------------ 3. progress


def every_peer_finishes(history: History) -> Iterator[Case]:
    """Once the faults are over, every peer exits or serves the final model within a bound."""
    yield None
    for name in history.unfinished:
        yield f"{name} has not finished"


def remaining_peers_agree(history: History) -> Iterator[Case]:
    """The peers that no fault disturbs around the end finish on one model and report it, however many have left.

    Only those who are still with them at the end, or have finished the run while cut off, can outvote them. A peer
    whose loop ends at once cannot wait for one that it has not heard of.
    """
    last_lives = {life.peer: life for life in history.lives if life.started_s < history.reunion_s}.values()
    finished = [
        life for life in last_lives if life.ending == "finished" and life.model is not None and life.logged("start")
    ]
    cuts = [each for each in history.faults if isinstance(each, Partition | StreamCut | DhtCut)]
    cut_off = {peer for each in cuts for peer in getattr(each, "group", [each.peer])}
    end_s = min(
        (life.trained_until_s for life in history.lives if life.ending == "finished" and life.progress), default=0.0
    )
    stayed = [life for life in finished if _calm_s(history, life) + NOTICE_S <= max(end_s, NOTICE_S)]
    stayed = [life for life in stayed if life.ended_s > 2 * TOGETHER_S]
    apart = [life for life in finished if life.peer in cut_off and life not in stayed]
    for one, other in combinations(stayed, 2):
        if _have_failed_to_merge(history, one, other):
            yield f"{one.name} and {other.name} have stayed, but are {_divergence(history, one, other):.0%} apart"
        yield None
    members = [life for life in last_lives if any(history.contact_s(life, each, end_s, math.inf) for each in stayed)]
    if any(each.is_one_model and each not in members for each in apart):
        return  # The run has ended there first.
    agreeing = [life for life in stayed if not any(_has_kept_better(history, life, other) for other in stayed)]
    agreeing = [life for life in agreeing if not any(_outlasts_the_wait(life, other) for other in stayed)]
    if len({*members, *apart}) < 2 * len(agreeing):
        for life in agreeing:
            is_settled = life.is_one_model or _awaits_more_work(history, life)
            yield None if is_settled else f"{life.name} has stayed, but does not report one model"


def all_peers_agree_in_the_end(history: History) -> Iterator[Case]:
    """All peers end on one model and report it, at the latest once they have all been started again with `serve`."""
    last_lives = {life.peer: life for life in history.lives}.values()
    if not history.can_agree or len({_end_known_to(history, life) for life in last_lives}) > 1:
        return
    reporters = [life for life in history.lives if life.is_one_model and life.generation == history.generation]
    if any(not _are_equal(history, *pair) for pair in combinations(reporters, 2)):
        return  # Groups have finished at different times, and a confirmed model is never given up.
    for life in last_lives:
        is_excused = any(_has_kept_better(history, *pair) for pair in permutations(last_lives, 2))
        yield None if life.is_one_model or is_excused else f"{life.name} has not confirmed its model"


def peers_in_contact_converge(history: History) -> Iterator[Case]:
    """A peer that is still training when the faults are over ends on the model of those that it then meets."""
    lives = [life for life in history.lives if life.started_s < history.reunion_s]
    finished = [life for life in lives if life.ending == "finished" and life.model is not None]
    calm_s = max((_calm_s(history, life) for life in lives), default=math.inf)
    for life, other in permutations(finished, 2):
        has_trained = life.phases_between(calm_s, math.inf) & {"training", "syncing"}
        if has_trained and history.contact_s(life, other, calm_s, math.inf) >= 2 * NOTICE_S:
            if _have_failed_to_merge(history, life, other):
                yield f"{life.name} has met {other.name}, but they are {_divergence(history, life, other):.0%} apart"
            yield None


def silence_raises_an_alarm(history: History) -> Iterator[Case]:
    """A peer that has not exchanged for several rounds, although it can reach a training peer, says why.

    A pause of its own training loop is no fault at first, and is then reported by the phase "stalled". A peer ends a
    round and applies deltas only between two steps, so its rounds last at least one step.
    """
    for life in history.lives:
        limit_s = max(SILENT_S, SILENT_ROUNDS * max(history.plan.round_s, history.plan.peers[life.peer].step_s))
        exchanges = [time_s for time_s, _ in life.logged("exchange")]
        alarms = [time_s for time_s, _ in life.logged("alarm", what="no-exchanges")]
        stalls = [each for each in history.faults if isinstance(each, Stall) and each.peer == life.peer]
        for start_s in (*exchanges, *alarms, *(time_s for time_s, _ in life.logged("activity", phase="training"))):
            end_s = start_s + limit_s
            is_stalled = any(each.at_s < end_s and start_s < history.faults[each] for each in stalls)
            if is_stalled or any(start_s < time_s <= end_s for time_s in exchanges):
                continue
            training = [each for each in history.lives if each.phases_between(start_s, end_s) == {"training"}]
            contacts = [history.contact_s(life, each, start_s, end_s) for each in training if each is not life]
            if life in training and max(contacts, default=0.0) >= limit_s - 0.01:
                has_alarm = life.has_alarm_at(start_s) or any(start_s < time_s <= end_s for time_s in alarms)
                yield None if has_alarm else f"{life.name} has no exchange and no alarm from {start_s:.0f} s on"


def nobody_is_refused_as_harmful(history: History) -> Iterator[Case]:
    """The score hits no honest peer."""
    return history.find_harm_verdicts()


# ------------------------------------------------------------------ 4. nothing is left behind


def nothing_is_left_behind(history: History) -> Iterator[Case]:
    """No task or thread outlives its peer."""
    yield None
    yield from history.leftovers


def exceptions_are_expected(history: History) -> Iterator[Case]:
    """A script fails only because of an injected exception, a full disk, another base model or an intruder.

    No exception is dropped.
    """
    yield None
    for error in history.errors:
        yield f"nobody has received {_describe(error)}"
    for life in (*history.lives, *history.auxiliary_lives):
        has_full_disk = any(isinstance(each, FullDisk) and each.peer == life.peer for each in history.faults)
        has_cause = has_full_disk or life.generation < history.generation * (not history.plan.is_honest)
        has_cause |= history.plan.has_other_bases and "frozen parameter" in str(life.error)
        if life.error is None or _is_injected(life.error) or (has_cause and isinstance(life.error, ConfigError)):
            continue
        yield f"{life.name} has failed with {_describe(life.error)}"


def exceptions_are_seen(history: History) -> Iterator[Case]:
    """An injected exception fails the peer or raises an alarm. Low memory is not an unexpected exception."""
    for life in history.lives:
        unexpected = [(time_s, site) for time_s, site in life.injected if site != "fft-memory"]
        if unexpected:
            yield None
        if unexpected and life.ending not in ("failed", "crashed") and not life.logged("alarm", what="error", on=True):
            yield f"{life.name} has not reported the exception in '{unexpected[0][1]}' at {unexpected[0][0]:.0f} s"


# ------------------------------------------------------------------ 5. the organizer can undo


def nobody_trains_a_discarded_model(history: History) -> Iterator[Case]:
    """A peer that knows of a rollback completes at most the step in progress before it has those weights."""
    for life in history.lives if history.generation else ():
        steps = max(life.discarded_steps.values(), default=0)
        yield f"{life.name} has taken {steps} steps on a discarded model" if steps > 1 else None


def honest_counts_are_not_in_doubt(history: History) -> Iterator[Case]:
    """No peer tells the organizer that the count of an honest swarm has jumped."""
    for life in (*history.lives, *history.auxiliary_lives):
        yield f"{life.name} has recorded {life.jumps}" if life.jumps else None


def a_rollback_undoes_an_intrusion(history: History) -> Iterator[Case]:
    """After the block and the rollback, the model, the count, the credits and the budget are those of honest work."""
    plan = history.plan
    assert history.restored is not None, "the organizer has not rolled the run back"
    work = {life.peer_id: 0 for life in history.lives}
    for life in history.lives:  # A killed script has not recorded its last step.
        work[life.peer_id] += len(life.progress) * plan.peers[life.peer].batch
    for life in {life.peer: life for life in history.lives}.values():
        if life.model is None or (life.generation < history.generation and not history.can_agree):
            continue
        credits = {peer_id: life.counter.work_of(peer_id) for peer_id in work}
        progress, restored = map(plan.task.progress, (life.model, history.restored))
        last_round = life.logged("stop")[-1][1]["round"]
        has_ended = plan.run.has_ended(history.amendments[-1][1], last_round, life.counter.total)
        if life.generation < history.generation:
            yield f"{life.name} has not followed the rollback"
        elif progress < min(restored, GOOD_PROGRESS) - 0.1:
            yield f"{life.name} ends with a progress of {progress:.2f}, but the checkpoint had {restored:.2f}"
        elif any(credits[each] > work[each] for each in work):
            yield f"{life.name} credits {list(credits.values())}, but the members have done {list(work.values())}"
        elif life.counter.total > sum(credits.values()) + len(credits):  # Each credit is rounded down.
            yield f"{life.name} counts {life.counter.total}, of which only {sum(credits.values())} is honest"
        elif life.is_one_model and not (has_ended or any(each.has_ended_early for each in history.lives)):
            yield f"{life.name} has stopped at round {last_round} with a count of {life.counter.total}"
        yield None


def the_log_names_an_intruder(history: History) -> Iterator[Case]:
    """If an intruder has raised the members' counts, the first member to take that count has logged from whom."""
    liars = {life.peer_id for life in history.intruder_lives}
    lives = (*history.lives, *history.auxiliary_lives)
    possible = sum(len(life.progress) * history.plan.peers[life.peer].batch for life in history.lives)
    if any(record["swarm_tokens"] > possible for life in lives for _, record in life.logged("round")):
        sources = {record["source"] for life in lives for _, record in life.logged("state-decision", replaced=True)}
        leaps = [record for life in lives for _, record in life.logged("exchange") if record["work"] > possible / 2]
        sources |= {record["partner"] for record in leaps}
        yield None if liars & sources else "the count is false, but no log says that it came from an intruder"


GENERAL_INVARIANTS: tuple[Invariant, ...] = (
    replaced_models_have_a_copy,
    joiners_start_no_history,
    every_peer_finishes,
    all_peers_agree_in_the_end,
    nothing_is_left_behind,
    exceptions_are_expected,
    exceptions_are_seen,
    nobody_trains_a_discarded_model,
)
HONEST_INVARIANTS: tuple[Invariant, ...] = (
    reported_models_are_equal,
    cut_off_peers_report_no_success,
    warned_peers_report_no_second_model,
    reported_models_are_saved,
    swarm_exports_are_honest,
    auxiliaries_serve_the_final_model,
    exports_match_their_donor,
    trained_models_are_kept,
    final_models_cost_no_work,
    spent_budgets_stay_spent,
    counts_match_the_weights,
    joiners_get_recent_models,
    checkpoints_are_used,
    optimizer_states_are_restored,
    remaining_peers_agree,
    peers_in_contact_converge,
    silence_raises_an_alarm,
    honest_counts_are_not_in_doubt,
    nobody_is_refused_as_harmful,
)
DISHONEST_INVARIANTS: tuple[Invariant, ...] = (a_rollback_undoes_an_intrusion, the_log_names_an_intruder)
INVARIANTS = (*GENERAL_INVARIANTS, *HONEST_INVARIANTS, *DISHONEST_INVARIANTS)


def _divergence(history: History, one: Life, other: Life) -> float:
    if one.model is None or other.model is None:
        return math.inf
    return history.plan.task.divergence(one.model, other.model)


def _are_equal(history: History, one: Life, other: Life) -> bool:
    return _divergence(history, one, other) <= MAX_DIVERGENCE


def _have_failed_to_merge(history: History, one: Life, other: Life) -> bool:
    """Return whether two models differ, unless a peer has kept a better one or has missed one, and has said so."""
    pairs = permutations((one, other))
    is_excused = any(_has_kept_better(history, *pair) or _has_missed_more_work(history, *pair) for pair in pairs)
    return not (_are_equal(history, one, other) or is_excused)


def _has_kept_better(history: History, life: Life, partner: Life) -> bool:
    """Return whether a peer has refused a model with a clearly higher loss or less work, and has said so.

    A run ends once, and nobody gives up clearly more work for a final model. Such a peer thus cannot agree with the
    others until an organizer extends the run.
    """
    if life.model is None or partner.model is None:
        return False
    plan = history.plan
    is_better = plan.task.loss(partner.model) > (1 + BETTER) * plan.task.loss(life.model)
    return (is_better and not life.is_one_model) or history.has_kept_more_work(life)


def _awaits_more_work(history: History, life: Life) -> bool:
    """Return whether a peer has ended with a warning of a model that is offline, and that does have more work."""
    others = [each for each in (*history.lives, *history.auxiliary_lives) if each.peer_id != life.peer_id]
    counts = [count for each in others for time_s, count, _ in each.counts if time_s < life.ended_s]
    is_unconfirmed = bool(life.logged("stop", verdict="unconfirmed"))
    return is_unconfirmed and life.is_warned(life.ended_s) and max(counts, default=0) > life.counter.total


def _has_missed_more_work(history: History, life: Life, partner: Life) -> bool:
    """Return whether the model of which a peer was warned has returned after its exit, and a partner has its work."""
    before = [count for at_s, count, _ in partner.counts if at_s <= life.ended_s][-1:]
    return any(partner.counter.total > (1 + MORE_WORK) * each for each in before) and _awaits_more_work(history, life)


def _is_clearly_worse(progress: float, reference: float) -> bool:
    """Return whether most of the training is lost. Averaging with a peer that is behind loses up to half of it."""
    return progress < reference / 2 - 0.1


def _have_finished_together(history: History, first: Life, second: Life) -> bool:
    """Return whether two peers were in contact from before the second's last step until one of them exited."""
    until_s = min(first.ended_s, second.ended_s)
    since_s = max(min(second.trained_until_s, until_s - NOTICE_S), TOGETHER_S)
    has_stayed = history.contact_s(first, second, since_s, until_s) >= until_s - since_s - 0.01 > 0
    return has_stayed and _end_known_to(history, first) == _end_known_to(history, second)


def _trains_on_unseen(life: Life, other: Life) -> bool:
    """Return whether a peer stands still until another, whose loop has ended early, has exited, and then trains on.

    The other peer cannot wait forever, and its result does not bind this one (docs/protocol.md, "The end of a run").
    """
    steps_s = [at_s for at_s, _ in life.progress if at_s > other.ended_s - NOTICE_S]
    return other.has_ended_early and bool(steps_s) and steps_s[0] > other.ended_s


def _outlasts_the_wait(life: Life, other: Life) -> bool:
    """Return whether one step of a peer lasts from before another's last step until that one has given up and exited.

    Only the training thread can vote, and nobody can tell such a step from a loop that hangs forever.
    """
    steps = pairwise(at_s for at_s, _ in life.progress)
    has_waited = other.ended_s - other.trained_until_s >= MIN_WAIT_S
    return has_waited and any(start_s <= other.trained_until_s and other.ended_s < end_s for start_s, end_s in steps)


def _end_known_to(history: History, life: Life) -> tuple[object, ...]:
    """Return the terms on which a peer has ended the run."""
    known = [each for _, each in history.amendments if each.version <= life.amendment_version]
    return (known[-1].rounds, known[-1].decay, known[-1].generation) if known else (None, None, 0)


def _restarts(history: History) -> Iterator[tuple[Life, Life]]:
    """Yield each life that has been followed by another one with the same disk, together with that one."""
    lost_s = [each.at_s for each in history.faults if isinstance(each, LostDisk)]
    for peer in range(len(history.plan.peers)):
        for before, life in pairwise(each for each in history.lives if each.peer == peer):
            if peer or not any(before.started_s <= at_s <= life.started_s for at_s in lost_s):
                yield before, life


def _calm_s(history: History, life: Life) -> float:
    """Return the time from which nothing keeps a peer from agreeing with the others, which may be infinite."""
    faults = [
        each
        for each in history.faults
        if not each.is_harmless and (life.peer in getattr(each, "group", [each.peer]) or isinstance(each, Amend))
    ]
    is_lasting = any(isinstance(each, Error | FullDisk) and each.duration_s == math.inf for each in faults)
    if is_lasting or history.plan.has_other_bases or history.unfinished or history.has_lost_its_model:
        return math.inf
    arrival_s = _arrival_s(history, life)
    return max([arrival_s if arrival_s > TOGETHER_S else 0.0, *(history.faults[each] for each in faults)])


def _arrival_s(history: History, life: Life) -> float:
    """Return when a peer can look for the others. Without a checkpoint, it first measures the loss before training.

    That evaluation is the script's own code, like loading the model, and needs the weights that a download replaces.
    """
    is_evaluating = life.resumable is None and history.plan.validation != "none"
    return life.started_s + is_evaluating * history.plan.machines[life.peer].eval_s


def _began_s(history: History, life: Life, ended_s: float, seconds: float) -> float:
    """Return when something began that a peer has timed. Its clock stands still while its machine is suspended."""
    began_s = ended_s - seconds
    for fault, over_s in sorted(history.faults.items(), key=lambda each: -each[1]):
        if isinstance(fault, Sleep) and fault.peer == life.peer and began_s < over_s <= ended_s:
            began_s -= over_s - fault.at_s
    return began_s


def _rollback_s(history: History) -> float:
    """Return the time of the first rollback."""
    return min((time_s for time_s, amendment in history.amendments if amendment.rollback), default=math.inf)


def _is_injected(error: BaseException | None) -> bool:
    if isinstance(error, BaseExceptionGroup):
        return all(map(_is_injected, error.exceptions))
    return error is not None and (isinstance(error, InjectedError) or _is_injected(error.__cause__))


def _describe(error: BaseException) -> str:
    frames = traceback.extract_tb(error.__traceback__)[-4:]
    return f"{error!r} in {' > '.join(f'{frame.name}:{frame.lineno}' for frame in frames)}"
