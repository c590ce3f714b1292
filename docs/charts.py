"""Charts of the documentation. They are written as plain SVG, so that they do not change with a plotting library."""

import math
from collections.abc import Iterator, Mapping, Sequence
from html import escape
from typing import NamedTuple

WIDTH = 760
MARGIN = 20
BARS_LEFT = 220
BARS_WIDTH = 470
BAR_HEIGHT = 16
GROUP_HEIGHT = 2 * BAR_HEIGHT + 18
HEADER_HEIGHT = 84
CURVES_LEFT, CURVES_WIDTH, CURVES_HEIGHT = 60, 670, 300
PANEL_GAP = 24
TICKS_MINUTES = (1, 2, 5, 10, 30, 60)
CENTERED = 'text-anchor="middle"'
DASHED = 'stroke-dasharray="4 3"'

INK, FAINT_INK, LIMIT_COLOR = "#1c2030", "#5b6275", "#e9ebf0"
METHODS = {"peerloom": "#0b7f62", "Streaming DiLoCo": "#d9730d"}
"""The names and colors of a group's bars."""

CURVE_COLORS = ("#0b7f62", "#d9730d", "#8e44ad", "#2b6cb0")
BASELINE_COLORS = (INK, "#9aa1b2")

Curve = Sequence[Sequence[float]]
"""Pairs of a time in minutes and a loss."""

Runs = Mapping[str, Sequence[Curve]]
"""The curves of each run, by its name. A run has several if it was interrupted."""


class Speedups(NamedTuple):
    """What a swarm is worth, in units of its fastest machine. A method that has no value gets no bar.

    Attributes:
        swarm: The label, whose lines have at most 26 characters.
        limit: The total speed of the swarm's machines.
    """

    swarm: str
    peerloom: float | None
    streaming_diloco: float | None
    limit: float


def speedup_bars(title: str, subtitle: str, swarms: Sequence[Speedups]) -> str:
    """Return horizontal bars, grouped by swarm and on one scale."""
    height = HEADER_HEIGHT + GROUP_HEIGHT * len(swarms)
    scale = BARS_WIDTH / max(value or 0.0 for each in swarms for value in each[1:])
    lines = [*card(title, subtitle, height + MARGIN), *legend(METHODS | {"limit: total speed": LIMIT_COLOR})]
    for number, swarm in enumerate(swarms):
        lines += group(swarm, HEADER_HEIGHT + GROUP_HEIGHT * number + 14, scale)
    return "\n".join([*lines, "</svg>\n"])


def card(title: str, subtitle: str, height: float) -> list[str]:
    """Return the beginning of a chart. The white card suits light and dark pages."""
    return [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}"'
        f' viewBox="0 0 {WIDTH} {height}" font-family="Helvetica, Arial, sans-serif" font-size="13">',
        f"<title>{escape(title)}</title>",
        f'<rect width="{WIDTH}" height="{height}" rx="8" fill="#fff"/>',
        text(MARGIN, 26, title, style='font-size="16" font-weight="bold"'),
        text(MARGIN, 47, subtitle, FAINT_INK),
    ]


def legend(colors: Mapping[str, str], y: float = 73) -> Iterator[str]:
    """Yield the names of the colors, which continue on the next line where necessary."""
    x = MARGIN
    for name, color in colors.items():
        width = 40 + round(6.4 * len(name))
        if x + width > WIDTH + MARGIN:
            x, y = MARGIN, y + 20
        yield rectangle(x, y - 6, 12, 12, color)
        yield text(x + 17, y, name)
        x += width


def group(swarm: Speedups, top: float, scale: float) -> Iterator[str]:
    """Yield a swarm's label, its limit and its bars. `scale` is in pixels per machine."""
    middle = top + BAR_HEIGHT
    label = swarm.swarm.splitlines()
    for number, line in enumerate(label):
        y = middle + 17 * (number - (len(label) - 1) / 2)
        yield text(BARS_LEFT - 12, y, line, style='font-size="14" text-anchor="end"')
    values = (swarm.peerloom, swarm.streaming_diloco)
    yield rectangle(BARS_LEFT, top - 2, scale * swarm.limit, 2 * BAR_HEIGHT + 4, LIMIT_COLOR)
    # The limit's label keeps clear of those of the bars.
    limit_x = BARS_LEFT + max(scale * swarm.limit + 6, scale * max(each or 0.0 for each in values) + 42)
    yield text(limit_x, middle, f"limit {round(swarm.limit, 1):g}", FAINT_INK)
    for number, (value, color) in enumerate(zip(values, METHODS.values(), strict=True)):
        if value is not None:
            y = top + number * BAR_HEIGHT
            style = "" if number else 'font-weight="bold"'
            yield rectangle(BARS_LEFT, y + 1, scale * value, BAR_HEIGHT - 2, color)
            yield text(BARS_LEFT + scale * value + 5, y + BAR_HEIGHT / 2, f"{value:.1f}", style=style)


