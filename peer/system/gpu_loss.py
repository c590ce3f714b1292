"""Recognize a GPU that has stopped working, as after a suspend or a reset of its driver.

Such an error is sticky: every later call of CUDA repeats it, the GPU's memory is gone, and only a new process can use
the GPU again. It can appear in any operation and with any message, so it is recognized by asking the GPU once more.
"""

import torch

from peer.errors import GpuLost


def find_gpu_loss(device: torch.device) -> GpuLost | None:
    """Return the error to raise if this process has lost the device. Call this after an operation has failed."""
    if device.type != "cuda":
        return None
    try:
        torch.cuda.current_stream(device).query()
    except RuntimeError as error:
        reason = str(error).partition("\n")[0]
        return GpuLost(
            f"the GPU {device} has stopped working ({reason}), as it can after a suspend; only a new process can use "
            "it again, and resumes from the last checkpoint"
        )
    return None
