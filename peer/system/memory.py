"""The amount of CPU memory that this process can use."""

import warnings
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path, PurePosixPath

import psutil

ROOT = Path("/")


def installed_bytes(root: Path = ROOT) -> int:
    """Return the size of the RAM in bytes, or the limit of this process's control groups if that is lower."""
    return min([int(psutil.virtual_memory().total), *_cgroup_limits(root)])


def max_bytes(root: Path = ROOT) -> int:
    """Return `installed_bytes`, plus the swap space unless a control group sets the limit."""
    with warnings.catch_warnings(action="ignore"):  # psutil warns if it cannot read the swap statistics.
        swap_bytes: int = psutil.swap_memory().total
    return min([int(psutil.virtual_memory().total) + swap_bytes, *_cgroup_limits(root)])


def available_bytes(root: Path = ROOT) -> int:
    """Return the memory in bytes that can be allocated without swapping or exceeding the limit of a control group."""
    unused = (limit - resident_bytes() for limit in _cgroup_limits(root))
    return max(0, min([int(psutil.virtual_memory().available), *unused]))


def resident_bytes() -> int:
    """Return the resident memory of this process in bytes."""
    return int(psutil.Process().memory_info().rss)


def _cgroup_limits(root: Path) -> Iterator[int]:
    """Yield the memory limits of containers and systemd units that contain this process, for cgroup v1 and v2."""
    try:
        lines = (root / "proc/self/cgroup").read_text().splitlines()
    except OSError:
        return
    for line in lines:
        _, controllers, path = line.split(":", 2)
        if controllers and "memory" not in controllers.split(","):
            continue
        name = "memory.limit_in_bytes" if controllers else "memory.max"
        group = PurePosixPath(path.lstrip("/"))
        for each in (group, *group.parents):
            with suppress(OSError, ValueError):  # Without a limit, the file is missing or contains "max".
                yield int((root / "sys/fs/cgroup" / controllers / each / name).read_text())
