"""The rule by which a peer gives up its model: the model with the most work wins, unless it measures worse.

1. **Claims choose the candidates** (`find_candidates`). Peers that can average with each other hold the same model. Any
   model with more work is a candidate, however few hold it, if there has been time for that work (`is_plausible`).
2. **A measurement decides** (`decide_replacement`), on data that the donors cannot know. A peer that has nothing to
   measure or to compare with relies on the measurements that the others publish.

Only a rollback, which the organizer has signed, needs neither. The download itself is checked against the other holders
(`peer.statesync.witnesses`).
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from statistics import median_high, median_low
from typing import NamedTuple

from peer.membership.quorum import find_majority
from peer.net.records.fingerprint import MAX_DISTANCE, Projection
from peer.net.records.summary import (
    CLEAR_MARGIN,
    ID_PREFIX,
    RoundLimits,
    Stage,
    StateSummary,
    check_partner,
    outclasses,
)
from peer.net.records.token_count import MAX_GROWTH, MIN_ROUNDS
from peer.net.records.validation import with_margin
from peer.run.amendment import Amendment

NOISE_MARGIN = 0.02
"""Relative difference in loss that proves nothing."""

NON_IID_MARGIN = 1.0
"""Replaces `CLEAR_MARGIN` if peers have different data, since training on the others' data can raise a peer's loss."""

MAX_COUNT_ERROR = 0.25
"""Token counts are estimates. They are equal if they differ by less than this fraction and `max_lag` rounds of work."""


class RunTerms(NamedTuple):
    """The settings of a `peer.Run` on which the rule depends."""

    rounds: int
    tokens: int | None
    round_seconds: float | None
    limits: RoundLimits
    has_organizer: bool
    non_iid: bool
    unit: str


@dataclass(frozen=True)
class SwarmView:
    """The inputs of the rule.

    Attributes:
        own: This peer's state.
        others: The unverified summaries of the members that are online, keyed by peer id.
        now_s: Unix time.
        origin: See `peer.replica.state.State`.
        can_measure: Whether this peer can compute a loss.
        finishers: The members that have ended the run in this peer's absence (`peer.membership.final_model`).
    """

    run: RunTerms
    amendment: Amendment
    own: StateSummary
    others: Mapping[str, StateSummary]
    now_s: float = 0.0
    origin: Projection = ()
    can_measure: bool = True
    finishers: tuple[StateSummary, ...] = ()

    @property
    def generation(self) -> int:
        """The generation of the organizer's latest rollback, or 0 if there is none."""
        return max(self.own.generation, self.amendment.generation)

    @property
    def needs_state(self) -> bool:
        """Whether this peer lacks usable trained weights."""
        return self.own.weights != "trained" or self.own.generation < self.generation

    @property
    def partners(self) -> set[str]:
        """The ids of the other members that train this peer's model."""
        return self.find_trainers([name for name, each in self.others.items() if self.can_average(self.own, each)])

    def find_trainers(self, names: Collection[str]) -> set[str]:
        """Return those of the given peers that are not auxiliary peers."""
        return set(names).difference(self.amendment.access.auxiliaries)

    def count_rejections(self, holders: Collection[str], model: StateSummary) -> int:
        """Return the number of members that have measured the model of `holders` as worse, and train another one."""
        prefixes = {name[:ID_PREFIX] for name in holders}
        rejecting = [each for each in self.others.values() if prefixes.intersection(each.rejected)]
        return sum(not self.can_average(model, each) for each in rejecting)

    def can_average(self, one: StateSummary, other: StateSummary) -> bool:
        """Return whether two peers hold the same model, in the sense that they would exchange with each other."""
        return self.run.limits.are_near(one.round, other.round) and check_partner(one, other) is None

    def progress(self, model: StateSummary) -> float:
        """Return the fraction of the run that a model has completed."""
        budget = self.amendment.budget(self.run.tokens) or math.inf
        return max(model.round / self.amendment.last_round(self.run.rounds), model.tokens / budget)


class Group(NamedTuple):
    """Other peers that hold one model.

    Attributes:
        holders: Their peer ids.
        summary: The median of their summaries.
        sole_trainer: The id of the member on whose word the model rests, if there is no other holder.
        min_gain: Margin by which the model's loss has to be lower than this peer's, or None if it need not be lower.
    """

    holders: frozenset[str]
    summary: StateSummary
    sole_trainer: str | None = None
    min_gain: float | None = None


class Losses(NamedTuple):
    """The loss that a downloaded model is compared with, and its own, measured on the same data."""

    own: float
    donor: float


class Decision(NamedTuple):
    """Whether to adopt a downloaded model.

    Attributes:
        reason: Short identifier of the reason, as listed in docs/protocol.md.
        detail: An explanation for the user.
    """

    replaces: bool
    reason: str
    detail: str


# ------------------------------------------------------------------ the claims


