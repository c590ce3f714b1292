"""A minimal D-Bus client, for the services that put a Linux machine to sleep."""

import os
from collections import deque
from contextlib import suppress
from typing import Any, NamedTuple

lazy from jeepney import DBusAddress, DBusErrorResponse, HeaderFields, MatchRule, MessageFlag, new_method_call
lazy from jeepney.io.blocking import open_dbus_connection
lazy from jeepney.wrappers import unwrap_msg

from peer.errors import Unreachable

TIMEOUT_S = 2.0
SYSTEM_SOCKET = "/run/dbus/system_bus_socket"


class Service(NamedTuple):
    """An interface of an object on a bus."""

    name: str
    path: str
    interface: str


class Bus:
    """A connection to the "session" or the "system" bus. Only one thread may use it.

    Raises:
        Unreachable: If there is no such bus.
    """

    def __init__(self, kind: str) -> None:
        # A service that starts before the user logs in may lack the variable for the session bus.
        socket = SYSTEM_SOCKET if kind == "system" else f"{os.environ.get('XDG_RUNTIME_DIR', '')}/bus"
        address = os.environ.get(f"DBUS_{kind.upper()}_BUS_ADDRESS") or f"unix:path={socket}" * os.path.exists(socket)
        if not address.startswith("unix:"):
            raise Unreachable(f"there is no {kind} bus")
        try:
            self._connection = open_dbus_connection(address, enable_fds=True, auth_timeout=TIMEOUT_S)
        except (OSError, RuntimeError, ValueError) as error:
            raise Unreachable(f"cannot connect to the {kind} bus: {error}") from error
        self._signals: deque[Any] = deque()

    def close(self) -> None:
        """Close the connection."""
        self._connection.close()

    def call(self, service: Service, method: str, signature: str | None = None, *arguments: object) -> Any:
        """Call a method, and return its first result. A service that is not running is not started.

        Raises:
            Unreachable: If the service is missing, does not answer or refuses.
        """
        message = new_method_call(
            DBusAddress(service.path, service.name, service.interface), method, signature, arguments
        )
        message.header.flags |= MessageFlag.no_auto_start
        try:
            return next(iter(unwrap_msg(self._connection.send_and_get_reply(message, timeout=TIMEOUT_S))), None)
        except (OSError, DBusErrorResponse) as error:
            raise Unreachable(f"{service.name}: {error}") from error

    def find_owner(self, service: Service) -> str:
        """Return a name that changes whenever a service restarts, or an empty string if it is not running.

        Raises:
            Unreachable: If the connection is lost.
        """
        if not self.call(_BUS, "NameHasOwner", "s", service.name):
            return ""
        return str(self.call(_BUS, "GetNameOwner", "s", service.name))

    def subscribe(self, service: Service, signal: str) -> None:
        """Receive a signal of a service from now on. The bus delivers no broadcasts of other senders."""
        rule = {"type": "signal", "interface": service.interface, "member": signal}
        self._connection.filter(MatchRule(**rule), queue=self._signals)
        self.call(_BUS, "AddMatch", "s", MatchRule(sender=service.name, **rule).serialise())

    def receive(self, timeout_s: float) -> tuple[Any, ...] | None:
        """Return the arguments of the next signal, or None if none arrives in time.

        Raises:
            Unreachable: If the connection is lost.
        """
        try:
            with suppress(TimeoutError):
                message = self._connection.recv_until_filtered(self._signals, timeout=timeout_s)
                if HeaderFields.destination not in message.header.fields:  # Any user can address this connection.
                    return tuple(message.body)
        except OSError as error:
            raise Unreachable(f"the bus has closed the connection: {error}") from error
        return None


_BUS = Service("org.freedesktop.DBus", "/org/freedesktop/DBus", "org.freedesktop.DBus")
