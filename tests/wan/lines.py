"""Connection parameters of the emulated hosts."""

import math
from dataclasses import dataclass


@dataclass(frozen=True)
class Line:
    """One host's connection.

    Attributes:
        latency_ms: One-way latency, added to that of the other host.
        loss: Fraction of the packets that are lost in each direction.
        queue_ms: Longest wait for bandwidth before a packet is dropped.
        unshaped_dscp: The packets of a TCP connection that is opened with this traffic class are delayed, but use no
            bandwidth in either direction.
        jitter_ms: Each packet is delayed by a random time of up to this much more, but never overtakes another one.
        shared_with: Index of the host whose connection this one uses, as if both were behind one router. The other
            settings are then ignored.
    """

    up_mbit: float = math.inf
    down_mbit: float = math.inf
    latency_ms: float = 0.0
    loss: float = 0.0
    queue_ms: float = 100.0
    unshaped_dscp: int | None = None
    jitter_ms: float = 0.0
    shared_with: int | None = None


@dataclass(frozen=True)
class Lines:
    """The connections of all hosts, the MTU, the seed for loss and jitter, and the address of the first host."""

    hosts: tuple[Line, ...]
    mtu: int = 1500
    seed: int = 0
    first_address: str = "10.77.0.1"
