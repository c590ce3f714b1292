"""peer top: a live view of the local peer and its swarm."""

import math
import os
import select
import sys
import termios
import time
import tty
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress

import click
from rich.console import Console, Group
from rich.live import Live
from rich.rule import Rule
from rich.table import Column, Table
from rich.text import Text

from peer.membership import member_list
from peer.membership.member_list import PeerList
from peer.monitoring.dashboard.overview import HomeReader, Point, columns, headline, lines, other_peers, peer_rows
from peer.monitoring.status import Status
from peer.system.home import HOME, Home
from peer.system.signals import Interrupts, interrupt_main_thread
from peer.system.units import duration

from .help import Command, home_option

REFRESH_S = 1.0
BARS = " ▁▂▃▄▅▆▇█"
CHART_COLUMNS, CHART_ROWS = 60, 3
COLORS = {"paused": "yellow", "isolated": "yellow", "stalled": "red", "unresponsive": "red", "stopped": "red"}
WIDTH = 120
"""Output width in columns when the output is not a terminal."""


@click.command(name="top", cls=Command)
@home_option
def command(home: str | None) -> None:
    """Show a live view of this machine's peer and its swarm.

    This command only reads files in the peer's home folder, so it also works for a stopped peer. Press q or Ctrl-C to
    quit without stopping the peer. If the output is not a terminal, the view is printed once.
    """
    folder = Home(home or HOME)
    reader = HomeReader(folder)

    def view() -> Group:
        return screen(reader.read(), member_list.read(folder.swarm), time.time(), reader.loss.points)

    if not sys.stdout.isatty():
        Console(width=WIDTH).print(view())
        return
    live = Live(view(), screen=True, auto_refresh=False)
    with suppress(KeyboardInterrupt), Interrupts(interrupt_main_thread), _keys() as pressed, live:
        while pressed(REFRESH_S) not in ("q", "Q", ""):
            live.update(view(), refresh=True)


def screen(status: Status, known: PeerList | None, now_s: float, losses: Sequence[Point] = ()) -> Group:
    """Render this peer's status, its loss curve and a table of the known peers.

    Args:
        status: Status of the local peer.
        known: The other peers in the swarm, or None if the peer list is unavailable.
        now_s: Current Unix time, in seconds.
        losses: Training loss values to plot.
    """
    known = known or PeerList(now_s, 0, ())
    own = Table.grid(Column(style="cyan", no_wrap=True), Column(overflow="fold"), padding=(0, 1))
    for label, text in lines(status):
        if label in ("now", "start", "alarm"):  # These rows may contain commands, which must not be truncated.
            own.add_row(label, Text(text, style="red" if label == "alarm" else ""))
        else:
            own.add_row(label, Text(text, no_wrap=True, overflow="ellipsis"))
    if losses:
        own.add_row("losses", Text("\n".join(chart(losses)), style="green", no_wrap=True))
    peers = Table(*columns(status.unit), box=None, pad_edge=False)
    for cells in peer_rows(known, now_s, status):
        peers.add_row(*(Text(cell, no_wrap=True) for cell in cells))
    color = COLORS.get(status.state, "green")
    title = f"{other_peers(known.count)}, self-reported {duration(max(0.0, now_s - known.time_s))} ago (q to quit)"
    return Group(Text(headline(status), style=f"bold {color}"), own, Rule(Text(title), style="dim"), peers)


def chart(points: Sequence[Point], rows: int = CHART_ROWS) -> list[str]:
    """Render a curve as a text bar chart, labeled with its minimum and maximum values."""
    values = [value for _, _, value in points[:: math.ceil(len(points) / CHART_COLUMNS)]]
    low, high = min(values), max(values)
    scale = (len(BARS) - 1) * rows - 1
    levels = [1 + round(scale * (value - low) / (high - low)) if high > low else 1 for value in values]
    bars = [
        "".join(BARS[min(len(BARS) - 1, max(0, level - (len(BARS) - 1) * row))] for level in levels)
        for row in reversed(range(rows))
    ]
    return [f"{bars[0]} {high:.3f}", *bars[1:-1], f"{bars[-1]} {low:.3f}"]


@contextmanager
def _keys() -> Iterator[Callable[[float], str | None]]:
    """Yield a function that waits for a key press.

    The function takes a timeout in seconds. It returns the key that was pressed, None on timeout, or an empty string if
    the terminal was closed.
    """
    if not sys.stdin.isatty():
        yield time.sleep
        return
    file = sys.stdin.fileno()
    before = termios.tcgetattr(file)

    def pressed(timeout_s: float) -> str | None:
        ready, _, _ = select.select([file], [], [], timeout_s)
        return os.read(file, 1).decode("ascii", "replace") if ready else None

    try:
        tty.setcbreak(file)
        yield pressed
    finally:
        with suppress(termios.error):  # The terminal may have been closed.
            termios.tcsetattr(file, termios.TCSADRAIN, before)
