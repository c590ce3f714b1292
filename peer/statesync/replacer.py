"""Measures a downloaded state, and replaces the replica's state if the rule in `peer.statesync.replacement` says so."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterator, Mapping, Sequence

from torch import Tensor

from peer.errors import OutOfMemory
from peer.membership.quorum import Quorum
from peer.net.records.member import Member
from peer.net.records.summary import CLEAR_MARGIN
from peer.net.records.validation import with_margin
from peer.replica.checkpoints.checkpointer import Checkpointer
from peer.replica.loss_monitor import ValidationMonitor
from peer.replica.state import State, is_statistic
from peer.replica.temporary_copy import temporary_copy
from peer.replica.validator import Validator
from peer.statesync.replacement import Decision, Group, Losses, SwarmView, decide_replacement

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

    def view(self, voters: Sequence[Member] = (), quorum: Quorum | None = None, has_vote: bool = True) -> SwarmView:
        """Build the input to the replacement rule from the state summaries of this peer and of `voters`."""
        own, clock = self.replica.summary, self.replica.clock
        order = clock.amendment.rollback
        return SwarmView(
            own=own,
            others={member.peer_id: member.summary for member in voters},
            quorum=quorum or Quorum(),
            limits=clock.limits,
            progress=clock.progress_at,
            generation=max(own.generation, clock.amendment.generation),
            rollback_donor=order.donor if order else "",
            origin=self.replica.status.origin,
            has_vote=has_vote,
            auxiliaries=clock.amendment.access.auxiliaries,
        )

    def consider(
        self, state: State, group: Group, is_confirmed: bool = False, cancelled: Callable[[], bool] = bool
    ) -> Decision:
        """Decide whether to adopt the state that has been downloaded from a group, and act on that decision.

        Args:
            state: The downloaded state.
            group: The peers that hold it.
            is_confirmed: Whether witnesses have confirmed the download.
            cancelled: See `Validator.measure`.

        Raises:
            Cancelled: If `cancelled` returns True during a measurement.
        """
        try:
            decision = self._decide(state, group, is_confirmed, cancelled)
            if decision.action != "keep":
                self._follow(state, group, decision)
        except OutOfMemory as error:
            return Decision("keep", "unmeasured", str(error))
        return decision

    def _decide(self, state: State, group: Group, is_confirmed: bool, cancelled: Callable[[], bool]) -> Decision:
        view = self.view()
        measure = self.validator.measure_privately
        donor_loss = measure(state.model_tensors, cancelled)
        own_loss = None if donor_loss is None else measure({}, cancelled)
        if donor_loss == math.inf:
            return Decision("keep", "non-finite", "the loss of that model is not finite")
        if self.validator.can_compare and own_loss is None and not view.needs_state:
            return Decision("keep", "unmeasured", "no data is available yet to compare the two models")
        losses = None if donor_loss is None or own_loss is None else Losses(own_loss, donor_loss)
        # A higher loss is to be expected on different data, and from an honest swarm that has overfitted.
        is_excused = self.replica.run.exchange.non_iid or (view.needs_state and is_confirmed and group.is_majority)
        if losses and losses.donor > losses.own and is_excused:
            losses = None
        decision = decide_replacement(view, group, losses)
        if decision.action == "replace" and donor_loss is not None:
            self._check_anchor(state, with_margin(donor_loss, CLEAR_MARGIN), cancelled)
        is_unconfirmed = losses is None and len(group.holders) == 1 and group.summary.round
        is_open = not self.replica.clock.amendment.access.is_invitation_only
        if decision.action == "replace" and is_unconfirmed and is_open:
            logger.warning(
                "the model and the round of peer %s cannot be verified, and no other peer confirms them; if you do "
                "not trust that peer, use an invitation-only run",
                min(group.holders)[:8],
            )
        return decision

    def _follow(self, state: State, group: Group, decision: Decision) -> None:
        own = self.replica.summary
        state.round = group.summary.round
        state.tokens = group.summary.tokens
        # The holders may have ended their loops early. Going back to their round would resume training on their model.
        if decision.reason == "final" and own.is_done:
            state.round = max(state.round, own.round)
            state.tokens = max(state.tokens, own.tokens)
        if state.init_hash == self.replica.state.init_hash:
            state.origin = self.replica.state.origin  # The donor's is only a claim.
        if decision.action == "replace":
            self.replace_state(state)
        else:
            self.replica.set_round(state.round, state.tokens)

    def _check_anchor(self, state: State, max_loss: float, cancelled: Callable[[], bool]) -> None:
        """Discard a donor's outer momentum if following it for one local update raises the loss above `max_loss`."""
        ahead = temporary_copy(_Extrapolation(state), self.validator.folder)
        if (loss := self.validator.measure_privately(ahead, cancelled)) is None or loss > max_loss:
            state.anchor = state.weights
