"""Runs the commands and writes the files shown on a documentation page."""

from __future__ import annotations

import os
import re
import shlex
import signal
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from peer.replica.checkpoints import checkpoint_list
from tests.support import fork_server
from tests.support.fork_server import PEER, Process
from tests.support.process_swarm import STEP_S
from tests.support.reaper import Reaper

BLOCK = re.compile(r"^```(\w+)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
LINK = re.compile(r"peerloom:\w+…?")
FILE = re.compile(r"# ([\w./-]+\.\w+)\n")
SHELL_SYNTAX = re.compile(r"[|&;<>$~*?#`]")
PROGRAMS: dict[str, str | Path] = {"peer": PEER, "python": sys.executable}
DEADLINE_S = 240.0


@dataclass(frozen=True)
class Step:
    """A command to run or a file to write."""

    command: str = ""
    file: str = ""
    text: str = ""


def steps(page: str) -> Iterator[Step]:
    for kind, text in BLOCK.findall(page):
        if kind == "console":
            for line in text.splitlines():
                if line.startswith("$ "):
                    yield Step(command=line.removeprefix("$ "))
        else:
            named = FILE.match(text)
            assert named is not None, f"a {kind} block without its file's name:\n{text}"
            yield Step(file=named[1], text=text[named.end() :])


class Shell:
    """Runs steps in a folder; peers that join keep running in the background."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        self.environment = {**os.environ, "OMP_NUM_THREADS": "1", "PATH": path}
        self.peers: dict[str, Process] = {}
        self._reaper = Reaper()

    def run(self, step: Step) -> str:
        """Run one step and return its output."""
        if step.file:
            (self.folder / step.file).write_text(step.text)
            return ""
        if step.command.startswith("mkdir first"):
            self.folder = self.folder / "first"
            self.folder.mkdir()
            return ""
        if step.command.startswith("peer join"):
            return self._join(step.command)
        ended = fork_server.run(self._parse(step.command), DEADLINE_S, cwd=self.folder, env=self.environment)
        assert ended.returncode == 0, f"$ {step.command}\n{ended.stdout}{ended.stderr}"
        return ended.stdout

    def stop_peers(self) -> None:
        """Send Ctrl-C to every peer; each must save and exit with status 0."""
        for name, peer in self.peers.items():
            if peer.poll() is None:
                peer.send_signal(signal.SIGINT)
            assert peer.wait(DEADLINE_S) == 0, self._log(name)

    def close(self) -> None:
        """Kill all remaining peers."""
        for peer in self.peers.values():
            peer.kill()
            peer.wait()
        self._reaper.close()

    def until(self, name: str, condition: Callable[[str], bool]) -> str:
        """Wait until a peer's output satisfies a condition, and return the output."""
        end = time.monotonic() + DEADLINE_S
        while not condition(self._log(name)):
            assert self.peers[name].poll() in (None, 0) and time.monotonic() < end, self._log(name)
            time.sleep(0.2)
        return self._log(name)

    def _join(self, command: str) -> str:
        """Start a peer in the background, and wait until it has trained a round and saved, or finished its run."""
        name = command.split("--home ")[1].split()[0]
        alone = not LINK.search(command)
        with self._path(name).open("wb") as log:
            words = self._parse(f"{command} --no-lan")
            self.peers[name] = fork_server.start(words, log, log, cwd=self.folder, env=self.environment, step_s=STEP_S)
        self._reaper.watch(peer.pid for peer in self.peers.values() if peer.returncode is None)
        done = re.compile(r"round \d+: loss .*" if alone else r"round \d+: loss .*, [1-9]\d* exchange")

        def is_ready(log: str) -> bool:
            # The checkpoint is written in the background, after the round has been logged.
            return (
                bool(done.search(log) and (not alone or checkpoint_list.newest(self.folder / name))) or "stopped" in log
            )

        return self.until(name, is_ready)

    def _parse(self, command: str) -> list[str | Path]:
        """Return a command's words, with the join link of the peer "ann". Bash is used only where it is needed."""
        command = LINK.sub(lambda _: LINK.findall(self._log("ann"))[0], command)
        program, *arguments = shlex.split(command)
        if program in PROGRAMS and not SHELL_SYNTAX.search(command):
            return [PROGRAMS[program], *arguments]
        return ["bash", "-c", command]

    def _path(self, name: str) -> Path:
        return self.folder / f"{name}.log"

    def _log(self, name: str) -> str:
        return self._path(name).read_text() if self._path(name).exists() else ""
