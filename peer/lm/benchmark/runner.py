"""Chooses the checks of `peer benchmark` for this machine, and runs them."""

import faulthandler
import gc
import logging
import platform
import shutil
import traceback
from collections.abc import Callable, Iterator
from concurrent.futures.process import BrokenProcessPool
from dataclasses import replace
from functools import partial
from pathlib import Path

import psutil
import torch

from peer import __version__
from peer.errors import ConfigError
from peer.lm.benchmark import correctness, speed
from peer.lm.benchmark.results import CheckResult
from peer.lm.benchmark.swarm import check_swarm
from peer.lm.device import DTYPES, Backend, choose_backend, unused_gpu_warning
from peer.system.progress import activity
from peer.system.subprocesses import core_count, worker_pool
from peer.system.units import size

Check = Callable[[Path], CheckResult]
"""A picklable function that is given a folder that does not exist yet."""

MODELS = ("gpt-125m", "gpt-350m")
ARCHITECTURES = ("gpt-125m", "gpt2-124m")
"""One preset of each architecture."""

CPU_MODEL = "gpt-nano"

CODECS = {False: "codec", True: "one-bit codec"}

CHECK_TIMEOUT_S = 900.0


def choose_gpu(name: str) -> Backend:
    """Return the backend to test.

    Raises:
        ConfigError: If the device is unusable, or if `name` is "auto" and there is no usable GPU.
    """
    backend = choose_backend(name)
    if name == "auto" and backend.device.type == "cpu":
        why = unused_gpu_warning(name, backend.device) or "PyTorch finds no GPU"
        raise ConfigError(f"{why}. In a notebook, select a GPU as the accelerator. To test the CPU, add --device cpu")
    return backend


def describe_machine(backend: Backend) -> dict[str, str]:
    """Return the properties of this machine that explain the results. None of them identifies its owner."""
    device = str(backend)
    if backend.device.type == "cpu":
        device = "**CPU only; no GPU was tested**"
    elif backend.device.type == "cuda":
        memory = size(torch.cuda.get_device_properties(backend.device).total_memory)
        device += f", {memory}, capability {'.'.join(map(str, torch.cuda.get_device_capability(backend.device)))}"
    ram = size(psutil.virtual_memory().total)
    return {
        "device": device,
        "host": f"{platform.system()} {platform.machine()}, {core_count()} cores, {ram}",
        "versions": f"peerloom {__version__}, torch {torch.__version__}, Python {platform.python_version()}",
    }


def list_checks(backend: Backend, model: str | None = None) -> Iterator[tuple[str, Check]]:
    """Yield the names and the checks: first correctness, then speed, and then the swarm.

    Args:
        backend: The backend to test.
        model: The only preset to check at its real size.
    """
    device = backend.device
    is_gpu = device.type != "cpu"
    eager = replace(backend, compiled=False)
    exact = Backend(device)
    if is_gpu:  # These checks compare a device with the CPU.
        for name, dtype in DTYPES.items():
            if dtype in (torch.float32, backend.dtype) or (dtype, backend.dtype) == (torch.float16, torch.bfloat16):
                yield f"gradient in {name}", partial(correctness.check_gradient, Backend(device, dtype))
        for name in [model] if model else ARCHITECTURES:
            yield f"gradient of a layer of {name}", partial(correctness.check_preset_gradient, name, backend)
        for name in correctness.MAX_UPDATE_ERROR:
            yield f"{name} and the outer step", partial(correctness.check_optimizer, name, exact)
        yield "offloading", partial(correctness.check_offloading, exact)
        yield "running out of memory", partial(correctness.check_out_of_memory, exact)
        yield "another program on the GPU", partial(correctness.check_yielding, exact)
    for is_one_bit, codec in CODECS.items():
        yield f"{codec} during training", partial(correctness.check_codec, is_one_bit, eager)
    yield "resuming from a checkpoint", partial(correctness.check_resuming, exact)
    defaults = MODELS if is_gpu else (CPU_MODEL,)
    models = (model,) if model else defaults
    for name in models:
        for is_one_bit, codec in CODECS.items():
            yield f"sizes of {name} in the {codec}", partial(correctness.check_codec_sizes, name, is_one_bit, exact)
        yield f"training {name}", partial(speed.measure_training, name, backend)
    yield f"exchanges of {models[0]}", partial(speed.measure_exchanges, models[0], backend)
    pair = (eager, _choose_second(eager))
    yield f"swarm on {pair[0].device} and {pair[1].device}", partial(check_swarm, pair)


def _choose_second(first: Backend) -> Backend:
    """Return another GPU if there is one, and `first` otherwise."""
    if first.device.type != "cuda" or (count := torch.cuda.device_count()) < 2:
        return first
    return choose_backend(f"cuda:{((first.device.index or 0) + 1) % count}", compiled=False)


def run_checks(checks: list[tuple[str, Check]], folder: Path) -> Iterator[tuple[str, CheckResult]]:
    """Yield the result of each check.

    The checks run in a child process. It is replaced after a failure, because a GPU error breaks all later calls.
    """
    remaining = list(checks)
    while remaining:
        with worker_pool(1) as pool:
            while remaining:
                name, check = remaining.pop(0)
                try:
                    with activity(f"running check {len(checks) - len(remaining)} of {len(checks)}: {name}"):
                        result = pool.submit(run_check, check, folder / str(len(remaining))).result()
                except BrokenProcessPool:
                    result = CheckResult("fail", "the process has crashed or timed out; see its output above")
                yield name, result
                if result.status == "fail":
                    break


def run_check(check: Check, folder: Path) -> CheckResult:
    """Return the result of a check, which fails if it raises an exception. The process exits if the check hangs."""
    logging.getLogger("peer").setLevel(logging.WARNING)
    faulthandler.dump_traceback_later(CHECK_TIMEOUT_S, exit=True)
    try:
        return check(folder)
    except Exception as error:  # noqa: BLE001  the remaining checks should still run
        traceback.print_exc()
        return CheckResult("fail", f"{type(error).__name__}: {error}".partition("\n")[0])
    finally:
        faulthandler.cancel_dump_traceback_later()
        shutil.rmtree(folder, ignore_errors=True)
        gc.collect()
        torch.cuda.empty_cache()
