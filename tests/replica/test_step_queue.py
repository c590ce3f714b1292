"""`peer.replica.step_queue`: jobs that run between training steps."""

import asyncio
import threading
from functools import partial

from peer.net.base import cancel_tasks
from peer.replica.step_queue import StepQueue
from peer.replica.weights_lock import WeightsLock


async def test_jobs_run_in_order_on_the_serving_thread_and_an_error_reaches_only_its_caller() -> None:
    queue, seen = StepQueue(WeightsLock()), list[int]()
    failing, thread = queue.post(lambda: 1 / 0), queue.post(threading.get_ident)
    for number in range(3):
        queue.post(partial(seen.append, number))
    assert not seen
    await asyncio.to_thread(queue.serve)
    assert seen == [0, 1, 2] and thread.result(0) != threading.get_ident()
    assert isinstance(failing.exception(0), ZeroDivisionError)


async def test_job_of_a_cancelled_caller_still_runs_and_sees_the_cancellation() -> None:
    queue, seen = StepQueue(WeightsLock()), list[bool]()
    first, second = (asyncio.create_task(queue.run(lambda cancelled: seen.append(cancelled()))) for _ in range(2))
    await asyncio.sleep(0)
    await cancel_tasks([first])
    queue.serve()
    await second
    assert seen == [True, False]
