"""Parsing and formatting of addresses. Host names are not resolved.

An address includes the public key of the peer or node that it refers to. There are three kinds of addresses:

- A peer address has the form "KEY@host:port", where the key is in hexadecimal. IPv6 hosts are enclosed in brackets. DHT
  records omit the key.
- A relayed address has the form "KEY@host:port/RELAY KEY". The peer is only reachable through the relay at host:port.
- The address of a DHT node is a multiaddr such as /ip4/203.0.113.5/tcp/7700/p2p/12D3KooW…
  (https://multiformats.io/multiaddr). It means the same as a peer address, and is used in join links and options.
"""

import re
from dataclasses import dataclass
from enum import IntEnum
from ipaddress import IPv6Address, ip_address, ip_network

import base58

from peer.errors import ConfigError, Unreachable

EXAMPLE_BOOTSTRAP = "/ip4/203.0.113.5/tcp/7700/p2p/12D3KooW…"
EXAMPLE_ANNOUNCE = "203.0.113.5, peer.example.org:7700 or [2001:db8::5]:7700"

LOOPBACK = "127.0.0.1"
_MACHINE_NETWORKS = [ip_network(text) for text in ("0.0.0.0/8", "127.0.0.0/8", "::/127")]
_METADATA_SERVICES = [ip_address(text) for text in ("169.254.169.254", "fd00:ec2::254")]
_PRIVATE_NETWORKS = [
    ip_network(text)
    for text in (
        *("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "169.254.0.0/16"),
        *("fc00::/7", "fe80::/10", "fec0::/10"),
    )
]
MAX_PORT = 65535
BOOTSTRAP_PORT = 7700
"""Default port of a public server."""

_LABEL = r"[A-Za-z0-9_](?:[A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?"
_NAME = re.compile(rf"{_LABEL}(?:\.{_LABEL})*\.?", re.ASCII)
_BASE58 = "[1-9A-HJ-NP-Za-km-z]"
_PUBLIC_KEY = re.compile("[0-9a-f]{64}")
_KEY = re.compile(rf"12D3KooW{_BASE58}{{44}}")
KEY_PREFIX = bytes.fromhex("002408011220")
"""What precedes an Ed25519 public key in a multiaddr: the headers of an identity multihash and of a libp2p key."""


class Zone(IntEnum):
    """From where an IP address can be reached, from the most private to the most public."""

    MACHINE = 0
    PRIVATE = 1
    PUBLIC = 2


class InvalidAddress(Unreachable, ValueError):
    """Raised when a peer cannot be dialed because its address is malformed."""


@dataclass(frozen=True)
class Multiaddr:
    """Address of a DHT node.

    Attributes:
        kind: Host type: "ip4", "ip6", "dns", "dns4" or "dns6".
        key: The node's public key, as returned by `format_key`.
    """

    kind: str
    host: str
    port: int
    key: str

    @property
    def transport(self) -> str:
        """The host and port part of the multiaddr, without the key."""
        return f"/{self.kind}/{self.host}/tcp/{self.port}"

    @property
    def public_key(self) -> bytes:
        """The key with which the node authenticates."""
        return parse_key(self.key)

    @property
    def peer(self) -> str:
        """The same address in the form "KEY@host:port"."""
        return with_key(self.public_key, format_address(self.host, self.port))

    def __str__(self) -> str:
        return f"{self.transport}/p2p/{self.key}"


def format_key(public_key: bytes) -> str:
    """Return a public key as it appears in a multiaddr."""
    return base58.b58encode(KEY_PREFIX + public_key).decode()


def parse_key(key: str) -> bytes:
    """Return the public key with which a multiaddr ends."""
    return base58.b58decode(key)[len(KEY_PREFIX) :]


def format_multiaddr(address: str) -> str:
    """Return the multiaddr for "KEY@host:port"."""
    public_key, host, port = parse_peer(address)
    return f"{format_transport(host, port)}/p2p/{format_key(public_key)}"


def parse_multiaddr(text: str) -> Multiaddr:
    """Parse a multiaddr of the form /KIND/HOST/tcp/PORT/p2p/KEY.

    Raises:
        ConfigError: If the address is malformed or incomplete.
    """
    match text.strip().split("/"):
        case ["", kind, host, "tcp", port, "p2p" | "ipfs", key]:
            if _host_matches_kind(kind, host) and _is_port(port) and _KEY.fullmatch(key):
                return Multiaddr(kind, host, int(port), key)
    raise ConfigError(f"bootstrap address {text!r} is malformed or incomplete; expected format: {EXAMPLE_BOOTSTRAP}")


def parse_bootstrap(text: str) -> str:
    """Return the normalized multiaddr of a bootstrap node.

    Raises:
        ConfigError: If the address is malformed or incomplete.
    """
    return str(parse_multiaddr(text))


def parse_announce(text: str) -> tuple[str, int | None]:
    """Parse the address that is announced to other peers, given as HOST or HOST:PORT.

    An IPv6 host must be enclosed in brackets if it is followed by a port. The host is returned without brackets.

    Raises:
        ConfigError: If the address is malformed or unspecified (0.0.0.0).
    """
    host, port = _split(text.strip())
    if host is None or not (port is None or _is_port(port)):
        raise ConfigError(f"announced address {text!r} is malformed; use a form such as {EXAMPLE_ANNOUNCE}")
    if ip_version(host) is not None and ip_address(host).is_unspecified:
        raise ConfigError(f"peers cannot connect to {text!r}; use this machine's address, such as {EXAMPLE_ANNOUNCE}")
    return host, None if port is None else int(port)


def parse_listen(text: str) -> tuple[str, int]:
    """Parse a listening address, given as PORT or HOST:PORT.

    The host defaults to the loopback address. Port 0 selects a free port.

    Raises:
        ConfigError: If the address is malformed.
    """
    host, port = (LOOPBACK, text.strip()) if text.strip().isdigit() else _split(text.strip())
    if host is None or port is None or not (port == "0" or _is_port(port)):
        raise ConfigError(
            f"{text!r} is not a valid address; use a port such as 9464, or HOST:PORT such as 0.0.0.0:9464"
        )
    return host, int(port)


def parse_address(text: str) -> tuple[str, int]:
    """Parse a "host:port" address from a DHT record into the host (without brackets) and the port.

    Raises:
        InvalidAddress: If the address is malformed.
    """
    host, port = _split(text)
    if host is None or port is None or not _is_port(port):
        raise InvalidAddress(f"address {text[:80]!r} must have the form HOST:PORT")
    return host, int(port)


def with_key(public_key: bytes, location: str) -> str:
    """Return a peer's address in the form "KEY@host:port"."""
    return f"{public_key.hex()}@{location}"


def with_host(address: str, host: str) -> str:
    """Return "KEY@host:port" with another host."""
    public_key, _, port = parse_peer(address)
    return with_key(public_key, format_address(host, port))


def location_of(address: str) -> str:
    """Return the "host:port" part of a peer's address."""
    return address.rpartition("@")[2]


def parse_peer(address: str) -> tuple[bytes, str, int]:
    """Parse "KEY@host:port" into the public key, the host (without brackets) and the port.

    Raises:
        InvalidAddress: If the address is malformed.
    """
    key, _, location = address.partition("@")
    if not _PUBLIC_KEY.fullmatch(key):
        raise InvalidAddress(f"peer address {address[:80]!r} must have the form KEY@HOST:PORT")
    return bytes.fromhex(key), *parse_address(location)


def split_relay(address: str) -> tuple[str, str | None]:
    """Split "KEY@host:port/RELAY KEY" into the "KEY@host:port" addresses of the peer and the relay.

    The relay's address is None if the peer is not relayed.
    """
    peer, _, relay_key = address.partition("/")
    return peer, f"{relay_key}@{location_of(peer)}" if relay_key else None


def format_address(host: str, port: int) -> str:
    """Format a host and port as "host:port", enclosing IPv6 hosts in brackets."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def format_transport(host: str, port: int) -> str:
    """Format a host and a TCP port as a multiaddr prefix, such as /ip4/203.0.113.5/tcp/7700."""
    version = ip_version(host)
    kind = "dns" if version is None else f"ip{version}"
    return f"/{kind}/{host}/tcp/{port}"


def ip_version(host: str) -> int | None:
    """Return the version (4 or 6) of an IP address, or None for a host name."""
    # A zone id ("%eth0") is meaningless on another machine, so a host that has one is not treated as an IP address.
    try:
        return None if "%" in host else ip_address(host).version
    except ValueError:
        return None


def is_loopback(host: str) -> bool:
    """Return whether a host refers to this machine's loopback interface."""
    return ip_address(host).is_loopback if ip_version(host) is not None else host.rstrip(".").lower() == "localhost"


def zone_of(host: str) -> Zone:
    """Return the zone of an IP address. A host name counts as public, so resolve it before relying on the result."""
    if ip_version(host) is None:
        return Zone.PUBLIC
    address = ip_address(host)
    if isinstance(address, IPv6Address):
        address = address.ipv4_mapped or address
    if address in _METADATA_SERVICES or any(address in network for network in _MACHINE_NETWORKS):
        return Zone.MACHINE
    return Zone.PRIVATE if any(address in network for network in _PRIVATE_NETWORKS) else Zone.PUBLIC


def is_routable(host: str) -> bool:
    """Return whether a host is publicly routable. Host names are assumed to be routable."""
    return zone_of(host) is Zone.PUBLIC


def _split(text: str) -> tuple[str | None, str | None]:
    # Returns the host without brackets (None if invalid) and the port (None if absent).
    if match := re.fullmatch(r"\[([^\[\]]*)\](?::(.*))?", text):
        host, port = match[1], match[2]
        return (host if ip_version(host) == 6 else None), port
    if text.count(":") > 1:
        return (text if ip_version(text) == 6 else None), None
    host, colon, port = text.partition(":")
    return (host if _is_host(host) else None), (port if colon else None)


def _is_host(host: str) -> bool:
    if ip_version(host) is not None:
        return True
    # A name whose last label is a number is rejected because it is probably a mistyped IPv4 address.
    last = host.rstrip(".").rpartition(".")[2]
    return len(host) <= 253 and bool(_NAME.fullmatch(host)) and not last.isdigit()


def _host_matches_kind(kind: str, host: str) -> bool:
    if kind in ("ip4", "ip6"):
        return ip_version(host) == int(kind[2])
    return kind in ("dns", "dns4", "dns6") and ip_version(host) is None and _is_host(host)


def _is_port(text: str) -> bool:
    return text.isascii() and text.isdigit() and len(text) <= 5 and 0 < int(text) <= MAX_PORT
