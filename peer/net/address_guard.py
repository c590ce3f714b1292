"""Decides which of the addresses that come from other parties this node may dial.

Nobody may make a node dial an address that is more private than their own, because that would expose the services on
the node's machine or local network. The rule applies to IP addresses, so a host name is resolved first, and only the
result that has been checked is dialed.

- If it is known who has supplied an address, the address is *admitted* if it is at least as public as that source.
- A record may have come from anybody in the DHT. Its addresses must therefore have been admitted, or be as public as
  the most public party in the DHT. Nodes tell each other that zone, because not all of them meet that party.
"""

import asyncio
import socket
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from cachetools import LRUCache

from peer.errors import Unreachable
from peer.net.addresses import Zone, format_address, ip_version, parse_peer, zone_of
from peer.net.interfaces import is_own_address, source_host
from peer.net.obstacles import DialError, Obstacle

MAX_ADMITTED = 4096
MAX_NAME_LOOKUPS = 8
"""Maximum number of concurrent lookups of the host names that other parties have supplied.

A lookup cannot be cancelled, so slow ones would otherwise occupy the threads that the rest of the peer needs.
"""


class AddressGuard:
    """What a node knows about the origin of addresses.

    Attributes:
        swarm_zone: The zone of the most public party that is known to take part in this node's DHT.
    """

    def __init__(self) -> None:
        self.swarm_zone = Zone.MACHINE
        self._admitted = LRUCache[str, None](MAX_ADMITTED)
        self._lookups = ThreadPoolExecutor(MAX_NAME_LOOKUPS, "name-lookup")

    def observe(self, host: str, reported: Zone = Zone.MACHINE) -> None:
        """Take note of a party at the IP address `host`, and of the `swarm_zone` that it has reported.

        An unknown host counts as public. One of this machine's own addresses says nothing about the swarm.
        """
        self.swarm_zone = max(self.swarm_zone, reported)
        if zone_of(host) > self.swarm_zone and not is_own_address(host):
            self.swarm_zone = zone_of(host)

    def admit(self, addresses: Iterable[str], source: Zone) -> list[str]:
        """Admit and return the "KEY@host:port" addresses that a party in the zone `source` may point to."""
        found = select_addresses(addresses, source)
        self._admitted.update((each, None) for each in found if zone_of(parse_peer(each)[1]) < Zone.PUBLIC)
        return found

    def permits(self, address: str, source: Zone) -> bool:
        """Return whether a "KEY@IP:port" address has been admitted, or is at least as public as `source`."""
        return zone_of(parse_peer(address)[1]) >= source or address in self._admitted

    async def resolve(self, host: str, port: int, is_configured: bool = False) -> list[str]:
        """Return the IP addresses of a host, starting with those to which this machine has a route, IPv4 first.

        Raises:
            DialError: If the name cannot be resolved.
        """
        if ip_version(host) is not None:
            return [host]
        try:
            found = await asyncio.get_running_loop().run_in_executor(
                None if is_configured else self._lookups, socket.getaddrinfo, host, port, 0, socket.SOCK_STREAM
            )
        except (OSError, UnicodeError) as error:
            raise DialError(format_address(host, port), Obstacle.UNKNOWN_NAME) from error
        hosts = filter(ip_version, dict.fromkeys(str(each[4][0]) for each in found))
        return sorted(hosts, key=lambda each: (not source_host(each), ":" in each))


def select_addresses(addresses: Iterable[str], zone: Zone) -> list[str]:
    """Return the well-formed "KEY@host:port" addresses that are at least as public as `zone`."""
    found = []
    for address in addresses:
        with suppress(Unreachable):
            if zone_of(parse_peer(address)[1]) >= zone:
                found.append(address)
    return found
