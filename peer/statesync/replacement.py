"""Rules that determine when a peer replaces its training state with another peer's state.

The weights and the round number are chosen separately, because only the weights can be verified:

* **The weights are chosen by validation loss.** Trained weights are replaced only by weights whose loss on this peer's
  validation set is no higher, unless the organizer has signed a rollback.
* **The round is chosen by majority vote.** The new round is the median round of the peers whose loss is similar to that
  of the retained model. Rounds that are implausibly high for the elapsed time are ignored.

Validation losses are not compared if the peer cannot measure a loss, or if both models are new and have different
initial weights. In these cases, the peers' self-reported progress decides, but a model never replaces one that more
peers share (see `_prevails`).

Averaging cannot merge a model into one that is final. A final model that most other peers hold is therefore adopted
unless it is clearly worse (see `find_final_holders`).

A peer without trained weights uses the loss of its initial weights as the standard. A single peer can move this peer
past the middle of the remaining run only with weights that are measured to be better.

A published `StateSummary` is unverified. Summaries are used to select the states that are worth downloading
(`find_donors`). `decide_replacement` makes the final decision.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from statistics import median_high, median_low
from typing import Literal

from cachetools import FIFOCache

from peer.core.fingerprint import MAX_DISTANCE, Projection
from peer.core.summary import (
    CLEAR_MARGIN,
    MAX_ROUND,
    RoundLimits,
    StateSummary,
    are_comparable,
    have_different_inits,
    is_better,
    outclasses,
)
from peer.core.token_count import tokens_at_round
from peer.core.validation import Validation, with_margin

NOISE_MARGIN = 0.02
"""Relative difference in validation loss that is treated as noise. Smaller differences do not trigger a download."""

NEW_ROUNDS, NEW_S = 2, 60.0
"""A model counts as new until it has trained for at least `NEW_ROUNDS` rounds and `NEW_S` seconds."""
MAX_WITNESSES = 8
"""Number of peers whose agreement stands for a majority in a large swarm, if each of them costs a download."""

MAX_DONORS = 1024
MAX_BACKOFF_S = 86_400.0


@dataclass(frozen=True)
class SwarmView:
    """The inputs of the replacement rule.

    Attributes:
        own: This peer's state.
        others: State summaries of the other live peers, keyed by peer id.
        generation: Generation of the organizer's latest rollback, or 0 if there is none.
        limits: Limits on the run's round numbers and round duration.
        best: This peer's lowest validation loss so far. This value is used instead of the current loss when comparing
            against a donor that is at an earlier round and has only a slightly lower loss. The current loss would be
            misleading because it rises temporarily whenever the learning rate increases.
        is_returning: Whether this peer is still waiting to start or resume training. If True, a tied vote is decided in
            favor of the peers that are already training.
        is_overdue: Whether this peer has been out of sync with the swarm's round for too long. A peer with better
            weights first waits for the other peers to adopt them. Once the peer is overdue, it rejoins the swarm, and
            the models are merged by averaging.
        can_measure: Whether this peer has a function for measuring the loss.
        is_non_iid: Whether peers train on different data, so that each tends to measure its own model as the best.
        last_round: The round at which the run ends.
        budget: The token count at which the run ends, if any.
        rollback_donor: Id of the organizer's peer, which serves the weights of the latest rollback.
        rejected: Ids of the donors whose states this peer has rejected.
        origin: See `peer.core.state.State`.
    """

    own: StateSummary
    others: Mapping[str, StateSummary]
    generation: int
    limits: RoundLimits
    best: Validation | None = None
    is_returning: bool = False
    is_overdue: bool = False
    can_measure: bool = True
    last_round: int = MAX_ROUND
    budget: int | None = None
    rollback_donor: str = ""
    rejected: frozenset[str] = frozenset()
    is_non_iid: bool = False
    origin: Projection = ()

    @property
    def candidates(self) -> dict[str, StateSummary]:
        """The other peers that are eligible as donors.

        A peer is eligible if it has applied the latest rollback and its round is plausible for the age of its model.
        """
        return {
            peer_id: other
            for peer_id, other in self.others.items()
            if other.generation == self.generation and other.round <= self.limits.max_round(other.age_s)
        }

    @property
    def needs_state(self) -> bool:
        """Whether this peer lacks usable trained weights."""
        return self.own.weights != "trained" or self.own.generation < self.generation

    def progress(self, round: int, tokens: int) -> float:
        """Return the fraction of the run that is complete at a round and token count."""
        return max(round / self.last_round, tokens / (self.budget or math.inf))

    def is_majority(self, count: int) -> bool:
        """Return whether `count` peers are most of the other peers. A single peer is never a majority."""
        return count > max(1, min(len(self.others) / 2, MAX_WITNESSES))


@dataclass(frozen=True)
class Decision:
    """The outcome of evaluating a downloaded state.

    Attributes:
        action: The action to take, which is one of the following:

            * "replace": Continue from the donor's weights.
            * "rejoin": Keep this peer's weights and continue at the swarm's round.
            * "keep": Leave the state unchanged.

        reason: Short identifier of the reason, as listed in docs/protocol.md.
        detail: A human-readable explanation.
        round: The round at which to continue.
        age_s: The age of the model in seconds after the decision is applied.
    """

    action: Literal["replace", "rejoin", "keep"]
    reason: str
    detail: str
    round: int
    age_s: float


def find_final_holders(view: SwarmView) -> list[str]:
    """Return the ids of the peers that hold the swarm's final model, which are most of the other peers or none.

    A model that is final before the end of the run concerns only a peer whose loop has ended too. A peer whose own
    model is final counts as a holder of that model.
    """
    final = {
        peer_id: other.fingerprint
        for peer_id, other in view.candidates.items()
        if other.is_final and other.fingerprint and (view.own.is_done or view.progress(other.round, other.tokens) >= 1)
    }
    majority = (len(view.others) + view.own.is_final) // 2 + 1
    # At least one of these centers belongs to any majority.
    for center in list(final.values())[majority - 1 :]:
        holders = [peer_id for peer_id, each in final.items() if center.distance(each, view.origin) <= MAX_DISTANCE]
        if len(holders) >= majority:
            return holders
    return []


def find_donors(view: SwarmView) -> list[str]:
    """Return the ids of the peers whose state is worth downloading and evaluating.

    The list is empty in a healthy swarm.
    """
    own, limits = view.own, view.limits
    if own.generation < view.generation and view.rollback_donor in view.others:
        # A rollback cannot be verified by its loss, so it is taken from the organizer until it has spread.
        followers = view.candidates.keys() - {view.rollback_donor}
        return list(view.candidates if view.is_majority(len(followers)) else view.candidates.keys() - followers)
    if own.weights == "missing" or own.generation < view.generation:
        return list(view.candidates)
    if holders := find_final_holders(view):
        return [peer_id for peer_id in holders if own.distance(view.others[peer_id], view.origin) > MAX_DISTANCE]
    trained = {
        peer_id: other
        for peer_id, other in view.candidates.items()
        if other.weights == "trained" or (have_different_inits(own, other) and (view.needs_state or _is_new(own)))
    }
    if own.weights == "initial":
        return list(trained)
    round, _ = _vote(view, own.validation)

    def is_promising(other: StateSummary) -> bool:
        if _goes_by_claims(view, other):
            return _prevails(view, other)
        if have_different_inits(own, other):
            return not is_better(own.validation, other.validation, NOISE_MARGIN)
        if limits.are_near(own.round, other.round):
            return outclasses(other.validation, own.validation)
        if is_better(own.validation, _best_case(other, limits), CLEAR_MARGIN if view.is_overdue else NOISE_MARGIN):
            return False
        leads_back = limits.are_near(other.round, round) and not limits.are_near(own.round, round)
        is_unknown = other.validation is not None and not are_comparable(own.validation, other.validation)
        if leads_back or is_unknown or is_better(other.validation, _best_case(own, limits), CLEAR_MARGIN):
            return True
        if _is_behind(other, own, limits):
            return False
        reference = view.best if other.round < own.round and view.best else own.validation
        return is_better(other.validation, reference, NOISE_MARGIN)

    return [peer_id for peer_id, other in trained.items() if is_promising(other)]


def decide_replacement(view: SwarmView, donor: str, measured: Validation | None) -> Decision:
    """Decide whether to adopt a donor's state. The same rule applies at startup, after a pause and during training.

    Args:
        view: The state of the swarm, including the donor. ``view.own.validation`` must have been measured at the same
            time as ``measured``. If this peer has no trained weights, it is the loss of its initial weights or None.
        donor: Peer id of the donor.
        measured: Validation result of the donor's weights as measured by this peer, or None if this peer has no
            validation data.
    """
    own, decision = view.own, _compare(view, donor, measured)
    is_rollback = own.weights == "trained" and view.needs_state
    if decision.action == "keep" or is_rollback or own.is_done or measured is None or own.validation is None:
        return decision
    halfway = (1 + view.progress(own.round, own.tokens)) / 2
    skips_ahead = view.progress(decision.round, vote_on_tokens(view, decision.round)) > halfway
    witnesses = sum(view.progress(each.round, each.tokens) > halfway for each in view.candidates.values())
    if skips_ahead and witnesses == 1 and not is_better(measured, own.validation, NOISE_MARGIN):
        detail = f"only one peer reports that the run is nearly over, but {_describe(measured, own.validation)}"
        return Decision("keep", "unproven", detail, own.round, own.age_s)
    return decision


def check_mixture(
    view: SwarmView, donor: str, helpers: Collection[str], measured: Validation | None
) -> Decision | None:
    """Return the decision to keep the own state if weights that `helpers` contributed to are not good enough.

    Being better than an untrained model is not enough here, because one dishonest donor out of several would then
    decide the result. The weights must also be nearly as good as the best of their donors reports to be. A donor that
    reports a false loss can only make this check stricter.
    """
    own = view.own
    reports = [view.others[each].validation for each in (donor, *helpers) if each in view.others]
    reported = min((each.loss for each in reports if each is not None), default=math.inf)
    decision = decide_replacement(view, donor, measured)
    if decision.action != "replace":
        why = decision.detail
    elif measured is None and view.can_measure:
        why = "no validation data is available yet"
    elif measured is not None and measured.loss > with_margin(reported, CLEAR_MARGIN):
        why = f"the validation loss is {measured.loss:.3f}, but a donor reports {reported:.3f}"
    else:
        return None
    return Decision("keep", "mixed", f"{why}; completing the download from a single donor", own.round, own.age_s)


def _compare(view: SwarmView, donor: str, measured: Validation | None) -> Decision:
    """Choose the weights by their losses and the round by vote."""
    own, claimed, limits = view.own, view.others[donor], view.limits

    def keep(reason: str, detail: str) -> Decision:
        return Decision("keep", reason, detail, own.round, own.age_s)

    if donor not in view.candidates:
        return keep("implausible", f"the donor's round {claimed.round} is inconsistent with the history of the run")
    if measured is not None and not math.isfinite(measured.loss):
        return keep("non-finite", "the donor's validation loss is not finite")
    # An honest swarm can also be worse than the initial weights, for example if it has overfitted.
    is_confirmed = view.is_majority(len((view.rejected & view.candidates.keys()) | {donor}))
    baseline = None if own.weights == "trained" or is_confirmed else own.validation
    if baseline and measured and is_better(baseline, measured, CLEAR_MARGIN):
        return keep("worse", f"the initial weights are better: {_describe(measured, baseline)}")
    if own.generation == view.generation and donor in find_final_holders(view):
        standard = None if view.is_non_iid or view.needs_state else own.validation
        if standard and measured and is_better(standard, measured, CLEAR_MARGIN):
            return keep("worse", f"the final model is clearly worse: {_describe(measured, standard)}")
        # The holders may have ended their loops early. Going back to their round would resume training on their model.
        round = max(claimed.round, own.round) if own.is_done else claimed.round
        return Decision("replace", "final", "most peers have ended on this model", round, claimed.age_s)
    claimed = replace(claimed, validation=measured)
    view = replace(view, others={**view.others, donor: claimed})
    round, age_s = _vote(view, measured, donor)
    if limits.are_near(claimed.round, round) and claimed.round <= limits.max_round(age_s):
        round = claimed.round
    if own.generation < view.generation:
        return Decision("replace", "rollback", "the organizer has rolled the run back", round, age_s)
    if view.needs_state:
        return Decision("replace", "untrained", "this peer had no trained weights", round, age_s)
    if _goes_by_claims(view, claimed):
        if _prevails(view, claimed):
            # Never decrease the age. Otherwise, false reports could keep a model new and bypass validation forever.
            round, age_s = max(claimed.round, min(own.round, NEW_ROUNDS)), max(claimed.age_s, own.age_s)
            return Decision("replace", "ahead", "the donor reports more progress or more support", round, age_s)
        return keep("unmeasured", "the donor is no longer ahead of this peer")
    if measured is None or own.validation is None:
        return keep("unmeasured", "no validation data is available yet to compare the two models")
    losses = _describe(measured, own.validation)
    if _is_behind(claimed, own, limits) and donor not in find_donors(view):
        return keep("behind", f"the donor is behind and its model is not clearly better: {losses}")
    if measured.loss <= own.validation.loss:
        return Decision("replace", "no-worse", losses, round, age_s)
    if not view.is_non_iid and is_better(own.validation, measured, CLEAR_MARGIN if view.is_overdue else NOISE_MARGIN):
        advice = "; to use the swarm's model anyway, join with a new --home" if view.is_overdue else ""
        return keep("worse", losses + advice)
    round, age_s = _vote(view, own.validation)
    if limits.are_near(claimed.round, round) and not limits.are_near(own.round, round):
        return Decision("rejoin", "majority", losses, round, age_s)
    return keep("worse", losses)


def _describe(donor: Validation, own: Validation) -> str:
    return f"the donor's validation loss is {donor.loss:.3f} and this peer's is {own.loss:.3f}"


def vote_on_tokens(view: SwarmView, round: int) -> int:
    """Return the token count to use at the given round after a replacement.

    The count is determined by majority vote.
    """
    own = view.own
    # A stale token count cannot be extrapolated to a much later round, because the swarm may have grown since then.
    voters = [*view.others.values(), *([own] if own.tokens and own.round + view.limits.max_lag >= round else [])]
    # The upper bound is computed from the peers of all generations. Otherwise, the first peer to report a rollback
    # could determine the result on its own.
    current = [voter for voter in voters if voter.generation == view.generation]
    voted = min(tokens_at_round(round, [(each.round, each.tokens) for each in group]) for group in (voters, current))
    # If trained weights are replaced, the new weights are at least as good, so the token count must not decrease.
    return voted if view.needs_state else max(voted, own.tokens)


def _vote(view: SwarmView, kept: Validation | None, donor: str = "") -> tuple[int, float]:
    """Return the median round and age of the peers whose models are not clearly worse than the retained model."""
    own, limits = view.own, view.limits
    if view.is_non_iid:  # Every model that was trained elsewhere looks worse, so losses exclude no voter.
        kept = None
    has_vote = not view.needs_state and not is_better(kept, own.validation, CLEAR_MARGIN)

    def is_voter(other: StateSummary) -> bool:
        if are_comparable(kept, other.validation):
            return not is_better(kept, _best_case(other, limits), CLEAR_MARGIN)
        # Peers that average their weights with each other effectively have the same model.
        if limits.are_near(own.round, other.round):
            return other.weights == "trained" if view.needs_state else has_vote
        return other.round > 0

    voters = [other for peer_id, other in view.candidates.items() if peer_id == donor or is_voter(other)]
    voters += [own] if has_vote else []
    # Until most peers have applied a rollback, the peers that report having applied it cannot advance the round.
    pending = [each for each in (own, *view.others.values()) if each.generation < view.generation and each.round]
    if len(pending) > len(view.candidates) + has_vote:
        age_s = median_low(each.age_s for each in pending)
        max_round = median_low(each.round for each in pending) + limits.max_lag
    else:
        age_s = median_low(voter.age_s for voter in voters)
        max_round = limits.max_round(age_s)
    voters = [voter for voter in voters if voter.round <= max_round]
    if view.is_returning and len(voters) % 2 == 0:
        voters = [voter for voter in voters if voter is not own]
    round = median_high([voter.round for voter in voters] or [own.round])
    return round, max(age_s, limits.min_age_s(round), own.age_s if has_vote else 0.0)


def _is_new(summary: StateSummary) -> bool:
    return summary.round < NEW_ROUNDS or summary.age_s < NEW_S


def _goes_by_claims(view: SwarmView, other: StateSummary) -> bool:
    """Return whether to compare self-reported progress instead of validation losses.

    This is the case if this peer cannot measure a loss, or if both models are new and have different initial weights.
    New models improve too quickly for their losses to be compared fairly.
    """
    return not view.can_measure or (have_different_inits(view.own, other) and _is_new(view.own) and _is_new(other))


def _prevails(view: SwarmView, other: StateSummary) -> bool:
    """Return whether another model replaces this peer's model, judging only by what the peers report.

    The following criteria apply in order:

    1. Models that can be averaged do not replace each other.
    2. A model does not replace one that more peers share.
    3. The higher token count prevails if the counts differ by more than a factor of 2.
    4. The model that more peers share prevails.
    5. The higher round prevails. If the rounds are close, the lower hash of the initial weights prevails.
    """
    own, limits = view.own, view.limits

    def can_average(one: StateSummary, two: StateSummary) -> bool:
        return limits.are_near(one.round, two.round) and not have_different_inits(one, two)

    peers = [own, *(each for each in view.candidates.values() if each.weights == "trained" or each == other)]
    ours = sum(can_average(each, own) for each in peers)
    theirs = sum(can_average(each, other) and not can_average(each, own) for each in peers)
    if can_average(own, other) or theirs < ours:
        return False
    if max(own.tokens, other.tokens) > 2 * min(own.tokens, other.tokens):
        return other.tokens > own.tokens
    if theirs > ours:
        return True
    return other.init_hash < own.init_hash if limits.are_near(own.round, other.round) else other.round > own.round


def _is_behind(one: StateSummary, other: StateSummary, limits: RoundLimits) -> bool:
    """Return whether the first model has been trained less than the second.

    A model with less training must be clearly better than another model in order to replace it. This margin is needed
    because a peer reduces its learning rate when it is disconnected from the swarm. The lower learning rate immediately
    improves the loss by a few percent, even though the swarm will eventually produce the better model.
    """
    return one.round < other.round - limits.max_lag and one.tokens < other.tokens


def _best_case(summary: StateSummary, limits: RoundLimits) -> Validation | None:
    """Extrapolate a peer's stale validation loss, assuming that the loss is inversely proportional to the round."""
    if (found := summary.validation) is None:
        return None
    return replace(found, loss=found.loss * min(1.0, (found.round + limits.max_lag + 1) / (summary.round + 1)))


