"""The rule for the step size of a swarm. `peer.replica.outer_step` explains the gain A and the lag T.

`adapt` chooses A, T and a factor f on the inner learning rate:

* **Every step moves the swarm's mean equally far.** Let v be a peer's speed relative to the fastest peer. Its work
  weight is √v and its learning rate is multiplied by 1 / √v, so their product is the same for all peers, and so is the
  noise that each peer adds per second.
* **Tokens count equally at any batch size.** With Adam or Muon, a batch that is k times as large gives a step of the
  same length with √k times the signal. The work weight supplies the other √k, so the learning rate makes up only for
  fewer steps, and not for smaller batches. See also `BATCH_EXPONENT`.
* **The step size follows the measured divergence** (consensus control; Kong et al., arXiv:2102.04828). A swarm can take
  steps that are f A times as large as those of one peer. The factor f drives the peers apart, and the gain A delays
  their response to the gradient. A feedback loop therefore makes f as large as the divergence allows.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import fmean

from peer.run.definition import OuterConfig

SWEEPS_PER_LAG = 5.0
EQUAL_PULL = 0.5
"""The automatic lag in sweeps, and the `Conditions.pull` for which it holds.

With a shorter lag, the momentum would amplify a peer's own noise before exchanges have averaged it out, and would carry
the weights too far in the direction of each delta. An auxiliary peer removes that noise almost twice as fast, so the
lag is divided by the ratio of the pulls. SGD keeps the longer lag, with which its weights settle closer to a minimum.
"""

PULL_SWEEPS = 2.0
"""Number of recent sweeps over which `Conditions.pull` is averaged."""

MIN_LAG_MEMORIES, MIN_NORMALIZED_LAG_MEMORIES = 4.0, 1.5
"""The shortest lag, as a multiple of the 1 / (1 − β) steps that an inner momentum of β remembers.

The outer step amplifies fast oscillations by up to 1 / T per step, and the inner momentum damps them by 1 − β. SGD
needs a wide margin, or it would diverge at a learning rate that is stable on one peer. An optimizer that normalizes its
updates only needs the damping to prevail, because its steps do not grow with the oscillation.
"""

LAGS_PER_RUN = 40
MAX_IDLE_LAG_ROUNDS = 5.0
"""A peer that does not exchange has a lag of 1/40 of the run, but at most 5 rounds."""

MIN_LAG_STEPS = 8.0
OUTER_STEPS_PER_LAG = 6

SETTLING_SHARE = 0.1
"""Maximum fraction of the run that the momentum may take to build up. Its time constant is gain × lag."""

MIN_GAIN_EXPONENT = 0.25
"""The gain provides at least this power of the factor by which a swarm's steps grow."""

DIVERGENCE_PER_GAIN = 0.018
MAX_DIVERGENCE = 0.2
"""The target divergence is proportional to the gain, and rises to `MAX_DIVERGENCE` once the gain is at its limit.

Below that limit, it also follows the schedule. A decaying learning rate brings the peers closer together, and f would
otherwise rise until they are as far apart as before.
"""

RESPONSE_PER_SWEEP = 0.25
MIN_ERROR, MAX_ERROR = 0.25, 2.0
"""In each sweep, f is multiplied by this power of target / divergence. The ratio is limited to this range."""

AUTO_MAX_LR_SCALE = 3.0
"""The automatic `OuterConfig.max_lr_scale` of an optimizer that normalizes its updates.

A script may be fine-tuning, so this is the limit that was measured for that, instead of the higher one for pretraining.
"""

AUTO_WARMUP_SHARE = 0.4
"""Fraction of the run during which the automatic limit rises from 1 to `AUTO_MAX_LR_SCALE`.

Early in training, all batches give nearly the same gradient, so averaging them does not permit larger steps yet
(McCandlish et al., arXiv:1812.06162). The divergence does not show this, because the peers then move together.
"""

MAX_SPEED_RATIO = 4.0
"""A peer raises its learning rate to match at most this multiple of the top speed outside the fastest quarter of peers.

One peer's claim could otherwise give the whole swarm the highest learning rate.
"""

BATCH_EXPONENT = 0.25
"""A peer's learning rate and weight decay each grow with this power of its batch, relative to `Run.tuned_step_work`.

A peer with k times the batch then behaves like a swarm of k peers. Such a swarm takes steps that are k^¾ times as
large, and averaging divides their noise by √k, which leaves a factor of k^¼.
"""

MAX_SHORT_RUN_DECAY = 4.0
"""Largest factor by which the weight decay grows in a run that is shorter than the one it was tuned for."""


@dataclass(frozen=True)
class PeerSpeed:
    """The work that a peer does per second and per step, in `Run.unit`."""

    work_per_s: float
    step_work: float = 1.0