def loss_curves(title: str, subtitle: str, panels: Mapping[str, Runs], baselines: Runs, max_ratio: float) -> str:
    """Return the loss over time, in panels with a heading each and with the same axes.

    Args:
        baselines: Runs that every panel has as dashed lines.
        max_ratio: The axis ends at this multiple of the lowest loss, so that the ends of the curves can be told apart.
    """
    points = [
        point for runs in (*panels.values(), baselines) for run in runs.values() for each in run for point in each
    ]
    lowest, end = min(loss for _, loss in points), max(minutes for minutes, _ in points)
    losses = [tenths / 10 for tenths in range(math.floor(10 * lowest), math.ceil(10 * max_ratio * lowest) + 1)]
    width = (CURVES_WIDTH + PANEL_GAP) / len(panels) - PANEL_GAP
    tick = next(each for each in TICKS_MINUTES if width * each / end >= 50)
    top = HEADER_HEIGHT + 40
    bottom = top + CURVES_HEIGHT

    def to_y(loss: float) -> float:
        return bottom - CURVES_HEIGHT * (loss - losses[0]) / (losses[-1] - losses[0])

    names = dict.fromkeys(name for runs in panels.values() for name in runs)
    colors = dict(zip(names, CURVE_COLORS, strict=False)) | dict(zip(baselines, BASELINE_COLORS, strict=False))
    lines = [*card(title, subtitle, bottom + 52), *legend(colors)]
    lines += [text(CURVES_LEFT - 10, to_y(loss), f"{loss:.1f}", FAINT_INK, 'text-anchor="end"') for loss in losses]
    lines.append(text(CURVES_LEFT + CURVES_WIDTH / 2, bottom + 34, "minutes", FAINT_INK, CENTERED))
    for number, (heading, runs) in enumerate(panels.items()):
        left = CURVES_LEFT + number * (width + PANEL_GAP)
        lines.append(text(left + width / 2, top - 16, heading, style=f'font-weight="bold" {CENTERED}'))
        lines += [rectangle(left, to_y(loss) - 0.5, width, 1, LIMIT_COLOR) for loss in losses]
        for minutes in range(0, int(end) + 1, tick):
            lines.append(text(left + width * minutes / end, bottom + 14, str(minutes), FAINT_INK, CENTERED))
        for name, curves in reversed({**runs, **baselines}.items()):  # The first run is drawn on top.
            for curve in curves:
                shown = [(left + width * minutes / end, to_y(loss)) for minutes, loss in curve if loss <= losses[-1]]
                lines.append(polyline(shown, colors[name], DASHED if name in baselines else ""))
    return "\n".join([*lines, "</svg>\n"])


def polyline(points: Sequence[tuple[float, float]], color: str, style: str) -> str:
    """Return a line through the points."""
    path = " ".join(f"{x:.1f},{y:.1f}" for x, y in points)
    return f'<polyline points="{path}" fill="none" stroke="{color}" stroke-width="2" {style}/>'


def rectangle(x: float, y: float, width: float, height: float, color: str) -> str:
    """Return a filled rectangle."""
    return f'<rect x="{x:.1f}" y="{y:.1f}" width="{width:.1f}" height="{height:.1f}" fill="{color}"/>'


def text(x: float, middle: float, words: str, color: str = INK, style: str = "") -> str:
    """Return a line of text that is vertically centered on `middle`."""
    attributes = f'x="{x:.1f}" y="{middle + 4.5:.1f}" fill="{color}" {style}'
    return f"<text {attributes.strip()}>{escape(words, quote=False)}</text>"
