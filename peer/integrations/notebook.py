"""Runs `peer join` from a Jupyter notebook, and shows its progress and its loss curve there.

Example:
    ```python
    with NotebookPeer("~/my-run", link, "--max-upload", "20Mbit") as joined:
        watch(joined)
    ```

Interrupting the cell makes the peer save and leave. Running the cell again resumes.
"""

from __future__ import annotations

import io
import math
import os
import time
from contextlib import ExitStack
from typing import Self

from matplotlib.figure import Figure

from peer.errors import PeerError
from peer.monitoring.event_log import Tail
from peer.monitoring.status import Status, update
from peer.storage.home import Home
from peer.system.subprocesses import ChildProcesses, core_count
from peer.units import counted

POLL_S = 1.0


class NotebookPeer:
    """A context manager that runs ``peer join ARGUMENTS --home HOME`` in a child process.

    The output is written to HOME/log.txt. The process does not outlive the kernel.

    Args:
        home: The peer's home folder.
        *arguments: The arguments of `peer join`.
        threads: Number of CPU threads. Defaults to the number of cores.

    Attributes:
        status: What `peer status` would show, as of the last call to `poll`.
        losses: The training loss of each round, including those before a restart.
    """

    def __init__(self, home: str | os.PathLike[str], *arguments: str, threads: int | None = None) -> None:
        self.home = Home(os.fspath(home))
        self.status = Status()
        self.losses: dict[int, float] = {}
        self._arguments = arguments
        self._threads = threads or core_count()
        self._events = Tail(self.home.events)
        self._has_started = False

    def __enter__(self) -> Self:
        self.home.create()
        self._read_events()
        self._has_started = False
        with ExitStack() as stack:
            children = stack.enter_context(ChildProcesses(self.home.path, self._threads))
            log = self.home.path / "log.txt"
            self._child = children.launch(log, "join", *self._arguments, "--home", str(self.home.path))
            self._resources = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._resources.close()

    def poll(self) -> bool:
        """Read the new events, and return whether the peer is still running.

        Raises:
            PeerError: If the peer has failed. The message ends with its last output.
        """
        exit_status = self._child.process.poll()
        self._read_events()
        if exit_status:
            raise PeerError(f"the peer has failed with exit status {exit_status}{self._child.log_tail()}")
        return exit_status is None

    def wait_for_link(self) -> str:
        """Return the join link once the peer has started, or an empty string if it has none.

        Raises:
            PeerError: If the peer has failed.
        """
        while self.poll() and not self._has_started:
            time.sleep(POLL_S)
        return self.status.link

    def describe(self) -> str:
        """Return one line about the progress, followed by the peer's latest message."""
        status = self.status
        messages = [each for each in self._child.last_lines() if each.startswith("peer: ")] or ["starting"]
        counts = f"{counted(status.peers, 'other peer')}, {counted(status.exchanges, 'exchange')}"
        progress = f"round {status.round} of {status.rounds or '?'}, loss {status.loss or math.nan:.3f}, {counts}"
        latest = messages[-1].removeprefix("peer: ")
        return f"{self.home.path.name}: {progress}\n  {latest}" if status.round else f"{self.home.path.name}: {latest}"

    def _read_events(self) -> None:
        for record in self._events.new():
            self.status = update(self.status, record)
            self._has_started |= record["event"] == "start"
            if record["event"] == "round" and record["loss"] is not None:
                self.losses[record["round"]] = record["loss"]


def watch(*peers: NotebookPeer) -> None:
    """Show the progress and the loss curves of some peers until all of them have ended.

    Raises:
        PeerError: If a peer has failed.
    """
    from IPython.display import display

    text, plot = (display({"text/plain": ""}, raw=True, display_id=True) for _ in range(2))
    drawn = 0
    while True:
        running = [each for each in peers if each.poll()]
        text.update({"text/plain": "\n".join(each.describe() for each in peers)}, raw=True)
        if (points := sum(len(each.losses) for each in peers)) != drawn:
            drawn = points
            plot.update({"image/png": _draw_losses(peers), "text/plain": "the loss curve"}, raw=True)
        if not running:
            return
        time.sleep(POLL_S)


def _draw_losses(peers: tuple[NotebookPeer, ...]) -> bytes:
    figure = Figure(figsize=(7, 3), layout="constrained")
    axes = figure.subplots()
    for each in peers:
        rounds = sorted(each.losses)
        axes.plot(rounds, [each.losses[number] for number in rounds], marker=".", label=each.home.path.name)
    axes.set(xlabel="round", ylabel="training loss")
    axes.legend()
    figure.savefig(image := io.BytesIO(), format="png")
    return image.getvalue()
