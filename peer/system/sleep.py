"""Keep an idle machine from going to sleep, and act before its owner suspends it.

Each system heeds only its own kind of inhibitor, so the first one that applies is used:

    system            inhibitor                                   is tied to
    Windows (WSL)     SetThreadExecutionState, in PowerShell      the child's standard input
    macOS             caffeinate -i                               the child's standard input
    GNOME, Cinnamon   org.gnome.SessionManager, flag "suspend"    the connection to the session bus
    KDE, Xfce         org.freedesktop.PowerManagement.Inhibit     the connection to the session bus
    any other         logind's "idle" lock                        a file descriptor

The kernel closes all of these when the process dies. None of them keeps the screen from being locked, as GNOME's flag
"idle" would, and logind's "idle" lock would under KDE. logind's "sleep" lock would also refuse the owner's requests.
From systemd 257 on, GNOME's flag "suspend" can do the same, so it is set only while the owner is away.
"""

import logging
import math
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from threading import Event, Thread
from typing import IO

from peer.errors import Unreachable
from peer.system.dbus import Bus, Service
from peer.system.wsl import detect_wsl

CHECK_S = 1.0
RECONNECT_S = 30.0
AWAY_S = 30.0
"""Time without input after which the owner counts as away. No desktop offers to sleep in less than a minute."""

NAME, REASON = "peerloom", "Training a model"
GNOME_SUSPEND_FLAG = 4

GNOME = Service("org.gnome.SessionManager", "/org/gnome/SessionManager", "org.gnome.SessionManager")
FREEDESKTOP = Service(
    "org.freedesktop.PowerManagement",
    "/org/freedesktop/PowerManagement/Inhibit",
    "org.freedesktop.PowerManagement.Inhibit",
)
LOGIND = Service("org.freedesktop.login1", "/org/freedesktop/login1", "org.freedesktop.login1.Manager")
IDLE_MONITORS = tuple(
    Service(name, f"/{name.replace('.', '/')}/Core", name)
    for name in ("org.gnome.Mutter.IdleMonitor", "org.cinnamon.Muffin.IdleMonitor")
)

POWERSHELL = "/mnt/c/Windows/System32/WindowsPowerShell/v1.0/powershell.exe"
"""Where PowerShell is by default. A service does not have the folders of Windows on its PATH."""

# 2147483649 is ES_CONTINUOUS | ES_SYSTEM_REQUIRED.
_KEEP_WINDOWS_AWAKE = (
    "$kernel = Add-Type -Name Kernel -PassThru -MemberDefinition "
    "'[DllImport(\"kernel32.dll\")] public static extern uint SetThreadExecutionState(uint flags);'; "
    "$null = $kernel::SetThreadExecutionState([uint32]2147483649); $null = [Console]::In.ReadToEnd()"
)

logger = logging.getLogger(__name__)


