"""When a peer waits for absent ones, in a run that needs the data of all (see `ExchangeConfig.is_throttled`).

Training without a peer makes the model forget that peer's data. Two rules limit the harm:

1. When somebody leaves, the others wait for `ABSENCE_TIMEOUT_S`, once, until everybody has been present again.
2. While somebody is absent, a peer spends no more than its equal share of the token budget.

The shares add up to the budget, so peers that are never all online together still complete the run.
"""

import logging
import math
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial

from peer.membership.member_list import MemberList
from peer.net.records.liveness import LIFE_S
from peer.net.records.summary import check_lag, check_partner
from peer.progress.stage import Stage
from peer.progress.token_count import MIN_ROUNDS
from peer.replica.replica import Replica
from peer.system.units import counted, duration

ABSENCE_TIMEOUT_S = 600.0
"""Time for which the peers wait for an absent one before they train on."""

WAITED_KEY = "peer.waited_s"
"""Key of `AbsenceMonitor.waited_s` in `State.extra`."""

RESTART_ALONE = "restart with --peers 1 (in Python, pass peers=1 to peer.Swarm)"

logger = logging.getLogger(__name__)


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


class AbsenceMonitor:
    """Tells whether a peer has to wait for absent ones.

    Args:
        members: The run's member list.
        replica: The peer's replica.
        peers: See `SwarmConfig.peers`.

    Attributes:
        waited_s: See `decide_wait`. The caller adds the time for which it waits, and checkpoints save the sum.
    """

    def __init__(self, members: MemberList, replica: Replica, peers: int | None) -> None:
        self.waited_s = 0.0
        self._members = members
        self._replica = replica
        self._run = run = replica.run
        self._expected = peers or run.peers or 1
        # The first shift begins with --peers 1, so that option releases the shares only if no organizer can.
        self._shares = run.peers if run.organizer and run.peers else self._expected
        self._has_gone_on = False
        if run.exchange.is_throttled:
            replica.state_hooks.append(lambda: {WAITED_KEY: self.waited_s})

    def restore(self) -> None:
        """Continue the wait that the loaded checkpoint has recorded."""
        self.waited_s = self._replica.state.extra.get(WAITED_KEY, 0.0)

    def check(self, is_arriving: bool = False) -> Wait | None:
        """Return why this peer has to wait now, or None if it may train."""
        if not self._run.exchange.is_throttled or self._replica.is_auxiliary:
            return None
        if self._members.amendment.decay or any(each.summary.stage > Stage.TRAINING for each in self._members.live):
            return None
        attendance = self._observe()
        wait = decide_wait(attendance, self.waited_s, is_arriving)
        absent = attendance.expected - attendance.present
        if absent <= 0:
            self.waited_s = 0.0
            self._has_gone_on = False
        elif wait is None and not self._has_gone_on:
            self.waited_s = ABSENCE_TIMEOUT_S
            self._has_gone_on = True
            logger.warning(
                f"training continues without {counted(absent, 'absent peer')}; the model will forget some of their "
                "data unless they return before the end"
            )
        return wait

    def follow_round(self) -> None:
        """Keep the round of a waiting peer close to that of those who train, so that exchanges bring it their work."""
        replica = self._replica
        own = replica.summary
        rounds = [
            other.round
            for other in (each.summary for each in self._members.trainers)
            if self._members.is_possible(other)
            and not (check_partner(own, other) or check_lag(own, other, replica.limits.max_lag))
        ]
        if max(rounds, default=0) > own.round:
            replica.queue.send("round", partial(replica.follow_round, max(rounds)))

    def describe(self, wait: Wait) -> str:
        """Return what this peer waits for, and how to end the wait."""
        if wait is Wait.RECENT_ABSENCE:
            absent = counted(self._expected - 1 - self._members.count, "absent peer")
            return (
                f"waiting up to {duration(ABSENCE_TIMEOUT_S - self.waited_s)} for {absent}, whose data the model would "
                f"forget; to continue immediately, {RESTART_ALONE}"
            )
        advice = RESTART_ALONE
        if self._run.organizer:
            advice = "the organizer can run: peer run amend --finish-in 2"
        return (
            "this peer has trained its share of the run and leaves the rest to the others; keep it online, so that "
            f"absent peers can get the model. To finish without them, {advice}"
        )

    def _observe(self) -> Attendance:
        members = self._members
        counter = self._replica.state.counter
        others = [each.claims for each in members.trainers]
        return Attendance(
            present=1 + members.count,
            expected=self._expected,
            shares=self._shares,
            budget=members.amendment.budget(self._run.tokens) or math.inf,
            total_work=counter.total,
            own_work=counter.work_of(members.peer_id),
            others_work=max((each.work for each in others), default=0),
            is_other_training=any(each.tokens_per_s != 0 for each in others),
        )
