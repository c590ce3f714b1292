"""The machines that the device "twin" can emulate, and the card that all processes of a test share.

This module does not import torch. The habits of the machines come from documentation and bug reports, not from
measurements.
"""

import json
import mmap
import os
import subprocess
import sys
import time
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import NamedTuple

import psutil

ROOT = Path(__file__).parents[3]
MIB, GIB = 2**20, 2**30
MAX_DEVICES = 2

CONTEXT_BYTES = 200 * MIB
"""Memory that the driver takes for each process that uses a device."""


@dataclass
class Machine:
    """A machine with `count` equal cards.

    Attributes:
        desktop_bytes: Memory of each card that the driver and the desktop hold.
        architecture: The architecture of an AMD card, which has ROCm and no NVML. It is empty for NVIDIA.
        cuda_driver: The newest CUDA version that the driver supports, in the format of NVML.
        is_wsl: Whether Windows manages the memory. Allocations then spill into RAM instead of failing, CUDA's free
            memory ignores other processes, and NVML knows neither the programs of Windows nor who is busy.
        is_container: Whether NVML reports process ids of another namespace.
        pinnable_bytes: Limit of each process's pinned memory.
    """

    name: str
    total_memory: int
    capability: tuple[int, int] = (8, 6)
    count: int = 1
    desktop_bytes: int = GIB
    architecture: str = ""
    driver: str = "580.95.05"
    cuda_driver: int = 13000
    is_wsl: bool = False
    is_container: bool = False
    pinnable_bytes: int = 64 * GIB


MACHINES = {
    "desktop": Machine("NVIDIA GeForce RTX 3070", 8 * GIB),
    "wsl2": Machine("NVIDIA GeForce RTX 4060", 8 * GIB, (8, 9), is_wsl=True, pinnable_bytes=512 * MIB),
    "two-t4": Machine("Tesla T4", 15 * GIB, (7, 5), count=2, desktop_bytes=256 * MIB, is_container=True),
    "amd": Machine("AMD Radeon RX 6700 XT", 12 * GIB, (10, 3), architecture="gfx1030"),
}


def selected() -> Machine:
    """Return the machine that TWIN_MACHINE selects, by a key of `MACHINES` or by its fields in JSON."""
    choice = os.environ.get("TWIN_MACHINE", "desktop")
    fields = asdict(MACHINES[choice]) if choice in MACHINES else json.loads(choice)
    return Machine(**fields | {"capability": tuple(fields["capability"])})


def environment(machine: str | Machine, folder: Path) -> dict[str, str]:
    """Return the environment variables that put Python processes on a machine, whose state is kept in `folder`."""
    return {
        "PYTHONPATH": f"{Path(__file__).parent}{os.pathsep}{ROOT}",
        "TWIN_MACHINE": machine if isinstance(machine, str) else json.dumps(asdict(machine)),
        "TWIN_LOG": str(folder / "twin.log"),
        "TORCHDYNAMO_DISABLE": "1",
    }


# ------------------------------------------------------------------ the processes on the cards


class Client(NamedTuple):
    """A process that holds memory of a card. `busy_us` is the Unix time until which it has kept the card busy."""

    pid: int
    is_game: bool
    used_bytes: int
    busy_us: int


class Entry:
    """The file in which this process publishes its use of the cards."""

    def __init__(self, kind: str = "compute") -> None:
        _folder().mkdir(exist_ok=True)
        with (_folder() / f"{os.getpid()}.{kind}").open("w+b") as file:
            file.truncate(16 * MAX_DEVICES)
            self._numbers = memoryview(mmap.mmap(file.fileno(), 0)).cast("q")

    def hold(self, index: int, size_bytes: int) -> None:
        self._numbers[2 * index] = size_bytes

    def work(self, index: int, seconds: float = 0.0) -> None:
        self._numbers[2 * index + 1] = int((time.time() + seconds) * 1e6)


def drop_context() -> None:
    """Release what this process has held before it executed another program."""
    (_folder() / f"{os.getpid()}.compute").unlink(missing_ok=True)


def clients(index: int) -> Iterator[Client]:
    """Yield the live processes that use a card."""
    for path in _folder().glob("*") if "TWIN_LOG" in os.environ else ():
        pid = int(path.stem)
        with suppress(psutil.NoSuchProcess, FileNotFoundError):
            numbers = memoryview(path.read_bytes().ljust(16 * MAX_DEVICES, b"\0")).cast("q")
            if numbers[2 * index] and psutil.Process(pid).status() != psutil.STATUS_ZOMBIE:
                yield Client(pid, path.suffix == ".game", numbers[2 * index], numbers[2 * index + 1])


def free_bytes(machine: Machine, index: int) -> int:
    """Return the unused memory of a card, which is negative if memory has spilled."""
    return machine.total_memory - machine.desktop_bytes - sum(each.used_bytes for each in clients(index))


def card_uuid(index: int) -> str:
    """Return an id that differs between the cards of concurrent tests."""
    return str(uuid.uuid5(uuid.NAMESPACE_URL, f"{os.environ.get('TWIN_LOG')}/{index}"))


def _folder() -> Path:
    return Path(os.environ["TWIN_LOG"]).with_suffix(".clients")


@contextmanager
def game(size_bytes: int = GIB, env: dict[str, str] | None = None) -> Iterator[int]:
    """Run a process that holds memory of the first card and keeps it busy, and yield its id."""
    code = f"from {__name__} import _play; _play({size_bytes})"
    with subprocess.Popen(
        [sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE, cwd=ROOT, env=env
    ) as each:
        assert each.stdout is not None and each.stdout.readline()
        yield each.pid


def _play(size_bytes: int) -> None:
    entry = Entry("game")
    entry.hold(0, size_bytes)
    entry.work(0, seconds=24 * 3600)
    print("playing", flush=True)
    sys.stdin.read()


# ------------------------------------------------------------------ suspends


def suspend(breaks_driver: bool = False) -> None:
    """Lose the context of every process. With `breaks_driver`, CUDA then cannot start until `reload_driver`."""
    if breaks_driver:
        _folder().with_suffix(".broken").touch()
    with _folder().with_suffix(".suspends").open("ab") as file:
        file.write(b".")


def count_suspends() -> int:
    """Return how often the machine has been suspended. This is fast enough for every operation."""
    path = os.environ["TWIN_LOG"].removesuffix(".log") + ".suspends"
    return os.stat(path).st_size if os.access(path, os.F_OK) else 0


def is_driver_broken() -> bool:
    return _folder().with_suffix(".broken").exists()


def reload_driver() -> None:
    """Do what `rmmod nvidia_uvm` and `modprobe nvidia_uvm` do, which fails while a process has a context."""
    assert not list(clients(0)), "Module nvidia_uvm is in use"
    _folder().with_suffix(".broken").unlink()
