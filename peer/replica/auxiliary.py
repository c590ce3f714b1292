"""The replica of an *auxiliary peer*, which is a member with a fast connection that trains nothing (as in DeDLOC).

An exchange with an equal partner removes half of the noise in a peer's weights. An auxiliary peer has the work weight
of several peers and stays close to their mean, so an exchange with it removes most of that noise.

If a peer with such a large work weight stood still, every exchange with it would undo some of a member's progress. The
auxiliary peer therefore takes outer steps with a momentum of 1: it continues any steady movement of the weights by
itself, and deltas only have to correct the direction. The swarm's mean then moves as fast as it does without it.

An auxiliary peer also stores the model while the members are offline. It cannot measure a loss, so it would not notice
if a member that is alone with it damaged the model. Before it follows a single member, it therefore saves its model as
a `Fallback`. From then on, it accepts only as many rounds as that member can have completed in the elapsed time.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from statistics import fmean, median_low
from typing import NamedTuple

import torch

from peer.net.records.fingerprint import Projection
from peer.net.records.member import Claims, Member
from peer.net.records.summary import StateSummary
from peer.net.records.token_count import MIN_ROUNDS, MIN_WORK_WEIGHT, bound_weight
from peer.replica.outer_rule import OUTER_STEPS_PER_LAG
from peer.replica.outer_step import local_update_norm, outer_step
from peer.replica.replica import Replica, RoundStats, WeightDelta
from peer.replica.state import State, copy_tensors
from peer.run.definition import Run
from peer.system import runtime

WEIGHT_RATIO, MIN_SHARE = 4.0, 1 / 4
"""An auxiliary peer's work weight is this multiple of the largest member's, or this fraction of the total if more.

A larger swarm needs a heavier partner, because the number of exchanges that can be open on one slice without
overshooting grows with the weight.
"""

SWEEPS_PER_WEIGHT = 3.0
"""Limits the work weight of an auxiliary peer that exchanges too rarely to stay close to the swarm's mean.

To have k times the work weight of the fastest member, it must complete sweeps `SWEEPS_PER_WEIGHT` × k times as fast as
a typical member.
"""

CATCH_UP_SWEEPS, WARMUP_SWEEPS = 1.0, 2.0
"""Number of sweeps after loading a state until the momentum is reset, and until the work weight starts to grow.

A loaded state is outdated and has the noise of a single member, which a large work weight would pass on to the swarm.
The deltas that bring it up to date are a one-time correction, so a momentum that continued them would overshoot.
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

FALLBACK_KEY = "peer.fallback"
"""Key of the fallback in `State.extra`."""


class Fallback(NamedTuple):
    """Describes the model that an auxiliary peer had before it began to follow a single member.

    The weights of that model are saved as the checkpoint "replaced".

    Attributes:
        source: The id of that member.
        time_s: Unix time at which members last averaged with that model, or 0 if that is unknown.
    """

    source: str
    round: int
    time_s: float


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
        self._frozen_projections: list[Projection] = []
        self._last_outer_step_s = 0.0  # time of the last outer step
        self._has_new_delta = False
        self._applied_sweeps = 0.0  # since the last state was loaded
        # The round may advance while this balance is positive. Applied deltas raise it, and each round costs 1.
        self._earned_rounds = 0.0
        # Unix time at which members last averaged with this model.
        self._followed_s = 0.0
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
        self._frozen_projections = [each.summary.fingerprint.frozen for each in sample if each.summary.fingerprint]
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

    @property
    def fallback(self) -> Fallback | None:
        """The model to return to, or None if the present model does not depend on a single member."""
        saved = self.state.extra.get(FALLBACK_KEY)
        return Fallback(saved[0], saved[1], saved[-1]) if saved else None  # 0.7.0 also saved a count.

    def back_up(self, sole_source: str | None = None) -> None:
        """Back up the weights, and make them the fallback if `sole_source` is given. See `Replica.back_up`.

        Nothing is saved if there already is a fallback for the same member, because it would be replaced by weights
        that this member has influenced.
        """
        fallback = self._fallback_for(sole_source) if sole_source else None
        if fallback is None or fallback != self.fallback:
            super().back_up()
            self.state.extra[FALLBACK_KEY] = list(fallback or ())

    def rely_on(self, member: str) -> None:
        """Record that one member is about to average with this peer, and that no other is there to check the result."""
        self._followed_s = runtime.time()
        self.back_up(member)

    def drop_fallback(self) -> None:
        """Forget the fallback, because several members now use the model, or because the backup cannot be loaded."""
        self.state.extra.pop(FALLBACK_KEY, None)

    def allows_claim(self, member: str, claim: StateSummary) -> bool:
        """Return whether one member may have reached the claimed round while this peer has seen nobody else."""
        return claim.round <= self._max_round(self._fallback_for(member), claim.tokens)

    def _fallback_for(self, member: str) -> Fallback:
        if (fallback := self.fallback) is not None and fallback.source == member:
            return fallback
        return Fallback(member, self.state.round, self._followed_s)

    def _max_round(self, fallback: Fallback, tokens: int) -> int:
        """Return the highest round that one member can have reached since the fallback, given its count `tokens`."""
        # In a run with a token budget, up to `MIN_ROUNDS` rounds end early because their share of it has been spent.
        shortened = int(MIN_ROUNDS * min(1.0, tokens / (self.clock.budget or math.inf)))
        return fallback.round + shortened + self.limits.max_rounds(runtime.time() - fallback.time_s)

    def follow_progress(self, round: int, is_done: bool) -> None:
        """Adopt the members' round, and whether their training loops have ended.

        The round advances only while deltas arrive (see `LAGS_PER_SWEEP`), so that this peer does not announce a recent
        round for outdated weights.
        """
        clock = self.clock
        before = self.status
        if not before.has_run_ended:
            if self._earned_rounds > 0:
                round = min(round, clock.rounds)
                if (fallback := self.fallback) is not None:
                    round = min(round, self._max_round(fallback, self.state.tokens))
                clock.follow(round)
                self._earned_rounds -= clock.round - before.round
                self._followed_s = runtime.time()
            clock.has_loop_ended = is_done
            self.has_new_round |= clock.round > before.round
        if before.is_done and not clock.is_done:
            self.reopen()
        elif (before.round, before.is_done) != (clock.round, clock.is_done):
            self._notify()

    def add_delta(self, delta: WeightDelta, factor: float) -> None:
        """Add `delta`, scaled by `factor`, to the weights."""
        super().add_delta(delta, factor)
        self._has_new_delta = True
        sweeps = delta.numel / self._size
        if self._applied_sweeps < CATCH_UP_SWEEPS <= self._applied_sweeps + sweeps:
            copy_tensors(self.state.anchor, self.state.weights)
        self._applied_sweeps += sweeps
        earned = LAGS_PER_SWEEP * (self.limits.max_lag + 1) * sweeps
        self._earned_rounds = min(1.0, self._earned_rounds + earned)

    def load_state(self, state: State) -> None:
        """Copy a state, and warm up from it. See `Replica.load_state`."""
        super().load_state(state)
        self._applied_sweeps = 0.0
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
        is_following = self.clock.is_done or self._work_weight == MIN_WORK_WEIGHT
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

    def _project_frozen(self) -> Projection:
        """Return the fingerprint of the frozen tensors.

        If each member loads these tensors itself, this peer does not have them, and uses the members' median instead.
        """
        if self.state.unshared_signs and self._frozen_projections:
            return tuple(map(median_low, zip(*self._frozen_projections, strict=True)))
        return super()._project_frozen()
