"""The replica of an *auxiliary peer*, which is a member with a fast connection that trains nothing (as in DeDLOC).

An exchange with an equal partner removes half of a peer's noise. An auxiliary peer weighs as much as several peers and
stays close to their mean, so an exchange with it removes most of that noise.

Such a weight would hold the swarm back, and every exchange with it would undo some of a member's progress. The
auxiliary peer therefore takes outer steps with a momentum of 1: it continues any steady movement by itself, and deltas
only have to correct its course. The swarm's mean then moves as fast as it does without it.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from statistics import fmean, median_low

import torch

from peer.net.records.fingerprint import Projection
from peer.net.records.member import Claims, Member
from peer.net.records.token_count import MIN_WORK_WEIGHT, bound_weight, plausible_speeds
from peer.replica.outer_rule import OUTER_STEPS_PER_LAG
from peer.replica.outer_step import local_update_norm, outer_step
from peer.replica.replica import Replica, RoundStats, WeightDelta
from peer.replica.state import State
from peer.run.definition import Run

WEIGHT_RATIO, MIN_SHARE = 4.0, 1 / 4
"""An auxiliary peer weighs this multiple of the fastest member, or this fraction of all members if that is more.

A larger swarm needs a heavier partner, because the number of exchanges that can be open on one slice without
overshooting grows with the weight.
"""

SWEEPS_PER_WEIGHT = 3.0
"""Number of sweeps that an auxiliary peer has to complete during one of a member, for each member that it weighs."""

LAG_SHARE = 1 / 3
"""The lag of its momentum as a fraction of the members' lag. It is mixed faster, so it can follow a turn sooner."""


def auxiliary_weight(total: float, largest: float, sweeps: float = math.inf) -> float:
    """Return the work weight of an auxiliary peer.

    A heavy peer stays close to the mean only if it exchanges often. One that is little used is therefore light, and so
    is that of a member that trains alone. It then merely follows the members.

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
        self._frozen: list[Projection] = []
        self._outer_s = -math.inf  # time of the last outer step
        self._has_new_delta = False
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
        """Return the weight that a partner gets. It is at most the largest plausible weight of any member."""
        return min(super().cap_weight(claimed), self._max_partner_weight)

    def observe_swarm(self, sample: Sequence[Member], peers: int, idle: Collection[str] = ()) -> None:
        """Derive this peer's weight from the records of the members. See `Replica.observe_swarm` for the arguments."""
        self._frozen = [each.summary.fingerprint.frozen for each in sample if each.summary.fingerprint]
        exchange = self.run.exchange
        if claims := [
            exchange.cap_weight(each.summary.work_weight) ** 2 for each in sample if each.peer_id not in idle
        ]:
            weights = [math.sqrt(each) for each in plausible_speeds(median_low(claims), claims)]
            total = peers * len(claims) / len(sample) * fmean(weights)
            member_sweep_s = median_low([each.claims.sweep_s for each in sample if each.claims.sweep_s] or [0.0])
            self._work_weight = auxiliary_weight(total, max(weights), member_sweep_s / self.sweep_s)
            self._max_partner_weight = max(weights)

    def follow_progress(self, round: int, tokens: int, is_done: bool) -> None:
        """Advance to the members' round and token count, and be done for as long as their training loops have ended."""
        clock = self.clock
        before = self.status
        if not before.has_run_ended:
            clock.follow(min(round, clock.rounds), tokens)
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

    def follow_momentum(self, lag_s: float) -> None:
        """Take an outer step if one is due, given the members' lag. The weights rest while no deltas arrive."""
        now_s = self.clock.now()
        if (rate := (now_s - self._outer_s) / (LAG_SHARE * lag_s)) < 1 / OUTER_STEPS_PER_LAG or not self._has_new_delta:
            return
        self._outer_s = now_s
        self._has_new_delta = False
        outer_step(self.state, 1.0 if self.clock.is_done else math.inf, min(1.0, rate), self._scratch)

    def end_round(self) -> RoundStats:
        """Return the statistics of the round that `follow_progress` has ended."""
        self.has_new_round = False
        return RoundStats(0, math.nan, 0.0, 0, self.clock.round_s, local_update_norm(self.state), 0)

    def _project_frozen(self) -> Projection:
        """Return the members' median if they load frozen tensors themselves, which this peer then does not have."""
        if self.state.unshared_signs and self._frozen:
            return tuple(map(median_low, zip(*self._frozen, strict=True)))
        return super()._project_frozen()
