"""Runs `peer simulate` in-process or as a subprocess, with a short text and a tiny model."""

import os
from pathlib import Path

from click.testing import CliRunner, Result

from peer.cli.main import group
from tests.support.fork_server import Process
from tests.support.process_swarm import Processes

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


def start(processes: Processes, *arguments: str) -> Process:
    """Start the command under the name "simulate", with its standard output in out.txt."""
    processes.cwd = processes.folder
    with (processes.folder / "out.txt").open("wb") as out:
        return processes.start("simulate", "simulate", *arguments, stdout=out)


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
