"""The IP addresses of this machine. No function in this module sends a packet."""

import socket
from contextlib import suppress
from ipaddress import ip_address, ip_network

import psutil

from peer.net.addresses import ip_version, is_routable

ROUTE_PROBES = {4: "198.51.100.1", 6: "2001:db8::1"}
"""Target address for each IP version, used to find the default route.

These addresses are reserved for documentation, so they do not belong to any local network.
"""

TAILSCALE = ip_network("100.64.0.0/10")
VPN_DEVICES = ("tailscale", "wg", "zt", "nebula", "tun", "utun")
"""Prefixes of the names that common VPNs give their network devices."""


def source_host(target: str) -> str:
    """Return the local address that this machine would use to reach an IP address.

    Returns:
        The local address, or an empty string if there is no route to the target.
    """
    family = socket.AF_INET6 if ":" in target else socket.AF_INET
    with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.connect((target, 9))
        return str(probe.getsockname()[0])
    return ""


def is_own_address(host: str) -> bool:
    """Return True if the host is one of this machine's IP addresses. Host names always yield False."""
    if (version := ip_version(host)) is None:
        return False
    with suppress(OSError), socket.socket(socket.AF_INET6 if version == 6 else socket.AF_INET) as probe:
        probe.bind((host, 0))
        return True
    return False


def local_hosts() -> dict[int, str]:
    """Return a mapping from each available IP version to this machine's address on the default route."""
    return {version: host for version, target in ROUTE_PROBES.items() if (host := source_host(target))}


def interface_hosts() -> list[str]:
    """Return the IP addresses of all devices, except for link-local ones."""
    found: list[str] = []
    with suppress(OSError):
        addresses = [each for device in psutil.net_if_addrs().values() for each in device]
        found = [each.address for each in addresses if each.family in (socket.AF_INET, socket.AF_INET6)]
    return [each for each in found if not ip_address(each).is_link_local]


def vpn_hosts() -> list[str]:
    """Return this machine's private IPv4 addresses in VPNs such as Tailscale or WireGuard."""
    found = []
    with suppress(OSError):
        devices = {name: stats for name, stats in psutil.net_if_stats().items() if stats.isup}
        default = local_hosts().get(4)
        for name, addresses in psutil.net_if_addrs().items():
            hosts = [each.address for each in addresses if each.family == socket.AF_INET and name in devices]
            for host in hosts:
                is_tunnel = name.startswith(VPN_DEVICES) or "pointopoint" in devices[name].flags
                if (is_tunnel or ip_address(host) in TAILSCALE) and host != default and not is_routable(host):
                    found.append(host)
    return found
