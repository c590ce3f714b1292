"""Recognize the Windows Subsystem for Linux, and how it is connected to the network."""

from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

MIRRORED_ADVICE = (
    "set networkingMode=mirrored under [wsl2] in %UserProfile%\\.wslconfig, run wsl --shutdown, and allow inbound "
    "connections in the Hyper-V firewall"
)


@dataclass(frozen=True)
class Wsl:
    """A WSL installation.

    Attributes:
        version: 1 or 2. Only WSL2 can use a GPU.
        is_behind_nat: Whether Linux has an address that only Windows can reach, which is the default in WSL2. Neither
            a router's port forwarding nor a VPN on Windows leads to that address.
    """

    version: int
    is_behind_nat: bool


def detect_wsl(root: Path = Path("/")) -> Wsl | None:
    """Return the WSL installation that this process runs in, or None on any other system."""
    with suppress(OSError):
        kernel = (root / "proc/sys/kernel/osrelease").read_text()
        if "Microsoft" in kernel:
            return Wsl(1, is_behind_nat=False)
        if "microsoft" in kernel or (root / "run/WSL").exists():  # Users can build their own kernel.
            return Wsl(2, is_behind_nat=not (root / "sys/class/net/loopback0").exists())
    return None
