"""The commands that messages recommend suit the way in which peerloom was installed, and need no download address."""

import re
import subprocess
import sys
import venv
from pathlib import Path

import pytest

from peer.system.installation import Installation, installer_command
from tests.support.markdown import ROOT

MANAGED = Installation("pip install", is_managed=True)


def test_each_kind_of_installation_gets_a_release_in_its_own_way() -> None:
    for installation, expected in (
        (MANAGED, "sh install.sh"),
        (Installation("", is_managed=True, has_torch=False), "sh install.sh bootstrap"),
        (Installation("", is_managed=True, has_qlora=False), "sh install.sh auxiliary"),
        (Installation("pip install"), "pip install ."),
    ):
        command, comment = installation.release_command("0.7.1").split("  # ")
        assert command == expected and "0.7.1" in comment
    assert MANAGED.torch_command("2.16.0", "cu132") == installer_command("--torch", "cu132")


@pytest.mark.parametrize("release", ["0.7.1; rm -r ~", "../../../eve/peerloom", "0.7.1\n", "!!"])
def test_a_claimed_release_reaches_a_command_only_if_it_is_a_version(release: str) -> None:
    assert MANAGED.release_command(release) == MANAGED.release_command()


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


def test_nothing_is_installed_from_an_address_of_peerloom() -> None:
    patterns = ("install.sh", "*.md", "docs/*.md", "examples/*.*", "peer/**/*.py", "cli/*.py")
    paths = [path for pattern in patterns for path in ROOT.glob(pattern)]
    address = re.compile(r"https?://\S+/peerloom\b|pip install peerloom")
    assert not [path for path in paths if address.search(path.read_text(errors="replace"))]


def test_the_readme_begins_with_the_commands_that_work_in_a_fresh_clone() -> None:
    first_screen = "\n".join((ROOT / "README.md").read_text().splitlines()[:24])
    assert re.findall(r"(?m)^\$ (.+?) +#", first_screen) == ["make swarm", "make test"]
