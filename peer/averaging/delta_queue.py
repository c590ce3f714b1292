"""Scales deltas, queues them for the training thread, and measures their effect on the loss.

event loop        clip, multiply by the trust in the partner ┐                                ┌─► update the trust
training thread              ─ step ─► g_before ─────────────┴─► apply ─► step ─► g_after ────┘
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
from collections import deque
from collections.abc import Set
from concurrent.futures import Future
from statistics import fmean
from typing import NamedTuple

from peer.averaging.clipping import FIRST_RADIUS, DeltaClipper, FastPartners
from peer.averaging.delta import DeltaSample
from peer.averaging.exchange import Exchange
from peer.averaging.outcomes import ExchangeStats
from peer.averaging.score import Effect
from peer.averaging.trust import AUXILIARY_BENEFIT
from peer.net.records.summary import Stage
from peer.replica.replica import Replica
from peer.replica.state import SuppressOutOfMemory, is_out_of_memory
from peer.system import runtime

MAX_MEASUREMENTS = 8
"""Maximum number of applied deltas that wait for the next gradient."""

MIN_MEASURED_PULL = 1e-6
"""Deltas with a smaller `Exchange.pull` are not measured.

Their sender has almost no work weight, so it copies this peer's weights without affecting them. Its weights may be
worse than this peer's, but that is no reason to distrust it.
"""

MIN_COUNTED_SHARE = 0.1
"""Fraction of a delta that must be applied for the partner's work to be added to this peer's work counter.

If clipping and distrust leave less, nothing is counted. Counting in proportion would credit a peer with a part of a
much faster partner's work that its weights do not hold, and such a model could replace better ones.
"""

MAX_SLOW_PULL = 1 / 3
"""A partner counts as slow if `Exchange.pull` is below this value, which means under a quarter of this peer's speed."""

MAX_UNMEASURED = 32
"""Number of consecutive deltas without a gradient after which the user is warned."""

logger = logging.getLogger(__name__)


class Measurement(NamedTuple):
    """A delta that has been applied and is waiting for the next gradient.

    Attributes:
        exchange: The exchange that produced the delta.
        sample: Part of the clipped delta.
        slopes_before: The result of `_measure_slopes` before the delta was applied, or NaN if it is unknown.
    """

    exchange: Exchange
    sample: DeltaSample
    slopes_before: tuple[float, float]


