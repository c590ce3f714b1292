"""What a peer knows about the models in its swarm: who holds which one, and what the holders claim about it."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from statistics import median_high, median_low
from typing import NamedTuple

from peer.membership.quorum import find_majority
from peer.net.records.fingerprint import MAX_DISTANCE, Projection
from peer.net.records.summary import ID_PREFIX, RoundLimits, Stage, StateSummary, check_lag, check_partner
from peer.net.records.work_counter import WorkCounter
from peer.run.amendment import Amendment


class RunTerms(NamedTuple):
    """The settings of a `peer.Run` on which `peer.statesync.replacement` depends."""

    rounds: int
    tokens: int | None
    min_seconds: Callable[[Amendment, int, int], float]
    limits: RoundLimits
    has_organizer: bool
    non_iid: bool
    unit: str


@dataclass(frozen=True)
class SwarmView:
    """The inputs of `peer.statesync.replacement`.

    Attributes:
        own: This peer's state.
        others: The unverified summaries of the members that are online, keyed by peer id.
        now_s: Unix time.
        origin: See `peer.replica.state.State`.
        can_measure: Whether this peer can compute a loss.
        finishers: The members that have ended the run in this peer's absence (`peer.membership.final_model`).
        has_loss_risen: Whether this peer's validation loss is clearly above its best one.
        last_seen: The last summaries of all members, online or not, as far as they have been looked up.
        peer_id: This peer's id.
        counter: The work of each member in this peer's model.
        round_tokens: The work that this peer does in a round, or 0 before its first step.
    """

    run: RunTerms
    amendment: Amendment
    own: StateSummary
    others: Mapping[str, StateSummary]
    now_s: float = 0.0
    origin: Projection = ()
    can_measure: bool = True
    finishers: tuple[StateSummary, ...] = ()
    has_loss_risen: bool = False
    last_seen: Mapping[str, StateSummary] = field(default_factory=dict)
    peer_id: str = ""
    counter: WorkCounter = field(default_factory=WorkCounter)
    round_tokens: float = 0.0

    @property
    def generation(self) -> int:
        """The generation of the organizer's latest rollback, or 0 if there is none."""
        return max(self.own.generation, self.amendment.generation)

    @property
    def needs_state(self) -> bool:
        """Whether this peer lacks usable trained weights."""
        return self.own.weights != "trained" or self.own.generation < self.generation

    @cached_property
    def partners(self) -> set[str]:
        """The ids of the other members that train this peer's model."""
        return self.find_trainers([name for name, each in self.others.items() if self.can_average(self.own, each)])

    def find_trainers(self, names: Collection[str]) -> set[str]:
        """Return those of the given peers that are not auxiliary peers."""
        return set(names).difference(self.amendment.access.auxiliaries)

    def is_majority(self, names: Collection[str]) -> bool:
        """Return whether some peers include most of the other members that train, or nobody else trains."""
        trainers = self.find_trainers(self.others)
        return 2 * len(trainers.intersection(names)) > len(trainers) or not trainers

    def is_rejected_by(self, group: Group) -> bool:
        """Return whether most trainers of another model have declined to adopt this peer's."""
        prefixes = {name[:ID_PREFIX] for name in (self.peer_id, *self.partners)}
        trainers = self.find_trainers(group.holders)
        rejections = sum(not prefixes.isdisjoint(self.others[name].rejected) for name in trainers)
        return 2 * rejections > len(trainers) and not self.can_average(self.own, group.summary)

    def count_rejections(self, holders: Collection[str], model: StateSummary) -> int:
        """Return the number of members that have declined to adopt the model of `holders`, and train another one."""
        prefixes = {name[:ID_PREFIX] for name in holders}
        rejecting = [each for each in self.others.values() if prefixes.intersection(each.rejected)]
        return sum(not self.can_average(model, each) for each in rejecting)

    def can_average(self, one: StateSummary, other: StateSummary) -> bool:
        """Return whether two peers hold the same model, in the sense that they would exchange with each other."""
        return (check_partner(one, other) or check_lag(one, other, self.run.limits.max_lag)) is None

    def is_final_model(self, model: StateSummary) -> bool:
        """Return whether this peer is done, and the run has ended on the given model in its absence."""
        is_same = any(model.has_same_model(each, self.origin) for each in self.finishers)
        return self.own.is_done and model.is_final and is_same

    def progress(self, model: StateSummary) -> float:
        """Return the fraction of the run that a model has completed."""
        budget = self.amendment.budget(self.run.tokens) or math.inf
        return max(model.round / self.amendment.last_round(self.run.rounds), model.tokens / budget)


