"""The benchmarks run and report consistent numbers; timings are not tested."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from benchmarks import gpu
from benchmarks.harness import Report, alternate, ratio_with_spread
from peer.core.compression import parse_codec, tensor_slices
from peer.core.divergence import MAX_SAMPLES
from peer.lm.models.causal_lm import build_on_meta
from peer.lm.models.configs import resolve_config
from peer.simulation.config import Grid
from peer.simulation.network_model import Links
from tests.support import browser
from tests.support.markdown import rows

ROOT = Path(__file__).parents[1]
COMMANDS = (
    "data",
    "exchange",
    "finetune",
    "fuzz",
    "gpu",
    "library",
    "memory",
    "poison",
    "reach",
    "scale",
    "stall",
    "step",
    "storm",
    "time_to_loss",
    "train",
    "unequal",
    "upload",
)
CODEC = "rank4-int8"
OVERHEAD_BYTES = 2048 + 4 * MAX_SAMPLES
"""Offer, answer, Commit, Done, frame headers, and the sample used to estimate divergence."""


def run(name: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, str(ROOT / "benchmarks" / f"{name}.py"), *arguments]
    return subprocess.run(command, cwd="/", capture_output=True, text=True, check=False)


def test_a_report_is_a_table_or_json_with_the_same_rows() -> None:
    found: list[dict[str, Any]] = [{"codec": "none", "seconds": 1.234}, {"codec": "int8"}]
    report = Report("Title", {"codec": ("codec", ""), "time s": ("seconds", ".1f")}, found)
    assert str(report).splitlines()[3:] == ["codec  time s", "─" * 13, "none      1.2", "int8"]
    assert json.loads(report.to_json())["rows"] == found


def test_two_variants_run_in_alternating_order() -> None:
    order: list[str] = []

    def record(name: str, result: float) -> float:
        order.append(name)
        return result

    pairs = alternate(lambda: record("a", 2.0), lambda: record("b", 1.0), 3)
    assert order == ["a", "b", "b", "a", "a", "b"]
    assert ratio_with_spread(pairs) == {"ratio": 0.5, "lowest_ratio": 0.5, "highest_ratio": 0.5}


@pytest.mark.parametrize("name", ["speedup", "grids/large", "grids/long", "grids/published"])
def test_the_simulator_accepts_the_experiments(name: str) -> None:
    grid = Grid.load(ROOT / "benchmarks" / f"{name}.toml")
    for experiment in grid.experiments:
        if experiment.links is not None:
            assert len(Links.load(experiment.links, experiment.peers).peers) == experiment.peers
        assert experiment.run.data.corpus == ("moby-dick",)  # needs no download


def test_the_recipe_is_compared_at_a_third_of_the_tokens() -> None:
    grid = Grid.load(ROOT / "benchmarks" / "grids" / "recipe.toml")
    tokens = {
        e.label: e.peers * e.run.rounds * (e.run.inner_steps or 0) * e.run.tokens_per_step for e in grid.experiments
    }
    assert {tokens[grid.references[label]] / tokens[label] for label in tokens if label.startswith("Qwen3")} == {3}


@pytest.mark.slow
@pytest.mark.parametrize("name", COMMANDS)
def test_every_benchmark_has_help_and_a_section_in_the_readme(name: str) -> None:
    ended = run(name, "--help")
    assert ended.returncode == 0, ended.stderr
    assert "--json" in ended.stdout
    assert f"\n## {name}.py\n" in (ROOT / "benchmarks" / "README.md").read_text()


@pytest.mark.slow
def test_the_gpu_checks_run_on_a_cpu_with_small_models(tmp_path: Path) -> None:
    ended = run("gpu", "--device", "cpu", "--out", str(tmp_path / "gpu.json"))
    assert ended.returncode == 0, ended.stderr
    table = json.loads((tmp_path / "gpu.json").read_text())["rows"]
    assert {row["result"] for row in table} == {"pass", "not run"}
    assert all(row["details"] for row in table)


def die(folder: Path) -> dict[str, Any]:
    os.abort()


@pytest.mark.slow
def test_crashing_check_is_reported_as_a_row_of_the_gpu_table(tmp_path: Path) -> None:
    assert gpu.run_in_own_process(die, tmp_path / "check", 60.0)["result"] == "fail"


@pytest.mark.slow
def test_documented_gpu_memory_matches_the_benchmark() -> None:
    ended = run("memory")
    assert ended.returncode == 0, ended.stderr
    computed = [line.split() for line in ended.stdout.splitlines() if line.startswith("gpt-")]
    documented = [[cell for cell in row if cell != "–"] for row in rows("models.md", "Which model fits which GPU")]
    assert [[cell.strip("`") for cell in row] for row in documented] == computed


@pytest.mark.slow
def test_lora_of_a_3b_model_fits_12_gb() -> None:
    assert json.loads(run("memory", "--lora", "16", "--json").stdout)["rows"][-1]["gb"] < 12


@pytest.fixture(scope="module")
def exchange() -> dict[str, Any]:
    ended = run("exchange", "--quick", "--codec", CODEC, "--json")
    assert ended.returncode == 0, ended.stderr
    ours, hivemind = json.loads(ended.stdout)["rows"]
    assert (ours["codec"], hivemind["codec"]) == (CODEC, "hivemind, fp16")
    return {"ours": ours, "hivemind": hivemind}


@pytest.mark.slow
def test_exchange_respects_its_codec_budget(exchange: dict[str, Any]) -> None:
    shapes = {name: tuple(weight.shape) for name, weight in build_on_meta(resolve_config("gpt-10m")).named_parameters()}
    cut = tensor_slices(shapes, parse_codec(CODEC))
    budget = sum(sum(part.leg_bytes) * (1 if len(part.shape) > 1 else 0.25) for part in cut)
    sent_bytes = 1e6 * (exchange["ours"]["sent_mb"] + exchange["ours"]["received_mb"])
    assert 0.95 * budget < sent_bytes < budget + 2 * OVERHEAD_BYTES


@pytest.mark.slow
def test_an_exchange_and_hivemind_both_average_the_models(exchange: dict[str, Any]) -> None:
    assert 0 < exchange["ours"]["distance_left"] < 0.11
    assert 0 < exchange["hivemind"]["distance_left"] < 0.2


@pytest.mark.slow
def test_an_unknown_codec_is_refused_in_one_sentence() -> None:
    ended = run("exchange", "--codec", "rank0")
    assert ended.returncode == 1
    assert ended.stderr.startswith("exchange.py: unknown codec 'rank0'")
    assert ended.stdout == ""


@pytest.mark.slow
def test_corrupted_input_is_refused_or_accepted() -> None:
    ended = run("fuzz", "--inputs", "500", "--only", "address", "--json")
    assert ended.returncode == 0, ended.stderr
    (row,) = json.loads(ended.stdout)["rows"]
    assert row["inputs"] == row["refused"] + row["accepted"] >= 500
    assert row["refused"] > 0 and row["accepted"] > 0


@pytest.mark.slow
@pytest.mark.skipif(bool(browser.MISSING), reason=f"{' and '.join(browser.MISSING)} missing")
def test_dashboard_overhead_is_measured() -> None:
    ended = run("train", "--page", "--quick", "--json")
    assert ended.returncode == 0, ended.stderr
    (row,) = json.loads(ended.stdout)["rows"]
    assert 0 < row["page"] < 1 and 0 < row["browser"] < 1
