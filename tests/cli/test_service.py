"""`peer service` writes a valid systemd unit for each home."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest
from click.testing import CliRunner

from peer.cli.service import command
from peer.errors import ConfigError
from peer.system.home import Home


def test_every_used_home_gets_a_unit_that_systemd_accepts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("HOME", "XDG_CONFIG_HOME", "XDG_RUNTIME_DIR"):
        monkeypatch.setenv(name, str(tmp_path))
    monkeypatch.chdir(tmp_path)
    assert isinstance(CliRunner().invoke(command).exception, ConfigError)
    for name in ("~/.peerloom", 'a "b" 100% $HOME \\;ü'):
        Home(name).create()
        Home(name).manifest.write_text('model = "gpt-nano"')
        assert CliRunner().invoke(command, ["--home", name]).exit_code == 0
    other, default = sorted(tmp_path.glob("systemd/user/*"))
    assert default.name == "peerloom.service"
    assert rf'join --home "{tmp_path}/a \"b\" 100%% $$HOME \\;ü"' in other.read_text()
    if shutil.which("systemd-analyze"):
        done = subprocess.run(["systemd-analyze", "verify", "--user", default, other], capture_output=True, timeout=60)
        assert (done.returncode, done.stderr) == (0, b"")


@pytest.mark.parametrize(
    ("folder", "files", "name"),
    [(".peerloom/bootstrap", ["address", "link"], "bootstrap"), (".peerloom", ["link", "run.toml"], "auxiliary")],
)
def test_a_public_node_gets_its_own_command_and_is_always_restarted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, folder: str, files: list[str], name: str
) -> None:
    for variable in ("HOME", "XDG_CONFIG_HOME", "XDG_RUNTIME_DIR"):
        monkeypatch.setenv(variable, str(tmp_path))
    monkeypatch.setenv("LOGNAME", "does-not-linger")
    Home(tmp_path / folder).create()
    for file in files:
        (tmp_path / folder / file).touch()
    output = CliRunner().invoke(command).output
    assert output.index("enable-linger does-not-linger") < output.index("enable --now")
    (unit,) = tmp_path.glob("systemd/user/*")
    assert f'{name} --home "{tmp_path / folder}"\n' in unit.read_text() and "\nRestart=always\n" in unit.read_text()
    if shutil.which("systemd-analyze"):
        done = subprocess.run(["systemd-analyze", "verify", "--user", unit], capture_output=True)
        assert (done.returncode, done.stderr) == (0, b"")
