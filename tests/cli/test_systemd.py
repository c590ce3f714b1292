"""`peer service` under a real systemd user instance, started in a private mount namespace."""

import asyncio
import os
import re
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest

from peer.monitoring.status import read_status
from peer.net.addresses import parse_multiaddr
from peer.net.relay import is_port_open
from peer.system.home import Home
from tests.cli.test_service import AWKWARD
from tests.support.process_swarm import Processes, run_peer

pytestmark = pytest.mark.realtime

SYSTEMD = next(
    (path for path in map(Path, ("/lib/systemd/systemd", "/usr/lib/systemd/systemd")) if path.exists()), None
)
# systemd refuses to run if this folder is missing, as it is in containers.
START = 'mount -t tmpfs tmpfs /run && mkdir -p /run/systemd/system && exec "$0" --user'


@pytest.fixture
def user(processes: Processes, monkeypatch: pytest.MonkeyPatch) -> Processes:
    """Emulate a user, with a home folder and a runtime folder."""
    if os.geteuid() != 0 or SYSTEMD is None or shutil.which("unshare") is None:
        pytest.skip("needs root, systemd and unshare")
    runtime = processes.folder / "runtime"
    runtime.mkdir(mode=0o700)
    monkeypatch.setenv("HOME", str(processes.folder))
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(runtime))
    monkeypatch.delenv("XDG_CONFIG_HOME", raising=False)
    return processes


@contextmanager
def running_systemd(processes: Processes) -> Iterator[None]:
    """Run the user's systemd, as a login or a boot does, and shut it down afterwards."""
    command = ["unshare", "--mount", "--propagation", "private", "sh", "-c", START, str(SYSTEMD)]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as systemd:

        def answers() -> bool:
            return subprocess.run(["systemctl", "--user", "show-environment"], capture_output=True).returncode == 0

        try:
            processes.until(lambda: systemd.poll() is not None or answers())
            if systemd.returncode is not None:
                pytest.skip("no systemd for users can be started here")
            yield
        finally:
            systemd.send_signal(signal.SIGTERM)


@pytest.fixture
def session(user: Processes) -> Iterator[Processes]:
    with running_systemd(user):
        yield user


def test_a_bootstrap_node_returns_at_its_address_when_systemd_starts_again(user: Processes) -> None:
    home = Home(user.folder / ".peerloom/bootstrap")
    user.start("node", "bootstrap", "--port", "0", "--listen", "127.0.0.1", "--announce", "localhost")
    user.until(home.read_address)
    user.stop("node")
    address = parse_multiaddr(home.read_address())

    def answers() -> bool:
        return asyncio.run(is_port_open("127.0.0.1", address.port))

    with running_systemd(user):
        subprocess.run(re.findall(r"systemctl .*", run_peer("service").stdout)[0].split(), check=True)
        user.until(answers)
    assert not answers()
    home.address.unlink()
    with running_systemd(user):
        user.until(home.read_address)
        assert answers() and parse_multiaddr(home.read_address()) == address


def test_killed_peer_restarts_with_its_state_and_environment_until_uninstalled(
    session: Processes, monkeypatch: pytest.MonkeyPatch
) -> None:
    home = Home(session.folder / ".peerloom")
    soon = session.folder / ".config/systemd/user/peerloom.service.d/soon.conf"
    soon.parent.mkdir(parents=True)
    soon.write_text("[Service]\nRestartSec=100ms\n")
    with monkeypatch.context() as run:
        run.setenv("WANDB_NOTES", AWKWARD)
        run_peer("join", "--model", "gpt-nano", "--device", "cpu", "--no-lan", "--rounds", "1")
    enable, disable = re.findall(r"systemctl .*", run_peer("service").stdout)
    subprocess.run(enable.split(), check=True)
    session.until(lambda: (status := read_status(home)).running and status.started)
    first = read_status(home)
    assert first.running and first.pid is not None

    os.kill(first.pid, signal.SIGKILL)
    session.until(lambda: read_status(home).pid not in (None, first.pid) and read_status(home).started)
    second = read_status(home)
    assert (second.peer_id, second.how) == (first.peer_id, "resumed")
    assert psutil.Process(second.pid).environ()["WANDB_NOTES"] == AWKWARD

    subprocess.run(disable.split(), check=True)
    session.until(lambda: not read_status(home).running)
    ended = read_status(home).stopped
    assert ended is not None and ended.reason == "signal"
