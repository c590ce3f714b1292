"""`peer swarm`: the report is accurate, and no processes or folders are left behind."""

import gzip
import json
import os
import re
import signal
from pathlib import Path
from typing import Any

import pytest

from peer.replica.checkpoints import checkpoint_list
from peer.system.home import Home
from tests.support.markdown import ROOT
from tests.support.process_swarm import Processes, children, gone, run_peer, tiny_config

pytestmark = pytest.mark.realtime


def report(swarm: Processes) -> dict[str, Any]:
    """Return the JSON object that `peer swarm` printed among its messages."""
    (line,) = (line for line in swarm.log("swarm").splitlines() if line.startswith("{"))
    found: dict[str, Any] = json.loads(line)
    return found


@pytest.mark.release  # For every change, CI runs this swarm by `make swarm`.
def test_the_default_swarm_learns_english_words(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    done = run_peer("swarm")
    rows = re.findall(r"^peer-\d +\d+ +([\d.]+) +(\d+)", done.stdout, re.MULTILINE)
    assert len(rows) == 3 and all(float(loss) < 2.2 and int(exchanges) for loss, exchanges in rows)
    novel = gzip.decompress((ROOT / "peer/lm/data/assets/moby-dick.txt.gz").read_bytes()).decode()
    known, words = set(re.findall(r"\w+", novel)), re.findall(r"\w{3,}", re.findall(r"\n  The.*", done.stdout)[0])
    assert sum(word in known for word in words) > 0.6 * len(words)
    assert not list(tmp_path.glob("peer-swarm-*"))


def test_a_killed_peer_is_named_and_an_interrupt_still_gets_a_report(processes: Processes) -> None:
    home = processes.folder / "home"
    run = processes.folder / "run.toml"
    run.write_text(f"model = '{tiny_config(128)}'\nrounds = 2000\n")
    swarm = processes.start("swarm", "swarm", "--peers", "2", "--run", run, "--json", "--home", home)
    homes = [Home(home / f"peer-{number}") for number in (1, 2)]
    processes.until(lambda: all(checkpoint_list.newest(each.path) for each in homes))
    below, holder = children(swarm.pid), homes[0].holder()
    assert holder is not None and holder.pid in below
    os.kill(holder.pid, signal.SIGKILL)
    processes.until(lambda: gone({holder.pid}))
    processes.stop("swarm", signal.SIGINT, status=1)
    assert gone(below)

    printed = processes.log("swarm")
    assert "peer-1 failed with exit status -9" in printed and str(homes[0].path) in printed
    assert "peer-2 failed" not in printed
    found = report(processes)
    assert len(found["peers"]) == 2 and max(found["peers"]) < found["start"]


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGHUP])
def test_a_swarm_that_is_killed_or_loses_its_terminal_leaves_no_process(
    number: signal.Signals, processes: Processes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TMPDIR", str(processes.folder))
    swarm = processes.start("swarm", "swarm", "--peers", "1")
    processes.until(lambda: len(children(swarm.pid)) >= 2)  # a bootstrap node and a daemon
    below = children(swarm.pid)
    processes.stop("swarm", number, status=1 if number == signal.SIGHUP else -number)
    processes.until(lambda: gone(below))
    assert bool(list(processes.folder.glob("peer-swarm-*"))) == (number == signal.SIGKILL)


def test_non_empty_home_is_left_untouched(tmp_path: Path) -> None:
    (tmp_path / "letter.txt").write_text("dear")
    assert "is not empty; specify a new folder" in run_peer("swarm", "--home", tmp_path, status=1).stderr
    assert [path.name for path in tmp_path.iterdir()] == ["letter.txt"]
