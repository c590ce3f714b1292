"""A node passes through the documented phases, and loses no step however it is stopped and whichever task fails."""

from __future__ import annotations

import asyncio
import logging
import math
import re
import threading
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from itertools import product
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.testing import assert_close

import peer
from peer.monitoring.events import EventRecord
from peer.monitoring.status import read_status
from peer.net.base import Member, Serve
from peer.simulation.memory_network import MemoryHub, MemoryNetwork
from peer.storage import checkpoint
from peer.storage.home import Home
from peer.swarm import activity, gate, watchdog
from peer.swarm.life_cycle import LifeCycle, Phase, Trigger
from tests.support.markdown import rows
from tests.support.small_cnn import batch_loss, small_cnn

DEADLINE_S = 120.0
RUN = peer.Run("phases", rounds=2, inner_steps=3)
ALL_STEPS = 6
UNTIL_THE_END = 1000
JOINED = "connecting loading joining active"

# ---------------------------------------------------------------- the table


def documented_transitions() -> dict[tuple[str, str], str]:
    return {
        (phase.strip("`"), trigger.strip()): after
        for phase, _, cell in rows("concepts.md", "Life cycle of a peer")
        for triggers, after in re.findall(r"([\w ,]+) → `(\w+)`", cell)
        for trigger in triggers.split(",")
    }


def test_exactly_the_documented_transitions_are_legal() -> None:
    documented = documented_transitions()
    legal = {}
    for phase, trigger in product(Phase, Trigger):
        life = LifeCycle()
        life.phase = phase
        if (phase.value, trigger.value) in documented:
            life.advance(trigger)
            legal[phase.value, trigger.value] = life.phase.value
        else:
            with pytest.raises(RuntimeError):
                life.advance(trigger)
            assert life.phase is phase and life.cause is None
    assert legal == documented


# ---------------------------------------------------------------- a node


class HeldNetwork(MemoryNetwork):
    """A network whose calls block for as long as `is_held` returns True."""

    def __init__(self, hub: MemoryHub, is_held: Callable[[], bool]) -> None:
        super().__init__(hub, "ann")
        self.is_blocking = False
        self._is_held = is_held

    async def _pass(self) -> None:
        while self._is_held():
            self.is_blocking = True
            await asyncio.sleep(0.001)

    async def start(self, serve: Serve) -> None:
        await self._pass()
        await super().start(serve)

    async def members(self, run_id: str, everyone: bool = False) -> list[Member]:
        await self._pass()
        return await super().members(run_id, everyone)

    async def withdraw(self, member: Member) -> None:
        await self._pass()
        await super().withdraw(member)

    async def close(self) -> None:
        await self._pass()
        await super().close()