class Group(NamedTuple):
    """Other peers that hold one model.

    Attributes:
        holders: Their peer ids.
        summary: The median of their summaries.
        sole_trainer: The id of the holder, if there is only one and it is not an auxiliary peer. The model's claims
            then depend entirely on that member's honesty.
        max_tokens: The highest count that a holder claims.
    """

    holders: frozenset[str]
    summary: StateSummary
    sole_trainer: str | None = None
    max_tokens: float = math.inf


def find_groups(view: SwarmView) -> list[Group]:
    """Group the other members by the model that they hold.

    The result is empty if this peer already holds the final model of the run, because no other one can replace it.
    """
    members = _find_members(view)
    if (final := _find_final_group(view, members)) is None:
        return _group_by_model(view, members)
    distance = median_low(view.own.distance(members[each], view.origin) for each in final.holders)
    if distance <= MAX_DISTANCE and not view.needs_state:
        return []
    return [final, *_group_by_model(view, {name: each for name, each in members.items() if name not in final.holders})]


def _find_members(view: SwarmView) -> dict[str, StateSummary]:
    """Return the other peers that have applied the latest rollback and have trained weights, if any peer has."""
    known = {name: each for name, each in view.others.items() if each.generation <= view.generation}
    trained = {name: each for name, each in known.items() if each.weights == "trained"} or known
    current = {name: each for name, each in trained.items() if each.generation == view.generation}
    order = view.amendment.rollback
    if order and view.needs_state and (organizer := view.others.get(order.donor)):
        # The weights of a rollback may be worse than the current ones, so a loss cannot verify them. Only the peers
        # that hold the same model as the organizer's peer are therefore considered.
        return {name: each for name, each in current.items() if view.can_average(organizer, each)}
    return current


def _find_final_group(view: SwarmView, members: Mapping[str, StateSummary]) -> Group | None:
    """Return the members that hold one final model, if they are most of those that are online.

    Final weights no longer change by averaging, so close counts and rounds do not imply the same model. These peers are
    compared by their fingerprints instead. A model that has become final before the end of the run is considered only
    if this peer's training loop has ended too.
    """

    def is_final(other: StateSummary) -> bool:
        return other.is_final and (view.own.is_done or view.progress(other) >= 1)

    if holders := [name for name, each in members.items() if view.is_final_model(each)]:
        # The run has already ended on this model in this peer's absence, so a single holder is enough.
        return _form_group(view, holders, Stage.FINAL)
    # An auxiliary peer that is not final merely lags behind the members, so it does not vote against a final model.
    trainers = view.find_trainers(members)
    asked = {name: each for name, each in members.items() if is_final(each) or name in trainers}
    ballots = {name: each if is_final(each) else None for name, each in asked.items()}
    if view.own.is_final:
        # This peer votes against the others, so that it does not give up its own final model in a tie.
        ballots[""] = None
    vote = find_majority(ballots, lambda one, other: one.distance(other, view.origin) <= MAX_DISTANCE)
    return _form_group(view, vote.holders, Stage.FINAL) if vote.is_majority else None


def _group_by_model(view: SwarmView, members: Mapping[str, StateSummary]) -> list[Group]:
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
        recent_tokens=median_low(each.recent_tokens for each in summaries),
        start_s=median_high(each.start_s for each in summaries),
        validation=validations[len(validations) // 2] if 2 * len(validations) > len(trainers) else None,
        is_done=stage >= Stage.DONE,
        is_final=stage is Stage.FINAL,
    )
    sole_trainer = min(trainers, default=None) if len(holders) == 1 else None
    return Group(frozenset(holders), summary, sole_trainer, max(each.tokens for each in summaries))
