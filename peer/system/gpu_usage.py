"""Use NVIDIA's NVML library to detect other programs that are running on the peer's GPU.

A program is a rival if it takes a share of what the GPU's streaming multiprocessors can do. Utilization alone does not
tell: it is a share of time, so an idle desktop that shows 3% at full clocks shows 30% at idle clocks. If NVML does not
report per-process utilization, a rival is a program that computes, does not draw, and keeps the CPU busy. Detection is
unavailable without NVML, on non-NVIDIA devices, and in containers that hide other processes. WSL2 does not see the
programs of Windows.

peerloom's own processes recognize each other by `peer.system.siblings`, however they were started.
"""

from collections import deque
from contextlib import suppress
from statistics import fmean
from typing import Any

import psutil

from peer.system.siblings import find_siblings

BUSY_PERCENT = 10.0
"""Mean utilization, scaled to the GPU's maximum clock, from which a program is a rival."""

DISPLAY_SERVERS = frozenset(
    {"X", "Xorg", "Xwayland", "gnome-shell", "kwin_x11", "kwin_wayland", "plasmashell", "cinnamon", "cosmic-comp"}
    | {"xfwm4", "marco", "picom", "sway", "Hyprland", "gamescope", "gamescope-wl"}
)
"""Programs that draw the desktop. They are never rivals, since a game that keeps them busy has its own process."""

WINDOW_S = 3.0


def is_foreign(pid: int) -> bool:
    """Return whether a process belongs to an unrelated program.

    The current process, its descendants and the desktop are excluded. Other peers are also excluded so that peers
    sharing a GPU do not pause for each other.
    """
    try:
        process = psutil.Process(pid)
        is_sibling = any(each.pid == pid for each in find_siblings())
        is_own = psutil.Process() in (process, *process.parents())
        return not (is_own or is_sibling or process.name() in DISPLAY_SERVERS)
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
        self._clock_shares: deque[float] = deque(maxlen=round(WINDOW_S) + 1)
        self._computing: dict[int, psutil.Process] = {}

    def other_process(self, now_s: float) -> int | None:
        """Return the PID of a rival for the GPU at Unix time `now_s`, or None. Call this once per second."""
        self._clock_shares.append(self._read_clock_share())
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
        except self._nvml.NVMLError_NotSupported, self._nvml.NVMLError_NoPermission:
            return self._busy_on_cpu()
        percents: dict[int, list[int]] = {}
        for sample in samples:
            # Drivers can return outdated or invalid samples, which must be skipped.
            if sample.timeStamp > since_us and sample.smUtil <= 100:
                percents.setdefault(sample.pid, []).append(sample.smUtil)
        # When training resumes, the clock rises at once, but the window still has samples from the idle clock.
        clock_share = min(self._clock_shares)
        return [pid for pid, values in percents.items() if fmean(values) * clock_share >= BUSY_PERCENT]

    def _read_clock_share(self) -> float:
        """Return the clock of the streaming multiprocessors as a fraction of its maximum, or 1 if it is unknown."""
        try:
            clock = self._nvml.nvmlDeviceGetClockInfo(self._handle, self._nvml.NVML_CLOCK_SM)
            return float(clock / self._nvml.nvmlDeviceGetMaxClockInfo(self._handle, self._nvml.NVML_CLOCK_SM))
        except self._nvml.NVMLError, ZeroDivisionError:
            return 1.0

    def _busy_on_cpu(self) -> list[int]:
        """Return the programs that only compute on the GPU, and that have used the CPU since the last call."""
        # A browser, an idle notebook or a model server may hold a compute context for as long as it runs.
        drawing = {process.pid for process in self._nvml.nvmlDeviceGetGraphicsRunningProcesses(self._handle)}
        computing = {process.pid for process in self._nvml.nvmlDeviceGetComputeRunningProcesses(self._handle)}
        known = self._computing
        self._computing = {}
        busy = []
        for pid in sorted(computing - drawing):
            with suppress(psutil.Error):
                self._computing[pid] = known.get(pid) or psutil.Process(pid)
                if self._computing[pid].cpu_percent() >= BUSY_PERCENT:
                    busy.append(pid)
        return busy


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
    except pynvml.NVMLError, AttributeError:
        # The driver or the GPU may be missing, and AMD builds of torch do not provide the `uuid` attribute.
        return None


def process_name(pid: int) -> str:
    """Return the name and id of a process, such as "blender (process 1234)"."""
    try:
        return f"{psutil.Process(pid).name()} (process {pid})"
    except psutil.Error:
        return f"process {pid}"
