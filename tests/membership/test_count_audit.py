"""`peer.membership.count_audit`: false counts are noticed, and honest ones are not."""

import random

import pytest

from peer.membership.count_audit import CountAudit, Delay, Excess
from peer.membership.work_counter import WorkCounter

STEP_S = 20.0
DELAY_S = 360.0


class Swarm:
    """Members that train at constant speeds, and one observer of their counter."""

    def __init__(self, speeds: dict[str, float]) -> None:
        self.speeds = speeds
        self.reported_speeds = dict(speeds)
        self.counter = WorkCounter()
        self.audit = CountAudit(self.counter, self.reported_speeds, 0.0)
        self.now_s = 0.0
        self.done = dict.fromkeys(speeds, 0)

    def advance(self, online: list[str], unshared: tuple[str, ...] = (), false: dict[str, int] | None = None) -> None:
        self.now_s += STEP_S
        for name in (*online, *unshared):
            self.done[name] += int(self.speeds[name] * STEP_S)
        for name, work in (false or {}).items():
            self.done[name] += work
        for name in {*online, *(false or ())} - {*unshared}:
            self.counter = self.counter.add(name, self.done[name] - self.counter.work_of(name))
        delay = Delay(DELAY_S, int(DELAY_S * sum(self.speeds[each] for each in online)))
        self.audit.check(self.counter, self.speeds, {each: self.done[each] for each in online}, self.now_s, delay)


@pytest.mark.parametrize("count", [2, 3, 30])
def test_members_that_come_and_go_and_train_apart_are_never_in_doubt(count: int) -> None:
    rng = random.Random(count)
    swarm = Swarm({f"m{index}": 1000.0 ** rng.random() for index in range(count)})
    for _ in range(12):
        online = rng.sample(sorted(swarm.speeds), rng.randint(1, count))
        apart = tuple(each for each in swarm.speeds if each not in online and rng.random() < 0.5)
        for _ in range(rng.choice((1, 10, 100))):
            swarm.advance(online, apart)
            assert not swarm.audit.excesses


def test_work_that_was_under_way_in_a_large_swarm_is_not_doubted_when_that_has_shrunk() -> None:
    counter = WorkCounter().add("ann", 105)
    audit = CountAudit(counter, {"ann": 0.05}, 0.0)
    audit.check(counter, ["ann"], {"ann": 440}, 30_000.0, Delay(DELAY_S, 600))  # The observer has just woken up.
    audit.check(counter.add("ann", 340), ["ann"], {"ann": 445}, 30_100.0, Delay(DELAY_S, 60))
    assert not audit.excesses


@pytest.mark.parametrize("victim", ["eve", "ann"])
def test_a_jump_is_noticed_with_the_last_count_that_was_explained(victim: str) -> None:
    swarm = Swarm({"ann": 10.0, "eve": 10.0})
    for step in range(200):
        swarm.advance(["ann", "eve"], false={victim: 50_000 * (step == 100)})
    assert swarm.audit.excesses == {victim: Excess(20_000, 70_200)}


def test_a_slow_inflation_is_traced_back_to_its_beginning() -> None:
    swarm = Swarm({"ann": 10.0, "eve": 10.0})
    for step in range(400):
        swarm.advance(["ann", "eve"], false={"eve": 200 * (step >= 100)})
    assert {name: each.clean_work for name, each in swarm.audit.excesses.items()} == {"eve": 20_000}


def test_a_member_with_a_new_gpu_is_cleared_once_it_has_reported_its_speed() -> None:
    swarm = Swarm({"ann": 1.0, "ben": 1.0})
    swarm.advance(["ann", "ben"])
    swarm.advance(["ann", "ben"], false={"ben": 20_000})
    assert swarm.audit.excesses
    swarm.reported_speeds["ben"] = 1000.0
    swarm.advance(["ann", "ben"])
    assert not swarm.audit.excesses
