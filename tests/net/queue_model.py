"""Rate controllers that send through a router's queue, on a virtual clock. The queue is the oracle."""

import heapq
import math
import random
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import count

import numpy as np

from peer.net.ledbat import RateController, Route, Window, max_wait_s

POLL_S = 0.01

BUFFER_S = 2.0
"""The delay at which the buffer of a socket is full."""

Process = Iterator[float]
"""Yields the times for which it sleeps."""


class Queue:
    """A connection with a first-in, first-out queue."""

    def __init__(self, bits_per_s: float) -> None:
        self.bits_per_s = bits_per_s
        self.free_s = 0.0

    def cross(self, size_bytes: float, now_s: float) -> float:
        """Return the time at which a message has passed."""
        self.free_s = max(self.free_s, now_s) + 8 * size_bytes / self.bits_per_s
        return self.free_s


@dataclass
class Partner:
    """A receiver. `lie` maps the true queueing delay to the reported one, and `noise_s` returns further delay."""

    name: str
    latency_s: float = 0.02
    downlink: Queue = field(default_factory=lambda: Queue(math.inf))
    noise_s: Callable[[], float] = lambda: 0.0
    lie: Callable[[float], float] = lambda queue_s: queue_s
    route: Route = field(default_factory=Route)


class Household:
    """The peers and the other traffic behind one router."""

    def __init__(self, bits_per_s: float) -> None:
        self.uplink = Queue(bits_per_s)
        self.now_s = 0.0
        self.random = random.Random(0)
        self.sent_bytes: dict[RateController, float] = {}
        self.messages = 0
        self.is_uploading = False
        self._events: list[tuple[float, int, Process]] = []
        self._numbers = count()
        self._pings_s: list[float] = []
        self._start(self._ping())
        self._start(self._upload())

    def add_peer(self, *partners: Partner, max_bits_per_s: float = math.inf, leg_s: float = 1.0) -> RateController:
        """Start a peer that sends legs to each partner, with pauses. A leg takes `leg_s` on an idle uplink."""
        controller = RateController(max_bits_per_s)
        self.sent_bytes[controller] = 0.0
        for partner in partners:
            partner.route.measure_queue(partner.latency_s, 2 * partner.latency_s, self.now_s)  # from an offer
            self._start(self._send(controller, partner, leg_s, len(partners)))
        return controller

    def run(self, seconds: float) -> tuple[list[float], float]:
        """Return each peer's share of the uplink in the next period, and the 95th percentile of the queueing delay."""
        end_s = self.now_s + seconds
        before = dict(self.sent_bytes)
        self._pings_s.clear()
        while self._events[0][0] < end_s:
            self.now_s, _, process = heapq.heappop(self._events)
            if (sleep_s := next(process, None)) is not None:
                self._start(process, sleep_s)
        full_bytes = seconds * self.uplink.bits_per_s / 8
        shares = [(self.sent_bytes[each] - before[each]) / full_bytes for each in before]
        return shares, float(np.percentile(self._pings_s, 95))

    def _start(self, process: Process, delay_s: float = 0.0) -> None:
        heapq.heappush(self._events, (self.now_s + delay_s, next(self._numbers), process))

    def _ping(self) -> Process:
        while True:
            self._pings_s.append(max(0.0, self.uplink.free_s - self.now_s))
            yield self.random.expovariate(20)

    def _upload(self) -> Process:
        """Keep the queue between 200 and 300 ms, in the sawtooth of a TCP connection."""
        while True:
            if self.is_uploading:
                self.uplink.free_s = max(self.uplink.free_s, self.now_s + 0.2 + 0.01 * (self.now_s % 10))
            yield 0.05

    def _send(self, controller: RateController, partner: Partner, leg_s: float, streams: int) -> Process:
        window = Window()
        while True:
            left_bytes = leg_s * self.uplink.bits_per_s / 8
            window = window.resume(self.now_s)
            sent_bytes = 0
            frames: list[tuple[float, int]] = []  # the delays and sizes since the last report
            while sent_bytes < left_bytes:
                size_bytes = min(controller.frame_bytes(), window.frame_bytes)
                deadline_s = self.now_s + max_wait_s(size_bytes)
                end_s = self.now_s + controller.max_window_wait_s(size_bytes, streams)
                while window.is_full and self.now_s < end_s:
                    yield POLL_S
                yield controller.schedule(size_bytes, self.now_s, deadline_s)
                sent_bytes += size_bytes
                self.sent_bytes[controller] += size_bytes
                passed_s = partner.downlink.cross(size_bytes, self.uplink.cross(size_bytes, self.now_s))
                delay_s = passed_s - self.now_s + partner.latency_s + partner.noise_s()
                self.messages += 1
                frames.append((delay_s, size_bytes))
                if window.record_frame(size_bytes, self.now_s, controller.report_s) or sent_bytes >= left_bytes:
                    report = self._report(controller, partner, window, sent_bytes, frames)
                    frames = []
                    self._start(report, delay_s + partner.latency_s)
                yield max(0.0, delay_s - BUFFER_S)
            yield self.random.uniform(0.0, 2 * leg_s)

    def _report(
        self, controller: RateController, partner: Partner, window: Window, total: int, frames: list[tuple[float, int]]
    ) -> Process:
        self.messages += 1
        delay_s, size_bytes = min(frames)
        queue_s = partner.route.measure_queue(delay_s, delay_s + partner.latency_s, self.now_s)
        queue_s = partner.lie(max(0.0, queue_s - controller.transmission_s(size_bytes)))
        acked_bytes = window.acknowledge(total, queue_s, controller.target_s)
        controller.report(partner.name, acked_bytes, queue_s, partner.route.rtt_s, self.now_s, frames[-1][0] - delay_s)
        yield from ()
