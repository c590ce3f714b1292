# mypy: ignore-errors
"""A stand-in for the module `pynvml`, which describes an emulated machine and the real processes on it.

`sitecustomize.py` installs it in subprocesses. To use it in a test's own process, which needs no emulated device:

    monkeypatch.setitem(sys.modules, "pynvml", StandInNvml(replace(MACHINES["desktop"], driver="550.54.14")))

Exceptions and constants are those of the real module. Its other functions fail, as if there were no driver.
"""

import time
from types import ModuleType, SimpleNamespace

import pynvml

from tests.support.second_device import machines

DESKTOP_PID = 1
HOST_PID_OFFSET = 2**23
"""Outside of a container, a process has another id. This one is larger than any real id."""

MAX_CLOCK_MHZ, BUSY_CLOCK_MHZ, IDLE_CLOCK_MHZ = 2100, 1900, 210
DESKTOP_PERCENT = 3
"""The desktop's utilization at `BUSY_CLOCK_MHZ`. The same work takes nine times as long at the idle clock."""

CLOCK_DELAY_US = 1_000_000


class StandInNvml(ModuleType):
    """The functions of `pynvml` for a `Machine`. A handle is the index of a card."""

    def __init__(self, machine: machines.Machine) -> None:
        super().__init__("pynvml")
        self.__spec__ = pynvml.__spec__
        self._machine = machine

    def __getattr__(self, name):
        return getattr(pynvml, name)

    def nvmlInit(self):
        if self._machine.architecture:
            raise pynvml.NVMLError(pynvml.NVML_ERROR_LIBRARY_NOT_FOUND)

    def nvmlShutdown(self):
        pass

    def nvmlSystemGetDriverVersion(self):
        return self._machine.driver

    def nvmlSystemGetCudaDriverVersion(self):
        return self._machine.cuda_driver

    nvmlSystemGetCudaDriverVersion_v2 = nvmlSystemGetCudaDriverVersion

    def nvmlDeviceGetCount(self):
        return self._machine.count

    def nvmlDeviceGetHandleByIndex(self, index):
        if not 0 <= index < self._machine.count:
            raise pynvml.NVMLError(pynvml.NVML_ERROR_INVALID_ARGUMENT)
        return index

    def nvmlDeviceGetHandleByUUID(self, uuid):
        for index in range(self._machine.count):
            if uuid == f"GPU-{machines.card_uuid(index)}":
                return index
        raise pynvml.NVMLError(pynvml.NVML_ERROR_NOT_FOUND)

    def nvmlDeviceGetName(self, handle):
        return self._machine.name

    def nvmlDeviceGetCudaComputeCapability(self, handle):
        return self._machine.capability

    def nvmlDeviceGetClockInfo(self, handle, type):
        since_us = time.time() * 1e6 - CLOCK_DELAY_US
        return BUSY_CLOCK_MHZ if any(each.busy_us > since_us for each in machines.clients(handle)) else IDLE_CLOCK_MHZ

    def nvmlDeviceGetMaxClockInfo(self, handle, type):
        return MAX_CLOCK_MHZ

    def nvmlDeviceGetMemoryInfo(self, handle):
        total = self._machine.total_memory
        free = max(0, machines.free_bytes(self._machine, handle))
        return SimpleNamespace(total=total, free=free, used=total - free)

    def nvmlDeviceGetComputeRunningProcesses(self, handle):
        pids = [self._pid(each) for each in machines.clients(handle) if not each.is_game]
        # WSL2's display server has an id from another namespace. The worst case is emulated: it appears in both lists.
        return [SimpleNamespace(pid=pid) for pid in pids + [DESKTOP_PID] * self._machine.is_wsl]

    def nvmlDeviceGetGraphicsRunningProcesses(self, handle):
        pids = [self._pid(each) for each in machines.clients(handle) if each.is_game and not self._machine.is_wsl]
        return [SimpleNamespace(pid=pid) for pid in [*pids, DESKTOP_PID]]

    def nvmlDeviceGetProcessUtilization(self, handle, timeStamp):
        if self._machine.is_wsl:
            raise pynvml.NVMLError(pynvml.NVML_ERROR_NOT_SUPPORTED)
        now_us = int(time.time() * 1e6)
        busy = [each for each in machines.clients(handle) if each.busy_us > timeStamp]
        samples = [
            SimpleNamespace(pid=self._pid(each), smUtil=97 // len(busy), timeStamp=min(now_us, each.busy_us))
            for each in busy
        ]
        if not self._machine.is_container:
            percent = DESKTOP_PERCENT * BUSY_CLOCK_MHZ // self.nvmlDeviceGetClockInfo(handle, pynvml.NVML_CLOCK_SM)
            samples.append(SimpleNamespace(pid=DESKTOP_PID, smUtil=percent, timeStamp=now_us))
        if not samples:
            raise pynvml.NVMLError(pynvml.NVML_ERROR_NOT_FOUND)
        return samples

    def _pid(self, client):
        return client.pid + HOST_PID_OFFSET * self._machine.is_container
