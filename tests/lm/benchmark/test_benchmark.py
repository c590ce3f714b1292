"""`peer benchmark` on a CPU. tests/gpu/on_twin.py injects wrong results into a device."""

import math
import os
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from multiprocessing.connection import Connection, Pipe
from pathlib import Path
from typing import Any

import pytest
import torch

from peer.averaging.delta import Delta
from peer.lm.benchmark.correctness import check_codec_sizes
from peer.lm.benchmark.results import CheckResult, compare, write_report
from peer.lm.benchmark.runner import ARCHITECTURES, run_checks
from peer.lm.benchmark.swarm import Lockstep
from peer.lm.device import Backend
from peer.lm.manifest import Manifest
from peer.lm.models.configs import preset_names
from tests.averaging.fault_scenario import crash
from tests.support.process_swarm import run_peer


@pytest.mark.parametrize(("value", "status"), [(0.1, "pass"), (0.2, "fail"), (math.nan, "fail")])
def test_a_value_passes_only_within_its_limit(value: float, status: str) -> None:
    assert compare("error", value, 0.1).status == status


@pytest.mark.parametrize("is_one_bit", [False, True])
def test_the_codec_is_verified_at_the_sizes_of_a_preset(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_one_bit: bool
) -> None:
    check = partial(check_codec_sizes, "gpt-nano", is_one_bit, Backend(torch.device("cpu")), tmp_path)
    assert check().status == "pass"
    add = Delta.add_
    monkeypatch.setattr(Delta, "add_", lambda delta, factor, weights: add(delta, 2 * factor, weights))
    assert check().status == "fail"


def test_the_gradient_of_every_architecture_of_the_presets_is_checked() -> None:
    def architectures(names: Iterable[str]) -> set[str]:
        return {Manifest.preset(name).config["model_type"] for name in names}

    assert architectures(ARCHITECTURES) == architectures(preset_names())


def test_a_fast_peer_keeps_step_with_a_slow_one_until_that_has_finished() -> None:
    taken = []

    def train(partner: Connection, steps: int, step_s: float) -> None:
        with closing(Lockstep(partner)) as lockstep:
            for step in range(steps):
                lockstep.wait()
                time.sleep(step_s)
                taken.append(step)

    one, other = Pipe()
    with one, other, ThreadPoolExecutor(2) as pool:
        list(pool.map(train, [one, other], [5, 3], [0.0, 0.01]))
    assert taken == [0, 0, 1, 1, 2, 2, 3, 4]


def test_a_report_contains_no_path_address_or_key() -> None:
    secrets = ["/home/ada/.cache/x.so", "~/ada/run", "203.0.113.7", "peerloom:3wqSXRAY", "abcdefgh" * 4]
    failure = CheckResult("fail", f"cannot load '{secrets[0]}' | {' '.join(secrets)}")
    report = write_report({}, [("one", failure), ("two", CheckResult("measured", "1,000 tokens/s, 40% of FLOP/s"))])
    assert not [each for each in (*secrets, "ada") if each in report]
    assert "1 FAILED" in report and "1,000 tokens/s, 40% of FLOP/s" in report


@pytest.mark.slow
@pytest.mark.skipif(torch.cuda.is_available(), reason="needs a machine without a GPU")
def test_a_cpu_cannot_pass_as_a_gpu() -> None:
    assert "--device cpu" in run_peer("benchmark", status=1).stderr


@pytest.mark.slow
def test_a_check_that_crashes_or_raises_fails_and_the_others_still_run(tmp_path: Path) -> None:
    checks: list[tuple[str, Any]] = [("crash", crash), ("raise", os.listdir), ("pass", partial(CheckResult, "pass"))]
    results = dict(run_checks(checks, tmp_path))
    assert [each.status for each in results.values()] == ["fail", "fail", "pass"]
    assert "crashed" in results["crash"].detail and "FileNotFoundError" in results["raise"].detail
