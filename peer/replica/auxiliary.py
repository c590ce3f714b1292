"""The replica of an *auxiliary peer*, which is a member with a fast connection that trains nothing (as in DeDLOC).

An exchange with an equal partner removes half of the noise in a peer's weights. An auxiliary peer has the work weight
of several peers and stays close to their mean, so an exchange with it removes most of that noise.

If a peer with such a large work weight stood still, every exchange with it would undo some of a member's progress. The
auxiliary peer therefore takes outer steps with a momentum of 1: it continues any steady movement of the weights by
itself, and deltas only have to correct the direction. The swarm's mean then moves as fast as it does without it.

An auxiliary peer also stores the model while the members are offline. It cannot measure a loss, so it gives up that
model if the members that return have measured it as worse (see `peer.statesync.replacement`).
"""

import math
from collections import Counter
from collections.abc import Collection, Sequence
from statistics import fmean, median_low

import torch

from peer.membership.work_counter import WorkCounter
from peer.net.records.member import Claims, Member
from peer.progress.stage import Stage
from peer.progress.token_count import MIN_WORK_WEIGHT, bound_weight
from peer.replica.outer_rule import OUTER_STEPS_PER_LAG
from peer.replica.outer_step import local_update_norm, outer_step
from peer.replica.replica import Replica, RoundStats, WeightDelta
from peer.replica.state import State, copy_tensors
from peer.run.amendment import Amendment
from peer.run.definition import Run

WEIGHT_RATIO, MIN_SHARE = 4.0, 1 / 2
"""An auxiliary peer's work weight is this multiple of the largest member's, or this fraction of the total if more.

A larger swarm needs a heavier partner, because the number of exchanges that can be open on one slice without
overshooting grows with the weight. With half of the total, each member can have half of its slices in exchanges,
which keeps its uplink busy.
"""

SWEEPS_PER_WEIGHT = 1.5
"""Limits the work weight of an auxiliary peer that exchanges too rarely to stay close to the swarm's mean.

To have k times the work weight of the fastest member, it must complete sweeps `SWEEPS_PER_WEIGHT` × k times as fast as
a typical member.
"""

CATCH_UP_SWEEPS, WARMUP_SWEEPS = 1, 2
"""Number of sweeps after loading a state until the momentum is reset, and until the work weight starts to grow.

A loaded state is outdated and has the noise of a single member, which a large work weight would pass on to the swarm.
The deltas that bring it up to date are a one-time correction, so a momentum that continued them would overshoot.
A sweep therefore counts only when it has covered every slice.
"""

LAG_SHARE = 1 / 3
"""The lag of an auxiliary peer's momentum, as a fraction of the members' lag (see `peer.replica.outer_step`).

It completes sweeps faster than they do, so it can react sooner when the direction of training changes.
"""

MIN_LAG_SWEEPS = 2.0
"""Minimum lag, in the auxiliary peer's own sweeps.

With a shorter lag, the momentum would change faster than deltas can correct it, and the weights would oscillate.
"""

LAGS_PER_SWEEP = 4
"""The round advances by at most this multiple of `max_lag` + 1 for each sweep of deltas that has been applied."""


def auxiliary_weight(total: float, largest: float, sweeps: float = math.inf) -> float:
    """Return the work weight of an auxiliary peer.

    A large work weight helps only if the peer stays close to the swarm's mean, for which it has to exchange often. The
    weight is therefore lower if it is rarely used. If only one member trains, the weight is almost zero, so the
    auxiliary peer copies that member's weights without affecting them.

    Args:
        total: The sum of the members' work weights.
        largest: The largest of them.
        sweeps: Number of sweeps that the auxiliary peer completes during one of a typical member, including those that
            it would complete if it were heavier.
    """
    wanted = max(WEIGHT_RATIO * largest, MIN_SHARE * total)
    return bound_weight(min(wanted, largest * sweeps / SWEEPS_PER_WEIGHT, total - largest))


