"""Find this machine's GPUs without torch, and choose the build of torch that suits them.

install.sh runs this module before anything else is installed, and it prints the name of the build. uv's own detection
is not used, because it reads only the driver's version, and so takes no account of the card.
"""

import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from peer.system.installation import Installation
from peer.system.wsl import detect_wsl

TORCH_VERSION = "2.16.0"
"""The version in constraints.txt. Its builds are named as on download.pytorch.org."""

CUDA_BUILD = "cu132"
"""The build on PyPI. No other build for this Python supports older cards or drivers."""

CUDA_CAPABILITIES = (7, 5), (12, 9)
MIN_DRIVER = 580
ROCM_BUILD = "rocm10.0"

PCI_DEVICES = Path("/sys/bus/pci/devices")
MIN_AMD_BYTES = 5 * 2**30
"""An AMD GPU with less memory is assumed to be part of the processor, and is ignored."""


@dataclass(frozen=True)
class GraphicsCard:
    """A graphics card.

    Attributes:
        capability: The CUDA compute capability. It is None for AMD cards, and for NVIDIA cards without a driver.
        driver: The major version of the NVIDIA driver, or 0 if there is none.
    """

    vendor: Literal["NVIDIA", "AMD"]
    name: str
    capability: tuple[int, int] | None = None
    driver: int = 0

    @property
    def has_cuda_kernels(self) -> bool:
        """Whether `CUDA_BUILD` can use the card, given a recent driver. An unknown card is assumed to be recent."""
        oldest, newest = CUDA_CAPABILITIES
        return self.vendor == "NVIDIA" and oldest <= (self.capability or newest) <= newest

    @property
    def runs_cuda(self) -> bool:
        """Whether `CUDA_BUILD` can use the card with its present driver."""
        return self.has_cuda_kernels and self.driver >= MIN_DRIVER


def choose_build(gpus: Sequence[GraphicsCard]) -> str:
    """Return the name of the build for NVIDIA cards, or else of the one for AMD or for the CPU.

    If only the driver is missing or too old, the result is the build that works once it has been updated.
    """
    if any(gpu.runs_cuda for gpu in gpus):
        return CUDA_BUILD
    if any(gpu.vendor == "AMD" for gpu in gpus):
        return ROCM_BUILD
    return CUDA_BUILD if any(gpu.has_cuda_kernels for gpu in gpus) else "cpu"


def advise_on_unused_gpus(gpus: Sequence[GraphicsCard], installed: str, installation: Installation) -> str:
    """Return what to do so that torch can use these cards, given the name of the build that cannot."""
    if not gpus:
        return f"no GPU is visible. If this machine has one, {advise_on_failing_driver()}"
    wanted = choose_build(gpus)
    install = f"install the build of PyTorch for it: {installation.torch_command(TORCH_VERSION, wanted)}"
    if wanted == "cpu":
        return "no supported version of PyTorch has kernels for it"
    if wanted == ROCM_BUILD:
        if not installed.startswith("rocm"):
            return install
        return (
            "check that ROCm supports it, and give this user access to it: sudo usermod -aG render,video $USER, and "
            "log in again"
        )
    has_cuda = installed.startswith("cu")
    if any(gpu.runs_cuda for gpu in gpus):
        return advise_on_failing_driver() if has_cuda else install
    found = max(gpu.driver for gpu in gpus)
    problem = f"its driver {found} is too old" if found else "no driver is loaded"
    update = f"{problem}, so install version {MIN_DRIVER} or newer of NVIDIA's driver, and reboot"
    update += "" if found else ". If the driver has just been updated, a reboot is enough"
    return update if has_cuda else f"{update}. Then {install}"


def advise_on_failing_driver() -> str:
    """Return what to do about a GPU that has a suitable driver and build of torch, and still does not work."""
    if detect_wsl() is not None:
        return "run wsl --shutdown in PowerShell, and open Linux again"
    return (
        "reboot, and check that nvidia-smi works. After a suspend, it is enough to close all programs that use CUDA, "
        "and run: sudo rmmod nvidia_uvm && sudo modprobe nvidia_uvm"
    )


def find_gpus(pci_devices: Path = PCI_DEVICES) -> list[GraphicsCard]:
    """Return this machine's NVIDIA and AMD cards, including those that torch cannot use."""
    on_bus = [gpu for folder in sorted(pci_devices.glob("*")) if (gpu := _read_pci_device(folder))]
    if known := _ask_nvidia_driver():
        return [*known, *(gpu for gpu in on_bus if gpu.vendor == "AMD")]
    return on_bus


def _ask_nvidia_driver() -> list[GraphicsCard]:
    import pynvml

    try:
        pynvml.nvmlInit()
        driver = int(str(pynvml.nvmlSystemGetDriverVersion()).partition(".")[0])
        gpus = []
        for handle in map(pynvml.nvmlDeviceGetHandleByIndex, range(pynvml.nvmlDeviceGetCount())):
            major, minor = pynvml.nvmlDeviceGetCudaComputeCapability(handle)
            gpus.append(GraphicsCard("NVIDIA", str(pynvml.nvmlDeviceGetName(handle)), (major, minor), driver))
    except pynvml.NVMLError:
        return []
    return gpus


def _read_pci_device(folder: Path) -> GraphicsCard | None:
    with suppress(OSError, ValueError):
        vendor = int((folder / "vendor").read_text(), 16)
        is_display = int((folder / "class").read_text(), 16) >> 16 == 0x03
        if is_display and vendor == 0x10DE:
            return GraphicsCard("NVIDIA", "NVIDIA GPU")
        if is_display and vendor == 0x1002 and int((folder / "mem_info_vram_total").read_text()) >= MIN_AMD_BYTES:
            return GraphicsCard("AMD", "AMD GPU")
    return None


if __name__ == "__main__":
    found = find_gpus()
    print(f"peerloom: found {', '.join(gpu.name for gpu in found) or 'no NVIDIA or AMD GPU'}", file=sys.stderr)
    print(choose_build(found))
