"""What the speeds that the other peers report imply for this one: its step size, its pace and the run's forecast."""

import math
from collections.abc import Collection, Sequence
from dataclasses import replace
from statistics import fmean

from peer.net.records.liveness import LIFE_S
from peer.net.records.member import Member
from peer.net.records.summary import StateSummary
from peer.progress.token_count import bound_speeds
from peer.replica.outer_rule import MAX_SPEED_RATIO, PeerSpeed, SwarmSpeeds
from peer.replica.round_clock import RoundClock
from peer.run.definition import Run
from peer.run.forecast import Forecast, Machine, run_seconds, useful_sweep_s, with_pull
from peer.run.time_left import ProgressRate


class SwarmEstimate:
    """Extrapolates from a sample of records to all peers that train. Only the training thread updates it.

    In all methods, `sweep_s` is `Replica.sweep_s`.

    Args:
        run: The definition of the run.
        clock: Provides this peer's speed, and receives that of the others, from which it predicts the end of the run.

    Attributes:
        speeds: The input of `peer.replica.outer_rule`.
        slowest_step_s: The longest step of any sampled peer that works on this model, or 0 if there is none.
    """

    def __init__(self, run: Run, clock: RoundClock) -> None:
        self.speeds = SwarmSpeeds()
        self.slowest_step_s = 0.0
        self._run = run
        self._clock = clock
        self._others: list[Machine] = []

    def observe(self, own: StateSummary, sample: Sequence[Member], peers: int, idle: Collection[str]) -> None:
        """Replace the estimate. `own` is this peer's summary. See `Replica.observe_swarm` for the other arguments."""
        clock = self._clock
        max_lag = clock.limits.max_lag

        def is_partner(other: StateSummary) -> bool:
            is_same_model = (other.generation, other.init_hash) == (own.generation, own.init_hash)
            return is_same_model and abs(own.round - other.round) <= max_lag + LIFE_S / (clock.round_s or 1)

        claims = [each.claims.tokens_per_s for each in sample]
        own_speed, *speeds = bound_speeds([clock.work_per_s, *claims], self._max_speed)
        counted = [speed * is_partner(each.summary) for each, speed in zip(sample, speeds, strict=True)]
        clock.others_per_s = peers * fmean(counted or [0.0])
        useful = [
            PeerSpeed(0.0 if each.peer_id in idle else speed, each.claims.step_work or clock.mean_step_work)
            for each, speed in zip(sample, speeds, strict=True)
        ]
        self._others = [
            Machine(speed, each.claims.sweep_s, peers / len(sample), (each.claims.step_work or 0.0) / speed)
            for each, speed in zip(sample, speeds, strict=True)
            if speed and each.claims.tokens_per_s and each.claims.sweep_s
        ]
        self.speeds = SwarmSpeeds.of(PeerSpeed(own_speed, clock.mean_step_work), useful, peers, MAX_SPEED_RATIO)
        if self._run.exchange.equal_weights:
            self.speeds = replace(self.speeds, total=1.0 + peers, total_weight=1.0 + peers)
        working = [each.claims for each in sample if is_partner(each.summary) and each.peer_id not in idle]
        steps_s = [(each.step_work or 0.0) / each.tokens_per_s for each in working if each.tokens_per_s]
        self.slowest_step_s = max(steps_s, default=0.0)
        clock.record_others_rate(self._find_typical_rate(sample, peers, own.generation))

    def forecast(self, sweep_s: float, pull: float) -> Forecast | None:
        """Return what the swarm would be worth over the whole run, or None until others have reported their speed.

        There is no forecast for peers with different data, because none of them could train the model alone. The
        others are assumed to have this peer's `pull` (see `peer.replica.outer_rule.Conditions`).
        """
        clock = self._clock
        if self._run.exchange.non_iid or not (self._others and clock.work_per_s and sweep_s < math.inf):
            return None
        machines = [Machine(clock.work_per_s, sweep_s, step_s=clock.step_s), *self._others]
        machines = [with_pull(each, pull) for each in machines]
        return Forecast.of(machines, clock.max_steps * clock.step_s, clock.budget or math.inf)

    def find_useful_sweep_s(self, sweep_s: float) -> float:
        """Return the duration of a sweep below which this peer gains almost nothing, or 0 if it is not known."""
        clock = self._clock
        if self._run.exchange.non_iid or not (self._others and clock.work_per_s):
            return 0.0
        machines = [Machine(clock.work_per_s, sweep_s), *self._others]
        run_s = run_seconds(machines, clock.max_steps * clock.step_s, clock.budget or math.inf)
        return min(useful_sweep_s(machines, run_s), clock.round_s)

    @property
    def _max_speed(self) -> float:
        return self._run.max_speed(self._clock.amendment)

    def _find_typical_rate(self, sample: Sequence[Member], peers: int, generation: int) -> ProgressRate | None:
        """Return the progress that the other peer of median speed reports. It is only displayed, and not verified."""
        training = [each for each in sample if each.claims.tokens_per_s and each.summary.generation == generation]
        if not training:
            return None
        typical = sorted(training, key=lambda each: each.claims.tokens_per_s or 0.0)[len(training) // 2]
        speed = typical.claims.tokens_per_s or 0.0
        step_s = (typical.claims.step_work or self._clock.mean_step_work) / speed
        round_s = self._run.round_seconds or (self._run.inner_steps or 0) * step_s
        speeds = bound_speeds([each.claims.tokens_per_s for each in sample], self._max_speed)
        return ProgressRate(
            typical.round, typical.summary.tokens, round_s, self._clock.work_per_s + peers * fmean(speeds)
        )
