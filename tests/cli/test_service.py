"""`peer service` writes a valid systemd unit for each home."""

import os
import shutil
import stat
import subprocess
from pathlib import Path

import pytest
from click.testing import CliRunner

from peer.cli.service import command
from peer.errors import ConfigError
from peer.run.definition import Run
from peer.system.environment import Environment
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
    other, default = sorted(tmp_path.glob("systemd/user/*.service"))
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
    (unit,) = tmp_path.glob("systemd/user/*.service")
    assert f'{name} --home "{tmp_path / folder}"\n' in unit.read_text() and "\nRestart=always\n" in unit.read_text()
    if shutil.which("systemd-analyze"):
        done = subprocess.run(["systemd-analyze", "verify", "--user", unit], capture_output=True)
        assert (done.returncode, done.stderr) == (0, b"")


AWKWARD = "a \"b\" 'c' 100%h $HOME ${X} `id` \\n \\\n#ü\nPATH=/evil \\"


def read_variables(folder: Path) -> dict[str, str]:
    """Return the variables of the only service. The format of its file is a subset of the shell's."""
    (file,) = folder.glob("systemd/user/*.env")
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    output = subprocess.check_output(["/bin/sh", "-ac", '. "$0"; /usr/bin/env -0', file], env={}, text=True)
    return dict(each.split("=", 1) for each in output.split("\0")[:-1])


@pytest.fixture
def used_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Home:
    for name in ("HOME", "XDG_CONFIG_HOME"):
        monkeypatch.setenv(name, str(tmp_path))
    monkeypatch.chdir(tmp_path)
    home = Home(tmp_path / ".peerloom")
    home.create()
    home.manifest.write_text('model = "gpt-nano"')
    return home


def test_the_service_has_the_environment_of_the_run_and_only_its_own_file_has_secrets(
    used_home: Home, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    plain = {"CUDA_VISIBLE_DEVICES": "1", "WANDB_NOTES": AWKWARD, "no_proxy": "", "TOKENIZERS_PARALLELISM": "false"}
    secret = {"HF_TOKEN": "hf_hunter2", "HTTPS_PROXY": "http://ann:hunter2@proxy.example:3128"}
    with monkeypatch.context() as run:
        for name, value in (plain | secret | {"HF_HOME": "models", "SSH_AUTH_SOCK": "/agent"}).items():
            run.setenv(name, value)
        Environment.of(os.environ).save(used_home)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
    for name in secret:
        monkeypatch.delenv(name, raising=False)
    assert "HF_TOKEN, HTTPS_PROXY" in CliRunner().invoke(command).output
    for name, value in secret.items():
        monkeypatch.setenv(name, value)
    output = CliRunner().invoke(command).output
    assert "HF_TOKEN, HTTPS_PROXY" not in output and "hunter2" not in output
    variables = read_variables(tmp_path)
    assert variables.items() >= (plain | secret | {"HF_HOME": str(tmp_path / "models")}).items()
    assert "SSH_AUTH_SOCK" not in variables and variables["PATH"] != "/evil"
    assert [each.suffix for each in tmp_path.rglob("*") if each.is_file() and "hunter2" in each.read_text()] == [".env"]


@pytest.mark.parametrize("record", [None, "", '{"format": 1}'])
def test_without_a_record_the_service_has_the_environment_of_the_command(
    used_home: Home, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, record: str | None
) -> None:
    if record is not None:
        used_home.environment.write_text(record)
    monkeypatch.setenv("HF_HOME", "/models")
    assert CliRunner().invoke(command).exit_code == 0
    assert read_variables(tmp_path)["HF_HOME"] == "/models"
    monkeypatch.setenv("HF_HOME", "/mod\udce8les")
    assert isinstance(CliRunner().invoke(command).exception, ConfigError)


def test_the_home_of_a_script_gets_no_unit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    Home(tmp_path).manifest.write_text(Run("net", rounds=3, inner_steps=2).to_toml())
    error = CliRunner().invoke(command, ["--home", str(tmp_path)]).exception
    assert isinstance(error, ConfigError) and "script" in str(error)
    assert not (tmp_path / "systemd").exists()
