"""`peer service` under a real systemd user instance, started in a private mount namespace."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from peer.monitoring.status import read_status
from peer.system.home import Home
from tests.support.process_swarm import Processes, run_peer

pytestmark = pytest.mark.realtime

SYSTEMD = next(
    (path for path in map(Path, ("/lib/systemd/systemd", "/usr/lib/systemd/systemd")) if path.exists()), None
)
# systemd refuses to run if this folder is missing, as it is in containers.
START = 'mount -t tmpfs tmpfs /run && mkdir -p /run/systemd/system && exec "$0" --user'


@pytest.fixture
def session(processes: Processes, monkeypatch: pytest.MonkeyPatch) -> Iterator[Processes]:
    """Emulate a user login, with a home folder and a running systemd instance."""
    if os.geteuid() != 0 or SYSTEMD is None or shutil.which("unshare") is None:
        pytest.skip("needs root, systemd and unshare")
    runtime = processes.folder / "runtime"
    runtime.mkdir(mode=0o700)
    monkeypatch.setenv("HOME", str(processes.folder))
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(runtime))
    monkeypatch.delenv("XDG_CONFIG_HOME", raising=False)
    command = ["unshare", "--mount", "--propagation", "private", "sh", "-c", START, str(SYSTEMD)]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as systemd:

        def answers() -> bool:
            return subprocess.run(["systemctl", "--user", "show-environment"], capture_output=True).returncode == 0

        try:
            processes.until(lambda: systemd.poll() is not None or answers())
            if systemd.returncode is not None:
                pytest.skip("no systemd for users can be started here")
            yield processes
        finally:
            systemd.send_signal(signal.SIGTERM)


def test_killed_peer_restarts_with_its_state_until_uninstalled(session: Processes) -> None:
    home = Home(session.folder / ".peerloom")
    soon = session.folder / ".config/systemd/user/peerloom.service.d/soon.conf"
    soon.parent.mkdir(parents=True)
    soon.write_text("[Service]\nRestartSec=100ms\n")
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

    subprocess.run(disable.split(), check=True)
    session.until(lambda: not read_status(home).running)
    ended = read_status(home).stopped
    assert ended is not None and ended.reason == "signal"
