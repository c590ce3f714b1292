"""A node passes through the documented phases, and loses no step however it is stopped and whichever task fails."""

import asyncio
import math
from collections.abc import Callable, Collection, Coroutine
from itertools import groupby
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.testing import assert_close

import peer
from peer.monitoring.status import read_status
from peer.net.base import Member, Serve
from peer.net.memory_network import MemoryHub, MemoryNetwork
from peer.node.phase import Phase
from peer.replica.checkpoints import checkpoint, checkpoint_list
from peer.system import runtime
from peer.system.tasks import run_until
from tests.support.markdown import rows
from tests.support.memory_swarm import MemorySwarm
from tests.support.script import Script, take_step
from tests.support.small_cnn import batch_loss, small_cnn

pytestmark = pytest.mark.virtual

RUN = peer.Run("phases", rounds=2, inner_steps=3)
ALL_STEPS = 6
LONG_RUN = peer.Run("long", rounds=20, round_seconds=10, exchange=peer.ExchangeConfig(per_round=4))


class Injected(Exception):
    """The error with which a task fails."""


class HeldNetwork(MemoryNetwork):
    """A network whose calls block for as long as `is_held` returns True."""

    def __init__(self, hub: MemoryHub, name: str) -> None:
        super().__init__(hub, name)
        self.hub = hub
        self.is_held: Callable[[str], bool] = lambda call: False
        self.is_blocking = False

    async def _pass(self, call: str) -> None:
        while self.is_held(call):
            self.is_blocking = True
            await asyncio.sleep(0.1)

    async def start(self, serve: Serve) -> None:
        await self._pass("start")
        await super().start(serve)

    async def members(self, run_id: str, everyone: bool = False, including: Collection[str] = ()) -> list[Member]:
        await self._pass("members")
        return await super().members(run_id, everyone, including)

    async def withdraw(self, member: Member) -> None:
        await self._pass("withdraw")
        await super().withdraw(member)

    async def close(self) -> None:
        await self._pass("close")
        await super().close()


class LoneScript(Script):
    """A script without other peers that takes `allowed_steps` steps, and then polls."""

    network: HeldNetwork

    def __init__(self, folder: Path, allowed_steps: float = math.inf, **settings: Any) -> None:
        super().__init__(MemorySwarm(folder, RUN, HeldNetwork), "ann", **{"organize": True, **settings})
        self.allowed_steps = allowed_steps
        self.may_step = lambda: self.steps < self.allowed_steps
        self.polls = True

    @property
    def phases(self) -> str:
        names = [each.get("phase", "paused") for each in self.records if each["event"] in ("activity", "pause")]
        return " ".join(name for name, _ in groupby(names))

    async def check_end(self, reason: str, verdict: str, steps: int) -> None:
        """Check that the script has left nothing behind but the checkpoint of a plain loop with `steps` steps."""
        await asyncio.wait([self.result])
        assert asyncio.all_tasks() == {asyncio.current_task()} and not self.process.loop.threads
        assert not self.home.is_running and not self.network.hub.up
        record = self.network.hub.records.get((self.swarm.run.run_id, "ann"))
        assert record is None or not record.addresses
        assert (self.records[-1]["reason"], self.records[-1]["verdict"]) == (reason, verdict)
        loaded = checkpoint.load(self.home.path, self.swarm.run.run_id)
        if not steps:
            assert loaded is None
            return
        model = small_cnn()
        plain = torch.optim.AdamW(model.parameters(), lr=self.lr)
        for step in range(steps):
            take_step(model, plain, batch_loss(model, self.seed + step))
        assert loaded is not None and loaded.state.step == steps
        assert_close(loaded.state.weights, {name: model.state_dict()[name] for name in loaded.state.weights})


def test_the_phases_are_documented() -> None:
    assert [row[0].strip("`") for row in rows("concepts.md", "Life cycle of a peer")] == list(Phase)


async def test_a_peer_leaves_by_itself_after_the_last_round(tmp_path: Path) -> None:
    script = LoneScript(tmp_path)
    await script.check_end("finished", "one-model", ALL_STEPS)
    assert script.phases == "starting training finishing leaving"
    assert await script.result and script.swarm.has_run_ended


async def test_a_peer_leaves_after_the_rounds_that_it_was_asked_to_train(tmp_path: Path) -> None:
    script = LoneScript(tmp_path, rounds=1)
    await script.check_end("finished", "unfinished", 3)
    assert script.phases == "starting training leaving"
    assert not await script.result and not script.swarm.has_run_ended


@pytest.mark.parametrize("organize", [False, True])
async def test_a_finished_run_is_reopened_with_its_model_and_its_verdict(tmp_path: Path, organize: bool) -> None:
    first = LoneScript(tmp_path, organize=organize)
    await first.result
    second = LoneScript(tmp_path, organize=organize)
    await second.check_end("finished", "one-model", ALL_STEPS)
    assert second.phases == "starting" and second.swarm.has_run_ended
    assert_close(second.model.state_dict(), first.model.state_dict())


