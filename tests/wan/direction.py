"""One direction of a host's connection, modelled from packet sizes and times without a clock."""

from random import Random

from tests.wan.lines import Line


class Direction:
    """A drop-tail queue with limited bandwidth, random loss, latency and jitter.

    Packets are not stored; the queueing delay follows from the time at which the connection becomes idle.
    """

    def __init__(self, line: Line, mbit: float, seed: str) -> None:
        self.queue_drops = 0
        self.losses = 0
        self._random = Random(seed)
        self._free_s = 0.0
        self._byte_s = 8e-6 / mbit
        self._queue_s = line.queue_ms / 1000
        self._latency_s = line.latency_ms / 1000
        self._loss = line.loss
        self._jitter_s = line.jitter_ms / 1000
        self._arrival_s = 0.0

    def cross(self, now_s: float, size_bytes: int) -> float | None:
        """Return the arrival time of a packet sent now, or None if it is dropped.

        Times must not decrease between calls; packets arrive in the order in which they were sent.
        """
        turn_s = max(now_s, self._free_s)
        if turn_s - now_s > self._queue_s:
            self.queue_drops += 1
            return None
        self._free_s = turn_s + size_bytes * self._byte_s
        if self._loss and self._random.random() < self._loss:  # after the queue, so a lost packet still uses bandwidth
            self.losses += 1
            return None
        jitter_s = self._random.uniform(0.0, self._jitter_s) if self._jitter_s else 0.0
        self._arrival_s = max(self._arrival_s, self._free_s + self._latency_s + jitter_s)
        return self._arrival_s