class ReplacementPolicy:
    """Applies the replacement rule and backs off from donors whose state was rejected.

    The backoff limits the download traffic that a peer can cause by publishing a false summary.

    Attributes:
        patience_s: The initial backoff in seconds. This value is also the time after which an out-of-sync peer is
            considered overdue (see `SwarmView`).
    """

    def __init__(self, patience_s: float) -> None:
        self.patience_s = patience_s
        # Maps each peer id to the number of consecutive rejections and the time at which the backoff ends.
        self._rejected = FIFOCache[str, tuple[int, float]](MAX_DONORS)
        self._stage = (0, False, False)  # A rollback, a final model or this peer's last step outdates all rejections.
        self._apart_since_s = math.inf

    def find_donors(self, view: SwarmView, now_s: float) -> dict[str, int]:
        """Map each donor from `find_donors` that is not in backoff to its number of consecutive rejections."""
        if (stage := (view.generation, bool(find_final_holders(view)), view.own.is_done)) != self._stage:
            self._stage = stage
            self._rejected.clear()
        is_apart = not (view.needs_state or view.limits.are_near(view.own.round, _vote(view, view.own.validation)[0]))
        self._apart_since_s = min(self._apart_since_s, now_s) if is_apart else math.inf
        history = {donor: self._rejected.get(donor, (0, now_s)) for donor in find_donors(self._at(view, now_s))}
        return {donor: count for donor, (count, until_s) in history.items() if now_s >= until_s}

    def decide(
        self, view: SwarmView, donor: str, measured: Validation | None, now_s: float, helpers: Collection[str] = ()
    ) -> Decision:
        """Return the result of `decide_replacement` and, if the donor is rejected, back off from that donor.

        If `helpers` have sent a part of the weights, a failure of `check_mixture` is held against nobody.
        """
        if helpers and (failure := check_mixture(self._at(view, now_s), donor, helpers, measured)):
            return failure
        decision = decide_replacement(self._at(view, now_s), donor, measured)
        # Also back off from a donor that remains at a different round or overstates its model. Otherwise, the donor
        # would be selected again, and the state of this peer would be replaced repeatedly.
        stays_apart = decision.reason == "no-worse" and decision.round != view.others[donor].round
        overstates = is_better(view.others[donor].validation, measured, CLEAR_MARGIN)
        if decision.action != "keep" and not (stays_apart or overstates):
            self._rejected.pop(donor, None)
        elif decision.reason != "unmeasured":
            self.reject(donor, now_s)
        return decision

    def reject(self, donor: str, now_s: float) -> None:
        """Double the backoff time of a donor."""
        count, _ = self._rejected.get(donor, (0, 0.0))
        self._rejected[donor] = (count + 1, now_s + min(self.patience_s * 2 ** min(count, 30), MAX_BACKOFF_S))

    def _at(self, view: SwarmView, now_s: float) -> SwarmView:
        is_overdue = now_s - self._apart_since_s >= self.patience_s
        return replace(view, is_overdue=is_overdue, rejected=frozenset(self._rejected))


class RecoveryPolicy:
    """Selects the state to restore when the weights of a peer become non-finite.

    Older states are tried after repeated failures.
    """

    SOURCES = ("anchor", "latest", "best", "donor")
    HEALTHY_ROUNDS = 10
    """Number of rounds without a failure after which training is considered to have recovered."""

    def __init__(self) -> None:
        self._failures = self._failed_round = 0

    def record_failure(self, round: int) -> tuple[str, ...]:
        """Record a failure at the given round and return the recovery sources to try, in order.

        The result is empty if all sources have been tried.
        """
        if round >= self._failed_round + self.HEALTHY_ROUNDS:
            self._failures = 0
        self._failures, self._failed_round = self._failures + 1, max(round, self._failed_round)
        return self.SOURCES[self._failures - 1 :]
