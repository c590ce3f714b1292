"""Notice that the addresses in a join link have gone stale.

The members of a swarm find each other again after a node has moved, so only newcomers would otherwise notice.
"""

import asyncio
import socket
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from peer.errors import ConfigError
from peer.net.addresses import Multiaddr, format_address, ip_version, is_routable, parse_multiaddr
from peer.net.base import StaleLink
from peer.net.link_scope import Scope, scope_of, shareable
from peer.net.relay import is_port_open
from peer.system.files import write_atomically
from peer.system.units import duration

FILE_NAME = "shared-address"
"""Name of the file that stores the address with which a node has last been advertised."""

CHECK_S = 120.0
SILENT_CHECKS = 5
"""Number of checks without an answer after which a link is stale. A server can reboot in the meantime."""

LOOK_UP_TIMEOUT_S = 5.0
USE_A_NAME = "A host name in --announce, such as one from a dynamic DNS service, keeps links valid"


class LinkMonitor:
    """Checks the addresses through which newcomers enter the swarm. Call one of its methods every `CHECK_S` seconds.

    Args:
        home: Folder that stores the address of this node between sessions.
    """

    def __init__(self, home: Path) -> None:
        self._file = home / FILE_NAME
        self._advertised: Multiaddr | None = None
        with suppress(OSError, ValueError, ConfigError):
            self._advertised = parse_multiaddr(self._file.read_text())
        self._silent_checks = 0
        self._answered: set[Multiaddr] = set()

    async def check_bootstraps(self, nodes: Sequence[Multiaddr], offline: int, is_isolated: bool) -> StaleLink | None:
        """Dial the nodes of the link as a newcomer would.

        Args:
            nodes: The nodes of the link.
            offline: How many of them are missing from the DHT. The others may be connected under new addresses.
            is_isolated: Whether this peer knows no other node either.
        """
        answers = await asyncio.gather(*(is_port_open(each.host, each.port) for each in nodes))
        self._answered |= {each for each, is_open in zip(nodes, answers, strict=True) if is_open}
        self._silent_checks = 0 if any(answers) else self._silent_checks + 1
        if self._silent_checks < SILENT_CHECKS:
            return None
        places = " or ".join(format_address(each.host, each.port) for each in nodes)
        silence = f"the join link has had no answer from {places} for {duration(SILENT_CHECKS * CHECK_S)}"
        # An address that has never answered may merely be out of this machine's reach.
        if offline < len(nodes) and self._answered:
            return StaleLink(f"{silence}, although its node is online, so newcomers need a new link. {USE_A_NAME}")
        return StaleLink(
            f"{silence}. Its node may be switched off, or this machine may be offline. If the node's address has "
            "changed, a new link is needed",
            concerns_members=is_isolated,
        )

    async def check_detected_address(self, own: Sequence[str]) -> StaleLink | None:
        """Compare the multiaddrs of a node that detects its address with the one that it had before.

        A public address is compared only with a public one, because it is not known until another peer reports it.
        """
        best = max(shareable(own), key=scope_of)
        if scope_of(best) is Scope.MACHINE or (self._advertised and scope_of(best) < scope_of(str(self._advertised))):
            return None
        node = parse_multiaddr(best)
        if self._advertised is None or scope_of(best) > scope_of(str(self._advertised)):
            self._advertised = node
        with suppress(OSError):
            await asyncio.to_thread(write_atomically, self._file, best.encode(), lasting=False)
        if self._advertised.transport in {parse_multiaddr(each).transport for each in own}:
            return None
        return StaleLink(
            f"this node has moved from {format_address(self._advertised.host, self._advertised.port)} to "
            f"{format_address(node.host, node.port)}, so earlier join links lead nowhere; restart it, and share a new "
            f"link. {USE_A_NAME}"
        )

    async def check_announced_address(self, node: Multiaddr, seen_host: str) -> StaleLink | None:
        """Compare the address that the user has announced with the one from which other peers see this node come.

        A server may have both, and a home router may not let a machine dial its own public address. So the announced
        address is stale only if it differs and does not answer.
        """
        if not seen_host or not is_routable(seen_host):
            return None
        hosts = [each for each in await _resolve(node.host) if ip_version(each) == ip_version(seen_host)]
        if seen_host in hosts or not any(map(is_routable, hosts)) or await is_port_open(node.host, node.port):
            return None
        advice = f"restart it with the new address, and share a new link. {USE_A_NAME}"
        if ip_version(node.host) is None:
            advice = "update the DNS record of that name"
        return StaleLink(f"join links lead to {node.host}, but other peers see this node at {seen_host}; {advice}")


async def _resolve(host: str) -> list[str]:
    with suppress(OSError, UnicodeError):
        async with asyncio.timeout(LOOK_UP_TIMEOUT_S):
            found = await asyncio.get_running_loop().getaddrinfo(host, None, type=socket.SOCK_STREAM)
        return [str(each[4][0]) for each in found]
    return []
