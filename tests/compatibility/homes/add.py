"""Add the homes of a release to the test data, as VERSION.tar.xz. That release's own code writes them.

    python -m tests.compatibility.homes.add COMMIT

The keys in these homes are made for them, and protect nothing.
"""

import json
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from benchmarks.harness import check_out
from tests.compatibility.homes.releases import FOLDER, PLACEHOLDER, replace_paths


def main(commit: str) -> None:
    with tempfile.TemporaryDirectory() as scratch:
        tree = check_out(commit, Path(scratch, "tree"))
        shutil.copytree(FOLDER, tree / "tests/compatibility/homes", dirs_exist_ok=True)
        homes = Path(scratch, "homes")
        homes.mkdir()
        shutil.copy(tree / "README.md", homes)
        # A home records its environment, which must tell nothing about this machine.
        environment = {"PATH": os.defpath, "PYTHONPATH": str(tree), "HOME": scratch}
        subprocess.run(
            [sys.executable, "-m", "tests.compatibility.homes.write"], cwd=homes, env=environment, check=True
        )
        replace_paths(homes, str(homes.resolve()), PLACEHOLDER)
        replace_paths(homes, str(tree), "/SOURCE")
        version = json.loads((homes / "contents.json").read_text())["version"]
        with tarfile.open(FOLDER / f"{version}.tar.xz", "w:xz") as archive:
            archive.add(homes, ".", filter=lambda each: each.replace(uid=0, gid=0, uname="", gname="", deep=False))


if __name__ == "__main__":
    main(*sys.argv[1:])
