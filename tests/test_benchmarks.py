"""The benchmarks run and report consistent numbers; timings are not tested."""

import json
import math
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from benchmarks.harness import Report, alternate
from benchmarks.race import repeat_finalists
from peer.simulation.config import Grid
from peer.simulation.network_model import Links
from tests.support import fork_server
from tests.support.markdown import rows
from tests.support.process_swarm import DEADLINE_S
from tests.wan.nat_topology import missing_requirement

ROOT = Path(__file__).parents[1]
TOOLS = {"__init__", "contestants", "facts", "harness", "record"}
COMMANDS = sorted({path.stem for path in (ROOT / "benchmarks").glob("*.py")} - TOOLS)


def run(name: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, str(ROOT / "benchmarks" / f"{name}.py"), *arguments]
    if name == "state":  # It measures resident memory, which a fork shares with its parent.
        return subprocess.run(command, cwd="/", capture_output=True, text=True, check=False)
    return fork_server.run(command, 2 * DEADLINE_S, cwd=Path("/"))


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
    assert pairs == [(2.0, 1.0)] * 3


@pytest.mark.parametrize(
    "name",
    ["speedup", "grids/home_swarm", "grids/nodes", "grids/projection", "grids/published", "grids/rival", "grids/wide"],
)
def test_the_simulator_accepts_the_experiments(name: str) -> None:
    grid = Grid.load(ROOT / "benchmarks" / f"{name}.toml")
    for experiment in grid.experiments:
        if experiment.links is not None:
            assert len(Links.load(experiment.links, experiment.peers).peers) == experiment.peers
        assert experiment.run.data.corpus == ("moby-dick",)  # needs no download


@pytest.mark.parametrize("name", ["speedup", "grids/wide"])
def test_every_swarm_of_peerloom_has_the_settings_that_were_tuned_for_one_machine(name: str) -> None:
    grid = Grid.load(ROOT / "benchmarks" / f"{name}.toml")
    alone, *_ = grid.chosen([grid.reference])
    swarms = [each.run for each in grid.experiments if each.algorithm == "peerloom"]
    assert {(each.inner, each.data, each.outer) for each in swarms} == {
        (alone.run.inner, alone.run.data, alone.run.outer)
    }


def test_the_recipe_is_compared_at_a_third_of_the_tokens() -> None:
    grid = Grid.load(ROOT / "benchmarks" / "grids" / "recipe.toml")
    tokens = {
        e.label: e.peers * e.run.rounds * (e.run.inner_steps or 0) * e.run.tokens_per_step for e in grid.experiments
    }
    assert {tokens[grid.references[label]] / tokens[label] for label in tokens if label.startswith("Qwen3")} == {3}


def test_the_readme_lists_exactly_the_benchmarks_that_exist() -> None:
    readme = (ROOT / "benchmarks" / "README.md").read_text()
    assert sorted(re.findall(r"(?m)^\| \[(\w+)\.py\]", readme)) == COMMANDS


PRINT_HELP = """
import contextlib, io, runpy, sys

for path in sys.argv[1:]:
    sys.argv = [path, "--help"]
    with contextlib.redirect_stdout(io.StringIO()) as text, contextlib.suppress(SystemExit):
        runpy.run_path(path, run_name="__main__")
    if "--json" in text.getvalue():
        print(path)
"""


@pytest.mark.slow
def test_every_benchmark_has_help() -> None:
    paths = [f"{name}.py" for name in COMMANDS]
    ended = fork_server.run([sys.executable, "-c", PRINT_HELP, *paths], DEADLINE_S, cwd=ROOT / "benchmarks")
    assert ended.stdout.split() == paths, ended.stderr


@pytest.mark.slow
def test_documented_gpu_memory_matches_the_benchmark() -> None:
    ended = run("memory")
    assert ended.returncode == 0, ended.stderr
    computed = [line.split() for line in ended.stdout.splitlines() if line.startswith("gpt-")]
    documented = [[cell for cell in row if cell != "–"] for row in rows("models.md", "Which model fits which GPU")]
    assert [[cell.strip("`") for cell in row] for row in documented] == computed


@pytest.mark.slow
def test_documented_cpu_memory_matches_the_benchmark() -> None:
    ended = run("host_memory")
    assert ended.returncode == 0, ended.stderr
    computed = [line.split() for line in ended.stdout.splitlines() if line.startswith("gpt")]
    assert [[cell.strip("`") for cell in row] for row in rows("models.md", "How much RAM a model needs")] == computed


@pytest.mark.release
@pytest.mark.realtime
def test_checkpoints_stay_within_their_memory_bound_and_loading_copies_nothing() -> None:
    ended = run("state", "--part=checkpoint", "--millions=20", "--repeats=1", "--step-seconds=0.1", "--json")
    assert ended.returncode == 0, ended.stderr
    _, periodic, final, resume = json.loads(ended.stdout)["rows"]
    weights_gb = 4 * 20e6 / 1e9
    assert periodic["extra_gb"] < periodic["bound_gb"]
    assert max(final["extra_gb"], resume["extra_gb"]) < weights_gb