def find_candidates(view: SwarmView) -> list[Group]:
    """Return the models that may replace this peer's, starting with the most work. A healthy swarm has none."""
    own = view.own
    members = _find_members(view)
    if (final := _find_final_group(view, members)) is not None:
        distance = median_low(own.distance(members[each], view.origin) for each in final.holders)
        if distance <= MAX_DISTANCE and not view.needs_state:
            return []
        members = {name: each for name, each in members.items() if name not in final.holders}
    groups = [*filter(None, [final]), *_find_groups(view, members)]
    if view.needs_state or not view.can_measure:
        groups = [each for each in groups if view.count_rejections(each.holders, each.summary) <= len(each.holders)]
    known = own
    if view.needs_state and groups:  # This peer knows the run's history only from the others.
        known = min(groups, key=lambda each: (-len(each.holders), each.summary.tokens, each.summary.round)).summary
    candidates = filter(None, (_as_candidate(view, each, known) for each in groups))
    return sorted(candidates, key=lambda each: (each.summary.tokens, each.summary.round), reverse=True)


def compare_work(one: StateSummary, other: StateSummary, max_lag: int) -> int:
    """Return 1 if the first model has more work, -1 if it has less, and otherwise 0. Rounds break a tie of tokens."""
    error = max(each.tokens * min(MAX_COUNT_ERROR, max_lag / max(1, each.round)) for each in (one, other))
    for lead, tolerance in ((one.tokens - other.tokens, error), (one.round - other.round, max_lag)):
        if abs(lead) > tolerance:
            return 1 if lead > 0 else -1
    return 0


def is_plausible(view: SwarmView, claim: StateSummary, known: StateSummary) -> bool:
    """Return whether there has been time for a claimed model, given the history of a known one.

    Another model can have gained on the known one only while nobody trained the latter. During that time, the swarm may
    have been `MAX_GROWTH` times as fast as it was on average. Rounds without a fixed duration bound only the tokens.
    """
    run = view.run
    gained_rounds: float = abs(claim.round - known.round)
    if run.round_seconds and known.start_s:
        idle_rounds = max(0.0, (view.now_s - known.start_s) / run.round_seconds - known.round)
        shortened = MIN_ROUNDS * min(1.0, claim.tokens / (view.amendment.budget(run.tokens) or math.inf))
        if claim.round - known.round > idle_rounds + shortened + run.limits.max_lag + 1:
            return False
        gained_rounds = max(min(idle_rounds, claim.round), claim.round - known.round)
    return claim.tokens - known.tokens <= MAX_GROWTH * known.tokens_per_round * (gained_rounds + 1)


def _as_candidate(view: SwarmView, group: Group, known: StateSummary) -> Group | None:
    """Return a group with the proof that its model needs, or None if that model is not worth a download."""
    theirs = group.summary
    trainers = view.find_trainers(view.others)
    is_unopposed = len(trainers & group.holders) > len(trainers - group.holders) or not trainers
    if not _is_ahead(view, group):
        may_be_better = is_unopposed and outclasses(theirs.validation, view.own.validation)
        return group._replace(min_gain=CLEAR_MARGIN) if may_be_better else None
    is_in_time = is_plausible(view, theirs, known)
    if not (is_in_time or is_unopposed):
        return None
    if group.sole_trainer is None:
        return group
    if view.generation and not is_in_time:  # The model from before the rollback would pass any measurement.
        return None
    # One member's word moves a peer as far as the time allows. It does not end the run for a swarm or a newcomer.
    skips_ahead = view.progress(theirs) > (1 + view.progress(view.own)) / 2 and not view.own.is_done
    if is_in_time:
        needs_proof = skips_ahead and (view.needs_state or not is_unopposed)
    else:
        needs_proof = skips_ahead or view.run.has_organizer  # Without one, anybody may have started earlier.
    return group._replace(min_gain=NOISE_MARGIN if needs_proof else None)


def _is_ahead(view: SwarmView, group: Group) -> bool:
    """Return whether a group's model claims to win against this peer's."""
    own = view.own
    theirs = group.summary
    if own.generation < view.generation or own.weights != theirs.weights:
        return view.needs_state
    if theirs.is_final and view.progress(own) >= 1:
        return True  # Both have done all the work that the run asks for.
    if view.can_average(own, theirs):
        return theirs.is_final
    if view.run.limits.are_near(own.round, theirs.round) and own.init_hash == theirs.init_hash:
        return False  # Only their losses keep these copies apart.
    if order := compare_work(theirs, own, view.run.limits.max_lag):
        return order > 0
    # The initial weights differ, and either will do, so the side that needs fewer downloads yields.
    return (len(view.find_trainers(group.holders)), own.init_hash) > (1 + len(view.partners), theirs.init_hash)


