"""Result files round-trip, and comparison rows match hand-computed means and differences."""

import json
import math
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from peer.errors import ConfigError
from peer.simulation.plots import scaling_figure
from peer.simulation.results import (
    Point,
    Result,
    Row,
    SimulationOutcome,
    measurements,
    read,
    row,
    seconds_until,
    share,
    speedup,
    speedup_curves,
    table,
    to_json,
    write,
)

OUTCOME = SimulationOutcome("peerloom", 2, 10, 2.0, (2.0, 2.5), 0.01, 1000.0, 60.0, 800, 4000, 40.0, 2.0, True)
POINTS = tuple(Point(number, 20.0 * number, 0.0, None, 5.0 - number, (1.0,), 0.0) for number in range(1, 4))  # 4, 3, 2
RESULT = Result({"peers": 2, "nested": {"a": None}}, 8000, POINTS, OUTCOME)


def by_seed(outcomes: dict[int, SimulationOutcome]) -> dict[int, Result]:
    return {seed: replace(RESULT, outcome=outcome) for seed, outcome in outcomes.items()}


FIRST = by_seed(
    {0: OUTCOME, 1: replace(OUTCOME, heldout_average=3.0, heldout_peers=(3.0, 4.5), bytes_per_round=3000.0)}
)


def test_result_round_trips(tmp_path: Path) -> None:
    write(tmp_path / "folder" / "results.json", RESULT)
    assert read(tmp_path / "folder" / "results.json") == RESULT


@pytest.mark.parametrize("value", [math.nan, math.inf])
def test_non_finite_loss_is_written_as_null_and_read_as_nan(value: float, tmp_path: Path) -> None:
    write(tmp_path / "r", replace(RESULT, outcome=replace(OUTCOME, heldout_average=value, heldout_peers=(1.0, value))))
    assert json.loads((tmp_path / "r").read_text())["outcome"]["heldout_peers"] == [1.0, None]
    outcome = read(tmp_path / "r").outcome
    assert math.isnan(outcome.heldout_average)
    assert math.isnan(outcome.heldout_peers[1])


def test_unwritable_folder_is_named_in_the_error(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(ConfigError, match=r"cannot write '.*file/results'"):
        write(tmp_path / "file" / "results", RESULT)


def test_a_row_has_mean_and_deviation_over_seeds_and_the_worst_peer_of_all() -> None:
    found = row("a", FIRST, "a", FIRST)
    assert (found.losses, found.heldout_average) == ((2.0, 3.0), 2.5)
    assert found.deviation == pytest.approx(math.sqrt(0.5))
    assert (found.worst_peer, found.bytes_per_round, found.model_share) == (4.5, 2000.0, 0.25)
    assert (found.seeds, found.difference_percent) == ((0, 1), 0.0)
    assert row("a", {0: RESULT}, "a", FIRST).deviation is None


def test_difference_uses_only_the_seeds_common_to_both_runs() -> None:
    second = by_seed({1: replace(OUTCOME, heldout_average=3.3), 2: replace(OUTCOME, heldout_average=100.0)})
    assert row("b", second, "a", FIRST).difference_percent == pytest.approx(10.0)
    assert row("b", second, "a", {}).difference_percent is None


def test_a_seed_that_diverged_is_not_averaged_away() -> None:
    diverged = by_seed({0: OUTCOME, 1: replace(OUTCOME, heldout_average=math.nan, heldout_peers=(2.0, math.nan))})
    found = json.loads(to_json(row("a", diverged, "a", FIRST)))
    assert (found["heldout_average"], found["deviation"], found["worst_peer"]) == (None, None, None)


def test_the_time_to_a_loss_is_interpolated_between_measurements() -> None:
    assert seconds_until(POINTS, 2.5) == pytest.approx(50.0)
    assert seconds_until(POINTS, 4.5) == 20.0  # reached at the first measurement
    assert seconds_until(POINTS, 1.9) is None


def test_the_time_to_the_reference_is_none_if_one_seed_never_reached_it() -> None:
    assert row("a", FIRST, "a", FIRST).seconds_to_reference == pytest.approx((60.0 + 40.0) / 2)
    better = by_seed({0: replace(OUTCOME, heldout_average=1.0), 1: OUTCOME})
    assert row("a", FIRST, "b", better).seconds_to_reference is None


@pytest.mark.parametrize(
    ("value", "text"),
    [(0.0, "0"), (1 / 45, "1/45"), (1 / 2000, "1/2,000"), (0.4, "1/2.5"), (1.0, "1.00 ×"), (1.75, "1.75 ×")],
)
def test_model_share_is_formatted_as_a_fraction_or_a_multiple(value: float, text: str) -> None:
    assert share(value) == text


def test_the_table_has_a_line_for_each_run_with_its_own_reference() -> None:
    lines = table([row("a|b", FIRST, "a|b", FIRST), row("c", FIRST, "d", FIRST)], "a|b").splitlines()
    assert len({len(line) for line in lines[:4]}) == 1
    assert lines[2].replace(" ", "").startswith("|a\\|b|2|2.500±0.707|+0.00%|")
    assert lines[3].startswith("| c [d]")


def test_measurements_are_formatted_as_a_table() -> None:
    lines = measurements(RESULT).splitlines()
    assert [line.split("|")[1].strip() for line in lines[2:5]] == ["1", "2", "3"]
    assert "1/8.0 of the model" in lines[-1]


def test_speedup_interpolates_between_the_best_baselines_of_the_same_model() -> None:
    def run(peers: int, seconds: float, loss: float, model_bytes: int = 8) -> dict[int, Result]:
        return {
            0: Result(
                {},
                model_bytes,
                (),
                SimulationOutcome("ddp", peers, 1, loss, (loss,), 0.0, 0.0, seconds, 0, 0, 0.0, 1, True),
            )
        }

    grid = [run(1, 10, 3.0), run(1, 160, 2.0), run(1, 160, 2.4), run(1, 20, 1.0, model_bytes=16), run(8, 10, 2.5)]
    assert speedup(grid[-1], grid) == pytest.approx(4.0)
    assert speedup(run(8, 10, 1.9), grid) is None


def test_curves_have_the_best_run_of_each_algorithm_and_size_at_each_number_of_sweeps() -> None:
    def run(label: str, peers: int, sweeps: float, speedup: float | None, **changes: Any) -> Row:
        found = replace(row(label, FIRST, label, FIRST), algorithm=label[0], peers=peers, max_speedup=peers)
        return replace(found, sweeps=sweeps, speedup=speedup, **changes)

    rows = [
        run("b large", 32, 880, 9.0),
        run("b tuned", 8, 900, 5.0),
        run("b untuned", 8, 910, 4.0),
        run("b short", 8, 200, 3.0),
        run("b unequal", 8, 900, 6.0, max_speedup=7),
        run("b wider", 8, 900, 7.0, model_bytes=16),
        run("a", 8, 900, 2.0),
        run("a out of range", 2, 900, None),
        run("c silent", 8, 0, 1.0),
    ]
    curves = speedup_curves(rows)
    assert [[each.label for each in curve] for curve in curves] == [["b tuned", "b large"], ["b short"], ["a"]]
    (axes,) = scaling_figure(curves).axes
    assert [np.asarray(line.get_xydata()).tolist() for line in axes.lines] == [[[8, 5], [32, 9]], [[8, 3]], [[8, 2]]]
