"""`peer top` shows a peer and its swarm, fits the terminal, and leaves the terminal and home unchanged."""

import fcntl
import io
import os
import pty
import signal
import struct
import subprocess
import termios
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner
from rich.console import Console

from peer.cli.top import command, screen
from peer.events import Event, Round
from peer.membership.member_list import PeerList
from peer.monitoring.status import assess, fold
from peer.net.records.liveness import LIFE_S
from peer.net.records.member import Claims, Member
from peer.system.event_log import EventLog
from peer.system.home import Home
from tests.screens import assert_screen
from tests.support.process_swarm import PEER
from tests.support.sample_events import EXCHANGE, PID, ROUND, SAVED, SILENT, START, STOP, records, write_log

NOW_S = 1_769_860_860.0  # a minute after stamp(0)
ME, ANNA, BEN = "m" * 32, "anna" * 8, "benb" * 8
NAMED = replace(START, peer_id=ME)
NO_CLAIMS = Claims()


def entry(peer_id: str, round: int, claims: Claims = NO_CLAIMS, ago_s: float = 3.0) -> Member:
    return Member("9f3a", peer_id, ("h:1",), round, 0, NOW_S + LIFE_S - ago_s, claims)


def render(
    *logged: Event,
    others: tuple[Member, ...] | None = (),
    count: int | None = None,
    running: bool = True,
    width: int = 80,
) -> str:
    """Return the screen of a peer with these events in its log."""
    status = assess(replace(fold(records(NAMED, *logged)), running=running), NOW_S)
    console = Console(width=width, record=True, file=io.StringIO(), color_system=None)
    known = None if others is None else PeerList(NOW_S - 1, len(others) if count is None else count, others)
    losses = [(0.0, event.round, event.loss) for event in logged if isinstance(event, Round)]
    console.print(screen(status, known, NOW_S, losses))
    return console.export_text()


def row(text: str, name: str) -> str:
    """Return a line of the table with single spaces."""
    (line,) = [line for line in text.splitlines() if line.startswith(name)]
    return " ".join(line.split())


# ---------------------------------------------------------------- the screen


@pytest.mark.usefixtures("utc")
def test_the_screen_shows_the_status_a_loss_curve_and_the_other_peers_by_round() -> None:
    rounds = [replace(ROUND, round=number, loss=10.0 - number) for number in range(4, 8)]
    others = (entry(ANNA, 7), entry(BEN, 9, Claims(2.5, 5000.0, 2e7, (ME, BEN)), ago_s=4.0))
    text = render(replace(EXCHANGE, up_bits_per_s=None), *rounds, SILENT, others=others, width=120)
    assert_screen("top", text.replace(f"PID {PID}", "PID 1234"))


def test_large_swarm_is_shown_with_an_estimated_size() -> None:
    text = render(others=(entry(ANNA, 5), entry(BEN, 5)), count=9817)
    assert "9,800" in text


def test_control_characters_of_other_peers_are_not_printed() -> None:
    text = render(replace(SILENT, detail="look \x1b[2J\x07 [bold]here[/bold]\nand there"), width=120)
    assert "\x1b" not in text
    assert "\x07" not in text
    assert "look ?[2J? [bold]here[/bold]?and there" in " ".join(text.split())


def test_long_texts_leave_room_for_other_peers_on_a_small_terminal() -> None:
    others = (entry(ANNA, 190, Claims(2.5, 123_456.0, 123e6, ("x" * 32, "y" * 32, "z" * 32))),)
    last = replace(ROUND, sent_bits_per_s=4.5e6, allowance_bits_per_s=12.5e6, sweep_s=100.0)
    failure = replace(SILENT, detail="a long sentence " * 20)
    visible = "\n".join(render(last, EXCHANGE, failure, SAVED, others=others).splitlines()[:24])
    assert row(visible, "annaanna").startswith("annaanna 190 2.500 123,456 ")


# ---------------------------------------------------------------- the command


def test_without_a_terminal_the_command_prints_the_screen_once(tmp_path: Path) -> None:
    write_log(Home(tmp_path), NAMED, ROUND, STOP)
    before = {path.name: path.read_bytes() for path in tmp_path.iterdir()}
    result = CliRunner().invoke(command, ["--home", str(tmp_path)], catch_exceptions=False)
    assert result.exit_code == 0
    assert "stopped" in result.output
    assert "loss 2.2500" in result.output
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == before


class Terminal:
    """An 80 × 24 pseudoterminal running `peer top`. `output` holds everything read so far."""

    def __init__(self, home: Path) -> None:
        self.screen, self.inside = pty.openpty()
        fcntl.ioctl(self.inside, termios.TIOCSWINSZ, struct.pack("HHHH", 24, 80, 0, 0))
        self.before = termios.tcgetattr(self.inside)
        self.output = ""
        self.process = subprocess.Popen(
            [PEER, "top", "--home", str(home)],
            stdin=self.inside,
            stdout=self.inside,
            stderr=self.inside,
            start_new_session=True,
            preexec_fn=lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0),
            env={**os.environ, "TERM": "xterm-256color"},
        )

    def until(self, *words: str) -> None:
        """Read until all the given words have appeared since the last call."""
        new, end_s = "", time.monotonic() + 60
        while not all(word in new for word in words):
            assert time.monotonic() < end_s, new
            new += os.read(self.screen, 65536).decode(errors="replace")
        self.output += new

    def wait(self) -> int:
        """Read the rest and return the exit status."""
        status = self.process.wait(60)
        os.set_blocking(self.screen, False)
        try:
            while True:
                self.output += os.read(self.screen, 65536).decode(errors="replace")
        except BlockingIOError:
            return status

    def close(self) -> None:
        if self.process.poll() is None:
            self.process.kill()
            self.process.wait()
        os.close(self.screen)
        os.close(self.inside)


ENDINGS: dict[str, Callable[[Terminal], object]] = {
    "q": lambda terminal: os.write(terminal.screen, b"q"),
    "Ctrl-C": lambda terminal: os.write(terminal.screen, b"\x03"),
    "SIGTERM": lambda terminal: terminal.process.send_signal(signal.SIGTERM),
}


@pytest.mark.realtime
@pytest.mark.parametrize("how", ENDINGS)
def test_command_refreshes_until_exit_and_restores_the_terminal(how: str, tmp_path: Path) -> None:
    home = Home(tmp_path)
    with home.lock("9f3a", ME), closing(Terminal(tmp_path)) as terminal:
        log = EventLog(home.events)
        log.write(replace(NAMED, pid=os.getpid()))
        terminal.until("\x1b[?1049h", "is running", "3 of 200", "q to quit")
        log.write(replace(ROUND, round=123))
        terminal.until("123 of 200")
        log.close()
        ENDINGS[how](terminal)
        assert terminal.wait() == 0
        assert terminal.output.rindex("\x1b[?1049l") > terminal.output.rindex("\x1b[?1049h")
        assert "Traceback" not in terminal.output
        assert termios.tcgetattr(terminal.inside) == terminal.before
