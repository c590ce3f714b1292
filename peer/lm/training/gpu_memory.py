"""How much memory of a GPU this process may use, given the desktop, games and other peers.

On Windows and WSL2, an allocation that exceeds the GPU's memory does not fail. It spills into RAM, where training is
many times slower. PyTorch's allocator is therefore limited to the memory that is free, so that it raises an
out-of-memory error on every platform. All functions require an NVIDIA or AMD GPU.
"""

from functools import cache

import torch

from peer.system import gpu_usage, siblings

MARGIN_BYTES = 2**28
"""Memory that the allocator leaves for CUDA's libraries and for the desktop to grow."""

DESKTOP_BYTES = 2**30
"""GPU memory that the driver and a desktop typically use."""


def limit_allocator(device: torch.device) -> int:
    """Limit PyTorch's allocator to the memory that other processes leave at present.

    Returns:
        The memory that this process holds or could take, including `MARGIN_BYTES`.
    """
    free_bytes, total_bytes = _query_memory(device)
    if free_bytes < MARGIN_BYTES:  # Part of the cache may have spilled, and the limit does not apply to cached memory.
        torch.cuda.empty_cache()
        free_bytes, total_bytes = _query_memory(device)
    available_bytes = torch.cuda.memory_reserved(device) + free_bytes
    fraction = (available_bytes - MARGIN_BYTES) / total_bytes
    torch.cuda.set_per_process_memory_fraction(min(1.0, max(0.0, fraction)), device.index)
    return available_bytes


def claim_share(device: torch.device) -> int:
    """Count this process among those that train on a GPU, limit its allocator, and return the memory to plan with.

    The processes divide the GPU equally. Otherwise, the first would fill it with large micro-batches, or all of them
    would count on the same free memory. A process can exceed its share if its smallest micro-batch requires that.
    """
    available_bytes = limit_allocator(device)
    properties = torch.cuda.get_device_properties(device)
    group = f"training-{getattr(properties, 'uuid', device.index or 0)}"
    siblings.join_group(group)
    count = len(siblings.find_siblings(group))
    return min(available_bytes, (properties.total_memory - DESKTOP_BYTES) // count) if count > 1 else available_bytes


def _query_memory(device: torch.device) -> tuple[int, int]:
    """Return the free and the total memory. On Windows, only NVML accounts for the memory of other processes."""
    free_bytes, total_bytes = torch.cuda.mem_get_info(device)
    usage = _open_gpu(str(device))
    reported_bytes = usage.free_bytes() if usage else None
    return free_bytes if reported_bytes is None else min(free_bytes, reported_bytes), total_bytes


_open_gpu = cache(gpu_usage.open_gpu)
