"""Clips deltas and queues them for the training thread, which applies them between inner steps."""

from __future__ import annotations

import asyncio
import math
import time
from concurrent.futures import Future

from peer.averaging.clipping import DeltaClipper
from peer.averaging.divergence import ALARM_ON
from peer.averaging.exchange import Exchange
from peer.averaging.outcomes import ExchangeStats
from peer.core.token_count import LIGHT_PULL
from peer.errors import Refusal
from peer.replica.replica import Replica
from peer.replica.validator import LossGuard


class DeltaQueue:
    """Deltas that are waiting to be applied.

    Attributes:
        pending: The exchanges whose deltas have not been applied yet.
        fault: The exception raised while applying a delta, if any.
        check: Whether the loss guard checks deltas. The checks are disabled during shutdown to save time.
    """

    def __init__(self, replica: Replica, stats: ExchangeStats) -> None:
        self.pending: list[Exchange] = []
        self.fault: BaseException | None = None
        self.check = True
        self._replica = replica
        self._stats = stats
        self._size = sum(weight.numel() for weight in replica.state.weights.values())
        self._clipper = DeltaClipper()
        self._stall_s = 0.0

    def clip(self, exchange: Exchange) -> Refusal | None:
        """Scale down or refuse a delta that is much larger than recent deltas.

        An outlier that is scaled down is also kept only if it lowers the validation loss. Otherwise, an attacker could
        push this peer by the maximum amount in every exchange.

        Each peer clips the delta independently of its partner. Clipping therefore shifts the mean of the swarm's
        weights, but by less than an unclipped outlier would.
        """
        delta = exchange.delta
        model_rms = exchange.model_norm / math.sqrt(self._size)
        self._clipper.follow_lr(self._replica.lr)
        verdict = self._clipper.judge(exchange.partner, delta.norms, delta.layout.sizes, model_rms)
        offended = self._stats.scores.backoff(exchange.partner).offenses > 0
        is_foreign = exchange.has_other_data and exchange.divergence > ALARM_ON
        exchange.suspicious = offended or is_foreign or verdict.is_outlier
        exchange.clipping = verdict.factor
        exchange.must_improve |= verdict.is_outlier and verdict.factor < 1
        # The weights of a much faster peer can legitimately differ from those of a slow majority. Its deltas are
        # therefore clipped but not refused, so that the peer is not banned.
        if verdict.is_excessive and exchange.pull <= 1 - LIGHT_PULL:
            detail = f"the delta was discarded because its norm is {1 / verdict.factor:.0f} times the outlier threshold"
            return Refusal("proportion", detail)
        return None

    def add(self, exchange: Exchange) -> Future[Refusal | None] | None:
        """Queue a delta to be applied between two inner steps.

        Returns:
            A future for the result, or None if this peer has left the swarm.
        """
        delta = exchange.delta
        replica, check = self._replica, self.check
        if not replica.is_active:
            return None

        def add(times: float) -> None:
            replica.add_delta(delta, times * exchange.factor)

        def add_delta() -> Refusal | None:
            # The final model has already been saved, and the served weights must remain identical to it.
            if replica.is_final:
                return Refusal("finished", "the run ended before the delta could be applied")
            began_s, guard = time.perf_counter(), replica.guard if check else LossGuard()
            refusal = guard.apply(add, exchange.suspicious, exchange.must_improve)
            self._stall_s += time.perf_counter() - began_s
            return refusal

        self.pending.append(exchange)
        return replica.queue.post(add_delta)

    def take_stall_s(self) -> float:
        """Return the number of seconds that the training thread has spent applying deltas since the last call."""
        stall_s, self._stall_s = self._stall_s, 0.0
        return stall_s

    def record_result(
        self, adding: Future[Refusal | None] | asyncio.Future[Refusal | None], exchange: Exchange
    ) -> None:
        """Record whether a queued delta was kept or reverted."""
        self.pending.remove(exchange)
        if adding.cancelled():
            return
        if (fault := adding.exception()) is not None:
            self.fault = self.fault or fault
        elif (refusal := adding.result()) is None:
            self._stats.scores.reset_failures(exchange.partner)
        else:
            self._stats.taken_back(exchange, refusal)
