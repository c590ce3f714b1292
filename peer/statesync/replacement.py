"""The rule by which a peer gives up its model: the model with more work wins, unless it measures worse.

Work is the count that travels with the weights (`peer.net.records.work_counter`). Peers whose counts and rounds are
close are considered to hold the same model, and average with each other. If two models are further apart, the holders
of the one with less work download the other. They then measure the loss of both on data that the donors cannot know. A
model with less work does not win by being at a later round or by having more holders.

Counts are self-reported and can be false. The fewer members report a count, the lower the loss of their model therefore
has to be (`_find_margin`). In particular, peers that train together do not adopt the model of a single member if it has
a higher loss or is at an earlier round. In the latter case, that member advances to their round instead
(`find_later_round`). A peer without `eval_fn` cannot measure a loss, and applies only the other checks.

A peer adopts a model that does not have more work only if its own is unusable, has been rolled back or has been
rejected by the others, or if the run has ended on the other model (`Cause`).

See "Replacing state" in docs/protocol.md for the complete rule.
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
"""Relative difference in loss that is small enough to be measurement noise."""

NON_IID_MARGIN = 1.0
"""Replaces `CLEAR_MARGIN` if peers have different data, since training on the others' data can raise a peer's loss."""

MAX_LEAP = 0.5
"""Fraction of the run by which a single member may claim to be ahead. A larger lead requires a lower loss."""


class Cause(StrEnum):
    """Why a peer would give up its model. The values are the reasons in docs/protocol.md."""

    MORE_WORK = "more-work"
    UNTRAINED = "untrained"
    ROLLBACK = "rollback"
    DAMAGED = "damaged"
    REJECTED = "rejected"
    FINAL = "final"


class Challenger(NamedTuple):
    """A model that may replace this peer's.

    Attributes:
        group: The peers that hold the model.
        cause: Why this peer would adopt it.
        margin: The relative amount by which its loss may exceed that of this peer's model. If the margin is negative,
            its loss has to be lower by that amount.
    """

    group: Group
    cause: Cause
    margin: float


class Losses(NamedTuple):
    """The losses of this peer's model and of a downloaded one, measured on the same data.

    Attributes:
        conceded: The increase in loss that this peer has accepted in earlier replacements and not yet made up for. It
            is deducted from `own`, so that a series of replacements cannot raise the loss by one margin each.
        untrained: The loss of the initial weights, if peers have different data. A good model that was trained only on
            the others' data can be as bad on this peer's data as an untrained one. It is therefore compared with the
            higher of `own` and this loss.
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
    # A peer that has no trained model or no eval_fn cannot compare losses. It relies on the measurements of the others,
    # and skips a model that more members have rejected than hold.
    if view.needs_state or not view.can_measure:
        groups = [each for each in groups if view.count_rejections(each.holders, each.summary) <= len(each.holders)]
    challengers = []
    for group in groups:
        cause = _find_cause(view, group)
        if cause and (margin := _find_margin(view, group, cause, _had_enough_time(view, group, groups))) is not None:
            challengers.append(Challenger(group, cause, margin))
    return sorted(challengers, key=lambda each: each.group.summary.tokens, reverse=True)


def _find_cause(view: SwarmView, group: Group) -> Cause | None:
    """Return why a group's model would replace this peer's if its claims were true."""
    own = view.own
    theirs = group.summary
    if own.generation < view.generation:
        return Cause.ROLLBACK if own.weights == "trained" else Cause.UNTRAINED
    # `weights` is a status, not a tensor. The statuses differ if one of the two models is untrained or unusable.
    if own.weights != theirs.weights:
        return Cause.UNTRAINED if view.needs_state else None
    is_same_model = view.can_average(own, theirs)
    if theirs.is_final and (is_same_model or view.progress(own) >= 1):
        return Cause.FINAL
    needs_download = not is_same_model or _only_auxiliaries_are_ahead(view, group)
    # If the counts are equal, the lower hash of the initial weights wins, so that all peers make the same choice.
    wins_tie = theirs.tokens == own.tokens and theirs.init_hash < own.init_hash
    if needs_download and (theirs.tokens > own.tokens or wins_tie):
        return Cause.UNTRAINED if view.needs_state else Cause.MORE_WORK
    if _is_left_out(view, group) and view.is_rejected_by(group):
        return Cause.REJECTED
    # Among holders of the same model, a higher loss usually means that this peer is slightly behind. It suggests damage
    # only if the loss has also risen above this peer's own best one.
    is_worse = _has_higher_loss(own, theirs) and (view.has_loss_risen or not is_same_model)
    looks_damaged = is_worse or view.is_rejected_by(group)
    return Cause.DAMAGED if looks_damaged and view.can_measure and view.is_majority(group.holders) else None


