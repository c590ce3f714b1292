"""Thread, priority and memory allocator settings for training on the CPU.

Torch keeps a thread count for each Python thread. Training uses all cores, and all other threads use a single core.
Otherwise, multiple thread pools would compete for the same cores and run many times slower. For the same reason, peers
on one machine divide its cores among themselves (see `CoreShare`).

A training step on a CPU allocates and frees gigabytes of memory. By default, glibc returns large allocations to the
kernel, which must zero the pages again in the next step. Zeroing these pages accounts for a third of the step time. To
avoid this overhead, freed memory is kept in a single arena until `release_freed_memory` is called. These settings apply
only to glibc.
"""

import asyncio
import ctypes
import os
import sys
import tempfile
import threading
import zlib
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import cache
from typing import Any

lazy import torch

from peer.system.siblings import Membership, find_siblings
from peer.system.subprocesses import core_count

NICE_LEVEL = 10
"""Niceness (`nice` value) of the CPU training threads."""


def lower_priority() -> None:
    """Lower the CPU priority of the current thread and of any threads that it starts.

    This function has an effect only on Linux, because other platforms lack per-thread nice levels.
    """
    if sys.platform == "linux":
        thread = threading.get_native_id()
        os.setpriority(os.PRIO_PROCESS, thread, max(NICE_LEVEL, os.getpriority(os.PRIO_PROCESS, thread)))


def use_one_executor_thread(loop: asyncio.AbstractEventLoop) -> None:
    """Limit torch to one core in the worker threads used by `asyncio.to_thread`."""
    pool = ThreadPoolExecutor(thread_name_prefix="background", initializer=torch.set_num_threads, initargs=(1,))
    loop.set_default_executor(pool)


# ---------------------------------------------------------------- several peers on one machine


class CoreShare:
    """One peer's share of the cores, among the peers that train on the same cores.

    Containers have their own CPU quotas, even if they use the host's network. They are told apart by their temporary
    folders.

    Args:
        cores: Number of cores to divide. Defaults to all that this process may use.
    """

    def __init__(self, cores: int | None = None) -> None:
        self._cores = cores or core_count()
        self._claim: Membership | None = None

    def claim(self) -> None:
        """Make the other peers leave a share to this one, until `release` is called."""
        if self._claim is not None:
            return
        affinity = sorted(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else []
        with suppress(OSError):
            folder = os.stat(tempfile.gettempdir())
            self._claim = Membership(f"cores-{folder.st_dev}-{folder.st_ino}-{zlib.crc32(str(affinity).encode()):x}")

    def release(self) -> None:
        """Leave all cores to the other peers."""
        if self._claim is not None:
            self._claim.close()
            self._claim = None

    def count_cores(self) -> int:
        """Return the number of cores that this peer may use now, which is at least 1. Any thread may call this."""
        if (claim := self._claim) is None:
            return self._cores
        others = find_siblings(claim.group) - {claim.sibling}
        share, spare = divmod(self._cores, 1 + len(others))
        return max(1, share + (sum(each < claim.sibling for each in others) < spare))


# ---------------------------------------------------------------- glibc's allocator

TRIM_THRESHOLD, TOP_PAD, MMAP_THRESHOLD, MMAP_MAX, ARENA_MAX = -1, -2, -3, -4, -8
"""Parameter constants for mallopt(3)."""

LARGEST = 2**31 - 1
GROWTH_BYTES = 64 << 20


def use_one_arena() -> None:
    """Make all new threads allocate from a single malloc arena. This must be called before torch is imported."""
    _set_option(ARENA_MAX, 1)


def keep_freed_memory() -> None:
    """Retain freed memory, including large allocations, so that the next step or exchange can reuse it."""
    _set_option(MMAP_MAX, 0)
    _set_option(TRIM_THRESHOLD, LARGEST)
    _set_option(TOP_PAD, GROWTH_BYTES)


def avoid_fragmentation() -> None:
    """Allocate large tensors with mmap instead of on the heap.

    LoRA creates many small tensors, which fragment the heap and prevent large blocks from being reused.
    """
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
    """Return a handle to the C library, or None if the library is not glibc."""
    try:
        library = ctypes.CDLL(None)
    except OSError, TypeError:  # `TypeError` is raised on Windows.
        return None
    return library if hasattr(library, "gnu_get_libc_version") else None
