"""From where the addresses of a join link can be reached, and what to tell its maker and its user about that."""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum
from ipaddress import ip_address

from peer.net.addresses import format_address, ip_version, is_loopback, is_routable, parse_multiaddr
from peer.net.interfaces import TAILSCALE, local_hosts, vpn_hosts
from peer.system.wsl import MIRRORED_ADVICE, detect_wsl

REMEDIES = (
    "put all machines into a VPN such as Tailscale, rent a server (peer run appoint), or forward the TCP ports 7700 "
    "and 7701 and restart with --port 7700 --announce PUBLIC-ADDRESS"
)


class Scope(IntEnum):
    """Who can reach a host, from the fewest to the most."""

    MACHINE = 0
    LOCAL_NETWORK = 1
    VPN = 2
    INTERNET = 3


def scope_of(multiaddr: str) -> Scope:
    """Return who can reach a DHT node, provided that no firewall is in the way."""
    host = parse_multiaddr(multiaddr).host
    if is_loopback(host):
        return Scope.MACHINE
    if is_routable(host):
        return Scope.INTERNET
    is_vpn = ip_version(host) == 4 and (ip_address(host) in TAILSCALE or host in vpn_hosts())
    return Scope.VPN if is_vpn else Scope.LOCAL_NETWORK


def shareable(own: Sequence[str]) -> list[str]:
    """Return those of a peer's multiaddrs that belong in a link: the ones in a VPN, and the preferred one."""
    return [*(each for each in own[1:] if scope_of(each) is Scope.VPN), *own[:1]]


def describe_scope(bootstraps: Sequence[str]) -> str:
    """Tell the maker of a link from where it can be used. The result continues the words "the link"."""
    best = max(bootstraps, key=scope_of)
    host = parse_multiaddr(best).host
    if (wsl := detect_wsl()) and wsl.is_behind_nat and host in local_hosts().values():
        return f"works only on this machine, because {host} is private to WSL2. To let others in, {MIRRORED_ADVICE}"
    return {
        Scope.MACHINE: "works only on this machine",
        Scope.LOCAL_NETWORK: f"works only on the network of {host}. To let others in, {REMEDIES}",
        Scope.VPN: f"works for those who are in the VPN of {host}",
        Scope.INTERNET: f"works from anywhere, if {host} accepts inbound connections",
    }[scope_of(best)]


def describe_attempts(bootstraps: Sequence[str]) -> str:
    """Tell the user of a link which addresses do not answer, and what has to change."""
    notes = {
        Scope.MACHINE: " (which works only on the machine that made the link)",
        Scope.LOCAL_NETWORK: " (a private address, which works only on its own network)",
        Scope.VPN: " (an address in a VPN)",
        Scope.INTERNET: "",
    }
    nodes = {each: parse_multiaddr(each) for each in bootstraps}
    tried = " or ".join(format_address(node.host, node.port) + notes[scope_of(each)] for each, node in nodes.items())
    advice = {
        Scope.VPN: "Check that this machine is in the same VPN, and that the organizer's peer is running",
        Scope.INTERNET: "Check this machine's connection. The organizer has to keep that node running, with this TCP "
        "port and the one next to it open, or send a newer link if its address has changed",
    }.get(
        max(map(scope_of, bootstraps), default=Scope.INTERNET),
        f"If you are on that network, check that the organizer's peer is running. If not, the organizer has to "
        f"{REMEDIES}, and then send a new link",
    )
    return f"no answer from {tried or 'any node'}. {advice}"
