"""Several hosts use one folder, on a file system whose locks each host keeps to itself."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from peer import Run
from peer.errors import ConfigError
from peer.monitoring.dashboard.overview import headline
from peer.monitoring.status import read_status
from peer.net.identity import Identity
from peer.system import files
from peer.system.home import Home
from peer.system.lease import LEASE_S

HOST = """
import fcntl, socket, sys
def flock(file, operation):  # Only this process sees its locks, so each of its probes fails.
    if operation == fcntl.LOCK_SH | fcntl.LOCK_NB:
        raise BlockingIOError
fcntl.flock = flock
socket.gethostname = lambda: sys.argv[2]
from peer.errors import ConfigError
from peer.system import files, home as homes, lease, runtime
lease.RENEW_S = 0.02
home = homes.Home(sys.argv[1])
"""
HOLD = """
with home.lock("run", "peer"), home.lease.renewing():
    print()
    input()
    print(home.lease.lost and home.lease.lost_error())
"""
COMPETE = """
import os, time, peer
from peer.net.memory_network import MemoryHub, MemoryNetwork
pwrite = os.pwrite
os.pwrite = lambda *arguments: time.sleep(0.5) or pwrite(*arguments)  # a slow file server
run = peer.Run("shared", rounds=1, inner_steps=1)
swarm = peer.Swarm(run, home, network=MemoryNetwork(MemoryHub(), "ann"))
print()
input()
try:
    print(swarm.open().run.run_id)
except ConfigError as error:
    print(error)
input()
"""


class Host:
    """A script on another host, which waits for a line of input after each line of output."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self.process = process

    def proceed(self) -> None:
        print(file=self.process.stdin, flush=True)

    def read(self) -> str:
        assert self.process.stdout is not None
        return str(self.process.stdout.readline())


Start = Callable[[str, str], Host]


@pytest.fixture
def home(tmp_path: Path) -> Home:
    return Home(tmp_path)


@pytest.fixture
def start(home: Home) -> Iterator[Start]:
    def start_host(name: str, script: str) -> Host:
        command = [sys.executable, "-u", "-c", HOST + script, str(home.path), name]
        process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        stack.enter_context(process)
        stack.callback(process.kill)
        host = Host(process)
        assert host.read() == "\n"
        return host

    with ExitStack() as stack:
        yield start_host


@pytest.mark.parametrize("clock", ["", "now = runtime.time; runtime.time = lambda: now() - 3600"], ids=["same", "late"])
def test_a_home_that_another_host_uses_is_refused(home: Home, start: Start, clock: str) -> None:
    other = start("node-a", clock + HOLD)
    with pytest.raises(ConfigError, match=f"process id {other.process.pid} on node-a"), home.lock():
        pytest.fail("locked twice")
    other.proceed()
    assert other.read() == "False\n"


def test_one_host_uses_the_lease_too_if_every_flock_is_granted(home: Home, start: Start) -> None:
    start(os.uname().nodename, f"fcntl.flock = lambda *_: None{HOLD}")
    assert home.is_running
    with pytest.raises(ConfigError, match="is in use"), home.lock():
        pytest.fail("locked twice")


def test_a_peer_on_another_host_is_running_until_its_lease_expires(home: Home, start: Start) -> None:
    other = start("node-a", HOLD)
    assert "is running on node-a" in headline(read_status(home))
    other.process.kill()
    other.process.wait()
    os.utime(home.lock_file, (0, time.time() - LEASE_S))
    assert not read_status(home).running


def test_a_released_home_is_free_at_once(home: Home, start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    start("node-a", HOLD).process.communicate("\n")
    assert not home.is_running
    monkeypatch.setattr(time, "sleep", lambda _: pytest.fail("waited"))
    with home.lock():
        assert home.is_running


def test_a_frozen_host_loses_the_home_and_notices(home: Home, start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("peer.system.lease.LEASE_S", 0.1)
    other = start("node-a", HOLD)
    other.process.send_signal(signal.SIGSTOP)
    os.waitpid(other.process.pid, os.WUNTRACED)
    with home.lock():
        other.process.send_signal(signal.SIGCONT)
        assert f"taken over by process {os.getpid()}" in other.process.communicate("\n")[0]
        assert not home.lease.lost


def test_a_process_that_died_while_locking_blocks_nobody(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(files, "STALE_MARKER_S", 0.01)
    (home.path / "lock.claim").touch()
    with home.lock():
        assert {each.name for each in home.path.iterdir()} == {"lock", "format.json"}


@pytest.mark.slow
def test_one_of_three_simultaneous_tasks_gets_a_new_home_and_its_keys(home: Home, start: Start) -> None:
    hosts = {name: start(name, COMPETE) for name in ("node-a", "node-b", "node-c")}
    for host in hosts.values():
        host.proceed()
    answers = {name: host.read().strip() for name, host in hosts.items()}
    holder = home.holder()
    assert holder is not None
    run = Run("shared", rounds=1, inner_steps=1).sign(Identity.load(home.path, home.organizer_key.name))
    assert answers.pop(holder.host) == run.run_id
    assert all(f"process id {holder.pid} on {holder.host}" in answer for answer in answers.values())


@pytest.mark.parametrize(("is_shared", "kept"), [(True, 1), (False, 0)])
def test_scratch_folders_of_other_hosts_stay_in_a_shared_place(
    home: Home, start: Start, is_shared: bool, kept: int
) -> None:
    start("node-a", f"with files.scratch_folder(sys.argv[1], {is_shared}): print(); input()")
    with files.scratch_folder(str(home.path), is_shared):
        assert len(list(home.path.iterdir())) == 1 + kept
