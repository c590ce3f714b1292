"""The amount of CPU memory that this process can still use."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import psutil

CONTAINER_LIMITS = (Path("/sys/fs/cgroup/memory.max"), Path("/sys/fs/cgroup/memory/memory.limit_in_bytes"))
"""The files that hold the memory limit of a container, for cgroup v2 and v1."""


def available_bytes(limits: Sequence[Path] = CONTAINER_LIMITS) -> int:
    """Return the memory in bytes that can be allocated without swapping or exceeding the limit of a container."""
    available: int = psutil.virtual_memory().available
    for path in limits:
        with suppress(OSError, ValueError):  # Without a limit, the file is missing or contains "max".
            available = min(available, int(path.read_text()) - psutil.Process().memory_info().rss)
    return max(0, available)
