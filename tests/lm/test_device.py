"""`peer.lm.device`: the device and precision that a peer trains with."""

import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest
import torch

from peer.errors import ConfigError
from peer.lm.daemon.config import Config
from peer.lm.device import DTYPES, choose_backend, choose_device
from peer.lm.precision import amd_dtype, matmul_dtype, nvidia_dtype
from peer.system.compiler import compiler_warning


def test_missing_device_error_suggests_an_available_one() -> None:
    assert choose_device("cpu") == torch.device("cpu")
    with pytest.raises(ConfigError, match=r"use --device (cpu|cuda|mps)"):
        choose_device("cuda:99")


@pytest.mark.parametrize("device", ["cuda:0,cuda:1", "cpu,cpu", "auto", "mps"])
def test_one_device_or_several_are_accepted(device: str) -> None:
    assert Config.of({"device": device}).device == device


@pytest.mark.parametrize("device", ["auto,cpu", "cuda:0,", "cuda:0,auto", "mps,mps", "cuda:0 cuda:1"])
def test_devices_that_cannot_train_together_are_refused(device: str) -> None:
    with pytest.raises(ConfigError, match="a list such as cuda:0,cuda:1"):
        Config.of({"device": device})


def test_default_dtype_is_the_fastest_for_the_gpu() -> None:
    """Compute capabilities from NVIDIA's table: Pascal 6, Volta and Turing 7, Ampere 8, Hopper 9."""
    chips = {(6, 1): "fp32", (7, 0): "fp16", (7, 5): "fp16", (8, 0): "bf16", (8, 6): "bf16", (9, 0): "bf16"}
    assert {chip: nvidia_dtype(chip) for chip in chips} == {chip: DTYPES[name] for chip, name in chips.items()}
    assert matmul_dtype(torch.device("cpu")) == torch.float32


def test_amd_gpus_use_bfloat16_only_if_they_have_it() -> None:
    """Radeon VII, RX 5700 and RX 6800 have no bfloat16 instructions. MI100, MI200, MI300, RX 7900 and RX 9070 do."""
    assert set(map(amd_dtype, ["gfx906:sramecc+:xnack-", "gfx1010", "gfx1030"])) == {torch.float16}
    assert set(map(amd_dtype, ["gfx908", "gfx90a:sramecc+:xnack-", "gfx942", "gfx1100", "gfx1201"])) == {torch.bfloat16}


@pytest.mark.parametrize("dtype", list(DTYPES))
def test_a_given_dtype_is_used(dtype: str) -> None:
    backend = choose_backend("cpu", dtype)
    assert (backend.dtype, backend.compiled) == (DTYPES[dtype], False)
    assert str(backend) == f"cpu in {str(DTYPES[dtype]).removeprefix('torch.')}"


@pytest.mark.parametrize(
    ("programs", "variable", "has_headers", "remedy"),
    [
        (["gcc"], "", True, None),
        (["clang"], "", True, None),
        (["mycc"], "mycc", True, None),
        (["gcc"], "mycc", True, "unset CC"),
        (["apt-get"], "", True, "sudo apt-get install build-essential"),
        (["dnf", "gcc"], "", False, f"sudo dnf install python{sysconfig.get_python_version()}-devel"),
    ],
)
def test_what_triton_lacks_is_named_with_its_remedy(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    programs: list[str],
    variable: str,
    has_headers: bool,
    remedy: str | None,
) -> None:
    for name in programs + ["Python.h"] * has_headers:
        (tmp_path / name).touch(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("CC", variable)
    monkeypatch.setattr(sysconfig, "get_path", lambda name: str(tmp_path))
    warning = compiler_warning()
    assert warning is None if remedy is None else remedy in str(warning)
    assert not choose_backend("cpu").slowdown


TRITON_OVERRIDE = """
import torch
from torch._native import registry
from peer.lm.device import avoid_triton

registry.register_op_override("triton", "aten", "bmm", "CPU", cond=lambda a, b: True, impl=lambda a, b: 0 * a)
registry._register_all_overrides()
ones = torch.ones(1, 1, 1)
before = torch.bmm(ones, ones).item()
avoid_triton()
print(before, torch.bmm(ones, ones).item())
"""


@pytest.mark.slow
def test_eager_mode_can_do_without_triton() -> None:
    """An override for the CPU stands in for the one that torch registers for CUDA."""
    assert subprocess.check_output([sys.executable, "-c", TRITON_OVERRIDE], text=True).split() == ["0.0", "1.0"]
