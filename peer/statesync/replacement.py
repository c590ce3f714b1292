"""The rule by which a peer gives up its model: the model with more work wins, unless it measures worse.

Work is the count that travels with the weights (`peer.net.records.work_counter`). Peers whose counts and rounds are
close hold the same model, and average. Of any other two models, the holders of the one with less work download the
other, and measure both on data that its donors cannot know. Neither a later round nor a majority makes up for work.

A count is a claim, so the fewer members vouch for it, the lower the loss has to be (`_find_margin`). In particular,
peers that train together accept neither a higher loss nor an earlier round from one member. Such a member moves on to
their round instead (`find_later_round`). A peer without `eval_fn` has only the checks that need no loss.

A model is given up for one without more work only if it is unusable, rolled back or rejected by the others, or if the
run has ended on another (`Cause`).
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from enum import StrEnum
from typing import NamedTuple

from peer.net.records.summary import CLEAR_MARGIN, StateSummary
from peer.net.records.validation import with_margin
from peer.statesync.swarm_view import Group, SwarmView, find_groups

NOISE_MARGIN = 0.02
"""Relative difference in loss that proves nothing."""

NON_IID_MARGIN = 1.0
"""Replaces `CLEAR_MARGIN` if peers have different data, since training on the others' data can raise a peer's loss."""

MAX_LEAP = 0.5
"""Fraction of the run that one member can claim to be ahead without having a lower loss to show for it."""


class Cause(StrEnum):
    """Why a peer would give up its model. The values are the reasons in docs/protocol.md."""

    MORE_WORK = "more-work"
    UNTRAINED = "untrained"
    ROLLBACK = "rollback"
    DAMAGED = "damaged"
    REJECTED = "rejected"
    FINAL = "final"


class Challenger(NamedTuple):
    """A model that replaces this peer's if its loss is at most `margin` higher. A negative one demands a lower loss."""

    group: Group
    cause: Cause
    margin: float


class Losses(NamedTuple):
    """The losses of this peer's model and of a downloaded one, measured on the same data.

    Attributes:
        conceded: The part of `own` that is due to earlier replacements. It is deducted, so margins do not compound.
        untrained: The loss of the initial weights, if peers have different data. The others may have forgotten all that
            this peer's model knows about its own data, so their model is compared with this loss.
    """

    own: float
    donor: float
    conceded: float = 0.0
    untrained: float = -math.inf


class Decision(NamedTuple):
    """Whether to adopt a downloaded model.

    Attributes:
        reason: Short identifier of the reason, as listed in docs/protocol.md.
        detail: An explanation for the user.
    """

    replaces: bool
    reason: str
    detail: str


# ------------------------------------------------------------------ which models to download


def find_challengers(view: SwarmView) -> list[Challenger]:
    """Return the models that may replace this peer's, starting with the most work. A healthy swarm has none."""
    groups = find_groups(view)
    if view.needs_state or not view.can_measure:  # Such a peer relies on the measurements of the others.
        groups = [each for each in groups if view.count_rejections(each.holders, each.summary) <= len(each.holders)]
    challengers = []
    for group in groups:
        cause = _find_cause(view, group)
        if cause and (margin := _find_margin(view, group, cause, _is_in_time(view, group, groups))) is not None:
            challengers.append(Challenger(group, cause, margin))
    return sorted(challengers, key=lambda each: each.group.summary.tokens, reverse=True)


