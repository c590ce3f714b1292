"""After losing its GPU, `peer join` restarts with the options that still apply, but not forever."""

import os
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from peer.cli.join import command
from peer.cli.restart import MAX_FRUITLESS_RESTARTS, restart
from peer.errors import GpuLost
from peer.events import Stop
from peer.lm.daemon.config import Config
from peer.monitoring.status import open_log
from peer.system.home import Home


class Executed(Exception):
    """Stands for the end of the process. It has the arguments of `os.execve`."""


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Home:
    def execute(*arguments: object) -> None:
        raise Executed(*arguments)

    monkeypatch.setattr(os, "execve", execute)
    monkeypatch.setattr(os, "set_inheritable", lambda *_: None)
    with closing(open_log(Home(tmp_path))) as events:
        events.write(Stop(0, "error", ""))
    return Home(tmp_path)


def lose_gpu(arguments: list[str], environment: dict[str, str], rounds: int) -> tuple[dict[str, Any], dict[str, str]]:
    """Return the options and the environment of the next process."""
    flags = command.make_context("join", list(arguments)).params
    with pytest.raises(Executed) as executed:
        restart(GpuLost("lost"), Config.load(flags), flags, environment, rounds)
    _, words, environment = executed.value.args
    flags = command.make_context("join", words[words.index("join") + 1 :]).params
    return {name: value for name, value in flags.items() if value not in (None, ())}, environment


def test_options_that_would_undo_work_are_not_repeated(home: Home) -> None:
    given = f"--home {home.path} --checkpoint best --forget hours --init base --rounds 10 --web --peers 2".split()
    expected = {"home": str(home.path), "rounds": "6", "web": True, "peers": "2"}
    assert lose_gpu(given, {}, rounds=4)[0] == expected | {"init": "base"}
    (home.checkpoints / "4").mkdir(parents=True)
    (home.checkpoints / "4/state.json").touch()
    assert lose_gpu(given, {}, rounds=4)[0] == expected


def test_only_restarts_without_progress_are_limited(home: Home) -> None:
    given, environment = ["--home", str(home.path)], {"HF_HOME": "/models"}
    for rounds in [1] * 10 + [0] * (MAX_FRUITLESS_RESTARTS - 1):
        _, environment = lose_gpu(given, environment, rounds)
    assert environment["HF_HOME"] == "/models"
    with pytest.raises(GpuLost):
        lose_gpu(given, environment, rounds=0)
