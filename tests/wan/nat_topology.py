"""An emulated internet of public hosts and hosts behind NAT routers, built from network namespaces.

    ann 192.168.1.2 ── router 203.0.113.2 ──┐
                                       backbone ── 203.0.113.4 public host
    ben 192.168.1.2 ── router 203.0.113.3 ──┘

Needs Linux, root, iproute2 and nftables. Topologies are isolated, and several can run concurrently. Their
processes and namespaces are removed when the parent process exits for any reason. Public addresses come from the
documentation ranges (RFC 5737, RFC 3849); hosts behind routers have private addresses.
"""

import os
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from types import TracebackType
from typing import Any, Literal

from tests.wan.network_namespace import NetworkNamespace

Nat = Literal["full-cone", "port-restricted", "symmetric"]
"""NAT types, by the inbound packets that they forward: any packet to a port that the host has sent from; only
replies from addresses that it has contacted; or only such replies, with a different port for each destination.
"""

IP = Literal[4, 6]
TOOLS = {"ip": "iproute2", "nft": "nftables", "setpriv": "util-linux", "sysctl": "procps"}
WAN, SECOND, LAN = "wan0", "wan1", "lan0"
HOST_ADDRESS, ROUTER_ADDRESS = "192.168.1.2", "192.168.1.1"
END_WITHIN_S = 10.0

_PUBLIC = {4: "203.0.113.{}/32", 6: "2001:db8::{:x}/128"}
_SECOND = {4: "198.51.100.{}/32", 6: "2001:db8:1::{:x}/128"}
_GATEWAY = {4: "192.0.2.1", 6: "fe80::1"}

_FIREWALL = f"""
table inet firewall {{
    chain input {{
        type filter hook input priority 0; policy accept;
        ct state established,related accept
        iifname "{WAN}" meta l4proto {{ tcp, udp }} drop
    }}
}}
"""

_UNPLUGGED = """
table inet unplugged {
    chain input { type filter hook input priority 0; policy drop; iifname "lo" accept; }
    chain output { type filter hook output priority 0; policy drop; oifname "lo" accept; }
}
"""


def missing_requirement() -> str:
    """Return the missing prerequisite for a `NatTopology` and how to fix it, or "" if there is none."""
    if os.geteuid() != 0:
        return "network namespaces are missing: run as root"
    for tool, package in TOOLS.items():
        if shutil.which(tool) is None:
            return f"the command '{tool}' is missing: run 'apt-get install {package}'"
    try:
        with NatTopology() as internet:
            internet.host(behind="port-restricted")
    except (OSError, subprocess.CalledProcessError) as error:
        return f"this machine allows no network namespaces ({error}): run as root; a container needs --privileged"
    return ""


class Node:
    """A host or router: a network namespace and its processes. `address` is its external address."""

    def __init__(self, namespace: str | None = None) -> None:
        self.address = ""
        self.router: Node | None = None
        self._namespace = NetworkNamespace(namespace)
        self._processes: list[subprocess.Popen[Any]] = []
        self.run("ip link set lo up")

    @property
    def path(self) -> str:
        """The namespace, in the form that `ip` and `nsenter` accept."""
        return f"/proc/{os.getpid()}/fd/{self._namespace.descriptor}"

    def popen(self, command: Sequence[str | Path], **options: Any) -> subprocess.Popen[Any]:
        """Start a command in the namespace, like `subprocess.Popen`. It is killed when the calling thread exits."""
        with self._namespace.entered():
            process = subprocess.Popen(["setpriv", "--pdeathsig", "KILL", "--", *command], **options)
        self._processes.append(process)
        return process

    def run(self, *commands: str, stdin: str = "") -> str:
        """Run commands in order in the namespace and return their output. Raises `subprocess.CalledProcessError`."""
        with self._namespace.entered():
            return "".join(
                subprocess.run(command.split(), input=stdin, check=True, capture_output=True, text=True).stdout
                for command in commands
            )

    def entered(self) -> AbstractContextManager[None]:
        """Move this thread into the namespace for the duration of a block."""
        return self._namespace.entered()

    @contextmanager
    def unplugged(self) -> Iterator[None]:
        """Silently drop all packets to and from this node for the duration of a block."""
        self.run("nft -f -", stdin=_UNPLUGGED)
        yield
        self.run("nft delete table inet unplugged")

    def carried_bytes(self, device: str = WAN) -> int:
        """Return the total bytes sent and received on a network device."""
        with self._namespace.entered():
            table = Path("/proc/thread-self/net/dev").read_text()
        counters = table.partition(f"{device}:")[2].split()
        return int(counters[0]) + int(counters[8])

    def close(self) -> None:
        """Kill the processes and release the namespace."""
        for process in self._processes:
            process.kill()
            process.wait(END_WITHIN_S)
        self._namespace.close()


