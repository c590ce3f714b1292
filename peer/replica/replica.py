"""A model replica with its inner and outer optimizers.

The replica does not load data, compute losses or perform I/O.
"""

import logging
import math
from collections import deque
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Protocol

import torch
from torch import Tensor

from peer.errors import OutOfMemory
from peer.membership.work_counter import MAX_UNINVITED, MAX_UNKNOWN, WorkCounter
from peer.net.records.member import Claims, Member
from peer.net.records.summary import StateSummary, WeightsStatus
from peer.progress.stage import Stage
from peer.progress.token_count import MAX_TOKENS
from peer.replica.bases import Bases
from peer.replica.conclusion import Conclusion
from peer.replica.fingerprinting import project_parameters
from peer.replica.inner_state import OPTIMIZER_KEY, InnerState
from peer.replica.outer_rule import (
    EQUAL_PULL,
    OUTER_STEPS_PER_LAG,
    PULL_SWEEPS,
    Conditions,
    OuterSettings,
    adapt,
)
from peer.replica.outer_step import local_update_norm, momentum_of, normalizes_updates, outer_step
from peer.replica.round_clock import RoundClock
from peer.replica.scratch import Scratch
from peer.replica.second_moments import estimate_second_moments
from peer.replica.state import (
    SCALARS,
    State,
    SuppressOutOfMemory,
    Tensors,
    copy_tensors,
    is_out_of_memory,
    offloaded_copy,
    size_of,
)
from peer.replica.status import ReplicaStatus
from peer.replica.step_queue import StepQueue
from peer.replica.step_throttling import StepThrottle, min_step_s
from peer.replica.swarm_estimate import SwarmEstimate
from peer.replica.weights_lock import WeightsLock
from peer.run.amendment import Amendment
from peer.run.definition import Run
from peer.system.profiling import profiled

Offload = Mapping[str, Collection[str]]
"""Maps a part of the state ("anchor" or "inner") to the names of the parameters to offload to the CPU."""

MIN_SCHEDULED_SHARE = 0.8
"""A loop that ends before this fraction of a run with a learning rate schedule causes a warning."""

SPREADING_SWEEPS = 4
"""Number of sweeps that work is assumed to need to reach all peers.

Work counts as recent for this long plus `max_lag` rounds (see `StateSummary.recent_tokens`).
"""

WEIGHT_KEY = "peer.work_weight"
"""Key in `State.extra` of the work weight at the time of the checkpoint."""

logger = logging.getLogger(__name__)


class WeightDelta(Protocol):
    """A change to the weights, such as `peer.averaging.delta.Delta`."""

    @property
    def numel(self) -> int:
        """Number of weights that the delta covers."""

    def add_(self, factor: float, weights: Tensors, scratch: Scratch | None = None) -> None:
        """Add `factor` times the delta in place to the weights, using `scratch` if the device is out of memory."""


@dataclass(frozen=True)
class RoundStats:
    """Statistics of a round. See `peer.events.Round` for a description of the fields."""

    steps: int
    loss: float
    lr: float
    tokens: int
    seconds: float
    local_update_norm: float
    optimizer_bytes: int


