"""`peer.system.cpu`: torch thread counts and thread priorities."""

from __future__ import annotations

import asyncio
import os
import posix
import re
import sys
import threading
from collections.abc import Iterator

import pytest
import torch

from peer.system.cpu import lower_priority, use_one_executor_thread
from peer.system.runtime import run_in_thread


def torch_threads() -> tuple[int, int]:
    """Return this thread's torch and MKL thread counts; without MKL, return the torch count twice."""
    mkl = re.search(r"mkl_get_max_threads\(\) : (\d+)", torch.__config__.parallel_info())
    return torch.get_num_threads(), int(mkl[1]) if mkl else torch.get_num_threads()


@pytest.fixture
def three_threads() -> Iterator[None]:
    before = torch.get_num_threads()
    torch.set_num_threads(3)
    yield
    torch.set_num_threads(before)


@pytest.mark.usefixtures("three_threads")
def test_training_uses_all_threads_and_the_executor_one() -> None:
    async def found() -> list[tuple[int, int]]:
        use_one_executor_thread(asyncio.get_running_loop())
        beside = await asyncio.gather(*(asyncio.to_thread(torch_threads) for _ in range(4)))
        # Checked after the pool, whose setting must not leak into training.
        training = await run_in_thread("training", torch_threads)
        return [*beside, training, torch_threads()]

    *beside, training, here = asyncio.run(found())
    assert set(beside) == {(1, 1)}
    assert training == here == (3, 3)


@pytest.mark.skipif(sys.platform != "linux", reason="a thread has no priority of its own")
async def test_only_the_calling_threads_priority_is_lowered_and_never_raised(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "setpriority", posix.setpriority)  # `tests/support/same_priority` has replaced it

    def priorities() -> list[int]:
        found = list[int]()
        for nice in (0, 15):  # 15: typical for a service
            os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), nice)
            lower_priority()
            found.append(os.getpriority(os.PRIO_PROCESS, threading.get_native_id()))
        return found

    before = os.getpriority(os.PRIO_PROCESS, threading.get_native_id())
    assert await run_in_thread("training", priorities) == [10, 15]
    assert os.getpriority(os.PRIO_PROCESS, threading.get_native_id()) == before
