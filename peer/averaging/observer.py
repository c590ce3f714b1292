"""Passes the sweep duration, the divergence and the other peers' speeds to the replica, and raises related alarms."""

import asyncio
import logging
import math
from collections.abc import Callable
from functools import partial

from peer.averaging.gate import Gate
from peer.averaging.outcomes import ExchangeStats
from peer.averaging.pacing import Pacers, SweepTimer
from peer.membership.member_list import MemberList
from peer.net.records.member import Claims
from peer.net.records.summary import NON_IID_ADVICE
from peer.progress.stage import Stage
from peer.replica.batch_fingerprint import SAME_BATCHES_ADVICE
from peer.replica.replica import Replica
from peer.system import runtime
from peer.system.units import duration, rate

OBSERVE_S = 1.0
"""Interval at which the replica is told about the swarm."""

TRAILING_RATIO = 2.0
"""A partner lags behind although it is healthy if its sweeps or steps take this many times as long as this peer's."""

MAX_SWEEP_ROUNDS = 10
"""Number of rounds needed to exchange the whole model once, above which an alarm is raised."""

REPORTED_EXCESS = 2.0
"""A peer is reported if it claims a speed that is this many times as high as the run's `max_speed`."""

logger = logging.getLogger(__name__)


class SwarmObserver:
    """Watches the swarm on behalf of one replica.

    Args:
        block_advice: Tells the user how to block distrusted peers, with {} in place of their ids.

    Attributes:
        sweeps: Measures how fast this peer exchanges. The caller records the completed exchanges.
    """

    def __init__(
        self, members: MemberList, replica: Replica, gate: Gate, stats: ExchangeStats, pacers: Pacers, block_advice: str
    ) -> None:
        self._members = members
        self._replica = replica
        self._run = replica.run
        self._gate = gate
        self._stats = stats
        self._pacers = pacers
        self._block_advice = block_advice
        self._has_warned_of_batches = False
        self.sweeps = SweepTimer(pacers.main.slices, runtime.monotonic())

    async def run(self, update: Callable[[], None]) -> None:
        """Observe the swarm until cancelled, and check for problems once per round.

        Args:
            update: Function that brings the scores and the reports up to date.
        """
        self.sweeps = SweepTimer(self._pacers.main.slices, runtime.monotonic())
        checked = self._progress
        while True:
            update()
            self._observe_swarm()
            if (progress := self._progress) != checked:
                checked = progress
                self._check_upload()
                self._check_partners()
            await asyncio.sleep(OBSERVE_S)

    def compare_batches(self, partner: str, batches_hash: int) -> None:
        """Warn once if a partner's script has begun with the same batches as this peer's."""
        if batches_hash and batches_hash == self._replica.batches_hash and not self._has_warned_of_batches:
            self._has_warned_of_batches = True
            logger.warning(
                f"this peer trains on the same batches as peer {partner[:8]}, so the two learn no more than one. "
                f"{SAME_BATCHES_ADVICE}"
            )

    @property
    def _progress(self) -> tuple[int, bool]:
        status = self._replica.status
        return status.round, status.stage > Stage.TRAINING

    def _observe_swarm(self) -> None:
        """Send the current estimates to the replica. Refused peers count as idle."""
        replica = self._replica
        members = self._members
        live = [each for each in members.trainers if members.is_possible(each.summary)]
        gate = self._gate
        gate.trailing = {each.peer_id for each in live if self._is_trailing(each.claims)}
        idle = {each.peer_id for each in live if gate.is_harmful(each.peer_id)} | gate.faulty.keys()
        status = replica.status
        # Other uploads on the same connection lower the allowance immediately, even if they are brief. The lower bound
        # of the estimate therefore ignores them, and they count only by delaying actual exchanges. The lowered
        # allowance does extend the time after which exchanges are considered to have stopped.
        min_idle_s = max(status.round_s, self._pacers.main.sweep_s)
        sweep_s = self.sweeps.estimate(runtime.monotonic(), self._pacers.main.idle_sweep_s, min_idle_s)
        for pacer in self._pacers.active:
            pacer.useful_sweep_s = 0.0 if status.stage > Stage.TRAINING else replica.useful_sweep_s
        replica.queue.send("swarm", partial(replica.observe_swarm, live, members.count, idle))
        if self._run.exchange.per_round:
            replica.queue.send("mixing", partial(replica.observe_mixing, sweep_s, self._stats.divergence.median))

    def _check_partners(self) -> None:
        replica = self._replica
        trainers = self._members.trainers
        # A peer can overstate its speed in its record, which sets the step size, or in its work weight.
        speeds = {each.peer_id: max(each.claims.tokens_per_s or 0.0, each.summary.work_weight**2) for each in trainers}
        outliers = {name for name, speed in speeds.items() if speed > REPORTED_EXCESS * replica.max_speed}
        online = {each.peer_id for each in self._members.live}
        may_differ = online & self._gate.faulty.keys()
        advice = ". ".join(filter(None, [NON_IID_ADVICE if may_differ else "", self._block_advice]))
        self._stats.report_distrusted(online, outliers, advice)

    def _is_trailing(self, claims: Claims) -> bool:
        step_s = (claims.step_work or 0.0) / (claims.tokens_per_s or math.inf)
        mixes_slowly = (claims.sweep_s or 0.0) > TRAILING_RATIO * self._replica.sweep_s
        return mixes_slowly or step_s > TRAILING_RATIO * self._replica.clock.step_s

    def _check_upload(self) -> None:
        """Raise an alarm if this peer uploads too little for the model size."""
        round_s = self._run.round_seconds or self._replica.status.round_s
        pacer = self._pacers.main
        if self._replica.status.stage > Stage.TRAINING:  # No more work can be lost.
            self._stats.check_minimum("slow-upload", math.inf, 1 / MAX_SWEEP_ROUNDS, "")
        elif self._members.live and pacer.is_allowance_known and round_s:
            sweep_s = pacer.idle_sweep_s
            advice = (
                f"most of its work is lost. Allow {rate(pacer.idle_allowance * sweep_s / round_s)} for exchanges "
                "(--max-upload, --share), or choose a smaller model"
            )
            if self._replica.is_auxiliary:
                advice = "it falls behind the members. Raise --max-upload to what `peer run forecast` recommends"
            detail = f"this peer needs {duration(sweep_s)} to exchange the model once, so {advice}"
            self._stats.check_minimum("slow-upload", round_s / sweep_s, 1 / MAX_SWEEP_ROUNDS, detail)
