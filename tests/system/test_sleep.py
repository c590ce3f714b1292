"""`peer.system.sleep`: an idle machine stays awake, and its owner remains in charge."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from peer.system import sleep
from peer.system.sleep import SleepInhibitor, before_suspend
from peer.system.wsl import Wsl
from tests.support.desktop import NAMES, Desktop, running_desktop
from tests.support.messages import collect_messages
from tests.support.waiting import wait_until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the stand-ins are those of Linux")

HOLD = "from peer.system import sleep, wsl; sleep.detect_wsl = lambda: {}; sleep.SleepInhibitor(); input()"


@pytest.fixture
def desktop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Desktop]:
    monkeypatch.setattr(sleep, "CHECK_S", 0.02)
    monkeypatch.setattr(sleep, "detect_wsl", lambda: None)
    with running_desktop(tmp_path, monkeypatch) as desktop:
        yield desktop


@pytest.mark.parametrize("kind", NAMES)
def test_an_idle_machine_stays_awake_only_while_that_is_wanted(desktop: Desktop, kind: str) -> None:
    desktop.log_in(kind)
    assert desktop.sleeps_when_idle
    with closing(SleepInhibitor()) as inhibitor:
        wait_until(lambda: not desktop.sleeps_when_idle)
        assert desktop.locks_screen
        desktop.idle_s = 0
        wait_until(lambda: desktop.lets_owner_suspend)
        desktop.idle_s = 60
        wait_until(lambda: not desktop.sleeps_when_idle)
        inhibitor.release(0.1)
        inhibitor.release(3600)
        wait_until(lambda: desktop.sleeps_when_idle)
        inhibitor.hold()
        wait_until(lambda: not desktop.sleeps_when_idle)
    wait_until(lambda: desktop.sleeps_when_idle)


def test_a_service_follows_the_logins_of_its_owner(desktop: Desktop) -> None:
    with closing(SleepInhibitor()):
        for kind in ("console", "kde", "gnome", "gnome", "console"):
            desktop.log_in(kind)
            wait_until(lambda: not desktop.sleeps_when_idle and desktop.locks_screen)


@pytest.mark.parametrize("kind", NAMES)
def test_the_inhibitor_dies_with_its_process(desktop: Desktop, kind: str) -> None:
    desktop.log_in(kind)
    with subprocess.Popen([sys.executable, "-c", HOLD.format(None)], stdin=subprocess.PIPE) as process:
        wait_until(lambda: not desktop.sleeps_when_idle)
        process.kill()
        wait_until(lambda: desktop.sleeps_when_idle)


def install_powershell(folder: Path, monkeypatch: pytest.MonkeyPatch, script: str) -> None:
    (folder / "powershell.exe").write_text(f"#!/bin/sh\n{script}\n")
    (folder / "powershell.exe").chmod(0o755)
    monkeypatch.setenv("PATH", str(folder), prepend=":")


def test_powershell_keeps_windows_awake_until_the_process_is_killed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    awake = tmp_path / "awake"
    install_powershell(tmp_path, monkeypatch, f"touch '{awake}'; cat; rm '{awake}'")
    with subprocess.Popen([sys.executable, "-c", HOLD.format("wsl.Wsl(2, True)")], stdin=subprocess.PIPE) as process:
        wait_until(awake.exists)
        process.kill()
        wait_until(lambda: not awake.exists())


def test_a_failure_is_reported_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    attempts = tmp_path / "attempts"
    install_powershell(tmp_path, monkeypatch, f"echo >> '{attempts}'; exit 1")
    monkeypatch.setattr(sleep, "detect_wsl", lambda: Wsl(2, True))
    monkeypatch.setattr(sleep, "CHECK_S", 0.02)
    monkeypatch.setattr(sleep, "RECONNECT_S", 0.02)
    messages = collect_messages()
    with closing(SleepInhibitor()):
        wait_until(lambda: attempts.exists() and attempts.stat().st_size > 2)
    assert len(messages) == 1 and "powershell.exe" in messages[0]


def test_every_suspend_waits_for_the_preparation(desktop: Desktop) -> None:
    was_delayed: list[bool] = []
    with before_suspend(lambda: was_delayed.append(desktop.delays_suspend)):
        for count in (1, 2):
            with desktop.suspended():
                assert was_delayed == [True] * count and desktop.lets_owner_suspend
    wait_until(lambda: not desktop.delays_suspend)
