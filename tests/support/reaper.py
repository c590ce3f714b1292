"""Kills the processes of a test if pytest itself is killed and cannot run its teardown."""

import subprocess
from collections.abc import Iterable

_SCRIPT = 'while read -r line; do groups=$line; done; [ -z "$groups" ] || kill -s KILL -- $groups'


class Reaper:
    """A shell that kills process groups when its standard input, which only this process holds open, reaches EOF.

    Unlike `peer.system.subprocesses.exit_with_parent`, this also works for other programs and for suspended processes.
    """

    def __init__(self) -> None:
        self._shell: subprocess.Popen[bytes] | None = None

    def watch(self, groups: Iterable[int]) -> None:
        """Replace the ids of the process groups to kill."""
        if self._shell is None:
            command = ["sh", "-c", _SCRIPT]
            self._shell = subprocess.Popen(
                command, bufsize=0, stdin=subprocess.PIPE, stderr=subprocess.DEVNULL, process_group=0
            )
        assert self._shell.stdin is not None
        self._shell.stdin.write(" ".join(f"-{group}" for group in groups).encode() + b"\n")

    def close(self) -> None:
        """End the shell without killing anything."""
        if self._shell is not None:
            with self._shell:
                self._shell.kill()
            self._shell = None
