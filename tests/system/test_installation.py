"""The commands that messages recommend suit the way in which peerloom was installed, and quote one address."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
import venv
from pathlib import Path

import pytest

from docs.address import QUOTING, updated_files
from peer.system.installation import REPOSITORY, Installation, installer_command
from tests.support.markdown import ROOT

MANAGED = Installation("pip install", is_managed=True)


def test_each_kind_of_installation_gets_a_release_in_its_own_way() -> None:
    script = f"curl -LsSf {REPOSITORY}/raw/v0.7.1/install.sh | sh"
    assert MANAGED.release_command("0.7.1") == script
    assert Installation("", is_managed=True, has_torch=False).release_command("0.7.1") == f"{script} -s -- bootstrap"
    assert Installation("pip install").release_command("0.7.1") == f"pip install {REPOSITORY}/archive/v0.7.1.tar.gz"
    assert MANAGED.torch_command("2.13.0", "cu126") == installer_command("--torch", "cu126")


@pytest.mark.parametrize("release", ["", "0.7.1.dev0", "0.7.1; rm -r ~", "../../../eve/peerloom", "0.7.1\n", "!!"])
def test_a_claimed_release_reaches_a_command_only_if_it_names_a_tag(release: str) -> None:
    assert MANAGED.release_command(release) == f"curl -LsSf {REPOSITORY}/raw/main/install.sh | sh"


def test_a_clone_gets_a_release_that_was_tagged_after_it_was_made_and_returns_to_main(tmp_path: Path) -> None:
    def run(command: str) -> str:
        return subprocess.check_output(["sh", "-c", command], cwd=tmp_path, text=True)

    commit = "git -C origin add . && git -C origin -c user.name=Ann -c user.email=ann@example.org commit -m change"
    run(f"git init -b main origin && echo old > origin/version && {commit} && git clone origin 'my clone'")
    run(f"echo released > origin/version && {commit} && git -C origin tag v0.7.1")
    run(f"echo newest > origin/version && {commit}")
    clone = Installation("echo installing", clone=tmp_path / "my clone")
    for release, content in (("0.7.1", "released\n"), ("", "newest\n")):
        assert run(clone.release_command(release)).endswith(f"installing -e {tmp_path}/my clone\n")
        assert (tmp_path / "my clone/version").read_text() == content


def test_pip_is_recommended_only_where_it_exists(tmp_path: Path) -> None:
    def recommend(python: str | Path) -> str:
        code = "from peer.system.installation import *; print(package_command('a'))"
        return subprocess.check_output([python, "-c", code], cwd=ROOT, env={"PATH": str(tmp_path)}, text=True).strip()

    assert recommend(sys.executable) == f"{sys.executable} -m pip install a"
    venv.create(tmp_path / "env", symlinks=True)
    python = tmp_path / "env/bin/python"
    assert recommend(python) == f"{python} -m ensurepip && {python} -m pip install a"
    (tmp_path / "uv").touch(0o755)
    assert recommend(python) == f"uv pip install --python {python} a"


def test_the_address_is_written_in_one_place(tmp_path: Path) -> None:
    assert not updated_files(), "run: make docs"
    for path in (path for pattern in QUOTING for path in ROOT.glob(pattern)):
        copy = tmp_path / path.relative_to(ROOT)
        copy.parent.mkdir(exist_ok=True)
        shutil.copy(path, copy)
    for path, text in updated_files("https://forge.test/us/loom", "9.8.7", tmp_path).items():
        path.write_text(text)
    texts = {path.name: path.read_text() for path in tmp_path.rglob("*.*")}
    assert not [name for name, text in texts.items() if REPOSITORY in text or "REPOSITORY_URL" in text]
    assert "curl -LsSf https://forge.test/us/loom/raw/v9.8.7/install.sh | sh" in texts["README.md"]
    assert re.search(r"\nrepository=https://forge.test/us/loom\nref=v9.8.7\n", texts["install.sh"])
    code = [path for folder in ("peer", "cli", "compose", "benchmarks") for path in (ROOT / folder).rglob("*.py")]
    assert [path.name for path in code if REPOSITORY in path.read_text()] == ["installation.py"]