@dataclass(frozen=True)
class SwarmSpeeds:
    """What the rule needs to know about the speeds v of all peers, relative to the fastest one.

    The defaults describe a peer that is alone.

    Attributes:
        total: Σ v, which is the number of peers if they are equally fast.
        total_weight: Σ √v.
        slowdown: Duration of this peer's steps divided by that of the fastest peer's steps, but at least 1.
    """

    total: float = 1.0
    total_weight: float = 1.0
    slowdown: float = 1.0

    @classmethod
    def of(cls, own: PeerSpeed, sample: Sequence[PeerSpeed], peers: int, max_ratio: float = math.inf) -> SwarmSpeeds:
        """Summarize a swarm.

        Args:
            own: This peer.
            sample: The claims of a random sample of the other peers.
            peers: Number of other peers.
            max_ratio: See `MAX_SPEED_RATIO`.
        """
        if not own.work_per_s or not sample:
            return cls()
        others = [each.work_per_s for each in sample]
        fastest = max(own.work_per_s, *others)
        total = (own.work_per_s + peers * fmean(others)) / fastest
        total_weight = (math.sqrt(own.work_per_s) + peers * fmean(map(math.sqrt, others))) / math.sqrt(fastest)
        # A peer is ahead only as far as it both does more work and takes more steps. A false batch size therefore
        # cannot raise the learning rate.
        rates = [each.work_per_s * min(1.0, own.step_work / each.step_work) for each in (own, *sample)]
        rates = sorted(filter(None, rates))
        matched = min(rates[-1], max_ratio * rates[3 * len(rates) // 4 - 1])
        return cls(max(1.0, total), max(1.0, total_weight), max(1.0, matched / own.work_per_s))

    @property
    def growth(self) -> float:
        """The factor by which the swarm's steps may exceed those of one peer. It is n^¾ for n equal peers."""
        return max(1.0, float(self.total_weight / self.total**0.25))


@dataclass(frozen=True)
class Conditions:
    """The inputs of `adapt`. Durations are measured in this peer's inner steps.

    Attributes:
        speeds: The speeds of the peers whose work reaches this peer.
        sweep_steps: Time in which this peer exchanges the whole model once. Infinite if it does not exchange.
        round_steps: Length of a round.
        run_steps: Length of the run.
        completed: The completed fraction of the run, from 0 to 1.
        scheduled: The learning rate of the run's schedule, as a fraction of its peak.
        inner_momentum: Momentum factor (or β₁) of the inner optimizer.
        is_normalized: Whether the inner optimizer normalizes its updates, as Adam does.
        divergence: The median divergence from recent partners, or None if it has not been measured.
        step_work: Amount of data in one step, in `Run.unit`.
        tuned_step_work: See `Run.tuned_step_work`.
        pull: The mean fraction of the way by which an exchange moves this peer toward the swarm's mean.
    """

    speeds: SwarmSpeeds
    sweep_steps: float
    round_steps: float
    run_steps: float
    completed: float = 1.0
    scheduled: float = 1.0
    inner_momentum: float = 0.0
    is_normalized: bool = False
    divergence: float | None = None
    step_work: float = 1.0
    tuned_step_work: float = math.inf
    pull: float = EQUAL_PULL

    @property
    def is_alone(self) -> bool:
        """Whether no other peer's work reaches this peer."""
        return self.sweep_steps == math.inf or self.speeds.growth == 1


@dataclass(frozen=True)
class OuterSettings:
    """The values that are currently in effect.

    Attributes:
        gain: The factor A by which a steady movement of the weights is multiplied.
        lag_steps: The time constant T of the anchor, in inner steps.
        lr_scale: Factor applied to this peer's inner learning rate.
        decay_scale: Factor applied to the inner optimizer's weight decay.
        speed_scale: Factor applied to this peer's speed when its work weight is computed. A peer receives deltas only
            between its steps, so with fewer than `OUTER_STEPS_PER_LAG` steps per lag, its weights are outdated.
        swarm_lr_scale: The factor f, which is `lr_scale` without the factors for slow steps and large batches.
        max_step_scale: The value of f A when the divergence does not hold it down.
        target_divergence: The divergence above which f falls, and below which it rises.
    """

    gain: float = 1.0
    lag_steps: float = MIN_LAG_STEPS
    lr_scale: float = 1.0
    decay_scale: float = 1.0
    speed_scale: float = 1.0
    swarm_lr_scale: float = 1.0
    max_step_scale: float = 1.0
    target_divergence: float = MAX_DIVERGENCE


def adapt(config: OuterConfig, previous: OuterSettings, conditions: Conditions) -> OuterSettings:
    """Return the settings for the next inner step, given those of the previous one.

    See "The rule" in docs/algorithms.md for the derivation and the measurements.
    """
    speeds = SwarmSpeeds() if conditions.is_alone else conditions.speeds
    lag_steps = _lag_steps(config, conditions)
    min_gain, max_gain = _gain_range(config, speeds, conditions.run_steps / lag_steps)
    max_lr_scale = _max_lr_scale(config, conditions)
    max_scale = min(max_lr_scale, max(1.0, speeds.growth / min_gain))
    # With the lowest scale, the swarm's mean moves as far as one peer would alone.
    scale = 1.0 if conditions.is_alone else _clamp(_follow_divergence(previous, conditions), 1 / max_gain, max_scale)
    gain = _clamp(speeds.growth / scale, min_gain, max_gain)
    max_step_scale = max(min_gain, min(speeds.growth, max_scale * max_gain))
    # The weight decay is multiplied by f A too, but should only grow with the square root of the swarm's work.
    size_decay = min(1.0, math.sqrt(speeds.total) / min(speeds.growth, max_step_scale))
    batch_scale = max(1.0, conditions.step_work / conditions.tuned_step_work) ** BATCH_EXPONENT
    traded_divergence = min(MAX_DIVERGENCE, DIVERGENCE_PER_GAIN * gain * conditions.scheduled)
    return OuterSettings(
        gain=gain,
        lag_steps=lag_steps,
        lr_scale=min(max_lr_scale, scale * batch_scale * math.sqrt(speeds.slowdown)),
        decay_scale=size_decay * batch_scale * _length_decay(config, conditions),
        speed_scale=min(1.0, _idle_lag_steps(conditions) / OUTER_STEPS_PER_LAG),
        swarm_lr_scale=scale,
        max_step_scale=max_step_scale,
        target_divergence=traded_divergence if gain < max_gain else MAX_DIVERGENCE,
    )


def _max_lr_scale(config: OuterConfig, conditions: Conditions) -> float:
    if config.max_lr_scale != "auto":
        return config.max_lr_scale
    if not conditions.is_normalized:
        return 1.0
    return math.pow(AUTO_MAX_LR_SCALE, min(1.0, conditions.completed / AUTO_WARMUP_SHARE))


def _gain_range(config: OuterConfig, speeds: SwarmSpeeds, lags_per_run: float) -> tuple[float, float]:
    if config.gain != "auto":
        return config.gain, config.gain
    max_gain = _clamp(SETTLING_SHARE * lags_per_run, 1.0, speeds.growth)
    # Slow peers already have a higher learning rate, so the growth that they add comes from the gain alone.
    unequal = speeds.total_weight / speeds.total
    return min(max_gain, unequal * (speeds.growth / unequal) ** MIN_GAIN_EXPONENT), max_gain


def _lag_steps(config: OuterConfig, conditions: Conditions) -> float:
    if config.lag_rounds != "auto":
        return max(1.0, config.lag_rounds * conditions.round_steps)
    sweeps = SWEEPS_PER_LAG
    memories = MIN_LAG_MEMORIES
    if conditions.is_normalized:
        sweeps *= EQUAL_PULL / conditions.pull
        memories = MIN_NORMALIZED_LAG_MEMORIES
    wanted = _idle_lag_steps(conditions) if conditions.is_alone else sweeps * conditions.sweep_steps
    shortest = max(MIN_LAG_STEPS, memories / (1 - conditions.inner_momentum))
    return max(1.0, wanted, shortest / conditions.speeds.slowdown)


def _length_decay(config: OuterConfig, conditions: Conditions) -> float:
    """Return the factor with which the total decay of a run grows with the square root of its length."""
    step_work = min(conditions.step_work, conditions.tuned_step_work)  # `batch_scale` accounts for the rest.
    fastest_work = conditions.run_steps * conditions.speeds.slowdown * step_work
    if not (config.weight_decay_tokens and fastest_work):
        return 1.0
    return min(MAX_SHORT_RUN_DECAY, math.sqrt(config.weight_decay_tokens / fastest_work))


def _follow_divergence(previous: OuterSettings, conditions: Conditions) -> float:
    """Return f after one more inner step. This is an integral controller on the logarithm of the divergence."""
    if conditions.divergence is None:
        return previous.swarm_lr_scale
    error = previous.target_divergence / conditions.divergence if conditions.divergence else math.inf
    response = RESPONSE_PER_SWEEP / max(1.0, conditions.sweep_steps)  # A peer mixes at most once per step.
    return float(previous.swarm_lr_scale * _clamp(error, MIN_ERROR, MAX_ERROR) ** response)


def _idle_lag_steps(conditions: Conditions) -> float:
    return min(conditions.run_steps / LAGS_PER_RUN, MAX_IDLE_LAG_ROUNDS * conditions.round_steps)


def _clamp(value: float, low: float, high: float) -> float:
    return min(max(value, low), high)