def _find_margin(view: SwarmView, group: Group, cause: Cause, had_enough_time: bool) -> float | None:
    """Return by how much a group's loss may exceed this peer's, or None if no loss would make its claim credible."""
    if cause is Cause.DAMAGED:
        return -CLEAR_MARGIN
    if not (had_enough_time or view.is_majority(group.holders)):
        return None
    if group.sole_trainer and view.generation and not had_enough_time:
        # A member could present the model from before the rollback, which has been trained for longer and would pass
        # any measurement. Only the lack of time exposes such a claim.
        return None
    if is_contested(view, group) and (_rounds_ahead(view, group) < 0 or _is_unverifiable(view, group)):
        return None
    # A lack of time is suspicious only in a run with an organizer. Without one, the run has no signed start, and
    # another peer may really have begun to train earlier than this one.
    is_doubtful = (_is_leap(view, group) and not view.run.non_iid) or (view.run.has_organizer and not had_enough_time)
    if group.sole_trainer and is_doubtful:
        return -NOISE_MARGIN
    if is_contested(view, group):
        return 0.0
    return _usual_margin(view)


def is_contested(view: SwarmView, group: Group) -> bool:
    """Return whether a single member claims to be ahead of this peer and its partners, and nobody backs that claim.

    The claim is backed if the last record of any other member, online or not, is also far ahead of this peer.
    """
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
    """Return whether this peer can neither measure a loss nor find other evidence for a single member's claim.

    Two kinds of evidence make it plausible that the member has done more work. If it is at a later round, this peer's
    model has not been trained for some time. If it has contributed more to this peer's model than this peer and its
    partners together, it is known to be faster than they are.
    """
    own_work = sum(map(view.counter.work_of, {view.peer_id, *view.partners}))
    is_faster = sum(map(view.counter.work_of, group.holders)) > own_work
    return not (view.can_measure or _rounds_ahead(view, group) > 0 or is_faster)


def _only_auxiliaries_are_ahead(view: SwarmView, group: Group) -> bool:
    """Return whether this peer trains alone, and lacks more than a round of work that only auxiliary peers hold.

    An auxiliary peer has a negligible weight when it averages with the only member. That work would therefore not
    arrive through exchanges, and has to be downloaded.
    """
    own = view.own
    is_behind = group.summary.tokens - own.tokens > view.round_tokens > 0
    return is_behind and not (view.partners or own.is_done or view.find_trainers(group.holders))


def _had_enough_time(view: SwarmView, group: Group, groups: Sequence[Group]) -> bool:
    """Return whether there has been time for a group's round and count since the training of this model began."""
    known = view.own
    # A peer without trained weights has no history of its own, so it takes the start from the largest group.
    if view.needs_state:
        known = min(groups, key=lambda each: (-len(each.holders), each.summary.tokens, each.summary.round)).summary
    needed_s, known_s = (
        view.run.min_seconds(view.amendment, each.round, each.tokens) for each in (group.summary, known)
    )
    return needed_s <= max(view.now_s - known.start_s, known_s)


def _is_leap(view: SwarmView, group: Group) -> bool:
    """Return whether a group is more than `MAX_LEAP` of the run ahead of this peer, which is still training."""
    return view.progress(group.summary) - view.progress(view.own) > MAX_LEAP and not view.own.is_done


def _rounds_ahead(view: SwarmView, group: Group) -> int:
    """Return by how many rounds a group is ahead (negative if behind), or 0 if it is close enough for averaging."""
    lead = group.summary.round - view.own.round
    return lead if abs(lead) > view.run.limits.max_lag else 0


def _has_higher_loss(one: StateSummary, other: StateSummary) -> bool:
    """Return whether a published loss is clearly higher than another one, without being older."""
    first, second = one.validation, other.validation
    if first is None or second is None or first.dataset != second.dataset:
        return False
    return first.round >= second.round and first.loss > with_margin(second.loss, CLEAR_MARGIN)


def _usual_margin(view: SwarmView) -> float:
    """Return the relative increase in loss above which a model counts as worse.

    The margin is generous, because a swarm takes larger steps than a single peer. That keeps its loss higher during
    training, even if its model has more work.
    """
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
    """Return the later round of other peers to which this peer should advance without a download, or None.

    This applies to a peer that has no partners and at least as much work as those peers. Rounds only measure the run's
    time, so skipping some does not change the weights. The peer skips them if it can then average with the others. It
    also does so if the others train together, because they would not adopt a single member's model at an earlier round.
    """
    own = view.own
    if view.needs_state or view.partners or own.is_final:
        return None
    for group in (groups := find_groups(view)):
        theirs = group.summary
        is_later = _rounds_ahead(view, group) > 0 and _had_enough_time(view, group, groups) and not theirs.is_final
        would_average = view.can_average(replace(own, round=theirs.round), theirs) and not _is_leap(view, group)
        # Early in a run, any two counts are close enough for averaging. However, averaging with a model that has less
        # than half of the work would only make this one worse.
        would_average &= theirs.tokens >= own.tokens / 2
        if is_later and theirs.tokens <= own.tokens and (would_average or _is_left_out(view, group)):
            return theirs.round
    return None


def _is_left_out(view: SwarmView, group: Group) -> bool:
    """Return whether this peer is alone, while the members of a group train together."""
    return not view.partners and len(view.find_trainers(group.holders)) > 1