class DeltaQueue:
    """Deltas that are waiting to be applied or measured.

    Args:
        replica: The replica to which the deltas are applied.
        stats: Holds the trust in each partner.
        slices: Number of slices of the model.
        generator: Chooses the parts of a delta that are measured. Partners must not be able to predict its output.

    Attributes:
        pending: The exchanges whose deltas have not been applied yet.
        fault: The exception raised while applying a delta, if any. Running out of memory is not a fault.
    """

    def __init__(self, replica: Replica, stats: ExchangeStats, slices: int, generator: random.Random) -> None:
        self.pending: list[Exchange] = []
        self.fault: BaseException | None = None
        self._replica = replica
        self._stats = stats
        self._slices = slices
        self._size = sum(weight.numel() for weight in replica.state.weights.values())
        self._clipper = DeltaClipper()
        self._fast_partners = FastPartners()
        self._random = generator
        self._measurements: deque[Measurement] = deque(maxlen=MAX_MEASUREMENTS)  # used only by the training thread
        self._effects: deque[tuple[str, Effect]] = deque()  # from the training thread to the event loop
        self._stall_s = 0.0
        self._unmeasured = 0
        replica.step_hooks.append(self._finish_measurements)

    # ------------------------------------------------------------------ on the event loop

    def add(self, exchange: Exchange) -> Future[None]:
        """Scale a delta and queue it to be applied between two inner steps.

        Each peer scales the delta independently of its partner, so the two may apply different fractions of it. The
        mean of the swarm's weights then shifts toward the peer that has applied less.

        Returns:
            A future that completes when the delta has been applied.
        """
        self.update_trust()
        unclipped_share = self._clip(exchange)
        exchange.trust = self._stats.trust.trust(exchange.partner)
        self.pending.append(exchange)
        delta = exchange.delta
        step = self._replica.status.step
        assert exchange.protocol is not None
        work = exchange.protocol.partner_work

        def apply() -> None:
            replica = self._replica
            began_s = runtime.monotonic()
            # Final weights must not change. A delta that was computed before the state was replaced is dropped too,
            # because it refers to the old weights.
            if replica.stage is Stage.FINAL or replica.revision != exchange.revision:
                return
            # With non-IID data, an honest partner may raise this peer's loss. A peer that is done or auxiliary has no
            # gradients to measure with.
            is_measured = not (replica.run.exchange.non_iid or replica.stage > Stage.TRAINING or replica.is_auxiliary)
            is_measured &= exchange.pull >= MIN_MEASURED_PULL
            batches = range(len(delta.layout.batches))
            sample = delta.take_sample(self._random.sample(batches, len(batches))) if is_measured else None
            replica.add_delta(delta, exchange.factor)
            if exchange.trust * unclipped_share >= MIN_COUNTED_SHARE:
                replica.count_exchange(work, exchange.slices, self._slices)
            if sample is not None:
                slopes = math.nan, math.nan
                # The current gradient serves as g_before only if its step was taken after the exchange ended. An older
                # gradient may be contained in the delta itself, which would bias the estimate.
                if replica.state.step > step:
                    with SuppressOutOfMemory():
                        slopes = self._measure_slopes(sample)
                self._measurements.append(Measurement(exchange, sample, slopes))
            self._stall_s += runtime.monotonic() - began_s

        return self._replica.queue.post(apply)

    def forget(self, partners: Set[str]) -> None:
        """Let partners that have left no longer determine the clipping radius.

        Their last distances could otherwise keep the radius too small for the partners that remain. This peer would
        then stay in place while pulling those toward itself, which erases the work that only they hold.
        """
        self._clipper.forget(partners)
        self._fast_partners.forget(partners)

    def update_trust(self) -> None:
        """Record the effects that the training thread has measured."""
        while self._effects:
            self._stats.trust.record_effect(*self._effects.popleft())

    def record_result(self, adding: Future[None] | asyncio.Future[None], exchange: Exchange) -> None:
        """Record that a queued delta has been applied, or that applying it has failed."""
        self.pending.remove(exchange)
        if adding.cancelled() or (error := adding.exception()) is None:
            return
        if is_out_of_memory(error):
            logger.warning("out of memory; dropping the delta of peer %s. Close other programs", exchange.partner[:8])
        else:
            self.fault = self.fault or error

    def _clip(self, exchange: Exchange) -> float:
        """Clip a delta, and return the mean factor by which the elements of its slices have been multiplied."""
        delta = exchange.delta
        model_rms = exchange.model_norm / math.sqrt(self._size)
        trust = self._stats.trust
        clippers = [self._clipper]
        own_clipper = self._fast_partners.find_clipper(exchange.partner, exchange.partner_weight)
        # Any partner can claim to be fast, so its own radius is used only while its deltas do not raise the loss.
        if own_clipper is not None and not trust.is_harmful(exchange.partner):
            clippers.append(own_clipper)
        results = [each.clip(delta.norms, delta.layout.sizes, model_rms) for each in clippers]
        factors = {name: max(each[name] for each in results) for name in delta.norms}
        delta.scale_(factors)
        # A slow partner that is far away is not allowed to widen the radius, because it is the one that should move.
        # Otherwise, this peer could be pulled back to that partner's weights and lose its own progress.
        sliced = delta.layout.sliced.sizes
        is_far = math.hypot(*map(delta.norms.__getitem__, sliced)) > FIRST_RADIUS * model_rms * math.sqrt(
            sliced.total()
        )
        is_trailing = is_far and exchange.pull < MAX_SLOW_PULL and not self._replica.is_auxiliary
        if trust.is_trusted(exchange.partner) and not is_trailing:
            for clipper in clippers:
                clipper.record(exchange.partner, delta.norms, delta.layout.sizes, model_rms)
        return fmean([factors[name] for name in sliced], sliced.values())

    # ------------------------------------------------------------------ on the training thread

    def take_stall_s(self) -> float:
        """Return the time spent applying and measuring deltas since the last call, in seconds."""
        stall_s, self._stall_s = self._stall_s, 0.0
        return stall_s

    def _finish_measurements(self) -> None:
        began_s = runtime.monotonic()
        for measurement in self._measurements:
            with SuppressOutOfMemory():
                self._finish_measurement(*measurement)
        self._measurements.clear()
        self._stall_s += runtime.monotonic() - began_s

    def _measure_slopes(self, sample: DeltaSample) -> tuple[float, float]:
        """Return the slope of the loss along a delta's slices, and along its projected part."""
        weights = self._replica.state.weights
        projected = sample.slope(weights, is_projected=True)
        return sample.slope(weights), projected if math.isfinite(projected) else 0.0

    def _finish_measurement(self, exchange: Exchange, sample: DeltaSample, before: tuple[float, float]) -> None:
        after = self._measure_slopes(sample)
        self._unmeasured = 0 if math.isfinite(after[0]) else self._unmeasured + 1
        if self._unmeasured == MAX_UNMEASURED:
            logger.warning(
                "harmful partners cannot be recognized, because the parameters have no finite dense gradients "
                "after the optimizer's step; clear the gradients only after step(), or use an invitation-only run"
            )
        is_partial = not math.isfinite(before[0])
        slopes = after if is_partial else [(one + other) / 2 for one, other in zip(before, after, strict=True)]
        if math.isfinite(slopes[0]):
            expected = AUXILIARY_BENEFIT if exchange.is_auxiliary else 1.0
            benefit, projected = (-exchange.sign * slope / exchange.sweeps / expected for slope in slopes)
            effect = Effect(benefit, exchange.sweeps, exchange.pull, self._replica.state.step, is_partial, projected)
            self._effects.append((exchange.partner, effect))
