"""The rule by which a peer gives up its weights and its round for those of other peers.

1. **The candidate is the model of the median peer.** Peers that can average with each other hold the same model
   (`find_groups`). A minority cannot move a median, so nothing that it reports is ever downloaded. If the vote is tied,
   as between two friends, both sides are candidates.
2. **That model is adopted only if it is no worse** on data that its donors cannot know (`decide_replacement`). The
   round and the token count are the median of its holders. Only a majority of all members (`peer.membership.quorum`)
   gets the benefit of the doubt.

The one exception is a rollback, which the organizer has signed. The download itself is checked against the other
holders (`peer.statesync.witnesses`).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from statistics import median_high, median_low
from typing import Any, Literal, NamedTuple

from peer.membership.quorum import Quorum, find_majority
from peer.net.records.fingerprint import MAX_DISTANCE, Projection
from peer.net.records.summary import CLEAR_MARGIN, RoundLimits, Stage, StateSummary, check_partner, outclasses
from peer.net.records.validation import with_margin

NOISE_MARGIN = 0.02
"""Relative difference in loss that proves nothing."""

CLEAR_WORK_RATIO = 2
"""Ratio of token counts above which a model counts as clearly better, if losses cannot be compared."""


@dataclass(frozen=True)
class SwarmView:
    """The inputs of the rule.

    Attributes:
        own: This peer's state.
        others: The unverified summaries of the voters that are online, keyed by peer id.
        quorum: All members, including those that are not.
        limits: Determines which rounds are close enough for averaging.
        progress: Function that returns the completed fraction of the run at a round and a token count.
        generation: Generation of the organizer's latest rollback, or 0 if there is none.
        rollback_donor: Id of the organizer's peer, which serves the weights of that rollback.
        origin: See `peer.replica.state.State`.
        has_vote: False while a new peer is still choosing its first model, so that it does not break a tie.
        auxiliaries: Ids of the auxiliary peers. They hold a model, but vote only while no other member is online.
    """

    own: StateSummary
    others: Mapping[str, StateSummary]
    quorum: Quorum
    limits: RoundLimits
    progress: Callable[[int, int], float]
    generation: int = 0
    rollback_donor: str = ""
    origin: Projection = ()
    has_vote: bool = True
    auxiliaries: Collection[str] = ()

    @property
    def needs_state(self) -> bool:
        """Whether this peer lacks usable trained weights."""
        return self.own.weights != "trained" or self.own.generation < self.generation

    def can_average(self, one: StateSummary, other: StateSummary) -> bool:
        """Return whether two peers hold the same model, in the sense that they would exchange with each other."""
        return self.limits.are_near(one.round, other.round) and check_partner(one, other) is None


class Group(NamedTuple):
    """Other peers that hold one model.

    Attributes:
        holders: Their peer ids.
        summary: A holder's summary, with the median round and token count.
        is_majority: Whether they are a majority of all members.
        has_quorum: Whether they would be a majority together with this peer.
        is_tied: Whether the vote is tied between their model and that of this peer.
    """

    holders: frozenset[str]
    summary: StateSummary
    is_majority: bool
    has_quorum: bool = True
    is_tied: bool = False


class Losses(NamedTuple):
    """The losses of this peer's model and of a downloaded one, measured on the same data."""

    own: float
    donor: float


class Decision(NamedTuple):
    """What to do with a downloaded model.

    Attributes:
        action: "replace" continues from the group's weights and round, "rejoin" only from its round, and "keep" changes
            nothing.
        reason: Short identifier of the reason, as listed in docs/protocol.md.
        detail: An explanation for the user.
    """

    action: Literal["replace", "rejoin", "keep"]
    reason: str
    detail: str


# ------------------------------------------------------------------ the vote


def find_groups(view: SwarmView) -> list[Group]:
    """Return the groups whose model may replace this peer's: none in a healthy swarm, and two only in a tie."""
    own = view.own
    voters = _find_voters(view)
    if holders := _find_final_holders(view, voters):
        is_own = median_low(own.distance(voters[each], view.origin) for each in holders) <= MAX_DISTANCE
        return [] if is_own and not view.needs_state else [_group(view, holders, Stage.FINAL)]
    if not voters:
        return []
    is_peer = own.generation == view.generation and all(each.weights == own.weights for each in voters.values())
    if own.weights == "trained" and not (is_peer or view.needs_state):
        return []
    votes = [each for peer_id, each in voters.items() if peer_id not in view.auxiliaries] or list(voters.values())
    votes += [own] if is_peer and view.has_vote else []
    centers = [_median_summary(view, votes, median) for median in (median_low, median_high)]
    foreign = [each for each in centers if not (is_peer and view.can_average(each, own))]
    is_tied = len(foreign) < len(centers)
    groups: list[Group] = []
    for center in foreign:
        holders = [peer_id for peer_id, each in voters.items() if view.can_average(center, each)]
        is_new = not any(each.holders.intersection(holders) for each in groups)
        has_conceded = is_tied and outclasses(own.validation, center.validation)
        if is_new and not has_conceded:
            groups.append(_group(view, holders, Stage.DONE)._replace(is_tied=is_tied))
    return groups


def _find_final_holders(view: SwarmView, voters: Mapping[str, StateSummary]) -> list[str]:
    """Return the ids of the voters that hold one final model, if they are most of those that are online.

    Averaging cannot merge a model into a final one, so these peers are compared by their fingerprints. A model that is
    final before the end of the run concerns only a peer whose loop has ended too.
    """

    def is_final(other: StateSummary) -> bool:
        return other.is_final and (view.own.is_done or view.progress(other.round, other.tokens) >= 1)

    # An auxiliary peer that is not final has only not caught up yet, and must not outvote the members.
    asked = {peer_id: each for peer_id, each in voters.items() if is_final(each) or peer_id not in view.auxiliaries}
    ballots = {peer_id: each if is_final(each) else None for peer_id, each in asked.items()}
    if view.own.is_final:
        ballots[""] = None  # A final model is not given up in a tie.
    vote = find_majority(ballots, lambda one, other: one.distance(other, view.origin) <= MAX_DISTANCE)
    return sorted(vote.holders) if vote.is_majority else []


