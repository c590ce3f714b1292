"""The image installs the tested versions of constraints.txt, each with its hashes."""

import re
import tomllib

from tests.compose.image import ROOT

PINNED = re.compile(r"([\w.-]+)==([\w.]+)((?: \\\n    --hash=sha256:[0-9a-f]{64})+)\n")


def plain(name: str) -> str:
    """Return the normalized name of a package."""
    return re.sub(r"[-_.]+", "-", name).lower()


def locked(name: str) -> dict[str, str]:
    """Return the pinned versions in a requirements file, which must contain nothing else."""
    lines = (ROOT / "compose" / name).read_text().splitlines(keepends=True)
    text = "".join(line for line in lines if not line.startswith("#"))
    assert not PINNED.sub("", text)
    return {plain(name): version for name, version, _ in PINNED.findall(text)}


def test_the_image_installs_tested_versions_with_hashes() -> None:
    tested = {
        plain(name): version
        for name, _, version in (line.partition("==") for line in (ROOT / "constraints.txt").read_text().splitlines())
    }
    others, cuda = locked("requirements.txt"), locked("torch-cuda.txt")
    assert others.items() | cuda.items() <= tested.items()
    assert (ROOT / "compose/torch-cpu.txt").read_text().endswith(f"\ntorch=={tested['torch']}+cpu\n")
    assert all(others.get(name, version) == version for name, version in cuda.items())
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert {plain(re.split(r"[<>=]", each)[0]) for each in project["dependencies"]} <= {*others, "torch"}
