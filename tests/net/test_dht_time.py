"""`peer.net.dht_time`: the time is the system clock, corrected by the offset to one node of the join link."""

import math
import time
from itertools import product

import pytest

from peer.net.addresses import parse_multiaddr
from peer.net.dht_time import DhtClock, clock_warning, dht_time
from peer.net.identity import peer_id_of
from tests.net.discovery import StartNode, find_each_other, local, wait_until

TRUE_S = 1_800_000_000.0
DAY_S = 86_400.0


class NodeClock:
    """A clock on a machine whose system clock is `ahead_s` ahead."""

    def __init__(self, ahead_s: float) -> None:
        self.ahead_s = ahead_s
        self.passed_s = 0.0
        self.clock = DhtClock(lambda: TRUE_S + self.ahead_s + self.passed_s, lambda: 50.0 + self.passed_s)


@pytest.mark.parametrize(
    ("reported_s", "round_trip_s", "offset_s"),
    [(1.0, 0.0, 0.0), (DAY_S, 1.0, DAY_S + 0.5), (-60.0, 0.0, -60.0), (-DAY_S, DAY_S, 0.0), (math.nan, 0.0, 0.0)],
    ids=["small", "ahead", "behind", "suspended-during-the-call", "invalid"],
)
def test_only_a_clear_difference_is_corrected(reported_s: float, round_trip_s: float, offset_s: float) -> None:
    node = NodeClock(0.0)
    node.clock.correct(TRUE_S + reported_s, round_trip_s)
    node.passed_s = DAY_S
    assert node.clock.now() == TRUE_S + DAY_S + offset_s


def test_setting_the_system_clock_drops_the_offset() -> None:
    node = NodeClock(DAY_S)
    node.clock.correct(TRUE_S, 0.0)
    assert node.clock.now() == TRUE_S
    node.ahead_s = 0.0
    assert node.clock.now() == TRUE_S


def test_clock_overrides_the_system_clock_only_where_it_is_used() -> None:
    with NodeClock(DAY_S).clock.use():
        assert dht_time() == TRUE_S + DAY_S
    assert abs(dht_time() - time.time()) < 60


def test_warning_reports_the_clock_skew() -> None:
    assert clock_warning(TRUE_S + 2, TRUE_S) is None
    assert "behind the bootstrap node's by 0:01:00," in str(clock_warning(TRUE_S - 60, TRUE_S))
    assert "ahead of the bootstrap node's by 1 day, 0:00:00," in str(clock_warning(TRUE_S + DAY_S, TRUE_S))


# ---------------------------------------------------------------- real nodes


def machine_clock(ahead_s: float) -> DhtClock:
    return DhtClock(lambda: time.time() + ahead_s)


@pytest.mark.slow
async def test_nodes_find_each_other_despite_clock_skew(start: StartNode) -> None:
    first = await start("first")
    clocks = [machine_clock(ahead_s) for ahead_s in (2.0, -60.0, 60.0, -DAY_S, DAY_S)]
    nodes = [await start(str(at), bootstraps=local(first), clock=clock) for at, clock in enumerate(clocks)]
    assert all(abs(node.now() - time.time()) < 10 for node in nodes)
    await wait_until(lambda: find_each_other(nodes))


@pytest.mark.realtime
async def test_nodes_follow_a_bootstrap_node_whose_clock_is_set_back(start: StartNode) -> None:
    ahead_s = DAY_S
    first = await start("first", clock=DhtClock(lambda: time.time() + ahead_s))
    nodes = [first, await start("second", bootstraps=local(first))]
    await wait_until(lambda: find_each_other(nodes))
    ahead_s = 0.0
    await wait_until(lambda: abs(nodes[1].now() - time.time()) < 10)
    await wait_until(lambda: find_each_other(nodes))


@pytest.mark.slow
async def test_only_a_node_of_the_link_sets_the_time(start: StartNode) -> None:
    bootstrap = await start("bootstrap")
    ann = await start("ann", bootstraps=local(bootstrap), clock=machine_clock(-DAY_S))
    liars = [await start(f"eve{at}", clock=machine_clock(DAY_S)) for at in range(3)]
    for node, liar in product((bootstrap, ann), liars):
        await node.join(parse_multiaddr(local(liar)[0]))
        await node._sync_clock()
        assert abs(node.now() - time.time()) < 10
    assert list(ann.bootstrap_ids) == [peer_id_of(bootstrap.transport.public_key)]
