"""install.sh, run as the README does, for a user with an empty home."""

import os
import re
import shlex
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from tests.support.markdown import ROOT
from tests.support.process_swarm import Processes, ProcessSwarm
from tests.support.second_device import machines

SCRIPT = (ROOT / "install.sh").read_text()
DESKTOP = machines.MACHINES["desktop"]

RECORDING_UV = f"""#!/bin/sh
case $1 in
    --version) echo uv {re.findall("uv_version=(.+)", SCRIPT)[0]} ;;
    run) while [ "$1" != python ]; do shift; done; shift; exec {shlex.quote(sys.executable)} "$@" ;;
    tool) [ "$2" != install ] || echo "$@" > "$HOME/installed" ;;
esac
"""
"""A stand-in for uv that installs nothing, and runs Python on the emulated machine."""


def install(home: Path, *arguments: str, **environment: str) -> subprocess.CompletedProcess[str]:
    home.mkdir(exist_ok=True)
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("XDG_", "PYTHON", "UV_"))}
    return subprocess.run(
        ["sh", "install.sh", *arguments],
        cwd=ROOT,
        env=inherited | {"HOME": str(home)} | environment,
        capture_output=True,
        text=True,
    )


def write_program(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True)
    path.write_text(text)
    path.chmod(0o755)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("machine", "arguments", "build"),
    [
        (DESKTOP, [], None),
        (replace(DESKTOP, capability=(6, 1)), [], "cpu"),
        (replace(DESKTOP, capability=(12, 0), driver="570.86.16"), [], None),
        (DESKTOP, ["auxiliary"], "cpu"),
        (DESKTOP, ["--torch", "rocm10.0"], "rocm10.0"),
    ],
)
def test_uv_is_asked_for_the_build_that_suits_the_card(
    tmp_path: Path, machine: machines.Machine, arguments: list[str], build: str | None
) -> None:
    write_program(tmp_path / ".local/share/peerloom/uv/bin/uv", RECORDING_UV)
    write_program(tmp_path / ".local/bin/peer", "#!/bin/sh\necho peer 1.2.3")
    done = install(tmp_path, *arguments, CC="missing-compiler", **machines.environment(machine, tmp_path))
    assert done.returncode == 0, done.stderr
    assert ("torch.compile" in done.stderr) == (build != "cpu")
    asked = re.findall(r"(?:--torch-backend |--index \S+/whl/)(\S+)", (tmp_path / "installed").read_text())
    assert asked == ([build] if build else [])
    assert done.stdout.split()[0] == str(tmp_path / ".local/bin/peer")  # That folder is not yet on the PATH.
    assert not list(tmp_path.glob(".local/share/peerloom/tmp*"))


@pytest.mark.realtime
def test_a_bootstrap_node_is_installed_from_pypi_in_under_300_mb_and_serves_a_swarm(
    tmp_path: Path, processes: Processes, swarm: ProcessSwarm
) -> None:
    home = tmp_path / "server"
    done = install(home, "bootstrap")
    assert done.returncode == 0, done.stderr
    assert int(subprocess.check_output(["du", "-sk", home / ".local"]).split()[0]) * 1024 < 300e6

    def peer(*arguments: str) -> subprocess.CompletedProcess[str]:
        command = [str(home / ".local/bin/peer"), *arguments]
        return subprocess.run(command, cwd=home, env={"HOME": str(home)}, capture_output=True, text=True)

    assert "bootstrap" in peer("--help").stdout
    refused = peer("join")
    assert refused.returncode == 1 and "sh install.sh" in refused.stderr and "Traceback" not in refused.stderr

    processes.command = [home / ".local/bin/peer"]
    processes.start("light", "bootstrap", "--port", "0", "--listen", "127.0.0.1", "--home", home / "node")
    processes.until(lambda: (home / "node/address").exists())
    swarm.bootstrap = (home / "node/address").read_text().strip()
    swarm.join("ann")
    swarm.join("ben")
    swarm.wait_for_exchanges("ann", "ben")
    processes.stop("light")
    assert "Traceback" not in processes.log("light")
    assert peer("service", "--home", str(home / "node")).returncode == 0
