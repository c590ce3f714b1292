"""Divides a member's exchanges between the auxiliary peers and its neighbors."""

from __future__ import annotations

import math
from collections import deque
from statistics import median_high

from peer.averaging.exchange import Exchange
from peer.averaging.pacing import Pacer
from peer.replica.replica import Replica
from peer.system import runtime

LIMITED_SHARE, AMPLE_SHARE = 0.9, 0.1
"""Fraction of its upload that a peer spends on auxiliary peers, if its upload is the limit and if it is not.

The rest goes to its neighbors. This keeps their scores up to date, and lets averaging continue if an auxiliary
peer fails.
"""

RECENT_EXCHANGES = 64
"""Number of exchanges over which that fraction and `AuxiliaryShare.diverted` are measured."""

TIMED_EXCHANGES = 8
"""Number of recent exchanges with neighbors with whose duration those with an auxiliary peer are compared."""

WORTH_RATIO = 2.0
"""An exchange with an auxiliary peer removes up to this many times as much noise as one with a neighbor."""

MIN_WINDOW, MAX_GROWTH = 1 / 16, 4.0
"""The smallest `Window`, and the largest factor by which one grows while its slices are exchanged once."""


class Window:
    """The number of slices that a member may have in open exchanges with one auxiliary peer.

    An auxiliary peer that is short of upload without knowing it accepts every offer, and then keeps the slices waiting
    in its queue, where no neighbor can have them. Like a delay-based congestion window in TCP, this window shrinks
    until exchanges take no longer than a target. Below one slice, the member pauses between its exchanges, so that the
    queue stays short however many members there are.

    Args:
        slices: Number of slices of the model, at which the window starts.
    """

    def __init__(self, slices: int) -> None:
        self._max_slices = slices
        self._slices = float(slices)
        self._pause_end_s = -math.inf

    def room(self, held: int, now_s: float) -> int:
        """Return the number of slices that a new exchange may have, if open exchanges hold `held` slices."""
        if self._slices == self._max_slices:
            return self._max_slices
        return 0 if now_s < self._pause_end_s else max(0, math.ceil(self._slices) - held)

    def record(self, slices: int, seconds: float, target_s: float, now_s: float, max_pause_s: float) -> None:
        """Record an exchange. The exchanges of a whole window scale it by the ratio of the target to their duration."""
        ratio = target_s / max(seconds, target_s / MAX_GROWTH)
        scaled = self._slices * ratio ** min(1.0, slices / self._slices)
        self._slices = min(self._max_slices, max(MIN_WINDOW, scaled))
        self._pause_end_s = now_s + min(max_pause_s, target_s * (1 / self._slices - 1))


class AuxiliaryShare:
    """Gives the auxiliary peers their share of a member's upload, as far as they keep up with it.

    Attributes:
        diverted: The fraction of its recent offers that this peer has taken to neighbors while its upload was the limit
            and an auxiliary peer was serving. It is at most about 1 - `LIMITED_SHARE` unless they are overloaded.
    """

    def __init__(self, replica: Replica) -> None:
        self.diverted = 0.0
        self._replica = replica
        self._share = AMPLE_SHARE
        self._uploads: deque[tuple[bool, float]] = deque(maxlen=RECENT_EXCHANGES)  # whether to an auxiliary peer; bytes
        self._neighbor_s: deque[float] = deque(maxlen=TIMED_EXCHANGES)
        self._windows: dict[str, Window] = {}  # of the auxiliary peers that have served this peer

    def is_due(self, pacer: Pacer) -> bool:
        """Return whether the auxiliary peers have received no more than their share of the recent upload."""
        share = LIMITED_SHARE if pacer.is_upload_limited else AMPLE_SHARE
        # The history is cleared when the share falls. Otherwise, the auxiliary peers would appear to have had far too
        # much, and would get no exchanges for many rounds.
        if share < self._share:
            self._uploads.clear()
        self._share = share
        return sum((is_auxiliary - share) * size_bytes for is_auxiliary, size_bytes in self._uploads) <= 0

    def room(self, partner: str, held: int) -> float:
        """Return the number of slices that a new exchange with a partner may have, besides the `held` ones."""
        window = self._windows.get(partner)
        return math.inf if window is None else window.room(held, runtime.monotonic())

    def keep_only(self, auxiliaries: set[str], has_neighbors: bool) -> None:
        """Forget the auxiliary peers that have left. Without working neighbors, even a slow one is used in full."""
        self._windows = {name: each for name, each in self._windows.items() if has_neighbors and name in auxiliaries}

    def record_neighbor(self, exchange: Exchange, shares_bandwidth: bool) -> None:
        """Record an exchange with a neighbor that has ended, on the connection of the auxiliary peers or on another."""
        if not exchange.applied:
            return
        self._neighbor_s.append(runtime.monotonic() - exchange.began_s)
        if shares_bandwidth:
            self._uploads.append((False, exchange.bytes[0]))
            if exchange.role == "initiator" and self._windows:
                self._record_offer(is_diverted=self._share == LIMITED_SHARE)

    def record_auxiliary(self, exchange: Exchange, pacer: Pacer) -> None:
        """Record an exchange with an auxiliary peer that has ended.

        A failed one counts with its planned size. Otherwise, an auxiliary peer that keeps failing would never use up
        its share, and would always be tried first.
        """
        self._uploads.append((True, exchange.bytes[0] if exchange.applied else exchange.reserved_bytes))
        now_s = runtime.monotonic()
        seconds = now_s - exchange.began_s
        target_s = self._target_s(pacer)
        is_late = bool(exchange.slices) and seconds > target_s  # Also an unanswered offer holds slices.
        if (exchange.applied or is_late) and target_s < math.inf:
            window = self._windows.setdefault(exchange.partner, Window(pacer.slices))
            # An auxiliary peer learns the round from the offers, so a pause lasts no longer than that.
            window.record(len(exchange.slices), seconds, target_s, now_s, self._replica.status.round_s)
        if exchange.applied:
            self._record_offer(is_diverted=False)

    def _target_s(self, pacer: Pacer) -> float:
        """Return for how long an exchange may hold its slices before a neighbor would make better use of them.

        Slices are not scarce while an exchange is shorter than half a sweep, the interval between offers, or a step.
        """
        neighbor_s = median_high(self._neighbor_s or [math.inf])
        return max(WORTH_RATIO * neighbor_s, pacer.sweep_s / 2, pacer.interval_s, self._replica.status.step_s)

    def _record_offer(self, is_diverted: bool) -> None:
        self.diverted += (is_diverted - self.diverted) / RECENT_EXCHANGES
