"""An emulated host: an anonymous network namespace connected only through a TUN device. Requires Linux and root.

The namespace and device exist as long as this process holds them or any process runs inside.
"""

import contextlib
import fcntl
import os
import signal
import struct
import subprocess
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from tests.wan.network_namespace import NetworkNamespace

DEVICE = "wan0"
TUN = "/dev/net/tun"
QUEUE_PACKETS = 10_000
"""Length of the kernel queue that buffers packets while the router is not running; separate from the emulated queue."""

KILL_WITHIN_S = 5.0
_TUNSETIFF = 0x400454CA
_IFF_TUN, _IFF_NO_PI = 0x0001, 0x1000


class Host:
    """A namespace with loopback and one device. Its TCP always uses CUBIC congestion control.

    `address` is IPv4, `mtu` is in bytes, and `tun` is a non-blocking descriptor with one IP packet per read or write.
    Raises OSError or `subprocess.CalledProcessError` if permissions or tools are missing.
    """

    def __init__(self, address: str, mtu: int) -> None:
        network = NetworkNamespace()
        self.namespace = network.descriptor
        with network.entered():
            self.tun = os.open(TUN, os.O_RDWR | os.O_NONBLOCK)
            fcntl.ioctl(self.tun, _TUNSETIFF, struct.pack("16sH22x", DEVICE.encode(), _IFF_TUN | _IFF_NO_PI))
            orders = (
                "link set lo up",
                f"link set {DEVICE} mtu {mtu} txqueuelen {QUEUE_PACKETS} addrgenmode none",
                f"addr add {address}/32 dev {DEVICE}",
                f"link set {DEVICE} up",
                f"route add default dev {DEVICE} src {address} congctl cubic",
            )
            subprocess.run(["ip", "-batch", "-"], input="\n".join(orders).encode(), check=True, capture_output=True)


def kill_all(hosts: Sequence[Host]) -> None:
    """Kill all processes on these hosts, including any that they start in the meantime."""
    theirs = {_identity(os.stat(host.namespace)) for host in hosts}
    end_s = time.monotonic() + KILL_WITHIN_S
    while (found := list(_inside(theirs))) and time.monotonic() < end_s:
        for process in found:
            with contextlib.suppress(ProcessLookupError):
                os.kill(process, signal.SIGKILL)
        time.sleep(0.01)


def _inside(namespaces: set[tuple[int, int]]) -> Iterator[int]:
    for entry in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # it has already exited
            if _identity(os.stat(entry / "ns" / "net")) in namespaces:
                yield int(entry.name)


def _identity(file: os.stat_result) -> tuple[int, int]:
    return file.st_dev, file.st_ino
