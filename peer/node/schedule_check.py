"""Warns of a learning rate that depends on this peer's own steps or metrics instead of the progress of the run."""

import logging
from collections.abc import Iterable

import torch
from torch.optim.lr_scheduler import ReduceLROnPlateau

PLATEAU_PROBLEM = (
    "ReduceLROnPlateau depends on each peer's own metric, so the peers' learning rates drift apart, and a peer that "
    "joins later starts with the initial one; use a schedule of fixed length, such as a cosine"
)

OWN_SCHEDULE_PROBLEM = (
    "this script changes the learning rate itself. A schedule that counts this peer's steps or epochs differs between "
    "peers, and starts over on one that joins later. Replace its counter with int(opt.schedule_position() * length), "
    "or wrap a PyTorch scheduler in peer.Scheduler. With a Trainer, give the trainer a number of steps and a PyTorch "
    "scheduler, or replace the scheduler with peer.Run(schedule=...)"
)

logger = logging.getLogger(__name__)


class ScheduleCheck:
    """Warns once if the learning rate changes, although the script has never asked for the position in the run.

    The first peer of a run warns too, because its user is the one who can change the script.
    """

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self._optimizer = optimizer
        self._first_lrs: list[float] = []
        self._is_enabled = True

    def disable(self) -> None:
        """Record that the schedule follows the run."""
        self._is_enabled = False

    def check(self, registered: Iterable[object]) -> None:
        """Compare the learning rates with those of the first call, given the objects of `Optimizer.register_state`."""
        if not self._is_enabled:
            return
        lrs = [float(group.get("lr") or 0.0) for group in self._optimizer.param_groups]
        self._first_lrs = self._first_lrs or lrs
        if lrs[: len(self._first_lrs)] != self._first_lrs:
            self._is_enabled = False
            has_plateau = any(isinstance(each, ReduceLROnPlateau) for each in registered)
            logger.warning(PLATEAU_PROBLEM if has_plateau else OWN_SCHEDULE_PROBLEM)
