"""Training on a CPU: torch threads per Python thread, priorities, and the memory allocator.

Torch keeps a thread count for each Python thread. Training uses all cores, and every other thread uses one. Otherwise
two thread pools would compete for the same cores, which makes both many times slower.

A training step on a CPU allocates and frees gigabytes. By default glibc returns large tensors to the kernel, which
clears every page again in the next step; that takes a third of the step's time. Instead, a single arena keeps freed
memory until `release_freed_memory`. Other C libraries are not affected.
"""

from __future__ import annotations

import asyncio
import ctypes
import os
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from typing import Any, TypeVar

T = TypeVar("T")

NICE_LEVEL = 10
"""Nice level of threads that train on the CPU."""


def run_in_thread(name: str, work: Callable[[], T]) -> asyncio.Future[T]:
    """Run `work` in a new thread with the caller's torch thread count. It does not block loop shutdown."""
    import torch  # deferred: `use_one_arena` must run first

    executor = ThreadPoolExecutor(1, name, initializer=torch.set_num_threads, initargs=(torch.get_num_threads(),))
    future = asyncio.get_running_loop().run_in_executor(executor, work)
    executor.shutdown(wait=False)
    return future


def lower_priority() -> None:
    """Lower the CPU priority of this thread and of those that it starts. Only Linux has per-thread priorities."""
    if sys.platform == "linux":
        thread = threading.get_native_id()
        os.setpriority(os.PRIO_PROCESS, thread, max(NICE_LEVEL, os.getpriority(os.PRIO_PROCESS, thread)))


def use_one_executor_thread(loop: asyncio.AbstractEventLoop) -> None:
    """Limit torch to one core in the threads of `asyncio.to_thread`."""
    import torch

    pool = ThreadPoolExecutor(thread_name_prefix="background", initializer=torch.set_num_threads, initargs=(1,))
    loop.set_default_executor(pool)


# ---------------------------------------------------------------- glibc's allocator

TRIM_THRESHOLD, TOP_PAD, MMAP_THRESHOLD, MMAP_MAX, ARENA_MAX = -1, -2, -3, -4, -8
"""Options of mallopt(3)."""

LARGEST = 2**31 - 1
GROWTH_BYTES = 64 << 20


def use_one_arena() -> None:
    """Make all later threads allocate from one heap; call it before torch is imported."""
    _set_option(ARENA_MAX, 1)


def keep_freed_memory() -> None:
    """Keep freed memory, including large allocations, in the process for the next training step."""
    _set_option(MMAP_MAX, 0)
    _set_option(TRIM_THRESHOLD, LARGEST)
    _set_option(TOP_PAD, GROWTH_BYTES)


def avoid_fragmentation() -> None:
    """Keep large tensors off the heap, where LoRA's many small tensors would prevent the reuse of their memory."""
    _set_option(MMAP_THRESHOLD, 1 << 20)


def release_freed_memory() -> None:
    """Return free memory to the kernel."""
    if (library := _glibc()) is not None:
        library.malloc_trim(0)


def _set_option(option: int, value: int) -> None:
    if (library := _glibc()) is not None:
        library.mallopt(option, value)


@cache
def _glibc() -> Any:
    """Return the C library; None if it is not glibc."""
    try:
        library = ctypes.CDLL(None)
    except (OSError, TypeError):  # TypeError: Windows
        return None
    return library if hasattr(library, "gnu_get_libc_version") else None
