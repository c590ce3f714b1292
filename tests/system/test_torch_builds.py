"""Each card gets a build of torch that has kernels for it and runs with its driver."""

import sys
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from peer.system.installation import Installation
from peer.system.torch_builds import (
    CUDA_BUILD,
    CUDA_CAPABILITIES,
    TORCH_VERSION,
    GraphicsCard,
    advise_on_unused_gpus,
    choose_build,
    find_gpus,
)
from tests.support.markdown import ROOT
from tests.support.second_device.machines import MACHINES
from tests.support.second_device.nvml import StandInNvml

# Capabilities are from developer.nvidia.com/cuda-gpus.
GTX_780 = GraphicsCard("NVIDIA", "GTX 780", (3, 5), 470)
GTX_1080 = GraphicsCard("NVIDIA", "GTX 1080", (6, 1), 580)
RTX_3060 = GraphicsCard("NVIDIA", "RTX 3060", (8, 6), 580)
RTX_5090 = GraphicsCard("NVIDIA", "RTX 5090", (12, 0), 580)
NO_DRIVER = GraphicsCard("NVIDIA", "NVIDIA GPU")
RADEON = GraphicsCard("AMD", "AMD GPU")


@pytest.mark.parametrize(
    ("gpus", "build"),
    [
        ([], "cpu"),
        ([GTX_780], "cpu"),
        ([GTX_1080], "cpu"),
        ([RTX_3060], "cu132"),
        ([RTX_5090], "cu132"),
        ([replace(RTX_3060, driver=535)], "cu132"),
        ([replace(RTX_3060, driver=535), RADEON], "rocm10.0"),
        ([NO_DRIVER], "cu132"),
        ([RTX_3060, GTX_1080], "cu132"),
        ([GTX_1080, RTX_5090], "cu132"),
        ([RADEON], "rocm10.0"),
        ([RTX_3060, RADEON], "cu132"),
        ([GTX_780, RADEON], "rocm10.0"),
    ],
)
def test_the_build_suits_the_cards_and_the_driver(gpus: list[GraphicsCard], build: str) -> None:
    assert choose_build(gpus) == build


def test_the_builds_are_those_of_the_pinned_torch() -> None:
    assert f"\ntorch=={TORCH_VERSION}\n" in (ROOT / "constraints.txt").read_text()
    if torch.__version__.partition("+")[0] == TORCH_VERSION:
        kernels = torch.cuda.PYTORCH_RELEASES_CODE_CC[f"{CUDA_BUILD[2:4]}.{CUDA_BUILD[4]}"]["x86_64"]
        oldest, newest = CUDA_CAPABILITIES
        assert (oldest, newest[0]) == (divmod(min(kernels), 10), max(kernels) // 10)


@pytest.mark.parametrize(
    ("gpu", "installed", "steps"),
    [
        (GTX_1080, "cu132", set()),
        (RTX_3060, "cpu", {"+cu132"}),
        (RTX_3060, "cu132", {"nvidia-smi"}),
        (NO_DRIVER, "cu132", {"version 580"}),
        (replace(RTX_3060, driver=570), "cu132", {"version 580"}),
        (replace(RTX_3060, driver=570), "cpu", {"version 580", "+cu132"}),
        (RADEON, "cu132", {"+rocm10.0"}),
        (RADEON, "rocm10.0.26015", {"usermod"}),
        (GTX_780, "cu132", set()),
    ],
)
def test_the_advice_has_the_steps_that_are_needed_and_no_others(
    gpu: GraphicsCard, installed: str, steps: set[str]
) -> None:
    advice = advise_on_unused_gpus([gpu], installed, Installation("pip install"))
    known = ("+cu132", "+rocm10.0", "+cpu", "version 580", "nvidia-smi", "usermod")
    assert {step for step in known if step in advice} == steps


def test_cards_are_found_without_a_driver_and_integrated_ones_are_ignored(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    devices = {
        "GeForce": {"vendor": "0x10de", "class": "0x030000"},
        "GeForce's audio": {"vendor": "0x10de", "class": "0x040300"},
        "Intel": {"vendor": "0x8086", "class": "0x030000"},
        "Radeon": {"vendor": "0x1002", "class": "0x030000", "mem_info_vram_total": "12868124672"},
        "Ryzen": {"vendor": "0x1002", "class": "0x030000", "mem_info_vram_total": "536870912"},
    }
    for name, files in devices.items():
        (tmp_path / name).mkdir()
        for file, text in files.items():
            (tmp_path / name / file).write_text(f"{text}\n")
    monkeypatch.setitem(sys.modules, "pynvml", StandInNvml(MACHINES["amd"]))
    assert find_gpus(tmp_path) == [NO_DRIVER, RADEON]
    monkeypatch.setitem(sys.modules, "pynvml", StandInNvml(MACHINES["two-t4"]))
    assert find_gpus(tmp_path) == [*[GraphicsCard("NVIDIA", "Tesla T4", (7, 5), 580)] * 2, RADEON]
