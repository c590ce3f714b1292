"""A desktop's power management and logind, as stand-ins on a real D-Bus daemon of the test's own.

They keep the rules that the sources of gnome-session, gnome-settings-daemon, PowerDevil and systemd 257 have: which
inhibitor prevents which kind of sleep, and when an inhibitor ends.
"""

import os
import select
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from threading import Event, Thread
from typing import Any

import pytest
from jeepney import DBusAddress, HeaderFields, MessageType, message_bus, new_error, new_method_return, new_signal
from jeepney.io.blocking import open_dbus_connection

from tests.support.waiting import wait_until

NAMES = {
    "gnome": ("org.gnome.SessionManager", "org.gnome.Mutter.IdleMonitor"),
    "kde": ("org.freedesktop.PowerManagement",),
    "console": (),
}
LOGIND = DBusAddress("/org/freedesktop/login1", "org.freedesktop.login1", "org.freedesktop.login1.Manager")
SUSPEND, IDLE = 4, 8

CONFIGURATION = """<busconfig><listen>unix:path={}</listen><auth>EXTERNAL</auth><policy context="default">
<allow send_destination="*"/><allow receive_sender="*"/><allow own="*"/></policy></busconfig>"""


class Desktop:
    """The services on one bus, which stands for both the session bus and the system bus.

    Attributes:
        environment: The variables that lead a process to the bus.
        idle_s: Time since the owner's last input.
    """

    def __init__(self, address: str) -> None:
        self.environment = dict.fromkeys(("DBUS_SESSION_BUS_ADDRESS", "DBUS_SYSTEM_BUS_ADDRESS"), address)
        self.idle_s = 3600
        self._address = address
        self._kind = "console"
        self._flags: dict[str, int] = {}  # for each client of the desktop
        self._locks: list[tuple[str, str, int]] = []
        self._session = ExitStack()
        self._system = ExitStack()
        self._logind = self._system.enter_context(self._serving([LOGIND.bus_name]))
        self._observer = self._system.enter_context(open_dbus_connection(address))

    def close(self) -> None:
        self._session.close()
        self._system.close()
        for _, _, reader in self._locks:
            os.close(reader)

    def log_in(self, kind: str) -> None:
        """End the present session, whose inhibitors are forgotten, and start another."""
        self._session.close()
        self._flags = {}
        self._kind = kind
        self._session.enter_context(self._serving(list(NAMES[kind])))

    @property
    def sleeps_when_idle(self) -> bool:
        if self._kind == "gnome":
            return not self._inhibited()
        return not (self._inhibited() or self._is_locked("idle", "block") or self._is_locked("sleep", "block"))

    @property
    def locks_screen(self) -> bool:
        return not (self._inhibited() & IDLE or (self._kind == "kde" and self._is_locked("idle", "block")))

    @property
    def lets_owner_suspend(self) -> bool:
        return not (self._is_locked("sleep", "block") or (self._kind == "gnome" and self._inhibited() & SUSPEND))

    @property
    def delays_suspend(self) -> bool:
        return self._is_locked("sleep", "delay")

    @contextmanager
    def suspended(self) -> Iterator[None]:
        """Announce a suspend, wait until no program delays it, and announce the resume after the block."""
        wait_until(lambda: self.delays_suspend)
        self._logind.send(new_signal(LOGIND, "PrepareForSleep", "b", (True,)))
        wait_until(lambda: not self.delays_suspend)
        yield
        self._logind.send(new_signal(LOGIND, "PrepareForSleep", "b", (False,)))

    def _inhibited(self) -> int:
        clients = self._observer.send_and_get_reply(message_bus.ListNames()).body[0]
        return sum({flags for client, flags in list(self._flags.items()) if client in clients})

    def _is_locked(self, what: str, mode: str) -> bool:
        readers = [reader for kinds, how, reader in self._locks if what in kinds.split(":") and how == mode]
        return len(select.select(readers, [], [], 0)[0]) < len(readers)  # A closed pipe is readable.

    @contextmanager
    def _serving(self, names: list[str]) -> Iterator[Any]:
        done = Event()

        def serve() -> None:
            while not done.is_set():
                with suppress(TimeoutError):
                    message = connection.receive(timeout=0.02)
                    if message.header.message_type is MessageType.method_call:
                        self._answer(connection, message)

        with open_dbus_connection(self._address, enable_fds=True) as connection:
            for name in names:
                connection.send_and_get_reply(message_bus.RequestName(name))
            thread = Thread(target=serve)
            thread.start()
            try:
                yield connection
            finally:
                done.set()
                thread.join()

    def _answer(self, connection: Any, message: Any) -> None:
        fields = message.header.fields
        method = f"{fields[HeaderFields.path]} {fields[HeaderFields.interface]}.{fields[HeaderFields.member]}"
        match method, fields.get(HeaderFields.signature):
            case "/org/gnome/SessionManager org.gnome.SessionManager.Inhibit", "susu":
                self._flags[fields[HeaderFields.sender]] = message.body[3]
                connection.send(new_method_return(message, "u", (1,)))
            case "/org/freedesktop/PowerManagement/Inhibit org.freedesktop.PowerManagement.Inhibit.Inhibit", "ss":
                self._flags[fields[HeaderFields.sender]] = SUSPEND
                connection.send(new_method_return(message, "u", (1,)))
            case "/org/gnome/Mutter/IdleMonitor/Core org.gnome.Mutter.IdleMonitor.GetIdletime", None:
                connection.send(new_method_return(message, "t", (1000 * self.idle_s,)))
            case "/org/freedesktop/login1 org.freedesktop.login1.Manager.Inhibit", "ssss":
                reader, writer = os.pipe()
                connection.send(new_method_return(message, "h", (writer,)))
                os.close(writer)
                self._locks.append((message.body[0], message.body[3], reader))
            case _:
                connection.send(new_error(message, "org.freedesktop.DBus.Error.UnknownMethod"))


@contextmanager
def running_desktop(folder: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Desktop]:
    """Start a bus on which nobody has logged in yet, for this process and its children, or skip the test."""
    if shutil.which("dbus-daemon") is None:
        pytest.skip("the command 'dbus-daemon' is missing: run 'apt-get install dbus-daemon'")
    (folder / "bus.conf").write_text(CONFIGURATION.format(folder / "bus"))
    command = ["dbus-daemon", "--nofork", "--print-address", f"--config-file={folder / 'bus.conf'}"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as daemon, ExitStack() as stack:
        stack.callback(daemon.kill)
        assert daemon.stdout is not None
        desktop = Desktop(daemon.stdout.readline().strip())
        stack.callback(desktop.close)
        for name, value in desktop.environment.items():
            monkeypatch.setenv(name, value)
        yield desktop
