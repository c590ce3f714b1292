"""`peer compare` simulates a grid into one table, and resumes after failures, an interrupt or a kill."""

import json
import queue
import re
import signal
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from rich.console import Console

from peer.cli.compare import Bar
from peer.errors import ConfigError
from peer.simulation import results
from peer.simulation.plots import CHARTS
from peer.simulation.results import SimulationOutcome
from tests.simulation.simulate_command import files, simulate, start, write_grid
from tests.support.process_swarm import DEADLINE_S, Processes, children, gone


def outcomes(folder: Path, label: str) -> list[SimulationOutcome]:
    return [results.read(path).outcome for path in (folder / "runs" / label).glob("*.json")]


@pytest.mark.slow
def test_a_failed_run_is_reported_and_finished_runs_are_not_repeated(tmp_path: Path) -> None:
    write_grid(tmp_path, length=10000)
    one = tmp_path / "it" / "runs" / "one"

    done = simulate(tmp_path, "compare", "grid.toml", "--out", "it", "--jobs", "2", "--json")
    assert done.exit_code == 1
    record = json.loads(done.stdout)
    assert [run["label"] for run in record["runs"]] == ["one"]
    assert record["missing"] == [{"label": "other", "seed": 0}]
    assert re.search(r"run 'other', seed 0: .*more text", record["failures"][0])
    before = files(one)

    write_grid(tmp_path, length=32)
    done = simulate(tmp_path, "compare", "grid.toml", "--out", "it")
    assert done.exit_code == 0
    assert files(one) == before
    losses = [float(loss) for loss in re.findall(r"^\| (?:one|other) +\| +1 \| +(\d\.\d+)", done.stdout, re.M)]
    saved = outcomes(tmp_path / "it", "one") + outcomes(tmp_path / "it", "other")
    assert losses == [round(outcome.heldout_average, 3) for outcome in saved]
    assert (tmp_path / "it" / "compare.md").read_text() in done.stdout
    assert (tmp_path / "it" / CHARTS[0].file).read_bytes().startswith(b"\x89PNG")

    before = files(tmp_path / "it" / "runs")
    done = simulate(tmp_path, "compare", "grid.toml", "--out", "it", "--json")
    assert (done.exit_code, json.loads(done.stdout)["missing"]) == (0, [])
    assert files(tmp_path / "it" / "runs") == before


@pytest.mark.realtime
def test_an_interrupted_comparison_keeps_the_finished_runs(tmp_path: Path, processes: Processes) -> None:
    write_grid(tmp_path, 16, "rounds = 1000000\nevaluations = 1\n")
    process = start(processes, "compare", "grid.toml", "--out", "it", "--jobs", "1", "--json")
    processes.until(lambda: bool(outcomes(tmp_path / "it", "other")))
    process.send_signal(signal.SIGINT)
    assert process.wait(DEADLINE_S) == 130
    record = json.loads((tmp_path / "out.txt").read_text())
    assert ([run["label"] for run in record["runs"]], record["failures"]) == (["one"], [])
    assert [each["label"] for each in record["missing"]] == ["other"]


@pytest.mark.realtime
def test_a_killed_comparison_leaves_no_process(tmp_path: Path, processes: Processes) -> None:
    write_grid(tmp_path, 16, "inner_steps = 1000000\n")  # rounds that would take hours
    process = start(processes, "compare", "grid.toml", "--out", "it", "--jobs", "1")
    processes.until(lambda: bool(outcomes(tmp_path / "it", "other")))
    workers = children(process.pid)
    assert workers
    process.kill()
    process.wait()
    processes.until(lambda: gone(workers))


def test_invalid_run_is_reported_before_any_simulation_starts(tmp_path: Path) -> None:
    (tmp_path / "grid.toml").write_text('[[run]]\nlabel = "a"\nconfig = { n_head = 3 }\n')
    with pytest.raises(ConfigError, match="run 'a': transformers"):
        simulate(tmp_path, "compare", "grid.toml")
    assert [path.name for path in tmp_path.iterdir()] == ["grid.toml"]


def test_a_log_gets_a_line_even_if_no_round_ends() -> None:
    printed = queue.Queue[str]()
    log: Any = SimpleNamespace(write=printed.put, flush=lambda: None)
    with Bar(Console(file=log, force_terminal=False), total=1000, interval_s=0.01) as bar:
        bar.show(3, "round 3/1000")
        assert any("round 3/1000" in printed.get(timeout=60) for _ in range(100))