class SleepInhibitor:
    """Keeps the machine from going to sleep from idleness, until `release` or `close` is called.

    A thread follows the desktop, which may start after a service has, and may end or restart at any time.
    """

    def __init__(self) -> None:
        self._until_s = math.inf
        self._closed = Event()
        self._has_warned = False
        self._thread = Thread(target=self._run, name="sleep-inhibitor", daemon=True)
        self._thread.start()

    def hold(self) -> None:
        """Keep the machine awake again."""
        self._until_s = math.inf

    def release(self, after_s: float = 0.0) -> None:
        """Let the machine sleep after a delay, unless `hold` is called first. A repeated call never prolongs it."""
        self._until_s = min(self._until_s, time.monotonic() + after_s)

    def close(self) -> None:
        """Release the inhibitor for good."""
        self._closed.set()
        self._thread.join(CHECK_S)

    def _run(self) -> None:
        while not self._closed.is_set():
            if not self._is_wanted():
                self._closed.wait(CHECK_S)
                continue
            try:
                self._inhibit()
            except (Unreachable, OSError) as error:
                if not self._has_warned:
                    advice = "turn off automatic suspend in its power settings"
                    logger.warning("this machine may go to sleep during training (%s); %s", error, advice)
                self._has_warned = True
                self._closed.wait(RECONNECT_S)

    def _is_wanted(self) -> bool:
        return time.monotonic() < self._until_s and not self._closed.is_set()

    def _wait_while(self, condition: Callable[[], bool]) -> None:
        while self._is_wanted() and condition():
            self._closed.wait(CHECK_S)

    def _inhibit(self) -> None:
        """Hold the inhibitor that suits the machine now. Return once it is not wanted, or another one is needed."""
        if command := _find_command():
            self._inhibit_with_child(command)
            return
        with ExitStack() as stack:
            session = _connect("session", stack)
            state = _observe_desktop(session)
            service, _, is_owner_present = state
            if session is not None and service is FREEDESKTOP:
                session.call(FREEDESKTOP, "Inhibit", "ss", NAME, REASON)
            elif session is not None and service is GNOME:
                if not is_owner_present:
                    session.call(GNOME, "Inhibit", "susu", NAME, 0, REASON, GNOME_SUSPEND_FLAG)
            elif (system := _connect("system", stack)) is not None and system.find_owner(LOGIND):
                stack.enter_context(_take_lock(system, "idle", "block"))

            def is_unchanged() -> bool:
                with ExitStack() as attempt, suppress(Unreachable):
                    return _observe_desktop(session or _connect("session", attempt)) == state
                return False

            self._wait_while(is_unchanged)

    def _inhibit_with_child(self, command: list[str]) -> None:
        quiet = subprocess.DEVNULL
        # In its own session, the child receives no Ctrl-C, and cannot change the terminal's settings.
        with subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=quiet, stderr=quiet, start_new_session=True
        ) as child:
            self._wait_while(lambda: child.poll() is None)
            if child.returncode is not None:
                raise Unreachable(f"{command[0]} has exited with status {child.returncode}")


@contextmanager
def before_suspend(prepare: Callable[[], None]) -> Iterator[None]:
    """Call `prepare` in another thread whenever logind is about to suspend the machine.

    logind waits for it to return, but by default for no more than five seconds.
    """
    done = Event()

    def watch() -> None:
        while not done.is_set():
            with ExitStack() as stack, suppress(Unreachable):
                if (system := _connect("system", stack)) is not None:
                    system.subscribe(LOGIND, "PrepareForSleep")
                    while not done.is_set():
                        with _take_lock(system, "sleep", "delay"):
                            if _wait_for_signal(system, True, done):
                                prepare()
                        _wait_for_signal(system, False, done)
            done.wait(RECONNECT_S)

    Thread(target=watch, name="suspend-watch", daemon=True).start()
    try:
        yield
    finally:
        done.set()


def _wait_for_signal(system: Bus, is_suspending: bool, done: Event) -> bool:
    while not done.is_set():
        if system.receive(CHECK_S) == (is_suspending,):
            return True
    return False


def _find_command() -> list[str]:
    """Return the program that keeps this machine awake until its standard input is closed, if it needs one."""
    if detect_wsl() is not None:
        powershell = shutil.which("powershell.exe") or POWERSHELL
        return [powershell, "-NoProfile", "-NonInteractive", "-Command", _KEEP_WINDOWS_AWAKE]
    return ["caffeinate", "-i", "cat"] if sys.platform == "darwin" else []


def _connect(kind: str, stack: ExitStack) -> Bus | None:
    with suppress(Unreachable):
        return stack.enter_context(closing(Bus(kind)))
    return None


def _observe_desktop(session: Bus | None) -> tuple[Service | None, str, bool]:
    """Return the desktop's service, the name of its present instance, and whether GNOME's user is known to be there."""
    if session is not None:
        for service in (GNOME, FREEDESKTOP):
            if owner := session.find_owner(service):
                return service, owner, service is GNOME and _is_owner_present(session)
    return None, "", False


def _is_owner_present(session: Bus) -> bool:
    for monitor in IDLE_MONITORS:
        with suppress(Unreachable):
            return bool(session.call(monitor, "GetIdletime") < 1000 * AWAY_S)
    return False


def _take_lock(system: Bus, what: str, mode: str) -> IO[bytes]:
    """Take one of logind's inhibitor locks, which lasts until the result is closed."""
    lock: IO[bytes] = system.call(LOGIND, "Inhibit", "ssss", what, NAME, REASON, mode).to_file("wb")
    os.set_inheritable(lock.fileno(), False)
    return lock
