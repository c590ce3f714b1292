"""Runs `peer join` from a Jupyter notebook, and shows its progress and its loss curve there.

Example:
    ```python
    with NotebookPeer("~/my-run", read_link(), "--max-upload", "20Mbit") as joined:
        watch(joined)
    ```

Interrupting the cell makes the peer save and leave. Running the cell again resumes. Notebooks are often shared
with their outputs, so these never contain a join link.
"""

import getpass
import io
import os
import re
import time
from contextlib import ExitStack, suppress
from importlib import import_module
from typing import Self

from matplotlib.figure import Figure
lazy from IPython.display import display

from peer.errors import ConfigError, PeerError
from peer.monitoring.dashboard import overview as dashboard
from peer.monitoring.status import Status
from peer.net.join_link import PREFIX, JoinLink
from peer.system.home import Home
from peer.system.subprocesses import CHECKPOINT_GRACE_S, ChildProcesses, core_count

POLL_S = 1.0


def read_link(secret: str = "PEERLOOM_LINK") -> str:
    """Return the join link from Kaggle's or Colab's secrets, or else ask for it without showing it.

    Args:
        secret: The name of the secret.

    Raises:
        ConfigError: If the link is damaged, or if there is no such secret and the notebook runs unattended.
    """
    try:
        text = _read_secret(secret) or getpass.getpass(f"This notebook has no secret {secret}. Paste the join link: ")
    except NotImplementedError, EOFError:
        raise ConfigError(
            f"store the join link as a secret named {secret}, and give this notebook access to it"
        ) from None
    return str(JoinLink.parse(text))


def _read_secret(name: str) -> str:
    # Each store has its own exceptions. Kaggle is first, because it also has Colab's package.
    with suppress(Exception):
        try:
            kaggle = import_module("kaggle_secrets")
        except ImportError:
            return str(import_module("google.colab.userdata").get(name))
        return str(kaggle.UserSecretsClient().get_secret(name))
    return ""


def _hide_links(text: str) -> str:
    return re.sub(rf"{PREFIX}\w+", "LINK", text)


class NotebookPeer:
    """A context manager that runs ``peer join ARGUMENTS --home HOME`` in a child process.

    The output is written to HOME/log.txt. The process does not outlive the kernel.

    Args:
        home: The peer's home folder. It holds the link and the keys, so it must not be in a folder that is published,
            such as Kaggle's working folder.
        *arguments: The arguments of `peer join`.
        threads: Number of CPU threads. Defaults to the number of cores.

    Attributes:
        status: What `peer status` would show, as of the last call to `poll`.
        loss: The curve of the training loss, including the rounds before a restart.
    """

    def __init__(self, home: str | os.PathLike[str], *arguments: str, threads: int | None = None) -> None:
        self.home = Home(os.fspath(home))
        self.status = Status()
        self._arguments = arguments
        self._threads = threads or core_count()
        self._reader = dashboard.HomeReader(self.home)
        self.loss = self._reader.loss

    def __enter__(self) -> Self:
        self.home.create()
        self._earlier_start = self._read_status().started
        with ExitStack() as stack:
            children = stack.enter_context(ChildProcesses(self.home.path, self._threads, CHECKPOINT_GRACE_S))
            log = self.home.path / "log.txt"
            self._child = children.launch(log, "join", *self._arguments, "--home", str(self.home.path))
            self._resources = stack.pop_all()
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self._resources.close()
        if isinstance(error, KeyboardInterrupt):
            saved = self._read_status().checkpoint_round
            checkpoint = "" if saved is None else f", and has a checkpoint of round {saved}"
            error.add_note(f"{self.home.path.name} has stopped{checkpoint}. Run the cell again to resume.")

    @property
    def _has_started(self) -> bool:
        return bool(self.status.started) and self.status.started != self._earlier_start

    def poll(self) -> bool:
        """Read the new events, and return whether the peer is still running.

        Raises:
            PeerError: If the peer has failed. The message ends with its last output.
        """
        exit_status = self._child.process.poll()
        self.status = self._read_status()
        if exit_status:
            raise PeerError(f"the peer has failed with exit status {exit_status}{_hide_links(self._child.log_tail())}")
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
        """Return what `peer status` shows, or the latest output of a peer that is still starting."""
        if self._has_started:
            lines = [f"{label:<12} {text}" for label, text in dashboard.lines(self.status)]
        else:
            lines = self._child.last_lines()
        return _hide_links("\n  ".join([f"{self.home.path.name}:", *lines]))

    def _read_status(self) -> Status:
        with suppress(ConfigError):  # The home is still empty.
            return self._reader.read()
        return Status()


def watch(*peers: NotebookPeer) -> None:
    """Show the progress and the loss curves of some peers until all of them have ended.

    Raises:
        PeerError: If a peer has failed.
    """
    text, plot = (display({"text/plain": ""}, raw=True, display_id=True) for _ in range(2))
    drawn: list[dashboard.Point] = []
    while True:
        running = [each for each in peers if each.poll()]
        text.update({"text/plain": "\n".join(each.describe() for each in peers)}, raw=True)
        if (points := [point for each in peers for point in each.loss.points[-1:]]) != drawn:
            drawn = points
            plot.update({"image/png": _draw_losses(peers), "text/plain": "the loss curve"}, raw=True)
        if not running:
            return
        time.sleep(POLL_S)


def _draw_losses(peers: tuple[NotebookPeer, ...]) -> bytes:
    figure = Figure(figsize=(7, 3), layout="constrained")
    axes = figure.subplots()
    for each in peers:
        rounds = [round for _, round, _ in each.loss.points]
        losses = [loss for _, _, loss in each.loss.points]
        axes.plot(rounds, losses, marker=".", label=each.home.path.name)
    axes.set(xlabel="round", ylabel="training loss")
    axes.legend()
    figure.savefig(image := io.BytesIO(), format="png")
    return image.getvalue()
