#!/usr/bin/env python3
"""Measure how long `peer join` takes to save and exit after SIGTERM, in each phase of its life.

Exits with 1 if any phase takes longer than 20 seconds, which is less than the notice of a spot machine.
"""

from __future__ import annotations

import signal
import sys
import time
from argparse import ArgumentParser, Namespace
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

from benchmarks.harness import POLL_S, STARTUP_TIMEOUT_S, BenchmarkError, Report, log, run_benchmark
from peer.errors import ConfigError
from peer.lm.manifest import Manifest
from peer.monitoring.status import Status, read_status
from peer.net.identity import Identity
from peer.system.home import Home
from peer.system.subprocesses import ChildProcess, ChildProcesses

LIMIT_S = 20.0
ROUND_S = 10.0

COLUMNS = {
    "phase": ("phase", ""),
    "seconds": ("seconds", ".1f"),
    "exit status": ("status", "d"),
    "has a checkpoint": ("is_saved", ""),
}


def main() -> None:
    """Run the benchmark."""
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--model", default="gpt-nano", help="preset to train (default: %(default)s)")
    run_benchmark(parser, measure)


class Daemons:
    """Daemons of one run, and the time that each took to exit."""

    def __init__(self, children: ChildProcesses, folder: Path) -> None:
        self.rows: list[dict[str, object]] = []
        self.processes: dict[str, ChildProcess] = {}
        self._children = children
        self._folder = folder

    def join(self, name: str, *arguments: str) -> None:
        """Start or restart a daemon."""
        home = self._folder / name
        command = ("join", *arguments, "--no-lan", "--announce", "127.0.0.1", "--home", str(home))
        self.processes[name] = self._children.launch(self._folder / f"{name}.log", *command)

    def wait(self, name: str, condition: Callable[[Status], object]) -> Status:
        """Return a running daemon's status once it meets a condition."""
        end_s = time.monotonic() + STARTUP_TIMEOUT_S
        while time.monotonic() < end_s and self.processes[name].process.poll() is None:
            with suppress(ConfigError):
                if (status := read_status(Home(self._folder / name))).running and condition(status):
                    return status
            time.sleep(POLL_S)
        raise BenchmarkError(f"{name} did not reach the next phase{self.processes[name].log_tail()}")

    def preempt(self, name: str, phase: str) -> None:
        """Send SIGTERM to a daemon, and record how long it takes to exit."""
        process = self.processes[name].process
        began_s = time.monotonic()
        process.terminate()
        status = process.wait(STARTUP_TIMEOUT_S)
        is_saved = any(Home(self._folder / name).checkpoints.glob("[!.]*/*"))
        self.rows.append(
            {"phase": phase, "seconds": time.monotonic() - began_s, "status": status, "is_saved": is_saved}
        )
        log(str(self.rows[-1]))


def measure(options: Namespace, folder: Path) -> Report:
    """Return a row for each phase."""
    run = Manifest.preset(options.model).with_bundled_text()
    # A short step lets a large model finish some on a CPU.
    run = replace(run, data=replace(run.data, batch=1, sequence_length=64)).with_length(None, None, 20 * ROUND_S)
    folder.mkdir(parents=True, exist_ok=True)
    (manifest := folder / "run.toml").write_text(run.to_toml())
    with ChildProcesses(folder, threads=1) as children:
        daemons = Daemons(children, folder)
        daemons.processes["bootstrap"] = children.start("bootstrap", "bootstrap", "--port", "0")
        preempt_before_training(daemons, run, daemons.wait("bootstrap", lambda status: status.bootstraps).bootstraps)
        preempt_during_run(daemons, "--run", str(manifest))
    slow = [row for row in daemons.rows if float(str(row["seconds"])) > LIMIT_S]
    failures = [f"{row['phase']}: more than {LIMIT_S:.0f} s" for row in slow]
    return Report(f"Time from SIGTERM to exit, {options.model}", COLUMNS, daemons.rows, failures=failures)


def preempt_before_training(daemons: Daemons, run: Manifest, bootstraps: list[str]) -> None:
    """Preempt daemons that have nothing to train yet. Nobody is training the run of their link."""
    link = str(run.sign(Identity.generate()).link().via(bootstraps))
    daemons.join("early", link)
    time.sleep(1.0)
    daemons.preempt("early", "importing")
    daemons.join("lost", link)
    time.sleep(15.0)  # It has loaded torch by then, and looks for about a minute.
    daemons.preempt("lost", "looking for the run")
    daemons.join("first", "--model", run.model, "--data", run.data.corpus[0], "--peers", "2")
    daemons.wait("first", lambda status: status.state == "waiting")
    daemons.preempt("first", "waiting for peers")


def preempt_during_run(daemons: Daemons, *run: str) -> None:
    """Let Ann train the whole run, and preempt Ben in each phase of it."""
    daemons.join("ann", *run, "--serve")
    link = daemons.wait("ann", lambda status: status.round).link
    daemons.join("ben", link, "--max-download", "100kbit")
    daemons.wait("ben", lambda status: status.downloaded is not None)
    daemons.preempt("ben", "downloading the state")
    daemons.join("ben", link, "--max-download", "10Gbit")
    daemons.wait("ben", lambda status: status.state == "training")
    daemons.preempt("ben", "training and exchanging")
    daemons.join("ben", link)
    daemons.wait("ben", lambda status: status.state == "training" and status.round >= status.rounds - 1)
    daemons.processes["ann"].process.send_signal(signal.SIGSTOP)
    try:
        daemons.wait("ben", lambda status: status.state == "finishing")
        daemons.preempt("ben", "final averaging with a frozen partner")
    finally:
        daemons.processes["ann"].process.send_signal(signal.SIGCONT)
    daemons.wait("ann", lambda status: status.state == "serving")
    daemons.preempt("ann", "serving the final model")


if __name__ == "__main__":
    main()
