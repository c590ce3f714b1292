"""Measures a downloaded state, and replaces the replica's state if the rule in `peer.statesync.replacement` says so."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import replace

from torch import Tensor

from peer.core.member import Member
from peer.core.state import State, is_statistic
from peer.core.summary import CLEAR_MARGIN, StateSummary
from peer.core.validation import Validation, ValidationMonitor, with_margin
from peer.errors import OutOfMemory
from peer.replica.checkpointer import Checkpointer
from peer.replica.validator import Validator
from peer.statesync.replacement import Decision, ReplacementPolicy, SwarmView, vote_on_tokens
from peer.storage.temporary_copy import temporary_copy

MIN_PATIENCE_S = 20.0
"""Lower bound on `ReplacementPolicy.patience_s`, in seconds.

The bound gives other peers enough time to read a new record and respond to it.
"""

logger = logging.getLogger(__name__)


class _Extrapolation(Mapping[str, Tensor]):
    """A model's tensors after one more local update. Each is computed on access, so the model is never copied."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._tensors = state.model_tensors

    def __getitem__(self, name: str) -> Tensor:
        is_trained = name in self._state.weights and not is_statistic(name)
        return self._tensors[name].lerp(self._state.anchor[name], -1.0) if is_trained else self._tensors[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._tensors)

    def __len__(self) -> int:
        return len(self._tensors)


