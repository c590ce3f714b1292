"""Runs `peer simulate` in-process or as a subprocess, with a short text and a tiny model."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from pathlib import Path

from click.testing import CliRunner, Result

from peer.cli.main import group
from tests.support import fork_server
from tests.support.fork_server import PEER, Process

DEADLINE_S = 900.0

WORDS = ("the", "whale", "sea", "ship", "a", "of", "and", "captain", "white", "boat", "rope", "night")
TEXT = " ".join(WORDS[number * number % 101 % len(WORDS)] for number in range(2000))
TINY = {"n_embd": 16, "n_layer": 1, "n_head": 2, "n_positions": 16}


def simulate(folder: Path, *arguments: str) -> Result:
    """Run `peer simulate ARGUMENTS` in a folder."""
    before = Path.cwd()
    os.chdir(folder)
    try:
        return CliRunner().invoke(group, ["simulate", *arguments], catch_exceptions=False)
    finally:
        os.chdir(before)


def start(folder: Path, *arguments: str) -> Process:
    """Start the command as a subprocess, with stdout and stderr redirected to files."""
    with (folder / "out.txt").open("wb") as out, (folder / "err.txt").open("wb") as err:
        return fork_server.start([PEER, "simulate", *arguments], out, err, cwd=folder)


def until(condition: Callable[[], bool], process: Process | None = None) -> None:
    """Wait for a condition; fail if the process exits first."""
    end = time.monotonic() + DEADLINE_S
    while not condition():
        assert process is None or process.poll() is None, "the process ended before"
        assert time.monotonic() < end
        time.sleep(0.05)


def files(folder: Path) -> dict[Path, tuple[bytes, int]]:
    """Return the content and modification time of every file in a folder, by path."""
    return {path: (path.read_bytes(), path.stat().st_mtime_ns) for path in folder.rglob("*") if path.is_file()}


GRID = """
[common]
peers = 2
rounds = 2
inner_steps = 1
config = {{ n_embd = 16, n_layer = 1, n_head = 2, n_positions = 16 }}
data = {{ corpus = "text.txt", sequence_length = 16, batch = 2 }}
[[run]]
label = "one"
exchange = {{ per_round = 1 }}
[[run]]
label = "other"
config = {{ n_positions = 10000 }}
data = {{ sequence_length = {length} }}
"""


def write_grid(folder: Path, length: int, more: str = "") -> None:
    """Write a grid of two runs. `length` and `more` are the second run's sequence length and extra settings."""
    (folder / "text.txt").write_text(TEXT)
    (folder / "grid.toml").write_text(GRID.format(length=length) + more)
