"""Queues deltas for the training thread, and measures their effect on the loss.

event loop                             queue ┐                                ┌─► update the score
training thread        ─ step ─► g_before ───┴─► apply ─► step ─► g_after ────┘
"""

import asyncio
import logging
import math
import random
from collections import deque
from concurrent.futures import Future
from typing import NamedTuple

from peer.averaging.delta import DeltaSample
from peer.averaging.exchange import Exchange
from peer.averaging.gate import Gate
from peer.averaging.score import Effect
from peer.progress.stage import Stage
from peer.replica.replica import Replica
from peer.replica.state import SuppressOutOfMemory, is_out_of_memory
from peer.system import runtime

MAX_MEASUREMENTS = 8
"""Maximum number of applied deltas that wait for the next gradient."""

MIN_MEASURED_PULL = 1 / 3
"""Deltas with a smaller `Exchange.pull` are not measured.

Their sender has under a quarter of this peer's speed. It lags behind although it is healthy, and has little effect.
"""

MAX_UNMEASURED = 32
"""Number of consecutive deltas without a gradient after which the user is warned."""

logger = logging.getLogger(__name__)


class Measurement(NamedTuple):
    """A delta that has been applied and is waiting for the next gradient.

    Attributes:
        exchange: The exchange that produced the delta.
        sample: Part of the delta.
        slope_before: The slope of the loss along the delta before the delta was applied, or NaN if it is unknown.
    """

    exchange: Exchange
    sample: DeltaSample
    slope_before: float


class DeltaQueue:
    """Deltas that are waiting to be applied or measured.

    Args:
        replica: The replica to which the deltas are applied.
        gate: Receives the measured effects.
        slices: Number of slices of the model.
        generator: Chooses the parts of a delta that are measured.

    Attributes:
        pending: The exchanges whose deltas have not been applied yet.
        fault: The exception raised while applying a delta, if any. Running out of memory is not a fault.
    """

    def __init__(self, replica: Replica, gate: Gate, slices: int, generator: random.Random) -> None:
        self.pending: list[Exchange] = []
        self.fault: BaseException | None = None
        self._replica = replica
        self._gate = gate
        self._slices = slices
        self._random = generator
        self._measurements: deque[Measurement] = deque(maxlen=MAX_MEASUREMENTS)  # used only by the training thread
        self._effects: deque[tuple[str, Effect]] = deque()  # from the training thread to the event loop
        self._stall_s = 0.0
        self._unmeasured = 0
        replica.step_hooks.append(self._finish_measurements)

    # ------------------------------------------------------------------ on the event loop

    def add(self, exchange: Exchange) -> Future[None]:
        """Queue a delta to be applied between two inner steps, and return a future that completes when it is."""
        self.pending.append(exchange)
        delta = exchange.delta
        step = self._replica.status.step
        assert exchange.protocol is not None
        partner_work = exchange.protocol.partner_work
        arrived_work = exchange.arrived_work

        def apply() -> None:
            replica = self._replica
            began_s = runtime.monotonic()
            # Final weights must not change. A delta that was computed before the state was replaced is dropped too,
            # because it refers to the old weights.
            if replica.stage is Stage.FINAL or replica.revision != exchange.revision:
                return
            # With non-IID data, a healthy partner may raise this peer's loss. A peer that is done has no gradients.
            has_gradients = replica.stage <= Stage.TRAINING and exchange.policy.has_gradients
            is_measured = has_gradients and not replica.run.exchange.non_iid and exchange.gap.averaged == 1
            is_measured &= exchange.pull >= MIN_MEASURED_PULL and exchange.sweeps > 0
            batches = range(len(delta.layout.batches))
            sample = delta.take_sample(self._random.sample(batches, len(batches))) if is_measured else None
            # Another delta may have brought the backlog of these slices since this one was computed.
            lacking = replica.state.counter.select(exchange.slices, self._slices).count_missing(partner_work)
            catch_up = exchange.sign * exchange.gap.catch_up(lacking)
            replica.add_delta(delta, exchange.factor + catch_up)
            if catch_up:
                replica.shift_anchor(delta, catch_up)
            replica.count_exchange(arrived_work, exchange.slices, self._slices)
            replica.record_pull(exchange.pull_to_mean, exchange.sweeps)
            if sample is not None:
                slope = math.nan
                # The current gradient serves as g_before only if its step was taken after the exchange ended. An older
                # gradient may be contained in the delta itself, which would bias the estimate.
                if replica.state.step > step:
                    with SuppressOutOfMemory():
                        slope = sample.slope(replica.prepare_gradients())
                self._measurements.append(Measurement(exchange, sample, slope))
            self._stall_s += runtime.monotonic() - began_s

        return self._replica.queue.post(apply)

    def update_scores(self) -> None:
        """Record the effects that the training thread has measured."""
        while self._effects:
            self._gate.record_effect(*self._effects.popleft())

    def record_result(self, adding: Future[None] | asyncio.Future[None], exchange: Exchange) -> None:
        """Record that a queued delta has been applied, or that applying it has failed."""
        self.pending.remove(exchange)
        if adding.cancelled() or (error := adding.exception()) is None:
            return
        if is_out_of_memory(error):
            logger.warning("out of memory; dropping the delta of peer %s. Close other programs", exchange.partner[:8])
        else:
            self.fault = self.fault or error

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

    def _finish_measurement(self, exchange: Exchange, sample: DeltaSample, before: float) -> None:
        after = sample.slope(self._replica.prepare_gradients())
        self._unmeasured = 0 if math.isfinite(after) else self._unmeasured + 1
        if self._unmeasured == MAX_UNMEASURED:
            logger.warning(
                "harmful partners cannot be recognized, because the parameters have no finite dense gradients "
                "after the optimizer's step; clear the gradients only after step()"
            )
        is_partial = not math.isfinite(before)
        slope = after if is_partial else (before + after) / 2
        if math.isfinite(slope):
            benefit = -exchange.sign * slope / exchange.sweeps
            effect = Effect(benefit, exchange.sweeps, exchange.pull, self._replica.state.step, is_partial)
            self._effects.append((exchange.partner, effect))