class Replica:
    """Applies inner and outer steps to a model's tensors in place. Each peer, real or simulated, has one replica.

    Only the training thread calls the methods that change a replica. Other threads send such calls to `queue`, read the
    immutable `status`, `summary` and `claims`, and hold `lock` while they read tensors.

    If the device runs out of memory, an outer step, a delta or a new state is applied completely or not at all. Each of
    them has all the device memory that it depends on before it modifies the first tensor.

    Args:
        run: The definition of the run.
        state: Training state that references the model's tensors. The constructor allocates the state's anchor.
        optimizer: The inner optimizer. See `peer.lm.optim` for the optional methods that it can implement.
        offload: The state to offload to the CPU.
        now: Function that returns virtual time in seconds (see `RoundClock`).
        peer_id: The id under which this replica's steps are counted.

    Attributes:
        step_hooks: Functions that are called after each inner step, while its gradients are available.
        gradient_hooks: Functions that are called before the gradients are read, and may provide them.
        state_hooks: Functions whose results are added to `State.extra` in checkpoints.
        load_hooks: Functions that are called after another state has been loaded.
        listeners: Functions that are called whenever the status has changed other than by a step.
        weights_status: See `ReplicaStatus.weights`.
        revision: See `ReplicaStatus.revision`.
        batches_hash: See `BatchFingerprint.value`.
        conclusion: The fingerprint and the result of the final averaging.
        sweep_s: Time in which this peer exchanges the whole model once, in seconds, or infinity.
        useful_sweep_s: The time below which faster sweeps gain almost nothing, at most a round, or 0 if it is unknown.
        pull: See `Conditions.pull`.
        swarm: The speeds of the other peers, and the forecast.
        outer: The gain, lag and learning rate multiplier that are currently in effect.
        throttle: Spaces out the steps if the run sets ``max_steps_per_sweep``.
        bases: The bases in which exchanges project the matrices.
        is_auxiliary: Whether this is a `peer.replica.auxiliary.AuxiliaryReplica`.
    """

    is_auxiliary = False

    def __init__(
        self,
        run: Run,
        state: State,
        optimizer: torch.optim.Optimizer,
        offload: Offload | None = None,
        now: Callable[[], float] | None = None,
        peer_id: str = "",
    ) -> None:
        self._peer_id = peer_id
        self.run = run
        self.state = state
        self.optimizer = optimizer
        offload = offload or {}
        self.device = next(iter(state.weights.values())).device
        self.clock = RoundClock(run, state, now)
        self.lock = WeightsLock(self.device)
        self.step_hooks: list[Callable[[], None]] = []
        self.gradient_hooks: list[Callable[[], None]] = []
        self.load_hooks: list[Callable[[], None]] = []
        self.state_hooks: list[Callable[[], dict[str, Any]]] = []
        self.listeners: list[Callable[[], None]] = []
        self.limits = self.clock.limits
        self.queue = StepQueue(self.lock)
        state.origin = project_parameters(state.weights)
        state.anchor = _create_anchor(state.weights, self.device, offload.get("anchor", ()))
        self._scratch = Scratch(state.weights)
        self.bases = Bases(state.weights, run.exchange_rank)
        self.weights_status: WeightsStatus = "initial" if run.init_hash in ("", state.init_hash) else "missing"
        self.revision = 0
        self.batches_hash = 0
        self._last_allowed_round = 0
        self.conclusion = Conclusion(state, self.clock, self._notify)
        self._rejected: tuple[str, ...] = ()
        self.sweep_s = math.inf
        self.useful_sweep_s = 0.0
        self.throttle = StepThrottle(run.round_seconds)
        self._divergence: float | None = None
        self.pull = EQUAL_PULL
        self.outer = OuterSettings()
        self._steps_since_outer = 0
        self._has_just_caught_up = False
        self._names = {weight: name for name, weight in state.weights.items()}
        self._losses: list[Tensor | float] = []
        self.swarm = SwarmEstimate(run, self.clock)
        self._last_round: RoundStats | None = None
        self._sampled_ids: list[str] = []
        self._recent_counts = deque[tuple[int, int]]()  # the recent rounds, and the token count at the end of each
        self._inner = InnerState(optimizer, state.weights, offload.get("inner", ()))

    @property
    def status(self) -> ReplicaStatus:
        """A snapshot for other threads."""
        state = self.state
        clock = self.clock
        return ReplicaStatus(
            weights=self.weights_status,
            revision=self.revision,
            generation=state.generation,
            origin=state.origin,
            round=state.round,
            rounds=clock.rounds,
            expected_rounds=clock.expected_rounds,
            step=state.step,
            tokens=state.tokens,
            shard=state.shard,
            step_s=clock.step_s,
            longest_step_s=clock.longest_step_s,
            round_s=clock.round_s,
            busy_s=min(self.throttle.busy_s or math.inf, clock.step_s),
            is_stalled=clock.is_stalled and not self._is_waiting,
            is_starting=self._is_starting,
            stage=self.stage,
        )

    def _notify(self) -> None:
        for listener in self.listeners:
            listener()

    # ------------------------------------------------------------------ beginning and end of training

    @property
    def stage(self) -> Stage:
        """How far this replica has come in the run."""
        return self.conclusion.stage

    @property
    def may_step(self) -> bool:
        """Whether the replica has been released, and has steps left to take."""
        return self.status.can_train(self._last_allowed_round) and not self.awaits_rollback

    @property
    def awaits_rollback(self) -> bool:
        """Whether the organizer has discarded these weights. Any thread may read this property."""
        return self.clock.amendment.generation > self.state.generation

    @property
    def _is_starting(self) -> bool:
        is_released = bool(self._last_allowed_round) and self.stage is Stage.TRAINING
        return is_released and not (self.clock.step_s or self.is_auxiliary or self.state.extra.get(WEIGHT_KEY))

    @property
    def _is_waiting(self) -> bool:
        """Whether the replica is held for absent peers or a rollback. It takes no steps, but still applies deltas."""
        return self.awaits_rollback or (self.run.exchange.is_throttled and not self._last_allowed_round)

    def release(self, last_round: int) -> None:
        """Begin a round, and allow steps until `last_round` is complete."""
        self._last_allowed_round = last_round
        self.clock.resume()
        self._notify()

    def hold(self) -> None:
        """Allow no further steps until `release` is called."""
        self._last_allowed_round = 0

    def amend(self, amendment: Amendment) -> None:
        """Apply the organizer's changes. After an extension or a rollback, the weights are no longer final."""
        self.clock.amendment = amendment
        if self.clock.stage is Stage.TRAINING or self.awaits_rollback:
            self.conclusion.reopen()
        else:
            self._notify()

    def end_loop(self) -> None:
        """Record that the training loop takes no more steps."""
        clock = self.clock
        if clock.is_scheduled and clock.completed < MIN_SCHEDULED_SHARE:
            logger.warning(
                f"the training loop has ended after {clock.completed:.1%} of the run and of its learning rate "
                "schedule, so the model may be poorly trained; unless it has stopped early on purpose, loop until "
                "opt.finished, and set the length with "
                "Run(rounds=...) or Run(tokens=..., unit='steps')"
            )
        clock.set_following()
        self._notify()

    def follow_round(self, round: int) -> None:
        """Advance the round of a replica that does not train.

        Such a replica takes no outer steps, which would update its anchor, so the anchor is set to the weights here.
        """
        self.reset_momentum()
        self.clock.set_round(max(self.state.round, min(round, self.clock.amendment.last_round(self.run.rounds))))
        self._settle_work()
        self._notify()

    def reset_momentum(self) -> None:
        """Set the anchor to the weights."""
        with self.lock.for_update():
            outer_step(self.state, gain=1.0, rate=1.0, scratch=self._scratch)

    # ------------------------------------------------------------------ training

    def step(self, closure: Callable[[], Any] | None = None, loss: Tensor | float | None = None, work: int = 1) -> Any:
        """Take an inner step, followed by an outer step if one is due. See `peer.Optimizer.step` for the arguments."""
        self.clock.step_work = work
        factors = {"lr": self.lr_factor, "weight_decay": self.outer.decay_scale}
        groups = self.optimizer.param_groups
        scaled = [
            (each, key, each[key])
            for each in groups
            for key in factors
            if factors[key] != 1 and each.get(key) is not None
        ]
        with ExitStack() as locked:

            def run_unlocked(closure: Callable[[], Any]) -> Any:
                """Let exchanges read the weights during the forward and backward pass."""
                locked.close()
                try:
                    return closure()
                finally:
                    locked.enter_context(self.lock.for_update())

            locked.enter_context(self.lock.for_update())
            try:
                for group, key, value in scaled:
                    group[key] = value * factors[key]
                result = (
                    self.optimizer.step() if closure is None else self.optimizer.step(partial(run_unlocked, closure))
                )
            finally:
                # Restore the unscaled values, because PyTorch schedulers use them to compute the next learning rate.
                for group, key, value in scaled:
                    group[key] = value
            if self._has_just_caught_up:
                self._has_just_caught_up = False
                with SuppressOutOfMemory():
                    estimate_second_moments(self.optimizer)
            for hook in self.step_hooks:
                hook()
            self.count_step(result if loss is None else loss, work)
            self._adapt()
            self._steps_since_outer += 1
            if self._steps_since_outer >= self.outer.lag_steps / OUTER_STEPS_PER_LAG:
                self._outer_step()
        return result

    def _adapt(self) -> None:
        """Adapt the outer settings to the swarm. They are not saved, so a restarted peer begins with f = 1."""
        clock = self.clock
        conditions = Conditions(
            speeds=self.swarm.speeds,
            sweep_steps=self.sweep_s / clock.step_s,
            round_steps=clock.round_steps,
            run_steps=clock.run_steps,
            completed=clock.completed,
            scheduled=clock.lr_factor,
            inner_momentum=momentum_of(self.optimizer),
            is_normalized=normalizes_updates(self.optimizer),
            divergence=self._divergence,
            pull=self.pull,
            step_work=clock.mean_step_work,
            tuned_step_work=self.run.tuned_step_work,
        )
        self.outer = adapt(self.run.outer, self.outer, conditions)

    @profiled("outer_step")
    def _outer_step(self) -> None:
        """Apply the momentum for the steps since the last outer step."""
        rate = min(1.0, self._steps_since_outer / self.outer.lag_steps)
        outer_step(self.state, self.outer.gain, rate, self._scratch)
        self._steps_since_outer = 0

    def count_step(self, loss: Tensor | float | None, work: int) -> None:
        """Count an inner step."""
        if not self.clock.steps:
            self._losses = []
        if loss is not None:
            self._losses.append(loss.detach() if isinstance(loss, Tensor) else float(loss))
        seconds = self.clock.count_step(work)
        # Partners refuse a count that the time does not allow, so a step counts for at most `max_speed`.
        believed = min(work, self.max_speed * max(seconds, self.clock.step_s))
        self.state.counter = self.state.counter.add(self._peer_id, math.ceil(believed))
        self.weights_status = "trained"

    def count_exchange(self, work: WorkCounter, slices: Sequence[int], slice_count: int) -> None:
        """Add the partner's work to the counter after its delta has been applied."""
        self.state.counter = self.merge_work(self.state.counter, work, slices, slice_count)

    def merge_work(self, own: WorkCounter, work: WorkCounter, slices: Sequence[int], slice_count: int) -> WorkCounter:
        """Return the result of `WorkCounter.merge` for the members that this replica knows. Any thread may call it."""
        max_unknown = MAX_UNINVITED if self.clock.amendment.access.is_invitation_only else MAX_UNKNOWN
        return own.merge(work, slices, slice_count, self.known_members, max_unknown)

    @property
    def known_members(self) -> list[str]:
        """The ids of this peer, of the invited members, and of a sample of those that train."""
        return [self._peer_id, *self.clock.amendment.access.invited, *self._sampled_ids]

    @property
    def max_speed(self) -> float:
        """See `Run.max_speed`."""
        return self.run.max_speed(self.clock.amendment)

    @property
    def spreading_rounds(self) -> float:
        """Number of rounds for which work counts as recent. A peer completes at most one sweep per step."""
        sweep_s = max(self.clock.longest_step_s, self.sweep_s if self.sweep_s < math.inf else 0.0)
        round_s = min(self.run.round_seconds or math.inf, self.clock.round_s or math.inf)
        return self.limits.max_lag + max(1.0, SPREADING_SWEEPS * sweep_s / round_s)

    def _settle_work(self) -> None:
        """Update `State.settled_tokens` at the end of a round."""
        state = self.state
        self._recent_counts.append((state.round, state.tokens))
        while self._recent_counts[0][0] <= state.round - self.spreading_rounds:
            _, state.settled_tokens = self._recent_counts.popleft()

    @property
    def lr_factor(self) -> float:
        """The learning rate multiplier, determined by the run's schedule, any amendment, and the swarm's state."""
        amended, peak = self.clock.amendment.lr, self.optimizer.defaults.get("lr")
        return self.outer.lr_scale * self.clock.lr_factor * (amended / float(peak) if amended and peak else 1.0)

    @profiled("check_finite")
    def check_finite(self) -> bool:
        """Return whether the weights are finite and at least one loss in this round is finite.

        If the check fails, the weights are marked as missing.
        """
        losses = self._round_losses()
        if (len(losses) and not losses.isfinite().any()) or not self.state.is_finite:
            self.discard_weights()
        return self.weights_status != "missing"

    def discard_weights(self) -> None:
        """Mark the weights as missing, so that they are replaced before the next step."""
        self.weights_status = "missing"
        self.conclusion.reopen()

    def set_shard(self, shard: int) -> None:
        """Change the data shard that the training loop should read."""
        self.state.shard = shard

    def observe_mixing(self, sweep_s: float, divergence: float | None) -> None:
        """Update the measurements of the exchanges, on which the outer settings depend. See `Conditions`."""
        self.sweep_s = sweep_s
        self._divergence = divergence

    def record_pull(self, pull: float, sweeps: float) -> None:
        """Update `Conditions.pull` with an exchange that has covered the fraction `sweeps` of the model."""
        self.pull += (pull - self.pull) * sweeps / PULL_SWEEPS

    def end_round(self) -> RoundStats:
        """Finish the round and begin the next one."""
        state = self.state
        clock = self.clock
        losses = self._round_losses()
        lr = float(self.optimizer.param_groups[0].get("lr") or 0.0) * self.lr_factor
        seconds = clock.elapsed_s
        with self.lock.for_update():
            if self._steps_since_outer:
                self._outer_step()
            if hasattr(self.optimizer, "end_round"):
                with SuppressOutOfMemory():
                    self.optimizer.end_round(self._local_update)
        with SuppressOutOfMemory():
            self.bases.update(self._local_update, self.optimizer)
        norm = math.nan
        with SuppressOutOfMemory():
            norm = local_update_norm(state)
        stats = RoundStats(clock.steps, float(losses.nanmean()), lr, clock.work, seconds, norm, self.optimizer_bytes)
        clock.next_round()
        self._settle_work()
        self._last_round = stats
        self._notify()
        return stats

    @torch.no_grad()
    def add_delta(self, delta: WeightDelta, factor: float) -> None:
        """Add `delta`, scaled by `factor`, to the weights."""
        self.conclusion.mark_outdated()
        delta.add_(factor, self.state.weights, scratch=self._scratch)

    @torch.no_grad()
    def shift_anchor(self, delta: WeightDelta, factor: float) -> None:
        """Add a part of a delta to the anchor too, so that it stays out of the momentum, if the memory allows it."""
        with SuppressOutOfMemory():
            delta.add_(factor, self.state.anchor)

    def prepare_gradients(self) -> Tensors:
        """Return the weights, for a caller that reads their gradients."""
        for hook in self.gradient_hooks:
            hook()
        return self.state.weights

    def _local_update(self, weight: Tensor) -> Tensor:
        return weight.detach() - self.state.anchor[self._names[weight]].to(weight.device)

    def _round_losses(self) -> Tensor:
        """Return the losses of this round's steps on the CPU."""
        losses = self._losses if self.clock.steps else []
        if losses and all(isinstance(each, Tensor) and not each.ndim for each in losses):
            with SuppressOutOfMemory():
                return torch.stack(losses).cpu().float()  # type: ignore[arg-type]
        means = [float(each.cpu().mean()) if isinstance(each, Tensor) else each for each in losses]
        return torch.tensor(means, device="cpu")

    # ------------------------------------------------------------------ the other peers

    @property
    def summary(self) -> StateSummary:
        """A summary of the state, which is used by the replacement rule and published to other peers."""
        state = self.state
        return StateSummary(
            round=state.round,
            generation=state.generation,
            validation=state.validation,
            weights=self.weights_status,
            tokens=state.tokens,
            init_hash=state.init_hash[:16],
            work_weight=self.work_weight,
            stage=self.stage,
            fingerprint=self.conclusion.fingerprint,
            rejected=self._rejected,
            recent_tokens=min(max(0, state.tokens - state.settled_tokens), MAX_TOKENS),
        )

    def record_rejected(self, rejected: tuple[str, ...]) -> None:
        """Set `StateSummary.rejected`."""
        self._rejected = rejected

    @property
    def work_weight(self) -> float:
        """The weight of this peer when models are averaged, which follows from its recent work per second.

        A restarted peer keeps its saved weight for a round, or else its first partner would overwrite its model.
        """
        measured = self.run.exchange.work_weight(self.outer.speed_scale * self.clock.recent_work_per_s, self.max_speed)
        saved = 0.0 if self._last_round else self.state.extra.get(WEIGHT_KEY, 0.0)
        return max(measured, self.cap_weight(saved))

    @property
    def min_step_s(self) -> float:
        """The shortest mean time between the starts of two steps, or 0 if there is none (see `step_throttling`)."""
        if not (max_steps := self.run.exchange.max_steps_per_sweep):
            return 0.0
        busy_s = self.throttle.busy_s
        if not self.clock.step_s:  # A peer that stayed untrained for long would download the model of the others.
            return min_step_s(max_steps, busy_s, 0.0, 0.0)
        sweep_s = self.sweep_s if self.swarm.speeds.total > 1 and self.sweep_s < math.inf else 0.0
        slowest_s = self.swarm.slowest_step_s
        return min(min_step_s(max_steps, busy_s, sweep_s, slowest_s), self.run.round_seconds or math.inf)

    def cap_weight(self, claimed: float) -> float:
        """Return the weight that a partner gets for the one that it reports."""
        return self.run.exchange.cap_weight(claimed, self.max_speed)

    @property
    def work_share(self) -> float:
        """The fraction of the swarm's work that this peer does, estimated from a sample of peers."""
        own_per_s = self.clock.recent_work_per_s
        return own_per_s / (own_per_s + self.clock.others_per_s) if self.clock.others_per_s else 1.0

    @property
    def claims(self) -> Claims:
        """The training statistics that this peer publishes."""
        stats = self._last_round
        speed = self.clock.work_per_s if stats else None
        loss = stats.loss if stats and 0 <= stats.loss < math.inf else None
        is_idle = self.clock.is_stalled or self.stage > Stage.TRAINING or self._is_waiting
        return Claims(
            loss,
            0.0 if is_idle else speed,
            state=self.summary,
            work=self.state.counter.work_of(self._peer_id),
            step_work=self.clock.mean_step_work or None,
            sweep_s=self.sweep_s if self.sweep_s < math.inf else None,
        )

    def observe_swarm(self, sample: Sequence[Member], peers: int, idle: Collection[str] = ()) -> None:
        """Update the speeds of the other peers, from which the step size and the forecasts follow.

        Args:
            sample: Records that were sampled at random from the other peers that train.
            peers: Number of other peers that train.
            idle: Ids of the peers whose work does not reach this peer, whatever they claim.
        """
        self._sampled_ids = [each.peer_id for each in sample]
        self.swarm.observe(self.summary, sample, peers, idle)
        self.useful_sweep_s = self.swarm.find_useful_sweep_s(self.sweep_s)

    # ------------------------------------------------------------------ saving and replacing the state

    @property
    def inner_state(self) -> dict[str, dict[str, Any]]:
        """The inner optimizer's current state, keyed first by slot and then by parameter name."""
        return self._inner.slots

    @property
    def optimizer_bytes(self) -> int:
        """Size of the inner optimizer's state, in bytes."""
        values = (each for slot in self.inner_state.values() for each in slot.values())
        return sum(each.numel() * each.element_size() for each in values if isinstance(each, Tensor))

    @property
    def checkpoint_bytes(self) -> int:
        """Approximate size of a full checkpoint."""
        return size_of(self.state.model_tensors) + size_of(self.state.anchor) + self.optimizer_bytes

    def capture(self) -> State:
        """Return the complete state for a checkpoint, without copying tensors."""
        extra = self.state.extra | {WEIGHT_KEY: self.work_weight}
        extra[OPTIMIZER_KEY] = self._inner.labels[0]
        for hook in self.state_hooks:
            extra |= hook()
        return replace(self.state, inner=self.inner_state, extra=extra)

    @torch.no_grad()
    def load_state(self, state: State) -> None:
        """Copy a checkpoint's state into the model and the optimizers. Existing tensors are overwritten in place.

        Raises:
            OutOfMemory: If tensors that this replica does not have yet cannot be allocated. Nothing has changed.
        """
        own = self.state
        try:
            inner = self._inner.prepare(state)
            copy_tensors(own.model_tensors, state.model_tensors)
        except (RuntimeError, MemoryError) as error:
            if not is_out_of_memory(error):
                raise
            raise OutOfMemory(
                f"{self.device} has too little memory to load the training state; close other programs that use it"
            ) from None
        copy_tensors(own.anchor, state.anchor)
        state = replace(state, origin=state.origin or own.origin)
        for name in (*SCALARS, "counter", "validation", "extra"):
            setattr(own, name, getattr(state, name))
        self._inner.load(inner)
        for hook in self.load_hooks:
            hook()
        self.weights_status = "trained"
        self.revision += 1
        self._steps_since_outer = 0
        self._recent_counts.clear()
        self.clock.begin_round(keep_deadline=True)
        self.conclusion.reopen()

    def catch_up(self, state: State) -> None:
        """Copy another training state, preserving this peer's own totals and its position in the dataset."""
        own = self.state
        extra = own.extra | {OPTIMIZER_KEY: state.extra.get(OPTIMIZER_KEY), WEIGHT_KEY: 0.0}
        self.load_state(replace(state, step=own.step, work=own.work, shard=own.shard, extra=extra))
        self.set_round(state.round)
        self._has_just_caught_up = True

    def set_round(self, round: int, gap_tokens: int = 0) -> None:
        """Move to the round of other peers, without changing the weights or their count.

        Args:
            round: The new round.
            gap_tokens: The amount by which the other peers' count exceeds this peer's. It is reported as recent work,
                so that the models are not taken for forks while averaging closes the gap.
        """
        state = self.state
        self.clock.set_round(round)
        state.settled_tokens = min(state.settled_tokens, state.tokens - gap_tokens)
        self._recent_counts.clear()
        self.revision += 1
        self.conclusion.reopen()

    def offload(self) -> None:
        """Move the anchor to the CPU."""
        with self.lock.for_update():
            self.state.anchor.update({name: tensor.cpu() for name, tensor in self.state.anchor.items()})


def _create_anchor(weights: Tensors, device: torch.device, offloaded: Collection[str]) -> Tensors:
    return {
        name: offloaded_copy(each.detach()) if name in offloaded else each.detach().to(device, copy=True)
        for name, each in weights.items()
    }