def _find_voters(view: SwarmView) -> dict[str, StateSummary]:
    """Return the other peers that have applied the latest rollback and have trained weights, if any peer has."""
    known = {peer_id: each for peer_id, each in view.others.items() if each.generation <= view.generation}
    voters = {peer_id: each for peer_id, each in known.items() if each.weights == "trained"} or known
    current = {peer_id: each for peer_id, each in voters.items() if each.generation == view.generation}
    # No loss can verify a rollback, so only the organizer speaks for it until most members have followed.
    followers = {name for name, each in view.quorum.known.items() if each.summary.generation == view.generation}
    is_followed = not view.generation or view.quorum.count({*followers, *current}, own=None).is_majority
    if not is_followed and (view.rollback_donor in current or view.own.weights == "trained"):
        return {peer_id: each for peer_id, each in current.items() if peer_id == view.rollback_donor}
    return current


def _median_summary(view: SwarmView, votes: list[StateSummary], median: Callable[[Iterable[Any]], Any]) -> StateSummary:
    """Return the median in each respect that can keep two peers from averaging: initial weights, round and loss."""
    init_hash = median(each.init_hash for each in votes)
    votes = [each for each in votes if each.init_hash == init_hash]
    round = median(each.round for each in votes)
    votes = [each for each in votes if view.limits.are_near(each.round, round)]
    losses = [(each.validation.loss, index) for index, each in enumerate(votes) if each.validation]
    validation = votes[median(losses)[1]].validation if 2 * len(losses) > len(votes) else None
    return replace(votes[0], round=round, validation=validation)


def _group(view: SwarmView, holders: list[str], max_stage: Stage) -> Group:
    summaries = [view.others[each] for each in holders]
    stage = min(max_stage, median_low(each.stage for each in summaries))
    summary = replace(
        summaries[0],
        round=median_low(each.round for each in summaries),
        tokens=median_low(each.tokens for each in summaries),
        is_done=stage >= Stage.DONE,
        is_final=stage is Stage.FINAL,
    )
    # A member that has left a final model behind still votes for it.
    finished = view.quorum.find_holders(lambda each: each.is_final and each.has_same_model(summary, view.origin))
    without_own, with_own = (view.quorum.count({*holders, *finished}, own).is_majority for own in (False, True))
    return Group(frozenset(holders), summary, without_own, with_own)


# ------------------------------------------------------------------ the measurement


def decide_replacement(view: SwarmView, group: Group, losses: Losses | None) -> Decision:
    """Decide whether to adopt the model of a group from `find_groups`.

    Args:
        view: The state of the swarm.
        group: The holders of the downloaded model.
        losses: The measured losses, or None if losses say nothing about another peer's model. Token counts are then
            compared instead.
    """
    own, theirs = view.own, group.summary
    if own.weights == "missing":
        return Decision("replace", "untrained", "this peer had no usable weights")
    if own.weights == "trained" and view.needs_state:
        return Decision("replace", "rollback", "the organizer has rolled the run back")
    if losses is None:
        evidence = f"that model has been trained on a total work of {theirs.tokens}, and this peer's on {own.tokens}"
        is_clearly_worse = own.tokens > CLEAR_WORK_RATIO * theirs.tokens
        is_clearly_better = theirs.tokens > CLEAR_WORK_RATIO * own.tokens
    else:
        evidence = f"that model has a loss of {losses.donor:.3f}, and this peer's of {losses.own:.3f}"
        is_clearly_worse = losses.donor > with_margin(losses.own, CLEAR_MARGIN)
        is_clearly_better = losses.own > with_margin(losses.donor, CLEAR_MARGIN)
    if is_clearly_worse:
        return Decision("keep", "worse", evidence)
    if group.is_tied and not (is_clearly_better or _is_ahead(view, theirs)):
        return Decision("keep", "behind", f"the vote is tied, and that model is behind: {evidence}")
    is_better = losses is None or losses.own > with_margin(losses.donor, NOISE_MARGIN)
    skips_ahead = view.progress(theirs.round, theirs.tokens) > (1 + view.progress(own.round, own.tokens)) / 2
    if skips_ahead and not (group.is_majority or is_better or own.is_done):
        return Decision("keep", "unproven", f"no majority confirms that the run is nearly over, and {evidence}")
    if view.needs_state:
        return Decision("replace", "untrained", "this peer had no trained weights")
    if theirs.is_final and group.has_quorum:
        return Decision("replace", "final", "most peers have ended on this model")
    if losses is None or losses.donor <= losses.own or own.init_hash != theirs.init_hash:
        return Decision("replace", "no-worse", evidence)
    if theirs.is_final or view.limits.are_near(own.round, theirs.round):
        return Decision("keep", "worse", evidence)
    return Decision("rejoin", "similar", evidence)


def _is_ahead(view: SwarmView, other: StateSummary) -> bool:
    """Return whether another model wins a tie against this peer's, if neither is clearly better.

    A peer that trains alone lowers its learning rate, which improves its loss by a few percent at once. Such a small
    advantage must not rewind the other side.
    """
    own = view.own
    return other.init_hash < own.init_hash if view.limits.are_near(own.round, other.round) else other.round > own.round
