"""When a peer waits for absent ones, in a run that needs the data of all (see `ExchangeConfig.is_throttled`).

Training without a peer makes the model forget that peer's data. Two rules limit the harm:

1. When somebody leaves, the others wait for `ABSENCE_TIMEOUT_S`, once, until everybody has been present again.
2. While somebody is absent, a peer spends no more than its equal share of the token budget.

The shares add up to the budget, so peers that are never all online together still complete the run.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto

from peer.net.records.liveness import LIFE_S
from peer.progress.token_count import MIN_ROUNDS

ABSENCE_TIMEOUT_S = 600.0
"""Time for which the peers wait for an absent one before they train on."""


class Wait(Enum):
    """Why a peer takes no steps."""

    RECENT_ABSENCE = auto()
    SHARE_SPENT = auto()


@dataclass(frozen=True)
class Attendance:
    """What a peer knows about the others and about the budget.

    Attributes:
        present: Number of peers that are online, including this one.
        expected: Number of peers for which this one waits.
        shares: Number of peers among which the budget is divided.
        budget: The token budget, or infinity.
        total_work: The work in this peer's model.
        own_work: This peer's part of it.
        others_work: The largest part that another present peer reports.
        is_other_training: Whether another peer reports that it takes steps.
    """

    present: int
    expected: int
    shares: int
    budget: float
    total_work: int
    own_work: int
    others_work: int = 0
    is_other_training: bool = False


def decide_wait(attendance: Attendance, waited_s: float, is_arriving: bool) -> Wait | None:
    """Return why a peer has to wait, or None if it may train.

    Args:
        attendance: The present situation.
        waited_s: Time for which the peer has waited since everybody was last present, including before a restart.
        is_arriving: Whether the peer has only just come online.
    """
    # The last round is not reserved, because a peer may have left before its last steps had reached the others.
    if attendance.total_work >= (1 - 1 / MIN_ROUNDS) * attendance.budget:
        return None
    share = attendance.budget / attendance.shares
    if attendance.present < attendance.shares and attendance.own_work >= share:
        return Wait.SHARE_SPENT
    if attendance.present >= attendance.expected or waited_s >= ABSENCE_TIMEOUT_S:
        return None
    has_other_gone_on = attendance.is_other_training or attendance.others_work >= share
    # Just after a departure, the records of the others do not show yet that they wait too.
    return None if has_other_gone_on and (is_arriving or waited_s >= LIFE_S) else Wait.RECENT_ABSENCE
