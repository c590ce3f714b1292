"""Copies the repository's address and the release to install into the files that quote them; see `make docs`."""

from __future__ import annotations

import re
from pathlib import Path

from peer import __version__
from peer.system.installation import REPOSITORY, git_ref

ROOT = Path(__file__).resolve().parents[1]
QUOTING = ("install.sh", "*.md", "docs/*.md", "examples/*.ipynb")


def updated_files(repository: str = REPOSITORY, release: str = __version__, root: Path = ROOT) -> dict[Path, str]:
    """Return the new text of each file that is out of date.

    install.sh installs the version that it belongs to. The guides keep to the last release during development.
    """
    previous = re.findall(r"(?m)^repository=(.+)$", (root / "install.sh").read_text())[0]
    ref = git_ref(release)
    updated = {}
    for path in (path for pattern in QUOTING for path in root.glob(pattern)):
        text = path.read_text().replace(previous, repository)
        if path.name == "install.sh":
            text = re.sub(r"(?m)^ref=.+$", f"ref={ref}", text)
        if ref != "main":
            text = re.sub(rf"({re.escape(repository)}/(?:raw|archive)/)(main|v[\d.]*\d)", rf"\g<1>{ref}", text)
        if text != path.read_text():
            updated[path] = text
    return updated


if __name__ == "__main__":
    for file, content in updated_files().items():
        file.write_text(content)
