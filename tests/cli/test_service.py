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