@pytest.mark.slow
@pytest.mark.parametrize("options", ["--base llama-3.2-3b", "--base llama-3.1-8b --load-in-4bit"])
def test_lora_of_a_3b_model_and_qlora_of_an_8b_model_fit_12_gb(options: str) -> None:
    assert json.loads(run("memory", "--lora", "16", *options.split(), "--json").stdout)["rows"][-1]["gb"] < 12


@pytest.mark.slow
def test_the_yield_reaches_its_goal_and_stays_below_the_theoretical_limit() -> None:
    """With R bits per element, no code removes more than 1 − 2^(−2R) of a normal difference."""
    ended = run("exchange", "--steps", "4", "--model", "gpt-nano", "--json")
    assert ended.returncode == 0, ended.stderr
    found = [row for row in json.loads(ended.stdout)["rows"] if "yield" in row]
    assert len(found) == 3
    assert all(row["bits"] > 2.5 and row["removed"] < 1 - 2**-4 and row["yield"] >= 0.28 for row in found)


@pytest.mark.release
def test_a_joiner_with_the_default_download_is_within_a_percent_of_an_exact_copy() -> None:
    ended = run("join_loss", "--inner", "adamw", "--round", "5", "--json")
    assert ended.returncode == 0, ended.stderr
    (row,) = (row for row in json.loads(ended.stdout)["rows"] if row["download"] == "default")
    assert max(row["excess"], row["later_excess"]) < 0.01


@pytest.mark.slow
def test_the_start_is_measured_on_two_sizes_of_a_file() -> None:
    ended = run("data_start", "--megabytes", "0.05", "--forms", "CSV", "--json")
    assert ended.returncode == 0, ended.stderr
    found = json.loads(ended.stdout)["rows"]
    assert [(row["command"], row["large_mb"]) for row in found] == [("preview", 0.5), ("join", 0.5)]


@pytest.mark.slow
def test_corrupted_input_is_refused_or_accepted() -> None:
    ended = run("fuzz", "--inputs", "500", "--only", "address", "--json")
    assert ended.returncode == 0, ended.stderr
    (row,) = json.loads(ended.stdout)["rows"]
    assert row["inputs"] == row["refused"] + row["accepted"] >= 500
    assert row["refused"] > 0 and row["accepted"] > 0


@pytest.mark.parametrize(
    ("further_loss_of_second", "repeated"),
    [(2.0, {"first", "second"}), (5.0, {"first", "second", "third"}), (None, {"first", "second", "third"})],
    ids=["order holds", "second falls behind", "second fails"],
)
def test_the_race_repeats_the_methods_that_end_up_best(
    further_loss_of_second: float | None, repeated: set[str]
) -> None:
    losses = {"last": 4.0, "third": 3.0, "second": 2.0, "first": 1.0}
    further = {**losses, "second": further_loss_of_second}
    found = repeat_finalists(
        [{"method": method, "loss": loss} for method, loss in losses.items()],
        lambda method: [{"method": method, "loss": further[method]}],
    )
    assert sorted(row["method"] for row in found) == sorted(repeated)


@pytest.mark.release
@pytest.mark.realtime
@pytest.mark.parametrize("method", ["peerloom", "hivemind", "ddp"])
def test_a_contestant_of_the_race_learns_despite_a_crash(method: str) -> None:
    if missing := missing_requirement():
        pytest.skip(missing)
    options = ["--methods", method, "--networks", "faulty", "--candidates", "1", "--seeds", "1", "--steps", "200"]
    command = [sys.executable, str(ROOT / "benchmarks" / "race.py"), *options, "--json"]
    ended = subprocess.run(command, cwd="/", capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    (row,) = json.loads(ended.stdout)["rows"]
    assert row["loss"] < math.log(65) - 0.5  # An untrained model guesses among 65 characters.
    assert row["curve"][0] > row["curve"][-1] == row["loss"]


@pytest.mark.release
@pytest.mark.realtime
@pytest.mark.timeout(3000)
@pytest.mark.parametrize("public_node", [(), ("--auxiliary",)], ids=["bootstrap", "auxiliary"])
def test_a_rehearsal_beats_the_fastest_machine_and_raises_no_alarm(
    public_node: tuple[str, ...], tmp_path: Path
) -> None:
    """It has its full length, since a short run is spent on joining and faults, and only keeps up with one machine."""
    if missing := missing_requirement():
        pytest.skip(missing)
    command = [
        sys.executable,
        str(ROOT / "benchmarks" / "rehearsal.py"),
        "--json",
        "--keep",
        str(tmp_path),
        *public_node,
    ]
    ended = subprocess.run(command, cwd="/", capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stdout + ended.stderr
