"""The floating-point format in which a device multiplies matrices."""

import torch

_BF16_CAPABILITY = (8, 0)
_TENSOR_CORE_CAPABILITY = (7, 0)

_AMD_WITHOUT_BF16 = ("gfx8", "gfx900", "gfx902", "gfx906", "gfx909", "gfx90c", "gfx10")
"""AMD architectures without native bfloat16, which are those up to Vega and RDNA 2 (RX 6000).

They are listed by name, because the compute capability that ROCm reports does not distinguish them from later ones.
"""


def matmul_dtype(device: torch.device) -> torch.dtype:
    """Return the fastest dtype that a device supports natively. It is float32 except on NVIDIA and AMD GPUs."""
    if device.type != "cuda":
        return torch.float32
    if torch.version.hip:
        return amd_dtype(torch.cuda.get_device_properties(device).gcnArchName)
    return nvidia_dtype(torch.cuda.get_device_capability(device))


def nvidia_dtype(capability: tuple[int, int]) -> torch.dtype:
    """Return the dtype for a compute capability. Emulated bfloat16 is slow, so older tensor cores use float16."""
    if capability < _TENSOR_CORE_CAPABILITY:
        return torch.float32
    return torch.bfloat16 if capability >= _BF16_CAPABILITY else torch.float16


def amd_dtype(architecture: str) -> torch.dtype:
    """Return the dtype for an architecture such as "gfx1030" or "gfx90a:sramecc+:xnack-"."""
    return torch.float16 if architecture.startswith(_AMD_WITHOUT_BF16) else torch.bfloat16
