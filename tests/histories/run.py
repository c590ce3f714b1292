"""Carries out a plan on the virtual clock."""

import asyncio
import gc
import math
import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

from peer.simulation.virtual_runtime import VirtualLoop, run_virtual
from tests.histories.faults import Fault, amend
from tests.histories.generate import Plan
from tests.histories.history import History
from tests.histories.intruder import DAY_S
from tests.histories.shadow import ShadowTracers
from tests.histories.world import Machine, World, system_hooks

ENDING_S = 900.0
"""Time that the peers have to finish once the faults are over, in addition to the time for training."""

GOSSIP_S = 65.0
"""Time in which an amendment reaches every peer that is online."""

EXIT_S = 120.0
"""Time that a peer has to exit once it has been asked to."""

_MEMORY_DISK = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None


def run_history(plan: Plan) -> History:
    """Carry out a plan, and return what has been observed. The result depends only on the plan."""
    history = History(plan)
    with tempfile.TemporaryDirectory(prefix="history-", dir=_MEMORY_DISK) as folder, system_hooks(), _own_garbage():
        try:
            run_virtual(_run(history, Path(folder)), plan.seed)
        except Exception as error:  # noqa: BLE001  an invariant reports it together with the seed
            if error not in history.errors:
                history.errors.append(error)
    return history


async def _run(history: History, folder: Path) -> None:
    loop = asyncio.get_running_loop()
    assert isinstance(loop, VirtualLoop)
    history.errors = loop.errors
    plan = history.plan
    world = World(history, folder, ShadowTracers(plan) if plan.is_honest else None)
    honest = [each for each in world.machines if not each.is_intruder]
    last_s = max(
        [0.0, *(each.start_s for each in (*plan.peers, *plan.auxiliaries)), *(each.at_s for each in plan.faults)]
    )
    with suppress(TimeoutError):
        async with asyncio.timeout(last_s + ENDING_S + DAY_S * (not plan.is_honest)), asyncio.TaskGroup() as tasks:
            for machine in honest:
                loop.call_at(machine.plan.start_s, machine.start)
            for fault in plan.faults:
                tasks.create_task(_inject(world, fault))
            await asyncio.sleep(last_s + 0.01)
    await _finish(world)
    is_broken = any(+machine.conditions for machine in world.machines)
    is_broken |= not any(life.logged("start") for life in history.lives)
    history.can_agree = not (is_broken or plan.has_other_bases or history.unfinished or history.has_lost_its_model)
    if history.can_agree and not all(machine.lives[-1].is_one_model for machine in world.trainers):
        history.reunion_s = history.now_s
        history.note("all", "fault", "the peers are started again, and serve the model")
        for machine in honest:
            machine.plan = replace(machine.plan, serve=True, max_steps=None)
            machine.start()
        await _finish(world)
        if plan.has_organizer and any(history.has_kept_more_work(each.lives[-1]) for each in world.trainers):
            await _extend(world, honest)
    history.leftovers += [f"thread {thread.name}" for thread in loop.threads]
    history.leftovers += [f"task {task.get_coro()}" for task in asyncio.all_tasks() - {asyncio.current_task()}]


async def _extend(world: World, machines: list[Machine]) -> None:
    """Follow the advice of a peer that has more work than the final model."""
    round = max(record["round"] for life in world.history.lives for _, record in life.logged("stop"))
    amend(world, lambda draft: replace(draft, rounds=round + 1, tokens=None, decay=None))
    for machine in machines:
        machine.start()
    await _finish(world)


async def _finish(world: World) -> None:
    """Wait until all peers have exited or are serving, and stop them."""
    history = world.history
    plan = world.plan
    rounds = max([plan.run.rounds, *(each.last_round(plan.run.rounds) for _, each in history.amendments)])
    with suppress(TimeoutError):
        async with asyncio.timeout(2 * rounds * plan.round_s + ENDING_S):
            await _wait_until_finished(world)
            if (history.amendments or history.reunion_s < math.inf or plan.auxiliaries) and any(
                each.process for each in world.machines
            ):
                await asyncio.sleep(GOSSIP_S)
                await _wait_until_finished(world)
    history.unfinished += [each.lives[-1].name for each in world.machines if not _has_finished(each)]
    for machine in world.machines:
        if machine.process is not None:
            machine.process.stop()
    await asyncio.wait([process.script for process in world.processes], timeout=EXIT_S)
    await asyncio.sleep(1.0)


async def _inject(world: World, fault: Fault) -> None:
    history = world.history
    name = world.machines[fault.peer].plan.name
    await asyncio.sleep(fault.at_s)
    history.note(name, "fault", f"begins: {fault}")
    history.faults[fault] = float("inf")
    await fault.inject(world)
    history.faults[fault] = history.now_s
    if 0 < fault.duration_s < float("inf"):
        history.note(name, "fault", f"ends: {type(fault).__name__}")


async def _wait_until_finished(world: World) -> None:
    while not all(map(_has_finished, world.machines)):
        world.changed.clear()
        await world.changed.wait()


def _awaits_absent_swarm(machine: Machine) -> bool:
    """Return whether a peer is waiting for a model that no running peer has trained or serves."""
    others = [each.process for each in machine.world.trainers if each.process is not None]
    return machine.home.joined.exists() and not any(
        each.life.progress or each.machine.is_serving or not each.machine.home.joined.exists() for each in others
    )


def _has_finished(machine: Machine) -> bool:
    process = machine.process
    return process is None or machine.is_auxiliary or _awaits_absent_swarm(machine) or machine.is_serving


@contextmanager
def _own_garbage() -> Iterator[None]:
    """Collect the garbage of a block, and no older objects. asyncio reports a task's unseen exception only then."""
    gc.freeze()
    try:
        yield
        gc.collect()
    finally:
        gc.unfreeze()
