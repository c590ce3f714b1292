"""`peer.system.home`: creation, the lock between processes, and the pause flag."""

import fcntl
import os
import stat
import subprocess
import sys
import time
from datetime import date
from pathlib import Path

import pytest

from peer.errors import ConfigError
from peer.system.home import Home
from peer.system.traffic import MonthlyTraffic

DAEMON = """
import sys
from peer.system.home import Home
with Home(sys.argv[1]).lock("run", "peer"):
    print("locked", flush=True)
    sys.stdin.read()
"""


@pytest.fixture
def home(tmp_path: Path) -> Home:
    return Home(tmp_path / "above" / "home")


# ---------------------------------------------------------------- the folder


def test_the_constructor_of_a_home_does_not_touch_the_disk(home: Home) -> None:
    assert home.holder() is None
    assert not home.path.parent.exists()


def test_new_home_is_accessible_only_to_its_owner(home: Home) -> None:
    home.create()
    assert stat.S_IMODE(home.path.stat().st_mode) == 0o700
    home.path.chmod(0o755)
    home.create()
    assert stat.S_IMODE(home.path.stat().st_mode) == 0o755  # as set by its owner
    assert list(home.path.iterdir()) == []


@pytest.mark.parametrize("below", [".", "home"])
def test_a_home_that_is_not_a_folder_is_refused(tmp_path: Path, below: str) -> None:
    (tmp_path / "file").write_text("mine")
    home = Home(tmp_path / "file" / below)
    with pytest.raises(ConfigError, match="is not a folder"):
        home.create()
    with pytest.raises(ConfigError), home.lock("run", "peer"):
        pytest.fail("locked a file")
    assert home.holder() is None
    assert (tmp_path / "file").read_text() == "mine"


def test_unwritable_home_is_refused() -> None:
    # /proc refuses files even from root.
    home = Home("/proc/self/fdinfo")
    with pytest.raises(ConfigError, match=r"/proc/self/fdinfo.*writable.*--home"):
        home.create()


# ---------------------------------------------------------------- the lock


def test_lock_identifies_its_holder(home: Home) -> None:
    before = time.time()
    with home.lock(), home.lock("run", "peer"), home.lock():
        holder = home.holder()
        assert holder is not None
        assert (holder.pid, holder.run_id, holder.peer_id, holder.live) == (os.getpid(), "run", "peer", True)
        assert before <= holder.started <= time.time()
        assert holder.host == os.uname().nodename
    holder = home.holder()
    assert holder is not None
    assert (holder.pid, holder.live) == (os.getpid(), False)


def test_a_home_in_use_is_refused_until_its_daemon_is_killed(home: Home) -> None:
    command = [sys.executable, "-c", DAEMON, str(home.path)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout and process.stdout.readline() == "locked\n"
        with pytest.raises(ConfigError) as caught, home.lock("run", "peer"):
            pytest.fail("locked twice")
        process.kill()
    assert f"process id {process.pid}" in str(caught.value)
    holder = home.holder()
    assert holder is not None
    assert (holder.pid, holder.live) == (process.pid, False)
    with home.lock("run", "peer"):
        pass


def test_a_child_that_outlives_the_daemon_does_not_hold_the_home(home: Home) -> None:
    with home.lock("run", "peer"):
        lock = [int(file.name) for file in Path("/proc/self/fd").iterdir() if file.resolve() == home.lock_file]
        assert lock
        child = subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE, pass_fds=lock)
    with child:
        with home.lock("run", "peer"):
            pass
        child.kill()


def test_daemon_detects_a_removed_or_moved_home(home: Home) -> None:
    assert not home.lease.lost
    with home.lock("run", "peer"):
        assert not home.lease.lost
        home.path.rename(home.path.with_name("elsewhere"))
        assert home.lease.lost
        with Home(home.path).lock("run", "another"):  # a second daemon recreates the folder
            assert home.lease.lost
    assert not home.lease.lost


def test_a_daemon_waits_for_a_process_that_reads_the_lock(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    home.create()
    with home.lock_file.open("w") as reader:
        fcntl.flock(reader, fcntl.LOCK_SH)  # as `holder` does briefly
        monkeypatch.setattr(time, "sleep", lambda _: reader.close())
        with home.lock("run", "peer"):
            assert reader.closed


@pytest.mark.parametrize("content", ["", "[]", '{"pid": "x"}', '{"pid": 1, "started": 2}'])
def test_corrupted_lock_file_counts_as_unlocked(home: Home, content: str) -> None:
    home.create()
    home.lock_file.write_text(content)
    assert home.holder() is None
    with home.lock("run", "peer"):
        assert home.holder() is not None


def test_a_home_that_does_not_exist_cannot_be_paused(home: Home) -> None:
    with pytest.raises(ConfigError, match=f"cannot use home '{home.path}'"):
        home.pause()
    assert not home.resume()
    assert home.paused_s is None


def test_traffic_is_counted_per_month_and_survives_restarts_and_disk_errors(tmp_path: Path) -> None:
    path, today = tmp_path / "traffic.json", date(2026, 11, 30)
    path.write_text('{"month": "2026-11", "by')
    traffic = MonthlyTraffic(path)
    traffic.add(300, date(2026, 11, 1))
    path.with_suffix(".new").mkdir()  # makes the write fail
    traffic.flush()
    path.with_suffix(".new").rmdir()
    traffic.flush()
    traffic = MonthlyTraffic(path)
    traffic.add(200, today)
    assert (traffic.used_bytes(today), traffic.used_bytes(date(2026, 12, 1))) == (500, 0)
