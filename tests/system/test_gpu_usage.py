"""`peer.system.gpu_usage`: detection of other processes on the GPU, tested with a fake NVML."""

import inspect
import os
import signal
import subprocess
import sys
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pynvml
import pytest

from peer.system import gpu_usage, siblings
from peer.system.gpu_usage import WINDOW_S, GpuUsage
from tests.support.second_device.nvml import StandInNvml

NOW_S = 1_800_000_000.0
UUID = "8e9c7f2a-0000-1111-2222-333344445555"
OURS, GAME, DESKTOP, ENDED = os.getpid(), os.getppid(), 1, 2**30
NOT_FOUND = pynvml.NVML_ERROR_NOT_FOUND
HANDLE = object()


@dataclass
class Sample:
    pid: int
    smUtil: int
    timeStamp: int = int(NOW_S * 1e6) - 500_000


@dataclass
class FakeNvml:
    """A fake GPU with the given utilization samples or error, and compute processes."""

    samples: list[Sample] = field(default_factory=list)
    error: int | None = None
    compute: list[Sample] = field(default_factory=list)
    graphics: list[Sample] = field(default_factory=list)
    clock_mhz: int | None = 2100

    def __getattr__(self, name: str) -> Any:
        return getattr(pynvml, name)

    def nvmlInit(self) -> None:
        pass

    def nvmlDeviceGetHandleByUUID(self, uuid: str) -> Any:
        if uuid != f"GPU-{UUID}":
            raise pynvml.NVMLError(NOT_FOUND)
        return HANDLE

    def nvmlDeviceGetProcessUtilization(self, handle: Any, timeStamp: int) -> list[Sample]:
        assert handle == HANDLE
        assert timeStamp == int((NOW_S - WINDOW_S) * 1e6)
        if self.error is not None or not self.samples:
            raise pynvml.NVMLError(NOT_FOUND if self.error is None else self.error)
        return self.samples

    def nvmlDeviceGetComputeRunningProcesses(self, handle: Any) -> list[Sample]:
        assert handle == HANDLE
        return self.compute

    def nvmlDeviceGetGraphicsRunningProcesses(self, handle: Any) -> list[Sample]:
        return self.graphics

    def nvmlDeviceGetClockInfo(self, handle: Any, type: int) -> int:
        if self.clock_mhz is None:
            raise pynvml.NVMLError(pynvml.NVML_ERROR_NOT_SUPPORTED)
        return self.clock_mhz

    def nvmlDeviceGetMaxClockInfo(self, handle: Any, type: int) -> int:
        return 2100


FLASH = [Sample(DESKTOP, 100), *[Sample(DESKTOP, 0)] * 11]


@pytest.mark.parametrize(
    ("samples", "other"),
    [
        ([], None),
        ([Sample(OURS, 95)], None),
        ([Sample(OURS, 50), Sample(GAME, 50)], GAME),
        ([Sample(OURS, 95), Sample(DESKTOP, 3)], None),
        (FLASH, None),
        (FLASH[:6], DESKTOP),
        ([Sample(GAME, 90, int((NOW_S - WINDOW_S) * 1e6)), Sample(GAME, 4_000_000_000)], None),
        ([Sample(ENDED, 90)], None),
    ],
    ids=["idle", "own", "other", "idle desktop", "short", "longer", "outdated and invalid", "ended"],
)
def test_a_busy_other_process_is_found(samples: list[Sample], other: int | None) -> None:
    nvml = FakeNvml(samples, compute=[Sample(DESKTOP, 0)])
    assert GpuUsage(nvml, UUID).other_process(NOW_S) == other


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has abstract sockets")
@pytest.mark.parametrize(("code", "is_foreign"), [("join_group()", False), ("join_group('other')", True), ("0", True)])
def test_children_and_other_peers_are_not_foreign(code: str, is_foreign: bool) -> None:
    program = f"from peer.system.siblings import *; {code}; print(flush=True); input()"
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None and process.stdout.readline()
        assert not gpu_usage.is_foreign(process.pid)
        sibling = f"from peer.system.gpu_usage import is_foreign; print(is_foreign({process.pid}))"
        assert subprocess.check_output([sys.executable, "-c", sibling], text=True) == f"{is_foreign}\n"
        assert gpu_usage.process_name(process.pid).endswith(f" (process {process.pid})")
        process.kill()
    assert process.pid not in {each.pid for each in siblings.find_siblings()}


