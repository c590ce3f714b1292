"""The replica of an auxiliary peer, which takes outer steps but no inner steps (see `peer.core.auxiliary`)."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from dataclasses import replace
from statistics import fmean, median_low

import torch

from peer.core.auxiliary import auxiliary_share
from peer.core.fingerprint import Projection
from peer.core.member import Claims, Member
from peer.core.state import State
from peer.core.token_count import MIN_WORK_WEIGHT, bound_weight, plausible_speeds
from peer.optim.outer import OUTER_STEPS_PER_LAG, local_update_norm, outer_step
from peer.replica.replica import Replica, RoundStats
from peer.run import Run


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
        self._outer_s: float | None = None  # time of the last outer step, or None while the swarm does not train
        super().__init__(run, state, torch.optim.Optimizer(state.weights.values(), {}))
        self.discard_weights()

    @property
    def work_weight(self) -> float:
        """The weight of this peer when models are averaged, which follows from those of the members."""
        return self._work_weight

    @property
    def claims(self) -> Claims:
        """The statistics that this peer publishes."""
        return Claims(tokens_per_s=0.0, state=self.summary)

    def cap_weight(self, claimed: float) -> float:
        """Return the weight that a partner gets. It is at most the largest plausible weight of any member."""
        return min(super().cap_weight(claimed), self._max_partner_weight)

    def observe_swarm(
        self, sample: Sequence[Member], peers: int, idle: Collection[str] = (), auxiliaries: int = 0
    ) -> None:
        """Derive this peer's weight from the records of the members. See `Replica.observe_swarm` for the arguments."""
        self._frozen = [each.summary.fingerprint.frozen for each in sample if each.summary.fingerprint]
        exchange = self.run.exchange
        if claims := [
            exchange.cap_weight(each.summary.work_weight) ** 2 for each in sample if each.peer_id not in idle
        ]:
            weights = [math.sqrt(each) for each in plausible_speeds(median_low(claims), claims)]
            total = peers * len(claims) / len(sample) * fmean(weights)
            share = auxiliary_share(max(1.0, total / max(weights)), self.run.outer.gain != "auto")
            self._work_weight = bound_weight(share * total)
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

    def follow_momentum(self, gain: float, lag_s: float) -> None:
        """Take an outer step with the members' settings if one is due. The weights rest while no member trains."""
        now_s = self.clock.now()
        self.outer = replace(self.outer, gain=gain)
        if self.clock.is_done or self.sweep_s == math.inf:
            self._outer_s = None
        elif self._outer_s is None:
            self._outer_s = now_s
        elif (rate := (now_s - self._outer_s) / lag_s) >= 1 / OUTER_STEPS_PER_LAG:
            self._outer_s = now_s
            outer_step(self.state, gain, min(1.0, rate), self._scratch, self.run.outer.orthogonalize)

    def end_round(self) -> RoundStats:
        """Return the statistics of the round that `follow_progress` has ended."""
        self.has_new_round = False
        return RoundStats(0, math.nan, 0.0, 0, self.clock.round_s, local_update_norm(self.state), 0)

    def _project_frozen(self) -> Projection:
        """Return the members' median if they load frozen tensors themselves, which this peer then does not have."""
        if self.state.unshared_signs and self._frozen:
            return tuple(map(median_low, zip(*self._frozen, strict=True)))
        return super()._project_frozen()
