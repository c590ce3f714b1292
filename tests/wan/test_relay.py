"""`Relay` on a virtual clock, tested against hand-computed times."""

import math
import socket
import struct

import pytest

from tests.wan.lines import Line, Lines
from tests.wan.relay import Relay, Traffic

PACKET = bytes(1500)


def arrivals(relay: Relay) -> list[tuple[float, int]]:
    """Advance time until no packets are in flight, and return the arrival times and targets."""
    found = []
    while relay.next_s < math.inf:
        now_s = relay.next_s
        found += [(now_s, target) for target, _ in relay.deliver(now_s)]
    return found


def test_packet_crosses_the_source_uplink_and_the_target_downlink() -> None:
    relay = Relay(Lines((Line(12, 1, 20), Line(1, 6, 30))))
    relay.send(1.0, 0, 1, PACKET)
    [(at_s, target)] = arrivals(relay)
    assert at_s == pytest.approx(1.0 + 0.001 + 0.020 + 0.002 + 0.030)
    assert target == 1


@pytest.mark.parametrize(("dscp", "expected_s"), [(18, 0.05), (0, 0.074)])
def test_a_connection_of_the_unshaped_class_is_only_delayed_in_both_directions(dscp: int, expected_s: float) -> None:
    relay = Relay(Lines((Line(1, 1, 20, unshaped_dscp=18), Line(1, 1, 30, unshaped_dscp=18))))
    for source, marked, ports in ((0, dscp, (9, 7700)), (1, 0, (7700, 9))):
        header = struct.pack("!BB7xB10xHH", 0x45, marked << 2, socket.IPPROTO_TCP, *ports)
        relay.send(0.0, source, 1 - source, header.ljust(1500, b"\0"))
    assert [at_s for at_s, _ in arrivals(relay)] == pytest.approx([expected_s] * 2)


def test_infrequent_delivery_calls_do_not_change_packet_times() -> None:
    hosts = (Line(12, 12, 5), Line(12, 12, 7), Line(12, 6, 9))
    often, rarely = Relay(Lines(hosts)), Relay(Lines(hosts))
    for relay in (often, rarely):
        for source in (0, 1, 0, 1):
            relay.send(0.0, source, 2, PACKET)
    times = [at_s for at_s, _ in arrivals(often)]
    assert times == pytest.approx([0.017, 0.019, 0.021, 0.023])
    for number, at_s in enumerate(times):
        assert len(list(rarely.deliver(at_s + 1e-6))) == 1, number


def test_senders_share_the_target_downlink() -> None:
    relay = Relay(Lines((*[Line()] * 3, Line(down_mbit=12, queue_ms=5.5))))
    for _ in range(5):
        for source in range(3):
            relay.send(0.0, source, 3, PACKET)
    assert [at_s for at_s, _ in arrivals(relay)] == pytest.approx([0.001 * n for n in range(1, 7)])
    assert relay.traffic(3) == Traffic(0, 6 * 1500, 9, 0)


def test_traffic_counts_bytes_and_drops_per_host() -> None:
    relay = Relay(Lines((Line(up_mbit=12, queue_ms=0), Line(loss=1.0))))
    relay.send(0.0, 0, 1, PACKET)
    relay.send(0.0, 0, 1, PACKET)
    assert arrivals(relay) == []
    assert relay.traffic(0) == Traffic(3000, 0, 1, 0)
    assert relay.traffic(1) == Traffic(0, 0, 0, 1)


def test_no_packet_crosses_a_partition() -> None:
    relay = Relay(Lines((Line(), Line(), Line())))
    relay.set_island(0, 1)
    for target in (1, 2):
        relay.send(0.0, 0, target, PACKET)
    relay.send(0.0, 1, 2, PACKET)
    assert [target for _, target in arrivals(relay)] == [2]
    relay.set_island(0, 0)
    relay.send(1.0, 0, 1, PACKET)
    assert [target for _, target in arrivals(relay)] == [1]


def test_hosts_behind_one_router_wait_for_each_other() -> None:
    relay = Relay(Lines((Line(up_mbit=1), Line(shared_with=0), Line())))
    relay.send(0.0, 0, 2, bytes(1250))
    relay.send(0.0, 1, 2, bytes(1250))
    assert [len(list(relay.deliver(now_s))) for now_s in (0.009, 0.011, 0.019, 0.021)] == [0, 1, 0, 1]