class Script(logging.Handler):
    """A user's training script, which takes a given number of steps and then polls until the peer has left.

    Attributes:
        steps: The number of steps to take, or None if the optimizer is not to be created yet.
        held_in: The phase in which the network blocks.
        phases: The phases that the node has entered.
    """

    def __init__(self, folder: Path, steps: int | None, held_in: str = "", **settings: Any) -> None:
        super().__init__(logging.DEBUG)
        self.steps = steps
        self.held_in = held_in
        self.home = Home(folder)
        self.home.create()
        self.hub = MemoryHub()
        self.network = HeldNetwork(self.hub, lambda: self.phase == self.held_in)
        self.records: list[EventRecord] = []
        self.swarm = peer.Swarm(RUN, self.home, network=self.network, on_event=self.records.append, **settings)
        self.model = small_cnn()
        self.eval_fn: Callable[[], float] | None = None
        self.phases: list[str] = []
        self.taken = 0
        self._task: asyncio.Task[None] | None = None

    def emit(self, record: logging.LogRecord) -> None:
        self.phases += re.findall(r"entering the phase '(\w+)'", record.getMessage())

    @property
    def phase(self) -> str:
        return self.phases[-1] if self.phases else "waiting"

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Run the script during the block, wait for its end, and check that it has left nothing behind."""
        logger = logging.getLogger("peer")
        logger.setLevel(logging.DEBUG)
        logger.addHandler(self)
        before = asyncio.all_tasks()
        self._task = asyncio.create_task(self._run())
        try:
            async with asyncio.timeout(DEADLINE_S):
                yield
                await asyncio.wait({self._task})
        finally:
            self.held_in = ""
            self.swarm.stop()
            await asyncio.wait({self._task}, timeout=DEADLINE_S)
            logger.removeHandler(self)
        assert asyncio.all_tasks() == before
        assert not self.home.is_running and not self.hub.up
        record = self.hub.records.get((self.swarm.run.run_id, "ann"))
        assert record is None or not record.addresses
        assert self.records[-1]["event"] == "stop"
        await self._task

    async def until(self, condition: Callable[[], object]) -> None:
        while not condition():
            assert self._task is not None and not self._task.done(), self._task
            await asyncio.sleep(0.001)

    async def _run(self) -> None:
        async with self.swarm:
            while self.steps is None:
                if self.swarm.node.has_left:
                    return
                await asyncio.sleep(0.001)
            inner = torch.optim.AdamW(self.model.parameters())
            opt = await asyncio.to_thread(peer.Optimizer, self.swarm, self.model, inner, eval_fn=self.eval_fn)
            while not opt.finished:
                await asyncio.to_thread(self._step if self.taken < self.steps else peer.Optimizer.poll, opt)
                await asyncio.sleep(0.001)

    def _step(self, opt: peer.Optimizer) -> None:
        take_step(self.model, opt, self.taken)
        self.taken += 1

    def check_checkpoint(self, steps: int) -> None:
        """Compare the latest checkpoint with a plain training loop."""
        loaded = checkpoint.load(self.home.path, self.swarm.run.run_id)
        if not steps:
            assert loaded is None
            return
        model = small_cnn()
        plain = torch.optim.AdamW(model.parameters())
        for step in range(steps):
            take_step(model, plain, step)
        assert loaded is not None and loaded.state.step == steps
        assert_close(loaded.state.weights, {name: model.state_dict()[name] for name in loaded.state.weights})


def take_step(model: torch.nn.Module, opt: torch.optim.Optimizer, step: int) -> None:
    opt.zero_grad()
    torch.autograd.backward(batch_loss(model, step))
    opt.step()


@pytest.fixture(autouse=True)
def frequent_checks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watchdog, "TICK_S", 0.01)
    monkeypatch.setattr(gate, "CHECK_S", 0.01)


@pytest.mark.parametrize(("rounds", "steps", "is_run_over"), [(None, ALL_STEPS, True), (1, 3, False)])
async def test_a_peer_leaves_by_itself_after_its_last_round(
    tmp_path: Path, rounds: int | None, steps: int, is_run_over: bool
) -> None:
    script = Script(tmp_path, ALL_STEPS, rounds=rounds)
    async with script.running():
        pass
    assert script.phases == f"{JOINED} leaving syncing stopping stopped".split()
    assert (script.records[-1]["reason"], script.swarm.is_run_over) == ("finished", is_run_over)
    script.check_checkpoint(steps)


@pytest.mark.parametrize(("organize", "phases"), [(False, "restoring"), (True, "connecting loading joining")])
async def test_a_finished_run_is_resumed_online_only_if_it_may_have_been_extended(
    tmp_path: Path, organize: bool, phases: str
) -> None:
    first = Script(tmp_path, ALL_STEPS, organize=organize)
    second = Script(tmp_path, ALL_STEPS, organize=organize)
    for script in (first, second):
        async with script.running():
            pass
    assert second.phases == f"{phases} stopping stopped".split()
    assert second.swarm.is_run_over and second.records[-1]["reason"] == "finished"
    assert_close(second.model.state_dict(), first.model.state_dict())


async def test_a_pause_saves_and_training_continues_afterwards(tmp_path: Path) -> None:
    script = Script(tmp_path, 2)
    async with script.running():
        await script.until(lambda: script.taken == 2)
        script.home.pause()
        await script.until(lambda: script.phase == "paused")
        script.check_checkpoint(2)
        script.steps = UNTIL_THE_END
        script.home.resume()
    assert script.phases == f"{JOINED} leaving syncing paused active leaving syncing stopping stopped".split()
    assert script.swarm.is_run_over


async def test_non_finite_weights_are_replaced_outside_of_the_active_phase(tmp_path: Path) -> None:
    script = Script(tmp_path, 2)
    async with script.running():
        await script.until(lambda: script.taken == 2)
        script.model.get_parameter("4.weight").detach().fill_(math.nan)
        script.steps = UNTIL_THE_END
    assert script.phases == f"{JOINED} leaving syncing active leaving syncing stopping stopped".split()
    assert all(each.isfinite().all() for each in script.model.parameters())


# ---------------------------------------------------------------- a stop request in every phase


async def test_stop_while_waiting(tmp_path: Path) -> None:
    script = Script(tmp_path, ALL_STEPS)
    script.home.pause()
    async with script.running():
        await script.until(lambda: script.records)
        script.swarm.stop()
    assert script.phases == ["stopping", "stopped"]
    assert [each.get("reason") for each in script.records] == ["paused", "signal"]


async def test_stop_while_restoring(tmp_path: Path) -> None:
    async with Script(tmp_path, ALL_STEPS, organize=False).running():
        pass
    script = Script(tmp_path, None, organize=False)
    async with script.running():
        await script.until(lambda: script.phase == "restoring")
        script.swarm.stop()
    assert script.phases == ["restoring", "stopping", "stopped"]
    assert script.swarm.is_run_over
    script.check_checkpoint(ALL_STEPS)


@pytest.mark.parametrize(
    ("phase", "steps", "phases"),
    [
        ("loading", None, "connecting loading"),
        ("active", 2, f"{JOINED} leaving syncing"),
        ("paused", 2, f"{JOINED} leaving syncing paused"),
    ],
)
async def test_stop_while_idle(tmp_path: Path, phase: str, steps: int | None, phases: str) -> None:
    script = Script(tmp_path, steps)
    async with script.running():
        await script.until(lambda: script.taken == (steps or 0))
        if phase == "paused":
            script.home.pause()
        await script.until(lambda: script.phase == phase)
        script.swarm.stop()
    assert script.phases == f"{phases} stopping stopped".split()
    assert script.records[-1]["reason"] == "signal" and not script.swarm.is_run_over
    script.check_checkpoint(steps or 0)


@pytest.mark.parametrize(
    ("phase", "is_interrupted", "phases", "reason", "saved_steps"),
    [
        ("connecting", True, "connecting", "signal", 0),
        ("joining", False, "connecting loading joining", "signal", 0),
        ("leaving", False, f"{JOINED} leaving syncing", "finished", ALL_STEPS),
        ("syncing", True, f"{JOINED} leaving syncing", "finished", ALL_STEPS),
        ("stopping", False, f"{JOINED} leaving syncing", "finished", ALL_STEPS),
    ],
)
async def test_stop_while_the_network_is_busy(
    tmp_path: Path, phase: str, is_interrupted: bool, phases: str, reason: str, saved_steps: int
) -> None:
    """If `is_interrupted` is True, the peer must stop even though the network never responds."""
    script = Script(tmp_path, ALL_STEPS, held_in=phase)
    async with script.running():
        await script.until(lambda: script.network.is_blocking)
        script.swarm.stop()
        await script.swarm.wait_stopping()
        if is_interrupted:
            await script.until(lambda: script.phase == "stopped")
        script.held_in = ""
    script.swarm.stop()  # Stopping a stopped peer has no effect.
    assert script.phases == f"{phases} stopping stopped".split()
    assert script.records[-1]["reason"] == reason
    script.check_checkpoint(saved_steps)


# ---------------------------------------------------------------- tasks

CONTROL_TASKS = ("supervise_training", "StateServer.run", "ActivePeriod._follow_swarm", "ActivePeriod._observe_swarm")
EXCHANGE_TASKS = ("Averager.run", "MemberList.run")
BACKGROUND_TASKS = ("Watchdog.run", "ActivityReporter.run", "AmendmentStore.follow", "watch_for_duplicates")


class Injected(Exception):
    """The error with which a task fails."""


@pytest.mark.parametrize("name", [*CONTROL_TASKS, *EXCHANGE_TASKS, *BACKGROUND_TASKS])
async def test_a_failed_task_ends_the_peer_with_its_error_after_saving(tmp_path: Path, name: str) -> None:
    fails = asyncio.Event()
    wrapped = []

    async def fail_later(work: Coroutine[Any, Any, Any]) -> None:
        await gate.run_until(fails, work)
        raise Injected

    def create_task(loop: asyncio.AbstractEventLoop, work: Any, **options: Any) -> asyncio.Task[Any]:
        if getattr(work, "__qualname__", "") == name and work not in wrapped:
            wrapped.append(work)
            work = fail_later(work)
        return asyncio.Task(work, loop=loop, **options)

    asyncio.get_running_loop().set_task_factory(create_task)
    script = Script(tmp_path, 2)
    with pytest.raises(Injected):  # noqa: PT012
        async with script.running():
            await script.until(lambda: script.taken == 2)
            assert wrapped
            fails.set()
    leaving = "leaving syncing" if name in BACKGROUND_TASKS else "leaving"
    assert script.phases == f"{JOINED} {leaving} stopping stopped".split()
    assert script.records[-1]["reason"] == "error"
    script.check_checkpoint(2)


@pytest.mark.parametrize(
    ("phase", "saved_steps"),
    [("connecting", 0), ("joining", 0), ("syncing", ALL_STEPS), ("paused", 2)],
)
async def test_a_network_error_ends_the_peer_in_any_phase(tmp_path: Path, phase: str, saved_steps: int) -> None:
    script = Script(tmp_path, saved_steps)

    def fail() -> bool:
        task: Any = asyncio.current_task()
        is_periodic = task.get_coro().__qualname__ in ("AmendmentStore.synchronize", "watch_for_duplicates")
        if script.phase == phase and not is_periodic:
            raise Injected
        return False

    script.network._is_held = fail
    with pytest.raises(Injected):  # noqa: PT012
        async with script.running():
            if phase == "paused":
                await script.until(lambda: script.taken == saved_steps)
                script.home.pause()
                await script.until(lambda: script.phase == "paused")
                script.home.resume()
    assert script.phases[-3:] == [phase, "stopping", "stopped"]
    assert script.records[-1]["reason"] == "error"
    script.check_checkpoint(saved_steps)


async def test_tasks_end_in_the_order_of_the_shutdown(tmp_path: Path) -> None:
    script = Script(tmp_path, 2)
    ended = []

    def create_task(loop: asyncio.AbstractEventLoop, work: Any, **options: Any) -> asyncio.Task[Any]:
        task = asyncio.Task(work, loop=loop, **options)
        task.add_done_callback(lambda _: ended.append((getattr(work, "__qualname__", ""), bool(script.hub.up))))
        return task

    asyncio.get_running_loop().set_task_factory(create_task)
    async with script.running():
        await script.until(lambda: script.taken == 2)
        script.swarm.stop()
    stages = (CONTROL_TASKS, EXCHANGE_TASKS, ("MemberList.withdraw",), BACKGROUND_TASKS)
    found = [(number, is_online) for name, is_online in ended for number, each in enumerate(stages) if name in each]
    assert found == [(number, True) for number, each in enumerate(stages) for _ in each]


# ---------------------------------------------------------------- status


async def test_status_shows_a_hang_while_starting_and_while_finishing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(activity, "CHECK_S", 0.01)
    monkeypatch.setattr(activity, "LONG_JOB_S", 0.2)
    monkeypatch.setattr(activity, "STALL_STEPS", 0)
    released = threading.Event()
    script = Script(tmp_path, None, held_in="joining")

    def hang_after_the_last_round() -> float:
        if sum(each["event"] == "round" for each in script.records) == RUN.rounds:
            released.wait(DEADLINE_S)
        return 1.0

    async def wait_for_state(state: str) -> None:
        await script.until(lambda: script.records and read_status(script.home).state == state)

    script.eval_fn = hang_after_the_last_round
    async with script.running():
        await wait_for_state("stalled")  # The model is never loaded.
        script.steps = ALL_STEPS
        await wait_for_state("starting")  # The training thread is waiting for the network.
        script.held_in = ""
        await script.until(lambda: any(each.get("phase") == "finishing" for each in script.records))
        await wait_for_state("stalled")
        released.set()
    assert script.swarm.is_run_over