class AuxiliaryReplica(Replica):
    """A replica whose weights change only by deltas and by the outer momentum, and whose clock follows the members.

    Args:
        run: The definition of the run.
        state: Tensors of the model's shapes. Their values count as missing until a state has been loaded.
        max_jobs: Number of deltas that this machine can be computing at a time before it has to decline offers.

    Attributes:
        has_new_round: Whether the round has advanced since the last call to `end_round`.
    """

    is_auxiliary = True

    def __init__(self, run: Run, state: State, max_jobs: float = math.inf) -> None:
        self.max_jobs = max_jobs
        self.has_new_round = False
        self._work_weight = MIN_WORK_WEIGHT
        self._max_partner_weight = MIN_WORK_WEIGHT
        self._last_outer_step_s = 0.0  # time of the last outer step
        self._has_new_delta = False
        self._slice_counts = Counter[int]()  # how often each slice has been averaged since the last state was loaded
        self._applied_sweeps = 0  # the lowest of these counts
        # The round may advance while this balance is positive. Applied deltas raise it, and each round costs 1.
        self._earned_rounds = 0.0
        self._size = sum(each.numel() for each in state.weights.values())
        super().__init__(run, state, torch.optim.Optimizer(state.weights.values(), {}))
        self.discard_weights()

    @property
    def work_weight(self) -> float:
        """The weight of this peer when models are averaged, which follows from those of the members."""
        return self._work_weight

    @property
    def work_share(self) -> float:
        """Always 0."""
        return 0.0

    @property
    def claims(self) -> Claims:
        """The statistics that this peer publishes."""
        return Claims(tokens_per_s=0.0, state=self.summary)

    def cap_weight(self, claimed: float) -> float:
        """Return the weight that a partner gets. It is at most the largest weight that any member has published."""
        return min(super().cap_weight(claimed), self._max_partner_weight)

    def observe_swarm(self, sample: Sequence[Member], peers: int, idle: Collection[str] = ()) -> None:
        """Derive this peer's weight from the records of the members. See `Replica.observe_swarm` for the arguments."""
        self.conclusion.members_frozen = [
            each.summary.fingerprint.frozen for each in sample if each.summary.fingerprint
        ]
        self._sampled_ids = [each.peer_id for each in sample]
        claims = [each.summary.work_weight for each in sample if each.peer_id not in idle]
        if weights := list(map(super().cap_weight, claims)):
            total = peers * len(weights) / len(sample) * fmean(weights)
            member_sweep_s = median_low([each.claims.sweep_s for each in sample if each.claims.sweep_s] or [0.0])
            weight = auxiliary_weight(total, max(weights), member_sweep_s / self.sweep_s)
            # After the warm-up, the work weight grows by that of one member per sweep, like the count in a running
            # mean.
            self._work_weight = bound_weight(min(weight, max(weights) * (self._applied_sweeps - WARMUP_SWEEPS)))
            self._max_partner_weight = max(weights)

    def follow_progress(self, round: int, stage: Stage) -> None:
        """Adopt the members' round, and whether their training loops have ended.

        The round advances only while deltas arrive (see `LAGS_PER_SWEEP`), so that this peer does not announce a recent
        round for outdated weights.
        """
        clock = self.clock
        before = self.status
        if clock.stage < Stage.ENDED:
            if self._earned_rounds > 0:
                clock.follow(min(round, clock.rounds))
                self._earned_rounds -= clock.round - before.round
            clock.set_following(stage > Stage.TRAINING)
            self.has_new_round |= clock.round > before.round
        if clock.stage is Stage.TRAINING < before.stage:
            self.conclusion.reopen()
        elif (before.round, before.stage) != (clock.round, self.stage):
            self._notify()

    def amend(self, amendment: Amendment) -> None:
        """Apply the organizer's changes. After an extension or a rollback, the members' loops have not ended."""
        if self.clock.stage is Stage.ENDED or amendment.generation > self.clock.amendment.generation:
            self.clock.set_following(False)
        super().amend(amendment)

    def add_delta(self, delta: WeightDelta, factor: float) -> None:
        """Add `delta`, scaled by `factor`, to the weights."""
        super().add_delta(delta, factor)
        self._has_new_delta = True
        sweeps = delta.numel / self._size
        earned = LAGS_PER_SWEEP * (self.limits.max_lag + 1) * sweeps
        self._earned_rounds = min(1.0, self._earned_rounds + earned)

    def count_exchange(self, work: WorkCounter, slices: Sequence[int], slice_count: int) -> None:
        """Count a delta that has been applied, and reset the momentum once every slice has caught up."""
        super().count_exchange(work, slices, slice_count)
        self._slice_counts.update(slices)
        before, self._applied_sweeps = self._applied_sweeps, min(self._slice_counts[at] for at in range(slice_count))
        if before < CATCH_UP_SWEEPS <= self._applied_sweeps:
            copy_tensors(self.state.anchor, self.state.weights)

    def load_state(self, state: State) -> None:
        """Copy a state, and warm up from it. See `Replica.load_state`."""
        super().load_state(state)
        self._slice_counts.clear()
        self._applied_sweeps = 0
        self._work_weight = MIN_WORK_WEIGHT

    def follow_momentum(self, lag_s: float) -> None:
        """Take an outer step if one is due, given the lag of the members' momentum in seconds.

        No step is taken unless a delta has arrived since the last one, because nothing would correct the movement.
        """
        now_s = self.clock.now()
        rate = (now_s - self._last_outer_step_s) / max(LAG_SHARE * lag_s, MIN_LAG_SWEEPS * self.sweep_s)
        if rate < 1 / OUTER_STEPS_PER_LAG or not self._has_new_delta:
            return
        self._last_outer_step_s = now_s
        self._has_new_delta = False
        # The momentum only serves to keep this peer from slowing the members down. It is turned off (a gain of 1) once
        # they are done, and while this peer's work weight is too small to affect them.
        is_following = self.stage > Stage.TRAINING or self._work_weight == MIN_WORK_WEIGHT
        outer_step(self.state, 1.0 if is_following else math.inf, min(1.0, rate), self._scratch)

    def observe_mixing(self, sweep_s: float, divergence: float | None) -> None:
        """Update the measurements of the exchanges. See `Replica.observe_mixing`.

        Time without exchanges does not count toward the next outer step, which would otherwise be too large.
        """
        if self.sweep_s == math.inf:
            self._last_outer_step_s = self.clock.now()
        super().observe_mixing(sweep_s, divergence)

    def end_round(self) -> RoundStats:
        """Return the statistics of the round that `follow_progress` has ended."""
        self.has_new_round = False
        self._settle_work()
        return RoundStats(0, math.nan, 0.0, 0, self.clock.round_s, local_update_norm(self.state), 0)