async def test_a_pause_saves_and_training_continues_afterwards(tmp_path: Path) -> None:
    script = LoneScript(tmp_path, 2)
    await script.until(lambda: script.steps == 2)
    script.home.pause()
    await script.until(lambda: script.phase == "paused")
    assert checkpoint_list.select(script.home.path, "latest").step == 2
    script.allowed_steps = math.inf
    script.home.resume()
    assert await script.result
    assert script.phases == "starting training leaving paused syncing training finishing leaving"


async def test_non_finite_weights_are_replaced_while_the_peer_is_out_of_the_swarm(tmp_path: Path) -> None:
    script = LoneScript(tmp_path)
    await script.until(lambda: script.steps == 2)
    script.model.get_parameter("4.weight").detach().fill_(math.nan)
    await script.result
    assert script.phases == "starting training leaving syncing training finishing leaving"
    assert script.weights.isfinite().all()


# ---------------------------------------------------------------- a stop request in every phase


async def test_stop_before_the_peer_is_available(tmp_path: Path) -> None:
    script = LoneScript(tmp_path)
    script.home.pause()
    await script.until(lambda: script.records)
    script.swarm.stop()
    await script.check_end("signal", "unfinished", 0)


async def test_stop_while_the_model_is_loading_gives_the_script_its_checkpoint(tmp_path: Path) -> None:
    first = LoneScript(tmp_path, rounds=1)
    await first.result
    script = LoneScript(tmp_path)
    script.may_load = lambda: False
    await asyncio.sleep(10)
    script.swarm.stop()
    await script.check_end("signal", "unfinished", 3)
    assert_close(script.weights, first.weights)


@pytest.mark.parametrize("phase", ["training", "paused"])
async def test_stop_in_the_middle_of_a_round(tmp_path: Path, phase: str) -> None:
    script = LoneScript(tmp_path, 2)
    await script.until(lambda: script.steps == 2)
    if phase == "paused":
        script.home.pause()
    await script.until(lambda: script.phase == phase)
    script.swarm.stop()
    await script.check_end("signal", "unfinished", 2)


@pytest.mark.parametrize(
    ("call", "phase", "is_interrupted", "end"),
    [
        ("start", "starting", True, ("signal", "unfinished", 0)),
        ("members", "starting", True, ("signal", "unfinished", 0)),
        ("members", "finishing", True, ("signal", "unconfirmed", ALL_STEPS)),
        ("withdraw", "leaving", False, ("finished", "one-model", ALL_STEPS)),
        ("close", "leaving", False, ("finished", "one-model", ALL_STEPS)),
    ],
)
async def test_stop_while_the_network_is_busy(
    tmp_path: Path, call: str, phase: str, is_interrupted: bool, end: tuple[str, str, int]
) -> None:
    """If `is_interrupted` is True, the peer must stop even though the network never responds."""
    script = LoneScript(tmp_path)
    script.network.is_held = lambda each: (each, script.phase) == (call, phase)
    await script.until(lambda: script.network.is_blocking)
    script.swarm.stop()
    await asyncio.sleep(5)
    assert script.result.done() == is_interrupted
    script.network.is_held = lambda each: False
    await script.check_end(*end)
    script.swarm.stop()  # Stopping a stopped peer has no effect.


# ---------------------------------------------------------------- failures


TASKS = (
    "LifeCycle._watch",
    "LifeCycle._follow_amendments",
    "LifeCycle._follow_swarm",
    "MemberList.run",
    "StateServer.run",
    "Averager.run",
    "SwarmObserver.run",
)


@pytest.mark.parametrize("name", TASKS)
async def test_a_failed_task_ends_the_peer_with_its_error_after_saving(tmp_path: Path, name: str) -> None:
    loop = asyncio.get_running_loop()
    create_task: Any = loop.get_task_factory()
    fails = asyncio.Event()
    wrapped: list[object] = []

    async def fail_later(work: Coroutine[Any, Any, Any]) -> None:
        await run_until(fails, work)
        raise Injected

    def create_failing_task(loop: asyncio.AbstractEventLoop, work: Any, **options: Any) -> Any:
        if getattr(work, "__qualname__", "") == name and not wrapped:
            wrapped.append(work)
            work = fail_later(work)
        return create_task(loop, work, **options)

    loop.set_task_factory(create_failing_task)
    script = LoneScript(tmp_path, 2)
    await script.until(lambda: script.steps == 2)
    assert wrapped
    fails.set()
    await script.check_end("error", "unfinished", 2)
    assert isinstance(script.result.exception(), Injected)


@pytest.mark.parametrize(
    ("phase", "verdict", "steps"),
    [("starting", "unfinished", 0), ("syncing", "unfinished", 2), ("finishing", "unconfirmed", ALL_STEPS)],
)
async def test_a_network_error_ends_the_peer_in_any_phase(tmp_path: Path, phase: str, verdict: str, steps: int) -> None:
    script = LoneScript(tmp_path, steps)

    def fail(call: str) -> bool:
        if (call, script.phase) == ("members", phase):
            raise Injected
        return False

    script.network.is_held = fail
    if phase == "syncing":
        await script.until(lambda: script.steps == steps)
        script.home.pause()
        await script.until(lambda: script.phase == "paused")
        script.home.resume()
    await script.check_end("error", verdict, steps)
    assert isinstance(script.result.exception(), Injected)


