"""Charts of the documentation. They are written as plain SVG, so that they do not change with a plotting library."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from html import escape
from typing import NamedTuple

WIDTH = 760
MARGIN = 20
BARS_LEFT = 220
BARS_WIDTH = 470
BAR_HEIGHT = 16
GROUP_HEIGHT = 4 * BAR_HEIGHT + 18
HEADER_HEIGHT = 84
DOTS_LEFT = 310
DOTS_WIDTH = 380
DOT_ROW_HEIGHT = 21
DOT_GAP = 16
CURVES_LEFT, CURVES_WIDTH, CURVES_HEIGHT = 70, 660, 300
CENTERED = 'text-anchor="middle"'
DASHED = 'stroke-dasharray="4 3"'

INK, FAINT_INK, LIMIT_COLOR = "#1c2030", "#5b6275", "#e9ebf0"
BAND_COLOR, GUIDE_COLOR = "#f5f6f9", "#d3d7e0"
METHODS = {
    "peerloom": "#0b7f62",
    "DiLoCo": "#8c4a08",
    "Streaming DiLoCo": "#d9730d",
    "DiLoCo without waiting": "#f2bf8c",
}
"""The names and colors of a group's bars."""

CURVE_COLORS = ("#0b7f62", "#2b6cb0", "#8e44ad", "#4fb3bf", "#d9730d", "#8c4a08")

Curve = Sequence[Sequence[float]]
"""Pairs of a time in minutes and a loss."""


class Speedups(NamedTuple):
    """What a swarm is worth, in units of its fastest machine. A method that has no value gets no bar.

    Attributes:
        swarm: The label, whose lines have at most 26 characters.
        diloco: DiLoCo's speed-up, including the time that it waits for the network.
        limit: The total speed of the swarm's machines.
    """

    swarm: str
    peerloom: float | None
    diloco: float | None
    streaming_diloco: float | None
    diloco_without_waiting: float | None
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
    middle = top + 2 * BAR_HEIGHT
    label = swarm.swarm.splitlines()
    for number, line in enumerate(label):
        y = middle + 17 * (number - (len(label) - 1) / 2)
        yield text(BARS_LEFT - 12, y, line, style='font-size="14" text-anchor="end"')
    values = (swarm.peerloom, swarm.diloco, swarm.streaming_diloco, swarm.diloco_without_waiting)
    yield rectangle(BARS_LEFT, top - 2, scale * swarm.limit, 4 * BAR_HEIGHT + 4, LIMIT_COLOR)
    # The limit's label keeps clear of those of the bars.
    limit_x = BARS_LEFT + max(scale * swarm.limit + 6, scale * max(each or 0.0 for each in values) + 42)
    yield text(limit_x, middle, f"limit {round(swarm.limit, 1):g}", FAINT_INK)
    for number, (value, color) in enumerate(zip(values, METHODS.values(), strict=True)):
        if value is not None:
            y = top + number * BAR_HEIGHT
            style = "" if number else 'font-weight="bold"'
            yield rectangle(BARS_LEFT, y + 1, scale * value, BAR_HEIGHT - 2, color)
            yield text(BARS_LEFT + scale * value + 5, y + BAR_HEIGHT / 2, f"{value:.1f}", style=style)


