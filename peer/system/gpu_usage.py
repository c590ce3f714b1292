"""Use NVIDIA's NVML library to detect other programs that are running on the peer's GPU.

A program is considered active if it uses the GPU's streaming multiprocessors. An idle desktop and programs that only
hold GPU memory are not considered active. If NVML does not report per-process utilization, any program that computes
and does not draw is considered active. Detection is unavailable without NVML, on non-NVIDIA devices, and in containers
that hide other processes. WSL2 does not see the programs of Windows.

peerloom's own processes recognize each other by `peer.system.siblings`, however they were started.
"""

from __future__ import annotations

from statistics import fmean
from typing import Any

import psutil

from peer.system.siblings import find_siblings

BUSY_PERCENT = 10.0
"""Mean utilization above which a program is considered active. An idle desktop stays below this threshold."""

WINDOW_S = 3.0


def is_foreign(pid: int) -> bool:
    """Return whether a process belongs to an unrelated program.

    The current process and its descendants are excluded. Other peers are also excluded so that peers sharing
    a GPU do not pause for each other.
    """
    try:
        process = psutil.Process(pid)
        is_sibling = any(each.pid == pid for each in find_siblings())
        return psutil.Process() not in (process, *process.parents()) and not is_sibling
    except psutil.Error:  # The process has exited or is running outside this container.
        return False


class GpuUsage:
    """Monitors the utilization of a single GPU.

    Args:
        nvml: The pynvml module.
        uuid: The GPU's UUID, with or without the "GPU-" prefix.

    Raises:
        NVMLError: If there is no such GPU.
    """

    def __init__(self, nvml: Any, uuid: str) -> None:
        nvml.nvmlInit()
        self._nvml = nvml
        self._handle = nvml.nvmlDeviceGetHandleByUUID(f"GPU-{uuid.removeprefix('GPU-')}")

    def other_process(self, now_s: float) -> int | None:
        """Return the PID of another program that is using the GPU at Unix time `now_s`, or None if there is none."""
        try:
            return next(filter(is_foreign, self._busy(since_us=int((now_s - WINDOW_S) * 1e6))), None)
        except self._nvml.NVMLError:  # NVML raises an error if there are no samples, which means that the GPU is idle.
            return None

    def free_bytes(self) -> int | None:
        """Return the memory that no process uses, or None if NVML does not know it, as with integrated GPUs."""
        try:
            return int(self._nvml.nvmlDeviceGetMemoryInfo(self._handle).free)
        except self._nvml.NVMLError:
            return None

    def _busy(self, since_us: int) -> list[int]:
        try:
            samples = self._nvml.nvmlDeviceGetProcessUtilization(self._handle, since_us)
        except (self._nvml.NVMLError_NotSupported, self._nvml.NVMLError_NoPermission):
            # A display server or a browser may hold a compute context for as long as it runs.
            drawing = {process.pid for process in self._nvml.nvmlDeviceGetGraphicsRunningProcesses(self._handle)}
            computing = {process.pid for process in self._nvml.nvmlDeviceGetComputeRunningProcesses(self._handle)}
            return sorted(computing - drawing)
        percents: dict[int, list[int]] = {}
        for sample in samples:
            # Drivers can return outdated or invalid samples, which must be skipped.
            if sample.timeStamp > since_us and sample.smUtil <= 100:
                percents.setdefault(sample.pid, []).append(sample.smUtil)
        return [pid for pid, values in percents.items() if fmean(values) >= BUSY_PERCENT]


def open_gpu(device: str) -> GpuUsage | None:
    """Create a `GpuUsage` monitor for a torch device such as "cuda:1".

    Returns:
        The monitor, or None if the device is not an NVIDIA GPU or NVML is not available.
    """
    if not device.startswith("cuda"):
        return None
    import pynvml
    import torch

    try:
        uuid = str(torch.cuda.get_device_properties(device).uuid)
        return GpuUsage(pynvml, uuid)
    except (pynvml.NVMLError, AttributeError):
        # The driver or the GPU may be missing, and AMD builds of torch do not provide the `uuid` attribute.
        return None


def process_name(pid: int) -> str:
    """Return the name and id of a process, such as "blender (process 1234)"."""
    try:
        return f"{psutil.Process(pid).name()} (process {pid})"
    except psutil.Error:
        return f"process {pid}"
