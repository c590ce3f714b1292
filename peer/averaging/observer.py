"""Tells the replica how fast it is being mixed and what the others do, and raises the alarms that follow from that."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from functools import partial
from statistics import median_low

from peer.averaging.outcomes import ExchangeStats
from peer.averaging.pacing import Pacer, SweepTimer
from peer.membership.member_list import MemberList
from peer.net.records.summary import NON_IID_ADVICE
from peer.net.records.token_count import plausible_speeds
from peer.replica.replica import Replica
from peer.system import runtime
from peer.system.units import duration, rate

OBSERVE_S = 1.0
"""Interval at which the replica is told about the swarm."""

MIN_RELATIVE_SPEED = 0.01
"""Ratio of this peer's training speed to the median speed of the other peers below which an alarm is raised."""

MAX_SWEEP_ROUNDS = 10
"""Number of rounds needed to exchange the whole model once, above which an alarm is raised."""

REPORTED_EXCESS = 2.0
"""A peer is reported if it claims a speed that is this many times as high as the one that counts."""


class SwarmObserver:
    """Watches the swarm on behalf of one replica.

    Args:
        block_advice: Tells the user how to block distrusted peers, with {} in place of their ids.

    Attributes:
        sweeps: Measures how fast this peer exchanges. The caller records the completed exchanges.
    """

    def __init__(
        self, members: MemberList, replica: Replica, stats: ExchangeStats, pacer: Pacer, block_advice: str
    ) -> None:
        self._members = members
        self._replica = replica
        self._run = replica.run
        self._stats = stats
        self._pacer = pacer
        self._block_advice = block_advice
        self.sweeps = SweepTimer(pacer.slices, runtime.monotonic())

    async def run(self, find_suspects: Callable[[], Collection[str]]) -> None:
        """Observe the swarm until cancelled, and check for problems once per round.

        Args:
            find_suspects: Function that brings the scores up to date, and returns the ids of the members that are
                declined as harmful.
        """
        self.sweeps = SweepTimer(self._pacer.slices, runtime.monotonic())
        checked_round = self._replica.status.round
        while True:
            suspects = find_suspects()
            self._observe_swarm(suspects)
            if (round := self._replica.status.round) != checked_round:
                checked_round = round
                self._check_contribution()
                self._check_partners()
            await asyncio.sleep(OBSERVE_S)

    def _observe_swarm(self, suspects: Collection[str]) -> None:
        """Send the current estimates to the replica. Distrusted peers count as idle."""
        replica = self._replica
        members = self._members
        live = [each for each in members.trainers if members.is_possible(each.summary)]
        idle = {each.peer_id for each in live if not self._stats.trust.is_trusted(each.peer_id)} | {*suspects}
        status = replica.status
        # A household's upload lowers the allowance at once, but the measured duration only as far as it lasts.
        min_idle_s = max(status.round_s, self._pacer.sweep_s)
        sweep_s = self.sweeps.estimate(runtime.monotonic(), self._pacer.idle_sweep_s, min_idle_s)
        self._pacer.useful_sweep_s = 0.0 if status.is_done else replica.useful_sweep_s
        replica.queue.send("swarm", partial(replica.observe_swarm, live, members.count, idle))
        if self._run.exchange.per_round:
            replica.queue.send("mixing", partial(replica.observe_mixing, sweep_s, self._stats.divergence.median))

    def _check_partners(self) -> None:
        # Those who have finished report no speed, next to which any speed would look excessive.
        live = [each for each in self._members.trainers if each.claims.tokens_per_s != 0]
        outliers: set[str] = set()
        # A peer can overstate its speed in its record, which spends the budget, or in its work weight.
        for own, claims in (
            (self._replica.clock.work_per_s, [each.claims.tokens_per_s for each in live]),
            (self._replica.work_weight**2, [each.summary.work_weight**2 for each in live]),
        ):
            if not own or len(live) < 2 or self._replica.is_auxiliary:
                continue
            counted = plausible_speeds(own, claims, self._run.exchange.max_speed)
            for member, claim, speed in zip(live, claims, counted, strict=True):
                if (claim or 0.0) > REPORTED_EXCESS * speed:
                    outliers.add(member.peer_id)
        online = {each.peer_id for each in self._members.live}
        may_differ = online & self._stats.trust.distrusted and not self._run.exchange.non_iid
        advice = ". ".join(filter(None, [NON_IID_ADVICE if may_differ else "", self._block_advice]))
        self._stats.report_distrusted(online, advice, outliers)

    def _check_contribution(self) -> None:
        """Raise an alarm if this peer trains too slowly to contribute or uploads too little for the model size."""
        unit, live = self._run.unit, self._members.live
        speeds = [each.claims.tokens_per_s for each in live if each.claims.tokens_per_s]
        clock = self._replica.clock
        # Unlike the claimed speed, the speed of a typical step does not depend on pauses of the training loop.
        if speeds and clock.is_speed_known and (own := clock.work_per_s) and not self._run.exchange.equal_weights:
            typical = median_low(speeds)
            detail = (
                f"this peer is too slow to contribute ({own:.3g} {unit}/s, compared with a median of {typical:.3g}); "
                "use a GPU, or join a run with a smaller model"
            )
            self._stats.check_minimum("slow-device", own / typical, MIN_RELATIVE_SPEED, detail)
        round_s = self._run.round_seconds or self._replica.status.round_s
        if live and self._pacer.is_allowance_known and round_s:
            sweep_s = self._pacer.idle_sweep_s
            detail = (
                f"this peer needs {duration(sweep_s)} to exchange the model once, so most of its work is lost. Allow "
                f"{rate(self._pacer.idle_allowance * sweep_s / round_s)} for exchanges (--max-upload, --share), or "
                "choose a smaller model"
            )
            self._stats.check_minimum("slow-upload", round_s / sweep_s, 1 / MAX_SWEEP_ROUNDS, detail)
