"""Plots of validation loss, divergence and speed-up."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean, median
from typing import Literal

lazy from matplotlib.figure import Figure
lazy from matplotlib.ticker import EngFormatter

from peer.errors import ConfigError
from peer.simulation.results import Point, Row, speedup_curves


@dataclass(frozen=True)
class Chart:
    """A plot of one field of `Point` against another. `log` specifies which axis, if any, uses a logarithmic scale."""

    file: str
    x: Literal["round", "bytes", "seconds"]
    x_label: str
    y: Literal["heldout_average", "divergence"]
    y_label: str
    log: Literal["x", "y", ""] = ""


_LOSS = "validation loss of the averaged weights (nats/token)"

CHARTS = (
    Chart("loss-rounds.png", "round", "rounds", "heldout_average", _LOSS),
    Chart("loss-bytes.png", "bytes", "mean bytes sent per peer", "heldout_average", _LOSS, log="x"),
    Chart("loss-seconds.png", "seconds", "simulated seconds", "heldout_average", _LOSS),
    Chart("divergence-rounds.png", "round", "rounds", "divergence", "divergence of the peers", log="y"),
)


def mean_over_seeds(runs: Sequence[Sequence[Point]]) -> list[Point]:
    """Average the measurements across seeds. Only rounds that were measured for every seed are included."""
    by_round = [{point.round: point for point in run} for run in runs]
    common = sorted(set[int].intersection(*map(set, by_round)))
    return [_mean([points[number] for points in by_round]) for number in common]


def _mean(points: Sequence[Point]) -> Point:
    train = [math.nan if point.train_loss is None else point.train_loss for point in points]
    return Point(
        round=points[0].round,
        seconds=fmean(point.seconds for point in points),
        bytes=fmean(point.bytes for point in points),
        train_loss=fmean(train),
        heldout_average=fmean(point.heldout_average for point in points),
        heldout_peers=tuple(loss for point in points for loss in point.heldout_peers),
        divergence=fmean(point.divergence for point in points),
    )


def draw(series: Mapping[str, Sequence[Point]], folder: Path, rows: Sequence[Row] = ()) -> None:
    """Write all plots to a folder as PNG files.

    Raises:
        ConfigError: If a file cannot be written.
    """
    figures = {chart.file: figure(chart, series) for chart in CHARTS}
    if speedups := {row.label: row.speedup for row in rows if row.speedup is not None}:
        figures["speedup.png"] = _speedup_figure(speedups)
    if curves := [each for each in speedup_curves(rows) if len(each) > 1]:
        figures["speedup-peers.png"] = scaling_figure(curves)
    for name, picture in figures.items():
        try:
            picture.savefig(folder / name, dpi=150)
        except OSError as error:
            raise ConfigError(f"cannot write '{folder / name}': {error.strerror}; change the --out folder") from error


def _speedup_figure(speedups: Mapping[str, float]) -> Figure:
    picture = Figure(figsize=(8, 1.2 + 0.27 * len(speedups)), layout="constrained")
    axes = picture.add_subplot(xlabel="simulated speed-up over one peer at equal validation loss", xmargin=0.1)
    bars = axes.barh([label.replace("$", r"\$") for label in speedups], list(speedups.values()))
    axes.bar_label(bars, fmt="%.1f ×", padding=3)
    axes.axvline(1.0, color="gray", linewidth=0.8, zorder=0)
    axes.invert_yaxis()
    return picture


def scaling_figure(curves: Sequence[Sequence[Row]]) -> Figure:
    """Return a plot of the speed-up against the number of peers. Dotted lines show the forecast."""
    picture = Figure(figsize=(7, 4.4), layout="constrained")
    axes = picture.add_subplot(
        title=f"{curves[0][0].model_bytes // 4:,} parameters",
        xlabel="equally fast peers",
        ylabel="simulated speed-up over one peer",
    )
    for rows in curves:
        sweeps = fmean(row.sweeps for row in rows)
        label = f"{rows[0].algorithm}, {float(f'{sweeps:.1g}'):,g} sweeps"
        (line,) = axes.plot([row.peers for row in rows], [row.speedup or 0.0 for row in rows], "o-", label=label)
        if rows[0].forecast:
            forecasts = [row.forecast or math.nan for row in rows]
            axes.plot([row.peers for row in rows], forecasts, "x:", color=line.get_color(), label="its forecast")
    axes.set_xscale("log", base=2)
    axes.xaxis.set_major_formatter("{x:,g}")
    axes.set_ylim(bottom=0)
    axes.grid(alpha=0.3)
    axes.legend(loc="upper left")
    return picture


def figure(chart: Chart, series: Mapping[str, Sequence[Point]]) -> Figure:
    """Return a plot with one line per series. Zeros are omitted on a logarithmic axis."""
    picture = Figure(figsize=(9, max(4.8, 0.25 * len(series))), layout="constrained")
    axes = picture.add_subplot(xlabel=chart.x_label, ylabel=chart.y_label)
    shown = []
    for number, (label, points) in enumerate(series.items()):
        points = [point for point in points if not chart.log or getattr(point, getattr(chart, chart.log)) > 0]
        xs, ys = ([getattr(point, field) for point in points] for field in (chart.x, chart.y))
        axes.plot(xs, ys, "-" if number < 10 else "--", label=label.replace("$", r"\$"))
        shown.append(ys[1:] if len(ys) > 3 else ys)
    if chart.log and any(shown):
        (axes.set_xscale if chart.log == "x" else axes.set_yscale)("log")
    if chart.x == "bytes":
        axes.xaxis.set_major_formatter(EngFormatter(unit="B"))
    finite = [ys for ys in ([y for y in ys if math.isfinite(y)] for ys in shown) if ys]
    if chart.y == "heldout_average" and finite:
        # Limit the y-axis so that the initial drop in loss and any diverging runs do not dominate the plot.
        axes.set_ylim(0.98 * min(map(min, finite)), 1.1 * median(ys[0] for ys in finite))
    axes.grid(alpha=0.3)
    picture.legend(loc="outside right upper")
    return picture
