"""Checks a final model, because peers can also agree on one that training has ruined, or that no disk holds."""

from collections.abc import Callable, Mapping
from typing import Any

from peer.net.records.summary import CLEAR_MARGIN
from peer.progress.validation import SPIKE, Validation, with_margin
from peer.replica.checkpoints import checkpoint_list, retention
from peer.replica.checkpoints.checkpointer import Checkpointer
from peer.replica.validator import Validator
from peer.system.home import Home


class FinalCheck:
    """Compares the final model with the best checkpoint and with the untrained model, on the training thread.

    The validation loss of a small set, or of one peer's part of the data, also rises if the model learns its training
    data well. In these cases, the observer's judgment comes first.
    """

    def __init__(self, validator: Validator, checkpoints: Checkpointer, home: Home) -> None:
        self._validator = validator
        self._replica = validator.replica
        self._checkpoints = checkpoints
        self._home = home

    def find_defect(self, cancelled: Callable[[], bool]) -> str:
        """Return what is wrong with the model and what to use instead, or an empty string."""
        if self._validator.validate(cancelled=cancelled):
            self._checkpoints.keep_if_best(self._replica.state, force=True)
        advice = f"Choose an earlier checkpoint from: peer status --checkpoints{self._home.option}"
        defect = self._validator.observe_end(cancelled)
        if defect is not None and (self._validator.is_advisory or self._replica.run.exchange.non_iid):
            return defect and f"{defect}. {advice}"
        if (final := self._validation) is None:
            return f"its training loss has exploded. {advice}" if self._validator.has_exploded else ""
        initial = self._validator.initial
        is_ruined = _is_worse(final, initial, CLEAR_MARGIN)
        problem = f"its validation loss is {final.loss:.3f}"
        if initial and is_ruined:
            problem += f", against {initial.loss:.3f} before training"
        best = self._find_best(final.dataset)
        if best and best.validation and _is_worse(final, best.validation, CLEAR_MARGIN if is_ruined else SPIKE):
            # With non_iid, a model that has seen less of the other peers' data may fit this peer's data far better.
            is_ruined |= not self._replica.run.exchange.non_iid
            advice = (
                f"Checkpoint 'best' (round {best.round}) has {best.validation.loss:.3f}. In your own script, load "
                f"'{best.path / checkpoint_list.WEIGHTS}'; after `peer join`, export it with: peer export OUT "
                f"--checkpoint best{self._home.option}"
            )
        else:
            advice = "No checkpoint here is much better; ask the others, and check the data and the learning rate"
        return f"{problem}. {advice}" if is_ruined else ""

    def save(self, extra: Mapping[str, Any]) -> bool:
        """Save the model with further entries of `State.extra`, and return whether it is on the disk."""
        state = self._replica.capture()
        state.extra |= extra
        return self._replica.weights_status != "trained" or self._checkpoints.save(state)

    @property
    def _validation(self) -> Validation | None:
        state = self._replica.state
        return state.validation if state.validation and state.validation.round == state.round else None

    def _find_best(self, dataset: str) -> checkpoint_list.CheckpointEntry | None:
        self._checkpoints.flush()
        entries = checkpoint_list.managed_entries(self._home.path, self._replica.run.run_id)
        return retention.best_by_series(entries).get((dataset, self._replica.state.generation))


def _is_worse(one: Validation, other: Validation | None, margin: float) -> bool:
    return other is not None and one.dataset == other.dataset and one.loss > with_margin(other.loss, margin)
