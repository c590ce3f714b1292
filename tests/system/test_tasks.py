"""No task outlives its block, and no exception is dropped, not even that of a task that is being cancelled."""

import asyncio

import pytest

from peer.system import runtime
from peer.system.tasks import Notifier, background, run_to_completion, run_until, start_service
from tests.support.messages import collect_messages

pytestmark = pytest.mark.virtual


async def fail_after(seconds: float) -> None:
    await asyncio.sleep(seconds)
    raise KeyError


async def fail_when_cancelled() -> None:
    try:
        await asyncio.Future()
    finally:
        await fail_after(1)


def set_after(seconds: float) -> asyncio.Event:
    event = asyncio.Event()
    asyncio.get_running_loop().call_later(seconds, event.set)
    return event


async def test_a_background_task_ends_with_its_block() -> None:
    async with background(fail_after(2)):
        await asyncio.sleep(1)
    assert asyncio.all_tasks() == {asyncio.current_task()}


async def test_a_failed_background_task_ends_its_block() -> None:
    with pytest.raises(KeyError):
        async with background(fail_after(2)):
            await asyncio.Future()


async def test_an_error_during_cleanup_is_raised() -> None:
    with pytest.raises(KeyError):
        async with background(fail_when_cancelled()):
            await asyncio.sleep(1)
    with pytest.raises(KeyError):
        await run_until(set_after(1), fail_when_cancelled())


@pytest.mark.parametrize(("event_s", "result"), [(1, None), (3, "done")])
async def test_run_until_returns_with_whichever_comes_first(event_s: float, result: str | None) -> None:
    assert await run_until(set_after(event_s), asyncio.sleep(2, "done")) == result
    assert runtime.monotonic() == min(event_s, 2)


async def test_cancellation_waits_for_work_that_must_complete() -> None:
    assert await run_until(set_after(1), run_to_completion(asyncio.sleep(5, "done"))) is None
    assert runtime.monotonic() == 5


async def test_a_failed_service_is_reported_before_anyone_awaits_it() -> None:
    messages = collect_messages()
    services = [start_service(fail_after(1)), start_service(fail_after(3))]
    await asyncio.sleep(2)
    services[1].cancel()
    await asyncio.wait(services)
    assert len(messages) == 1 and "fail_after" in messages[0]


async def test_a_notifier_wakes_all_waiters_without_polling() -> None:
    changed = Notifier()
    checks: list[float] = []

    def is_late() -> bool:
        checks.append(runtime.monotonic())
        return checks[-1] > 2

    for seconds in (1, 3):
        asyncio.get_running_loop().call_later(seconds, changed.notify)
    await asyncio.gather(changed.wait_for(is_late), changed.wait_for(is_late))
    assert checks == [0, 0, 1, 1, 3, 3]


@pytest.mark.parametrize(("cancellations", "expected"), [(1, [3]), (2, [])])
async def test_a_cancelled_task_can_wait_during_its_cleanup(cancellations: int, expected: list[float]) -> None:
    cleaned_s = []

    async def work() -> None:
        try:
            await asyncio.sleep(10)
        finally:
            await Notifier().wait_for(lambda: False, 2)
            cleaned_s.append(runtime.monotonic())

    task = asyncio.create_task(work())
    for number in range(cancellations):
        asyncio.get_running_loop().call_later(1 + number, task.cancel)
    await asyncio.wait({task})
    assert task.cancelled() and cleaned_s == expected


async def test_an_error_is_not_chained_to_the_group_that_contains_it() -> None:
    with pytest.raises(KeyError) as raised:
        async with background(fail_after(1)):
            await asyncio.Future()
    context = raised.value.__context__
    while context is not None:
        assert not isinstance(context, BaseExceptionGroup)
        context = context.__context__
