"""Select the training device and the compute precision."""

import os
from dataclasses import dataclass

import torch

from peer.errors import ConfigError, OutOfMemory
from peer.lm.precision import matmul_dtype
from peer.replica.state import is_out_of_memory
from peer.system import siblings
from peer.system.compiler import compiler_warning
from peer.system.installation import Installation
from peer.system.torch_builds import advise_on_unused_gpus, find_gpus

DTYPES = {"bf16": torch.bfloat16, "fp16": torch.float16, "fp32": torch.float32}


@dataclass(frozen=True)
class Backend:
    """The device and precision used for the forward and backward passes.

    Attributes:
        dtype: The dtype used for autocast and for the weights of a frozen base model. Trainable weights are always
            float32.
        compiled: Whether to use torch.compile.
        slowdown: Why torch.compile is not used although it would be faster, and the remedy.
    """

    device: torch.device
    dtype: torch.dtype = torch.float32
    compiled: bool = False
    slowdown: str = ""

    def __str__(self) -> str:
        name = f" ({torch.cuda.get_device_name(self.device)})" if self.device.type == "cuda" else ""
        return f"{self.device}{name} in {str(self.dtype).removeprefix('torch.')}{', compiled' * self.compiled}"


def choose_device(name: str) -> torch.device:
    """Return the device with the given name.

    The name "auto" selects CUDA if PyTorch supports the GPU, and the CPU otherwise.

    An Apple GPU must be selected explicitly, because PyTorch may crash when several threads use it.

    Raises:
        ConfigError: If PyTorch cannot run a kernel on the device.
    """
    best = "cuda" if torch.cuda.is_available() else "cpu"
    try:
        device = torch.device(best if name == "auto" else name)
        _run_kernel(device)
    except (RuntimeError, AssertionError) as error:
        reason = str(error).splitlines()[0]
        if is_out_of_memory(error):
            raise memory_error(device, "torch to start") from None
        if name == "auto":
            return torch.device("cpu")
        other = "cpu" if name in (best, f"{best}:0") else best
        advice = _installation_advice() if "no kernel image" in reason else f"use --device {other}"
        raise ConfigError(f"--device {name}: {reason}; {advice}") from None
    if device.type == "cuda" and compiler_warning():
        avoid_triton()
    return device


def _run_kernel(device: torch.device) -> None:
    """Test a device. Allocating memory would succeed even if PyTorch had no kernels for it."""
    if device.type == "cuda":
        siblings.join_group()
    torch.ones(1, device=device).item()


def avoid_triton() -> None:
    """Keep eager mode from using Triton, which needs a C compiler. PyTorch does so for some operations."""
    torch.backends.python_native.triton.enabled = False  # type: ignore[attr-defined]


def find_gpu_problem() -> str:
    """Return why PyTorch cannot use a GPU at present and what to do, or an empty string if it can."""
    try:
        _run_kernel(torch.device("cuda"))
    except (RuntimeError, AssertionError) as error:
        advice = "close other programs that use it" if is_out_of_memory(error) else _installation_advice()
        return f"{str(error).splitlines()[0]}; {advice}"
    return ""


def explain_disabled_gpus() -> str:
    """Return why this process could not even use a GPU that works, or an empty string. CUDA is not started."""
    if variable := _find_hiding_variable():
        return f"{variable} hides all GPUs; unset it"
    if torch.version.cuda or torch.version.hip:
        return ""
    if find_gpus():
        return f"this build of PyTorch has no support for one; {_installation_advice()}"
    return "none was found"


def _find_hiding_variable() -> str:
    names = ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES")
    return next((name for name in names if os.environ.get(name) in ("", "-1")), "")


def unused_gpu_warning(name: str, device: torch.device) -> str | None:
    """Return a warning if the device "auto" resolved to the CPU even though this machine has a GPU."""
    if name != "auto" or device.type != "cpu" or _find_hiding_variable() or not (gpus := find_gpus()):
        return None
    return f"PyTorch cannot use the {gpus[0].name} and will run on the CPU; {_installation_advice()}"


def _installation_advice() -> str:
    installed = "cpu"
    if torch.version.hip:
        installed = f"rocm{torch.version.hip}"
    elif torch.version.cuda:
        installed = f"cu{torch.version.cuda.replace('.', '')}"
    return advise_on_unused_gpus(find_gpus(), installed, Installation.detect())


def memory_error(device: torch.device, purpose: str) -> OutOfMemory:
    """Return the exception for an out-of-memory error that smaller micro-batches and offloading cannot avoid."""
    return OutOfMemory(
        f"{device} has too little memory for {purpose}; close other programs that use it, or choose another --device "
        "or a smaller model"
    )


def choose_backend(name: str, dtype: str = "auto", compiled: bool | None = None) -> Backend:
    """Select the device and the precision, and decide whether to compile the model.

    Args:
        name: Device name.
        dtype: A key of `DTYPES`, or "auto" to select the dtype with `matmul_dtype`.
        compiled: Whether to use torch.compile. If None, compilation is enabled on GPUs that compute in 16 bits,
            provided that a C compiler is available for Triton.

    Raises:
        ConfigError: If the device is unusable.
    """
    device = choose_device(name)
    native = matmul_dtype(device)
    slowdown = ""
    if compiled is None and native is not torch.float32:
        slowdown = compiler_warning() or ""
        compiled = not slowdown
    return Backend(device, native if dtype == "auto" else DTYPES[dtype], bool(compiled), slowdown)


def expected_backend(name: str, dtype: str = "auto") -> Backend:
    """Predict the result of `choose_backend` without taking GPU memory. A GPU is assumed to be recent and usable."""
    is_gpu = name.startswith(("auto", "cuda")) and torch.cuda.is_available()
    default = torch.bfloat16 if is_gpu else torch.float32
    return Backend(torch.device("cuda" if is_gpu else "cpu"), DTYPES.get(dtype, default))


def largest_gpu_bytes() -> int:
    """Return the total memory of the largest NVIDIA or AMD GPU, without taking any of it."""
    return max(int(torch.cuda.get_device_properties(index).total_memory) for index in range(torch.cuda.device_count()))