class StateReplacer:
    """Replaces the state of a replica. `replace_state` and `consider` must run on the training thread.

    Args:
        validator: Measures the replica's loss.
        checkpoints: The checkpoint writer, or None to disable saving.
    """

    def __init__(self, validator: Validator, checkpoints: Checkpointer | None = None) -> None:
        self.replica = validator.replica
        self.validator = validator
        self.checkpoints = checkpoints
        self.policy = ReplacementPolicy(MIN_PATIENCE_S)

    def replace_state(self, state: State) -> None:
        """Replace the state using `Replica.catch_up`, and start saving a checkpoint before and after doing so."""
        own = self.replica.state
        if self.checkpoints is not None and self.replica.weights_status == "trained":
            self.checkpoints.keep_replaced(own)
        generation = own.generation
        self.replica.catch_up(state)
        if state.generation != generation:
            self.validator.monitor = ValidationMonitor()
        if self.checkpoints is not None:
            self.checkpoints.save_in_background(self.replica.capture())

    def view(self, members: Sequence[Member] = (), is_returning: bool = False) -> SwarmView:
        """Build the input to the replacement rule from the state summaries of this peer and of `members`."""
        own, clock = self.replica.summary, self.replica.clock
        order = clock.amendment.rollback
        return SwarmView(
            own=own,
            others={member.peer_id: member.summary for member in members},
            generation=max(own.generation, clock.amendment.generation),
            limits=clock.limits,
            best=self.validator.monitor.best,
            is_returning=is_returning and not clock.run_is_over,
            origin=self.replica.status.origin,
            can_measure=self.validator.eval_fn is not None,
            is_non_iid=self.replica.run.exchange.non_iid,
            last_round=clock.amendment.last_round(self.replica.run.rounds),
            budget=clock.budget,
            rollback_donor=order.donor if order else "",
        )

    def find_donors(
        self, members: Sequence[Member], min_patience_s: float = 0.0, is_returning: bool = False
    ) -> dict[str, int]:
        """Find the peers whose state should be downloaded now.

        Returns:
            A mapping from each donor's peer id to the number of consecutive times that its state was rejected.
        """
        clock = self.replica.clock
        self.policy.patience_s = max(MIN_PATIENCE_S, 2 * clock.limits.max_lag * clock.round_s, min_patience_s)
        return self.policy.find_donors(self.view(members, is_returning), clock.now())

    def consider(
        self,
        state: State,
        donor: str,
        view: SwarmView,
        cancelled: Callable[[], bool] = bool,
        helpers: Collection[str] = (),
    ) -> Decision:
        """Decide whether to adopt a donor's state and act on that decision.

        The donor's model and the local model are evaluated on the same data, and the replacement rule compares the
        results. `helpers` are the ids of other donors that have sent a part of the state. If memory runs out, this peer
        keeps its state, and the donor is not penalized.

        Raises:
            Cancelled: If `cancelled` returns True during a measurement.
        """
        try:
            return self._consider(state, donor, view, cancelled, helpers)
        except OutOfMemory as error:
            return Decision("keep", "unmeasured", str(error), self.replica.clock.round, self.replica.clock.age_s)

    def _consider(
        self, state: State, donor: str, view: SwarmView, cancelled: Callable[[], bool], helpers: Collection[str]
    ) -> Decision:
        replica, clock = self.replica, self.replica.clock
        claimed = replace(view.others[donor], generation=state.generation, init_hash=state.init_hash[:16])
        view = replace(view, own=replica.summary, others={**view.others, donor: claimed})
        measured = self.validator.measure(state.model_tensors, cancelled)
        if measured is not None and view.own.weights != "trained":
            view = replace(view, own=replace(view.own, validation=self._measure_baseline(measured.dataset, cancelled)))
        elif measured is not None and not view.needs_state:
            view = replace(view, own=self._measure_own_weights(measured.dataset, cancelled))
        decision = self.policy.decide(view, donor, measured, clock.now(), helpers)
        if decision.action == "replace":
            is_verified = measured is not None and view.own.validation is not None
            if not is_verified and decision.reason != "rollback" and len(view.candidates) == 1:
                logger.warning(
                    "the model and the round of peer %s cannot be verified, and no other peer confirms them; if you do "
                    "not trust that peer, use an invitation-only run",
                    donor[:8],
                )
            if measured is not None:
                self._check_anchor(state, with_margin(measured.loss, CLEAR_MARGIN), cancelled)
                # After a slow download, the measured loss belongs to an earlier round than the current round.
                if measured.dataset:
                    state.validation = replace(measured, round=min(state.round, decision.round))
            state.started_s = clock.unix_time() - decision.age_s
            state.round = decision.round
            # A token count reported by a single peer must not be able to exhaust the token budget.
            is_trusted = decision.reason == "final" or (decision.reason == "ahead" and not clock.budget)
            state.tokens = claimed.tokens if is_trusted else vote_on_tokens(view, decision.round)
            if decision.reason == "final" and view.own.is_done:
                state.tokens = max(state.tokens, view.own.tokens)
            self.replace_state(state)
        elif decision.action == "rejoin":
            replica.set_round(decision.round, vote_on_tokens(view, decision.round), decision.age_s)
        return decision

    def _measure_baseline(self, dataset: str, cancelled: Callable[[], bool]) -> Validation | None:
        """Return the loss of this peer's untrained weights, or None if it is no standard for the swarm's model."""
        validation = None if self.replica.run.exchange.non_iid else self.validator.measure({}, cancelled)
        return validation if validation and validation.dataset == dataset and math.isfinite(validation.loss) else None

    def _measure_own_weights(self, dataset: str, cancelled: Callable[[], bool]) -> StateSummary:
        """Return this peer's summary with a new validation loss measured on the given dataset."""
        validation = self.validator.measure({}, cancelled)
        if validation is None or validation.dataset != dataset:  # the validation set has just become available
            return replace(self.replica.summary, validation=None)
        if not math.isfinite(validation.loss):
            return replace(self.replica.summary, weights="missing")
        if dataset:
            self.validator.record(validation)
            if self.checkpoints is not None:
                self.checkpoints.keep_if_best(self.replica.state)
        return replace(self.replica.summary, validation=validation)

    def _check_anchor(self, state: State, max_loss: float, cancelled: Callable[[], bool]) -> None:
        """Discard a donor's outer momentum if following it for one local update raises the loss above `max_loss`."""
        measured = self.validator.measure(temporary_copy(_Extrapolation(state), self.validator.folder), cancelled)
        # The negated comparison is also true if the loss is NaN.
        if measured is None or not measured.loss <= max_loss:
            state.anchor = state.weights
