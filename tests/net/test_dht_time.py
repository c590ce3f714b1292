"""`peer.net.dht_time`: nodes agree on the time and find each other despite clock skew."""

from __future__ import annotations

import math
import time
from functools import partial
from itertools import product

import pytest

from peer.net.addresses import parse_multiaddr
from peer.net.dht_time import MAX_TIME_SOURCES, REFRESH_S, DhtClock, clock_warning, dht_time
from tests.net.discovery import StartNode, find_each_other, local, wait_until

DAY_S = 86400.0
TRUE_S = 1_800_000_000.0


class NodeClock:
    """A node's clock with manual monotonic time. `ahead_s` is the system clock's skew; `draw` the random number."""

    def __init__(self, ahead_s: float = 0.0, draw: float = 0.0) -> None:
        self.passed_s = 0.0
        self.clock = DhtClock(lambda: TRUE_S + ahead_s, lambda: 50.0 + self.passed_s, lambda: draw)

    def update(self, *neighbors_s: float) -> float:
        """Record the neighbors' clock offsets, and return this clock's resulting offset."""
        for number, ahead_s in enumerate(neighbors_s):
            self.clock.record_time(str(number), TRUE_S + self.passed_s + ahead_s)
        self.clock.update()
        return self.clock.now() - TRUE_S - self.passed_s


@pytest.mark.parametrize(
    ("own_s", "neighbors_s", "agreed_s"),
    [
        (DAY_S, [], DAY_S),
        (DAY_S, [0, 0], 0),
        (0, [math.nan, math.inf, 0, 1e300, 0], 0),
        (0, [-DAY_S, 0], 0),
        (0, [-60, 60, 60, -60], 0),
        (-1.5, [0, 0], -1.5),  # below the adjustment threshold
    ],
)
def test_the_time_is_the_median_of_all_clocks(own_s: float, neighbors_s: list[float], agreed_s: float) -> None:
    assert NodeClock(own_s).update(*neighbors_s) == pytest.approx(agreed_s, abs=1e-3)


def test_one_of_two_skewed_nodes_adopts_the_other_time_at_random() -> None:
    assert NodeClock(draw=0.4).update(DAY_S) == DAY_S
    node = NodeClock(draw=0.6)
    assert node.update(DAY_S) == 0.0
    assert node.clock.due_neighbors(["0"]) == ["0"], "the other one may have adopted this one's"
    assert node.clock.adopt("0")
    assert node.clock.now() == TRUE_S + DAY_S


@pytest.mark.parametrize("step_s", [DAY_S, -2.0])
def test_setting_the_system_clock_does_not_change_the_time(step_s: float) -> None:
    machine_s = iter([TRUE_S, TRUE_S + step_s])
    clock = DhtClock(lambda: next(machine_s), lambda: 50.0)
    assert [clock.now(), clock.now()] == [TRUE_S, TRUE_S]


def test_some_neighbors_are_asked_for_their_time_at_intervals() -> None:
    node, many = NodeClock(), [str(number) for number in range(100)]
    first = node.clock.due_neighbors(many)
    assert len(first) == MAX_TIME_SOURCES
    for neighbor in first:
        node.clock.record_time(neighbor, TRUE_S)
    assert node.clock.due_neighbors(many) == []
    assert node.clock.due_neighbors([*many[1:], "new"]) == [many[MAX_TIME_SOURCES]], "in place of one that is gone"
    node.passed_s = REFRESH_S + 1
    assert node.clock.due_neighbors(first) == [first[0], *first[1:]]


def test_strangers_do_not_keep_a_node_from_asking_its_sources() -> None:
    node = NodeClock(DAY_S)
    neighbors = [*(f"stranger {number}" for number in range(100)), "ann", "ben"]
    while due := node.clock.due_neighbors(neighbors):
        for neighbor in due:
            node.clock.record_time(neighbor, None if "stranger" in neighbor else TRUE_S)
    assert node.clock.update() and node.clock.now() == TRUE_S
    assert node.clock.due_neighbors(neighbors)[:2] == ["ann", "ben"]


def test_clock_overrides_the_system_clock_only_where_it_is_used() -> None:
    with NodeClock(DAY_S).clock.use():
        assert dht_time() == TRUE_S + DAY_S
    assert abs(dht_time() - time.time()) < 60


def test_warning_reports_the_clock_skew() -> None:
    assert clock_warning(TRUE_S + 2, TRUE_S) is None
    assert "behind the other peers' clocks by 0:01:00," in str(clock_warning(TRUE_S - 60, TRUE_S))
    assert "ahead of the other peers' clocks by 1 day, 0:00:00," in str(clock_warning(TRUE_S + DAY_S, TRUE_S))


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
async def test_swarms_with_different_times_agree_on_one_when_they_merge(start: StartNode) -> None:
    a, b = await start("a", clock=machine_clock(DAY_S)), await start("b")
    c = await start("c", bootstraps=local(a))
    assert abs(a.now() - c.now()) < 10
    await wait_until(lambda: find_each_other([a, c]))
    d = await start("d", bootstraps=[*local(b), *local(a)])
    await wait_until(lambda: find_each_other([a, b, c, d]))


@pytest.mark.realtime
async def test_only_nodes_with_the_link_set_the_time(start: StartNode) -> None:
    secret = "11" * 16
    bootstrap = await start("bootstrap", secret=None)
    ann, ben = [await start(name, bootstraps=local(bootstrap), secret=secret) for name in ("ann", "ben")]
    honest = [bootstrap, ann, ben]
    strangers = [await start(f"eve{at}", clock=machine_clock(DAY_S), secret=None) for at in range(4)]
    for stranger, node in product(strangers, honest):
        await stranger.join(parse_multiaddr(local(node)[0]))
    for node in honest:
        assert node._node is not None
        await wait_until(partial(lambda found: len(found.neighbors) == 6, node._node))
        await node._node.sync_clock()
    assert all(abs(node.now() - time.time()) < 10 for node in honest)
    assert all(each.now() > time.time() + DAY_S / 2 for each in strangers)
    late = await start("late", clock=machine_clock(-DAY_S), secret=secret)
    for node in (strangers[0], ann, ben):
        await late.join(parse_multiaddr(local(node)[0]))
    await wait_until(lambda: abs(late.now() - time.time()) < 10)
    assert list(ann.bootstrap_ids) == [bootstrap._credentials.peer_id]