def _find_members(view: SwarmView) -> dict[str, StateSummary]:
    """Return the other peers that have applied the latest rollback and have trained weights, if any peer has."""
    known = {name: each for name, each in view.others.items() if each.generation <= view.generation}
    trained = {name: each for name, each in known.items() if each.weights == "trained"} or known
    current = {name: each for name, each in trained.items() if each.generation == view.generation}
    order = view.amendment.rollback
    if order and view.needs_state and (organizer := view.others.get(order.donor)):
        # No loss can verify a rollback, so the organizer's peer says which model it is.
        return {name: each for name, each in current.items() if view.can_average(organizer, each)}
    return current


def _find_final_group(view: SwarmView, members: Mapping[str, StateSummary]) -> Group | None:
    """Return the members that hold one final model, if they are most of those that are online.

    Averaging cannot merge a model into a final one, so these peers are compared by their fingerprints. A model that is
    final before the end of the run concerns only a peer whose loop has ended too.
    """

    def is_final(other: StateSummary) -> bool:
        return other.is_final and (view.own.is_done or view.progress(other) >= 1)

    def has_ended_run(other: StateSummary) -> bool:
        return other.is_final and any(other.has_same_model(each, view.origin) for each in view.finishers)

    # The vote on this model is over, so one holder is enough.
    if view.own.is_done and (holders := [name for name, each in members.items() if has_ended_run(each)]):
        return _form_group(view, holders, Stage.FINAL)
    # An auxiliary peer that is not final has only not caught up yet.
    trainers = view.find_trainers(members)
    asked = {name: each for name, each in members.items() if is_final(each) or name in trainers}
    ballots = {name: each if is_final(each) else None for name, each in asked.items()}
    if view.own.is_final:
        ballots[""] = None  # A final model is not given up in a tie.
    vote = find_majority(ballots, lambda one, other: one.distance(other, view.origin) <= MAX_DISTANCE)
    return _form_group(view, vote.holders, Stage.FINAL) if vote.is_majority else None


def _find_groups(view: SwarmView, members: Mapping[str, StateSummary]) -> list[Group]:
    """Divide members into groups that hold one model each, starting with the largest."""
    remaining = dict(sorted(members.items()))

    def find_holders(model: StateSummary) -> list[str]:
        return [name for name, each in remaining.items() if view.can_average(model, each)]

    groups = []
    while remaining:
        # A member between two models can average with both, so the group forms around the median of its neighbors.
        neighbors = max((find_holders(each) or [name] for name, each in remaining.items()), key=len)
        holders = find_holders(_form_group(view, neighbors, Stage.DONE).summary) or neighbors
        groups.append(_form_group(view, holders, Stage.DONE))
        for name in holders:
            del remaining[name]
    return groups


def _form_group(view: SwarmView, holders: Collection[str], max_stage: Stage) -> Group:
    summaries = [view.others[each] for each in sorted(holders)]
    stage = min(max_stage, median_low(each.stage for each in summaries))
    validations = sorted((each.validation for each in summaries if each.validation), key=lambda each: each.loss)
    trainers = view.find_trainers(holders)
    summary = replace(
        summaries[0],
        round=median_low(each.round for each in summaries),
        tokens=median_low(each.tokens for each in summaries),
        start_s=median_high(each.start_s for each in summaries),
        validation=validations[len(validations) // 2] if 2 * len(validations) > len(trainers) else None,
        is_done=stage >= Stage.DONE,
        is_final=stage is Stage.FINAL,
    )
    return Group(frozenset(holders), summary, min(trainers, default=None) if len(holders) == 1 else None)


# ------------------------------------------------------------------ the measurement


def decide_replacement(view: SwarmView, group: Group, losses: Losses | None) -> Decision:
    """Decide whether to adopt the model of a group from `find_candidates`.

    A loss is worse only beyond a margin, because a swarm's large steps keep its loss above that of a lone peer.

    Args:
        view: The state of the swarm.
        group: The holders of the downloaded model.
        losses: The measured losses, or None if this peer has nothing to measure or to compare with.
    """
    own = view.own
    theirs = group.summary
    if own.weights == "missing":
        return Decision(True, "untrained", "this peer had no usable weights")
    if own.weights == "trained" and view.needs_state:
        return Decision(True, "rollback", "the organizer has rolled the run back")
    evidence = f"that model has been trained on {theirs.tokens:,} {view.run.unit}, and this peer's on {own.tokens:,}"
    if losses is not None:
        evidence += f"; its loss is {losses.donor:.3f}, compared with {losses.own:.3f}"
        if losses.donor > with_margin(losses.own, NON_IID_MARGIN if view.run.non_iid else CLEAR_MARGIN):
            return Decision(False, "worse", evidence)
        if group.min_gain is not None and with_margin(losses.donor, group.min_gain) >= losses.own:
            return Decision(False, "unproven", f"only a lower loss could confirm the claim that {evidence}")
    if view.needs_state:
        return Decision(True, "untrained", "this peer had no trained weights")
    if theirs.is_final:
        return Decision(True, "final", "most peers have ended on this model")
    return Decision(True, "no-worse", evidence)
