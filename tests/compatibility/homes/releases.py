"""Unpack the homes that `add` has stored."""

import json
import tarfile
from pathlib import Path
from typing import Any

from peer.system import formats

FOLDER = Path(__file__).parent
RELEASES = sorted(
    (each.name.removesuffix(".tar.xz") for each in FOLDER.glob("*.tar.xz")),
    key=lambda version: tuple(map(int, version.split(".")[:3])),
)

PLACEHOLDER = "/HOMES"
"""Stands for the folder of the homes in the absolute paths that they contain."""


def unpack(version: str, folder: Path) -> dict[str, Any]:
    """Unpack the homes of a release into a folder, and return its contents.json. See `write` for the layout."""
    with tarfile.open(FOLDER / f"{version}.tar.xz") as archive:
        archive.extractall(folder, filter="data")
    replace_paths(folder, PLACEHOLDER, str(folder.resolve()))
    return dict(json.loads((folder / "contents.json").read_text()))


def replace_paths(folder: Path, old: str, new: str) -> None:
    """Replace the beginning of the paths in the text files below a folder, and keep their checksums valid."""
    for path in folder.rglob("*"):
        if path.suffix in (".json", ".jsonl", ".toml") and old in (text := path.read_text()):
            text = text.replace(old, new)
            if path.name == "state.json":
                content = {key: value for key, value in json.loads(text).items() if key != "check"}
                text = json.dumps(content | {"check": formats.checksum(content)})
            path.write_text(text)


def read_files(folder: Path) -> dict[str, bytes]:
    """Return the contents of all files below a folder."""
    return {str(each.relative_to(folder)): each.read_bytes() for each in folder.rglob("*") if each.is_file()}
