"""The organizer's clock corrects a run's signed start, and nothing that a member reports does."""

import asyncio
from pathlib import Path

import pytest

import peer
from peer.simulation.virtual_runtime import EPOCH_S, VirtualProcess
from peer.system import runtime
from tests.support.false_claims import claim
from tests.support.memory_swarm import MemorySwarm
from tests.support.script import Script

pytestmark = pytest.mark.virtual

RUN = peer.Run("timed", rounds=100_000, round_seconds=5)


class Clock:
    """How far the system clock of some processes is ahead."""

    def __init__(self, error_s: float) -> None:
        self.error_s = error_s

    def install(self, process: VirtualProcess) -> VirtualProcess:
        process.time = lambda: VirtualProcess.time(process) + self.error_s  # type: ignore[method-assign]
        return process


def create_swarm(folder: Path, clock: Clock) -> MemorySwarm:
    swarm = MemorySwarm(folder, clock.install(VirtualProcess("ann")).context.run(peer.create_run, RUN, folder / "ann"))
    swarm.hub.now = lambda: EPOCH_S + runtime.uptime()
    return swarm


def start_organizer(swarm: MemorySwarm, clock: Clock) -> Script:
    script = Script(swarm, "ann")
    clock.install(script.process)
    return script


def signed_start_s(swarm: MemorySwarm) -> float:
    return float(swarm.run.start_s(swarm.members("ann").amendment) - EPOCH_S)


async def assert_newcomer_joins(swarm: MemorySwarm, ann: Script) -> None:
    ben = Script(swarm, "ben", link=str(swarm.run.link()))
    await ben.until(lambda: ben.events("exchange"))
    assert ben.events("start")[0]["how"] == "caught-up" and not ann.events("amendment")
    await swarm.stop()


@pytest.mark.parametrize("error_s", [45.0, 86_400.0])
async def test_a_clock_that_stays_ahead_is_corrected_once_and_before_the_first_round(
    tmp_path: Path, error_s: float
) -> None:
    clock = Clock(error_s)
    swarm = create_swarm(tmp_path, clock)
    for rounds in (1, 20):
        ann = start_organizer(swarm, clock)
        await ann.reach(rounds)
        assert signed_start_s(swarm) == pytest.approx(0, abs=2)
        if rounds == 1:
            await ann.stop()
    await assert_newcomer_joins(swarm, ann)


@pytest.mark.parametrize("is_running", [True, False])
async def test_the_start_follows_when_the_clock_of_the_whole_swarm_is_set_back(
    tmp_path: Path, is_running: bool
) -> None:
    clock = Clock(300.0)
    swarm = create_swarm(tmp_path, clock)
    swarm.hub.now = lambda: EPOCH_S + runtime.uptime() + clock.error_s
    ann = start_organizer(swarm, clock)
    await ann.reach(70)
    assert signed_start_s(swarm) == pytest.approx(300, abs=2)
    if not is_running:
        await ann.stop()
    clock.error_s = 0.0
    swarm.hub.records.clear()
    if not is_running:
        await asyncio.sleep(60)
        ann = start_organizer(swarm, clock)
    await ann.reach(75)
    assert -300 <= signed_start_s(swarm) <= 2
    await assert_newcomer_joins(swarm, ann)


@pytest.mark.slow
async def test_a_member_that_always_claims_the_last_possible_round_does_not_move_the_start(tmp_path: Path) -> None:
    swarm = create_swarm(tmp_path, Clock(0.0))
    ann = Script(swarm, "ann")
    eve = Script(swarm, "eve", link=str(swarm.run.link()))
    await eve.reach(2)
    liar = swarm.node("eve").replica
    while runtime.uptime() < 400:
        seconds = runtime.uptime() - signed_start_s(swarm)
        last = int(1.05 * (seconds + 10) / 5) + RUN.exchange.max_lag + 1
        await swarm.between_steps("eve", lambda state, last=last: claim(liar, last, state.tokens + 100))  # type: ignore[misc]
        await asyncio.sleep(10)
    assert any(each["replaced"] for each in ann.events("state-decision"))
    assert signed_start_s(swarm) == pytest.approx(0, abs=2) and ann.round < 100
    await swarm.stop()
