"""The rule by which a peer chooses its model: more work wins, if the time allows it and it does not measure worse.

Work is the count that travels with the weights (`peer.membership.work_counter`). Peers whose counts and rounds are
close hold the same model, and average with each other. If two models are further apart, the holders of the one with
less work download the other, and measure the loss of both. If the model with more work is clearly worse, they publish
that. Its holders then make the same measurement, and give way. A peer that cannot measure relies on those that can.

Counts are believed. If a member lies, the organizer blocks it and rolls the run back.

See "Replacing state" in docs/protocol.md.
"""

from dataclasses import replace
from enum import StrEnum
from typing import NamedTuple

from peer.net.records.summary import CLEAR_MARGIN
from peer.progress.stage import Stage
from peer.progress.validation import with_margin
from peer.statesync.swarm_view import Group, SwarmView, find_groups


class Cause(StrEnum):
    """Why a peer would give up its model. The values are the reasons in docs/protocol.md."""

    MORE_WORK = "more-work"
    UNTRAINED = "untrained"
    ROLLBACK = "rollback"
    REJECTED = "rejected"
    STRAYED = "strayed"
    FINAL = "final"


class Challenger(NamedTuple):
    """The peers whose model may replace this peer's, and why."""

    group: Group
    cause: Cause


class Losses(NamedTuple):
    """The losses of this peer's model and of a downloaded one, measured on the same data."""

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


def is_worse(loss: float, other: float) -> bool:
    """Return whether a loss is clearly higher than another.

    The margin is generous, because a swarm takes larger steps than a single peer. That keeps its loss higher during
    training, even if its model has more work.
    """
    return loss > with_margin(other, CLEAR_MARGIN)


def find_challengers(view: SwarmView) -> list[Challenger]:
    """Return the models that may replace this peer's: the final one, and then by work. A healthy swarm has none."""
    if view.is_final_model(view.own) and not view.needs_state:
        return []
    groups = find_groups(view)
    if view.needs_state or not view.can_measure:
        groups = [each for each in groups if len(view.find_critics(*each)) <= len(each.holders)]
    challengers = [Challenger(each, cause) for each in groups if (cause := _find_cause(view, each))]
    challengers.sort(key=lambda each: (each.group.summary.stage is Stage.FINAL, each.group.summary.tokens))
    return challengers[::-1]


def _find_cause(view: SwarmView, group: Group) -> Cause | None:
    own = view.own
    theirs = group.summary
    if own.generation < view.generation:
        return Cause.ROLLBACK if own.weights == "trained" else Cause.UNTRAINED
    # `weights` is a status, not a tensor. The statuses differ if one of the two models is untrained or unusable.
    if own.weights != theirs.weights:
        return Cause.UNTRAINED if view.needs_state else None
    if theirs.stage is Stage.FINAL and not own.has_clearly_more_work(theirs):
        return Cause.FINAL
    # If the counts are equal, the lower hash of the initial weights wins, so that all peers make the same choice.
    is_ahead = (theirs.tokens, own.init_hash) > (own.tokens, theirs.init_hash)
    if is_ahead and (not view.can_average(own, theirs) or _only_auxiliaries_are_ahead(view, group)):
        return Cause.UNTRAINED if view.needs_state else Cause.MORE_WORK
    if len(view.find_critics({view.peer_id, *view.partners}, own) & group.holders) > len(view.partners):
        return Cause.REJECTED
    if view.has_strayed and view.can_average(own, theirs):
        # Between two peers, only a loss can tell which side is at fault.
        if (len(group.holders) > 1 or group.holders <= view.lower_losses) and not own.has_clearly_more_work(theirs):
            return Cause.STRAYED
        return Cause.REJECTED if view.can_measure and not view.has_compared else None
    return None


def _only_auxiliaries_are_ahead(view: SwarmView, group: Group) -> bool:
    """Return whether this peer trains alone, and lacks more than a round of work that only auxiliary peers hold.

    An auxiliary peer has a negligible weight when it averages with the only member. That work would therefore not
    arrive through exchanges, and has to be downloaded.
    """
    own = view.own
    is_behind = group.summary.tokens - own.tokens > view.round_tokens > 0
    return is_behind and own.stage is Stage.TRAINING and not (view.partners or view.find_trainers(group.holders))


def decide_replacement(view: SwarmView, challenger: Challenger, new_tokens: int, losses: Losses | None) -> Decision:
    """Decide whether to adopt a downloaded model.

    Args:
        view: The state of the swarm.
        challenger: The result of `find_challengers` that has been downloaded.
        new_tokens: The work in the downloaded model that this peer's model lacks.
        losses: The measured losses, or None if this peer cannot measure or has nothing to lose.
    """
    group, cause = challenger
    if cause is Cause.ROLLBACK:
        return Decision(True, cause, "the organizer has rolled the run back")
    if view.needs_state:
        return Decision(True, Cause.UNTRAINED, "this peer had no trained weights")
    if cause is Cause.UNTRAINED:  # The first step has been taken since the model was chosen.
        cause = Cause.MORE_WORK
    if cause is Cause.MORE_WORK and not new_tokens:
        return Decision(False, "nothing-new", "that model holds no work that this peer's lacks")
    evidence = f"that model has a count of {group.summary.tokens:,}, and this peer's {view.own.tokens:,}"
    if losses is not None:
        evidence += f"; its loss is {losses.donor:.3f}, compared with {losses.own:.3f}"
        if is_worse(losses.donor, losses.own):
            return Decision(False, "worse", evidence)
        if cause is Cause.REJECTED and not is_worse(losses.own, losses.donor):
            return Decision(False, "no-better", evidence)
    prefixes = {
        Cause.MORE_WORK: "",
        Cause.REJECTED: "this peer's model has been measured as worse; ",
        Cause.STRAYED: "this peer had strayed too far from the others to average with them; ",
        Cause.FINAL: "the run has ended on this model; ",
    }
    return Decision(True, cause, prefixes[cause] + evidence)


def find_later_round(view: SwarmView) -> int | None:
    """Return the later round of other peers to which this peer should advance without a download, or None.

    This applies to a peer that has no partners and at least as much work as those peers. Rounds only measure the run's
    time, so skipping some does not change the weights. The peer skips them if it can then average with the others.
    """
    own = view.own
    if view.needs_state or view.partners or own.stage >= Stage.UNCONFIRMED:
        return None
    for _, theirs in find_groups(view):
        is_later = theirs.round > own.round + view.max_lag and theirs.stage < Stage.FINAL
        # Early in a run, any two counts are close enough for averaging. However, averaging with a model that has less
        # than half of the work would only make this one worse.
        is_comparable = own.tokens / 2 <= theirs.tokens <= own.tokens
        if is_later and is_comparable and view.can_average(replace(own, round=theirs.round), theirs):
            return theirs.round
    return None