class NatTopology:
    """Context manager for hosts connected as on the internet. `ip` is the default IP version of its hosts."""

    def __init__(self, ip: IP = 4) -> None:
        self._ip: IP = ip
        self._attached = 1
        self._nodes: list[Node] = []
        self._backbone = self._node()
        _forward(self._backbone)

    def __enter__(self) -> NatTopology:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        for node in self._nodes:
            node.close()

    def host(self, behind: Nat | None = None, drops_inbound: bool = False, ip: IP | None = None) -> Node:
        """Add a host with a public address, or behind its own router (IPv4 only).

        With `drops_inbound`, its firewall only admits replies.
        """
        host = self._node()
        if behind is None:
            self.attach(host, ip=ip)
        else:
            self._add_router(host, behind)
        if drops_inbound:
            host.run("nft -f -", stdin=_FIREWALL)
        return host

    def attach(self, node: Node, device: str = WAN, mbit: float | None = None, ip: IP | None = None) -> str:
        """Connect a node to the backbone and return its public address.

        The default route uses `WAN`. `mbit` limits the rate in each direction; None means unlimited.
        """
        ip = ip or self._ip
        self._attached += 1
        cidr, port = (
            (_PUBLIC[ip] if device == WAN else _SECOND[ip]).format(self._attached),
            f"port{self._attached}",
        )
        address, gateway, metric = cidr.partition("/")[0], _GATEWAY[ip], 100 if device == WAN else 200
        self._backbone.run(
            f"ip link add {port} type veth peer name {device} netns {node.path}",
            f"ip link set {port} addrgenmode none up",
            f"ip addr add {gateway}/{32 if ip == 4 else 64} dev {port}" + " nodad" * (ip == 6),
        )
        node.run(
            f"ip link set {device} addrgenmode none up",
            f"ip addr add {cidr} dev {device}" + " nodad" * (ip == 6),
            f"ip -{ip} route add default via {gateway} dev {device} onlink metric {metric}",
        )
        self._backbone.run(f"ip route add {cidr} dev {port}")
        if mbit is not None:
            for end, name in ((self._backbone, port), (node, device)):
                end.run(f"tc qdisc add dev {name} root tbf rate {mbit}mbit burst 16kb latency 100ms")
        if device == WAN:
            node.address = address
        return address

    def _add_router(self, host: Node, nat: Nat) -> None:
        router = self._node()
        self.attach(router)
        put_behind(router, host, nat)

    def _node(self) -> Node:
        self._nodes.append(Node())
        return self._nodes[-1]


def put_behind(router: Node, host: Node, nat: Nat) -> None:
    """Connect a host to the internet through a router that has the device `WAN`."""
    host.router = router
    host.address = router.address
    _forward(router)
    router.run(
        f"ip link add {LAN} type veth peer name {LAN} netns {host.path}",
        f"ip link set {LAN} up",
        f"ip addr add {ROUTER_ADDRESS}/24 dev {LAN}",
    )
    host.run(
        f"ip link set {LAN} up",
        f"ip addr add {HOST_ADDRESS}/24 dev {LAN}",
        f"ip route add default via {ROUTER_ADDRESS}",
    )
    router.run("nft -f -", stdin=_nat_rules(nat))


def restrict_outbound(host: Node, address: str, port: int) -> None:
    """Let a host open connections to only one port of one IPv4 address, and silently drop all others."""
    rules = f"""
        table inet outbound {{
            chain output {{
                type filter hook output priority 0; policy drop;
                oifname "lo" accept
                ct state established,related accept
                ip daddr {address} tcp dport {port} accept
            }}
        }}
    """
    host.run("nft -f -", stdin=rules)


def drop_large_packets(host: Node, max_bytes: int) -> None:
    """Silently drop a host's larger packets in both directions, like a tunnel that sends no ICMP errors."""
    rules = f"""
        table netdev tunnel {{
            chain ingress {{ type filter hook ingress device {WAN} priority 0; ip length > {max_bytes} drop; }}
        }}
        table ip tunnel {{
            chain output {{ type filter hook output priority 0; oifname {WAN} ip length > {max_bytes} drop; }}
        }}
    """
    host.run(f"ip link set {WAN} gso_max_segs 1")
    host.run("nft -f -", stdin=rules)


def map_port(host: Node, outer: int, inner: int) -> None:
    """Forward a port of a host's router to another port of the host, as providers of pods do."""
    assert host.router is not None
    host.router.run(f"nft add rule ip nat prerouting iifname {WAN} tcp dport {outer} dnat to {HOST_ADDRESS}:{inner}")


def _forward(node: Node) -> None:
    """Enable IP forwarding on a node."""
    node.run("sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1")


def _nat_rules(nat: Nat) -> str:
    """Return a router's nftables rules."""
    inbound = f'iifname "{WAN}" meta l4proto . th dport @used dnat to {HOST_ADDRESS}' if nat == "full-cone" else ""
    ports = "fully-random" if nat == "symmetric" else ""
    return f"""
        table ip nat {{
            set used {{ type inet_proto . inet_service; flags dynamic, timeout; timeout 5m; size 65535; }}
            chain prerouting {{
                type nat hook prerouting priority -100;
                {inbound}
            }}
            chain forward {{
                type filter hook forward priority 0; policy drop;
                iifname "{LAN}" meta l4proto {{ tcp, udp }} add @used {{ meta l4proto . th sport }}
                ct state established,related accept
                ct status dnat accept
                iifname "{LAN}" accept
            }}
            chain postrouting {{
                type nat hook postrouting priority 100;
                oifname "{WAN}" meta l4proto {{ tcp, udp }} masquerade {ports}
                oifname "{WAN}" masquerade
            }}
        }}
        {_FIREWALL}
    """
