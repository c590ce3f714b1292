"""Plotted lines match their data, and plots are written to files."""

import math
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from peer.errors import ConfigError
from peer.simulation.plots import CHARTS, Chart, draw, figure, mean_over_seeds
from peer.simulation.results import Point

ROUNDS, BYTES, SECONDS, DIVERGENCE = CHARTS


def run(rounds: int = 5, **values: Any) -> list[Point]:
    """Return points whose loss falls from 5.5."""
    losses = [5.5 / (1 + number) for number in range(rounds)]
    plain = [Point(n, 2.0 * n, 1e6 * n, loss, loss, (loss, loss), 0.125 * n) for n, loss in enumerate(losses)]
    return [replace(point, **values) for point in plain]


def shown(chart: Chart, series: dict[str, list[Point]]) -> dict[object, list[tuple[float, float]]]:
    (axes,) = figure(chart, series).axes
    return {
        line.get_label(): list(zip(*(np.asarray(each, dtype=float).tolist() for each in line.get_data()), strict=True))
        for line in axes.lines
    }


def test_lines_match_the_data_points() -> None:
    series = {"gossip": run(), "DiLoCo": run(7)}
    for chart in (ROUNDS, SECONDS):
        assert shown(chart, series) == {
            name: [(getattr(each, chart.x), each.heldout_average) for each in points] for name, points in series.items()
        }


def test_logarithmic_axis_omits_zeros() -> None:
    assert shown(BYTES, {"gossip": run()})["gossip"] == [(each.bytes, each.heldout_average) for each in run()[1:]]
    assert shown(DIVERGENCE, {"a": run()})["a"] == [(each.round, each.divergence) for each in run()[1:]]


def test_axis_limits_exclude_the_initial_drop_and_diverged_runs() -> None:
    diverging = [*run(3), replace(run(4)[3], heldout_average=1e4), replace(run(5)[4], heldout_average=1e90)]
    (axes,) = figure(ROUNDS, {"usual": run(), "diverging": diverging}).axes
    low, high = axes.get_ylim()
    assert 0 < low < 5.5 / 5 < 5.5 / 2 < high < 5.5


AWKWARD = {
    "$x_{$": run(),
    "_hidden": run(1),
    "alone": run(bytes=0.0, divergence=0.0),
    "lost": run(heldout_average=math.nan, divergence=math.nan),
    "huge": run(heldout_average=1e38, divergence=1e38),
}


@pytest.mark.slow
@pytest.mark.parametrize("series", [{"lost": AWKWARD["lost"]}, {"alone": AWKWARD["alone"]}, AWKWARD])
def test_the_charts_are_png_files_without_a_warning(series: dict[str, list[Point]], tmp_path: Path) -> None:
    draw(series, tmp_path)
    assert {path.name for path in tmp_path.iterdir()} == {chart.file for chart in CHARTS}
    assert all(path.read_bytes().startswith(b"\x89PNG") for path in tmp_path.iterdir())


def test_unwritable_folder_is_named_in_the_error(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"cannot write '.*nowhere/loss-rounds\.png': "):
        draw({"a": run()}, tmp_path / "nowhere")


def test_the_mean_over_seeds_is_taken_round_by_round() -> None:
    one = [Point(0, 0.0, 0.0, 4.0, 5.0, (5.0, 6.0), 0.0), Point(1, 2.0, 10.0, 4.0, 3.0, (3.0, 3.5), 0.5)]
    other = [Point(0, 0.0, 0.0, 4.0, 7.0, (8.0,), 0.0), Point(1, 4.0, 30.0, 5.0, 4.0, (4.0,), 1.0)]
    assert mean_over_seeds([one, other]) == [
        Point(0, 0.0, 0.0, 4.0, 6.0, (5.0, 6.0, 8.0), 0.0),
        Point(1, 3.0, 20.0, 4.5, 3.5, (3.0, 3.5, 4.0), 0.75),
    ]
    assert [each.round for each in mean_over_seeds([run(5), run(3)])] == [0, 1, 2]
