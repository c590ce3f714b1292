"""Packets in transit between hosts connected to an unlimited backbone, without a clock or sockets."""

import math
import socket
from collections.abc import Iterator
from dataclasses import dataclass
from heapq import heappop, heappush
from itertools import count

from tests.wan.direction import Direction
from tests.wan.lines import Line, Lines

_SYN = 0x02


@dataclass(frozen=True)
class Traffic:
    """A host's traffic counters, including IP headers.

    `sent_bytes` includes dropped packets. `queue_drops` and `losses` cover both directions.
    """

    sent_bytes: int
    received_bytes: int
    queue_drops: int
    losses: int


class Relay:
    """Delays or drops packets according to the source's uplink and the target's downlink.

    Hosts are identified by index. Times are in seconds and must not decrease between calls.
    """

    def __init__(self, lines: Lines) -> None:
        ups = [Direction(line, line.up_mbit, f"{lines.seed} {n} up") for n, line in enumerate(lines.hosts)]
        downs = [Direction(line, line.down_mbit, f"{lines.seed} {n} down") for n, line in enumerate(lines.hosts)]
        owners = [n if line.shared_with is None else line.shared_with for n, line in enumerate(lines.hosts)]
        self._lines = [lines.hosts[n] for n in owners]
        self._ups = [ups[n] for n in owners]
        self._downs = [downs[n] for n in owners]
        self._islands = [0] * len(lines.hosts)
        self._sent_bytes = [0] * len(lines.hosts)
        self._received_bytes = [0] * len(lines.hosts)
        self._events: list[tuple[float, int, bool, int, bytes]] = []  # time, tie-break, is final hop, target, packet
        self._unshaped: set[frozenset[bytes]] = set()
        self._numbers = count()

    @property
    def next_s(self) -> float:
        """Time of the next event for `deliver`, or infinity if there is none."""
        return self._events[0][0] if self._events else math.inf

    def send(self, now_s: float, source: int, target: int, packet: bytes) -> None:
        """Enqueue a packet."""
        self._sent_bytes[source] += len(packet)
        if self._islands[source] != self._islands[target]:
            return
        core_s = self._cross(self._ups[source], self._lines[source], now_s, packet)
        if core_s is not None:
            heappush(self._events, (core_s, next(self._numbers), False, target, packet))

    def deliver(self, now_s: float) -> Iterator[tuple[int, bytes]]:
        """Yield targets and packets that have arrived by now."""
        events = self._events
        while events and events[0][0] <= now_s:
            at_s, number, ended, target, packet = heappop(events)
            if ended:
                self._received_bytes[target] += len(packet)
                yield target, packet
            else:
                end_s = self._cross(self._downs[target], self._lines[target], at_s, packet)
                if end_s is not None:
                    heappush(events, (end_s, number, True, target, packet))

    def set_island(self, host: int, island: int) -> None:
        """Assign a host to a partition (island); packets never cross partitions, and all hosts start in 0."""
        self._islands[host] = island

    def traffic(self, host: int) -> Traffic:
        """Return a host's traffic so far."""
        both = (self._ups[host], self._downs[host])
        return Traffic(
            self._sent_bytes[host],
            self._received_bytes[host],
            sum(direction.queue_drops for direction in both),
            sum(direction.losses for direction in both),
        )

    def _cross(self, direction: Direction, line: Line, now_s: float, packet: bytes) -> float | None:
        """Return the time at which a packet reaches the other end of a connection, or None if it is dropped."""
        if line.unshaped_dscp is not None and packet[9] == socket.IPPROTO_TCP:
            tcp = packet[4 * (packet[0] & 0xF) :]
            ends = frozenset((packet[12:16] + tcp[:2], packet[16:20] + tcp[2:4]))
            if packet[1] >> 2 == line.unshaped_dscp:
                self._unshaped.add(ends)
            elif tcp[13] == _SYN:  # Another connection reuses the ports.
                self._unshaped.discard(ends)
            if ends in self._unshaped:
                return now_s + line.latency_ms / 1000
        return direction.cross(now_s, len(packet))