@pytest.mark.parametrize(
    ("error", "is_unexpected"),
    [
        (Injected("in the codec"), True),
        pytest.param(RuntimeError("cuFFT error: CUFFT_INTERNAL_ERROR"), False, marks=pytest.mark.slow),
    ],
)
@pytest.mark.slow
async def test_a_peer_says_why_its_exchanges_fail_and_recovers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: Exception, is_unexpected: bool
) -> None:
    fft = torch.fft.fft

    def fail_on_ann(*arguments: Any, **options: Any) -> Any:
        if runtime.current() is ann.process and ann.round < 8:
            raise error
        return fft(*arguments, **options)

    monkeypatch.setattr(torch.fft, "fft", fail_on_ann)
    swarm = MemorySwarm(tmp_path, LONG_RUN)
    ann, ben = (Script(swarm, name) for name in ("ann", "ben"))
    for script in (ann, ben):
        script.model = torch.nn.Linear(32, 64)
        script.loss_of = lambda model, step: (model(torch.randn(4, 32)) - 1).square().mean()
    ben.model.load_state_dict(ann.model.state_dict())
    assert all(await asyncio.gather(ann.result, ben.result))
    assert [str(error) in each["detail"] for each in ann.alarms("error")] == [True] * is_unexpected
    for script in (ann, ben):
        raised, cleared = script.alarms("no-exchanges")
        assert raised["on"] and not cleared["on"]
        assert ("exception" if is_unexpected else "out of memory") in raised["detail"]


@pytest.mark.slow
async def test_peers_that_see_but_cannot_reach_each_other_say_so(tmp_path: Path) -> None:
    class Unreachable(MemoryNetwork):
        @property
        def addresses(self) -> tuple[str, ...]:
            return ("nowhere:1",)

    swarm = MemorySwarm(tmp_path, LONG_RUN, Unreachable)
    scripts = [Script(swarm, name) for name in ("ann", "ben")]
    assert not any(await asyncio.gather(*(each.result for each in scripts)))
    assert all("nowhere" in each.alarms("no-exchanges")[0]["detail"] for each in scripts)


@pytest.mark.parametrize("steps", [0, 5])
@pytest.mark.slow
async def test_a_peer_whose_loop_hangs_says_so(tmp_path: Path, steps: int) -> None:
    swarm = MemorySwarm(tmp_path, peer.Run("endless", rounds=1000, round_seconds=30))  # A first step may take 10 min.
    ann, ben = (Script(swarm, name) for name in ("ann", "ben"))
    ann.may_step = lambda: ann.steps < steps
    ben.may_step = lambda: int(runtime.uptime()) % 8 == 0
    await ann.until(lambda: ann.alarms("no-exchanges"))
    assert "step()" in ann.alarms("no-exchanges")[0]["detail"]
    ann.polls = True
    await asyncio.gather(ann.stop(), ben.stop())


@pytest.mark.parametrize("steps", [0, 5], ids=["first step", "evaluation"])
@pytest.mark.slow
async def test_a_loop_that_is_busy_for_a_while_is_not_said_to_hang(tmp_path: Path, steps: int) -> None:
    swarm = MemorySwarm(tmp_path, peer.Run("short", rounds=1000, round_seconds=5))
    ann, ben = (Script(swarm, name) for name in ("ann", "ben"))
    end_s = runtime.uptime() + 55
    ann.may_step = lambda: ann.steps < steps or runtime.uptime() > end_s
    await ann.until(lambda: ann.steps > steps + 20)
    await asyncio.gather(ann.stop(), ben.stop())
    assert not ann.alarms("no-exchanges")


@pytest.mark.slow
async def test_a_healthy_swarm_raises_no_alarm(tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, LONG_RUN)
    scripts = [Script(swarm, name) for name in ("ann", "ben", "cat")]
    assert all(await asyncio.gather(*(each.result for each in scripts)))
    assert not [alarm for each in scripts for alarm in each.events("alarm")]


# ---------------------------------------------------------------- status


@pytest.mark.slow
async def test_status_shows_a_hang_while_starting_and_while_finishing(tmp_path: Path) -> None:
    script = LoneScript(tmp_path)
    is_released = False

    def hang_after_the_last_round() -> float:
        while script.round == RUN.rounds and not is_released:
            runtime.sleep(10)
        return 1.0

    async def wait_for_state(state: str) -> None:
        while not (script.records and read_status(script.home).state == state):
            assert runtime.monotonic() < 3600
            await asyncio.sleep(20)

    script.options["eval_fn"] = hang_after_the_last_round
    script.may_load = lambda: False
    script.network.is_held = lambda call: call == "members"
    await wait_for_state("stalled")  # The model is never loaded.
    script.may_load = lambda: True
    await wait_for_state("starting")  # The training thread is waiting for the network.
    script.network.is_held = lambda call: False
    await script.until(lambda: script.phase == "finishing")
    await wait_for_state("stalled")
    is_released = True
    assert await script.result