def _find_cause(view: SwarmView, group: Group) -> Cause | None:
    """Return why a group's model would replace this peer's if its claims were true."""
    own = view.own
    theirs = group.summary
    if own.generation < view.generation:
        return Cause.ROLLBACK if own.weights == "trained" else Cause.UNTRAINED
    if own.weights != theirs.weights:  # These are statuses: one of the two models is untrained or unusable.
        return Cause.UNTRAINED if view.needs_state else None
    is_same_model = view.can_average(own, theirs)
    if theirs.is_final and (is_same_model or view.progress(own) >= 1):
        return Cause.FINAL
    needs_download = not is_same_model or _is_out_of_reach(view, group)
    wins_tie = theirs.tokens == own.tokens and theirs.init_hash < own.init_hash  # Either initial weights will do.
    if needs_download and (theirs.tokens > own.tokens or wins_tie):
        return Cause.UNTRAINED if view.needs_state else Cause.MORE_WORK
    if _is_left_out(view, group) and view.is_rejected_by(group):
        return Cause.REJECTED
    # A partner whose loss has not risen only trails the others.
    is_worse = _has_higher_loss(own, theirs) and (view.has_loss_risen or not is_same_model)
    looks_damaged = is_worse or view.is_rejected_by(group)
    return Cause.DAMAGED if looks_damaged and view.can_measure and view.is_majority(group.holders) else None


def _find_margin(view: SwarmView, group: Group, cause: Cause, is_in_time: bool) -> float | None:
    """Return by how much a group's loss may exceed this peer's, or None if no loss would make its claim credible."""
    if cause is Cause.DAMAGED:
        return -CLEAR_MARGIN
    if not (is_in_time or view.is_majority(group.holders)):
        return None
    if group.sole_trainer and view.generation and not is_in_time:
        return None  # The model from before a rollback would pass any measurement.
    if is_contested(view, group) and (_count_lead(view, group) < 0 or _is_unverifiable(view, group)):
        return None
    # Without an organizer, anybody may have started the run earlier.
    is_doubtful = (_is_leap(view, group) and not view.run.non_iid) or (view.run.has_organizer and not is_in_time)
    if group.sole_trainer and is_doubtful:
        return -NOISE_MARGIN
    if is_contested(view, group):
        return 0.0
    return _usual_margin(view)


def is_contested(view: SwarmView, group: Group) -> bool:
    """Return whether only one member's word, online or not, says that peers who train together are behind."""
    is_opposed = group.sole_trainer and view.partners - group.holders
    if not is_opposed or view.needs_state or view.is_final_model(group.summary):
        return False
    others = [each for name, each in view.last_seen.items() if name != group.sole_trainer]
    return not any(each.generation == view.generation and each.is_far_ahead_of(view.own) for each in others)


def find_unverifiable(view: SwarmView) -> list[Group]:
    """Return the models that this peer declines without a download, although they claim more work."""
    ahead = [each for each in find_groups(view) if _find_cause(view, each) is Cause.MORE_WORK]
    return [each for each in ahead if is_contested(view, each) and _is_unverifiable(view, each)]


def _is_unverifiable(view: SwarmView, group: Group) -> bool:
    """Return whether a peer that cannot measure a loss has no other evidence for one member's claim either.

    A later round shows that this peer's model has been idle. A member that has done more of its work than the peers
    that train it now has been seen to be faster than they are.
    """
    own_work = sum(map(view.counter.work_of, {view.peer_id, *view.partners}))
    is_faster = sum(map(view.counter.work_of, group.holders)) > own_work
    return not (view.can_measure or _count_lead(view, group) > 0 or is_faster)


def _is_out_of_reach(view: SwarmView, group: Group) -> bool:
    """Return whether only auxiliary peers hold a round's worth of work that this peer lacks.

    They have no weight beside a lone member, so averaging would not bring that work.
    """
    own = view.own
    is_behind = group.summary.tokens - own.tokens > view.round_tokens > 0
    return is_behind and not (view.partners or own.is_done or view.find_trainers(group.holders))


def _is_in_time(view: SwarmView, group: Group, groups: Sequence[Group]) -> bool:
    """Return whether there has been time for a group's round and count since the training of this model began."""
    known = view.own
    if view.needs_state:  # This peer knows the run's history only from the others.
        known = min(groups, key=lambda each: (-len(each.holders), each.summary.tokens, each.summary.round)).summary
    needed_s, known_s = (
        view.run.min_seconds(view.amendment, each.round, each.tokens) for each in (group.summary, known)
    )
    return needed_s <= max(view.now_s - known.start_s, known_s)


