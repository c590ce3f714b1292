"""What a peer knows about the models in its swarm: who holds which one, and how much work it has."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from statistics import median_low
from typing import NamedTuple

from peer.net.records.summary import ID_PREFIX, StateSummary, check_lag, check_partner
from peer.progress.fingerprint import MAX_DISTANCE, Projection
from peer.progress.stage import Stage
from peer.run.amendment import Amendment


@dataclass(frozen=True)
class SwarmView:
    """The inputs of `peer.statesync.replacement`.

    Attributes:
        max_lag: See `peer.ExchangeConfig`.
        own: This peer's state.
        others: The summaries of the members that are online and whose progress the time allows, keyed by peer id.
        origin: See `peer.replica.state.State`.
        can_measure: Whether this peer can tell which of two models is worse.
        finishers: The summaries of the model on which the run has ended, if it has (`peer.membership.final_model`).
        has_strayed: Whether most partners are too far from this peer to average with it, and it may download for that.
        has_compared: Whether it has measured another model since it has strayed.
        lower_losses: The members whose training loss is lower than this peer's, measured since it has strayed.
        peer_id: This peer's id.
        round_tokens: The work that this peer does in a round, or 0 before its first step.
    """

    max_lag: int
    amendment: Amendment
    own: StateSummary
    others: Mapping[str, StateSummary]
    origin: Projection = ()
    can_measure: bool = True
    finishers: tuple[StateSummary, ...] = ()
    has_strayed: bool = False
    has_compared: bool = False
    lower_losses: frozenset[str] = frozenset()
    peer_id: str = ""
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

    def find_critics(self, holders: Collection[str], model: StateSummary) -> set[str]:
        """Return the members that have measured the model of `holders` as worse than the one that they train."""
        prefixes = {name[:ID_PREFIX] for name in holders}
        critics = {name: each for name, each in self.others.items() if prefixes.intersection(each.rejected)}
        return {name for name, each in critics.items() if not self.can_average(model, each)}

    def can_average(self, one: StateSummary, other: StateSummary) -> bool:
        """Return whether two peers hold the same model, in the sense that they would exchange with each other."""
        return (check_partner(one, other) or check_lag(one, other, self.max_lag)) is None

    def is_final_model(self, model: StateSummary) -> bool:
        """Return whether the run has ended on the given model. Frozen tensors may differ."""
        return any(model.distance(each, self.origin) <= MAX_DISTANCE for each in self.finishers)


class Group(NamedTuple):
    """The ids of other peers that hold one model, and the median of their summaries."""

    holders: frozenset[str]
    summary: StateSummary


def find_groups(view: SwarmView) -> list[Group]:
    """Group the other members by the model that they hold. Only the group of the final model has `Stage.FINAL`.

    Final weights no longer change by averaging, so their holders are recognized by their fingerprint.
    """
    members = _find_members(view)
    final = [name for name, each in members.items() if each.stage is Stage.FINAL and view.is_final_model(each)]
    groups = _group_by_model(view, {name: each for name, each in members.items() if name not in final})
    return [_form_group(view, final, Stage.FINAL), *groups] if final else groups


def _find_members(view: SwarmView) -> dict[str, StateSummary]:
    """Return the other peers that have applied the latest rollback and have trained weights, if any peer has."""
    known = {name: each for name, each in view.others.items() if each.generation <= view.generation}
    for name in view.amendment.access.auxiliaries:  # The server of a new run answers before it has any weights.
        if name in known and known[name].weights != "trained" and not known[name].init_hash:
            del known[name]
    trained = {name: each for name, each in known.items() if each.weights == "trained"} or known
    return {name: each for name, each in trained.items() if each.generation == view.generation}


def _group_by_model(view: SwarmView, members: Mapping[str, StateSummary]) -> list[Group]:
    """Divide members into groups that hold one model each, starting with the largest."""
    remaining = dict(sorted(members.items()))

    def find_holders(model: StateSummary) -> list[str]:
        return [name for name, each in remaining.items() if view.can_average(model, each)]

    groups = []
    while remaining:
        # A member between two models can average with both, so the group forms around the median of its neighbors.
        neighbors = max((find_holders(each) or [name] for name, each in remaining.items()), key=len)
        holders = find_holders(_form_group(view, neighbors).summary) or neighbors
        groups.append(_form_group(view, holders))
        for name in holders:
            del remaining[name]
    return groups


def _form_group(view: SwarmView, holders: Collection[str], max_stage: Stage = Stage.ENDED) -> Group:
    summaries = [view.others[each] for each in sorted(holders)]
    summary = replace(
        summaries[0],
        round=median_low(each.round for each in summaries),
        tokens=median_low(each.tokens for each in summaries),
        recent_tokens=median_low(each.recent_tokens for each in summaries),
        stage=min(max_stage, median_low(each.stage for each in summaries)),
    )
    return Group(frozenset(holders), summary)
