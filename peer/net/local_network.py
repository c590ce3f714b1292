"""Decides whether traffic to a host stays on the local network, where the limits of the uplink do not apply.

A private address is not enough, because VPNs, carriers and container networks use those for traffic that does cross the
uplink. A host that is wrongly taken for remote only gets less bandwidth, so all doubtful cases count as remote.
"""

import sys
from contextlib import suppress
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path

import psutil
from cachetools.func import ttl_cache

from peer.net.addresses import ip_version, is_routable
from peer.net.interfaces import TAILSCALE, VPN_DEVICES, local_hosts, source_host

REMEMBERED_HOSTS, REMEMBERED_S = 256, 30.0


@ttl_cache(REMEMBERED_HOSTS, REMEMBERED_S)
def is_on_lan(host: str) -> bool:
    """Return whether a host is in the private IPv4 subnet of the default route's device, and is not a gateway.

    Connections that a router or a container's host forwards may seem to come from the gateway. Those that are relayed
    or tunneled use the loopback device.
    """
    if ip_version(host) != 4 or is_routable(host) or IPv4Address(host) in TAILSCALE:
        return False
    own = local_hosts().get(4)
    if source_host(host) != own or IPv4Address(host) in _find_gateways():
        return False
    with suppress(OSError):
        for name, addresses in psutil.net_if_addrs().items():
            for each in addresses:
                is_own = each.address == own and not each.ptp and not name.startswith((*VPN_DEVICES, "tap"))
                if is_own and IPv4Address(host) in IPv4Network(f"{own}/{each.netmask or 32}", strict=False):
                    return True
    return False


def _find_gateways() -> list[IPv4Address]:
    """Return the gateways of all IPv4 routes. They are known only on Linux."""
    with suppress(OSError):
        routes = Path("/proc/net/route").read_text().splitlines()[1:]
        return [IPv4Address(int(each.split()[2], 16).to_bytes(4, sys.byteorder)) for each in routes]
    return []
