"""Runs the commands and writes the files shown on a documentation page."""

import os
import re
import shlex
import signal
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from peer.replica.checkpoints import checkpoint_list
from tests.support import fork_server
from tests.support.fork_server import PEER
from tests.support.process_swarm import DEADLINE_S, STEP_S, Processes

BLOCK = re.compile(r"^```(\w+)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
LINK = re.compile(r"peerloom:\w+…?")
FILE = re.compile(r"# ([\w./-]+\.\w+)\n")
SHELL_SYNTAX = re.compile(r"[|&;<>$~*?#`]")
PROGRAMS: dict[str, str | Path] = {"peer": PEER, "python": sys.executable}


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


class Shell(Processes):
    """Runs steps in a folder. Peers that join keep running in the background, under the name of their home."""

    cwd: Path
    environment: dict[str, str]

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.cwd = folder
        self.environment = {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
        self.command = []
        self.step_s = STEP_S

    def run(self, step: Step) -> str:
        """Run one step and return its output."""
        if step.file:
            (self.cwd / step.file).write_text(step.text)
            return ""
        if step.command.startswith("mkdir first"):
            self.cwd = self.cwd / "first"
            self.cwd.mkdir()
            return ""
        if step.command.startswith("peer join"):
            return self._join(step.command)
        ended = fork_server.run(self._parse(step.command), DEADLINE_S, cwd=self.cwd, env=self.environment)
        assert ended.returncode == 0, f"$ {step.command}\n{ended.stdout}{ended.stderr}"
        return ended.stdout

    def stop_peers(self) -> None:
        """Send Ctrl-C to every peer; each must save and exit with status 0."""
        for name in list(self.processes):
            self.stop(name, signal.SIGINT)

    def wait_for_output(self, name: str, text: str) -> None:
        """Wait until a peer has printed a text."""
        self.until(lambda: text in self.log(name), DEADLINE_S)

    def _join(self, command: str) -> str:
        """Start a peer in the background, and wait until it has trained a round and saved, or finished its run."""
        name = command.split("--home ")[1].split()[0]
        alone = not LINK.search(command)
        self._log(name).unlink(missing_ok=True)
        home = str(self.cwd / name)
        earlier = len(self.events(home, "round"))
        self.start(name, *self._parse(f"{command} --no-lan"))

        def is_ready() -> bool:
            # The checkpoint is written in the background, after the round has been logged.
            rounds = [each for each in self.events(home, "round")[earlier:] if alone or each["exchanges"]]
            has_trained = rounds and (not alone or checkpoint_list.newest(self.cwd / name))
            return bool(has_trained) or "stopped" in self.log(name)

        self.until(is_ready, DEADLINE_S)
        return self.log(name)

    def _parse(self, command: str) -> list[str | Path]:
        """Return a command's words, with the join link of the peer "ann". Bash is used only where it is needed."""
        command = LINK.sub(lambda _: LINK.findall(self.log("ann"))[0], command)
        program, *arguments = shlex.split(command)
        if program in PROGRAMS and not SHELL_SYNTAX.search(command):
            return [PROGRAMS[program], *arguments]
        return ["bash", "-c", command]