@pytest.mark.parametrize(
    ("percent", "clock_mhz", "is_rival"), [(40, 210, False), (30, 420, False), (40, 900, True), (30, None, True)]
)
def test_utilization_counts_in_proportion_to_the_clock(percent: int, clock_mhz: int | None, is_rival: bool) -> None:
    usage = GpuUsage(FakeNvml([Sample(GAME, percent)], clock_mhz=clock_mhz), UUID)
    assert (usage.other_process(NOW_S) == GAME) == is_rival


def test_samples_from_the_idle_clock_do_not_count_when_training_raises_it() -> None:
    nvml = FakeNvml([Sample(DESKTOP, 40)], clock_mhz=210)
    usage = GpuUsage(nvml, UUID)
    usage.other_process(NOW_S)
    nvml.clock_mhz = 2100
    assert [usage.other_process(NOW_S) for _ in range(4)] == [None, None, None, DESKTOP]


def start_stranger(program: Path | str, code: str) -> int:
    """Start a Python process that is no descendant of this one, and that ends with it."""
    child = f"os.close(1)\n  while os.path.exists('/proc/{OURS}'): {code}"
    script = f"import os, time\nif pid := os.fork():\n  print(pid)\nelse:\n  {child}"
    return int(subprocess.check_output([program, "-Sc", script], stderr=subprocess.DEVNULL))


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux names a process after a symbolic link")
def test_a_busy_display_server_is_no_rival(tmp_path: Path) -> None:
    for name, is_rival in (("gnome-shell", False), ("blender", True)):
        (tmp_path / name).symlink_to(os.path.realpath(sys.executable))
        pid = start_stranger(tmp_path / name, "time.sleep(1)")
        found = GpuUsage(FakeNvml([Sample(pid, 50)]), UUID).other_process(NOW_S)
        os.kill(pid, signal.SIGKILL)
        assert (found == pid) == is_rival


@pytest.mark.skipif(sys.platform != "linux", reason="the strangers watch /proc")
def test_without_utilization_a_rival_is_a_busy_process_that_only_computes() -> None:
    idle, busy = start_stranger(sys.executable, "time.sleep(1)"), start_stranger(sys.executable, "pass")
    nvml = FakeNvml(error=pynvml.NVML_ERROR_NOT_SUPPORTED, compute=[Sample(pid, 0) for pid in (OURS, idle, busy)])
    usage = GpuUsage(nvml, f"GPU-{UUID}")
    try:
        while (found := usage.other_process(NOW_S)) is None:
            time.sleep(0.2)
        assert found == busy
        nvml.graphics.append(Sample(busy, 0))
        time.sleep(0.2)
        assert usage.other_process(NOW_S) is None
    finally:
        os.kill(idle, signal.SIGKILL)
        os.kill(busy, signal.SIGKILL)


def test_other_devices_are_not_watched() -> None:
    assert gpu_usage.open_gpu("cpu") is None


@pytest.mark.parametrize("fake", [FakeNvml, StandInNvml])
def test_the_real_library_has_the_functions_of_the_fake(fake: type) -> None:
    for name, used in inspect.getmembers(fake, lambda each: getattr(each, "__name__", "").startswith("nvml")):
        if name.startswith("nvml"):
            arguments = [each for each in inspect.signature(used).parameters if each != "self"]
            inspect.signature(getattr(pynvml, name)).bind(*arguments)