def loss_dots(title: str, subtitle: str, groups: Mapping[str, Mapping[str, float | None]], alone: float | None) -> str:
    """Return a dot for each method's loss, grouped by network, and a line for that of one machine.

    Dots take the place of bars because the axis does not start at zero. A method without a loss has failed.
    """
    losses = [loss for each in groups.values() for loss in (*each.values(), alone) if loss is not None]
    ticks = range(math.floor(10 * min(losses) - 0.2), math.ceil(10 * max(losses) + 0.2) + 1)

    def to_x(loss: float) -> float:
        return DOTS_LEFT + DOTS_WIDTH * (10 * loss - ticks[0]) / (len(ticks) - 1)

    bottom = HEADER_HEIGHT + sum(DOT_ROW_HEIGHT * len(each) + DOT_GAP for each in groups.values()) - DOT_GAP
    height = bottom + 52
    lines = [
        *card(title, subtitle, height),
        text(DOTS_LEFT + DOTS_WIDTH / 2, bottom + 34, "validation loss (lower is better)", FAINT_INK, CENTERED),
    ]
    labeled = [tick / 10 for tick in ticks[:: 1 + len(ticks) // 12]]
    lines += [text(to_x(loss), bottom + 14, f"{loss:.1f}", FAINT_INK, CENTERED) for loss in labeled]
    dots: list[str] = []
    top = HEADER_HEIGHT
    for label, methods in groups.items():
        lines.append(rectangle(MARGIN, top - 4, WIDTH - 2 * MARGIN, DOT_ROW_HEIGHT * len(methods) + 8, BAND_COLOR))
        name, *details = label.splitlines()
        lines.append(text(MARGIN + 10, top + DOT_ROW_HEIGHT / 2, name, style='font-size="14" font-weight="bold"'))
        for number, detail in enumerate(details, 1):
            lines.append(text(MARGIN + 10, top + DOT_ROW_HEIGHT / 2 + 18 * number, detail, FAINT_INK))
        best = min((loss for loss in methods.values() if loss is not None), default=None)
        for method, loss in methods.items():
            y = top + DOT_ROW_HEIGHT / 2
            color = METHODS.get(method, FAINT_INK)
            lines.append(text(DOTS_LEFT - 12, y, method, METHODS.get(method, INK), 'text-anchor="end"'))
            if loss is None:
                dots.append(text(DOTS_LEFT, y, "failed", FAINT_INK))
            else:
                x = to_x(loss)
                # A label keeps clear of the line of one machine.
                is_left = alone is not None and 0 < to_x(alone) - x < 52 and x > DOTS_LEFT + 44
                style = 'text-anchor="end" ' * is_left + 'font-weight="bold"' * (loss == best)
                lines.append(rectangle(DOTS_LEFT, y - 0.5, x - DOTS_LEFT - 54 * is_left, 1, GUIDE_COLOR))
                dots.append(f'<circle cx="{x:.1f}" cy="{y:.1f}" r="6" fill="{color}"/>')
                dots.append(text(x + (-10 if is_left else 10), y, f"{loss:.3f}", style=style))
            top += DOT_ROW_HEIGHT
        top += DOT_GAP
    if alone is not None:
        lines.append(f'<path d="M{to_x(alone):.1f} {HEADER_HEIGHT - 6}V{bottom + 4}" stroke="{INK}" {DASHED}/>')
        lines.append(text(to_x(alone), HEADER_HEIGHT - 15, f"one machine: {alone:.3f}", style=CENTERED))
    return "\n".join([*lines, *dots, "</svg>\n"])


def loss_curves(title: str, subtitle: str, runs: Mapping[str, Sequence[Curve]]) -> str:
    """Return the loss over time. A run has several curves if it was interrupted.

    The axis ends at 1.5 times the lowest loss, so that the ends of the curves can be told apart.
    """
    points = [point for curves in runs.values() for curve in curves for point in curve]
    lowest, end = min(loss for _, loss in points), max(minutes for minutes, _ in points)
    ticks = [tenths / 10 for tenths in range(math.floor(10 * lowest), math.ceil(15 * lowest) + 1)]
    top = HEADER_HEIGHT + 30
    bottom = top + CURVES_HEIGHT

    def to_x(minutes: float) -> float:
        return CURVES_LEFT + CURVES_WIDTH * minutes / end

    def to_y(loss: float) -> float:
        return bottom - CURVES_HEIGHT * (loss - ticks[0]) / (ticks[-1] - ticks[0])

    colors = dict(zip(runs, CURVE_COLORS, strict=False))
    lines = [*card(title, subtitle, bottom + 52), *legend(colors)]
    for loss in ticks:
        lines.append(rectangle(CURVES_LEFT, to_y(loss) - 0.5, CURVES_WIDTH, 1, LIMIT_COLOR))
        lines.append(text(CURVES_LEFT - 10, to_y(loss), f"{loss:.1f}", FAINT_INK, 'text-anchor="end"'))
    lines += [text(to_x(each), bottom + 14, str(each), FAINT_INK, CENTERED) for each in range(0, int(end) + 1, 30)]
    lines.append(text(to_x(end / 2), bottom + 34, "minutes", FAINT_INK, CENTERED))
    for name, curves in runs.items():
        for curve in curves:
            shown = " ".join(f"{to_x(minutes):.1f},{to_y(loss):.1f}" for minutes, loss in curve if loss <= ticks[-1])
            lines.append(f'<polyline points="{shown}" fill="none" stroke="{colors[name]}" stroke-width="2"/>')
    return "\n".join([*lines, "</svg>\n"])


def rectangle(x: float, y: float, width: float, height: float, color: str) -> str:
    """Return a filled rectangle."""
    return f'<rect x="{x:.1f}" y="{y:.1f}" width="{width:.1f}" height="{height:.1f}" fill="{color}"/>'


def text(x: float, middle: float, words: str, color: str = INK, style: str = "") -> str:
    """Return a line of text that is vertically centered on `middle`."""
    attributes = f'x="{x:.1f}" y="{middle + 4.5:.1f}" fill="{color}" {style}'
    return f"<text {attributes.strip()}>{escape(words, quote=False)}</text>"
