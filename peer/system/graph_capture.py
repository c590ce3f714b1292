"""Lets a background thread use the GPU while the script captures a CUDA graph.

By default, a capture fails as soon as any other thread allocates device memory or waits for a stream. A thread can
declare that it has nothing to do with the captures of others, as the watchdog of PyTorch's NCCL backend does. PyTorch
has no Python function for this, so NVIDIA's driver is called directly.
"""

import ctypes
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache

_THREAD_LOCAL = 1  # CU_STREAM_CAPTURE_MODE_THREAD_LOCAL


@contextmanager
def ignoring_other_captures() -> Iterator[None]:
    """Keep the enclosed calls from invalidating another thread's capture. Without NVIDIA's driver, do nothing."""
    exchange_mode = _find_driver_function()
    mode = ctypes.c_int(_THREAD_LOCAL)
    exchange_mode(ctypes.byref(mode))  # `mode` now holds the previous one.
    try:
        yield
    finally:
        exchange_mode(ctypes.byref(mode))


@cache
def _find_driver_function() -> Callable[[object], object]:
    try:
        return ctypes.CDLL("libcuda.so.1").cuThreadExchangeStreamCaptureMode
    except OSError, AttributeError:
        return lambda mode: None
