"""health.py distinguishes training or waiting daemons from hung or exited ones."""

import json
import os
import runpy
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from peer import events
from peer.errors import ConfigError
from peer.events import Event
from peer.system.home import Home
from tests.compose.swarm import COMPOSE
from tests.support.sample_events import ROUND, STALLED, START, WAITING

HEALTH = runpy.run_path(str(COMPOSE / "health.py"))  # a script outside of any package
find_problem: Callable[[Home, float], str | None] = HEALTH["find_problem"]

NOW_S = 1_800_000_000.0
STARTED = replace(START, pid=os.getpid())


@pytest.fixture
def home(tmp_path: Path) -> Iterator[Home]:
    """A home with a running daemon."""
    home = Home(tmp_path)
    with home.lock("run", "peer"):
        yield home


def log(home: Home, silent_s: float, *several: Event) -> None:
    """Write events of the given age to the log of a daemon that has just renewed its lock."""
    records = [events.record(event, NOW_S - silent_s) for event in several]
    home.events.write_text("".join(f"{json.dumps(record)}\n" for record in records))
    os.utime(home.lock_file, (NOW_S, NOW_S))


@pytest.mark.parametrize("logged", [(STARTED,), (STARTED, ROUND), (WAITING,), (STARTED, events.Activity("serving", 0))])
def test_a_peer_that_trains_or_waits_is_healthy_only_while_it_responds(home: Home, logged: tuple[Event, ...]) -> None:
    log(home, 3600, *logged)
    assert find_problem(home, NOW_S) is None
    assert "unresponsive" in str(find_problem(home, NOW_S + 60))


@pytest.mark.parametrize(
    ("logged", "reason"),
    [
        ((), "starting"),
        ((replace(STARTED, pid=os.getpid() + 1), ROUND), "starting"),
        ((STARTED, ROUND, STALLED), "stalled"),
    ],
)
def test_peer_that_does_not_train_is_unhealthy(home: Home, logged: tuple[Event, ...], reason: str) -> None:
    log(home, 5, *logged)
    assert reason in str(find_problem(home, NOW_S))


def test_exited_daemon_is_unhealthy(home: Home, tmp_path: Path) -> None:
    with Home(tmp_path / "other").lock("run", "peer"):
        log(Home(tmp_path / "other"), 5, STARTED, ROUND)
    assert find_problem(Home(tmp_path / "other"), NOW_S) == "no daemon is running"
    with pytest.raises(ConfigError, match="no daemon has run"):
        find_problem(Home(tmp_path / "never"), NOW_S)


def test_a_bootstrap_node_is_healthy_once_it_has_written_its_address(tmp_path: Path) -> None:
    home = Home(tmp_path)
    with home.lock("", ""):
        assert find_problem(home, time.time()) == "the daemon is starting"
        home.write_address("/dns/bootstrap/tcp/7700/p2p/12D3KooW")
        assert find_problem(home, time.time()) is None
        os.utime(home.address, (0, 0))  # written before this process started
        assert find_problem(home, time.time()) == "the daemon is starting"


def test_the_command_prints_the_reason_and_imports_no_torch(tmp_path: Path) -> None:
    command = [sys.executable, "-X", "importtime", str(COMPOSE / "health.py"), str(tmp_path / "never")]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 1
    assert "no daemon has run in home" in done.stderr
    assert "peer.monitoring.status" in done.stderr and "torch" not in done.stderr
