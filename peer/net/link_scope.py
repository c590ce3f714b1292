"""Determine from where the addresses of a join link can be reached, and explain that to the user."""

from collections.abc import Mapping, Sequence
from enum import IntEnum
from ipaddress import ip_address

from peer.net.addresses import format_address, ip_version, is_loopback, is_routable, parse_multiaddr
from peer.net.interfaces import TAILSCALE, local_hosts, vpn_hosts
from peer.net.obstacles import Obstacle
from peer.system.wsl import MIRRORED_ADVICE, detect_wsl

REMEDIES = (
    "put all machines into a VPN such as Tailscale, rent a server (peer run appoint), or forward the TCP port 7700 "
    "and restart with --port 7700 --announce PUBLIC-ADDRESS"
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
    return [*(each for each in own[1:] if scope_of(each) is Scope.VPN), *select_first_node(own)]


def select_first_node(multiaddrs: Sequence[str]) -> list[str]:
    """Return the first multiaddr and, if it is public, the same node's public address in the other IP version."""
    if len(multiaddrs) < 2 or scope_of(multiaddrs[0]) is not Scope.INTERNET:
        return list(multiaddrs[:1])
    first, *others = map(parse_multiaddr, multiaddrs)
    twins = [each for each in others if each.key == first.key and {each.kind, first.kind} == {"ip4", "ip6"}]
    return [multiaddrs[0], *(str(each) for each in twins if is_routable(each.host))][:2]


def describe_scope(bootstraps: Sequence[str]) -> str:
    """Return a description of where a link can be used, for the user who shares it.

    The result completes a sentence that begins with "the link".
    """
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


def describe_attempts(bootstraps: Mapping[str, Obstacle]) -> str:
    """Tell the user of a link which addresses do not answer, on which side the obstacle is, and what has to change."""
    notes = {
        Scope.MACHINE: " (which works only on the machine that made the link)",
        Scope.LOCAL_NETWORK: " (a private address, which works only on its own network)",
        Scope.VPN: " (an address in a VPN)",
        Scope.INTERNET: "",
    }
    nodes = {each: parse_multiaddr(each) for each in bootstraps}
    tried = " or ".join(format_address(node.host, node.port) + notes[scope_of(each)] for each, node in nodes.items())
    public = {each: node for each, node in nodes.items() if scope_of(each) is Scope.INTERNET}
    causes = "".join(f"{node.host} {bootstraps[each].value}. " for each, node in public.items())
    advice = {
        Scope.VPN: "Check that this machine is in the same VPN, and that the organizer's peer is running",
        Scope.INTERNET: f"{causes}If `peer doctor LINK` connects from another network, the obstacle is on this "
        "side: allow this one outbound TCP port, ask the organizer for a node on port 443, or join through a login "
        "node (see `peer bootstrap --help`). Otherwise, the organizer has to keep that node running with its port "
        "open, or send a newer link if its address has changed",
    }.get(
        max(map(scope_of, bootstraps), default=Scope.INTERNET),
        "If you are on that network, check that the organizer's peer is running. If you are elsewhere, the "
        f"organizer has to {REMEDIES}, and then send a new link",
    )
    return f"no answer from {tried or 'any node'}. {advice}"
