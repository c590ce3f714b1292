"""Peer discovery on the local network with mDNS (RFC 6762) and DNS-SD (RFC 6763).

Each peer announces its address in two notations: as a peer address, and as the multiaddr of its DHT node. Announcements
are not authenticated, so they are treated only as hints. Peers still authenticate on every connection, and records in
the DHT are signed.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import zeroconf
from zeroconf.asyncio import AsyncServiceBrowser, AsyncServiceInfo, AsyncZeroconf

from peer.errors import ConfigError
from peer.net.addresses import Multiaddr, Zone, location_of, parse_multiaddr, parse_peer, zone_of
from peer.net.interfaces import local_hosts

SERVICE = "_peerloom._tcp.local."
MAX_LAN_PEERS = 64
"""Maximum number of discovered peers.

The same limit applies to pending mDNS updates. Additional peers and updates are ignored.
"""

RESOLVE_TIMEOUT_MS = 3000
TICK_S = 5.0
"""Interval, in seconds, between checks for changes to the local address."""

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class Announcement:
    """A peer's address ("KEY@host:port") and the address of its DHT node."""

    peer: str
    node: Multiaddr

    @classmethod
    def parse(cls, properties: Mapping[bytes, bytes | None]) -> Announcement | None:
        """Parse a service's properties.

        Returns None if a property is missing or malformed, or if a host is not on a local network.
        """
        try:
            peer, node = ((properties[name] or b"").decode("ascii") for name in (b"peer", b"node"))
            found = cls(peer, parse_multiaddr(node))
            hosts = parse_peer(peer)[1], found.node.host
        except KeyError, ValueError, ConfigError:
            return None
        return found if all(map(is_local, hosts)) else None

    @property
    def properties(self) -> dict[str, str]:
        """The service's properties, each of which is shorter than the DNS-SD limit of 255 bytes."""
        return {"peer": self.peer, "node": str(self.node)}


def is_local(host: str) -> bool:
    """Return whether a host is a private, non-loopback IP address."""
    return zone_of(host) is Zone.PRIVATE


class LanDiscovery:
    """Service that announces this peer and discovers other peers on the local network.

    Discovery runs on the network interface used by the IPv4 default route. It is enabled only if that interface has a
    private address, because a public server should not answer multicast DNS queries.

    Args:
        announcement: Function that returns this peer's announcement for the given host address.
        join: Callback that is invoked with each discovered DHT node. The callback must not raise an exception.
    """

    def __init__(
        self, announcement: Callable[[str], Announcement], join: Callable[[Multiaddr], Awaitable[None]]
    ) -> None:
        self.searched = asyncio.Event()
        """Event that is set after connecting to a discovered DHT node, or if there is no local network to search."""

        self._announcement = announcement
        self._join = join
        self._peers: dict[str, str] = {}  # maps service names to "KEY@host:port" addresses

    def local_address(self, address: str) -> str | None:
        """Return a peer's local network address ("KEY@host:port"), or None if the peer has not been discovered.

        `address` can be any address of the peer, direct or relayed.
        """
        key = address.partition("@")[0]
        return next((found for found in self._peers.values() if found.startswith(f"{key}@")), None)

    async def run(self) -> None:
        """Announce this peer and search for other peers until cancelled, restarting when the local address changes."""
        while True:
            if is_local(host := own_host()):
                with suppress(OSError, zeroconf.Error):
                    await self._search(host)
            self._peers.clear()
            self.searched.set()
            await asyncio.sleep(TICK_S)

    async def _search(self, host: str) -> None:
        """Announce this peer and search for other peers on one interface until the interface's address changes."""
        own = self._announcement(host)
        name = f"{own.peer[:32]}.{SERVICE}"  # a prefix of the public key makes the name unique
        port = parse_peer(own.peer)[2]
        service = AsyncServiceInfo(SERVICE, name, port, properties=own.properties, parsed_addresses=[host])
        changed = asyncio.Queue[str](MAX_LAN_PEERS)

        def on_change(name: str, state_change: zeroconf.ServiceStateChange, **_: Any) -> None:
            if state_change is zeroconf.ServiceStateChange.Removed:
                self._peers.pop(name, None)
            elif name != service.name and not changed.full():
                changed.put_nowait(name)

        async with AsyncZeroconf([host]) as network:
            await network.async_register_service(service, cooperating_responders=True)
            async with AsyncServiceBrowser(network.zeroconf, SERVICE, [on_change]):
                while own_host() == host:
                    with suppress(TimeoutError):
                        async with asyncio.timeout(TICK_S):
                            found = await changed.get()
                        await self._resolve_service(found, network.zeroconf)

    async def _resolve_service(self, name: str, network: zeroconf.Zeroconf) -> None:
        """Resolve a discovered service, record the peer's address, and connect to its DHT node."""
        found = None
        with suppress(zeroconf.Error):  # raised if the service name is malformed, for example
            service = AsyncServiceInfo(SERVICE, name)
            if await service.async_request(network, RESOLVE_TIMEOUT_MS):
                found = Announcement.parse(service.properties)
        if found is None or (name not in self._peers and len(self._peers) >= MAX_LAN_PEERS):
            return
        if self._peers.get(name) != found.peer:
            logger.info("found a peer on the local network, at %s", location_of(found.peer))
        self._peers[name] = found.peer
        await self._join(found.node)
        self.searched.set()


def own_host() -> str:
    """Return this machine's IPv4 address on the default route, or "" if there is none."""
    return local_hosts().get(4, "")
