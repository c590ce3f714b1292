"""Regenerate the screenshots in docs/pictures/: `python docs/pictures.py`. This takes a few minutes.

Three peers train a small model on Moby Dick. The screenshots show one peer's dashboard and `peer top` output.
"""

from __future__ import annotations

import os
import re
import sys
import tempfile
import time
from contextlib import closing
from dataclasses import replace
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when it is run as a file

from rich.console import Console

from peer.cli.top import screen
from peer.lm.manifest import Manifest
from peer.membership import member_list
from peer.monitoring.dashboard.overview import HomeReader
from peer.system.home import Home
from tests.support.browser import open_browser, set_screen
from tests.support.process_swarm import ProcessSwarm

ROOT = Path(__file__).resolve().parents[1]
OUT = ROOT / "docs" / "pictures"
ROUNDS, TAKEN_AT = 120, 100
SCREEN = (1100, 826)
MODEL = {"n_layer": 2, "n_embd": 64, "n_head": 4}


def main() -> None:
    """Start three peers, wait for training to progress, and take the screenshots."""
    os.environ |= {"OMP_NUM_THREADS": "1", "PYTHONPATH": str(ROOT / "tests" / "support" / "same_priority")}
    with tempfile.TemporaryDirectory() as folder, closing(ProcessSwarm(Path(folder))) as swarm:
        run = Manifest.preset("gpt-nano")
        run = replace(run, name="moby-dick", config=run.config | MODEL, rounds=ROUNDS, inner_steps=24)
        swarm.run.write_text(run.to_toml())
        swarm.join("anna", "--web", "--max-upload", "20Mbit", "--quota", "200GB")
        swarm.join("ben")
        swarm.join("cleo")
        home = Home(swarm.folder / "anna")
        reader = HomeReader(home)
        swarm.until(lambda: "dashboard at" in swarm.log("anna"), 3600)
        swarm.until(lambda: reader.read().round >= TAKEN_AT, 3600)
        photograph_page(re.findall(r"dashboard at (\S+)", swarm.log("anna"))[0])
        photograph_top(home, reader)


def photograph_page(address: str) -> None:
    """Save a screenshot of the upper part of the dashboard."""
    with open_browser() as browser:
        set_screen(browser, SCREEN, False, scale=1.5)
        browser.get(address)
        time.sleep(3)  # wait for the page to load its data
        browser.save_screenshot(str(OUT / "page.png"))


def photograph_top(home: Home, reader: HomeReader) -> None:
    """Save the output of `peer top` as an SVG file that does not reference external fonts."""
    with open(os.devnull, "w") as nowhere:
        console = Console(record=True, width=110, file=nowhere, force_terminal=True, highlight=False)
        console.print(screen(reader.read(), member_list.read(home.swarm), time.time(), reader.loss.points))
    picture = console.export_svg(title="peer top")
    (OUT / "top.svg").write_text(re.sub(r"@font-face \{.*?\}\s*", "", picture, flags=re.DOTALL))


if __name__ == "__main__":
    main()