def _is_leap(view: SwarmView, group: Group) -> bool:
    return view.progress(group.summary) - view.progress(view.own) > MAX_LEAP and not view.own.is_done


def _count_lead(view: SwarmView, group: Group) -> int:
    """Return by how many rounds a group is ahead, or 0 if its round is close enough for averaging."""
    lead = group.summary.round - view.own.round
    return lead if abs(lead) > view.run.limits.max_lag else 0


def _has_higher_loss(one: StateSummary, other: StateSummary) -> bool:
    """Return whether a published loss is clearly higher than another one, without being older."""
    first, second = one.validation, other.validation
    if first is None or second is None or first.dataset != second.dataset:
        return False
    return first.round >= second.round and first.loss > with_margin(second.loss, CLEAR_MARGIN)


def _usual_margin(view: SwarmView) -> float:
    """Return the margin beyond which a loss is worse. A swarm's large steps keep its loss above a lone peer's."""
    return NON_IID_MARGIN if view.run.non_iid else CLEAR_MARGIN


# ------------------------------------------------------------------ whether to adopt a download


def decide_replacement(view: SwarmView, challenger: Challenger, new_tokens: int, losses: Losses | None) -> Decision:
    """Decide whether to adopt a downloaded model.

    Args:
        view: The state of the swarm.
        challenger: The result of `find_challengers` that has been downloaded.
        new_tokens: The work in the downloaded model that this peer's model lacks.
        losses: The measured losses, or None if this peer has nothing to measure or to compare with.
    """
    group, cause, margin = challenger
    if view.own.weights == "missing":
        return Decision(True, Cause.UNTRAINED, "this peer had no usable weights")
    if cause is Cause.ROLLBACK:
        return Decision(True, cause, "the organizer has rolled the run back")
    if cause is Cause.MORE_WORK and not new_tokens:
        return Decision(False, "nothing-new", "that model holds no work that this peer's lacks")
    counts = f"{group.summary.tokens:,} {view.run.unit}, and this peer's on {view.own.tokens:,}"
    evidence = f"that model has been trained on {counts}"
    if losses is not None:
        evidence += f"; its loss is {losses.donor:.3f}, compared with {losses.own:.3f}"
        reference = max(losses.own, losses.untrained)
        if losses.donor > with_margin(reference - losses.conceded, _usual_margin(view)):
            return Decision(False, "worse", evidence)
        if losses.donor > with_margin(reference if margin > 0 else losses.own, margin):
            return Decision(False, "unproven", f"only a lower loss could confirm the claim that {evidence}")
    details = {
        Cause.UNTRAINED: "this peer had no trained weights",
        Cause.REJECTED: f"the others have found this peer's model worse, or have no eval_fn to verify it; {evidence}",
        Cause.FINAL: "the run has ended on this model",
    }
    return Decision(True, cause, details.get(cause, evidence))


# ------------------------------------------------------------------ rejoining without a download


def find_later_round(view: SwarmView) -> int | None:
    """Return the round to which a peer that is alone with the most work moves on, if others are at a later one.

    Rounds are only the run's clock. The peer gives up the rounds in between if it can then average with the others, or
    if they train together and would not go back for it.
    """
    own = view.own
    if view.needs_state or view.partners or own.is_final:
        return None
    for group in (groups := find_groups(view)):
        theirs = group.summary
        is_later = _count_lead(view, group) > 0 and _is_in_time(view, group, groups) and not theirs.is_final
        would_average = view.can_average(replace(own, round=theirs.round), theirs) and not _is_leap(view, group)
        # Early in a run, any two counts are close. Averaging with under half of the work would only dilute this model.
        would_average &= theirs.tokens >= own.tokens / 2
        if is_later and theirs.tokens <= own.tokens and (would_average or _is_left_out(view, group)):
            return theirs.round
    return None


def _is_left_out(view: SwarmView, group: Group) -> bool:
    """Return whether this peer is alone, while the members of a group train together."""
    return not view.partners and len(view.find_trainers(group.holders)) > 1
