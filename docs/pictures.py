"""Regenerate the screenshots in docs/pictures/: `python docs/pictures.py`. It needs an idle machine for three minutes.

Five daemons of different speeds train a small model on Moby Dick. The screenshots show one peer's dashboard and
`peer top` output.
"""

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
ROUNDS, TAKEN_AT = 90, 70
SCREEN = (1100, 826)
MODEL = {"n_layer": 2, "n_embd": 64, "n_head": 4}
STEPS_S = {"anna": 0.1, "ben": 0.12, "cleo": 0.2, "dan": 0.3, "eve": 0.45}
"""Steps are padded with sleep, as if each peer had its own GPU."""

BANNER_SCREEN = (1480, 800)
BANNER_STYLE = """
    body { max-width: none; }
    main { display: grid; grid-template-columns: 1fr 2fr; gap: 1rem; padding: 1rem; }
    main > :not(#curves, #peers), fieldset { display: none; }
    main > section { margin: 0; }
    #curves svg { height: 13rem; }
    td, th { white-space: nowrap; }
    td:last-child { width: 40%; max-width: 0; overflow: hidden; text-overflow: ellipsis; }
    .hero { font-size: 3rem; }
"""
"""Puts two panels of the dashboard side by side, so that they fit on the README's first screen."""


def main() -> None:
    """Start the peers, wait for training to progress, and take the screenshots."""
    os.environ |= {"OMP_NUM_THREADS": "1", "PYTHONPATH": str(ROOT / "tests" / "support" / "same_priority")}
    with tempfile.TemporaryDirectory() as folder, closing(ProcessSwarm(Path(folder))) as swarm:
        run = swarm.manifest
        run = replace(run, name="moby-dick", config=run.config | MODEL, rounds=ROUNDS, peers=len(STEPS_S))
        run = replace(run, inner=Manifest.preset("gpt-nano").inner, schedule=Manifest.preset("gpt-nano").schedule)
        swarm.run.write_text(run.to_toml())
        for name, step_s in STEPS_S.items():
            swarm.step_s = step_s
            swarm.join(name, *(["--web", "--max-upload", "20Mbit", "--quota", "200GB"] if name == "anna" else []))
        home = Home(swarm.folder / "anna")
        reader = HomeReader(home)
        swarm.until(lambda: "dashboard at" in swarm.log("anna"), 3600)
        swarm.until(lambda: reader.read().round >= TAKEN_AT, 3600)
        photograph_page(re.findall(r"dashboard at (\S+)", swarm.log("anna"))[0])
        photograph_top(home, reader)


def photograph_page(address: str) -> None:
    """Save a screenshot of the upper part of the dashboard, and one of its loss curve and its list of peers."""
    with open_browser() as browser:
        set_screen(browser, SCREEN, False, scale=1.5)
        browser.get(address)
        time.sleep(3)  # wait for the page to load its data
        browser.save_screenshot(str(OUT / "page.png"))
        browser.execute_script(
            "const sheet = new CSSStyleSheet(); sheet.replaceSync(arguments[0]); document.adoptedStyleSheets = [sheet]",
            BANNER_STYLE,
        )
        set_screen(browser, BANNER_SCREEN, False, scale=1.5)
        time.sleep(2)  # wait for the curve to be redrawn
        browser.find_element("tag name", "main").screenshot(str(OUT / "swarm.png"))


def photograph_top(home: Home, reader: HomeReader) -> None:
    """Save the output of `peer top` as an SVG file that does not reference external fonts."""
    with open(os.devnull, "w") as nowhere:
        console = Console(record=True, width=110, file=nowhere, force_terminal=True, highlight=False)
        console.print(screen(reader.read(), member_list.read(home.swarm), time.time(), reader.loss.points))
    picture = console.export_svg(title="peer top")
    (OUT / "top.svg").write_text(re.sub(r"@font-face \{.*?\}\s*", "", picture, flags=re.DOTALL))


if __name__ == "__main__":
    main()
