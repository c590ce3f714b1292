"""Real `peer` processes. This is how tests start real peers:

    run_peer("status", "--home", home)  # a command that ends by itself
    processes.start("ann", "join", ...)  # any command, in the background (the `processes` fixture)
    swarm.join("ann")  # a daemon of a tiny run that has a bootstrap node (the `swarm` fixture)

For peers on the virtual clock, see `tests.support.memory_swarm`.
"""

import json
import re
import signal
import subprocess
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import IO

import psutil

from peer.events import EventRecord
from peer.lm.manifest import Manifest
from peer.system import event_log
from tests.support import fork_server
from tests.support.fork_server import PEER as PEER
from tests.support.fork_server import Process
from tests.support.reaper import Reaper

DEADLINE_S = 600.0
"""Timeout for every condition; generous because of busy machines."""

STEP_S = 0.15


def tiny_config(positions: int) -> str:
    """Return the config.json of a model whose steps take milliseconds."""
    tiny = {"n_layer": 1, "n_embd": 32, "n_head": 2, "n_positions": positions}
    return json.dumps(Manifest.preset("gpt-nano").config | tiny)


def run_peer(*arguments: str | Path, status: int = 0) -> subprocess.CompletedProcess[str]:
    """Run a `peer` command to completion and assert its exit status."""
    done = fork_server.run([PEER, *arguments], DEADLINE_S)
    assert done.returncode == status, done.stdout + done.stderr
    return done


class Processes:
    """Named `peer` commands that run in the background and write their output to FOLDER/NAME.log.

    `command` is the program to run in place of `peer`, `cwd` and `environment` replace those of this process, and
    `step_s` delays the training steps. The processes are killed if this process dies.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.command: list[str | Path] = [PEER]
        self.cwd: Path | None = None
        self.environment: dict[str, str] | None = None
        self.step_s = 0.0
        self.processes: dict[str, Process] = {}
        self._reaper = Reaper()

    def start(self, name: str, *arguments: str | Path, stdout: IO[bytes] | None = None) -> Process:
        """Run `peer ARGUMENTS` in its own process group, optionally with a separate file for its standard output."""
        with self._log(name).open("ab") as log:
            self.processes[name] = fork_server.start(
                [*self.command, *arguments],
                stdout or log,
                log,
                cwd=self.cwd,
                env=self.environment,
                network=self.network(name),
                step_s=self.step_s,
            )
        self._watch_running()
        return self.processes[name]

    def network(self, name: str) -> str | None:
        """Return the path of the named process's network namespace, or None for this machine's network."""
        return None

    def log(self, name: str) -> str:
        """Return a process's output so far."""
        return self._log(name).read_text() if self._log(name).exists() else ""

    def events(self, home: str, kind: str) -> list[EventRecord]:
        """Return the events of one kind from a home's log."""
        path = self.folder / home / "events.jsonl"
        return [event for event in event_log.read(path) if event["event"] == kind] if path.exists() else []

    def until(self, condition: Callable[[], object], deadline_s: float = DEADLINE_S) -> None:
        """Wait for a condition; fail if a process fails or the timeout expires."""
        end = time.monotonic() + deadline_s
        while not condition():
            failed = [name for name, process in self.processes.items() if process.poll() not in (None, 0, -9)]
            logs = "\n".join(f"{name}: {self.log(name)[-500:]}" for name in failed or self.processes)
            assert not failed, logs
            assert time.monotonic() < end, logs
            time.sleep(0.1)

    def stop(self, name: str, number: int = signal.SIGTERM, status: int = 0) -> None:
        """Send a signal and wait for the process to exit with the given status."""
        self.processes[name].send_signal(number)
        assert self.processes[name].wait(DEADLINE_S) == status, self.log(name)[-1000:]
        del self.processes[name]
        self._watch_running()

    def kill(self, name: str) -> None:
        """Kill a process with SIGKILL."""
        self.processes[name].kill()
        self.processes[name].wait()
        self._watch_running()

    def close(self) -> None:
        """Kill all remaining processes."""
        for name in self.processes:
            self.kill(name)
        self._reaper.close()

    def _watch_running(self) -> None:
        self._reaper.watch(process.pid for process in self.processes.values() if process.returncode is None)

    def _log(self, name: str) -> Path:
        return self.folder / f"{name}.log"


class ProcessSwarm(Processes):
    """A bootstrap node and daemons that train a tiny model, with homes in FOLDER/NAME."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        config = folder / "tiny.json"
        config.write_text(tiny_config(64))
        run = Manifest.preset(str(config))
        data = replace(run.data, sequence_length=64, batch=4)
        self.step_s = STEP_S
        # Timed rounds keep the peers together, however much CPU time each of them gets.
        run = replace(run, inner_steps=None, round_seconds=2.0, exchange=replace(run.exchange, per_round=4))
        self.manifest = replace(run, name="swarm", tokenizer="bytes", rounds=100_000, data=data)
        self.run = folder / "run.toml"
        self.run.write_text(self.manifest.to_toml())
        self.start("bootstrap", "bootstrap", "--port", "0", "--home", folder / "bootstrap")
        self.until(lambda: "--bootstrap" in self.log("bootstrap"))
        self.bootstrap = re.findall(r"--bootstrap (\S+)", self.log("bootstrap"))[0]

    def join(self, name: str, *arguments: str) -> Process:
        """Start or restart a daemon."""
        where = ("--run", self.run, "--bootstrap", self.bootstrap, "--home", self.folder / name)
        return self.start(name, "join", *where, "--device", "cpu", *arguments)

    def peer_id(self, name: str) -> str:
        """Return the peer id of a daemon that has started training."""
        return str(self.events(name, "start")[0]["peer_id"])

    def wait_for_exchanges(self, *names: str, count: int = 1) -> None:
        """Wait until each daemon has completed the given number of additional exchanges."""
        before = {name: len(self.events(name, "exchange")) for name in names}
        self.until(lambda: all(len(self.events(name, "exchange")) >= before[name] + count for name in names))


def children(pid: int) -> set[int]:
    """Return the descendants of a process."""
    return {child.pid for child in psutil.Process(pid).children(recursive=True)}


def gone(pids: set[int]) -> bool:
    """Return whether the processes have exited; zombies count as exited."""
    running = psutil.process_iter(["status"])
    return pids.isdisjoint(each.pid for each in running if each.info["status"] != psutil.STATUS_ZOMBIE)
