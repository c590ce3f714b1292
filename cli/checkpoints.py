"""peer checkpoints: list the checkpoints that a home keeps."""

from __future__ import annotations

import math
import time
from typing import TYPE_CHECKING

import click

from peer.core import retention
from peer.storage.home import HOME
from peer.units import counted, duration, size

from .help import Command, examples, option
from .pause import named, trained

if TYPE_CHECKING:
    from peer.storage.checkpoint import CheckpointEntry

COLUMNS = ("round", "age", "validation loss", "kept as", "size", "folder")


@click.command(
    name="checkpoints",
    cls=Command,
    short_help="List the checkpoints that are kept.",
    epilog=examples("peer checkpoints", "peer checkpoints --home ~/second-peer"),
)
@option("--home", metavar="FOLDER", help=f"Home of the peer.  [default: {HOME}]")
def command(home: str | None) -> None:
    """List the checkpoints of this machine's peer, most recently written first.

    The option --checkpoint of other commands takes latest, best, replaced, or a round or folder from this list.
    """
    owner = trained(home)
    from peer.storage import checkpoint  # imports torch: only now, so that --help and mistakes are quick

    found = checkpoint.entries(owner.path)
    managed, best = [entry for entry in found if entry.managed], retention.current_best(found)
    plan = dict(zip(managed, retention.plan_retention(managed, math.inf), strict=True))
    rows = [COLUMNS]
    for entry in found:
        why = (", ".join(plan[entry]) or "history") if entry.managed else "pinned"
        age = duration(max(0.0, time.time() - entry.time))
        rows.append((str(entry.round), age, _format_loss(entry, best), why, size(entry.size_bytes), entry.path.name))
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows if found else ():
        click.echo("  ".join(map(str.ljust, row, widths)).rstrip())
    total = size(sum(entry.size_bytes for entry in found))
    click.echo(f"{counted(len(found), 'checkpoint')}, {total}, in '{owner.checkpoints}'.")
    for path in checkpoint.unreadable_paths(owner.path):
        click.echo(f"'{path}' is damaged or from another version of peerloom; delete it if you do not need it.")
    if best is not None:
        click.echo(f"Export the best with: peer export best-model --checkpoint best{named(home)}")


def _format_loss(entry: CheckpointEntry, best: CheckpointEntry | None) -> str:
    if entry.validation is None:
        return "-"
    text = f"{entry.validation.loss:.4f}"
    if not entry.measured:
        text += f" at round {entry.validation.round}"
    if best and best.validation and best.validation.dataset != entry.validation.dataset:
        text += " (other data)"
    return text
