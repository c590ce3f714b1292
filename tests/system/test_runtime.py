"""Virtual threads behave like real ones, and the library takes time, randomness and threads only from its runtime."""

import ast
import asyncio
import re
from collections.abc import Coroutine
from pathlib import Path
from typing import Any

import pytest
import torch

from peer.simulation.virtual_runtime import Deadlock, VirtualProcess, VirtualRunner, run_virtual
from peer.system import runtime

ROOT = Path(__file__).parents[2]
SIMULATED = [
    *(
        path
        for name in ("averaging", "membership", "replica", "statesync", "swarm")
        for path in ROOT.glob(f"peer/{name}/*.py")
    ),
    ROOT / "peer/optimizer.py",
]
SYSTEM_CALL = re.compile(r"(time|secrets)\.\w+|os\.urandom|datetime\.now|date\.today|(threading\.)?(Thread|Condition)")


async def hand_over_items() -> list[int]:
    changed = runtime.current().condition()
    slot: list[int] = []

    def produce() -> None:
        for item in range(20):
            with changed:
                changed.wait_for(lambda: not slot)
                slot.append(item)
                changed.notify_all()

    def take() -> int:
        with changed, changed:  # The lock is reentrant.
            changed.wait_for(lambda: slot)
            changed.notify_all()
            return slot.pop()

    producer = runtime.run_in_thread("producer", produce)
    consumer = runtime.run_in_thread("consumer", lambda: [take() for _ in range(20)])
    await asyncio.gather(producer, consumer)
    return consumer.result()


def test_the_same_threads_work_on_both_runtimes() -> None:
    assert asyncio.run(hand_over_items()) == run_virtual(hand_over_items()) == list(range(20))


@pytest.mark.virtual
async def test_a_lock_excludes_other_threads_while_its_owner_sleeps() -> None:
    lock = runtime.current().condition()

    def hold() -> float:
        with lock:
            runtime.sleep(10)
            return runtime.monotonic()

    assert list(await asyncio.gather(asyncio.to_thread(hold), asyncio.to_thread(hold))) == [10, 20]


@pytest.mark.virtual
async def test_each_thread_has_its_own_gradient_mode() -> None:
    def read_mode(is_enabled: bool) -> bool:
        with torch.set_grad_enabled(is_enabled):
            runtime.sleep(1)
            return torch.is_grad_enabled()

    assert await asyncio.gather(*(asyncio.to_thread(read_mode, each) for each in (False, True))) == [False, True]
    assert torch.is_grad_enabled()


@pytest.mark.virtual
async def test_each_thread_has_its_own_autocast_mode() -> None:
    def product_dtype(dtype: torch.dtype) -> torch.dtype:
        with torch.autocast("cpu", dtype, enabled=dtype is not torch.float32):
            runtime.sleep(1)
            return (torch.eye(2) @ torch.eye(2)).dtype

    dtypes = [torch.float32, torch.bfloat16]
    assert await asyncio.gather(*(asyncio.to_thread(product_dtype, each) for each in dtypes)) == dtypes
    assert not torch.is_autocast_enabled("cpu")
    assert torch.get_autocast_dtype("cpu") is torch.bfloat16


@pytest.mark.virtual
@pytest.mark.parametrize("suspend_s", [0.5, 100])
async def test_a_suspend_stops_the_timers_and_the_monotonic_clock_but_not_the_system_clock(suspend_s: float) -> None:
    process = VirtualProcess("ann")
    began_s = process.time()
    work = [process.start_task(asyncio.sleep(2)), process.start_thread(lambda: runtime.sleep(2))]
    await asyncio.sleep(1)
    process.suspend()
    await asyncio.sleep(suspend_s)
    process.resume()
    await asyncio.sleep(0.75)
    assert not any(each.done() for each in work)
    await asyncio.gather(*work)
    await process.start_task(asyncio.sleep(3))
    assert process.monotonic() == 5
    assert process.time() - began_s == process.uptime() == runtime.monotonic() == 5 + suspend_s


def test_randomness_depends_only_on_the_seed_and_the_name() -> None:
    async def draw(name: str) -> float:
        return await VirtualProcess(name).start_thread(lambda: runtime.rng().random())

    first, again, *others = (run_virtual(draw(name), seed) for name, seed in [("a", 1), ("a", 1), ("a", 2), ("b", 1)])
    assert first == again and first not in others


def test_a_deadlock_is_reported() -> None:
    with pytest.raises(Deadlock):
        run_virtual(asyncio.Event().wait())


def test_an_exception_that_nobody_receives_fails_the_simulation() -> None:
    async def main() -> None:
        asyncio.get_running_loop().call_soon(lambda: 1 / 0)
        await asyncio.sleep(1)

    with pytest.raises(ZeroDivisionError):
        run_virtual(main())


def test_the_simulated_packages_use_neither_clock_nor_randomness_nor_threads_of_the_system() -> None:
    found = [
        f"{path.name}: {ast.unparse(node)}"
        for path in SIMULATED
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Call)
        if SYSTEM_CALL.fullmatch(ast.unparse(node.func)) or ast.unparse(node) == "random.Random()"
    ]
    assert len(SIMULATED) > 40 and not found


def test_torch_can_raise_an_error_in_a_thread_that_continues_under_another_c_stack() -> None:
    errors = []

    def work() -> None:
        for _ in range(40):
            runtime.sleep(1)
            with pytest.raises(RuntimeError) as error:
                torch.ones(2) @ torch.ones(3)
            errors.append(error)

    async def start() -> None:
        VirtualProcess("ann").start_thread(work)
        await asyncio.sleep(0.5)

    def run_below(depth: int, main: Coroutine[Any, Any, None]) -> Any:
        return sorted([0], key=lambda _: run_below(depth - 1, main)) if depth else runner.run(main)

    with VirtualRunner() as runner:
        run_below(7, start())
        for depth in range(40):
            run_below(depth, asyncio.sleep(1))
    assert len(errors) == 40
