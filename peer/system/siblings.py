"""Lets peerloom's processes on one machine find each other, so that they can share its cores and GPUs.

A membership in a group is the name of an abstract Unix socket, which accepts no connection. Unlike a file, it is
visible to all users and cannot outlive its process. Only Linux has such sockets; elsewhere, all groups are empty.
"""

import itertools
import os
import re
import socket
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import NamedTuple

GPU_USERS = "gpu"
"""The group of all peers and `peer` commands that use a GPU."""

_serials = itertools.count()


class Sibling(NamedTuple):
    """A member of a group. The serial number distinguishes the peers of one process."""

    pid: int
    serial: int


class Membership:
    """A membership in a group, which lasts until `close` is called or the process exits."""

    def __init__(self, group: str) -> None:
        self.group = group
        self.sibling = Sibling(os.getpid(), next(_serials))
        self._descriptor: int | None = None
        with suppress(OSError), socket.socket(socket.AF_UNIX) as marker:
            marker.bind(f"\0peerloom/{group}/{self.sibling.pid}.{self.sibling.serial}")
            self._descriptor = marker.detach()

    def close(self) -> None:
        """Leave the group."""
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._descriptor = None


@cache
def join_group(group: str = GPU_USERS) -> None:
    """Make this process a member of a group until it exits."""
    Membership(group)


def find_siblings(group: str = GPU_USERS) -> set[Sibling]:
    """Return the members of a group, including those in this process."""
    try:
        sockets = Path("/proc/net/unix").read_text(errors="replace")
    except OSError:
        return set()
    found = re.findall(rf"@peerloom/{re.escape(group)}/([0-9]+)\.([0-9]+)$", sockets, re.MULTILINE)
    return {Sibling(int(pid), int(serial)) for pid, serial in found}
